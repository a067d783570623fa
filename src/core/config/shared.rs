//! What all nodes of a cluster set for their PostgreSQL: one list of settings and one of access rows, kept in the replicated store.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::owned::{WAL_LEVEL, is_owned, why_idle};

/// The longest value of a setting, and the longest access row.
const TEXT_BYTES_MAX: usize = 4096;
/// How many settings, and how many access rows, a cluster keeps: people have some tens, and each start writes them all.
const ITEMS_MAX: usize = 1000;
/// The first word of a row of `pg_hba.conf`.
const CONNECTION_TYPES: [&str; 6] = ["local", "host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];

/// What the PostgreSQL of every node is told, in its own words.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SharedPostgres {
    /// Settings as in `postgresql.conf`, by their names in small letters.
    pub settings: BTreeMap<String, String>,
    /// Rows as in `pg_hba.conf`; the first one that fits a connection decides.
    pub access: Vec<String>,
}

/// A setting that a node has from somewhere else than the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnSetting {
    /// Its value.
    pub value: String,
    /// Where it was set, for people: `the node file`, `ALTER SYSTEM` or a path.
    pub place: String,
    /// Whether it is the node file, which is there for what is special about one machine.
    pub is_of_node: bool,
}

/// What became of the cluster's settings on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SharedReport {
    /// Settings that have changed and take effect once PostgreSQL has restarted.
    pub pending: Vec<String>,
    /// Settings that its PostgreSQL refuses, with what it says.
    pub refused: BTreeMap<String, String>,
    /// Settings that were made there alone, by name.
    pub own: BTreeMap<String, OwnSetting>,
    /// Those of the pending ones that are lower than what its log demands: the active node takes them first. Since 0.9.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lowered: Vec<String>,
}

impl SharedReport {
    /// Returns the settings that a restart takes into effect, where `active` is the active node's report: what is lower than there stays as it
    /// is there.
    pub fn waiting<'a>(&'a self, active: Option<&'a Self>) -> impl Iterator<Item = &'a str> {
        let is_lower_there = move |name: &String| active.is_none_or(|active| active.pending.contains(name));
        let waits = move |name: &&String| !self.lowered.contains(name) || is_lower_there(name);
        self.pending.iter().filter(waits).map(String::as_str)
    }
}

/// A setting or an access row cannot be shared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SharedError {
    /// A text is no `name=value`.
    #[error("`{0}` is not of the form name=value. Nothing was changed. Use for example work_mem=16MB")]
    Form(String),
    /// PostgreSQL has no such names.
    #[error("`{0}` cannot be the name of a PostgreSQL setting. Nothing was changed. Use for example work_mem=16MB")]
    Name(String),
    /// Failover depends on it.
    #[error(
        "hasup sets {0} itself, because failover depends on it. Nothing was changed{hint}",
        hint = hint(.0)
    )]
    Owned(String),
    /// The log must carry what standbys need.
    #[error("wal_level is `replica`, or `logical` for logical replication; `{0}` is neither. Nothing was changed")]
    Level(String),
    /// It would do nothing.
    #[error("{name} has no effect in a cluster of hasup's: {why}. Nothing was changed")]
    Idle {
        /// The setting.
        name: String,
        /// The reason, and what to do instead.
        why: &'static str,
    },
    /// It was never set.
    #[error("{0} is not set for the cluster. Nothing was changed. `hasup postgres list` shows what is set")]
    NotSet(String),
    /// A text holds a line end or another control character, or is too long.
    #[error(
        "{0} has a line break or another control character, or more than {TEXT_BYTES_MAX} bytes. Nothing was changed"
    )]
    Text(String),
    /// Too many.
    #[error(
        "a cluster keeps at most {ITEMS_MAX} settings and as many access rows. Nothing was changed. Remove some first"
    )]
    Many,
    /// A row that `pg_hba.conf` would not take.
    #[error(
        "`{0}` is no access row. Nothing was changed. A row has a type, a database, a user, an address and a method, as in \
         pg_hba.conf; for example: hostssl shop shopper 10.0.0.0/8 scram-sha-256"
    )]
    Row(String),
    /// The row is there already.
    #[error("the access row `{0}` is there already. Nothing was changed")]
    Again(String),
    /// There is no such row.
    #[error(
        "there is no access row `{0}`. Nothing was changed. `hasup postgres access list` shows the rows with their numbers"
    )]
    NoRow(String),
}

