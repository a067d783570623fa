//! Detects changes in a mirrored directory: immediately through inotify, and through periodic full scans that find
//! anything inotify missed.
//!
//! Each directory has one watcher thread, which also reads and hashes the changed files.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::{Duration, SystemTime};

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::time::Timespec;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::accounts;
use super::aside;
use super::chunking::CHUNKING_THRESHOLD;
use super::deletion::{DeletionTracker, DeletionVerdict, MissingPaths, VanishedKind};
use super::disk::proves_absence;
use super::entry::{ChangeVersion, MirrorEntry, destination_of_swapped_file, is_temp_file_name, join_path, split_path};
use super::events::{AddWatchResult, FileEvent, FileEventKind, InotifyWatches};
use super::index_compaction;
use super::mirror::{IndexUpdate, Mirror, MirrorState, TIMESTAMP_GRANULARITY};
use super::mounts::MountWatch;
use super::mutation::{MirrorMutation, is_mutation_active};
use super::open_files::WritableFiles;
use super::position;
use super::tree::StatFingerprint;
use super::write::{ReplicaWriter, copy_error};

/// The delay before a file that is being written is indexed again. It grows by one second for each
/// `SLOW_BYTES_PER_SECOND` of file size.
const WRITTEN_FILE_DELAY: Duration = Duration::from_secs(2);
const SLOW_BYTES_PER_SECOND: u64 = 50_000_000;
/// The interval between full scans, per entry of the directory. Scanning an entry takes about 2 µs, so this costs 0.02
/// % of a core.
const WALK_INTERVAL_PER_ENTRY: Duration = Duration::from_millis(10);
const WALK_INTERVAL_MIN: Duration = Duration::from_secs(10);
const WALK_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// After two full scans that took longer than `QUICK_WALK_MAX`, the interval is at least this many times the duration
/// of the shorter one.
const WALK_COST_FACTOR: u32 = 300;
const QUICK_WALK_MAX: Duration = Duration::from_millis(200);
/// The number of entries up to which a directory is fully scanned at every step of a switchover, as that hardly delays
/// it.
const SMALL_TREE_ENTRIES: usize = if cfg!(test) { 1000 } else { 20_000 };
/// The time for which a completed, requested scan counts as the full scan of a switchover.
const SCAN_VALIDITY: Duration = Duration::from_secs(60);
/// The minimum scan interval, and its factor over the scan's duration, if not all directories can be watched.
const UNWATCHED_WALK_INTERVAL: Duration = Duration::from_secs(10);
const UNWATCHED_WALK_COST_FACTOR: u32 = 20;
/// The interval between checks of whether something was mounted over the mirrored directory.
const ROOT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The longest that the watcher spends on a request to process all pending changes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest that the watcher works without reading new inotify events.
const WORK_TIME_SLICE: Duration = Duration::from_millis(30);
/// The time after which replicas are informed of unprocessed changes. Most changes are processed sooner.
const PENDING_REPORT_DELAY: Duration = Duration::from_millis(100);
/// While new names keep appearing, a departure is closed after all of them have been checked this many times over. A
/// file that is renamed again before its check is found by the next pass.
const DEPARTURE_PASSES: usize = 3;
/// The pause before a scan that searches unwatched directories for departed files, as a multiple of a scan's duration.
const SEARCH_COST_FACTOR: u32 = 2;
/// The longest that deletions wait for a scan that replaces lost events. The files that the scan misses may have
/// vanished all at once, so they are evaluated together.
const SCANNED_DELETION_DELAY_MAX: Duration = Duration::from_secs(30);

/// The condition under which a scan request runs a full scan of the mirrored directory, instead of only processing
/// pending events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanDepth {
    /// Always run a full scan.
    Full,
    /// Run a full scan, unless the tree is large, fully watched, and a requested full scan has just run.
    Handover,
    /// Run a full scan only if inotify events may have been missed.
    Unwatched,
}

/// A requested scan whose caller waits for its completion.
struct RequestedScan {
    stage: ScanStage,
    /// Whether a second full scan has been started, to search for the files that the first one has missed.
    is_repeated: bool,
    done: oneshot::Sender<()>,
}

/// The phase that a requested scan is waiting to complete.
#[derive(Clone, Copy)]
enum ScanStage {
    /// The request waits for the end of a full scan that started at this time or later.
    Walk(Instant),
    /// The request waits until every path that was noticed up to this time is processed.
    CheckPaths(Instant),
    /// The request waits until the deletions that were noticed up to this time are evaluated.
    EvaluateDeletions(Instant),
}

/// Returns the time until the next full scan of a fully watched directory, given the durations of the last two scans.
fn walk_interval(entries: usize, previous: Duration, latest: Duration) -> Duration {
    // A single slow scan does not predict the next: it may have hashed new files, or the machine may have stalled.
    let took = previous.min(latest);
    let by_size = WALK_INTERVAL_PER_ENTRY.saturating_mul(u32::try_from(entries).unwrap_or(u32::MAX));
    let by_cost = if took > QUICK_WALK_MAX { took * WALK_COST_FACTOR } else { Duration::ZERO };
    by_size.clamp(WALK_INTERVAL_MIN, WALK_INTERVAL_MAX).max(by_cost)
}

/// A command for the watcher thread.
enum WatcherCommand {
    /// Process all changes so far, then respond.
    CatchUp(oneshot::Sender<()>),
    /// The node is a replica from now on, so vanished files are to be fetched again. Responds once that is recorded.
    Yield(oneshot::Sender<()>),
    /// Propagate the held deletions to the replicas. Responds with the number of files.
    Accept(oneshot::Sender<u64>),
    /// Compare the directory with the disk, and respond when all differences are recorded.
    Scan(ScanDepth, oneshot::Sender<()>),
}

/// A handle to the thread that watches a mirrored directory. The thread exits when the handle is dropped.
#[derive(Debug)]
pub(crate) struct WatcherHandle {
    commands: Sender<WatcherCommand>,
    wake_fd: Arc<OwnedFd>,
    /// Closed when the thread exits.
    thread_alive: watch::Receiver<()>,
}

impl Drop for WatcherHandle {
    fn drop(&mut self) {
        // Disconnect the channel and wake the thread, which then exits.
        let (nobody, _) = channel();
        self.commands = nobody;
        wake_thread(&self.wake_fd);
    }
}

