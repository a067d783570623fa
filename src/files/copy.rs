//! Makes a directory the same as on another node: asks what differs, fetches that, and says what is on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use hasup_core::types::NodeName;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::ask::{Answer, Have, LEVEL, Part, Piece, What};
use super::cut::CUT_FROM;
use super::item::{Item, Kind, Sum, Version};
use super::level;
use super::mirror::Mirror;
use super::notes::Line;
use super::peers::{Pace, Peers, Refusal};
use super::plan::{Plan, Rule, plan};
use super::tree::Page;
use super::write::{Outcome, Parts, Writer, Written, remove_parts};

/// The source answers at the latest after so long, if nothing changes.
const WAIT: Duration = Duration::from_secs(8);
const ANSWER_LIMIT: Duration = Duration::from_secs(20);
/// Small files that are asked for at once, by number and bytes, and how many such questions are under way.
const BATCH_FILES: usize = 500;
const BATCH_BYTES: u64 = 1 << 20;
const BATCHES: usize = 4;
/// So much is made durable together.
const TOGETHER_FILES: usize = 20_000;
const TOGETHER_BYTES: u64 = 256 << 20;
/// Large files that are fetched at once, beside all small ones; and with those that are being made durable meanwhile.
const LARGE_FETCHED: usize = 2;
const LARGE_AT_ONCE: usize = 2 * LARGE_FETCHED;
/// So many versions are said to be on disk at once: fewer in tests, which have fewer files.
const SAID_AT_ONCE: usize = if cfg!(test) { 100 } else { 50_000 };
/// So long after a change of a copy it is looked what has to be fetched again.
const DRIFT_PAUSE: Duration = Duration::from_millis(100);
/// After a failure it is tried again so soon, and then more rarely.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_LAST: Duration = Duration::from_secs(15);
/// A source that is not there, or is none yet, may come at any moment, and to ask costs nothing.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Takes over entries from one node.
#[derive(Clone)]
pub(crate) struct Taker {
    pub(crate) writer: Writer,
    peers: Arc<Peers>,
    pub(crate) pace: Arc<Pace>,
    /// One for each large file that is being fetched.
    pub(crate) permits: Arc<Semaphore>,
    from: NodeName,
}

/// What another node has said of what differs.
pub(crate) struct Differs {
    pub(crate) line: Line,
    newest: Version,
    files: u64,
    bytes: u64,
    total: Sum,
    unseen: Option<Duration>,
    kept: u64,
    held: u64,
    pub(crate) page: Page,
    contents: Vec<(u32, Part)>,
}

impl Taker {
    pub(crate) fn new(mirror: &Arc<Mirror>, peers: &Arc<Peers>, pace: &Arc<Pace>, from: &NodeName) -> Self {
        let (peers, pace) = (Arc::clone(peers), Arc::clone(pace));
        let permits = Arc::new(Semaphore::new(LARGE_FETCHED));
        Self { writer: Writer::new(mirror), peers, pace, permits, from: from.clone() }
    }

    fn mirror(&self) -> &Arc<Mirror> {
        &self.writer.mirror
    }

    pub(crate) async fn ask(&self, what: What, within: Duration) -> Result<Answer, String> {
        self.peers.ask(&self.from, &self.mirror().declared.name, what, within, &self.pace).await
    }

    pub(crate) async fn differs(&self, what: What) -> Result<Differs, Refusal> {
        match self.ask(what, ANSWER_LIMIT).await? {
            Answer::Differs { line, newest, files, bytes, total, page, contents, unseen_ms, kept, held } => {
                let unseen = unseen_ms.map(Duration::from_millis);
                Ok(Differs { line, newest, files, bytes, total, unseen, kept, held, page, contents })
            }
            Answer::NotNow(why) => Err(Refusal { why, is_sealed: true }),
            _ => Err("it gave an unexpected answer".to_owned().into()),
        }
    }

    /// Takes over a page.
    pub(crate) async fn take_page(&self, page: Page, rule: Rule) -> Outcome {
        let fetched = self.fetch_page(page, Vec::new(), rule, None).await;
        self.complete(fetched).await
    }

