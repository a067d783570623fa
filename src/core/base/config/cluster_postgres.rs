//! The cluster-wide PostgreSQL settings and `pg_hba.conf` rules, which are kept in the replicated store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::managed_settings::{RaisableLimit, WAL_LEVEL, alternative_suffix, is_managed_by_hasup, no_effect_reason};
use super::sizing::{InvalidOwnSetting, MEMORY_SETTING, check_own_setting};

/// The maximum length of a setting's value or a `pg_hba.conf` rule.
const TEXT_BYTES_MAX: usize = 4096;
/// The maximum number of cluster-wide settings, and of `pg_hba.conf` rules. A few dozen are typical, and every start
/// writes them all.
const ITEMS_MAX: usize = 1000;
/// The connection types that can start a `pg_hba.conf` rule.
const CONNECTION_TYPES: [&str; 6] = ["local", "host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];

/// The PostgreSQL settings and `pg_hba.conf` rules that apply to every node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterPostgresConfig {
    /// Settings in `postgresql.conf` syntax, by lower-case name.
    pub settings: BTreeMap<String, String>,
    /// Rules in `pg_hba.conf` syntax. The first rule that matches a connection applies.
    pub access: Vec<String>,
}

/// A PostgreSQL setting that is set locally on one node instead of cluster-wide.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalPostgresSetting {
    pub value: String,
    /// The source of the setting, for display: `the node file`, `ALTER SYSTEM` or a path.
    pub place: String,
    /// Whether the setting comes from the node file, the intended place for machine-specific settings.
    pub is_of_node: bool,
}

/// One node's report on how its PostgreSQL applied the cluster-wide settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SharedReport {
    /// The changed settings that take effect only after PostgreSQL restarts.
    pub pending: Vec<String>,
    /// The settings that the node's PostgreSQL rejects, with its error messages.
    pub refused: BTreeMap<String, String>,
    /// The settings that are set on this node only, by name.
    pub own: BTreeMap<String, LocalPostgresSetting>,
    /// The pending settings whose new value is lower than the node's WAL requires, so that the active node must apply
    /// them first. Since 0.9.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lowered: Vec<String>,
}

impl SharedReport {
    /// Returns whether the setting `name`, or a size that is derived from it, takes effect only after a restart.
    pub fn awaits_restart(&self, name: &str) -> bool {
        let is_derived = |other: &str| name == MEMORY_SETTING && matches!(other, "shared_buffers" | "wal_buffers");
        self.pending.iter().any(|pending| pending == name || is_derived(pending))
    }

    /// Returns the pending settings that a restart of this node would apply. `active` is the active node's report.
    ///
    /// A standby keeps the old value of a lowered setting until the active node has applied the new one.
    pub fn settings_applied_by_restart<'a>(&'a self, active: Option<&'a Self>) -> impl Iterator<Item = &'a str> {
        let is_lower_there = move |name: &String| active.is_none_or(|active| active.pending.contains(name));
        let waits = move |name: &&String| !self.lowered.contains(name) || is_lower_there(name);
        self.pending.iter().filter(waits).map(String::as_str)
    }
}

