//! Parsing and formatting of the cluster options by their user-facing names.

use std::collections::BTreeMap;
use std::time::Duration;

use hasup_base::types::units::parse_duration;

use crate::record::{ClusterOptions, Durability, MinorityPolicy, MinorityWriteBudget, Multiplier};

/// The error for an invalid change of a cluster option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// No cluster option has the given name.
    #[error("there is no option `{0}`. Nothing was changed. The options are: {names}", names = option_names())]
    Unknown(String),
    /// The value is not valid for the option.
    #[error("option {name} cannot be `{value}`. Nothing was changed. Use {cure}")]
    InvalidValue {
        name: &'static str,
        value: String,
        /// A description of the values that the option accepts.
        cure: &'static str,
    },
    /// The argument does not have the form `name=value`.
    #[error("`{0}` is not of the form name=value. Nothing was changed. Use for example check_ttl_multiplier=0.5")]
    InvalidSyntax(String),
    /// The option or its value needs a database, and the cluster has none.
    #[error("{0} applies only to a cluster with a database, and this one has none. Nothing was changed")]
    NeedsDatabase(String),
}

/// The definition of a cluster option: its name, a description of its valid values, and its getter and setter.
struct OptionDefinition {
    name: &'static str,
    valid_values: &'static str,
    get: fn(&ClusterOptions) -> String,
    set: fn(&mut ClusterOptions, &str) -> Option<()>,
}