    /// Fetches what a page has, and writes it beside its places. Large files are left to the caller where it gives a place for them.
    async fn fetch_page(
        &self,
        page: Page,
        contents: Vec<(u32, Part)>,
        rule: Rule,
        mut large: Option<&mut Vec<Item>>,
    ) -> Fetched {
        let mirror = self.mirror();
        let path = |place: u32| {
            usize::try_from(place).ok().and_then(|place| page.items.get(place)).map(|item| item.path.clone())
        };
        let mut contents: BTreeMap<Vec<u8>, Part> =
            contents.into_iter().filter_map(|(place, part)| Some((path(place)?, part))).collect();
        let planned = {
            let state = mirror.state();
            plan(&state.tree, &state.line, page, rule, |item| {
                item.is_acceptable(mirror.declared.owned_by_root)
                    && !state.is_kept(&item.path)
                    && !mirror.leaves_out_below(&item.path, item.kind == Kind::Folder)
            })
        };
        if planned.is_empty() {
            return Fetched::default();
        }
        let refused = planned.refused;
        let writes = Writes::begin(mirror);
        let Plan { folders, quick, fetch, remove, .. } = planned;
        let mut outcome = self.blocking(Outcome::default(), move |writer, outcome| {
            writer.make_folders(folders, outcome);
            writer.take_quick(quick, outcome);
        });
        let mut outcome = outcome_of(&mut outcome).await;
        let (mut small, mut links, mut known) = (Vec::new(), Vec::new(), BTreeMap::new());
        for item in fetch {
            let link = if let Kind::File { link, .. } = item.kind { link } else { 0 };
            if link != 0 && (known.insert(link, ()).is_some() || self.writer.has_other_name(&item)) {
                links.push(item);
            } else if item.size() < CUT_FROM {
                small.push(item);
            } else if let Some(large) = &mut large {
                large.push(item);
            } else {
                let fetched = self.take_large(item).await;
                outcome.versions.extend(fetched.versions);
                outcome.has_failed |= fetched.has_failed;
            }
        }
        let wanted = small.len();
        let (here, small): (Vec<Item>, Vec<Item>) =
            small.into_iter().partition(|item| contents.contains_key(&item.path));
        let here = here.into_iter().filter_map(|item| contents.remove(&item.path).map(|part| (item, part))).collect();
        let first = self.write_small(here).await;
        let mut written: Vec<Parts> =
            stream::iter(batches(small)).map(|batch| self.fetch_small(batch)).buffer_unordered(BATCHES).collect().await;
        written.push(first);
        // further names of a large file, which is fetched by itself, come with a later page
        let (links, later): (Vec<_>, Vec<_>) = links.into_iter().partition(|item| {
            let is_of = |one: &Written| matches!((&one.item.kind, &item.kind), (Kind::File { link, .. }, Kind::File { link: own, .. }) if link == own);
            written.iter().flat_map(Parts::files).any(is_of) || self.writer.has_other_name(item)
        });
        // what has changed meanwhile, or could not be written, comes again
        let has_later = !later.is_empty() || written.iter().map(|parts| parts.files().len()).sum::<usize>() < wanted;
        outcome.has_failed |= has_later;
        outcome.refused = refused;
        Fetched { outcome, written, links, remove, writes: vec![writes] }
    }

    /// Makes what was fetched durable, and puts it in its places.
    async fn complete(&self, fetched: Fetched) -> Outcome {
        let Fetched { outcome, written, links, remove, writes } = fetched;
        if writes.is_empty() {
            return outcome;
        }
        let mut finished = self.blocking(outcome, move |writer, outcome| {
            writer.commit(written.into_iter().flat_map(Parts::take).collect(), outcome);
            writer.take_links(links, outcome);
            writer.remove(remove, outcome);
            writer.finish(outcome);
        });
        let outcome = outcome_of(&mut finished).await;
        drop(writes);
        outcome
    }

    fn blocking(
        &self,
        mut outcome: Outcome,
        work: impl FnOnce(&Writer, &mut Outcome) + Send + 'static,
    ) -> tokio::task::JoinHandle<Outcome> {
        let writer = self.writer.clone();
        // it goes on where nobody waits for it any more
        let writes = Writes::begin(self.mirror());
        tokio::task::spawn_blocking(move || {
            work(&writer, &mut outcome);
            drop(writes);
            outcome
        })
    }

