//! The high-availability mode of a node, in the terms of Apache Brooklyn and Cloudsoft AMP.

use std::fmt;
use std::str::FromStr;

/// The high-availability mode of a node, which determines whether it may become active.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum NodeMode {
    /// The node may become active.
    #[default]
    Auto,
    /// The node is preferred among equally safe candidates.
    Master,
    /// The node is a standby for now, and may become active.
    Standby,
    /// The node is a standby that serves reads and may become active. This equals `Standby`, since every standby serves
    /// reads.
    HotStandby,
    /// The node never becomes active automatically.
    HotBackup,
    /// The node votes but has no database.
    Witness,
    /// The node joins as a replica, which only serves reads.
    Replica,
}

/// Error returned when a string is not a valid node mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no mode: use {}", NodeMode::NAMES)]
pub struct NodeModeError;

impl NodeMode {
    /// The list of all node modes, for use in error messages.
    pub const NAMES: &'static str = "auto, master, standby, hot_standby, hot_backup, witness or replica";
}

impl FromStr for NodeMode {
    type Err = NodeModeError;

    fn from_str(text: &str) -> Result<Self, NodeModeError> {
        Ok(match text.trim().to_ascii_lowercase().replace('-', "_").as_str() {
            "auto" => Self::Auto,
            "master" => Self::Master,
            "standby" => Self::Standby,
            "hot_standby" => Self::HotStandby,
            // A disabled AMP keeps running but is not a failover candidate.
            "hot_backup" | "disabled" => Self::HotBackup,
            "witness" => Self::Witness,
            "replica" => Self::Replica,
            _ => return Err(NodeModeError),
        })
    }
}

impl fmt::Display for NodeMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Master => "master",
            Self::Standby => "standby",
            Self::HotStandby => "hot_standby",
            Self::HotBackup => "hot_backup",
            Self::Witness => "witness",
            Self::Replica => "replica",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_round_trip_ignoring_case() {
        for mode in [
            NodeMode::Auto,
            NodeMode::Master,
            NodeMode::Standby,
            NodeMode::HotStandby,
            NodeMode::HotBackup,
            NodeMode::Witness,
            NodeMode::Replica,
        ] {
            assert_eq!(mode.to_string().parse(), Ok(mode));
            assert_eq!(mode.to_string().to_ascii_uppercase().parse(), Ok(mode));
        }
        assert_eq!("Hot-Standby".parse(), Ok(NodeMode::HotStandby));
        assert_eq!("DISABLED".parse(), Ok(NodeMode::HotBackup));
        for other in ["", "backup", "hot standby", "master,auto"] {
            assert_eq!(other.parse::<NodeMode>(), Err(NodeModeError), "{other}");
        }
    }
}
