//! The replicated record of what has happened to user replication slots. No query shows these events later, so their
//! warnings would otherwise end with the daemon that saw them, or with its active role.

use std::collections::BTreeMap;

use hasup_postgres::server_log::WalStreamRefusal;
use hasup_store::tables::StoredRecord;
use serde::{Deserialize, Serialize};

/// The first release that keeps [`SlotIncidents`] up to date.
pub(super) const SLOT_INCIDENTS_RELEASE: [u32; 3] = [0, 23, 0];

/// A slot that was lost in a change of the active node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LostSlot {
    /// The end of the warning, in Unix seconds.
    pub(super) reported_until: u64,
    pub(super) is_logical: bool,
}

/// The lost slots and the refused WAL receivers, by slot name. Only the active node writes the record. Since 0.23.0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SlotIncidents {
    pub(super) lost: BTreeMap<String, LostSlot>,
    pub(super) refused: BTreeMap<String, WalStreamRefusal>,
}

impl StoredRecord for SlotIncidents {
    const NAME: &'static str = "postgres.slot_incidents";
}