/// Returns what to use instead of a setting of hasup's own.
fn hint(name: &str) -> &'static str {
    match name {
        "port" | "listen_addresses" => {
            ". Each node has its own in `/etc/hasup/hasup.toml`: postgres.port and postgres.listen"
        }
        "synchronous_commit" | "synchronous_standby_names" => {
            ". `hasup options set durability=…` says what a commit waits for"
        }
        "logging_collector" | "log_destination" => {
            ". The log is in `postgres/postgres.log` of each node's data directory. Have a program follow that file if you need it elsewhere"
        }
        _ => "",
    }
}

/// Reads `name=value` pairs as people type them: spaces around the sign and quotes around the value are not part of it.
/// Trailing spaces are, as `log_line_prefix` needs one.
///
/// # Errors
/// One of them is none.
pub fn parse_settings(pairs: &[String]) -> Result<BTreeMap<String, String>, SharedError> {
    let read = |pair: &String| {
        let (name, value) = pair.split_once('=').ok_or_else(|| SharedError::Form(pair.clone()))?;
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

fn check_text(what: &str, text: &str) -> Result<(), SharedError> {
    let is_good = text.len() <= TEXT_BYTES_MAX && !text.chars().any(|letter| letter.is_control() && letter != '\t');
    if is_good { Ok(()) } else { Err(SharedError::Text(what.to_owned())) }
}

/// Returns the name of a setting as PostgreSQL compares it, if it can be one: words of letters, digits, `_` and `$`, parted by points.
fn setting_name(name: &str) -> Result<String, SharedError> {
    let is_word = |word: &str| {
        word.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '_')
            && word.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_' || letter == '$')
    };
    if name.len() > 200 || !name.split('.').all(is_word) {
        return Err(SharedError::Name(name.to_owned()));
    }
    Ok(name.to_ascii_lowercase())
}

impl SharedPostgres {
    /// Returns it with these settings changed, or removed where the value is none: all of them, or none.
    ///
    /// # Errors
    /// One of them cannot be shared, or is not there to be removed.
    pub fn with_settings(&self, changes: &BTreeMap<String, Option<String>>) -> Result<Self, SharedError> {
        let mut changed = self.clone();
        for (name, value) in changes {
            let name = setting_name(name)?;
            match value {
                None => {
                    changed.settings.remove(&name).ok_or(SharedError::NotSet(name))?;
                }
                Some(value) if name == WAL_LEVEL => {
                    let level = value.to_ascii_lowercase();
                    if !["replica", "logical"].contains(&level.as_str()) {
                        return Err(SharedError::Level(value.clone()));
                    }
                    changed.settings.insert(name, level);
                }
                Some(_) if is_owned(&name) => return Err(SharedError::Owned(name)),
                Some(value) => {
                    if let Some(why) = why_idle(&name) {
                        return Err(SharedError::Idle { name, why });
                    }
                    check_text(&format!("the value of {name}"), value)?;
                    changed.settings.insert(name, value.clone());
                }
            }
        }
        if changed.settings.len() > ITEMS_MAX { Err(SharedError::Many) } else { Ok(changed) }
    }

    /// Returns whether the log is to carry what logical replication needs; none where that is as it was before hasup.
    pub fn is_logical(&self) -> Option<bool> {
        self.settings.get(WAL_LEVEL).map(|level| level == "logical")
    }

    /// Returns it with an access row more: the last one, or the one numbered `at`, from 1.
    ///
    /// # Errors
    /// It is no row, or is there already.
    pub fn with_row(&self, row: &str, at: Option<usize>) -> Result<Self, SharedError> {
        check_text("the access row", row)?;
        let row = row.trim().to_owned();
        let words: Vec<&str> = row.split_whitespace().collect();
        let is_row = words.first().is_some_and(|first| CONNECTION_TYPES.contains(first)) && words.len() >= 4;
        if !is_row {
            return Err(SharedError::Row(row));
        }
        if self.access.iter().any(|known| known.split_whitespace().eq(words.iter().copied())) {
            return Err(SharedError::Again(row));
        }
        let mut changed = self.clone();
        let place = at.map_or(changed.access.len(), |at| at.saturating_sub(1).min(changed.access.len()));
        changed.access.insert(place, row);
        if changed.access.len() > ITEMS_MAX { Err(SharedError::Many) } else { Ok(changed) }
    }

    /// Returns it without the row that has this number, from 1, or this text.
    ///
    /// # Errors
    /// There is none.
    pub fn without_row(&self, row: &str) -> Result<Self, SharedError> {
        let by_number = row.trim().parse::<usize>().ok().and_then(|number| number.checked_sub(1));
        let is_it = |known: &String| known.split_whitespace().eq(row.split_whitespace());
        let place = by_number.or_else(|| self.access.iter().position(is_it));
        let place =
            place.filter(|place| *place < self.access.len()).ok_or_else(|| SharedError::NoRow(row.to_owned()))?;
        let mut changed = self.clone();
        changed.access.remove(place);
        Ok(changed)
    }

    /// Returns what differs in `later`, one sentence each, for the history.
    pub fn changes_to(&self, later: &Self) -> Vec<String> {
        let mut told = Vec::new();
        for (name, value) in &later.settings {
            match self.settings.get(name) {
                Some(before) if before == value => {}
                Some(before) => told.push(format!("{name} = {value}, before it was {before}")),
                None => told.push(format!("{name} = {value}")),
            }
        }
        let gone = self.settings.keys().filter(|name| !later.settings.contains_key(*name));
        told.extend(gone.map(|name| format!("{name} is not set any more")));
        let added = later.access.iter().filter(|row| !self.access.contains(row));
        told.extend(added.map(|row| format!("access row added: {row}")));
        let removed = self.access.iter().filter(|row| !later.access.contains(row));
        told.extend(removed.map(|row| format!("access row removed: {row}")));
        told
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(name: &str, value: Option<&str>) -> BTreeMap<String, Option<String>> {
        BTreeMap::from([(name.to_owned(), value.map(str::to_owned))])
    }

    #[test]
    fn settings_come_as_people_type_them() {
        let typed = ["Work_Mem = '16MB'", "archive_command=cp %p '/a b/%f'", "x.y=", "search_path='a, ''b'''"];
        let read = parse_settings(&typed.map(str::to_owned)).unwrap();
        let read: Vec<(&str, &str)> = read.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(
            read,
            [("Work_Mem", "16MB"), ("archive_command", "cp %p '/a b/%f'"), ("search_path", "a, 'b'"), ("x.y", "")]
        );
        assert!(matches!(parse_settings(&["work_mem".to_owned()]), Err(SharedError::Form(_))));
        let one = SharedPostgres::default().with_settings(&change("Work_Mem", Some("16MB"))).unwrap();
        assert_eq!(one.settings, BTreeMap::from([("work_mem".to_owned(), "16MB".to_owned())]));
        assert_eq!(one.with_settings(&change("WORK_MEM", None)).unwrap(), SharedPostgres::default());
    }

    #[test]
    fn what_cannot_be_shared_changes_nothing() {
        let none = SharedPostgres::default();
        let refused = |name: &str, value: Option<&str>| none.with_settings(&change(name, value)).unwrap_err();
        assert!(matches!(refused("fsync", Some("off")), SharedError::Owned(_)));
        assert!(matches!(refused("wal_level", Some("minimal")), SharedError::Level(_)));
        let logical = none.with_settings(&change("WAL_Level", Some("Logical"))).unwrap();
        assert_eq!((none.is_logical(), logical.is_logical()), (None, Some(true)));
        assert!(refused("Port", Some("5433")).to_string().contains("postgres.port"));
        for name in ["", "a b", "a=b", "a\nb", "1a", "a.", "ä"] {
            assert!(matches!(refused(name, Some("1")), SharedError::Name(_)), "{name}");
        }
        assert!(matches!(refused("work_mem", Some("1\nfsync = off")), SharedError::Text(_)));
        assert!(matches!(refused("work_mem", None), SharedError::NotSet(_)));
    }

    #[test]
    fn access_rows_keep_their_order() {
        let rows = |shared: &SharedPostgres| shared.access.iter().map(|row| row[..9].to_owned()).collect::<Vec<_>>();
        let one = SharedPostgres::default().with_row(" hostssl a\tb 10.0.0.0/8 md5 ", None).unwrap();
        let two = one.with_row("local   c d trust", None).unwrap().with_row("host    e f all reject", Some(1)).unwrap();
        assert_eq!(rows(&two), ["host    e", "hostssl a", "local   c"]);
        assert_eq!(rows(&two.without_row("2").unwrap()), ["host    e", "local   c"]);
        assert_eq!(rows(&two.without_row("hostssl a b 10.0.0.0/8 md5").unwrap()), ["host    e", "local   c"]);
        for none in ["0", "4", "hostssl x y all md5"] {
            assert!(matches!(two.without_row(none), Err(SharedError::NoRow(_))), "{none}");
        }
        assert!(matches!(two.with_row("hostssl a b  10.0.0.0/8 md5", None), Err(SharedError::Again(_))));
        for bad in ["", "# comment", "include x", "host a b", "hostssl a b all md5\nlocal all all trust"] {
            assert!(two.with_row(bad, None).is_err(), "{bad}");
        }
        let told = one.changes_to(&two.without_row("2").unwrap());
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