/// The error for a rejected change to the cluster-wide PostgreSQL settings or `pg_hba.conf` rules.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterPostgresConfigError {
    /// The argument does not have the form `name=value`.
    #[error("`{0}` is not of the form name=value. Nothing was changed. Use for example work_mem=16MB")]
    InvalidSyntax(String),
    /// The name is not syntactically valid for a PostgreSQL setting.
    #[error("`{0}` cannot be the name of a PostgreSQL setting. Nothing was changed. Use for example work_mem=16MB")]
    InvalidName(String),
    /// hasup manages the setting because failover depends on it.
    #[error(
        "hasup sets {0} itself, because failover depends on it. Nothing was changed{hint}",
        hint = alternative_suffix(.0)
    )]
    ManagedByHasup(String),
    /// The `wal_level` value is neither `replica` nor `logical`, so the WAL would not suffice for standbys.
    #[error("wal_level is `replica`, or `logical` for logical replication; `{0}` is neither. Nothing was changed")]
    InvalidWalLevel(String),
    /// The value of a limit is lower than hasup's own replication needs, or is no number.
    #[error(
        "{name} must be at least {minimum}{unit}, which hasup needs for its own standbys; `{value}` is not. Nothing \
         was changed",
        name = .limit.name,
        minimum = .limit.minimum,
        unit = .limit.unit
    )]
    BelowMinimum { limit: RaisableLimit, value: String },
    /// The name or value of `hasup.memory` is wrong.
    #[error("{0}. Nothing was changed")]
    InvalidOwnSetting(InvalidOwnSetting),
    /// The setting would have no effect under hasup.
    #[error("{name} has no effect in a hasup cluster: {why}. Nothing was changed")]
    NoEffect {
        name: String,
        /// The reason that the setting has no effect, and what to do instead.
        why: &'static str,
    },
    /// The setting to remove is not set for the cluster.
    #[error("{0} is not set for the cluster. Nothing was changed. `hasup postgres list` shows what is set")]
    NotSet(String),
    /// A value or rule contains a line break or another control character, or is too long.
    #[error(
        "{0} has a line break or another control character, or more than {TEXT_BYTES_MAX} bytes. Nothing was changed"
    )]
    InvalidText(String),
    /// The change would exceed the maximum number of settings or rules.
    #[error(
        "a cluster can have at most {ITEMS_MAX} settings and as many pg_hba.conf rules. Nothing was changed. Remove \
         some first"
    )]
    TooMany,
    /// The text is not a valid `pg_hba.conf` rule.
    #[error(
        "`{0}` is not a valid pg_hba.conf rule. Nothing was changed. A rule has a type, a database, a user, an \
         address and a method, for example: hostssl shop shopper 10.0.0.0/8 scram-sha-256"
    )]
    InvalidRule(String),
    /// The `pg_hba.conf` rule to add already exists.
    #[error("the pg_hba.conf rule `{0}` already exists. Nothing was changed")]
    DuplicateRule(String),
    /// The rule exists at another position than the requested one.
    #[error("`{row}` is rule {number} already. Nothing was changed. To move it, remove it first")]
    MisplacedRule { row: String, number: usize },
    /// The `pg_hba.conf` rule to remove does not exist.
    #[error(
        "there is no pg_hba.conf rule `{0}`. Nothing was changed. `hasup postgres access list` shows the rules with \
         their numbers"
    )]
    RuleNotFound(String),
}

impl ClusterPostgresConfigError {
    /// Returns whether the change was rejected only because its result already holds.
    pub fn already_holds(&self) -> bool {
        // A number names another rule after each removal.
        matches!(self, Self::DuplicateRule(_))
            || matches!(self, Self::RuleNotFound(row) if row.trim().parse::<usize>().is_err())
    }
}

/// Splits `name=value` arguments into PostgreSQL setting names and values, without validating either. Spaces around `=`
/// and quotes around the value are removed. Trailing spaces are kept, because `log_line_prefix` needs one.
///
/// # Errors
/// An argument does not have the form `name=value`.
pub fn parse_settings(pairs: &[String]) -> Result<BTreeMap<String, String>, ClusterPostgresConfigError> {
    let read = |pair: &String| {
        let (name, value) =
            pair.split_once('=').ok_or_else(|| ClusterPostgresConfigError::InvalidSyntax(pair.clone()))?;
        Ok((name.trim().to_owned(), unquoted(value).unwrap_or_else(|| trim_value(value).to_owned())))
    };
    pairs.iter().map(read).collect()
}

/// Returns a value without the quotes that `postgresql.conf` would have around it, or `None` if it is not one quoted
/// string.
fn unquoted(value: &str) -> Option<String> {
    let inner = value.trim().strip_prefix('\'')?.strip_suffix('\'')?;
    // `'/opt/my tool' '%p'` is a shell command with two quoted words.
    (!inner.replace("''", "").contains('\'')).then(|| inner.replace("''", "'"))
}

