//! Mass-deletion protection. Distinguishes deliberate deletions on the source from accidents, such as an unmounted disk
//! or a mistyped command. Replicas keep the files of a suspected accident until an operator confirms. No I/O, except
//! for the clock.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// A deletion of at most this many paths is propagated after only `SHORT_DELAY`.
const SMALL_DELETION_MAX: usize = 20;
const SHORT_DELAY: Duration = Duration::from_millis(30);
/// The quiet period to wait for after a large or suspicious deletion, because replacement files may still appear.
const QUIET_PERIOD: Duration = Duration::from_millis(1000);
/// The maximum time to wait for deletions to stop before evaluating them.
const EVALUATION_DELAY_MAX: Duration = Duration::from_secs(30);
/// The time window within which deleted files are added up to detect a mass deletion made in steps.
const DELETION_WINDOW: Duration = Duration::from_secs(60);
/// The minimum number of deleted files for which losing more than half of the directory is suspicious. Losing all files
/// is suspicious even below it.
const MASS_DELETION_MIN_FILES: u64 = 10;

type VanishedPaths = BTreeMap<Vec<u8>, bool>;

fn count_files(paths: &VanishedPaths) -> u64 {
    paths.values().filter(|is_file| **is_file).count() as u64
}

/// Tracks paths that have vanished from the source but are not yet deleted on the replicas.
#[derive(Debug, Default)]
pub(crate) struct DeletionTracker {
    /// The vanished paths that await evaluation, each with whether it was a file. Only files are counted.
    pending: VanishedPaths,
    first: Option<Instant>,
    last: Option<Instant>,
    held: VanishedPaths,
    /// Whether the previous mirroring process held back a mass deletion, or the first scan is overdue. If so, the paths
    /// that are found missing now are held back, however few they are.
    pub(crate) has_held: bool,
    recent: Option<RecentDeletions>,
    /// Whether the pending deletion would have been held back if it had been evaluated at once.
    is_suspicious: bool,
}

/// The deletions within the current time window.
#[derive(Debug, Clone, Copy)]
struct RecentDeletions {
    /// The start of the time window in which deletions are added up.
    began: Instant,
    known: u64,
    deleted: u64,
}

fn is_mass_deletion(gone: u64, of: u64) -> bool {
    gone >= MASS_DELETION_MIN_FILES && gone * 2 > of
}

/// The decision about a set of vanished paths.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DeletionVerdict {
    /// Delete these paths on the replicas too.
    Delete(VanishedPaths),
    /// Hold back the deletion. The replicas keep this many files.
    Hold(u64),
}

impl DeletionTracker {
    /// Records that `paths` have just vanished.
    pub(crate) fn record_vanished(&mut self, paths: impl IntoIterator<Item = (Vec<u8>, bool)>) {
        let before = self.pending.len();
        self.pending.extend(paths.into_iter().filter(|(path, _)| !path.is_empty() && !self.held.contains_key(path)));
        if self.pending.len() > before {
            self.last = Some(Instant::now());
            self.first = self.first.or(self.last);
        }
    }

    /// Cancels the pending or held deletion of `path`, because it exists on disk again.
    pub(crate) fn record_reappeared(&mut self, path: &[u8]) {
        if !self.pending.is_empty() || !self.held.is_empty() {
            self.pending.remove(path);
            self.held.remove(path);
        }
    }

    /// Cancels the pending and held deletions of paths that exist again. If that restores at least 90 % of the held
    /// paths, the rest are evaluated again.
    pub(crate) fn retain_missing(&mut self, is_missing: impl Fn(&Vec<u8>) -> bool) {
        // Clear the flag once everything that the previous process held back has returned.
        self.has_held &= self.pending.keys().any(&is_missing);
        let before = self.held.len();
        self.held.retain(|path, _| is_missing(path));
        self.pending.retain(|path, _| is_missing(path));
        if self.held.len() < before && self.held.len() * 10 <= before {
            let rest = std::mem::take(&mut self.held);
            self.record_vanished(rest);
        }
    }

    /// Returns the number of files whose deletion on the replicas is held back.
    pub(crate) fn held(&self) -> u64 {
        count_files(&self.held)
    }

    pub(crate) fn has_pending_or_held_paths(&self) -> bool {
        !self.held.is_empty() || !self.pending.is_empty()
    }

    /// Returns the time of the oldest deletion that awaits evaluation.
    pub(crate) fn pending_since(&self) -> Option<Instant> {
        self.first.filter(|_| !self.pending.is_empty())
    }

    /// Confirms all pending and held deletions, and returns their paths.
    pub(crate) fn accept(&mut self) -> VanishedPaths {
        self.has_held = false;
        self.recent = None;
        (self.first, self.last) = (None, None);
        let mut all = std::mem::take(&mut self.held);
        all.append(&mut self.pending);
        all
    }

    fn is_small_deletion(&self) -> bool {
        self.pending.len() <= SMALL_DELETION_MAX
            && self.recent.is_none_or(|lately| lately.deleted <= SMALL_DELETION_MAX as u64)
    }

    /// Returns the time at which the pending deletions are due for evaluation.
    pub(crate) fn next_evaluation_at(&self) -> Option<Instant> {
        let (first, last) = self.first.zip(self.last)?;
        Some(
            (last + if self.is_small_deletion() && !self.is_suspicious { SHORT_DELAY } else { QUIET_PERIOD })
                .min(first + EVALUATION_DELAY_MAX),
        )
    }

