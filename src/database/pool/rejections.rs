//! Finds the logins that the pool admits, but PostgreSQL turns down: because of the node's address, an outdated password
//! or a connection limit.
//!
//! The rules alone cannot tell, as a role may be meant to connect without the pool. The admin console does not show
//! failed logins, and their clients often fail without ever waiting. So the logins are read from PgBouncer's log.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use tokio::time::Instant;

use crate::POOL_ROLE;
use crate::access::ClientRules;
use crate::console::PoolKey;

/// The time for which a rejection is reported, unless the rules change.
const REPORT_TIME: Duration = Duration::from_secs(300);
/// The time for which a refusal is reported, unless a later login succeeds.
const REFUSAL_REPORT_TIME: Duration = Duration::from_secs(15);
/// The number of bytes at the end of the log that one call reads.
const READ_BYTES_MAX: u64 = 256 << 10;
/// PgBouncer's prefixes for a role's first server connection, and for a later one.
const LOG_PREFIXES: [&str; 2] = ["WARNING server login failed: FATAL ", "ERROR S: login failed: FATAL: "];
/// PostgreSQL's messages. hasup sets `lc_messages`, so they are never translated.
const REASONS: [&str; 2] = ["pg_hba.conf rejects connection for host \"", "no pg_hba.conf entry for host \""];

/// A server connection that PostgreSQL's access rules have rejected.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rejection {
    pub role: String,
    pub database: String,
    /// The node's address, as PostgreSQL saw it.
    pub address: IpAddr,
}

impl Rejection {
    fn parse(line: &str) -> Option<Self> {
        let message = failed_login_message(line)?;
        let (address, rest) =
            REASONS.iter().find_map(|reason| message.strip_prefix(reason))?.split_once("\", user \"")?;
        let (role, rest) = rest.split_once("\", database \"")?;
        let (database, _) = rest.rsplit_once('"')?;
        Some(Self { role: role.to_owned(), database: database.to_owned(), address: address.parse().ok()? })
    }
}

/// A reason other than the access rules for which PostgreSQL has refused a server connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The role's password or its salt has changed since a client last logged in to the pool.
    Password {
        role: String,
    },
    RoleLimit {
        role: String,
    },
    DatabaseLimit {
        database: String,
    },
}

impl Refusal {
    fn parse(line: &str) -> Option<Self> {
        let (reason, quoted) = failed_login_message(line)?.split_once(" \"")?;
        let name = quoted.strip_suffix('"')?.to_owned();
        match reason {
            // The test query shows whether the pool's own role can log in.
            "password authentication failed for user" if name != POOL_ROLE => Some(Self::Password { role: name }),
            "too many connections for role" => Some(Self::RoleLimit { role: name }),
            "too many connections for database" => Some(Self::DatabaseLimit { database: name }),
            _ => None,
        }
    }

    /// Returns whether the refusal concerns the server connections of `pool`.
    pub fn concerns(&self, pool: &PoolKey) -> bool {
        match self {
            Self::Password { role } | Self::RoleLimit { role } => *role == pool.role,
            Self::DatabaseLimit { database } => *database == pool.database,
        }
    }
}

/// Returns PostgreSQL's message if `line` reports a failed server connection. The line is matched from its start, as any
/// client can put text into the rest of other lines.
fn failed_login_message(line: &str) -> Option<&str> {
    let (_, entry) = line.split_once("] ").filter(|_| line.starts_with(|c: char| c.is_ascii_digit()))?;
    LOG_PREFIXES.iter().find_map(|prefix| entry.strip_prefix(prefix))
}

/// Returns the age of a line of the log. PgBouncer writes the machine's local time.
fn age_of(line: &str) -> Option<Duration> {
    let (time, zone) = line.split_once(" [")?.0.rsplit_once(' ')?;
    let zone = if zone == "UTC" { TimeZone::UTC } else { TimeZone::system() };
    let written_at = zone.to_ambiguous_timestamp(time.parse::<DateTime>().ok()?).later().ok()?;
    Timestamp::now().duration_since(written_at).try_into().ok()
}

/// The recent rejections and refusals in PgBouncer's log.
#[derive(Debug, Default)]
pub struct RejectionWatch {
    /// The length of the log at the previous call.
    offset: Option<u64>,
    reported_until: BTreeMap<Rejection, Instant>,
    refused_until: BTreeMap<Refusal, Instant>,
}

