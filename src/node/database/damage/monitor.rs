//! Turns the failures that PostgreSQL meets into findings, and ends each finding after its repair.
//!
//! The server log says which page to read, and the page itself decides. PostgreSQL's count of checksum failures covers
//! those whose lines hasup has missed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hasup_api::page_check::{DamageKind, DamagedFile};
use hasup_base::sys::coalesced_sleep::sleep_at_least;
use hasup_base::types::DataIncarnation;
use hasup_postgres::PgError;
use hasup_postgres::pages::{PageState, RelationFile, SuspectPage, catalog};
use tokio::time::Instant;

use super::essential::check_essential_files;
use super::inspector::{FileInspector, InspectionError, is_lost};
use super::{intact_incarnation, record_path};
use crate::cluster::Cluster;
use crate::cluster::errors::format_error_chain;
use crate::database::LocalDatabase;

/// The interval for looking at what the server log has named. It costs nothing while there is no damage.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval for reading PostgreSQL's count of failures and checking the essential files. Each costs a connection.
const COUNT_INTERVAL: Duration = Duration::from_secs(15);
/// The time after which a finding is checked again, for each damaged file. Each costs two connections.
const RECHECK_DELAY_PER_FILE: Duration = Duration::from_secs(3);
/// The longest delay of such a check.
const MAX_RECHECK_DELAY: Duration = Duration::from_secs(30);
/// The number of files from the server log whose length is checked per round, as clients can write such lines too.
const LENGTH_CHECKS_PER_ROUND: usize = 2;

/// Saves the findings after each change. Runs until the node stops.
pub(crate) async fn save_findings(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    loop {
        database.damage.changed.notified().await;
        cluster.signals.wake_control_loop.notify_one();

        let record = database.damage.snapshot();
        let saved = database.postgres.run_blocking(move |layout| layout.write_json(&record_path(layout), &record));
        if let Err(error) = saved.await {
            // The disk's own check reports that it takes no writes.
            tracing::debug!(error = %format_error_chain(&error), "could not save the list of damaged files, retrying");
            sleep_at_least(POLL_INTERVAL).await;
            database.damage.changed.notify_one();
        }
    }
}

/// Keeps the findings up to date. Runs until the node stops.
pub(crate) async fn monitor_damage(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    let monitor = DamageMonitor { cluster: &cluster, database: &database };
    // PostgreSQL keeps running while the daemon restarts.
    let mut suspects: BTreeSet<_> =
        database.server_log.tail(0).lines().filter_map(SuspectPage::from_log_line).collect();
    let mut count_at = Instant::now();
    let mut recheck_at = Instant::now();
    let mut lengths = BTreeMap::new();

    loop {
        if let Some(incarnation) = intact_incarnation(&cluster) {
            let record = database.damage.snapshot();
            if record.incarnation != Some(incarnation) {
                lengths.clear();
                log_failure(monitor.adopt_new_data(incarnation).await);
            } else if Instant::now() >= recheck_at {
                log_failure(monitor.recheck_findings(&mut lengths).await);
                let delay = RECHECK_DELAY_PER_FILE * u32::try_from(record.files.len()).unwrap_or(u32::MAX);
                recheck_at = Instant::now() + delay.min(MAX_RECHECK_DELAY);
            }

            suspects.extend(database.server_log.take_suspect_pages());
            log_failure(monitor.examine_suspects(std::mem::take(&mut suspects)).await);

            if Instant::now() >= count_at && database.last_observation().live_facts().is_some() {
                log_failure(monitor.read_counted_failures().await);
                log_failure(check_essential_files(&cluster, &database).await.map(drop));
                count_at = Instant::now() + COUNT_INTERVAL;
            }
        }
        sleep_at_least(POLL_INTERVAL).await;
    }
}

/// Logs a step that could not be completed. No finding ends because of that, and PostgreSQL's failure has its own
/// problem.
fn log_failure(result: Result<(), InspectionError>) {
    if let Err(error) = result {
        tracing::debug!(error = %format_error_chain(&error), "could not look for damaged pages");
    }
}

struct DamageMonitor<'a> {
    cluster: &'a Cluster,
    database: &'a LocalDatabase,
}