fn wake_thread(bell: &OwnedFd) {
    // A write only fails if the counter is full, which also wakes the thread.
    let _ = rustix::io::write(bell, &1_u64.to_ne_bytes());
}

impl WatcherHandle {
    /// Starts the watcher thread for a mirrored directory.
    ///
    /// # Errors
    /// The kernel refuses to create the inotify instance, another descriptor, or the thread.
    pub(crate) fn spawn(mirror: Arc<Mirror>) -> io::Result<Self> {
        let (orders, asked) = channel();
        let bell = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let mut deletions = DeletionTracker::default();
        deletions.has_held = mirror.places.has_held_deletion();
        let mut watcher = DirectoryWatcher {
            mirror,
            events: InotifyWatches::new()?,
            mounts: MountWatch::new()?,
            scans: Vec::new(),
            last_walk: None,
            requested_walk: None,
            recheck_at: Instant::now(),
            wake_fd: Arc::clone(&bell),
            commands: asked,
            due: BTreeMap::new(),
            new_dirs: Vec::new(),
            new_dirs_since: None,
            walk_queue: Vec::new(),
            lost_since: Some(Instant::now()),
            deletions,
            replaced: BTreeSet::new(),
            unlistable: BTreeSet::new(),
            passes: VecDeque::new(),
            walk_version: ChangeVersion::default(),
            searched_version: None,
            waits_for_judgement: false,
            walk_at: Instant::now(),
            walk_began: None,
            identity: None,
            identify_at: Instant::now(),
            aside_at: None,
            is_all_watched: true,
            began_at: i64::try_from(hasup_base::sys::clock::wall_now().as_nanos()).unwrap_or(0),
        };
        let (alive, life) = watch::channel(());
        let watch = move || {
            let _alive = alive;
            watcher.run();
        };
        std::thread::Builder::new().name("files watch".to_owned()).spawn(watch)?;
        Ok(Self { commands: orders, wake_fd: bell, thread_alive: life })
    }

    fn send_command(&self, order: WatcherCommand) {
        // If the thread has exited, the command is dropped.
        let _ = self.commands.send(order);
        wake_thread(&self.wake_fd);
    }

    /// Waits until the watcher thread has exited. While this handle exists, only a bug can cause that.
    pub(crate) async fn wait_for_exit(&self) {
        let _ = self.thread_alive.clone().changed().await;
    }

    /// Waits until all changes so far have been processed.
    pub(crate) async fn catch_up(&self) {
        let (answer, answered) = oneshot::channel();
        self.send_command(WatcherCommand::CatchUp(answer));
        // If the thread has exited, there is nothing to wait for.
        let _ = answered.await;
    }

    /// Waits until the directory has been compared with the disk and all deletions have been evaluated.
    pub(crate) async fn scan(&self, depth: ScanDepth) {
        let (answer, answered) = oneshot::channel();
        self.send_command(WatcherCommand::Scan(depth, answer));
        // If the thread has exited, there is nothing to wait for.
        let _ = answered.await;
    }

    /// Drops the pending and held deletions and removes their paths from the index, because this node has stopped being
    /// the source. As a replica, it fetches them again if the new source has them.
    pub(crate) async fn stop_holding_deletions(&self) {
        let (answer, answered) = oneshot::channel();
        self.send_command(WatcherCommand::Yield(answer));
        // If the thread has exited, there is nothing to wait for.
        let _ = answered.await;
    }

    /// Propagates the held deletions to the replicas, and returns the number of files.
    pub(crate) async fn accept_deletions(&self) -> u64 {
        let (answer, answered) = oneshot::channel();
        self.send_command(WatcherCommand::Accept(answer));
        answered.await.unwrap_or(0)
    }
}

/// A scheduled check of one path.
struct PendingCheck {
    at: Instant,
    /// The time at which the change was noticed.
    since: Instant,
    look: ChangeHint,
}

/// A description of what may have changed at a path, accumulated from inotify events.
#[derive(Debug, Clone, Default)]
struct ChangeHint {
    content: ContentHint,
    /// Whether a different directory is at the path now, so that its contents must be scanned.
    is_new_folder: bool,
    /// Whether the path may be the new name of a known file.
    is_new_name: bool,
}

/// The state of a file's contents according to the inotify events.
#[derive(Debug, Clone, Default)]
enum ContentHint {
    /// No event indicates a change of the file's contents.
    #[default]
    Same,
    /// The file was moved here. Contains the old path if the hash indexed there is still valid.
    Moved(Option<Vec<u8>>),
    /// The previous file was removed. Anything at the path now is a different file, even with the same inode, size and
    /// time.
    Removed,
    /// The contents may have changed.
    Written,
}

impl ChangeHint {
    fn written() -> Self {
        Self { content: ContentHint::Written, ..Self::default() }
    }

    fn merge(&mut self, later: Self) {
        self.content = match (std::mem::take(&mut self.content), later.content) {
            (before, ContentHint::Same) => before,
            // The file was removed before its new contents were hashed.
            (ContentHint::Moved(_) | ContentHint::Written, ContentHint::Removed) => ContentHint::Written,
            (_, now) => now,
        };
        self.is_new_folder |= later.is_new_folder;
        self.is_new_name |= later.is_new_name;
    }

    /// Returns whether the index has the hash of the file that was last at this path.
    fn is_hash_current(&self) -> bool {
        matches!(self.content, ContentHint::Same | ContentHint::Removed)
    }
}

struct DirectoryWatcher {
    mirror: Arc<Mirror>,
    events: InotifyWatches,
    mounts: MountWatch,
    scans: Vec<RequestedScan>,
    /// The start and end of the last complete scan.
    last_walk: Option<(Instant, Instant)>,
    /// The time at which a request last restarted the scan.
    requested_walk: Option<Instant>,
    /// The time after which the next scan discards the cached account names and path errors, to determine them again.
    recheck_at: Instant,
    wake_fd: Arc<OwnedFd>,
    commands: Receiver<WatcherCommand>,
    due: BTreeMap<Vec<u8>, PendingCheck>,
    /// New directories that are still to be scanned.
    new_dirs: Vec<Vec<u8>>,
    new_dirs_since: Option<Instant>,
    /// The directories that the current full scan has yet to visit.
    walk_queue: Vec<Vec<u8>>,
    /// The time since which changes may have happened without an event.
    lost_since: Option<Instant>,
    deletions: DeletionTracker,
    /// Paths where something replaced a directory. They cannot be replicated until the deletion of its files is
    /// evaluated.
    replaced: BTreeSet<Vec<u8>>,
    /// The directories whose last listing failed.
    unlistable: BTreeSet<Vec<u8>>,
    /// The start of each recent pass over the new names, and the newest version at that time.
    passes: VecDeque<(Instant, ChangeVersion)>,
    /// The newest version at the start of the latest full scan.
    walk_version: ChangeVersion,
    /// While a directory lacks a watch, only a scan finds a file that was moved there. This is then the version up to
    /// which a complete scan has followed every departure.
    searched_version: Option<ChangeVersion>,
    /// Whether a check of the mirrored directory itself was postponed because of a pending deletion.
    waits_for_judgement: bool,
    walk_at: Instant,
    walk_began: Option<Instant>,
    identity: Option<(u64, u64)>,
    identify_at: Instant,
    aside_at: Option<SystemTime>,
    is_all_watched: bool,
    /// The watcher's start time in nanoseconds on the wall clock, comparable with file timestamps.
    began_at: i64,
}

