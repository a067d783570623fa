//! Notices what changes in a mirrored directory: by inotify at once, and by a walk through all folders now and then, which finds what a watch missed.
//!
//! One thread for each directory. It reads and hashes, as somebody has to.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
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
use super::cut::CUT_FROM;
use super::deletion::{Deletions, Judgement};
use super::events::{Event, Events, Happened, Watched};
use super::flaw::{Flaw, has};
use super::item::{is_part, join, split};
use super::mirror::{Mirror, TICK, Taken};
use super::mounts::MountWatch;
use super::tree::Seen;

/// A file that is being written is looked at so often, and more rarely the larger it is.
const WRITTEN_AGAIN: Duration = Duration::from_secs(2);
const SLOW_BYTES_PER_SECOND: u64 = 50_000_000;
/// The interval between two walks through all folders, for each entry. An entry takes about 2 µs, so this costs 0.02 %
/// of a core.
const WALK_INTERVAL_PER_ENTRY: Duration = Duration::from_millis(10);
const WALK_INTERVAL_MIN: Duration = Duration::from_secs(10);
const WALK_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// After a walk that took longer than `WALK_QUICK`, the interval is at least this many times as long as the walk.
const WALK_SHARE: u32 = 300;
const WALK_QUICK: Duration = Duration::from_millis(200);
/// A directory with up to this many entries is walked at every step of a switchover, as that hardly delays it.
const SMALL_TREE: usize = if cfg!(test) { 1000 } else { 20_000 };
/// A requested walk counts as the full scan of a switchover for this long after its end.
const SCAN_VALID: Duration = Duration::from_secs(60);
/// The minimum interval and the share if not all folders can be watched.
const WALK_EVERY_UNWATCHED: Duration = Duration::from_secs(10);
const WALK_SHARE_UNWATCHED: u32 = 20;
/// How often it is looked whether something was mounted over the directory.
const IDENTIFY_EVERY: Duration = Duration::from_secs(2);
/// How long one who wants to know all waits for it.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// Events are read at least so often while there is much to do.
const SLICE: Duration = Duration::from_millis(30);
/// What was noticed is mostly taken in within this time. Copies are told where it takes longer.
const UNSURE_AFTER: Duration = Duration::from_millis(100);

/// How much of the directory a scan compares with the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// All folders.
    Full,
    /// All folders, unless the directory is large, fully watched and was just scanned.
    Handover,
    /// All folders if events may have been missed, else none.
    Unwatched,
}

/// A scan that a caller waits for.
struct Scan {
    stage: Stage,
    done: oneshot::Sender<()>,
}

/// What a scan waits for.
#[derive(Clone, Copy)]
enum Stage {
    /// The end of a walk that began at this time or later.
    Walk(Instant),
    /// A look at every path that was noticed until this time.
    Look(Instant),
    /// The judgement of the deletions that were noticed until this time.
    Judgement(Instant),
}

/// Returns the time until the next walk through a fully watched directory.
fn walk_interval(entries: usize, took: Duration) -> Duration {
    let by_size = WALK_INTERVAL_PER_ENTRY.saturating_mul(u32::try_from(entries).unwrap_or(u32::MAX));
    let by_cost = if took > WALK_QUICK { took * WALK_SHARE } else { Duration::ZERO };
    by_size.clamp(WALK_INTERVAL_MIN, WALK_INTERVAL_MAX).max(by_cost)
}

/// What the thread is asked.
enum Order {
    /// Take in all that has happened until now, and say so.
    CatchUp(oneshot::Sender<()>),
    /// The node copies from now on: what is gone here is to be fetched. Says when that is noted.
    Yield(oneshot::Sender<()>),
    /// Delete on the copies, too, what was held back. Says how many files that is.
    Accept(oneshot::Sender<u64>),
    /// Compare the directory with the disk, and respond when all differences are recorded.
    Scan(Depth, oneshot::Sender<()>),
}

/// Asks the thread. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Watch {
    orders: Sender<Order>,
    bell: Arc<OwnedFd>,
    /// Closed once the thread is gone.
    life: watch::Receiver<()>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        // the bell tells the thread to look, and it finds nobody
        let (nobody, _) = channel();
        self.orders = nobody;
        ring(&self.bell);
    }
}