/// Trims an unquoted value. Trailing spaces stay, except after a number or a keyword, where they cannot be meant.
pub(super) fn trim_value(value: &str) -> &str {
    const KEYWORDS: [&str; 8] = ["on", "off", "true", "false", "yes", "no", "replica", "logical"];
    let word = value.trim();
    let is_number = word.trim_end_matches(char::is_alphabetic).trim_end().parse::<f64>().is_ok();
    if is_number || KEYWORDS.iter().any(|keyword| word.eq_ignore_ascii_case(keyword)) {
        word
    } else {
        value.trim_start().trim_end_matches(['\r', '\n'])
    }
}

fn check_text(what: &str, text: &str) -> Result<(), ClusterPostgresConfigError> {
    let is_good = text.len() <= TEXT_BYTES_MAX && !text.chars().any(|letter| letter.is_control() && letter != '\t');
    if is_good { Ok(()) } else { Err(ClusterPostgresConfigError::InvalidText(what.to_owned())) }
}

/// Validates the name of a PostgreSQL setting and returns it in lower case. A name consists of dot-separated words of
/// letters, digits, `_` and `$`.
fn normalize_setting_name(name: &str) -> Result<String, ClusterPostgresConfigError> {
    let is_word = |word: &str| {
        word.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
            && word.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_' || letter == '$')
    };
    if name.len() > 200 || !name.split('.').all(is_word) {
        return Err(ClusterPostgresConfigError::InvalidName(name.to_owned()));
    }
    Ok(name.to_ascii_lowercase())
}