    /// Fetches small files and writes them beside their places. What fails is noted, and comes with a later page.
    async fn fetch_small(&self, items: Vec<Item>) -> Parts {
        let piece = |item: &Item| {
            let hash = if let Kind::File { hash, .. } = item.kind { hash } else { [0; 32] };
            Piece { path: item.path.clone(), hash, from: 0, length: u32::try_from(item.size()).unwrap_or(0) }
        };
        let answer = self.ask(What::Read(items.iter().map(piece).collect()), ANSWER_LIMIT).await;
        let parts = match answer {
            Ok(Answer::Read(parts)) if parts.len() == items.len() => parts,
            _ => Vec::new(),
        };
        self.write_small(items.into_iter().zip(parts).filter_map(|(item, part)| Some((item, part?))).collect()).await
    }

    async fn write_small(&self, files: Vec<(Item, Part)>) -> Parts {
        let mut written = Parts::new(self.mirror());
        if files.is_empty() {
            return written;
        }
        let writer = self.writer.clone();
        let writing = tokio::task::spawn_blocking(move || {
            for (item, Part(content)) in files {
                match writer.write(&item, &content) {
                    Ok(part) => written.push(Written { item, part }),
                    Err(error) => writer.fail(&mut Outcome::default(), &item.path, error),
                }
            }
            written
        });
        writing.await.unwrap_or_else(|_| Parts::new(self.mirror()))
    }

    /// Removes what is half written, as the source has none of those files any more.
    async fn remove_half_written(&self) {
        let parts = std::mem::take(&mut *self.mirror().half_written.lock());
        if !parts.is_empty() {
            let mirror = Arc::clone(self.mirror());
            // the node's end is the only way for this to fail
            let _ = tokio::task::spawn_blocking(move || remove_parts(&mirror, &parts)).await;
        }
    }

    /// Tells the source what is on disk here, one report after the other.
    async fn speak(self, unsaid: Arc<Unsaid>) {
        let mirror = Arc::clone(self.mirror());
        let (mut ticks, mut was_equal) = (mirror.ticks.subscribe(), false);
        loop {
            tokio::select! {
                () = unsaid.news.notified() => {}
                // it ends with the mirror
                Ok(()) = ticks.changed() => if mirror.status().equal == was_equal {
                    continue;
                },
            }
            was_equal = mirror.status().equal;
            let mut versions = std::mem::take(&mut *unsaid.versions.lock());
            // a first copy of a million files is more than a message holds, and its end says it all in one number
            let position = self.mirror().state().line.position;
            versions.retain(|version| *version > position);
            let later = versions.split_off(versions.len().min(SAID_AT_ONCE));
            if !later.is_empty() {
                unsaid.say(later);
            }
            if !self.say(versions.clone()).await {
                unsaid.say(versions);
                sleep(RETRY_FIRST).await;
            }
        }
    }

    async fn say(&self, also: Vec<Version>) -> bool {
        let mirror = self.mirror();
        let position = mirror.state().line.position;
        let status = mirror.status();
        let total = Some(mirror.state().tree.total());
        let have = Have { position, also, status, level: LEVEL, total };
        matches!(self.ask(What::Have(have), ANSWER_LIMIT).await, Ok(Answer::Noted))
    }
}

/// What the source is to be told.
#[derive(Default)]
struct Unsaid {
    versions: Mutex<Vec<Version>>,
    news: Notify,
}

impl Unsaid {
    fn say(&self, versions: Vec<Version>) {
        self.versions.lock().extend(versions);
        self.news.notify_one();
    }
}

async fn outcome_of(work: &mut tokio::task::JoinHandle<Outcome>) -> Outcome {
    work.await.unwrap_or_else(|_| Outcome::failed())
}

/// What is written beside its places, of one page or several: making many files durable takes hardly longer than few.
#[derive(Default)]
struct Fetched {
    outcome: Outcome,
    written: Vec<Parts>,
    links: Vec<Item>,
    remove: Vec<Vec<u8>>,
    writes: Vec<Writes>,
}