fn ring(bell: &OwnedFd) {
    // a full counter rings, too
    let _ = rustix::io::write(bell, &1_u64.to_ne_bytes());
}

impl Watch {
    /// Begins to watch.
    ///
    /// # Errors
    /// The kernel refuses.
    pub(crate) fn begin(mirror: Arc<Mirror>) -> io::Result<Self> {
        let (orders, asked) = channel();
        let bell = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let mut deletions = Deletions::default();
        deletions.has_held = mirror.places.has_held();
        let mut watcher = Watcher {
            mirror,
            events: Events::new()?,
            mounts: MountWatch::new()?,
            scans: Vec::new(),
            last_walk: None,
            requested_walk: None,
            recheck_at: Instant::now(),
            bell: Arc::clone(&bell),
            asked,
            due: BTreeMap::new(),
            news: Vec::new(),
            news_since: None,
            round: Vec::new(),
            lost_since: Some(Instant::now()),
            deletions,
            replaced: BTreeSet::new(),
            waits_for_judgement: false,
            walk_at: Instant::now(),
            walk_began: None,
            identity: None,
            identify_at: Instant::now(),
            aside_at: None,
            is_all_watched: true,
            began_at: i64::try_from(hasup_core::sys::clock::wall_now().as_nanos()).unwrap_or(0),
        };
        let (alive, life) = watch::channel(());
        let watch = move || {
            let _alive = alive;
            watcher.run();
        };
        std::thread::Builder::new().name("files watch".to_owned()).spawn(watch)?;
        Ok(Self { orders, bell, life })
    }

    fn tell(&self, order: Order) {
        // one that cannot be told has ended, and drops the order
        let _ = self.orders.send(order);
        ring(&self.bell);
    }

    /// Returns once the thread has ended: as long as this is here, a defect alone ends it.
    pub(crate) async fn ended(&self) {
        let _ = self.life.clone().changed().await;
    }

    /// Returns once all is taken in that has happened until now.
    pub(crate) async fn caught_up(&self) {
        let (answer, answered) = oneshot::channel();
        self.tell(Order::CatchUp(answer));
        // without the thread there is nothing to wait for
        let _ = answered.await;
    }

    /// Returns once the directory was compared with the disk, and deletions were judged.
    pub(crate) async fn scan(&self, depth: Depth) {
        let (answer, answered) = oneshot::channel();
        self.tell(Order::Scan(depth, answer));
        // without the thread there is nothing to wait for
        let _ = answered.await;
    }

    /// Has all forgotten that is gone: the node is no longer the source.
    pub(crate) async fn yielded(&self) {
        let (answer, answered) = oneshot::channel();
        self.tell(Order::Yield(answer));
        // without the thread there is nothing to wait for
        let _ = answered.await;
    }

    /// Has deleted on the copies, too, what was held back; returns how many files that is.
    pub(crate) async fn accept(&self) -> u64 {
        let (answer, answered) = oneshot::channel();
        self.tell(Order::Accept(answer));
        answered.await.unwrap_or(0)
    }
}

/// When a path is looked at, and what for.
struct Due {
    at: Instant,
    /// When it was noticed.
    since: Instant,
    look: Look,
}

/// What may have changed at a path.
#[derive(Debug, Clone, Default)]
struct Look {
    content: Content,
    /// Whether another folder is there than before: what is in it is new.
    is_new_folder: bool,
}

/// What is known of a file's content.
#[derive(Debug, Clone, Default)]
enum Content {
    /// It is as before.
    #[default]
    Same,
    /// It was moved here; from that path, where its content is known there.
    Moved(Option<Vec<u8>>),
    /// What was there has left. Whatever is there by now is another file, even one with the same inode, size and time.
    Left,
    /// It may be another one.
    Written,
}

impl Look {
    fn again() -> Self {
        Self { content: Content::Written, is_new_folder: false }
    }

    fn add(&mut self, later: Self) {
        self.content = match (std::mem::take(&mut self.content), later.content) {
            (before, Content::Same) => before,
            // it left with a content that nobody has looked at
            (Content::Moved(_) | Content::Written, Content::Left) => Content::Written,
            (_, now) => now,
        };
        self.is_new_folder |= later.is_new_folder;
    }