impl RejectionWatch {
    /// Reads the new lines of `log`, and returns a recent rejection that still affects clients which `rules` admit.
    ///
    /// # Errors
    /// Fails if the log exists and cannot be read.
    pub fn check(&mut self, log: &Path, rules: &ClientRules, now: Instant) -> io::Result<Option<Rejection>> {
        // The first call reads the lines from before the daemon's start. One of unknown age counts as new.
        let is_first = self.offset.is_none();
        for line in self.read_new_text(log)?.lines() {
            let age = || is_first.then(|| age_of(line)).flatten().unwrap_or_default();
            if let Some(rejection) = Rejection::parse(line) {
                self.reported_until.insert(rejection, now + REPORT_TIME.saturating_sub(age()));
            } else if let Some(refusal) = Refusal::parse(line) {
                self.refused_until.insert(refusal, now + REFUSAL_REPORT_TIME.saturating_sub(age()));
            }
        }

        self.refused_until.retain(|_, until| now < *until);
        self.reported_until.retain(|Rejection { role, database, address }, until| {
            now < *until && rules.admits_only_others(role, database, *address)
        });
        Ok(self.reported_until.keys().next().cloned())
    }

    /// Returns the refusals that were recent at the latest [`Self::check`].
    pub fn recent_refusals(&self) -> impl Iterator<Item = &Refusal> {
        self.refused_until.keys()
    }

    fn read_new_text(&mut self, log: &Path) -> io::Result<String> {
        let mut file = match File::open(log) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
            opened => opened?,
        };
        let end = file.metadata()?.len();
        let previous = self.offset.replace(end).unwrap_or(0);
        // A shorter log has been rotated.
        let start = end.saturating_sub(READ_BYTES_MAX).max(if previous > end { 0 } else { previous });
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        file.take(end - start).read_to_end(&mut bytes)?;
        // The limit may have cut the first line.
        let skipped = if start > previous { bytes.iter().take_while(|byte| **byte != b'\n').count() } else { 0 };
        Ok(String::from_utf8_lossy(&bytes[skipped..]).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = "2026-01-02 00:13:11.925 UTC [24019] WARNING server login failed: FATAL pg_hba.conf rejects \
                        connection for host \"10.0.0.1\", user \"app\", database \"shop\", SSL encryption\n";

    fn rejection() -> Rejection {
        Rejection { role: "app".to_owned(), database: "shop".to_owned(), address: [10, 0, 0, 1].into() }
    }

    #[test]
    fn only_rejections_by_postgres_are_parsed() {
        for (prefix, reason) in LOG_PREFIXES.iter().zip(REASONS) {
            let line = LINE.replace(LOG_PREFIXES[0], prefix).replace(REASONS[0], reason);
            assert_eq!(Rejection::parse(&line), Some(rejection()), "{line}");
        }
        for start in 0..LINE.len() {
            for quoting in ["\t", "1 [1] LOG C-0x1: shop/", "1 [1] WARNING server login failed: FATAL database \""] {
                assert_eq!(Rejection::parse(&format!("{quoting}{}", &LINE[start..])), None);
            }
            assert!(Rejection::parse(&LINE[..start]).is_none_or(|found| found == rejection()));
        }
    }

    #[test]
    fn refusals_are_parsed_unless_they_are_deliberate_or_concern_the_own_role() {
        let (role, database) = (|| "a \"b".to_owned(), "shop".to_owned());
        let cases = [
            ("password authentication failed for user \"a \"b\"", Some(Refusal::Password { role: role() })),
            ("too many connections for role \"a \"b\"", Some(Refusal::RoleLimit { role: role() })),
            ("too many connections for database \"shop\"", Some(Refusal::DatabaseLimit { database })),
            ("password authentication failed for user \"hasup_pool\"", None),
            ("role \"app\" is not permitted to log in", None),
            ("database \"too many connections for role \"app\"\" does not exist", None),
        ];
        for (message, expected) in cases {
            for prefix in LOG_PREFIXES {
                assert_eq!(Refusal::parse(&format!("1 [1] {prefix}{message}")), expected, "{message}");
                assert_eq!(Refusal::parse(&format!("1 [1] LOG C-0x1: shop/1 [1] {prefix}{message}")), None);
            }
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the log need not be durable")]
    fn rejection_is_reported_until_it_is_old_or_the_rules_agree() {
        let (log, now) = (tempfile::NamedTempFile::new().unwrap(), Instant::now());
        let mut watch = RejectionWatch::default();
        let mut check = |lines: usize, network: &str, at: Instant| {
            std::fs::write(&log, LINE.repeat(lines)).unwrap();
            watch.check(log.path(), &ClientRules::translate(&format!("host all all {network} md5")), at).unwrap()
        };
        assert_eq!(check(1, "10.1.0.0/16", now), None, "the line is old");
        assert_eq!(check(5000, "10.1.0.0/16", now), Some(rejection()));
        assert_eq!(check(5000, "10.1.0.0/16", now + REPORT_TIME / 2), Some(rejection()));
        assert_eq!(check(5000, "10.1.0.0/16", now + REPORT_TIME), None);
        assert_eq!(check(1, "10.1.0.0/16", now), Some(rejection()), "after a rotation");
        assert_eq!(check(2, "10.0.0.0/8", now), None);
    }
}