impl DamageMonitor<'_> {
    /// Keeps the findings that still hold after a rewind, a rebuild or a restore. A rewind repairs nothing.
    async fn adopt_new_data(&self, incarnation: DataIncarnation) -> Result<(), InspectionError> {
        let files = self.database.damage.snapshot().files;
        let had_damage = !files.is_empty();
        for damage in files.into_values() {
            let Some(file) = RelationFile::parse(&damage.path) else {
                // A rewind also copies what is missing. The check of essential files finds any defect that remains.
                self.database.damage.update(|record| record.set_file(&damage.path, None));
                continue;
            };
            let inspector = FileInspector::new(self.cluster, self.database).await?;
            // A rewind or a copy gives each file the length of its source, where the table may have shrunk meanwhile.
            // So only a new check can tell whether an absent page is lost.
            let holds = if damage.kind == DamageKind::LostPage {
                inspector.read_page(&file, damage.block).await? == PageState::Zeroed
            } else {
                still_holds(&inspector, &file, &damage).await?
            };
            self.database.damage.update(|record| record.set_file(&damage.path, holds.then(|| damage.clone())));
        }

        self.database.damage.update(|record| {
            record.is_check_requested |= had_damage || !record.unlocated.is_empty();
            record.unlocated.clear();
            record.last_check = None;
            record.incarnation = Some(incarnation);
        });
        Ok(())
    }

    /// Ends the findings whose table was dropped, truncated or rewritten, or whose page was repaired. `lengths` has the
    /// number of pages that each damaged file had at the previous call.
    async fn recheck_findings(&self, lengths: &mut BTreeMap<String, u32>) -> Result<(), InspectionError> {
        let files = self.database.damage.snapshot().files;
        lengths.retain(|path, _| files.contains_key(path));
        if files.is_empty() {
            return Ok(());
        }

        let inspector = FileInspector::new(self.cluster, self.database).await?;
        for known in files.into_values() {
            let Some(file) = RelationFile::parse(&known.path) else { continue };
            let blocks = inspector.count_blocks(&file).await?.unwrap_or(0);
            let is_cut_off = is_truncated(known.block, lengths.get(&known.path).copied(), blocks);
            let current = match inspector.describe(&file, known.kind, known.block).await {
                None => None,
                Some(named) if !is_cut_off && still_holds(&inspector, &file, &known).await? => {
                    Some(if named.database.is_some() { named } else { known.clone() })
                }
                // Only one page of each file is recorded, and others may be damaged too.
                Some(_) => find_other_damage(self.database, &inspector, &file).await?,
            };
            lengths.insert(known.path.clone(), blocks);
            self.database.damage.update(|record| {
                // A check may have replaced the finding meanwhile.
                if record.files.get(&known.path) == Some(&known) {
                    record.set_file(&known.path, current);
                }
            });
        }
        Ok(())
    }

    /// Reads the pages and files that the server log has named, and records those that are damaged.
    async fn examine_suspects(&self, mut suspects: BTreeSet<SuspectPage>) -> Result<(), InspectionError> {
        let known = self.database.damage.snapshot().files;
        suspects.retain(|suspect| !known.contains_key(&suspect.file.path()));
        if suspects.is_empty() {
            return Ok(());
        }

        // With another size, every page would seem invalid. Other errors are ignored, as damage may cause them.
        if let Err(error @ PgError::Refused(_)) = catalog::require_standard_sizes(&self.database.postgres).await {
            return Err(error.into());
        }

        let inspector = FileInspector::new(self.cluster, self.database).await?;
        let files: BTreeSet<_> = suspects.iter().map(|suspect| &suspect.file).collect();
        for file in files {
            let of_file = suspects.iter().filter(|suspect| suspect.file == *file);
            let blocks: Vec<_> = of_file.filter_map(|suspect| suspect.block).collect();
            self.record(confirm_suspect(&inspector, file, &blocks).await);
        }

        for suspect in suspects.iter().filter(|suspect| suspect.block.is_none()).take(LENGTH_CHECKS_PER_ROUND) {
            self.record(inspector.check_length(&suspect.file).await);
        }
        Ok(())
    }

    /// Records the result for one suspect. An error is only logged, so that the other suspects are still examined.
    fn record(&self, result: Result<Option<DamagedFile>, InspectionError>) {
        match result {
            Ok(Some(damage)) => {
                self.database.damage.update(|record| record.set_file(&damage.path.clone(), Some(damage)))
            }
            Ok(None) => {}
            Err(error) => log_failure(Err(error)),
        }
    }

    /// Records each new failure that PostgreSQL has counted and that neither a finding nor a torn map explains, and
    /// requests a check.
    async fn read_counted_failures(&self) -> Result<(), InspectionError> {
        let failures = catalog::counted_failures(&self.database.postgres).await?;
        let counted = self.database.damage.snapshot().counted;
        let is_new = |failure: &&catalog::CountedFailure| counted.get(&failure.database) < Some(&failure.at_micros);
        if !failures.iter().any(|failure| is_new(&failure)) {
            return Ok(());
        }

        // The count may be ahead of the reader of the server log.
        sleep_at_least(POLL_INTERVAL).await;
        log_failure(self.examine_suspects(self.database.server_log.take_suspect_pages()).await);

        self.database.damage.update(|record| {
            for failure in failures.iter().filter(is_new) {
                let mut files = record.files.keys().filter_map(|path| RelationFile::parse(path));
                let is_of_map = self.database.server_log.has_only_torn_maps_since(failure.database, failure.at_micros);
                if !is_of_map && !files.any(|file| file.database == failure.database) {
                    record.unlocated.insert(failure.database_name.clone(), failure.at_micros);
                    record.is_check_requested = true;
                }
                record.counted.insert(failure.database, failure.at_micros);
            }
        });
        Ok(())
    }
}