impl DirectoryWatcher {
    fn run(&mut self) {
        loop {
            self.wait();
            self.read_events();
            if !self.handle_commands() {
                return;
            }
            let until = Instant::now() + WORK_TIME_SLICE;
            self.check_root_directory();
            self.process_due_checks(until);
            self.walk(until);
            self.evaluate_deletions();
            self.close_departures();
            self.advance_scans();
            if self.deletions.held() != self.mirror.state().status.held {
                // Some held files have reappeared.
                self.publish_held_deletions();
            }
            self.resume_root_check();
            self.publish_pending_changes();
            index_compaction::flush_index(&self.mirror);
            if self.walk_queue.is_empty() && self.new_dirs.is_empty() {
                self.mirror.disk.close_cached_dirs();
            }
        }
    }

    fn wait(&mut self) {
        let now = Instant::now();
        let next = self.due.values().map(|due| due.at).min();
        let tell_at = {
            let state = self.mirror.state();
            state.pending_since.filter(|_| !state.is_unsure).map(|since| since + PENDING_REPORT_DELAY)
        };
        let times = [next, tell_at, self.deletions.next_evaluation_at(), Some(self.walk_at), Some(self.identify_at)];
        let is_walking = !self.walk_queue.is_empty() || !self.new_dirs.is_empty();
        let at = times.into_iter().flatten().min().filter(|_| !is_walking).unwrap_or(now);
        let left = at.saturating_duration_since(now);
        let limit =
            Timespec { tv_sec: i64::try_from(left.as_secs()).unwrap_or(1), tv_nsec: i64::from(left.subsec_nanos()) };
        let mut places = [self.mounts.poll_fd(), self.events.poll_fd(), PollFd::new(&self.wake_fd, PollFlags::IN)];
        // An interrupted wait is harmless: the loop checks everything anyway.
        let _ = poll(&mut places, Some(&limit));
        if !places[0].revents().is_empty() {
            self.mounts.invalidate();
        }
        let _ = rustix::io::read(&self.wake_fd, &mut [0; 8]);
    }

    /// Returns whether something was mounted or unmounted within the directory.
    fn read_mounts(&mut self) -> bool {
        if !self.mounts.is_stale() || is_mutation_active(MirrorMutation::IgnoreMounts) {
            return false;
        }
        // The directory itself may have been mounted over.
        self.identify_at = Instant::now();
        self.mirror.disk.close_cached_dirs();
        self.mounts.reread(&self.mirror.disk.real_path())
    }

    fn read_events(&mut self) {
        let (found, mut is_lost) = self.events.read();
        is_lost |= self.read_mounts();
        if is_lost {
            self.walk_at = Instant::now();
            self.lost_since.get_or_insert(self.walk_at);
        }
        if found.iter().any(|event| event.is_folder && !matches!(event.what, FileEventKind::MetadataChanged)) {
            self.mirror.disk.close_cached_dirs();
        }
        for FileEvent { path, is_folder, what } in found {
            if !path.is_empty()
                && !matches!(what, FileEventKind::Written | FileEventKind::Closed | FileEventKind::MetadataChanged)
            {
                // Any created or removed name changes its directory's time, even an excluded one.
                self.schedule_check(split_path(&path).0.to_vec(), TIMESTAMP_GRANULARITY, ChangeHint::default());
            }
            if !path.is_empty() && self.mirror.check_and_record_excluded(&path, is_folder) {
                continue;
            }
            let new = |content| ChangeHint { content, is_new_folder: is_folder, is_new_name: true };
            let (after, look) = match what {
                FileEventKind::Created if is_folder => (TIMESTAMP_GRANULARITY, new(ContentHint::Same)),
                // The writer is probably about to close the file.
                FileEventKind::Created => (TIMESTAMP_GRANULARITY * 2, new(ContentHint::Written)),
                FileEventKind::MovedIn(_) if is_mutation_active(MirrorMutation::TrustInodes) => {
                    (TIMESTAMP_GRANULARITY, new(ContentHint::Same))
                }
                FileEventKind::MovedIn(from) => {
                    let is_read = |from: &Vec<u8>| self.due.get(from).is_none_or(|due| due.look.is_hash_current());
                    (TIMESTAMP_GRANULARITY, new(ContentHint::Moved(from.filter(is_read))))
                }
                FileEventKind::Removed if is_mutation_active(MirrorMutation::TrustInodes) => {
                    (TIMESTAMP_GRANULARITY, ChangeHint::default())
                }
                FileEventKind::Removed => {
                    (TIMESTAMP_GRANULARITY, ChangeHint { content: ContentHint::Removed, ..ChangeHint::default() })
                }
                FileEventKind::MetadataChanged => (TIMESTAMP_GRANULARITY, ChangeHint::default()),
                FileEventKind::Written => (self.written_file_delay(&path), ChangeHint::written()),
                FileEventKind::Closed => (TIMESTAMP_GRANULARITY, ChangeHint::written()),
            };
            self.schedule_check(path, after, look);
        }
    }

    /// Returns the delay before a file that is being written is checked again.
    fn written_file_delay(&self, path: &[u8]) -> Duration {
        let size = self.mirror.state().tree.get(path).map_or(0, |item| item.size());
        WRITTEN_FILE_DELAY + Duration::from_secs(size / SLOW_BYTES_PER_SECOND)
    }

