//! The operations that are running, as the status shows them.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::status::format_unix_time;

/// An operation that has been ordered and has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationStatus {
    /// `switchover`, `rolling_restart`, `rebuild`, `removal`, `replacement`, `update`, `in_place_restore`, `major_upgrade`,
    /// `ca_rotation` or `secret_rotation`.
    pub kind: String,
    /// The node that is rebuilt, removed, replaced or updated.
    pub node: Option<String>,
    /// The operation and its current step, in a sentence.
    pub step: String,
    /// The node on which it was ordered. `None` if a member ran a release before 0.18.0 then.
    pub ordered_on: Option<String>,
    /// The time of the order, in Unix seconds.
    pub ordered_at: Option<u64>,
    /// The command that cancels the operation, if that is safe now.
    pub cancel: Option<String>,
}

impl OperationStatus {
    /// Returns whether the operation may last for weeks, and stops nothing.
    pub fn is_rotation(&self) -> bool {
        self.kind.ends_with("_rotation")
    }

    /// Describes the step and the order, without advice.
    pub fn summary(&self) -> String {
        let at = self.ordered_at.map(|at| format!(" at {}", format_unix_time(at))).unwrap_or_default();
        let order = self.ordered_on.as_ref().map(|node| format!(" (ordered on {node}{at})"));
        format!("{}{}", self.step, order.unwrap_or_default())
    }
}

impl fmt::Display for OperationStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        self.cancel.iter().try_for_each(|command| write!(f, ". `{command}` cancels it"))
    }
}