const OPTION_DEFINITIONS: &[OptionDefinition] = &[
    OptionDefinition {
        name: "cluster_name",
        valid_values: "up to 63 letters, digits, - and _, like shop-prod, or nothing for the generated name",
        get: |options| options.cluster_name.clone().unwrap_or_default(),
        set: |options, text| {
            options.cluster_name =
                if text.is_empty() { None } else { Some(is_dns_label(text).then_some(text)?.into()) };
            Some(())
        },
    },
    OptionDefinition {
        name: "check_ttl_multiplier",
        valid_values: "a number from 0.5 to 30",
        get: |options| options.check_ttl_multiplier.to_string(),
        set: |options, text| {
            let thousandths = parse_thousandths(text).filter(|value| (500..=30_000).contains(value))?;
            options.check_ttl_multiplier = Multiplier { thousandths };
            Some(())
        },
    },
    OptionDefinition {
        name: "check_fail_fast",
        valid_values: "true or false",
        get: |options| options.check_fail_fast.to_string(),
        set: |options, text| {
            options.check_fail_fast = text.parse().ok()?;
            Some(())
        },
    },
    OptionDefinition {
        name: "consul_raft_multiplier",
        valid_values: "a whole number from 1 to 10",
        get: |options| options.raft_multiplier.to_string(),
        set: |options, text| {
            options.raft_multiplier = text.parse().ok().filter(|value| (1..=10).contains(value))?;
            Some(())
        },
    },
    OptionDefinition {
        name: "durability",
        valid_values: "two_nodes, two_zones, best_effort or one_node",
        get: |options| durability_name(options.durability).to_owned(),
        set: |options, text| {
            options.durability = match text {
                "two_nodes" => Durability::TwoNodes,
                "two_zones" => Durability::TwoZones,
                "best_effort" => Durability::BestEffort,
                "one_node" => Durability::OneNode,
                _ => return None,
            };
            Some(())
        },
    },
    OptionDefinition {
        name: "role_changes_per_hour",
        valid_values: "a whole number from 0 to 1000",
        get: |options| options.role_changes_per_hour.to_string(),
        set: |options, text| {
            options.role_changes_per_hour = text.parse().ok().filter(|value| *value <= 1000)?;
            Some(())
        },
    },
    OptionDefinition {
        name: "degrade_after",
        valid_values: "whole seconds from 1s to 24h, like 10s",
        get: |options| format_seconds(options.limits.degrade_after),
        set: |options, text| {
            options.limits.degrade_after = parse_whole_seconds(text, 1, 24 * 3600)?;
            Some(())
        },
    },
    OptionDefinition {
        name: "write_stall_limit",
        valid_values: "whole seconds from 5s to 1h, like 30s",
        get: |options| format_seconds(options.limits.write_stall_limit),
        set: |options, text| {
            options.limits.write_stall_limit = parse_whole_seconds(text, 5, 3600)?;
            Some(())
        },
    },
    OptionDefinition {
        name: "max_read_lag",
        valid_values: "off, or whole seconds from 1s to 24h, like 5s",
        get: |options| options.max_read_lag.map_or_else(|| "off".to_owned(), format_seconds),
        set: |options, text| {
            // YAML reads `off` as a boolean, so Ansible passes `false`.
            let is_off = ["off", "false"].contains(&text);
            options.max_read_lag = if is_off { None } else { Some(parse_whole_seconds(text, 1, 24 * 3600)?) };
            Some(())
        },
    },
    OptionDefinition {
        name: "minority",
        valid_values: "read_only, stop or active",
        get: |options| minority_policy_name(options.minority.policy).to_owned(),
        set: |options, text| {
            options.minority.policy = match text {
                "read_only" => MinorityPolicy::ReadOnly,
                "stop" => MinorityPolicy::Stop,
                "active" => MinorityPolicy::Active,
                _ => return None,
            };
            Some(())
        },
    },
    OptionDefinition {
        name: "minority_budget",
        valid_values: "whole seconds from 1s to 24h, like 60s, or a number of commits from 1 to 1000000000",
        get: |options| match options.minority.budget {
            MinorityWriteBudget::Time(time) => format_seconds(time),
            MinorityWriteBudget::Commits(count) => count.to_string(),
        },
        set: |options, text| {
            options.minority.budget = match text.parse::<u64>() {
                Ok(count) if (1..=1_000_000_000).contains(&count) => MinorityWriteBudget::Commits(count),
                Ok(_) => return None,
                Err(_) => MinorityWriteBudget::Time(parse_whole_seconds(text, 1, 24 * 3600)?),
            };
            Some(())
        },
    },
    OptionDefinition {
        name: "consul_datacenter",
        valid_values: "up to 63 letters, digits, - and _, like dc1",
        get: |options| options.consul.datacenter.clone().unwrap_or_else(|| DEFAULT_DATACENTER.to_owned()),
        set: |options, text| {
            let name = is_dns_label(text).then(|| text.to_ascii_lowercase())?;
            options.consul.datacenter = (name != DEFAULT_DATACENTER).then_some(name);
            Some(())
        },
    },
    OptionDefinition {
        name: "consul_domain",
        valid_values: "a DNS domain of up to 128 characters, like consul.example.org",
        get: |options| options.consul.domain.clone().unwrap_or_else(|| DEFAULT_DOMAIN.to_owned()),
        set: |options, text| {
            let text = text.strip_suffix('.').unwrap_or(text);
            // A DNS name has at most 253 characters, and those of services and nodes come before the domain.
            let name = (text.len() <= 128 && text.split('.').all(is_dns_label)).then(|| text.to_ascii_lowercase())?;
            options.consul.domain = (name != DEFAULT_DOMAIN).then_some(name);
            Some(())
        },
    },
    OptionDefinition {
        name: "consul_server_addresses",
        valid_values: "listed or any",
        get: |options| if options.admits_unlisted_servers { "any" } else { "listed" }.to_owned(),
        set: |options, text| {
            options.admits_unlisted_servers = ["listed", "any"].contains(&text).then_some(text == "any")?;
            Some(())
        },
    },
];

const DEFAULT_DATACENTER: &str = "dc1";
const DEFAULT_DOMAIN: &str = "consul";

fn is_dns_label(text: &str) -> bool {
    (1..=63).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn format_seconds(span: Duration) -> String {
    format!("{}s", span.as_secs())
}

/// Parses a duration of `least` to `most` whole seconds. Options are listed in seconds, which would hide a fraction.
fn parse_whole_seconds(text: &str, least: u64, most: u64) -> Option<Duration> {
    parse_duration(text).ok().filter(|span| span.subsec_nanos() == 0 && (least..=most).contains(&span.as_secs()))
}

fn option_names() -> String {
    OPTION_DEFINITIONS.iter().map(|row| row.name).collect::<Vec<_>>().join(", ")
}

/// Returns the name of a durability mode as shown in the options and the status.
pub fn durability_name(durability: Durability) -> &'static str {
    match durability {
        Durability::TwoNodes => "two_nodes",
        Durability::TwoZones => "two_zones",
        Durability::BestEffort => "best_effort",
        Durability::OneNode => "one_node",
    }
}

