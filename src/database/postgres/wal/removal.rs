//! Asks a standby's source whether it still has the WAL that the standby needs.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::end::WalSegmentReader;
use super::position::parse_segment_name;
use crate::config::settings::{REWIND_ROLE, SourceServer};
use crate::observe::ServerObservation;
use crate::{PgError, Postgres, file_error, remote_session};

/// Returns whether `source` has removed a WAL segment without which this standby cannot continue.
///
/// # Errors
/// Fails if either server does not respond within `limit`, or if the local WAL cannot be read.
pub async fn is_removed_by(postgres: &Postgres, source: &SourceServer, limit: Duration) -> Result<bool, PgError> {
    let mut session = remote_session::open(source, &postgres.ssl_for(source), REWIND_ROLE, "hasup", limit).await?;
    let files = session.query("list its WAL files", "select pg_ls_dir('pg_wal', true, false)", limit).await?;

    // The position is read second, so that the standby cannot have passed a segment that the source then removed.
    let (needed, segment_bytes) = needed_wal(postgres, limit).await?;
    let names = files.into_iter().flatten().flatten();
    let present = names.filter_map(|name| Some(parse_segment_name(&name, segment_bytes)?.1)).collect();
    Ok(is_any_removed(needed.start() / segment_bytes..=needed.end() / segment_bytes, &present))
}

/// Returns the positions from which this standby may request WAL, and the size of a segment.
async fn needed_wal(postgres: &Postgres, limit: Duration) -> Result<(RangeInclusive<u64>, u64), PgError> {
    match postgres.query_observation(limit).await {
        Ok(ServerObservation { facts, segment_bytes }) => {
            // A standby that waits before an incomplete or invalid record requests that record again.
            let first = facts.replay_lsn.filter(|_| facts.ran_out_of_local_wal).unwrap_or(facts.lsn);
            Ok((first.0..=facts.lsn.0, segment_bytes))
        }
        Err(error) if error.is_not_ready() => {
            let data = postgres.control_data().await?;
            let wal_dir = postgres.layout().wal_dir();
            let scan = tokio::task::spawn_blocking(move || {
                let mut reader = WalSegmentReader::open_newest(&wal_dir, data.wal_segment_bytes)?;
                let end = reader.find_end(data.redo.0).map_err(file_error("read the WAL in", &wal_dir))?;
                // The record at the end may be incomplete because its next segment is missing.
                let last = reader.missing_segment().map_or(end, |missing| end.max(missing * data.wal_segment_bytes));
                Ok((end..=last, data.wal_segment_bytes))
            });
            scan.await.map_err(|error| file_error("read the WAL of", &postgres.layout().pgdata)(error.into()))?
        }
        Err(error) => Err(error),
    }
}

/// Returns whether one of the `needed` segments is not `present`, although a later one is.
fn is_any_removed(mut needed: RangeInclusive<u64>, present: &BTreeSet<u64>) -> bool {
    needed.any(|segment| present.range(segment..).next().is_some_and(|next| *next > segment))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_is_removed_only_if_a_later_one_exists() {
        let present = BTreeSet::from([4, 5, 7]);
        let removed = [3..=3, 3..=4, 4..=5, 5..=6, 7..=8, 9..=9].map(|needed| is_any_removed(needed, &present));
        assert_eq!(removed, [true, true, false, true, false, false]);
    }
}
