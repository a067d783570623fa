//! A pair of sites, as the status shows it, and the requests of `hasup site`.

use std::fmt;

use hasup_base::types::ByteSize;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request of `hasup site`. Each is answered like any other action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteRequest {
    /// Move the writes to the site that follows, without loss. Either site accepts it.
    Switchover,
    /// Make this site the writer, although commits of the other may be missing.
    Promote,
    /// Let this site write without the other's confirmation.
    Resume,
    /// End the pairing at this site, which must be the writer.
    Unpair,
}

/// The part that a site has in its pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SiteRole {
    Writing,
    /// The site has become the writer, and is promoting a node.
    TakingOver,
    /// The site stops its writes for a switchover, or has stopped them and waits for the other's answer.
    HandingOver,
    /// The site waits for the other to confirm that it has not taken over.
    Asking,
    Following,
    /// Both sites were promoted by force, and have stopped.
    Conflict,
}

impl SiteRole {
    pub const ALL: [Self; 6] =
        [Self::Writing, Self::TakingOver, Self::HandingOver, Self::Asking, Self::Following, Self::Conflict];

    /// Returns the role's name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Writing => "writing",
            Self::TakingOver => "taking_over",
            Self::HandingOver => "handing_over",
            Self::Asking => "asking",
            Self::Following => "following",
            Self::Conflict => "conflict",
        }
    }
}

impl fmt::Display for SiteRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Writing => "writing",
            Self::TakingOver => "taking over",
            Self::HandingOver => "handing over",
            Self::Asking => "waiting for the other site",
            Self::Following => "following",
            Self::Conflict => "stopped after a conflict",
        })
    }
}

/// The state of the pair to which this cluster belongs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SiteStatus {
    pub role: SiteRole,
    /// The site term, which grows with each change of the writing site.
    pub term: u64,
    /// The node that holds the lease without being promoted, and from which this site's standbys stream.
    pub receiver: Option<String>,
    /// Whether this site was promoted by force, and the other has not been seen to follow it. That one may still write.
    pub is_forced: bool,
    pub other: OtherSiteStatus,
    /// The following site has all commits that are older than this. `None` if that is unknown.
    pub lag_ms: Option<u64>,
    /// The WAL that the following site lacks. `None` while the other site does not respond.
    pub lag_bytes: Option<u64>,
    /// The time of the newest commit that the following site has replayed, in Unix milliseconds.
    pub newest_commit_ms: Option<u64>,
    /// Why the following site could not take over now without loss, as a clause such as "it does not respond".
    pub takeover_obstacle: Option<String>,
    /// What the writing site has that does not follow: "keys", "Consul's catalog" or "mirrored files".
    pub not_followed: Vec<String>,
}

impl SiteStatus {
    /// Returns the roles of both sites and the lag in one line, such as "writing; west is following, 0.2 s behind".
    pub fn summary(&self) -> String {
        let lag = self.lag_ms.map(|lag_ms| format!(", {} behind", format_lag(lag_ms))).unwrap_or_default();
        let other = format!("{} {}", self.other.name, self.other.describe_role());
        match self.role {
            SiteRole::Following => format!("{}{lag}; {other}", self.role),
            _ if self.other.role == Some(SiteRole::Following) => format!("{}; {other}{lag}", self.role),
            _ => format!("{}; {other}", self.role),
        }
    }

    /// Returns "this site" or the other site's name, whichever is expected to follow.
    pub fn follower(&self) -> &str {
        if self.role == SiteRole::Following { "this site" } else { &self.other.name }
    }

    /// Returns the lag in time and bytes, as far as they are known.
    pub fn describe_lag(&self) -> String {
        match (self.lag_ms.map(format_lag), self.lag_bytes.map(ByteSize)) {
            (Some(time), Some(bytes)) => format!("{time}, {bytes} of WAL"),
            (Some(time), None) => time,
            (None, Some(bytes)) => format!("{bytes} of WAL"),
            (None, None) => "unknown".to_owned(),
        }
    }

    /// Returns a clause that says whether the following site could take over without loss.
    pub fn describe_takeover(&self) -> String {
        match &self.takeover_obstacle {
            None => format!("{} could take over without loss", self.follower()),
            Some(obstacle) => format!("{} could not take over without loss: {obstacle}", self.follower()),
        }
    }
}

/// Rewords a message about the active role for a site that has a receiver in its place. The parts that write such
/// messages treat both roles alike.
pub fn reword_for_receiver(message: &str) -> String {
    const PHRASES: [(&str, &str); 7] = [
        ("active node", "receiver"),
        ("active role", "receiver's role"),
        ("become active", "become the receiver"),
        ("becomes active", "becomes the receiver"),
        ("was made active", "was made the receiver"),
        ("no node is active", "no node is the receiver"),
        ("shows it as active", "shows it as the receiver"),
    ];
    PHRASES.iter().fold(message.to_owned(), |text, (of_active, of_receiver)| text.replace(of_active, of_receiver))
}

/// Formats a lag or an age, with a precision that suits its size.
pub fn format_lag(milliseconds: u64) -> String {
    match milliseconds / 1000 {
        seconds @ ..10 => format!("{seconds}.{} s", milliseconds % 1000 / 100),
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// What a node knows of the other site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OtherSiteStatus {
    /// The other cluster's name.
    pub name: String,
    pub nodes: Vec<String>,
    /// The other site's role, or `None` while it does not respond.
    pub role: Option<SiteRole>,
    /// The time since its last response, or since this daemon started.
    pub silent_ms: u64,
    /// Why it does not respond.
    pub error: Option<String>,
}

impl OtherSiteStatus {
    /// Returns the other site's role or its silence, as a phrase that follows its name.
    pub fn describe_role(&self) -> String {
        match self.role {
            Some(SiteRole::Asking) => "waits for this site's confirmation".to_owned(),
            Some(role) => format!("is {role}"),
            None => format!("has not responded for {}", format_lag(self.silent_ms)),
        }
    }
}

/// Returns the status of a site with `role` in a healthy pair with the site `west`, for the tests of several crates.
#[doc(hidden)]
pub fn example_site(role: SiteRole) -> SiteStatus {
    let other_role = if role == SiteRole::Following { SiteRole::Writing } else { SiteRole::Following };
    SiteStatus {
        role,
        term: 1,
        receiver: (role != SiteRole::Writing).then(|| "n1".to_owned()),
        is_forced: false,
        other: OtherSiteStatus {
            name: "west".to_owned(),
            nodes: vec!["w1".to_owned(), "w2".to_owned()],
            role: Some(other_role),
            silent_ms: 100,
            error: None,
        },
        lag_ms: Some(250),
        lag_bytes: Some(0),
        newest_commit_ms: None,
        takeover_obstacle: None,
        not_followed: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_puts_the_lag_beside_the_site_that_follows() {
        let mut writing = example_site(SiteRole::Writing);
        assert_eq!(writing.summary(), "writing; west is following, 0.2 s behind");
        assert_eq!(example_site(SiteRole::Following).summary(), "following, 0.2 s behind; west is writing");

        writing.other = OtherSiteStatus { role: None, silent_ms: 185_000, ..writing.other };
        assert_eq!(writing.summary(), "writing; west has not responded for 3 min");
    }

    #[test]
    fn roles_have_the_same_names_in_json_and_in_metrics() {
        for role in SiteRole::ALL {
            assert_eq!(serde_json::to_value(role).unwrap(), role.as_str());
        }
    }
}