impl Fetched {
    fn add(&mut self, more: Self) {
        self.outcome.add(more.outcome);
        self.written.extend(more.written);
        self.links.extend(more.links);
        self.remove.extend(more.remove);
        self.writes.extend(more.writes);
    }

    fn is_much(&self) -> bool {
        let written = || self.written.iter().flat_map(Parts::files);
        written().count() >= TOGETHER_FILES || written().map(|one| one.item.size()).sum::<u64>() >= TOGETHER_BYTES
    }
}

/// Counts as a writer of copies until it is dropped: the times of folders differ meanwhile.
struct Writes(Arc<Mirror>);

impl Writes {
    fn begin(mirror: &Arc<Mirror>) -> Self {
        mirror.writers.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(mirror))
    }
}

impl Drop for Writes {
    fn drop(&mut self) {
        self.0.writers.fetch_sub(1, Ordering::AcqRel);
    }
}

fn batches(items: Vec<Item>) -> Vec<Vec<Item>> {
    let mut batches: Vec<Vec<Item>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        bytes += item.size();
        match batches.last_mut().filter(|last| last.len() < BATCH_FILES && bytes <= BATCH_BYTES) {
            Some(last) => last.push(item),
            None => {
                bytes = item.size();
                batches.push(vec![item]);
            }
        }
    }
    batches
}

/// Follows a source until it is dropped.
pub(crate) async fn follow(taker: Taker, generation: u64) {
    let unsaid: Arc<Unsaid> = Arc::default();
    let speaking = taker.clone().speak(Arc::clone(&unsaid));
    let mut copy = Copy {
        known: Version::default(),
        large: JoinSet::new(),
        under_way: BTreeMap::new(),
        waiting: Vec::new(),
        kept: 0,
        retry: RETRY_FIRST,
        is_behind: false,
        refused: None,
        unsaid,
        taker,
        generation,
    };
    let copying = async {
        let mirror = copy.taker.mirror();
        if !mirror.state().undated.is_empty() {
            // a role that ended in the midst of its work has left them
            let _ = copy.taker.blocking(Outcome::default(), Writer::date_folders).await;
        }
        let is_new = mirror.state().line.position == Version::default();
        if is_new {
            // what is here already need not be fetched; the source hears meanwhile that this node copies
            loop {
                copy.unsaid.say(Vec::new());
                if timeout(WAIT, mirror.walked()).await.is_ok() {
                    break;
                }
            }
        }
        loop {
            copy.round().await;
        }
    };
    tokio::join!(speaking, copying);
}

struct Copy {
    taker: Taker,
    unsaid: Arc<Unsaid>,
    generation: u64,
    /// All changes of the source up to this one were looked at.
    known: Version,
    large: JoinSet<(Vec<u8>, Outcome)>,
    /// Large files that are being fetched.
    under_way: BTreeMap<Vec<u8>, Version>,
    waiting: Vec<Item>,
    /// How many entries the source has that are not mirrored any more.
    kept: u64,
    retry: Duration,
    /// Whether something has failed and is to be tried again.
    is_behind: bool,
    /// The first version that this node does not take.
    refused: Option<Version>,
}

impl Copy {
    /// Asks what differs, and takes that over.
    async fn round(&mut self) {
        let mirror = Arc::clone(self.taker.mirror());
        let question = mirror.state().tree.question(0);
        let is_walked = mirror.state().is_walked;
        let wait = if self.is_behind { self.retry } else { WAIT };
        let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(0);
        let is_unsure = Some(mirror.state().compared.is_unsure());
        let what = What::Compare { question, generation: self.generation, known: self.known, wait_ms, is_unsure };
        let found = tokio::select! {
            found = self.taker.differs(what) => found,
            () = mirror.drifted.notified() => {
                self.known = Version::default();
                // who changes one file here changes more
                return sleep(DRIFT_PAUSE).await;
            }
            () = mirror.walked(), if !is_walked => {
                // only now it can say that all is the same
                self.known = Version::default();
                return;
            }
            Some(done) = self.large.join_next() => {
                self.end_large(done.ok()).await;
                return;
            }
        };
        match found {
            Ok(found) => self.take(found).await,
            Err(why) => {
                mirror.state().compared.lose_source();
                self.note(|status| status.trouble = Some(format!("cannot follow the source, and tries again: {why}")));
                self.known = Version::default();
                self.rest().await;
            }
        }
    }

