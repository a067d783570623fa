//! Restores a temporary copy from the first backup of a plan that works.

use std::sync::atomic::{AtomicBool, Ordering};

use hasup_backup::catalog::RestorePlan;
use hasup_backup::engine::{Engine, EngineError};
use hasup_postgres::{PostgresLayout, PostgresPrograms};

use super::copy::RestoredCopy;
use super::{ProgressSink, RestoreError};

/// The node on which a copy is restored.
pub struct CopyHost<'a> {
    pub layout: &'a PostgresLayout,
    pub programs: &'a PostgresPrograms,
    pub engine: &'a Engine,
    pub is_low_priority: bool,
    /// Set if the restore meets damage. The caller then requests a test restore, which records and repairs it.
    pub has_met_damage: &'a AtomicBool,
}

impl CopyHost<'_> {
    /// Restores a copy, and calls `warn` whenever it falls back to an older backup or stops well before its time. The
    /// copy is kept in `slot`, so that the caller can remove it after a failure or after dropping the future. Also
    /// returns the time of its data.
    pub async fn restore<'s>(
        &self,
        slot: &'s mut Option<RestoredCopy>,
        mut plan: RestorePlan,
        progress: ProgressSink<'_>,
        warn: &(dyn Fn(String) + Sync),
    ) -> Result<(&'s mut RestoredCopy, u64), RestoreError> {
        let end = loop {
            let copy = RestoredCopy::prepare(self.layout, self.programs, &plan, self.is_low_priority).await?;
            let error = match slot.insert(copy).restore(self.engine, &plan, progress).await {
                Ok(end) => break end,
                Err(error) => error,
            };
            let RestoreError::Engine(EngineError::Fault(fault)) = &error else { return Err(error) };
            self.has_met_damage.fetch_or(fault.is_damage(), Ordering::Relaxed);
            let Some((older, warning)) = plan.fall_back(fault) else { return Err(error) };
            warn(warning);
            plan = older;
            if let Some(failed) = slot.take() {
                failed.remove().await;
            }
        };
        if let Some(warning) = plan.early_stop_warning(end.last_commit_ms) {
            warn(warning);
        }
        let copy = slot.as_mut().expect("the loop ends with a copy");
        let at_ms = plan.at_ms.unwrap_or(end.last_commit_ms.unwrap_or_default().max(plan.backup.started_at_ms));
        Ok((copy, at_ms))
    }
}
