//! The PgBouncer settings that an operator may choose.
//!
//! Only listed names and checked values reach the configuration. None of them concerns authentication, listeners, TLS or
//! administration, and PgBouncer applies each on a reload.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::versions::{CARRIES_PREPARED_STATEMENTS, Version};

pub(crate) const POOL_MODE: &str = "pool_mode";
pub(crate) const IGNORED_PARAMETERS: &str = "ignore_startup_parameters";
pub(crate) const MAX_CLIENTS: &str = "max_client_conn";
pub(crate) const MAX_PREPARED: &str = "max_prepared_statements";
const QUERY_TIMEOUT: &str = "query_timeout";
const WAIT_TIMEOUT: &str = "query_wait_timeout";
/// The seconds for which PgBouncer keeps an unused database name that a client has sent. That must outlast a login.
pub(crate) const AUTODB_IDLE_SECONDS: u64 = 120;
/// The timeout for a login to PostgreSQL. It outlasts the 30 s for which the relay holds a connection in a failover.
pub(crate) const SERVER_CONNECT_SECONDS: u64 = 35;
/// The timeouts that can end the wait of a client, with their seconds unless the operator has chosen others. 0 is none.
const WAIT_TIMEOUTS: [(&str, u64); 5] = [
    ("autodb_idle_timeout", AUTODB_IDLE_SECONDS),
    ("client_login_timeout", 60),
    (QUERY_TIMEOUT, 0),
    (WAIT_TIMEOUT, 120),
    ("server_connect_timeout", SERVER_CONNECT_SECONDS),
];
const NUMBER: Kind = Kind::Number(0, 10_000_000);
const SWITCH: Kind = Kind::Number(0, 1);
/// The longest list of startup parameters, in bytes.
const NAMES_BYTES_MAX: usize = 1000;

/// The values that a setting takes.
#[derive(Debug, Clone, Copy)]
enum Kind {
    /// A whole number within these bounds.
    Number(u32, u32),
    Mode,
    Names,
}

/// The permitted settings. The bounds of the keepalives are those of Linux, beyond which every connection would fail.
const PERMITTED: [(&str, Kind); 20] = [
    ("application_name_add_host", SWITCH),
    ("client_idle_timeout", NUMBER),
    ("idle_transaction_timeout", NUMBER),
    (IGNORED_PARAMETERS, Kind::Names),
    ("log_connections", SWITCH),
    ("log_disconnections", SWITCH),
    ("log_stats", SWITCH),
    // hasup's own queries count as clients.
    (MAX_CLIENTS, Kind::Number(10, 1_000_000)),
    (MAX_PREPARED, NUMBER),
    (POOL_MODE, Kind::Mode),
    (QUERY_TIMEOUT, NUMBER),
    (WAIT_TIMEOUT, NUMBER),
    ("server_idle_timeout", NUMBER),
    ("server_lifetime", NUMBER),
    ("server_reset_query_always", SWITCH),
    ("server_round_robin", SWITCH),
    ("tcp_keepcnt", Kind::Number(0, 127)),
    ("tcp_keepidle", Kind::Number(0, 32_767)),
    ("tcp_keepintvl", Kind::Number(0, 32_767)),
    ("tcp_user_timeout", NUMBER),
];

/// A setting that cannot be passed to PgBouncer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// The name is not permitted.
    #[error("{:?} cannot be set for the pool. These can: {}", .0, PERMITTED.map(|(name, _)| name).join(", "))]
    Name(String),
    /// The value does not suit the setting.
    #[error("{name} must be {expected}")]
    Value {
        /// The setting's name.
        name: &'static str,
        /// The values that the setting takes.
        expected: String,
    },
}

/// An operator's settings for PgBouncer, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CustomSettings(BTreeMap<String, String>);

impl From<BTreeMap<String, String>> for CustomSettings {
    /// Wraps stored settings, which are checked again when they are rendered.
    fn from(settings: BTreeMap<String, String>) -> Self {
        Self(settings)
    }
}

impl CustomSettings {
    /// Checks `settings`, and normalizes their values.
    ///
    /// # Errors
    /// Fails if a name or a value is not permitted.
    pub fn new(settings: &BTreeMap<String, String>) -> Result<Self, SettingError> {
        let checked = settings.iter().map(|(name, value)| check(name, value).map(|(_, value)| (name.clone(), value)));
        checked.collect::<Result<_, _>>().map(Self)
    }