    /// Whether what is known of the path is what was there last.
    fn is_read(&self) -> bool {
        matches!(self.content, Content::Same | Content::Left)
    }
}

struct Watcher {
    mirror: Arc<Mirror>,
    events: Events,
    mounts: MountWatch,
    scans: Vec<Scan>,
    /// When the last complete walk began and ended.
    last_walk: Option<(Instant, Instant)>,
    /// When a scan last restarted the walk.
    requested_walk: Option<Instant>,
    /// When a walk next discards the cached account names and the reported problems, to find them again.
    recheck_at: Instant,
    bell: Arc<OwnedFd>,
    asked: Receiver<Order>,
    due: BTreeMap<Vec<u8>, Due>,
    /// Folders that are new, to be walked through.
    news: Vec<Vec<u8>>,
    news_since: Option<Instant>,
    /// Folders that the walk through all has yet to visit.
    round: Vec<Vec<u8>>,
    /// Since when something may have happened that nobody was told of.
    lost_since: Option<Instant>,
    deletions: Deletions,
    /// What has taken the place of folders whose files are missed: nobody has it before those are judged.
    replaced: BTreeSet<Vec<u8>>,
    /// Whether the directory itself was to be looked at while something was held back.
    waits_for_judgement: bool,
    walk_at: Instant,
    walk_began: Option<Instant>,
    identity: Option<(u64, u64)>,
    identify_at: Instant,
    aside_at: Option<SystemTime>,
    is_all_watched: bool,
    /// On the wall clock, in nanoseconds, as files are dated.
    began_at: i64,
}

impl Watcher {
    fn run(&mut self) {
        loop {
            self.wait();
            self.read_events();
            if !self.take_orders() {
                return;
            }
            let until = Instant::now() + SLICE;
            self.identify();
            self.work(until);
            self.walk(until);
            self.judge();
            self.advance_scans();
            if self.deletions.held() != self.mirror.state().status.held {
                // files are back
                self.say_held();
            }
            self.look_at_root();
            self.tell_unseen();
            self.mirror.note();
            if self.round.is_empty() && self.news.is_empty() {
                self.mirror.disk.let_go();
                if self.due.is_empty() {
                    self.mirror.state().tree.forget_alone();
                }
            }
        }
    }

    fn wait(&mut self) {
        let now = Instant::now();
        let next = self.due.values().map(|due| due.at).min();
        let tell_at = {
            let state = self.mirror.state();
            state.unseen_since.filter(|_| !state.is_unsure).map(|since| since + UNSURE_AFTER)
        };
        let times = [next, tell_at, self.deletions.judge_at(), Some(self.walk_at), Some(self.identify_at)];
        let is_walking = !self.round.is_empty() || !self.news.is_empty();
        let at = times.into_iter().flatten().min().filter(|_| !is_walking).unwrap_or(now);
        let left = at.saturating_duration_since(now);
        let limit =
            Timespec { tv_sec: i64::try_from(left.as_secs()).unwrap_or(1), tv_nsec: i64::from(left.subsec_nanos()) };
        let mut places = [self.mounts.ready(), self.events.ready(), PollFd::new(&self.bell, PollFlags::IN)];
        // a wait that is interrupted is as good as one that ends with news
        let _ = poll(&mut places, Some(&limit));
        if !places[0].revents().is_empty() {
            self.mounts.invalidate();
        }
        let _ = rustix::io::read(&self.bell, &mut [0; 8]);
    }

    /// Returns whether something was mounted or unmounted within the directory.
    fn read_mounts(&mut self) -> bool {
        if !self.mounts.is_stale() || has(Flaw::IgnoreMounts) {
            return false;
        }
        // the directory itself may be covered now
        self.identify_at = Instant::now();
        self.mirror.disk.let_go();
        self.mounts.reread(&self.mirror.disk.real_path())
    }