fn minority_policy_name(policy: MinorityPolicy) -> &'static str {
    match policy {
        MinorityPolicy::ReadOnly => "read_only",
        MinorityPolicy::Stop => "stop",
        MinorityPolicy::Active => "active",
    }
}

/// Parses a decimal number with up to three fractional digits as an exact number of thousandths.
fn parse_thousandths(text: &str) -> Option<u32> {
    let (whole, places) = text.split_once('.').unwrap_or((text, ""));
    let digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    if whole.is_empty() || places.len() > 3 || !digits(whole) || !digits(places) {
        return None;
    }
    let fraction: u32 = format!("{places:0<3}").parse().ok()?;
    whole.parse::<u32>().ok()?.checked_mul(1000)?.checked_add(fraction)
}

/// Returns the formatted value of every cluster option, by name.
pub fn list_options(options: &ClusterOptions) -> BTreeMap<String, String> {
    OPTION_DEFINITIONS.iter().map(|row| (row.name.to_owned(), (row.get)(options))).collect()
}

/// Returns a copy of `options` with all of `changes` applied.
///
/// # Errors
/// An option does not exist or its value is invalid. The first such error is returned, and no change is applied.
pub fn apply_option_changes(
    options: &ClusterOptions,
    changes: &BTreeMap<String, String>,
) -> Result<ClusterOptions, OptionError> {
    let mut changed = options.clone();
    for (name, value) in changes {
        // `raft_multiplier` is an alias.
        let name = if name == "raft_multiplier" { "consul_raft_multiplier" } else { name.as_str() };
        let row = OPTION_DEFINITIONS
            .iter()
            .find(|row| row.name == name)
            .ok_or_else(|| OptionError::Unknown(name.to_owned()))?;
        let bad = || OptionError::InvalidValue { name: row.name, value: value.clone(), cure: row.valid_values };
        (row.set)(&mut changed, value.trim()).ok_or_else(bad)?;
    }
    Ok(changed)
}

/// The options that have no meaning in a cluster without a database.
const DATABASE_OPTIONS: [&str; 4] = ["durability", "degrade_after", "write_stall_limit", "max_read_lag"];

/// Returns the formatted value of every option that applies to a cluster with or without a database, by name.
pub fn list_applicable_options(options: &ClusterOptions, has_database: bool) -> BTreeMap<String, String> {
    let mut listed = list_options(options);
    listed.retain(|name, _| has_database || !DATABASE_OPTIONS.contains(&name.as_str()));
    listed
}

/// Returns the options to store in a backup. An earlier release refuses to restore one with an option that it does not
/// know, so an option that is newer than the backups is left out while it is not in use.
pub fn list_options_for_backup(options: &ClusterOptions, has_database: bool) -> BTreeMap<String, String> {
    let mut listed = list_applicable_options(options, has_database);
    if options.max_read_lag.is_none() {
        listed.remove("max_read_lag");
    }
    listed
}

/// Checks that `changes` can be applied to a cluster without a database.
///
/// # Errors
/// An option needs a database, or a value is invalid.
pub fn require_options_without_database(changes: &BTreeMap<String, String>) -> Result<(), OptionError> {
    if let Some(name) = DATABASE_OPTIONS.iter().find(|name| changes.contains_key(**name)) {
        return Err(OptionError::NeedsDatabase(format!("option {name}")));
    }
    match apply_option_changes(&ClusterOptions::default(), changes)?.minority.budget {
        MinorityWriteBudget::Commits(_) => {
            Err(OptionError::NeedsDatabase("a minority_budget in commits, rather than a time like 60s,".to_owned()))
        }
        MinorityWriteBudget::Time(_) => Ok(()),
    }
}

/// Describes each cluster option that differs, as `name=value, before it was value`.
pub fn describe_option_changes(before: &ClusterOptions, after: &ClusterOptions) -> Vec<String> {
    let differ = OPTION_DEFINITIONS.iter().map(|row| (row.name, (row.get)(before), (row.get)(after)));
    differ
        .filter(|(_, old, new)| old != new)
        .map(|(name, old, new)| {
            format!("{name}={new}, before it was {}", if old.is_empty() { "not set" } else { &old })
        })
        .collect()
}