    /// Returns the settings as they are stored.
    pub fn as_map(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    /// Returns whether no setting is chosen.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether each client keeps its server connection until it disconnects.
    pub fn is_session_mode(&self) -> bool {
        self.0.get(POOL_MODE).is_some_and(|mode| mode == "session")
    }

    /// Returns the timeout of a wait for a server connection, if the operator has chosen one.
    pub fn wait_timeout(&self) -> Option<Duration> {
        self.0.get(WAIT_TIMEOUT)?.parse().ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }

    /// Returns the name and the seconds of each timeout that can end the wait of a client, made longer by `extension`.
    pub fn wait_timeouts(&self, extension: Duration) -> [(&'static str, u64); 5] {
        WAIT_TIMEOUTS.map(|(name, default)| {
            let chosen = self.permitted().find(|(permitted, _)| *permitted == name);
            let seconds = chosen.and_then(|(_, value)| value.parse().ok()).unwrap_or(default);
            (name, if seconds == 0 { 0 } else { seconds + extension.as_secs() })
        })
    }

    /// Returns whether the pool carries the protocol's named prepared statements, if it runs `version`.
    pub fn carries_prepared_statements(&self, version: Version) -> bool {
        self.is_session_mode()
            || version >= CARRIES_PREPARED_STATEMENTS && self.0.get(MAX_PREPARED).is_none_or(|count| count != "0")
    }

    /// Returns a chosen setting that `version` does not have.
    pub fn unknown_to(&self, version: Version) -> Option<&'static str> {
        (self.0.contains_key(MAX_PREPARED) && version < CARRIES_PREPARED_STATEMENTS).then_some(MAX_PREPARED)
    }

    /// Returns the settings that this release permits. A newer one may have stored others.
    pub(crate) fn permitted(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.0.iter().filter_map(|(name, value)| check(name, value).ok())
    }
}

fn check(name: &str, value: &str) -> Result<(&'static str, String), SettingError> {
    let found = PERMITTED.into_iter().find(|(permitted, _)| *permitted == name);
    let (name, kind) = found.ok_or_else(|| SettingError::Name(name.to_owned()))?;
    let (checked, expected) = match kind {
        // PgBouncer would read a leading zero as octal.
        Kind::Number(min, max) => (
            value.parse::<u32>().ok().filter(|number| (min..=max).contains(number)).map(|number| number.to_string()),
            format!("a whole number from {min} to {max}, without a unit"),
        ),
        Kind::Mode => {
            (["transaction", "session"].contains(&value).then(|| value.to_owned()), "transaction or session".to_owned())
        }
        Kind::Names => {
            let names: Vec<&str> = value.split(',').map(|name| name.trim_matches(' ')).collect();
            let is_name = |name: &&str| {
                !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '.')
            };
            let is_valid = value.len() <= NAMES_BYTES_MAX && names.iter().all(is_name);
            (is_valid.then(|| names.join(",")), "a list of parameter names, separated by commas".to_owned())
        }
    };
    checked.map(|value| (name, value)).ok_or(SettingError::Value { name, expected })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_lengthens_every_timeout_that_is_on() {
        let chosen = |name: &str, value: &str| CustomSettings([(name.to_owned(), value.to_owned())].into());
        let seconds = |settings: CustomSettings| settings.wait_timeouts(Duration::from_secs(100)).map(|it| it.1);

        assert_eq!(seconds(CustomSettings::default()), [220, 160, 0, 220, 135]);
        assert_eq!(seconds(chosen(QUERY_TIMEOUT, "5")), [220, 160, 105, 220, 135]);
        assert_eq!(seconds(chosen(WAIT_TIMEOUT, "0")), [220, 160, 0, 0, 135]);
    }

    #[test]
    fn only_listed_names_and_plain_values_pass() {
        for name in ["auth_type", "listen_addr", "client_tls_sslmode", "admin_users", "%include", "POOL_MODE", ""] {
            assert_eq!(check(name, "1"), Err(SettingError::Name(name.to_owned())));
        }
        for (name, _) in PERMITTED {
            for value in ["", "1\nauth_type = any", "session\n", "a\rb", "1 ; x", "-1", "a=b", "[users]"] {
                assert!(check(name, value).is_err(), "{name} = {value:?}");
            }
        }
        assert_eq!(check("query_timeout", "010"), Ok(("query_timeout", "10".to_owned())));
        assert_eq!(check(IGNORED_PARAMETERS, "options, a.b"), Ok((IGNORED_PARAMETERS, "options,a.b".to_owned())));
        let stored = CustomSettings([("auth_type".to_owned(), "any".to_owned())].into());
        assert_eq!(stored.permitted().count(), 0);
    }
}
