//! `log_line_prefix`, and the marker in it that tells PostgreSQL's own log lines from those that a client has forged.
//!
//! PostgreSQL writes `%u` and `%d` unescaped, even if the login fails, and at their full length if it refuses the
//! startup packet. With either in the prefix, anybody who reaches the port can add lines to the log. A random marker
//! after both names exposes such lines, as only a client that has logged in can read it.

use ring::rand::{SecureRandom, SystemRandom};

use crate::PostgresLayout;
use crate::config::conf_file::{ConfFile, parse_settings};

/// The least number of letters and digits in a marker. One failed login can try a few hundred guesses.
const MARKER_LENGTH: usize = 12;

/// A value of `log_line_prefix`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinePrefix(pub String);

impl LinePrefix {
    /// Returns the prefix of a new database: the time, the user and the database, a new marker, and the process ID.
    pub fn generate() -> Self {
        let mut random = [0_u8; MARKER_LENGTH / 2];
        SystemRandom::new().fill(&mut random).expect("the kernel provides random bytes");
        let marker: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
        Self(format!("%m %u@%d #{marker} [%p] "))
    }

    /// Returns the prefix in the configuration files of `layout`. `None` if they cannot be read.
    pub fn configured(layout: &PostgresLayout) -> Option<Self> {
        let mut settings = ConfFile::read(&layout.config_file()).ok()?.settings;
        let altered = hasup_base::sys::optional::read(layout.pgdata.join("postgresql.auto.conf")).ok()?;
        settings.extend(parse_settings(&String::from_utf8_lossy(&altered.unwrap_or_default())));
        Some(Self(settings.remove("log_line_prefix").unwrap_or_default()))
    }

    /// Returns whether a failed login can add lines that hasup cannot tell from PostgreSQL's own.
    pub fn is_forgeable(&self) -> bool {
        self.after_names().is_some() && self.marker().is_none()
    }

    /// Returns the marker: `#` and at least [`MARKER_LENGTH`] letters or digits, after the last name.
    pub(super) fn marker(&self) -> Option<&str> {
        // With `%q`, the lines of the server's own processes would lack the marker.
        if self.escapes().any(|(letter, _)| letter == 'q') {
            return None;
        }
        let rest = self.after_names()?;
        rest.match_indices('#').filter(|(at, _)| !rest[..*at].ends_with('%')).find_map(|(at, _)| {
            let length = rest[at + 1..].bytes().take_while(u8::is_ascii_alphanumeric).count();
            (length >= MARKER_LENGTH).then(|| &rest[at..=at + length])
        })
    }

    /// Returns the part of the prefix after the last `%u` or `%d`, or `None` if it has neither.
    fn after_names(&self) -> Option<&str> {
        self.escapes().filter(|(letter, _)| matches!(letter, 'u' | 'd')).map(|(_, rest)| rest).last()
    }

    /// Returns the letter of each escape, such as `u` for `%-10u`, with the part of the prefix that follows it.
    fn escapes(&self) -> impl Iterator<Item = (char, &str)> {
        let mut rest = self.0.as_str();
        std::iter::from_fn(move || {
            let (_, escape) = rest.split_once('%')?;
            let mut chars = escape.trim_start_matches(|c: char| c == '-' || c.is_ascii_digit()).chars();
            let letter = chars.next()?;
            rest = chars.as_str();
            Some((letter, rest))
        })
    }

    /// Returns the log `text` without the lines and names that clients may have forged.
    ///
    /// A text without any marker is returned whole. PostgreSQL has then not applied this prefix yet, as when it fails to
    /// read its configuration.
    pub fn remove_forged_lines(&self, text: String) -> String {
        match self.marker().filter(|marker| has_marked_line(&text, marker)) {
            Some(marker) => marked_entries(&text, marker),
            None => text,
        }
    }
}

/// Returns whether a line of the log `text` has the `marker` in its prefix. A statement may merely quote the marker.
pub(super) fn has_marked_line(text: &str, marker: &str) -> bool {
    text.lines().filter_map(|line| line.split_once(marker)).any(|(start, _)| super::is_prefix(start))
}

/// Returns the entries of the log `text` that have the `marker`, each from the marker on. The lines that continue an
/// entry start with a tab.
pub(super) fn marked_entries(text: &str, marker: &str) -> String {
    let mut kept = String::new();
    let mut is_in_entry = false;
    for line in text.split_inclusive('\n') {
        if line.starts_with('\t') {
            kept.push_str(if is_in_entry { line } else { "" });
            continue;
        }
        let marked = line.find(marker).map(|at| &line[at..]);
        is_in_entry = marked.is_some();
        kept.extend(marked);
    }
    kept
}

#[cfg(test)]
mod tests {
    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{Rng, SeedableRng};

    use super::*;

    #[test]
    fn prefix_is_forgeable_with_a_name_unless_a_marker_follows() {
        let rows = [
            ("%m [%p] ", false),
            ("%m 100%%done %%user ", false),
            ("%m [%p] %q%u@%d ", true),
            ("%t %-20u ", true),
            ("%m %u@%d #0123456789ab [%p] ", false),
            ("%t user=%u,db=%d,client=%h #Qx7Lm2Vt9Rk4Zp [%p]: ", false),
            ("%m %u@%d #0123456789a [%p] ", true),
            ("%m %u #0123456789ab %d ", true),
            ("%m %q%u@%d #0123456789ab ", true),
            ("%m %u@%d %#0123456789ab ", true),
        ];
        for (prefix, expected) in rows {
            assert_eq!(LinePrefix(prefix.to_owned()).is_forgeable(), expected, "{prefix}");
        }
        assert!(!LinePrefix::generate().is_forgeable());
        assert_ne!(LinePrefix::generate(), LinePrefix::generate());
    }

    #[test]
    fn no_name_of_a_failed_login_adds_a_message_or_hides_another() {
        const PARTS: [&str; 9] =
            ["\n", "\t", "\r", "x", "@", "#ffffffffffff ", "[7] ", "WARNING:  forged", "2027-01-08 13:48:39.000 UTC "];
        let prefix = LinePrefix("%m %u@%d #0123456789ab [%p] ".to_owned());
        let real = "#0123456789ab [7] LOG:  real\n\tcontinued\n";
        let refusal = "#0123456789ab [9] FATAL:  refused\n";

        let mut random = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..2000 {
            let name: String = (0..random.next_u32() % 12).map(|_| PARTS[random.next_u32() as usize % 9]).collect();
            let log = format!("now @ {real}now {name}@shop {refusal}now @ {real}");

            let kept = prefix.remove_forged_lines(log);
            assert_eq!(kept.replace(refusal, ""), real.repeat(2), "{name:?}");
        }
    }
}