    fn schedule_check(&mut self, path: Vec<u8>, after: Duration, look: ChangeHint) {
        let now = Instant::now();
        let at = now + after;
        match self.due.entry(path) {
            Entry::Vacant(free) => _ = free.insert(PendingCheck { at, since: now, look }),
            Entry::Occupied(mut known) => {
                let due = known.get_mut();
                due.at = due.at.min(at);
                due.look.merge(look);
            }
        }
    }

    /// Executes the queued commands. Returns `false` if the handle was dropped.
    fn handle_commands(&mut self) -> bool {
        let mut waiting = Vec::new();
        loop {
            let order = match self.commands.try_recv() {
                Ok(WatcherCommand::CatchUp(answer)) => {
                    waiting.push(answer);
                    continue;
                }
                order => order,
            };
            // One catch-up serves all requests so far. Skip those whose callers have timed out.
            waiting.retain(|answer: &oneshot::Sender<()>| !answer.is_closed());
            if !waiting.is_empty() {
                self.catch_up();
                waiting.drain(..).for_each(|answer| _ = answer.send(()));
            }
            match order {
                Ok(WatcherCommand::Scan(depth, done)) => self.begin_scan(depth, done),
                Ok(WatcherCommand::Yield(answer)) => {
                    self.report_restored();
                    let gone = self.deletions.accept();
                    self.remove_vanished(gone.into_keys().collect());
                    self.publish_held_deletions();
                    // The caller may have gone.
                    let _ = answer.send(());
                }
                Ok(WatcherCommand::Accept(answer)) => {
                    let accepted = self.deletions.accept();
                    let files = accepted.values().filter(|is_file| **is_file).count();
                    self.remove_vanished(accepted.into_keys().collect());
                    self.close_departures();
                    let _ = answer.send(files as u64);
                    self.publish_held_deletions();
                }
                // `CatchUp` was already handled above.
                Ok(WatcherCommand::CatchUp(_)) | Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
    }

    /// Reports the held deletions that are undone because this node is a replica now.
    fn report_restored(&self) {
        let held = self.deletions.held();
        if held > 0 {
            self.mirror.state().status.restored = held;
            tracing::warn!(
                "{held} files of {} were deleted while this node was active, but `hasup files accept` was not run. \
                 The new active node still has them, so they are restored here. If they should go, delete them there",
                self.mirror.disk.path().display()
            );
        }
    }

    fn begin_scan(&mut self, depth: ScanDepth, done: oneshot::Sender<()>) {
        self.mounts.check();
        self.read_events();
        self.identify_at = Instant::now();
        self.check_root_directory();
        let now = Instant::now();
        let is_watched = self.lost_since.is_none();
        // A mounted file or network file system can change without events in the watched directories.
        let is_rescan_needed =
            !is_watched || self.mounts.has_mounts() || self.mirror.state().tree.len() <= SMALL_TREE_ENTRIES;
        let recent = self.requested_walk.filter(|requested| match self.last_walk {
            Some((began, ended)) if began >= *requested => {
                now.duration_since(*requested) < ended - began + SCAN_VALIDITY
            }
            _ => true,
        });
        let stage = match (depth, recent) {
            _ if is_mutation_active(MirrorMutation::TrustEvents) => self.start_check_stage(),
            (ScanDepth::Unwatched, _) if is_watched => self.start_check_stage(),
            // Repeated requests must not keep a long scan from finishing.
            (ScanDepth::Unwatched, _) => ScanStage::Walk(now),
            (ScanDepth::Handover, Some(requested)) if !is_rescan_needed => ScanStage::Walk(requested),
            (ScanDepth::Full | ScanDepth::Handover, _) => {
                // A scan in progress may already have passed a change.
                self.walk_queue.clear();
                (self.walk_began, self.walk_at, self.requested_walk) = (None, now, Some(now));
                ScanStage::Walk(now)
            }
        };
        self.scans.push(RequestedScan { stage, is_repeated: false, done });
    }

    fn start_check_stage(&mut self) -> ScanStage {
        let now = Instant::now();
        self.catch_up();
        ScanStage::CheckPaths(now)
    }

    /// Advances each requested scan as far as possible, and responds to those that are complete.
    fn advance_scans(&mut self) {
        for RequestedScan { mut stage, is_repeated, done } in std::mem::take(&mut self.scans) {
            if done.is_closed() {
                continue;
            }
            if let ScanStage::Walk(since) = stage {
                if self.last_walk.is_some_and(|(began, _)| began >= since) {
                    stage = self.start_check_stage();
                } else if self.walk_began.is_none() {
                    self.walk_at = Instant::now();
                }
            }
            let was_judging = matches!(stage, ScanStage::EvaluateDeletions(_));
            if let ScanStage::CheckPaths(until) = stage
                && self.new_dirs.is_empty()
                && self.due.values().all(|due| due.since > until)
            {
                stage = ScanStage::EvaluateDeletions(Instant::now());
            }
            match stage {
                ScanStage::EvaluateDeletions(until)
                    if self.deletions.pending_since().is_none_or(|since| since > until) =>
                {
                    if was_judging || self.due.values().any(|due| due.at <= Instant::now()) {
                        // A deletion schedules a check of its directory, which may be a file by now.
                        self.catch_up();
                    }
                    if !is_repeated && self.awaits_search() {
                        self.walk_at = Instant::now();
                        let stage = ScanStage::Walk(self.walk_at);
                        self.scans.push(RequestedScan { stage, is_repeated: true, done });
                        continue;
                    }
                    self.publish_pending_changes();
                    // The caller may have gone.
                    let _ = done.send(());
                }
                ScanStage::Walk(_) | ScanStage::CheckPaths(_) | ScanStage::EvaluateDeletions(_) => {
                    self.scans.push(RequestedScan { stage, is_repeated, done })
                }
            }
        }
    }

    /// Processes all changes so far, except for files that are written continuously.
    fn catch_up(&mut self) {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        std::thread::sleep(TIMESTAMP_GRANULARITY);
        self.mounts.check();
        self.read_events();
        self.due.values_mut().for_each(|due| due.at = Instant::now());
        loop {
            self.process_due_checks(until);
            // A file that was just written is checked twice.
            let is_left = !self.new_dirs.is_empty() || self.due.values().any(|due| due.at < until);
            if !is_left || Instant::now() >= until {
                break;
            }
            std::thread::sleep(TIMESTAMP_GRANULARITY / 4);
            self.read_events();
        }
        self.evaluate_deletions();
        self.close_departures();
        self.publish_pending_changes();
    }

    /// Checks periodically for new accounts and for changes of the `aside` directory. Schedules a full scan if the
    /// exclude patterns have changed, or if a mount or unmount has replaced the mirrored directory.
    fn check_root_directory(&mut self) {
        let now = Instant::now();
        if now < self.identify_at {
            return;
        }
        self.identify_at = now + ROOT_CHECK_INTERVAL;
        accounts::fix_ownership_for_new_accounts(&self.mirror, self.identity.is_none());
        let aside_at = self.mirror.places.aside_dir_mtime();
        if std::mem::replace(&mut self.aside_at, aside_at) != aside_at {
            // An operator may have removed files that were put aside.
            let aside = self.mirror.places.count_aside_files();
            self.mirror.state().status.aside = aside;
            self.mirror.notify_change();
        }
        let identity = self.mirror.disk.device_and_inode();
        let has_new_patterns = self.mirror.has_new_patterns.swap(false, Ordering::AcqRel);
        if identity != self.identity || has_new_patterns {
            self.mirror.disk.close_cached_dirs();
            self.identity = identity;
            self.mounts.reread(&self.mirror.disk.real_path());
            self.walk_at = now;
            self.lost_since.get_or_insert(now);
        }
    }

    /// Checks the paths that are due and scans new directories, until the time `until`.
    fn process_due_checks(&mut self, until: Instant) {
        let now = Instant::now();
        let is_due = |(_, due): &(&Vec<u8>, &PendingCheck)| due.at <= now;
        let due: Vec<Vec<u8>> = self.due.iter().filter(is_due).map(|(path, _)| path.clone()).collect();
        for path in due {
            // Constant writes must not keep new directories, and so the first scan, from being finished.
            if Instant::now() > until {
                break;
            }
            if let Some(PendingCheck { look, .. }) = self.due.remove(&path) {
                self.check_path(path, look);
            }
        }
        while let Some(folder) = self.new_dirs.pop() {
            let inside = self.scan_directory(&folder);
            self.new_dirs.extend(inside);
            // The directory may have changed before it was watched.
            self.schedule_check(folder, TIMESTAMP_GRANULARITY, ChangeHint::default());
            if Instant::now() > until {
                break;
            }
        }
        if self.new_dirs.is_empty() {
            self.new_dirs_since = None;
            if self.walk_queue.is_empty() {
                self.mirror.state().unindexed.forget_resolved();
            }
        }
        self.end_first_scan();
    }

    /// Records the end of the first scan, once it has also covered the directories that the index did not list.
    fn end_first_scan(&mut self) {
        if self.last_walk.is_none() || !self.new_dirs.is_empty() || self.mirror.state().is_scanned {
            return;
        }
        // A takeover fetches only what the index has, so retry the paths that were postponed.
        let mut postponed = self.mirror.state().unindexed.paths();
        postponed.retain(|path| self.due.contains_key(path));
        for path in postponed {
            self.check_path(path, ChangeHint::default());
        }
        if self.new_dirs.is_empty() {
            self.close_departures();
            self.mirror.state().is_scanned = true;
            self.mirror.notify_change();
        }
    }

    fn check_path(&mut self, path: Vec<u8>, look: ChangeHint) {
        if path.is_empty() && self.deletions.has_pending_or_held_paths() {
            // This may be the empty mount point of a disk that was unmounted.
            self.waits_for_judgement = true;
            return;
        }
        self.index_path(path, look);
    }

    /// Updates the index from `path` on disk, and schedules the checks that follow from the result.
    fn index_path(&mut self, path: Vec<u8>, look: ChangeHint) {
        let is_written = matches!(look.content, ContentHint::Written);
        let (may_differ, from) = match look.content {
            ContentHint::Same => (false, None),
            // A file that the replica itself moved into place is already indexed.
            ContentHint::Moved(from) => (!self.mirror.matches_index(&path), from),
            ContentHint::Removed | ContentHint::Written => (true, None),
        };
        let before = self.mirror.state().tree.fingerprint(&path);
        let taken = self.mirror.index_moved_path(&path, may_differ, from.as_deref());
        self.track_unindexed(&path, &taken);
        self.replaced.remove(&path);
        if taken != IndexUpdate::Gone {
            self.deletions.record_reappeared(&path);
        } else if is_written {
            // The written file may reappear under the name that it was moved to.
            self.mirror.state().tree.invalidate_hash(&path);
        }
        let is_there = |before: &StatFingerprint| {
            taken != IndexUpdate::Gone
                && self.mirror.state().tree.fingerprint(&path).is_some_and(|now| now.inode == before.inode)
        };
        if let Some(before) =
            before.filter(|before| !is_there(before) && !is_mutation_active(MirrorMutation::ForgetNames))
        {
            // Changes made through this name, before it went to another file, must be picked up under the other hard
            // links.
            let look = if is_written { ChangeHint::written() } else { ChangeHint::default() };
            let names = self.mirror.changed_hard_links(before.inode);
            names.into_iter().for_each(|name| self.schedule_check(name, TIMESTAMP_GRANULARITY, look.clone()));
        }
        let others = self.mirror.take_stale_hard_links(&path);
        others.into_iter().for_each(|name| self.schedule_check(name, Duration::ZERO, ChangeHint::written()));
        let is_own = self.mirror.state().line.is_own;
        let is_new = look.is_new_folder
            && !is_mutation_active(MirrorMutation::TrustFolders)
            && (is_own || !is_mutation_active(MirrorMutation::WatchNoCopies));
        if taken == IndexUpdate::NewDirectory || is_new && self.mirror.state().tree.is_dir(&path) {
            self.new_dirs_since.get_or_insert_with(Instant::now);
            self.new_dirs.push(path.clone());
        }
        match taken {
            IndexUpdate::Done | IndexUpdate::NewDirectory | IndexUpdate::Unreadable => {}
            IndexUpdate::Again => {
                let is_new_name = !self.mirror.is_indexed(&path);
                let look = ChangeHint { is_new_name, ..ChangeHint::written() };
                self.schedule_check(path, TIMESTAMP_GRANULARITY * 2, look);
            }
            IndexUpdate::Busy => {
                self.schedule_check(path.clone(), self.written_file_delay(&path), ChangeHint::written())
            }
            IndexUpdate::Later => self.schedule_check(path, WORK_TIME_SLICE * 10, ChangeHint::default()),
            IndexUpdate::Replaced => {
                self.indexed_children(&path).into_iter().for_each(|path| self.record_vanished(path));
                self.replaced.insert(path.clone());
                if !is_own {
                    self.schedule_check(path, Duration::ZERO, ChangeHint::written());
                }
            }
            IndexUpdate::Gone if path.is_empty() && position::holds_mass_deletions(&self.mirror.state()) => {
                self.indexed_children(b"").into_iter().for_each(|path| self.record_vanished(path));
            }
            IndexUpdate::Gone => self.record_vanished(path),
        }
    }

    /// Records whether the index lacks `path`, or a change of it, after a check whose result was `update`.
    fn track_unindexed(&self, path: &[u8], update: &IndexUpdate) {
        let is_left_out = match update {
            IndexUpdate::Unreadable => !self.mirror.matches_index(path),
            // After the first scan, a postponed path counts as new unless it or a parent was already unindexed.
            IndexUpdate::Again | IndexUpdate::Busy => {
                let is_new = |state: &MirrorState| state.is_scanned && !state.unindexed.covers(path);
                !self.mirror.is_indexed(path) && !is_new(&self.mirror.state())
            }
            _ => false,
        };
        if is_left_out {
            self.mirror.record_unindexed(path);
        } else if *update == IndexUpdate::Gone || !self.unlistable.contains(path) {
            self.mirror.state().unindexed.resolve(path);
        }
    }

    fn indexed_children(&self, folder: &[u8]) -> Vec<Vec<u8>> {
        let state = self.mirror.state();
        state.tree.children(folder).map(|(name, ..)| join_path(folder, name)).collect()
    }

    /// Records that `path` has vanished. A replica fetches it again; on the source, the deletion is evaluated first.
    fn record_vanished(&mut self, path: Vec<u8>) {
        if !position::holds_mass_deletions(&self.mirror.state()) {
            return self.remove_vanished(vec![path]);
        }
        let is_new_deletion = !self.deletions.has_pending_or_held_paths() && !self.mirror.is_gone(b"");
        let mut state = self.mirror.state();
        if state.is_scanned && !state.line.is_sole_data && is_new_deletion {
            // The first scan still found the path, so it was deleted and not lost, as by a deployment during a pause.
            state.claims.treats_missing_as_lost = false;
        }

        let now = Instant::now();
        // Without an event, a new file may have been lost with its disk.
        let is_reported = !self.awaits_walk(now);
        let is_short_lived = |item: MirrorEntry| is_reported && self.deletions.is_new_file(item.origin(), now);
        let with_kind = |path: Vec<u8>| {
            let kind = if state.tree.is_dir(&path) {
                VanishedKind::Directory
            } else if state.tree.get(&path).is_some_and(is_short_lived) {
                VanishedKind::ShortLivedFile
            } else {
                VanishedKind::File
            };
            (path, kind)
        };
        let below: Vec<_> = state.tree.subtree_paths(&path).into_iter().map(with_kind).collect();
        self.deletions.record_vanished(below, now);
    }

    /// Returns whether events may have been lost, and the full scan that replaces them is running or due.
    fn awaits_walk(&self, now: Instant) -> bool {
        self.lost_since.is_some() && (self.walk_began.is_some() || self.walk_at <= now)
    }

    /// Removes vanished paths from the index, and schedules a check of their parent directories.
    fn remove_vanished(&mut self, paths: Vec<Vec<u8>>) {
        let paths = self.mirror.remove_vanished(paths);
        for path in paths.iter().filter(|path| !path.is_empty()) {
            self.events.unwatch_subtree(path);
            self.schedule_check(split_path(path).0.to_vec(), Duration::ZERO, ChangeHint::default());
        }
    }

    /// Starts the periodic full scan if it is due, and continues it until the time `until`.
    fn walk(&mut self, until: Instant) {
        let now = Instant::now();
        if now >= self.walk_at && self.walk_queue.is_empty() {
            self.walk_began = Some(now);
            self.walk_version = self.mirror.state().tree.newest();
            self.walk_at = now + WALK_INTERVAL_MAX;
            self.is_all_watched = true;
            if self.lost_since.is_some() || now >= self.recheck_at {
                self.recheck_at = now + WALK_INTERVAL_MAX;
                self.mirror.disk.clear_name_cache();
                let aside = self.mirror.places.count_aside_files();
                let mut state = self.mirror.state();
                state.clear_path_errors();
                state.status.aside = aside;
            }
            self.walk_queue.push(Vec::new());
        }
        while let Some(folder) = self.walk_queue.pop() {
            let inside = self.scan_directory(&folder);
            self.walk_queue.extend(inside);
            if Instant::now() > until {
                break;
            }
        }
        if let Some(began) = self.walk_began.filter(|_| self.walk_queue.is_empty()) {
            self.walk_began = None;
            self.end_walk(began);
        }
    }

    fn end_walk(&mut self, began: Instant) {
        self.deletions.retain_missing(|path| self.mirror.is_gone(path), Instant::now());
        let unindexed = self.mirror.state().unindexed.paths();
        // A request to confirm a file indexes it without the watcher.
        let is_resolved = |path: &&Vec<u8>| {
            let is_indexed = self.mirror.matches_index(path) && !self.unlistable.contains(*path);
            is_indexed
                || self.mirror.is_gone(path)
                || self.mirror.is_path_or_ancestor_excluded(path, self.mirror.disk.is_dir(path))
        };
        for path in unindexed.iter().filter(is_resolved) {
            self.mirror.state().unindexed.resolve(path);
        }
        let now = Instant::now();
        let took = now.duration_since(began);
        let previous = self.last_walk.map_or(Duration::ZERO, |(began, ended)| ended - began);
        let interval = match self.is_all_watched {
            true => walk_interval(self.mirror.state().tree.len(), previous, took),
            false => UNWATCHED_WALK_INTERVAL.max(took * UNWATCHED_WALK_COST_FACTOR),
        };
        // Events lost during the scan may concern directories that it had already visited.
        let is_over = self.lost_since.is_none_or(|lost| lost <= began);
        self.walk_at = if is_over { now + interval } else { now };
        self.lost_since = if self.is_all_watched { self.lost_since.filter(|_| !is_over) } else { Some(began) };
        self.searched_version = (!self.is_all_watched).then_some(self.walk_version);
        self.last_walk = Some((began, now));
        self.mirror.state().status.compared_at_ms = u64::try_from(hasup_base::sys::clock::wall_now().as_millis()).ok();
        self.end_first_scan();
        self.publish_held_deletions();
    }

    /// Indexes the changes in one directory, and returns its known subdirectories.
    fn scan_directory(&mut self, folder: &[u8]) -> Vec<Vec<u8>> {
        self.add_watch(folder);
        let listed = match self.mirror.disk.list(folder) {
            Ok(listed) => listed,
            Err(error) => {
                if !proves_absence(&error) {
                    self.mirror.state().set_path_error(folder, format!("cannot be listed ({error})"));
                    self.unlistable.insert(folder.to_vec());
                    // No node can have anything below a path that is too long.
                    if error.kind() != std::io::ErrorKind::InvalidFilename {
                        self.mirror.record_unindexed(folder);
                    }
                }
                // Find out what the path is now.
                self.schedule_check(folder.to_vec(), Duration::ZERO, ChangeHint::default());
                return Vec::new();
            }
        };
        if self.unlistable.remove(folder) {
            let mut state = self.mirror.state();
            state.clear_path_error(folder);
            state.unindexed.resolve(folder);
        }
        let known: BTreeMap<Vec<u8>, _> = {
            let state = self.mirror.state();
            state.tree.children(folder).map(|(name, seen, is_folder)| (name.to_vec(), (seen, is_folder))).collect()
        };
        let (mut there, mut inside) = (BTreeSet::new(), Vec::new());
        let mut swapped = Vec::new();
        for (name, seen, is_folder) in listed {
            let path = join_path(folder, &name);
            let before = known.get(&name);
            there.insert(name);
            if self.mirror.check_and_record_excluded(&path, is_folder) {
                match destination_of_swapped_file(&path) {
                    None => self.remove_stale_temp_file(&path, seen.changed),
                    // A writer of this process may still be using the file.
                    Some(_) if seen.changed >= self.began_at && self.mirror.writers.load(Ordering::Acquire) > 0 => {}
                    Some(destination) => swapped.push((path, destination)),
                }
                continue;
            }
            let is_known_folder = is_folder && before.is_some_and(|(_, is_folder)| *is_folder);
            if before == Some(&(seen, is_folder)) {
                self.deletions.record_reappeared(&path);
            } else {
                self.check_path(
                    path.clone(),
                    ChangeHint { is_new_folder: is_folder && !is_known_folder, ..ChangeHint::written() },
                );
            }
            if is_known_folder {
                inside.push(path);
            }
        }
        self.preserve_swapped_files(&swapped);
        for name in known.into_keys().filter(|name| !there.contains(name)) {
            self.record_vanished(join_path(folder, &name));
        }
        // Avoid a needless pending check, which would briefly make the directory count as not equal.
        if folder.is_empty() && (self.lost_since.is_some() || !self.mirror.matches_index(b"")) {
            self.schedule_check(Vec::new(), Duration::ZERO, ChangeHint::default());
        }
        inside
    }

    /// Removes a stale temporary file. A replica keeps a large one for a week so that it can resume it, and other
    /// writers may still be using theirs.
    fn remove_stale_temp_file(&self, path: &[u8], changed: i64) {
        const WEEK: i64 = 7 * 86_400 * 1_000_000_000;
        if !is_temp_file_name(split_path(path).1) {
            return;
        }
        let now = i64::try_from(hasup_base::sys::clock::wall_now().as_nanos()).unwrap_or(i64::MAX);
        let size = self.mirror.disk.open(path).and_then(|file| file.metadata()).map_or(0, |facts| facts.len());
        let is_large = size >= CHUNKING_THRESHOLD;
        let is_old = if is_large { now.saturating_sub(changed) > WEEK } else { changed < self.began_at };
        let is_unused = self.mirror.state().is_source() && self.mirror.writers.load(Ordering::Acquire) == 0;
        if is_old || is_unused {
            // A failure is retried at the next scan.
            let _ = self.mirror.remove_temp_file(path);
        } else if is_large {
            // The file is removed once this node is in sync.
            self.mirror.partial_files.lock().insert(path.to_vec());
        }
    }

    /// Preserves the files that interrupted swaps have left. `swapped` has the path and the destination of each.
    fn preserve_swapped_files(&self, swapped: &[(Vec<u8>, Vec<u8>)]) {
        if swapped.is_empty() {
            return;
        }
        #[cfg(test)]
        super::tests::late_install::record_watcher_search(&self.mirror);
        let files = WritableFiles::search();

        for (path, destination) in swapped {
            let files = files.as_ref().map_err(copy_error);
            let preserved = files.and_then(|files| self.preserve_swapped_file(path, destination, files));
            let mut state = self.mirror.state();
            state.clear_path_error(path);
            if let Err(error) = preserved {
                state.set_path_error(path, format!("cannot be preserved for salvage ({error}); retrying"));
            }
        }
    }

    /// Preserves the file with the swapped name `path` as `name`, unless it is among the open `files`.
    fn preserve_swapped_file(&self, path: &[u8], name: &[u8], files: &WritableFiles) -> io::Result<()> {
        if self.mirror.disk.stat(path).is_some_and(|stat| files.contains(path, &stat) || files.contains(name, &stat)) {
            return Err(io::Error::other("it is open for writing"));
        }
        aside::preserve_swapped(&ReplicaWriter::new(&self.mirror), path, name)
    }

    fn add_watch(&mut self, folder: &[u8]) {
        match self.events.watch(&self.mirror.disk, folder) {
            AddWatchResult::Added | AddWatchResult::Gone => return,
            AddWatchResult::TooMany => {
                let why = "cannot be watched: it has too many directories for this machine, so changes are detected \
                     later. Raise `sysctl fs.inotify.max_user_watches`";
                self.mirror.state().set_path_error(b"", why.to_owned());
            }
            AddWatchResult::Refused => {}
        }
        self.is_all_watched = false;
        self.searched_version.get_or_insert_default();
        self.walk_at = self.walk_at.min(Instant::now() + UNWATCHED_WALK_INTERVAL);
    }

    /// Schedules the postponed check of the mirrored directory itself once no deletion is pending.
    fn resume_root_check(&mut self) {
        if self.waits_for_judgement && !self.deletions.has_pending_or_held_paths() {
            self.waits_for_judgement = false;
            self.schedule_check(Vec::new(), Duration::ZERO, ChangeHint::default());
        }
    }

    /// Runs the postponed check of the mirrored directory itself after a deletion has proved harmless. Under steady
    /// deletions, there is never a moment at which none is pending.
    fn check_root_between_deletions(&mut self) {
        let is_starved = self.waits_for_judgement && self.deletions.pending_since().is_some();
        if is_starved && !self.deletions.has_held_paths() && self.mirror.disk.device_and_inode() == self.identity {
            self.waits_for_judgement = false;
            self.index_path(Vec::new(), ChangeHint::default());
        }
    }

    fn evaluate_deletions(&mut self) {
        let now = Instant::now();
        let (indexed, newest) = {
            let mut state = self.mirror.state();
            if state.claims.is_first_scan_overdue {
                self.deletions.has_held |= self.deletions.pending_since().is_some();
                state.claims.is_first_scan_overdue = !state.is_scanned;
            }
            (state.tree.non_dir_count(), state.line.is_own.then(|| state.tree.newest()))
        };
        if let Some(newest) = newest {
            self.deletions.record_size(indexed, newest, now);
        }

        // A vanished file may have been renamed. Replicas must learn of its new name first.
        let has_earlier_work = |at| !self.new_dirs.is_empty() || self.due.values().any(|due| due.at < at);
        let is_scanning = |since| self.awaits_walk(now) && now < since + SCANNED_DELETION_DELAY_MAX;
        if self.deletions.next_evaluation_at().is_some_and(has_earlier_work)
            || self.deletions.pending_since().is_some_and(is_scanning)
        {
            return;
        }

        match self.deletions.evaluate(indexed, now) {
            None => return,
            Some(DeletionVerdict::Delete(mut paths)) => {
                paths.retain(|path| self.mirror.is_gone(path));
                self.remove_vanished(paths);
                self.check_root_between_deletions();
            }
            Some(DeletionVerdict::Hold(count)) => tracing::warn!(
                "{count} files of {} are gone here. The copies keep them until `hasup files accept {}`",
                self.mirror.disk.path().display(),
                self.mirror.declared.name
            ),
        }
        self.publish_held_deletions();
    }

    /// Returns the version up to which every departed file that has a new name has been checked under that name.
    fn checked_version(&mut self) -> Option<ChangeVersion> {
        let newest = self.mirror.state().tree.newest();
        // The events of the renames up to that version may still be queued.
        self.read_events();
        let now = Instant::now();
        if self.awaits_walk(now) || !self.new_dirs.is_empty() {
            return None;
        }
        let Some(oldest) = self.due.values().filter(|due| due.look.is_new_name).map(|due| due.since).min() else {
            self.passes.clear();
            return Some(newest);
        };
        if self.passes.back().is_none_or(|(began, _)| oldest > *began) {
            self.passes.push_back((now, newest));
        }
        if self.passes.len() > DEPARTURE_PASSES { self.passes.pop_front().map(|(_, version)| version) } else { None }
    }

    /// Returns whether a departure stays open until a full scan has searched the unwatched directories.
    fn awaits_search(&self) -> bool {
        self.searched_version.is_some_and(|version| self.mirror.state().departures.has_any_after(version))
    }

    /// Closes the departures of the files that have no new name. Replicas learn of that, and of changes of the unindexed
    /// paths, through a new version.
    fn close_departures(&mut self) {
        let has_departures = !self.mirror.state().departures.is_empty();
        let checked = if has_departures { self.checked_version() } else { None };
        let checked = checked.map(|version| self.searched_version.map_or(version, |searched| searched.min(version)));
        if let Some((began, ended)) = self.last_walk.filter(|_| self.walk_began.is_none() && self.awaits_search()) {
            self.walk_at = self.walk_at.min(ended + (ended - began).max(WORK_TIME_SLICE) * SEARCH_COST_FACTOR);
        }
        let mut state = self.mirror.state();
        let mut has_changed = state.unindexed.take_has_changed();
        if let Some(version) = checked {
            let mut unindexed = state.unindexed.known_inodes();
            unindexed.extend(self.replaced.iter().filter_map(|path| Some(self.mirror.disk.fingerprint(path)?.inode)));
            has_changed |= state.departures.close_up_to(version, &unindexed);
        }
        if has_changed && state.is_source() {
            let version = state.next_version();
            state.tree.advance_newest_version(version);
            drop(state);
            self.mirror.notify_change();
        }
    }

    /// Publishes the time of the oldest unprocessed change in the shared state. No replica counts as equal until it is
    /// processed.
    fn publish_pending_changes(&self) {
        let due = self.due.values().map(|due| due.since).min();
        let noticed = due.into_iter().chain(self.new_dirs_since).min();
        let times = [noticed, self.deletions.pending_since(), self.lost_since];
        let since = times.into_iter().flatten().min().filter(|_| !is_mutation_active(MirrorMutation::SayEqualEarly));
        let is_unsure = since.is_some_and(|since| since.elapsed() >= PENDING_REPORT_DELAY);
        let missing = MissingPaths { since: self.deletions.pending_since(), has_replaced: !self.replaced.is_empty() };
        let mut state = self.mirror.state();
        let is_settled = state.pending_since.is_some() && since.is_none();
        let was = (state.is_unsure, state.missing);
        (state.pending_since, state.is_unsure, state.missing) = (since, is_unsure, missing);
        state.noticed_since = noticed;
        if is_settled || was != (is_unsure, missing) {
            drop(state);
            self.mirror.notify_change();
        }
    }

    fn publish_held_deletions(&self) {
        let held = self.deletions.held();
        self.mirror.state().status.held = held;
        if let Err(error) = self.mirror.places.record_held_deletion(held > 0 || self.deletions.has_held) {
            tracing::warn!(%error, "could not record the held deletion; a restart of hasup-root may delete the files that the copies \
                 keep");
        }
        self.mirror.notify_change();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_interval_grows_with_tree_size() {
        let seconds = |(entries, took_ms)| {
            let took = Duration::from_millis(took_ms);
            walk_interval(entries, took, took).as_secs()
        };
        assert_eq!([(3, 1), (20_000, 50), (200_000, 500), (1_000_000, 4000)].map(seconds), [10, 200, 600, 1200]);
    }

    #[test]
    fn single_slow_scan_does_not_delay_the_next() {
        let (quick, slow) = (Duration::from_millis(1), Duration::from_secs(5));
        assert_eq!(walk_interval(3, quick, slow), WALK_INTERVAL_MIN);
        assert_eq!(walk_interval(3, slow, quick), WALK_INTERVAL_MIN);
    }
}
