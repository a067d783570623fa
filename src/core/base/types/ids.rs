//! Identifiers and counters: node ids and names, generations, cluster epochs and incarnations.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::display_name::NodeDisplayName;

/// Defines a `u64` counter newtype that prints as a plain number.
macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns the next value of the counter.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

counter! {
    /// The permanent id of a cluster member. A removed or wiped node that joins again gets a new id. Never 0.
    NodeId
}
counter! {
    /// The sequence number of an assignment of the active role. Commands from an older generation are rejected. 0 means
    /// that there is no assignment yet.
    Generation
}
counter! {
    /// The cluster epoch. `hasup recover` starts a new one, and messages from another epoch are rejected.
    ClusterEpoch
}
counter! {
    /// The incarnation of a node's PostgreSQL data. A rewind, a base backup and a wiped disk each start a new one.
    DataIncarnation
}
counter! {
    /// A random id for one start of the daemon, so that messages addressed to an earlier start are ignored.
    DaemonIncarnation
}

/// The bit position of the recovery count in a [`ClusterEpoch`]. The lower bits hold the random part of the epoch.
const EPOCH_NUMBER_SHIFT: u32 = 32;

impl NodeId {
    /// Stands for the other site of a pair where WAL comes from there or is kept for it. No member has this id.
    pub const OTHER_SITE: Self = Self(u64::MAX);

    /// Returns a value that displays this node by name in a message.
    pub fn display_name(self) -> NodeDisplayName {
        NodeDisplayName(self)
    }
}

impl ClusterEpoch {
    /// Returns the epoch number, from 0: how many times the cluster has been recovered.
    pub fn number(self) -> u64 {
        self.0 >> EPOCH_NUMBER_SHIFT
    }

    /// Returns the epoch that a recovery starts after this one. `drawn` must be random, because two partitioned
    /// survivors may each start an epoch.
    #[must_use]
    pub fn after_recovery(self, drawn: u32) -> Self {
        Self((self.number() + 1) << EPOCH_NUMBER_SHIFT | u64::from(drawn))
    }

    /// Returns whether a node in epoch `other` must stop when it learns of this epoch. That is the case if this epoch
    /// has a higher number, or is a different epoch with the same number, in which case both sides stop.
    pub fn supersedes(self, other: Self) -> bool {
        self != other && self.number() >= other.number()
    }

    /// Returns the epoch that a cluster in this epoch announces to stop the nodes of the overruled epoch `other`. It is
    /// higher than `other`, and keeps this epoch's random part, by which the cluster's own members recognise it.
    #[must_use]
    pub fn overruling(self, other: Self) -> Self {
        self.max(Self((other.number() + 1) << EPOCH_NUMBER_SHIFT | self.random_part()))
    }

    /// Returns whether both epochs are announced by the same Raft group: they are equal, or differ by
    /// [`overruling`](Self::overruling).
    pub fn is_same_cluster(self, other: Self) -> bool {
        self.random_part() == other.random_part()
    }

    fn random_part(self) -> u64 {
        self.0 & u64::from(u32::MAX)
    }
}

/// Identifies one boot of the machine. Boot-time clock readings are only comparable within one boot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct BootId(pub [u8; 16]);

impl fmt::Debug for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&super::hex::encode(&self.0))
    }
}

/// The name that an operator gave a node: 1 to 63 characters of `a-z 0-9 -`, starting and ending with a letter or
/// digit. A standalone agent's name may consist of several such labels separated by dots.
///
/// The name is used in certificates, in `application_name` and in file names, hence the restricted alphabet (RFC 1123).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(String);

/// Error returned when a string is not a valid node name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a valid node name: use dot-separated labels of 1 to 63 characters of a-z, 0-9 and -, starting and \
     ending with a letter or digit"
)]
pub struct NodeNameError(pub String);

/// The maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

impl NodeName {
    /// Returns whether the name is a single DNS label, as it is for every node with PostgreSQL.
    pub fn is_label(&self) -> bool {
        !self.0.contains('.')
    }

    /// Returns the node name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for NodeName {
    type Err = NodeNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let is_label = |label: &str| {
            let edge_is_hyphen = label.starts_with('-') || label.ends_with('-');
            (1..=63).contains(&label.len()) && label.bytes().all(inner) && !edge_is_hyphen
        };
        if text.len() <= NAME_BYTES_MAX && text.split('.').all(is_label) {
            Ok(Self(text.to_owned()))
        } else {
            Err(NodeNameError(text.to_owned()))
        }
    }
}

impl TryFrom<String> for NodeName {
    type Error = NodeNameError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<NodeName> for String {
    fn from(name: NodeName) -> Self {
        name.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_epoch_supersedes_earlier_and_equal_numbers_supersede_each_other() {
        let first = ClusterEpoch(1);
        let (here, there) = (first.after_recovery(7), first.after_recovery(3));
        let later = there.after_recovery(0);
        assert_eq!([first, here, later].map(ClusterEpoch::number), [0, 1, 2]);
        assert!(here > first && later > here, "as releases before 0.9.0 compare them");
        for (one, other, expected) in [
            (here, first, true),
            (first, here, false),
            (here, there, true),
            (there, here, true),
            (later, here, true),
            (here, here, false),
        ] {
            assert_eq!(one.supersedes(other), expected, "{one:?} {other:?}");
        }
    }

    #[test]
    fn node_names_follow_dns_rules() {
        for good in ["a", "n1", "db-3", &"x".repeat(63), "a.b"] {
            assert_eq!(good.parse::<NodeName>().map(|name| name.is_label()), Ok(good != "a.b"), "{good}");
        }
        for bad in ["", "-a", "a-", "A", "a_b", "a..b", ".a", "a.-b", "ä", &"x".repeat(64), &"x.".repeat(128)] {
            assert!(bad.parse::<NodeName>().is_err(), "{bad}");
        }
    }
}
