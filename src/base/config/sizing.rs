//! The setting `hasup.memory`, which says how much memory hasup sizes PostgreSQL for.

use std::str::FromStr;

use crate::types::units::parse_size;

/// The name of the setting. It is a custom PostgreSQL setting, so it can be set wherever the others can.
pub const MEMORY_SETTING: &str = "hasup.memory";
/// The source that a [`LocalPostgresSetting`](super::LocalPostgresSetting) names if hasup has derived its value.
pub const SIZING_PLACE: &str = "the size of the machine";
/// The least memory that PostgreSQL is sized for.
const MEMORY_BYTES_MIN: u64 = 128 << 20;

/// A value of [`MEMORY_SETTING`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryBudget {
    /// hasup derives no settings.
    Off,
    /// The memory of the machine or cgroup.
    Auto,
    /// This many bytes, or the memory of the machine or cgroup if that is less.
    Bytes(u64),
}

/// The error for an invalid value of [`MEMORY_SETTING`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{MEMORY_SETTING} is `auto`, `off` or a size of at least 128MB, such as `8GB`, but not `{}`", .0.escape_debug())]
pub struct InvalidMemoryBudget(String);

impl FromStr for MemoryBudget {
    type Err = InvalidMemoryBudget;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "off" | "false" | "no" => Ok(Self::Off),
            "auto" | "on" | "true" | "yes" => Ok(Self::Auto),
            _ => {
                let bytes = parse_size(text.trim()).ok().filter(|bytes| *bytes >= MEMORY_BYTES_MIN);
                bytes.map(Self::Bytes).ok_or_else(|| InvalidMemoryBudget(text.to_owned()))
            }
        }
    }
}