    fn read_events(&mut self) {
        let (found, mut is_lost) = self.events.read();
        is_lost |= self.read_mounts();
        if is_lost {
            self.walk_at = Instant::now();
            self.lost_since.get_or_insert(self.walk_at);
        }
        if found.iter().any(|event| event.is_folder && !matches!(event.what, Happened::Dressed)) {
            self.mirror.disk.let_go();
        }
        for Event { path, is_folder, what } in found {
            if !path.is_empty() && !matches!(what, Happened::Written | Happened::Closed | Happened::Dressed) {
                // a new or a missing name changes the time of its folder, whatever the name is
                self.look_at(split(&path).0.to_vec(), TICK, Look::default());
            }
            if !path.is_empty() && self.mirror.leaves_out(&path, is_folder) {
                continue;
            }
            let new = |content| Look { content, is_new_folder: is_folder };
            let (after, look) = match what {
                Happened::Made if is_folder => (TICK, new(Content::Same)),
                // its writer is about to close it
                Happened::Made => (TICK * 2, new(Content::Written)),
                Happened::MovedIn(_) if has(Flaw::TrustInodes) => (TICK, new(Content::Same)),
                Happened::MovedIn(from) => {
                    let is_read = |from: &Vec<u8>| self.due.get(from).is_none_or(|due| due.look.is_read());
                    (TICK, new(Content::Moved(from.filter(is_read))))
                }
                Happened::Left if has(Flaw::TrustInodes) => (TICK, Look::default()),
                Happened::Left => (TICK, Look { content: Content::Left, is_new_folder: false }),
                Happened::Dressed => (TICK, Look::default()),
                Happened::Written => (self.written_again(&path), Look::again()),
                Happened::Closed => (TICK, Look::again()),
            };
            self.look_at(path, after, look);
        }
    }

    /// Returns how long to leave a file alone that is being written.
    fn written_again(&self, path: &[u8]) -> Duration {
        let size = self.mirror.state().tree.get(path).map_or(0, |item| item.size());
        WRITTEN_AGAIN + Duration::from_secs(size / SLOW_BYTES_PER_SECOND)
    }

    fn look_at(&mut self, path: Vec<u8>, after: Duration, look: Look) {
        let now = Instant::now();
        let at = now + after;
        match self.due.entry(path) {
            Entry::Vacant(free) => _ = free.insert(Due { at, since: now, look }),
            Entry::Occupied(mut known) => {
                let due = known.get_mut();
                due.at = due.at.min(at);
                due.look.add(look);
            }
        }
    }