    async fn rest(&mut self) {
        sleep(self.retry.min(ASK_AGAIN)).await;
        self.retry = (self.retry * 2).min(RETRY_LAST);
    }

    fn note(&self, change: impl FnOnce(&mut super::told::DirectoryStatus)) {
        let mirror = self.taker.mirror();
        let has_changed = {
            let mut state = mirror.state();
            let before = state.status.clone();
            change(&mut state.status);
            state.status.received_bytes = self.taker.pace.received.load(Ordering::Relaxed);
            before != state.status
        };
        if has_changed {
            mirror.tick();
        }
    }

    async fn take(&mut self, first: Differs) {
        let mirror = Arc::clone(self.taker.mirror());
        let is_old = {
            let mut state = mirror.state();
            let is_old = first.line.generation < state.line.generation;
            let line = |line: &Line| (line.generation, line.bases.clone(), line.exclude.clone());
            if !is_old && line(&state.line) != line(&first.line) {
                state.line.follow(&first.line);
                mirror.leave_out_anew(&mut state);
            }
            if is_old {
                state.compared.lose_source();
            } else {
                state.line.unsettled = 0;
                state.line.know_holders(first.line.holders.iter().cloned().chain([self.taker.from.to_string()]));
            }
            is_old
        };
        if is_old {
            let why = "its source is no longer the active node. It copies nothing until it is told of the new one";
            self.note(|status| status.trouble = Some(why.to_owned()));
            return self.rest().await;
        }
        let (newest, files, bytes, level) = (first.newest, first.files, first.bytes, first.line.level);
        let held = {
            let mut state = mirror.state();
            let is_whole = first.kept == 0 && first.held == 0;
            state.compared.hear(first.total, first.unseen, is_whole, Instant::now());
            state.line.position
        };
        self.kept = first.kept;
        self.note_lag(files, bytes);
        self.refused = None;
        let (mut has_failed, mut next, mut fetched) = (false, Some(first), Fetched::default());
        while let Some(found) = next {
            let Differs { page, contents, .. } = found;
            let (full, from) = (page.full.clone(), page.next);
            has_failed |= self.take_page(&mut fetched, page, contents).await;
            let mut closer = (!full.is_empty()).then_some(0);
            while let Some(at) = closer {
                let question = mirror.state().tree.closer(&full, at);
                match self.more(question).await {
                    Some(Differs { page, contents, .. }) => {
                        closer = page.next;
                        has_failed |= self.take_page(&mut fetched, page, contents).await;
                    }
                    None => (closer, has_failed) = (None, true),
                }
            }
            next = match from {
                None => None,
                Some(from) => {
                    self.note_lag(files, bytes);
                    let question = mirror.state().tree.question(from);
                    let what = What::Compare {
                        question,
                        generation: self.generation,
                        known: Version::default(),
                        wait_ms: 0,
                        is_unsure: None,
                    };
                    let found = self.taker.differs(what).await.ok();
                    has_failed |= found.is_none();
                    found
                }
            };
        }
        has_failed |= self.complete(fetched).await;
        self.begin_large();
        // the answer to the next question comes with the next change, or once it is time to try again
        let has_news = std::mem::replace(&mut self.known, newest) != newest;
        self.is_behind = has_failed;
        self.retry = if has_failed && !has_news { (self.retry * 2).min(RETRY_LAST) } else { RETRY_FIRST };
        if !has_failed && self.under_way.is_empty() && self.waiting.is_empty() {
            self.taker.remove_half_written().await;
            let position = self.refused.map_or(newest, |refused| newest.min(refused.before()));
            let is_new = {
                let mut state = mirror.state();
                // a change that somebody made here meanwhile has lowered the position; the next round fetches that file again
                let position = if state.line.position < held { state.line.position } else { position };
                std::mem::replace(&mut state.line.position, position) != position
            };
            if is_new {
                // not durably: after a power cut, the older position is as true
                mirror.note();
            }
        }
        // what came is on disk by now, and is not taken for a change
        level::learn(&mirror, level).await;
        self.note_lag(files, bytes);
        self.unsaid.say(Vec::new());
    }

