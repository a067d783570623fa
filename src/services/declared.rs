//! Reads the declarations. Text in, checked entries or every mistake out.

mod address;
mod files;
mod hook;
mod reader;
mod service;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use hasup_files::Directory;
use toml::de::{DeTable, DeValue};

pub use reader::Wrong;
use reader::{Reader, plain};

/// What root has declared on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Declared {
    /// The services, each after those that it names.
    pub services: Vec<Service>,
    /// The addresses that move with the role.
    pub addresses: Vec<Address>,
    /// What runs once when something changes, in its order.
    pub hooks: Vec<Hook>,
    /// The directories that are the same on all nodes.
    pub files: Vec<Files>,
}

/// A directory that is the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// The directory.
    pub directory: Directory,
    /// What is run on each node after changes, and how long it may take.
    pub on_change: Option<(Program, Duration)>,
}

/// A service that follows the role of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Its name, unique on the machine.
    pub name: String,
    /// What is started.
    pub what: What,
    /// On which nodes it runs.
    pub runs: Runs,
    /// The services that have to run before it starts.
    pub after: Vec<String>,
    /// How long it may take to stop before it is killed.
    pub stop_within: Duration,
    /// Whether another node gets the active role, once, where it cannot run.
    pub required: bool,
    /// Whether it also runs on a node that writes alone.
    pub in_minority: bool,
    /// By what it is seen that it works.
    pub check: Option<Check>,
}

/// What a service is made of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum What {
    /// A systemd unit.
    Unit(String),
    /// A program that stays in the foreground.
    Command(Program),
}

/// A program as it is started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// The program and its arguments.
    pub words: Vec<String>,
    /// The user that it runs as.
    pub user: String,
    /// Variables of its environment.
    pub environment: BTreeMap<String, String>,
    /// Its working directory.
    pub directory: String,
}

/// How a service is seen to work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// What is looked at.
    pub look: Look,
    /// How often.
    pub interval: Duration,
    /// How long an answer may take.
    pub timeout: Duration,
}

/// What a check looks at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Look {
    /// A URL that answers with success.
    Http(String),
    /// A port that takes connections, as `host:port`.
    Tcp(String),
    /// A program that ends with status 0.
    Command(Program),
}

/// On which nodes a service runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Runs {
    /// On the active node alone.
    Active,
    /// On all others.
    Standby,
    /// On every node.
    Everywhere,
}

impl fmt::Display for Runs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::Everywhere => "everywhere",
        })
    }
}

/// An address that one node at a time has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// Its name, unique on the machine.
    pub name: String,
    /// The address.
    pub ip: IpAddr,
    /// The length of its network's prefix; none where it stands for itself.
    pub prefix: Option<u8>,
    /// The interface, where it is not to be found by the address.
    pub interface: Option<String>,
    /// Whether it leads to a standby, for reads, instead of the active node.
    pub is_for_reads: bool,
    /// Whether it also leads to a node that writes alone.
    pub in_minority: bool,
}

/// A program that runs once when something changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hook {
    /// Its name, unique on the machine.
    pub name: String,
    /// The change.
    pub on: Change,
    /// What is run.
    pub program: Program,
    /// How long it may take.
    pub within: Duration,
}

/// What hooks run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// This node has become active: PostgreSQL takes writes, and the services were started.
    Active,
    /// Another node has become active, or this one has joined.
    Standby,
    /// This node cannot reach a majority of the nodes any more.
    Minority,
    /// Nodes were added or removed, or have another address.
    Members,
    /// This node has begun to write alone, and the services for that were started.
    Alone,
}

impl Change {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::Active, Self::Standby, Self::Minority, Self::Members, Self::Alone];

    /// Returns the word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::Minority => "minority",
            Self::Members => "members",
            Self::Alone => "active_minority",
        }
    }
}

/// Reads the declarations in `text`; messages call the file `file`.
///
/// # Errors
/// Every mistake in it.
pub fn parse(file: &str, text: &str) -> Result<Declared, Wrong> {
    let text = &*hasup_core::types::text::normalize(text);
    let mut reader = Reader::new(file, text);
    let (table, errors) = DeTable::parse_recoverable(text);
    for error in &errors {
        reader.blame(error.span().map_or(0, |span| span.start), &error.message().replace('\n', " "));
    }
    let (mut services, mut addresses, mut hooks, mut files) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    if errors.is_empty() {
        for (key, value) in table.get_ref() {
            let name = key.get_ref().as_ref();
            match (name, value.get_ref()) {
                ("service", DeValue::Array(entries)) => {
                    services.extend(entries.iter().filter_map(|entry| reader.service(entry)));
                }
                ("address", DeValue::Array(entries)) => {
                    addresses.extend(entries.iter().filter_map(|entry| reader.address(entry)));
                }
                ("hook", DeValue::Array(entries)) => {
                    hooks.extend(entries.iter().filter_map(|entry| reader.hook(entry)));
                }
                ("files", DeValue::Array(entries)) => {
                    files.extend(entries.iter().filter_map(|entry| reader.files(entry)));
                }
                ("service" | "address" | "hook" | "files", _) => {
                    reader.blame(key.span().start, &format!("write it as `[[{name}]]`, with two brackets"));
                }
                _ => {
                    let what = format!(
                        "`{}` is not known here; use [[service]], [[files]], [[address]] or [[hook]]",
                        plain(name)
                    );
                    reader.blame(key.span().start, &what);
                }
            }
        }
    }
    reader.are_unique("hooks", hooks.iter().map(|(at, hook)| (*at, hook.name.as_str())));
    reader.are_addresses_unique(&addresses);
    reader.are_directories_apart(&files);
    let services = reader.in_order(services);
    reader.end()?;
    Ok(Declared {
        services,
        addresses: addresses.into_iter().map(|(_, address)| address).collect(),
        hooks: hooks.into_iter().map(|(_, hook)| hook).collect(),
        files: files.into_iter().map(|(_, files)| files).collect(),
    })
}

#[cfg(test)]
mod tests;