    /// Returns false where nobody is left to ask.
    fn take_orders(&mut self) -> bool {
        let mut waiting = Vec::new();
        loop {
            let order = match self.asked.try_recv() {
                Ok(Order::CatchUp(answer)) => {
                    waiting.push(answer);
                    continue;
                }
                order => order,
            };
            // one look is for all who have asked by now, and nobody waits any more for what took too long
            waiting.retain(|answer: &oneshot::Sender<()>| !answer.is_closed());
            if !waiting.is_empty() {
                self.catch_up();
                waiting.drain(..).for_each(|answer| _ = answer.send(()));
            }
            match order {
                Ok(Order::Scan(depth, done)) => self.begin_scan(depth, done),
                Ok(Order::Yield(answer)) => {
                    self.report_restored();
                    let gone = self.deletions.accept();
                    self.forget(gone.into_keys().collect());
                    self.say_held();
                    // who asked may have gone
                    let _ = answer.send(());
                }
                Ok(Order::Accept(answer)) => {
                    let accepted = self.deletions.accept();
                    let files = accepted.values().filter(|is_file| **is_file).count();
                    self.forget(accepted.into_keys().collect());
                    let _ = answer.send(files as u64);
                    self.say_held();
                }
                // there is none left of the first kind
                Ok(Order::CatchUp(_)) | Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
    }

    /// Reports held deletions that are undone because this node is a copy now.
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

    fn begin_scan(&mut self, depth: Depth, done: oneshot::Sender<()>) {
        self.mounts.check();
        self.read_events();
        self.identify_at = Instant::now();
        self.identify();
        let now = Instant::now();
        let is_watched = self.lost_since.is_none();
        // a mounted file or network file system changes without events in the watched folders
        let is_rescan_needed = !is_watched || self.mounts.has_mounts() || self.mirror.state().tree.len() <= SMALL_TREE;
        let recent = self.requested_walk.filter(|requested| match self.last_walk {
            Some((began, ended)) if began >= *requested => now.duration_since(*requested) < ended - began + SCAN_VALID,
            _ => true,
        });
        let stage = match (depth, recent) {
            _ if has(Flaw::TrustEvents) => self.look_stage(),
            (Depth::Unwatched, _) if is_watched => self.look_stage(),
            // repeated requests must not keep a long walk from ending
            (Depth::Unwatched, _) => Stage::Walk(now),
            (Depth::Handover, Some(requested)) if !is_rescan_needed => Stage::Walk(requested),
            (Depth::Full | Depth::Handover, _) => {
                // a walk in progress may have passed a change already
                self.round.clear();
                (self.walk_began, self.walk_at, self.requested_walk) = (None, now, Some(now));
                Stage::Walk(now)
            }
        };
        self.scans.push(Scan { stage, done });
    }

    fn look_stage(&mut self) -> Stage {
        let now = Instant::now();
        self.catch_up();
        Stage::Look(now)
    }

    /// Moves each scan on as far as possible, and responds to those that are complete.
    fn advance_scans(&mut self) {
        for Scan { mut stage, done } in std::mem::take(&mut self.scans) {
            if done.is_closed() {
                continue;
            }
            if let Stage::Walk(since) = stage {
                if self.last_walk.is_some_and(|(began, _)| began >= since) {
                    stage = self.look_stage();
                } else if self.walk_began.is_none() {
                    self.walk_at = Instant::now();
                }
            }
            let was_judging = matches!(stage, Stage::Judgement(_));
            if let Stage::Look(until) = stage
                && self.news.is_empty()
                && self.due.values().all(|due| due.since > until)
            {
                stage = Stage::Judgement(Instant::now());
            }
            match stage {
                Stage::Judgement(until) if self.deletions.missed_since().is_none_or(|since| since > until) => {
                    if was_judging || self.due.values().any(|due| due.at <= Instant::now()) {
                        // a deletion makes its folder due, which may be a file by now
                        self.catch_up();
                    }
                    self.tell_unseen();
                    // the caller may have gone
                    let _ = done.send(());
                }
                Stage::Walk(_) | Stage::Look(_) | Stage::Judgement(_) => self.scans.push(Scan { stage, done }),
            }
        }
    }

    /// Takes in all that has happened until now, but for files that are written all the time.
    fn catch_up(&mut self) {
        let until = Instant::now() + CATCH_UP_MAX;
        std::thread::sleep(TICK);
        self.mounts.check();
        self.read_events();
        self.due.values_mut().for_each(|due| due.at = Instant::now());
        loop {
            self.work(until);
            // what was just written is looked at twice
            let is_left = !self.news.is_empty() || self.due.values().any(|due| due.at < until);
            if !is_left || Instant::now() >= until {
                break;
            }
            std::thread::sleep(TICK / 4);
            self.read_events();
        }
        self.judge();
        self.tell_unseen();
    }

    /// Walks through all where another directory is there than before: something was mounted over it, or no longer is.
    fn identify(&mut self) {
        let now = Instant::now();
        if now < self.identify_at {
            return;
        }
        self.identify_at = now + IDENTIFY_EVERY;
        accounts::look(&self.mirror, self.identity.is_none());
        let aside_at = self.mirror.places.aside_changed_at();
        if std::mem::replace(&mut self.aside_at, aside_at) != aside_at {
            // somebody may have looked through them, and removed them
            let aside = self.mirror.places.count_aside();
            self.mirror.state().status.aside = aside;
            self.mirror.tick();
        }
        let identity = self.mirror.disk.identity();
        let has_new_patterns = self.mirror.has_new_patterns.swap(false, Ordering::AcqRel);
        if identity != self.identity || has_new_patterns {
            self.mirror.disk.let_go();
            self.identity = identity;
            self.mounts.reread(&self.mirror.disk.real_path());
            self.walk_at = now;
            self.lost_since.get_or_insert(now);
        }
    }

    /// Looks at what is due, and through folders that are new.
    fn work(&mut self, until: Instant) {
        let now = Instant::now();
        let is_due = |(_, due): &(&Vec<u8>, &Due)| due.at <= now;
        let due: Vec<Vec<u8>> = self.due.iter().filter(is_due).map(|(path, _)| path.clone()).collect();
        for path in due {
            if Instant::now() > until {
                return;
            }
            if let Some(Due { look, .. }) = self.due.remove(&path) {
                self.take_in(path, look);
            }
        }
        while let Some(folder) = self.news.pop() {
            let inside = self.walk_folder(&folder);
            self.news.extend(inside);
            // somebody may have changed it before it was watched
            self.look_at(folder, TICK, Look::default());
            if Instant::now() > until {
                break;
            }
        }
        if self.news.is_empty() {
            self.news_since = None;
        }
    }

    fn take_in(&mut self, path: Vec<u8>, look: Look) {
        if path.is_empty() && self.deletions.is_holding() {
            // what is there now may be the empty folder over which a disk was mounted
            self.waits_for_judgement = true;
            return;
        }
        let is_written = matches!(look.content, Content::Written);
        let (may_differ, from) = match look.content {
            Content::Same => (false, None),
            // what a copy has moved to its place itself is known
            Content::Moved(from) => (!self.mirror.is_as_known(&path), from),
            Content::Left | Content::Written => (true, None),
        };
        let before = self.mirror.state().tree.seen(&path);
        let taken = self.mirror.take_in_from(&path, may_differ, from.as_deref());
        self.replaced.remove(&path);
        if taken != Taken::Gone {
            self.deletions.is_back(&path);
        } else if is_written {
            // whatever was written may turn up where it was moved
            self.mirror.state().tree.doubt(&path);
        }
        let is_there = |before: &Seen| {
            taken != Taken::Gone && self.mirror.state().tree.seen(&path).is_some_and(|now| now.inode == before.inode)
        };
        if let Some(before) = before.filter(|before| !is_there(before) && !has(Flaw::ForgetNames)) {
            // what was changed through this name, before that went to another file, is to be seen under the others
            let look = if is_written { Look::again() } else { Look::default() };
            let names = self.mirror.changed_names(before.inode);
            names.into_iter().for_each(|name| self.look_at(name, TICK, look.clone()));
        }
        let others = self.mirror.other_names(&path);
        others.into_iter().for_each(|name| self.look_at(name, Duration::ZERO, Look::again()));
        let is_own = self.mirror.state().line.is_own;
        let is_new = look.is_new_folder && !has(Flaw::TrustFolders) && (is_own || !has(Flaw::WatchNoCopies));
        if taken == Taken::NewFolder || is_new && self.mirror.state().tree.is_folder(&path) {
            self.news_since.get_or_insert_with(Instant::now);
            self.news.push(path.clone());
        }
        match taken {
            Taken::Done | Taken::NewFolder => {}
            Taken::Again => self.look_at(path, TICK * 2, Look::again()),
            Taken::Busy => self.look_at(path.clone(), self.written_again(&path), Look::again()),
            Taken::Later => self.look_at(path, SLICE * 10, Look::default()),
            Taken::Replaced => {
                self.names_in(&path).into_iter().for_each(|path| self.miss(path));
                self.replaced.insert(path.clone());
                if !is_own {
                    self.look_at(path, Duration::ZERO, Look::again());
                }
            }
            Taken::Gone if path.is_empty() && is_own => {
                self.names_in(b"").into_iter().for_each(|path| self.miss(path));
            }
            Taken::Gone => self.miss(path),
        }
    }

    fn names_in(&self, folder: &[u8]) -> Vec<Vec<u8>> {
        let state = self.mirror.state();
        state.tree.inside(folder).map(|(name, ..)| join(folder, name)).collect()
    }

    /// Notes that something is not there any more. A copy fetches it again; what the source misses is judged first.
    fn miss(&mut self, path: Vec<u8>) {
        if !self.mirror.state().line.is_own {
            return self.forget(vec![path]);
        }
        let state = self.mirror.state();
        let below = state.tree.below(&path).into_iter().map(|path| {
            let is_leaf = !state.tree.is_folder(&path);
            (path, is_leaf)
        });
        self.deletions.miss(below);
    }

    /// Forgets what is gone, and looks at the folders that it was in.
    fn forget(&mut self, paths: Vec<Vec<u8>>) {
        let paths = self.mirror.forget(paths);
        for path in paths.iter().filter(|path| !path.is_empty()) {
            self.events.forget(path);
            self.look_at(split(path).0.to_vec(), Duration::ZERO, Look::default());
        }
    }

    /// Walks through all folders, now and then.
    fn walk(&mut self, until: Instant) {
        let now = Instant::now();
        if now >= self.walk_at && self.round.is_empty() {
            self.walk_began = Some(now);
            self.walk_at = now + WALK_INTERVAL_MAX;
            self.is_all_watched = true;
            if self.lost_since.is_some() || now >= self.recheck_at {
                self.recheck_at = now + WALK_INTERVAL_MAX;
                self.mirror.disk.forget_names();
                let aside = self.mirror.places.count_aside();
                let mut state = self.mirror.state();
                state.pardon_all();
                state.status.aside = aside;
            }
            self.round.push(Vec::new());
        }
        while let Some(folder) = self.round.pop() {
            let inside = self.walk_folder(&folder);
            self.round.extend(inside);
            if Instant::now() > until {
                break;
            }
        }
        if let Some(began) = self.walk_began.filter(|_| self.round.is_empty()) {
            self.walk_began = None;
            self.end_walk(began);
        }
    }

    fn end_walk(&mut self, began: Instant) {
        self.deletions.keep(|path| self.mirror.is_gone(path));
        let now = Instant::now();
        let took = now.duration_since(began);
        let interval = match self.is_all_watched {
            true => walk_interval(self.mirror.state().tree.len(), took),
            false => WALK_EVERY_UNWATCHED.max(took * WALK_SHARE_UNWATCHED),
        };
        // what was lost during the walk may lie behind it
        let is_over = self.lost_since.is_none_or(|lost| lost <= began);
        self.walk_at = if is_over { now + interval } else { now };
        self.lost_since = if self.is_all_watched { self.lost_since.filter(|_| !is_over) } else { Some(began) };
        self.last_walk = Some((began, now));
        {
            let mut state = self.mirror.state();
            state.is_walked = true;
            state.status.compared_at_ms = u64::try_from(hasup_core::sys::clock::wall_now().as_millis()).ok();
        }
        self.say_held();
    }

    /// Takes in what has changed in a folder, and returns the folders in it.
    fn walk_folder(&mut self, folder: &[u8]) -> Vec<Vec<u8>> {
        self.watch(folder);
        let listed = match self.mirror.disk.list(folder) {
            Ok(listed) => listed,
            // whatever it is now
            Err(_) => {
                self.look_at(folder.to_vec(), Duration::ZERO, Look::default());
                return Vec::new();
            }
        };
        let known: BTreeMap<Vec<u8>, _> = {
            let state = self.mirror.state();
            state.tree.inside(folder).map(|(name, seen, is_folder)| (name.to_vec(), (seen, is_folder))).collect()
        };
        let (mut there, mut inside) = (BTreeSet::new(), Vec::new());
        for (name, seen, is_folder) in listed {
            let path = join(folder, &name);
            let before = known.get(&name);
            there.insert(name);
            if self.mirror.leaves_out(&path, is_folder) {
                self.remove_left_over(&path, seen.changed);
                continue;
            }
            let is_known_folder = is_folder && before.is_some_and(|(_, is_folder)| *is_folder);
            if before == Some(&(seen, is_folder)) {
                self.deletions.is_back(&path);
            } else {
                self.take_in(path.clone(), Look { is_new_folder: is_folder && !is_known_folder, ..Look::again() });
            }
            if is_known_folder {
                inside.push(path);
            }
        }
        for name in known.into_keys().filter(|name| !there.contains(name)) {
            self.miss(join(folder, &name));
        }
        // a pending look would make the directory count as not equal for a moment
        if folder.is_empty() && (self.lost_since.is_some() || !self.mirror.is_as_known(b"")) {
            self.look_at(Vec::new(), Duration::ZERO, Look::default());
        }
        inside
    }

    /// Removes what was left half written. A copy may go on with a large file, for a week, and others may be in the midst of it.
    fn remove_left_over(&self, path: &[u8], changed: i64) {
        const WEEK: i64 = 7 * 86_400 * 1_000_000_000;
        if !is_part(split(path).1) {
            return;
        }
        let now = i64::try_from(hasup_core::sys::clock::wall_now().as_nanos()).unwrap_or(i64::MAX);
        let size = self.mirror.disk.open(path).and_then(|file| file.metadata()).map_or(0, |facts| facts.len());
        let is_large = size >= CUT_FROM;
        let is_old = if is_large { now.saturating_sub(changed) > WEEK } else { changed < self.began_at };
        if is_old || self.mirror.state().is_source() {
            // it is tried again
            let _ = self.mirror.remove_part(path);
        } else if is_large {
            // it goes once this node has all files
            self.mirror.half_written.lock().insert(path.to_vec());
        }
    }

    fn watch(&mut self, folder: &[u8]) {
        match self.events.watch(&self.mirror.disk, folder) {
            Watched::Yes | Watched::Gone => return,
            Watched::TooMany => {
                let why = "cannot be watched: it has too many folders for this machine, so changes are seen later. `sysctl \
                           fs.inotify.max_user_watches` has to be higher";
                self.mirror.state().blame(b"", why.to_owned());
            }
            Watched::No => {}
        }
        self.is_all_watched = false;
        self.walk_at = self.walk_at.min(Instant::now() + WALK_EVERY_UNWATCHED);
    }

    /// Looks at the directory itself once nothing is held back any more.
    fn look_at_root(&mut self) {
        if self.waits_for_judgement && !self.deletions.is_holding() {
            self.waits_for_judgement = false;
            self.look_at(Vec::new(), Duration::ZERO, Look::default());
        }
    }

    fn judge(&mut self) {
        let leaves = self.mirror.state().tree.leaves();
        match self.deletions.judge(leaves, Instant::now()) {
            None => return,
            Some(Judgement::Delete(paths)) => {
                self.forget(paths.into_keys().filter(|path| self.mirror.is_gone(path)).collect());
            }
            Some(Judgement::Hold(count)) => tracing::warn!(
                "{count} files of {} are gone here. The copies keep them until `hasup files accept {}`",
                self.mirror.disk.path().display(),
                self.mirror.declared.name
            ),
        }
        self.say_held();
    }

    /// Says since when something was noticed that is not taken in yet: nothing is equal until it is.
    fn tell_unseen(&self) {
        let due = self.due.values().map(|due| due.since).min();
        let noticed = due.into_iter().chain(self.news_since).min();
        let times = [noticed, self.deletions.missed_since(), self.lost_since];
        let since = times.into_iter().flatten().min().filter(|_| !has(Flaw::SayEqualEarly));
        let is_unsure = since.is_some_and(|since| since.elapsed() >= UNSURE_AFTER);
        let is_missing = self.deletions.missed_since().is_some() || !self.replaced.is_empty();
        let mut state = self.mirror.state();
        let is_settled = state.unseen_since.is_some() && since.is_none();
        let was = (state.is_unsure, state.is_missing);
        (state.unseen_since, state.is_unsure, state.is_missing) = (since, is_unsure, is_missing);
        state.noticed_since = noticed;
        if is_settled || was != (is_unsure, is_missing) {
            drop(state);
            self.mirror.tick();
        }
    }

    fn say_held(&self) {
        let held = self.deletions.held();
        self.mirror.state().status.held = held;
        if let Err(error) = self.mirror.places.note_held(held > 0 || self.deletions.has_held) {
            tracing::warn!(%error, "a restart of hasup-root may delete on the copies what they keep");
        }
        self.mirror.tick();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_between_walks_grows_with_the_tree() {
        let seconds = |(entries, took_ms)| walk_interval(entries, Duration::from_millis(took_ms)).as_secs();
        assert_eq!([(3, 1), (20_000, 50), (200_000, 500), (1_000_000, 4000)].map(seconds), [10, 200, 600, 1200]);
    }
}
