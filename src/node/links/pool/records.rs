//! The store's records about the connection pool.

use std::collections::{BTreeMap, BTreeSet};

use hasup_api::error::ApiError;
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_pool::access::ClientRules;
use hasup_pool::settings::CustomSettings;
use hasup_pool::sharing::{Ledger, PoolId};
use hasup_pool::sizing::Capacity;
use hasup_pool::versions::{SURVIVES_CANCEL_REQUESTS, Version};
use hasup_store::tables::releases::all_members_support;
use hasup_store::tables::{ReplicatedState, StoredRecord};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::site::is_following;

/// The settings that an operator has chosen. The record exists while the pool is enabled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSettings {
    pub(crate) port: u16,
    /// The server connections for each database on each node, or `None` if the demand decides.
    pub(crate) size: Option<u32>,
    /// Whether the operator accepts that the pools could exceed `max_connections`.
    pub(crate) is_forced: bool,
    /// Whether the pools also listen on the addresses of PostgreSQL. Since 0.21.0, like the following fields.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_on_network: bool,
    /// Whether the operator accepts a PgBouncer on the network that a cancel request can crash.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) accepts_cancel_crash: bool,
    #[serde(default, skip_serializing_if = "CustomSettings::is_empty")]
    pub(crate) custom: CustomSettings,
    /// The port of the pools for reads, if there are any. Since 0.24.0, like the following field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) read_port: Option<u16>,
    /// The most server connections that single databases get in each pool, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) database_sizes: BTreeMap<String, u32>,
}

impl StoredRecord for PoolSettings {
    const NAME: &'static str = "pool.settings";
}

impl PoolSettings {
    /// Returns the settings if the pool is enabled. The status reports a record that cannot be read.
    ///
    /// A site that follows another runs no pool, as it cannot set the password of the pool's role.
    pub(crate) fn of(state: &ReplicatedState) -> Option<Self> {
        state.record().ok().flatten().filter(|_| !is_following(state))
    }

    /// Returns whether a PgBouncer of `version` must stay on the loopback addresses, although the pools should not.
    pub(super) fn is_too_old_for_network(&self, version: Version) -> bool {
        self.is_on_network && version < SURVIVES_CANCEL_REQUESTS && !self.accepts_cancel_crash
    }

    /// Returns whether the pools share PostgreSQL's connections by demand, instead of having a fixed size. In session mode,
    /// a client would never give a borrowed connection back.
    pub(super) fn is_shared(&self, state: &ReplicatedState) -> bool {
        self.size.is_none() && !self.custom.is_session_mode() && all_members_support(state, Gate::DatabaseService)
    }

    /// Returns all PgBouncers of the cluster.
    pub(super) fn pools(&self, state: &ReplicatedState) -> Vec<PoolId> {
        let kinds: &[bool] = if self.read_port.is_some() { &[false, true] } else { &[false] };
        let of_node = |node: u64| kinds.iter().map(move |&is_for_reads| PoolId { node, is_for_reads });
        state.members.keys().flat_map(|node| of_node(node.0)).collect()
    }

    fn pool_count(&self, state: &ReplicatedState) -> u32 {
        u32::try_from(self.pools(state).len()).unwrap_or(u32::MAX)
    }

    /// Returns the number of server connections for each database in each pool, if they are not shared.
    pub(super) fn effective_size(&self, capacity: Capacity, state: &ReplicatedState) -> u32 {
        self.size.unwrap_or_else(|| capacity.automatic_size(self.pool_count(state)))
    }

    /// Returns the predicate of a sentence about the pools, if PostgreSQL has too few connections for them.
    pub(super) fn describe_misfit(&self, capacity: Capacity, state: &ReplicatedState) -> Option<String> {
        let is_shared = self.is_shared(state);
        let size = if is_shared { 1 } else { self.effective_size(capacity, state) };
        let needed = capacity.needed(self.pool_count(state), size);
        let available = capacity.available();
        if needed <= available || self.is_forced {
            return None;
        }

        let (verb, consequence) = match is_shared {
            true => ("need at least", "clients may wait or be refused"),
            false => ("could open", "PostgreSQL may refuse clients"),
        };
        Some(format!(
            "{verb} {needed} connections for {} databases on {} nodes, but max_connections leaves them {available}, so \
             {consequence}. Raise it with `hasup postgres set`, or choose a size with `hasup pool enable --size` and your \
             other flags, adding --force if not all databases are busy at once",
            capacity.databases,
            state.members.len()
        ))
    }
}

/// The shares of all pools in PostgreSQL's connections. The record exists while the pools share them. Since 0.24.0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolShares {
    pub(crate) ledger: Ledger,
}

impl StoredRecord for PoolShares {
    const NAME: &'static str = "pool.shares";
}

impl PoolShares {
    /// Returns the ledger. If it cannot be read, which the status reports, the pools stop.
    pub(super) fn of(state: &ReplicatedState) -> Option<Ledger> {
        state.record::<Self>().ok().flatten().map(|shares| shares.ledger)
    }
}

/// The primary's access rules, [translated](super::rules) for pools on the network. Since 0.21.0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolRules {
    pub(crate) rules: ClientRules,
}

impl StoredRecord for PoolRules {
    const NAME: &'static str = "pool.rules";
}

impl PoolRules {
    /// Returns the rules. If they are missing, or cannot be read, which the status reports, they admit no client.
    pub(super) fn of(state: &ReplicatedState) -> ClientRules {
        state.record::<Self>().ok().flatten().unwrap_or_default().rules
    }
}

/// The facts and problems that the nodes share. The record outlasts the settings until the active node has removed the
/// pool's role and functions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PoolReports {
    /// The primary's limits, once the pool's role exists. No pool starts earlier.
    pub(crate) capacity: Option<Capacity>,
    /// A hash of the primary's access rules and session defaults. When it changes, the pools reconnect.
    pub(crate) access_hash: String,
    /// The warning that the role or a function could not be created or removed.
    pub(crate) database_problem: Option<String>,
    pub(crate) node_problems: BTreeMap<NodeId, String>,
    /// The random part of the role's password. It is replaced after a removal, as that node knows the cluster secret.
    pub(crate) password_salt: String,
    /// The nodes that have been members since the salt was chosen.
    pub(crate) salt_holders: BTreeSet<NodeId>,
    /// The id of the cluster secret from which the role's password is derived. Empty before the first rotation.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) secret_id: String,
}

impl StoredRecord for PoolReports {
    const NAME: &'static str = "pool.reports";
}

impl PoolReports {
    /// Returns the reports. If they cannot be read, which the status reports, they are empty, so that no pool starts.
    pub(super) fn of(state: &ReplicatedState) -> Self {
        state.record().ok().flatten().unwrap_or_default()
    }

    /// Applies `change`, unless it changes nothing.
    pub(super) async fn update(cluster: &Cluster, change: impl Fn(&mut Self)) -> Result<(), ApiError> {
        let changed = |mut reports: Self| {
            change(&mut reports);
            reports
        };
        let stored: Option<Self> = cluster.store.state().record()?;
        if stored.is_some_and(|stored| changed(stored.clone()) == stored) {
            return Ok(());
        }
        cluster.update_record(|stored: Option<Self>| Ok(Some(changed(stored.unwrap_or_default()))), None).await
    }
}