impl ClusterPostgresConfig {
    /// Returns a copy of the cluster-wide configuration with all of `changes` applied. A value of `None` removes the
    /// setting.
    ///
    /// # Errors
    /// A setting cannot be set cluster-wide, or a setting to remove is not set. No change is applied then.
    pub fn with_settings(
        &self,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<Self, ClusterPostgresConfigError> {
        let mut changed = self.clone();
        for (name, value) in changes {
            let name = normalize_setting_name(name)?;
            if let (Some(limit), Some(value)) = (RaisableLimit::named(&name), value) {
                check_text(&format!("the value of {name}"), value)?;
                if !limit.allows(value) {
                    return Err(ClusterPostgresConfigError::BelowMinimum { limit, value: value.clone() });
                }
                changed.settings.insert(name, value.clone());
                continue;
            }
            match value {
                None => {
                    changed.settings.remove(&name).ok_or(ClusterPostgresConfigError::NotSet(name))?;
                }
                Some(value) if name == WAL_LEVEL => {
                    let level = value.to_ascii_lowercase();
                    if !["replica", "logical"].contains(&level.as_str()) {
                        return Err(ClusterPostgresConfigError::InvalidWalLevel(value.clone()));
                    }
                    changed.settings.insert(name, level);
                }
                Some(_) if is_managed_by_hasup(&name) => return Err(ClusterPostgresConfigError::ManagedByHasup(name)),
                Some(value) => {
                    if let Some(why) = no_effect_reason(&name) {
                        return Err(ClusterPostgresConfigError::NoEffect { name, why });
                    }
                    check_text(&format!("the value of {name}"), value)?;
                    check_own_setting(&name, value).map_err(ClusterPostgresConfigError::InvalidOwnSetting)?;
                    changed.settings.insert(name, value.clone());
                }
            }
        }
        if changed.settings.len() > ITEMS_MAX { Err(ClusterPostgresConfigError::TooMany) } else { Ok(changed) }
    }

    /// Returns whether the cluster-wide `wal_level` is `logical`, or `None` if it is not set and the database's
    /// original level applies.
    pub fn is_logical(&self) -> Option<bool> {
        self.settings.get(WAL_LEVEL).map(|level| level == "logical")
    }

    /// Returns a copy of the cluster-wide configuration with a `pg_hba.conf` rule inserted at the 1-based position
    /// `at`, or appended.
    ///
    /// # Errors
    /// The rule is invalid or already exists.
    pub fn with_hba_rule(&self, row: &str, at: Option<usize>) -> Result<Self, ClusterPostgresConfigError> {
        check_text("the pg_hba.conf rule", row)?;
        let row = row.trim().to_owned();
        let words: Vec<&str> = row.split_whitespace().collect();
        let is_row = words.first().is_some_and(|first| CONNECTION_TYPES.contains(first)) && words.len() >= 4;
        if !is_row {
            return Err(ClusterPostgresConfigError::InvalidRule(row));
        }
        if let Some(place) = self.access.iter().position(|known| known.split_whitespace().eq(words.iter().copied())) {
            return Err(match at.is_none_or(|at| at.clamp(1, self.access.len()) == place + 1) {
                true => ClusterPostgresConfigError::DuplicateRule(row),
                false => ClusterPostgresConfigError::MisplacedRule { row, number: place + 1 },
            });
        }
        let mut changed = self.clone();
        let place = at.map_or(changed.access.len(), |at| at.saturating_sub(1).min(changed.access.len()));
        changed.access.insert(place, row);
        if changed.access.len() > ITEMS_MAX { Err(ClusterPostgresConfigError::TooMany) } else { Ok(changed) }
    }

    /// Returns a copy of the cluster-wide configuration without a `pg_hba.conf` rule, given by its 1-based number or
    /// its text.
    ///
    /// # Errors
    /// No such rule exists.
    pub fn without_hba_rule(&self, row: &str) -> Result<Self, ClusterPostgresConfigError> {
        let by_number = row.trim().parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        let is_it = |known: &String| known.split_whitespace().eq(row.split_whitespace());
        let place = by_number.or_else(|| self.access.iter().position(is_it));
        let place = place
            .filter(|place| *place < self.access.len())
            .ok_or_else(|| ClusterPostgresConfigError::RuleNotFound(row.to_owned()))?;
        let mut changed = self.clone();
        changed.access.remove(place);
        Ok(changed)
    }

    /// Describes each difference between this configuration and `later` in one sentence, for the cluster's history.
    pub fn describe_changes_to(&self, later: &Self) -> Vec<String> {
        let mut told = Vec::new();
        for (name, value) in &later.settings {
            match self.settings.get(name) {
                Some(before) if before == value => {}
                Some(before) => told.push(format!("{name} = {value}, before it was {before}")),
                None => told.push(format!("{name} = {value}")),
            }
        }
        let gone = self.settings.keys().filter(|name| !later.settings.contains_key(*name));
        told.extend(gone.map(|name| format!("{name} is no longer set")));
        let added = later.access.iter().filter(|row| !self.access.contains(row));
        told.extend(added.map(|row| format!("pg_hba.conf rule added: {row}")));
        let removed = self.access.iter().filter(|row| !later.access.contains(row));
        told.extend(removed.map(|row| format!("pg_hba.conf rule removed: {row}")));
        told
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_setting_change(name: &str, value: Option<&str>) -> BTreeMap<String, Option<String>> {
        BTreeMap::from([(name.to_owned(), value.map(str::to_owned))])
    }

    #[test]
    fn settings_parse_with_spaces_quotes_and_mixed_case() {
        let typed = ["Work_Mem = '16MB'", "archive_command=cp %p '/a b/%f'", "x.y=", "search_path='a, ''b'''"];
        let read = parse_settings(&typed.map(str::to_owned)).unwrap();
        let read: Vec<(&str, &str)> = read.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(
            read,
            [("Work_Mem", "16MB"), ("archive_command", "cp %p '/a b/%f'"), ("search_path", "a, 'b'"), ("x.y", "")]
        );
        assert!(matches!(parse_settings(&["work_mem".to_owned()]), Err(ClusterPostgresConfigError::InvalidSyntax(_))));
        let one =
            ClusterPostgresConfig::default().with_settings(&single_setting_change("Work_Mem", Some("16MB"))).unwrap();
        assert_eq!(one.settings, BTreeMap::from([("work_mem".to_owned(), "16MB".to_owned())]));
        assert_eq!(
            one.with_settings(&single_setting_change("WORK_MEM", None)).unwrap(),
            ClusterPostgresConfig::default()
        );
    }

    #[test]
    fn invalid_or_managed_settings_are_rejected() {
        let none = ClusterPostgresConfig::default();
        let refused =
            |name: &str, value: Option<&str>| none.with_settings(&single_setting_change(name, value)).unwrap_err();
        assert!(matches!(refused("fsync", Some("off")), ClusterPostgresConfigError::ManagedByHasup(_)));
        assert!(matches!(refused("wal_level", Some("minimal")), ClusterPostgresConfigError::InvalidWalLevel(_)));
        let logical = none.with_settings(&single_setting_change("WAL_Level", Some("Logical"))).unwrap();
        assert_eq!((none.is_logical(), logical.is_logical()), (None, Some(true)));
        assert!(refused("Port", Some("5433")).to_string().contains("postgres.port"));
        for name in ["", "a b", "a=b", "a\nb", "1a", "a.", "ä"] {
            assert!(matches!(refused(name, Some("1")), ClusterPostgresConfigError::InvalidName(_)), "{name}");
        }
        assert!(matches!(refused("work_mem", Some("1\nfsync = off")), ClusterPostgresConfigError::InvalidText(_)));
        assert!(matches!(refused("work_mem", None), ClusterPostgresConfigError::NotSet(_)));
    }

    #[test]
    fn replication_limits_can_be_raised_but_not_lowered() {
        let is_accepted = |name: &str, value: &str| {
            ClusterPostgresConfig::default().with_settings(&single_setting_change(name, Some(value))).is_ok()
        };
        for (name, accepted, refused) in [
            ("Max_WAL_Senders", &["16", "100"][..], &["15", "0", "-20", "017", "+017", "20MB", "many", ""][..]),
            ("max_replication_slots", &["32", "200"], &["31"]),
            ("wal_keep_size", &["1024", "1GB", "2048 MB", "1TB"], &["0", "1023MB", "2048kB"]),
        ] {
            accepted.iter().for_each(|value| assert!(is_accepted(name, value), "{name} = {value}"));
            refused.iter().for_each(|value| assert!(!is_accepted(name, value), "{name} = {value}"));
        }
    }

    #[test]
    fn hba_rules_keep_their_order() {
        let rows =
            |shared: &ClusterPostgresConfig| shared.access.iter().map(|row| row[..9].to_owned()).collect::<Vec<_>>();
        let one = ClusterPostgresConfig::default().with_hba_rule(" hostssl a\tb 10.0.0.0/8 md5 ", None).unwrap();
        let two = one
            .with_hba_rule("local   c d trust", None)
            .unwrap()
            .with_hba_rule("host    e f all reject", Some(1))
            .unwrap();
        assert_eq!(rows(&two), ["host    e", "hostssl a", "local   c"]);
        assert_eq!(rows(&two.without_hba_rule("2").unwrap()), ["host    e", "local   c"]);
        assert_eq!(rows(&two.without_hba_rule("hostssl a b 10.0.0.0/8 md5").unwrap()), ["host    e", "local   c"]);
        for none in ["0", "4", "hostssl x y all md5"] {
            assert!(matches!(two.without_hba_rule(none), Err(ClusterPostgresConfigError::RuleNotFound(_))), "{none}");
        }
        assert!(matches!(
            two.with_hba_rule("hostssl a b  10.0.0.0/8 md5", None),
            Err(ClusterPostgresConfigError::DuplicateRule(_))
        ));
        for bad in ["", "# comment", "include x", "host a b", "hostssl a b all md5\nlocal all all trust"] {
            assert!(two.with_hba_rule(bad, None).is_err(), "{bad}");
        }
        let told = one.describe_changes_to(&two.without_hba_rule("2").unwrap());
        assert_eq!(told.len(), 3, "{told:?}");
    }

    #[test]
    fn a_value_keeps_its_trailing_space_and_inner_quotes() {
        for (typed, value) in [
            ("log_line_prefix=%m [%p] ", "%m [%p] "),
            ("log_line_prefix = %m \r", "%m "),
            ("log_line_prefix = ' %m ' ", " %m "),
            ("archive_command='/opt/my tool' '%p'", "'/opt/my tool' '%p'"),
            ("jit = off ", "off"),
            ("work_mem=16MB ", "16MB"),
        ] {
            assert_eq!(parse_settings(&[typed.to_owned()]).unwrap().into_values().collect::<Vec<_>>(), [value]);
        }
    }
}