/// Parses and validates `name=value` arguments for cluster options. One argument may hold several, separated by commas.
///
/// # Errors
/// An argument has another form, names an unknown option, or has an invalid value.
pub fn parse_option_changes(texts: &[String]) -> Result<BTreeMap<String, String>, OptionError> {
    let mut changes = BTreeMap::new();
    for text in texts.iter().flat_map(|text| text.split(',')).map(str::trim).filter(|text| !text.is_empty()) {
        let (name, value) = text.split_once('=').ok_or_else(|| OptionError::InvalidSyntax(text.to_owned()))?;
        changes.insert(name.trim().to_owned(), value.trim().to_owned());
    }
    apply_option_changes(&ClusterOptions::default(), &changes)?;
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn manual_lists_every_option_with_its_default() {
        let manual = include_str!("../../manual/settings.md").replace('`', "");
        let (_, table) = manual.split_once("\n## Cluster options\n").unwrap();
        let rows = table.lines().skip_while(|line| !line.starts_with('|')).take_while(|line| line.starts_with('|'));
        let cells = |row: &str| row.split('|').map(|cell| cell.trim().to_owned()).skip(1).take(2).collect::<Vec<_>>();
        let shown: BTreeSet<_> = rows.skip(2).map(cells).collect();
        let options: BTreeSet<_> = list_options(&ClusterOptions::for_new_cluster())
            .into_iter()
            .map(|(name, value)| vec![name, value])
            .collect();
        assert_eq!(shown, options);
    }

    #[test]
    fn change_descriptions_show_new_and_old_values() {
        let before = ClusterOptions::default();
        let set = |name: &str, value: &str| {
            apply_option_changes(&before, &[(name.to_owned(), value.to_owned())].into()).unwrap()
        };
        assert_eq!(
            describe_option_changes(&before, &set("durability", "one_node")),
            ["durability=one_node, before it was two_nodes"]
        );
        assert!(describe_option_changes(&before, &set("durability", "two_nodes")).is_empty(), "it is so already");
    }

    #[test]
    fn options_round_trip_through_text() {
        let texts = [
            "check_ttl_multiplier=0.5,check_fail_fast=false,minority=active,minority_budget=500,max_read_lag=5s",
            "raft_multiplier=3,degrade_after=1 min 60 s,consul_domain=Example.org.,cluster_name=Shop",
        ];
        let texts = texts.map(str::to_owned);
        let changed = apply_option_changes(&ClusterOptions::default(), &parse_option_changes(&texts).unwrap()).unwrap();
        assert_eq!(changed.check_ttl_multiplier, Multiplier { thousandths: 500 });
        assert_eq!(changed.raft_multiplier, 3);
        assert_eq!(
            (changed.minority.policy, changed.minority.budget),
            (MinorityPolicy::Active, MinorityWriteBudget::Commits(500))
        );
        assert_eq!(changed.limits.degrade_after, Duration::from_secs(120));
        assert_eq!(apply_option_changes(&ClusterOptions::default(), &list_options(&changed)).unwrap(), changed);
    }

    #[test]
    fn backup_names_only_the_options_of_0_23_0_until_a_newer_one_is_in_use() {
        let released = "check_fail_fast check_ttl_multiplier cluster_name consul_datacenter consul_domain \
            consul_raft_multiplier consul_server_addresses degrade_after durability minority minority_budget \
            role_changes_per_hour write_stall_limit";
        let with_limit = |text: &str| {
            let changes = [("max_read_lag".to_owned(), text.to_owned())].into();
            list_options_for_backup(&apply_option_changes(&ClusterOptions::default(), &changes).unwrap(), true)
        };

        assert_eq!(with_limit("false").into_keys().collect::<Vec<_>>().join(" "), released);
        assert_eq!(with_limit("5s")["max_read_lag"], "5s");
    }

    #[test]
    fn invalid_options_are_rejected() {
        for bad in [
            "a=1",
            "check_ttl_multiplier",
            "check_ttl_multiplier=0.4",
            "check_ttl_multiplier=1e3",
            "durability=x",
            "degrade_after=10",
            "degrade_after=0s",
            "degrade_after=1500ms",
            "write_stall_limit=2h",
            "max_read_lag=500ms",
            "max_read_lag=16MB",
            "minority=alone",
            "minority_budget=0",
            "cluster_name=<b>",
            "consul_datacenter=a.b",
            "consul_domain=a..b",
        ] {
            let error = parse_option_changes(&[bad.to_owned()]).unwrap_err().to_string();
            assert!(error.contains("Nothing was changed"), "{error}");
        }
    }
}