/// Returns the damage of `file` if one of the `blocks` that the server log has named is invalid.
async fn confirm_suspect(
    inspector: &FileInspector<'_>,
    file: &RelationFile,
    blocks: &[u32],
) -> Result<Option<DamagedFile>, InspectionError> {
    let confirmed = inspector.confirm_after_checkpoint(file, blocks).await;
    if confirmed.is_ok() {
        return confirmed;
    }
    // The damage itself may prevent a checkpoint, by stopping the replay of WAL. The server log and the disk agree.
    Ok(inspector.confirm_invalid(file, blocks).await?)
}

/// Returns whether a file that had `before` pages has shrunk to `now` pages and ends before `block`, as after `VACUUM`.
fn is_truncated(block: u32, before: Option<u32>, now: u32) -> bool {
    now <= block && before.is_some_and(|before| now < before)
}

/// Returns whether the page or file of `damage` is still as it was found.
async fn still_holds(
    inspector: &FileInspector<'_>,
    file: &RelationFile,
    damage: &DamagedFile,
) -> Result<bool, InspectionError> {
    Ok(match damage.kind {
        DamageKind::InvalidPage => matches!(inspector.read_page(file, damage.block).await?, PageState::Invalid { .. }),
        DamageKind::LostPage => is_lost(inspector.read_page(file, damage.block).await?),
        DamageKind::MissingFile => inspector.count_blocks(file).await?.is_none(),
    })
}

/// Inspects all of `file`.
async fn find_other_damage(
    database: &LocalDatabase,
    inspector: &FileInspector<'_>,
    file: &RelationFile,
) -> Result<Option<DamagedFile>, InspectionError> {
    let flushed = catalog::flushed_position(&database.postgres).await?;
    let scan = inspector.scan(file).await?;
    if let Some(damage) = inspector.confirm_after_checkpoint(file, &scan.invalid).await? {
        return Ok(Some(damage));
    }
    if let Some(damage) = inspector.check_zeroed(file, scan.zeroed, flushed).await? {
        return Ok(Some(damage));
    }
    inspector.check_length(file).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_page_is_truncated_only_if_its_file_was_seen_to_shrink_below_it() {
        let rows = [(None, 5, false), (Some(5), 5, false), (Some(9), 6, false), (Some(9), 5, true), (Some(5), 0, true)];
        for (before, now, expected) in rows {
            assert_eq!(is_truncated(5, before, now), expected, "{before:?} {now}");
        }
    }
}
