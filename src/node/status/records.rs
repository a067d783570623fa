//! Finds the replicated records that this node cannot decode. Their readers do nothing on a guess, and rely on the
//! status to say why.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::problem::Problem;
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_ha::zones::Zones;
use hasup_store::tables::restore_hold::RestoreHold;
use hasup_store::tables::{ReplicatedState, StoredRecord, UnreadableRecord};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::backup::files::RecoveryKeyIds;
use crate::backup::keys::KeysFailure;
use crate::backup::records::{BackupResults, BackupSettings, CatalogRecord};
use crate::backup::restored_cluster::RestoredCluster;
use crate::backup::verify::RestoreTests;
use crate::cluster::Cluster;
use crate::cluster::ca::RetiredCasRecord;
use crate::cluster::major_upgrade::WayBackFault;
use crate::cluster::operations::{Orders, registry};
use crate::cluster::problem_source::{LastCheck, Observation, unreadable_record_problem};
use crate::cluster::receivers::{DeliveryFailures, Receivers};
use crate::database::copy_source::NamedSources;
use crate::database::roles_record::RolesRecord;
use crate::database::slot_incidents::SlotIncidents;
use crate::database::tls::{PresentedCertificates, TlsRecord};
use crate::links::pool::records::{PoolReports, PoolRules, PoolSettings, PoolShares};
use crate::links::roles::drift::RolesDrift;
use crate::recovery::lost_rotation::RevivedSecret;

/// The shortest interval between two scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The longest interval between two scans, as one may have been slow only because the machine stalled.
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The minimum ratio of the interval to the duration of a scan, which limits the cost of a large catalog.
const INTERVAL_TO_SCAN_RATIO: u32 = 200;

/// A function that returns the error of decoding one named record.
type RecordCheck = fn(&ReplicatedState) -> Option<UnreadableRecord>;

/// The checks of all named records of the groups below this one, except those in the registry of operations.
const CHECKS: &[RecordCheck] = &[
    check::<BackupResults>,
    check::<BackupSettings>,
    check::<CatalogRecord>,
    check::<DeliveryFailures>,
    check::<KeysFailure>,
    check::<NamedSources>,
    check::<Orders>,
    check::<crate::cluster::site::messages::Pairing>,
    check::<PoolReports>,
    check::<PoolRules>,
    check::<PoolSettings>,
    check::<PoolShares>,
    check::<PresentedCertificates>,
    check::<Receivers>,
    check::<RecoveryKeyIds>,
    check::<RestoreHold>,
    check::<RestoreTests>,
    check::<RestoredCluster>,
    check::<RetiredCasRecord>,
    check::<RevivedSecret>,
    check::<RolesDrift>,
    check::<RolesRecord>,
    check::<SlotIncidents>,
    check::<TlsRecord>,
    check::<WayBackFault>,
    check::<Zones>,
    check::<crate::cluster::replicas::FutureReplicas>,
];

/// Returns the error of decoding the named record of type `T`.
pub(crate) fn check<T: StoredRecord>(state: &ReplicatedState) -> Option<UnreadableRecord> {
    state.record::<T>().err()
}

/// Keeps the warnings about replicated records that cannot be decoded.
#[derive(Debug)]
pub(crate) struct RecordMonitor {
    warnings: Mutex<Vec<Problem>>,
    last_check: LastCheck,
}

impl RecordMonitor {
    pub(super) fn new() -> Self {
        Self { warnings: Mutex::default(), last_check: LastCheck::every(SCAN_INTERVAL_MAX) }
    }

    /// Returns the warnings of the last scan, except those that a record's owner has added to `reported`.
    pub(super) fn observation(&self, reported: &[Problem]) -> Observation {
        let mut warnings = self.warnings.lock().clone();
        warnings.retain(|warning| reported.iter().all(|known| known.key() != warning.key()));
        self.last_check.observation(warnings)
    }

    /// Scans the records after each change. `higher` checks those of the groups above. Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>, cluster: Arc<Cluster>, higher: &'static [RecordCheck]) {
        let mut scanned = None;
        loop {
            let (state, began) = (cluster.store.state(), Instant::now());
            let named = state.records.values().map(|record| record.index).max();
            let indexes = Some((named, state.catalog.indexes.any, state.catalog.access.index()));
            let scan = move || {
                let named = CHECKS.iter().chain(higher).filter_map(|check| check(&state));
                let named = named.chain(registry::unreadable_records(&state));
                let of_consul = hasup_consul::check_records(&state).err();
                let warnings = named.map(|error| unreadable_record_problem(error.name, &error));
                warnings.chain(of_consul.map(|error| unreadable_record_problem("consul", error))).collect()
            };
            if let Some(scan) = (indexes != scanned).then_some(scan)
                && let Ok(warnings) = spawn_blocking(scan).await
            {
                *self.warnings.lock() = warnings;
                scanned = indexes;
            }
            if scanned == indexes {
                self.last_check.record();
            }

            sleep_at_least(SCAN_INTERVAL.max(began.elapsed() * INTERVAL_TO_SCAN_RATIO).min(SCAN_INTERVAL_MAX)).await;
        }
    }
}
