//! Who somebody is, and which life of it is meant.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Makes a newtype over `u64` that counts something and prints as the bare number.
macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns the value that follows this one.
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
    /// Identifies a member of the cluster for ever: a removed or wiped node that joins again gets a new one. Never 0.
    NodeId
}
counter! {
    /// Counts the assignments of the active role; orders of an older one are refused. 0 means "none yet".
    Generation
}
counter! {
    /// Counts the lives of the cluster: `recover` opens a new one, and messages of another are refused.
    ClusterGeneration
}
counter! {
    /// Counts the lives of one node's PostgreSQL data: rewind, base backup and a wiped disk each begin a new one.
    DataIncarnation
}
counter! {
    /// Names one start of the daemon; drawn at random, so that nothing said to an earlier start counts for this one.
    DaemonIncarnation
}

/// Where the life is in a [`ClusterGeneration`]; below it is what was drawn for it.
const LIFE_SHIFT: u32 = 32;

impl ClusterGeneration {
    /// Returns which life of the cluster this is, from 0: so many times it was recovered.
    pub fn life(self) -> u64 {
        self.0 >> LIFE_SHIFT
    }

    /// Returns the life after this one. `drawn` is random: two survivors that are apart may both open one.
    #[must_use]
    pub fn recovered(self, drawn: u32) -> Self {
        Self((self.life() + 1) << LIFE_SHIFT | u64::from(drawn))
    }

    /// Returns whether who belongs to `other` must stop once it hears of this one: it is a later life, or another one of the same number, and then
    /// both stop.
    pub fn ends(self, other: Self) -> bool {
        self != other && self.life() >= other.life()
    }

    /// Returns the epoch with which a cluster in this epoch answers the overruled epoch `other`. It is higher than `other`, and keeps
    /// this epoch's random part, by which the cluster's own members recognise it.
    #[must_use]
    pub fn overruling(self, other: Self) -> Self {
        self.max(Self((other.life() + 1) << LIFE_SHIFT | self.random_part()))
    }

    /// Returns whether both epochs are announced by the same Raft group: they are equal, or differ by [`overruling`](Self::overruling).
    pub fn is_same_cluster(self, other: Self) -> bool {
        self.random_part() == other.random_part()
    }

    fn random_part(self) -> u64 {
        self.0 & u64::from(u32::MAX)
    }
}

/// Names one boot of the machine: instants on the boot-time clock compare only within it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct BootId(pub [u8; 16]);

impl fmt::Debug for BootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

/// The name an operator gave a node: 1 to 63 of `a-z 0-9 -`, beginning and ending with a letter or digit. That of an agent that stands for
/// itself may be several such labels with dots between.
///
/// It is used as a certificate name, in `application_name` and in file names, hence the narrow alphabet (RFC 1123).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(String);

/// A text is no node name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is no node name: use labels of 1 to 63 of a-z, 0-9 and -, beginning and ending with a letter or digit, with dots between"
)]
pub struct NodeNameError(pub String);

/// The longest name that DNS has.
const NAME_BYTES_MAX: usize = 253;

impl NodeName {
    /// Returns whether the name is one label, as those of all nodes with PostgreSQL are.
    pub fn is_label(&self) -> bool {
        !self.0.contains('.')
    }

    /// Returns the name as text.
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
    fn a_later_life_of_the_cluster_ends_the_earlier_and_two_of_one_number_each_other() {
        let first = ClusterGeneration(1);
        let (here, there) = (first.recovered(7), first.recovered(3));
        let later = there.recovered(0);
        assert_eq!([first, here, later].map(ClusterGeneration::life), [0, 1, 2]);
        assert!(here > first && later > here, "as releases before 0.9.0 compare them");
        for (one, other, expected) in [
            (here, first, true),
            (first, here, false),
            (here, there, true),
            (there, here, true),
            (later, here, true),
            (here, here, false),
        ] {
            assert_eq!(one.ends(other), expected, "{one:?} {other:?}");
        }
    }

    #[test]
    fn node_names_are_names_of_dns() {
        for good in ["a", "n1", "db-3", &"x".repeat(63), "a.b"] {
            assert_eq!(good.parse::<NodeName>().map(|name| name.is_label()), Ok(good != "a.b"), "{good}");
        }
        for bad in ["", "-a", "a-", "A", "a_b", "a..b", ".a", "a.-b", "ä", &"x".repeat(64), &"x.".repeat(128)] {
            assert!(bad.parse::<NodeName>().is_err(), "{bad}");
        }
    }
}