    fn note_lag(&self, files: u64, bytes: u64) {
        let mirror = self.taker.mirror();
        let (is_equal, own_files, own_bytes) = {
            let mut state = mirror.state();
            state.compare();
            let (files, bytes) = state.tree.files();
            (state.status.equal, files, bytes)
        };
        let under_way = (self.under_way.len() + self.waiting.len()) as u64;
        let kept = match self.kept {
            0 => None,
            1 => Some("a file belongs to root on the active node now, so it stays here as it last was. `hasup files` there names it".to_owned()),
            count => Some(format!(
                "{count} files belong to root on the active node now, so they stay here as they last were. `hasup files` there names them"
            )),
        };
        self.note(|status| {
            let missing = (files.saturating_sub(own_files).max(under_way), bytes.saturating_sub(own_bytes));
            (status.missing_files, status.missing_bytes) = if is_equal { (0, 0) } else { missing };
            status.trouble = kept;
        });
    }

    async fn more(&self, question: super::tree::Question) -> Option<Differs> {
        let what = What::Compare {
            question,
            generation: self.generation,
            known: Version::default(),
            wait_ms: 0,
            is_unsure: None,
        };
        self.taker.differs(what).await.ok()
    }

    /// Fetches a page, and completes all once it is much. Returns whether something failed.
    async fn take_page(&mut self, fetched: &mut Fetched, page: Page, contents: Vec<(u32, Part)>) -> bool {
        let mut large = Vec::new();
        fetched.add(self.taker.fetch_page(page, contents, Rule::Follow, Some(&mut large)).await);
        self.waiting.retain(|old| !large.iter().any(|new| new.path == old.path));
        self.waiting.extend(large.into_iter().filter(|item| self.under_way.get(&item.path) != Some(&item.version)));
        if !self.waiting.is_empty() {
            // a file that was moved is made of the old one; the look after it removes that
            let wanted: BTreeSet<_> = self.waiting.iter().filter_map(Item::hash).collect();
            let state = self.taker.mirror().state();
            let is_wanted = |path: &Vec<u8>| {
                state.tree.get(path).and_then(|item| item.hash()).is_some_and(|hash| wanted.contains(&hash))
            };
            fetched.remove.retain(|path| !is_wanted(path));
        }
        fetched.is_much() && self.complete(std::mem::take(fetched)).await
    }

    /// Completes what was fetched, and says at once what is on disk of it.
    async fn complete(&mut self, fetched: Fetched) -> bool {
        let outcome = self.taker.complete(fetched).await;
        self.refused = self.refused.into_iter().chain(outcome.refused).min();
        if !outcome.versions.is_empty() {
            self.unsaid.say(outcome.versions);
        }
        outcome.has_failed
    }

    fn begin_large(&mut self) {
        while self.under_way.len() < LARGE_AT_ONCE && !self.waiting.is_empty() {
            let item = self.waiting.remove(0);
            if self.under_way.contains_key(&item.path) {
                // an older version of it is under way; its end brings the next look
                continue;
            }
            self.under_way.insert(item.path.clone(), item.version);
            let taker = self.taker.clone();
            self.large.spawn(async move {
                let _writes = Writes::begin(taker.mirror());
                (item.path.clone(), taker.take_large(item).await)
            });
        }
    }

    async fn end_large(&mut self, done: Option<(Vec<u8>, Outcome)>) {
        let Some((path, outcome)) = done else {
            self.under_way.clear();
            self.known = Version::default();
            return;
        };
        self.under_way.remove(&path);
        self.unsaid.say(outcome.versions);
        self.begin_large();
        if outcome.has_failed {
            self.is_behind = true;
        } else if self.under_way.is_empty() {
            // a last look tells whether all is the same
            self.known = Version::default();
        }
    }
}
