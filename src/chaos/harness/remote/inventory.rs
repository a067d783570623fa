//! The inventory file, which describes an existing cluster: its nodes' addresses and how to reach their machines.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hasup_base::sys::input::read_text;
use hasup_base::types::text::describe_lookalike_at;
use serde::Deserialize;

use super::operator::CommandDeclinedError;
use crate::status::ObservedStatus;

/// An operator's description of an existing cluster, for drills and remote chaos runs.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Inventory {
    /// The cluster's name or id as shown by `hasup status`. It prevents faults from being injected into the wrong
    /// cluster.
    pub cluster: String,
    /// File with the API token.
    pub api_token_file: Option<PathBuf>,
    /// File with the certificate of the cluster's CA.
    pub ca_file: Option<PathBuf>,
    /// File with the connection string of a client.
    pub dsn_file: Option<PathBuf>,
    /// The nodes, by their names in the cluster.
    pub nodes: BTreeMap<String, InventoryMachine>,
}

/// An inventory entry: a node and how to reach its machine. All commands are passed to the local shell.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InventoryMachine {
    /// The node's API address, as `host` or `host:port`.
    pub api: String,
    /// The prefix that runs a command on the machine, such as `ssh root@db1`, or empty for the local machine. If
    /// absent, no commands can be run there.
    pub run: Option<String>,
    /// The hasup command on the machine, with any flags that it needs to find its node.
    #[serde(default = "program")]
    pub hasup: String,
    /// The command, on the machine, that restarts the daemon.
    #[serde(default = "restart")]
    pub restart: String,
    /// The local command that powers the machine off.
    pub power_off: Option<String>,
    /// The local command that powers the machine on.
    pub power_on: Option<String>,
}

fn program() -> String {
    "hasup".to_owned()
}

fn restart() -> String {
    "systemctl restart hasup".to_owned()
}

impl Inventory {
    /// Reads an inventory file. Relative paths in it are resolved against its directory.
    ///
    /// # Errors
    /// [`CommandDeclinedError::Usage`] with a description of the problem.
    pub fn read(path: &Path) -> Result<Self, CommandDeclinedError> {
        let wrong = |why: String| {
            CommandDeclinedError::Usage(format!(
                "the inventory {} cannot be used: {}. Nothing was done",
                path.display(),
                why.trim()
            ))
        };
        let text = read_text(path).map_err(|error| wrong(error.to_string()))?;
        let mut inventory = Self::parse(&text).map_err(wrong)?;
        let folder = path.parent().unwrap_or(Path::new(""));
        for file in
            [&mut inventory.api_token_file, &mut inventory.ca_file, &mut inventory.dsn_file].into_iter().flatten()
        {
            *file = std::path::absolute(folder.join(&*file)).map_err(|error| wrong(error.to_string()))?;
        }
        Ok(inventory)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let inventory: Self = toml::from_str(text).map_err(|error| {
            let lookalike = error.span().and_then(|span| describe_lookalike_at(text, span.start));
            format!("{error}{}", lookalike.unwrap_or_default())
        })?;
        if inventory.nodes.is_empty() {
            return Err("it names no node; each has a table like [nodes.db1]".to_owned());
        }
        for (name, machine) in &inventory.nodes {
            let InventoryMachine { power_off, power_on, .. } = machine;
            if power_off.is_some() != power_on.is_some() {
                return Err(format!(
                    "{name} has one of power_off and power_on; name both, so that the machine comes back"
                ));
            }
        }
        Ok(inventory)
    }

    /// Checks that `view` describes the cluster of this inventory.
    ///
    /// # Errors
    /// [`CommandDeclinedError::Refused`] if it is another cluster, or if its nodes differ from the inventory's.
    pub fn check_matches_cluster(&self, view: &ObservedStatus) -> Result<(), CommandDeclinedError> {
        let (cluster, meant) = (&view.cluster, &self.cluster);
        if meant != &cluster.name && meant != &cluster.id {
            let is = if cluster.name.is_empty() { &cluster.id } else { &cluster.name };
            return Err(CommandDeclinedError::Refused(format!(
                "the inventory is for the cluster {meant}, and its nodes say that they are {is}. Nothing was done"
            )));
        }
        if let Some(name) = self.nodes.keys().find(|name| view.nodes.iter().all(|node| node.name != **name)) {
            return Err(CommandDeclinedError::Refused(format!(
                "the inventory lists {name}, which is not a member of the cluster. Nothing was done. Remove its \
                 table, or faults would be injected there too"
            )));
        }
        match view.nodes.iter().find(|node| !self.nodes.contains_key(&node.name)) {
            Some(node) => Err(CommandDeclinedError::Refused(format!(
                "the inventory lacks the node {}. Nothing was done. Add a table [nodes.{}] to it",
                node.name, node.name
            ))),
            None => Ok(()),
        }
    }

    /// Returns the flags with which hasup commands reach this cluster.
    #[must_use]
    pub fn connection_flags(&self) -> Vec<String> {
        let apis: Vec<&str> = self.nodes.values().map(|machine| machine.api.as_str()).collect();
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let given = [
            ("--target", Some(apis.join(","))),
            ("--api-token-file", path(&self.api_token_file)),
            ("--ca-file", path(&self.ca_file)),
        ];
        given.into_iter().filter_map(|(flag, value)| Some([flag.to_owned(), value?])).flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        cluster = "shop"
        ca_file = "shop.crt"
        [nodes.db1]
        api = "10.0.0.1"
        run = "ssh root@db1"
        power_off = "virsh destroy db1"
        power_on = "virsh start db1"
        [nodes.db2]
        api = "10.0.0.2:7401"
    "#;

    #[test]
    fn inventory_provides_node_addresses_and_machine_access() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.toml");
        std::fs::write(&path, GOOD).unwrap();
        let inventory = Inventory::read(&path).unwrap();
        let ca = folder.path().join("shop.crt").display().to_string();
        assert_eq!(inventory.connection_flags(), ["--target", "10.0.0.1,10.0.0.2:7401", "--ca-file", &ca]);
        let (one, two) = (&inventory.nodes["db1"], &inventory.nodes["db2"]);
        assert_eq!((one.run.as_deref(), one.hasup.as_str()), (Some("ssh root@db1"), "hasup"));
        assert_eq!((two.run.as_deref(), two.restart.as_str()), (None, "systemctl restart hasup"));
    }

    #[test]
    fn example_inventory_is_valid() {
        let example = Inventory::parse(include_str!("../../../../examples/inventory.toml")).unwrap();
        assert_eq!((example.cluster.as_str(), example.nodes.len()), ("5c1d9e0a7b3f2468", 3));
    }

    #[test]
    fn invalid_inventory_is_rejected_with_reason() {
        let bad = [
            ("cluster = \"shop\"\n[nodes]", "names no node"),
            ("cluster = \"shop\"\n[nodes.db1]\napi = \"a\"\npower_off = \"x\"", "power_on"),
            ("[nodes.db1]\napi = \"a\"", "cluster"),
            ("cluster = \"shop\"\npassword = \"x\"\n[nodes.db1]\napi = \"a\"", "password"),
        ];
        for (text, words) in bad {
            let told = Inventory::parse(text).unwrap_err();
            assert!(told.contains(words), "{told}");
        }
        assert!(Inventory::read(Path::new("/absent.toml")).unwrap_err().to_string().contains("Nothing was done"));
    }
}