    /// Decides whether the pending deletions are propagated or held back. Returns `None` if there are none or they are
    /// not due yet. `known` is the number of files in the index, including the vanished ones.
    pub(crate) fn evaluate(&mut self, known: u64, now: Instant) -> Option<DeletionVerdict> {
        let count = count_files(&self.pending);
        if now < self.next_evaluation_at()? {
            return None;
        }
        let present = known.saturating_sub(count_files(&self.held));
        let left = present.saturating_sub(count);
        let lately = self.recent.filter(|lately| now.duration_since(lately.began) < DELETION_WINDOW);
        let lately = lately.unwrap_or(RecentDeletions { began: now, known: present, deleted: 0 });
        if self.pending.is_empty() {
            (self.first, self.last, self.is_suspicious) = (None, None, false);
            return None;
        }
        let is_emptied = left == 0 && count > 0 && lately.known.max(present) > 1;
        // Detect a mass deletion both at once and in steps. Files that came and went in between do not count.
        let is_much =
            is_mass_deletion(count, present) || is_mass_deletion(lately.known.saturating_sub(left), lately.known);
        let is_held = self.has_held || is_emptied || is_much;
        self.is_suspicious = is_held;
        if now < self.next_evaluation_at()? {
            return None;
        }
        (self.first, self.last, self.is_suspicious, self.has_held) = (None, None, false, false);
        let missed = std::mem::take(&mut self.pending);
        if is_held {
            self.held.extend(missed);
            return Some(DeletionVerdict::Hold(count_files(&self.held)));
        }
        self.recent = Some(RecentDeletions { deleted: lately.deleted + count, ..lately });
        Some(DeletionVerdict::Delete(missed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered_files(range: std::ops::Range<u32>) -> Vec<(Vec<u8>, bool)> {
        range.map(|number| (number.to_string().into_bytes(), true)).collect()
    }

    fn evaluate_deletion(files: u64, missing: u32) -> Option<DeletionVerdict> {
        let mut deletions = DeletionTracker::default();
        deletions.record_vanished(numbered_files(0..missing));
        deletions.evaluate(files, Instant::now() + QUIET_PERIOD)
    }

    #[test]
    fn small_deletion_propagates_and_mass_deletion_is_held() {
        for (files, missing) in [(100, 1), (100, 50), (3, 2), (1, 1), (19, 9)] {
            assert!(
                matches!(evaluate_deletion(files, missing), Some(DeletionVerdict::Delete(_))),
                "{missing} of {files}"
            );
        }
        for (files, missing) in [(100, 51), (100, 100), (3, 3), (2, 2), (19, 10)] {
            assert_eq!(
                evaluate_deletion(files, missing),
                Some(DeletionVerdict::Hold(missing.into())),
                "{missing} of {files}"
            );
        }
        assert_eq!(evaluate_deletion(10, 0), None);
        let mut deletions = DeletionTracker::default();
        deletions.record_vanished([(b"folder".to_vec(), false)]);
        assert!(matches!(deletions.evaluate(0, Instant::now() + SHORT_DELAY), Some(DeletionVerdict::Delete(_))));
    }

    #[test]
    fn short_lived_files_are_not_a_mass_deletion() {
        for files in [1, 5, 40] {
            let (mut deletions, now) = (DeletionTracker::default(), Instant::now());
            for number in 0..100 {
                deletions.record_vanished(numbered_files(number..number + 1));
                let judged = deletions.evaluate(files, now + QUIET_PERIOD * (number + 1));
                assert!(matches!(judged, Some(DeletionVerdict::Delete(_))), "{number} of {files}");
            }
        }
    }

    #[test]
    fn unpacking_small_release_again_is_not_a_mass_deletion() {
        let (mut deletions, now) = (DeletionTracker::default(), Instant::now());
        deletions.record_vanished(numbered_files(0..13));
        assert_eq!(deletions.evaluate(22, now + SHORT_DELAY * 2), None);
        numbered_files(0..10).iter().for_each(|(path, _)| deletions.record_reappeared(path));
        assert_eq!(
            deletions.evaluate(24, now + QUIET_PERIOD * 2),
            Some(DeletionVerdict::Delete(numbered_files(10..13).into_iter().collect()))
        );
        // Files that do not come back are held.
        deletions.record_vanished(numbered_files(20..33));
        assert_eq!(deletions.evaluate(21, Instant::now() + SHORT_DELAY), None);
        assert_eq!(deletions.evaluate(21, Instant::now() + QUIET_PERIOD), Some(DeletionVerdict::Hold(13)));
    }

    #[test]
    fn small_deletion_is_prompt_and_large_one_waits_for_quiet() {
        let mut deletions = DeletionTracker::default();
        deletions.record_vanished(numbered_files(0..3));
        assert_eq!(deletions.evaluate(100, Instant::now()), None);
        assert!(deletions.evaluate(100, Instant::now() + SHORT_DELAY).is_some());
        deletions.record_vanished(numbered_files(0..40));
        assert_eq!(deletions.evaluate(100, Instant::now() + SHORT_DELAY), None);
        assert!(deletions.evaluate(100, Instant::now() + QUIET_PERIOD).is_some());
        // Deleting in steps adds up to a mass deletion.
        deletions.record_vanished(numbered_files(40..70));
        assert_eq!(deletions.evaluate(60, Instant::now() + QUIET_PERIOD), Some(DeletionVerdict::Hold(30)));
        deletions.record_reappeared(b"40");
        assert_eq!(deletions.held(), 29);
        assert_eq!(deletions.accept().len(), 29);
        assert!(!deletions.has_pending_or_held_paths());
    }
}
