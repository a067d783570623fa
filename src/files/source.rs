//! What this node tells others of a directory: what differs, parts of files, and whether a majority has something on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use hasup_core::types::NodeName;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::ask::{Answer, Have, Part, Piece, What};
use super::cut::cut;
use super::flaw::{Flaw, has};
use super::item::{Item, Kind, Sum, Version, join, split};
use super::level;
use super::mirror::{Mirror, State, TICK, Taken, shown};
use super::open_files::FEW_BYTES;
use super::told::{DirectoryStatus, LeftOut, Told};
use super::tree::Question;

/// A question waits no longer for a change.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// An answer holds no more of files than this.
const READ_MAX: usize = 3 << 19;
/// Small files go with an answer that tells of no more entries than this, up to so many bytes.
const FEW: usize = 200;
const WITH_MAX: u64 = 512 << 10;
/// A copy that said nothing for so long does not follow.
const SILENT: Duration = Duration::from_secs(15);
/// What takes the place of a folder is looked at so often: the files that were in that are judged first.
const REPLACED_TRIES: u32 = 150;
/// Versions of one copy that are remembered beyond its position.
const ALSO_MAX: usize = 200_000;

/// What a copy has said that it has on disk.
#[derive(Debug)]
pub(crate) struct Copied {
    position: Version,
    also: BTreeSet<Version>,
    status: DirectoryStatus,
    /// What it understands, see [`super::ask::LEVEL`].
    level: u32,
    /// The sum over all that it has, where it is told.
    total: Option<Sum>,
    at: Instant,
}

impl Copied {
    fn has(&self, version: Version) -> bool {
        version <= self.position || self.also.contains(&version)
    }

    /// Returns whether it has all that this node has: the newest change may have come there before others.
    fn has_all(&self, state: &State) -> bool {
        let has_changes = || state.tree.versions_after(self.position).all(|version| self.also.contains(&version));
        self.has(state.tree.newest()) && state.deleted <= self.position && has_changes()
    }
}

/// Answers what another node asks; the others that are `told` should copy this directory.
pub(crate) async fn answer(mirror: &Arc<Mirror>, node: &str, told: &watch::Sender<Told>, what: What) -> Answer {
    let others = || told.borrow().others.clone();
    match what {
        What::Compare { question, generation, known, wait_ms, is_unsure } => {
            let mut ticks = mirror.ticks.subscribe();
            let has_news = async {
                loop {
                    let is_news = {
                        let state = mirror.state();
                        let has_news = known == Version::default()
                            || state.tree.newest() > known
                            || is_unsure.is_some_and(|told| told != state.is_unsure);
                        !state.is_source() || has_news && is_complete(&state)
                    };
                    if is_news {
                        return;
                    }
                    if ticks.changed().await.is_err() {
                        return;
                    }
                }
            };
            // an answer without news says that the source is there
            let _ = timeout(Duration::from_millis(wait_ms).min(WAIT_MAX), has_news).await;
            // it may have left while it waited
            let is_member = others().iter().any(|other| other.as_str() == node);
            if !is_member && !has(Flaw::TellStrangers) {
                return Answer::NotNow("the node that asks is no member any more".to_owned());
            }
            let answer = {
                let state = mirror.state();
                if !state.is_source() || state.line.generation < generation {
                    return Answer::NotNow("it is not the source".to_owned());
                }
                if !is_complete(&state) {
                    return Answer::NotNow("it has not looked at all of its files yet".to_owned());
                }
                differs(&state, &question)
            };
            let here = Arc::clone(mirror);
            let reading = tokio::task::spawn_blocking(move || add_contents(&here, answer)).await;
            reading.unwrap_or_else(|_| Answer::NotNow("it is stopping".to_owned()))
        }
        What::Newer { question } => differs(&mirror.state(), &question),
        What::Read(pieces) => {
            let mirror = Arc::clone(mirror);
            let reading = tokio::task::spawn_blocking(move || read(&mirror, &pieces)).await;
            reading.map_or_else(|_| Answer::NotNow("it is stopping".to_owned()), Answer::Read)
        }
        What::Cut { path, hash, from } => {
            let mirror = Arc::clone(mirror);
            let cutting = tokio::task::spawn_blocking(move || {
                if !is_known(&mirror, &path, &hash) {
                    return Err(io::Error::other("it has another content by now"));
                }
                cut(&mut mirror.disk.open(&path)?, from)
            });
            match cutting.await {
                Ok(Ok(chunks)) => Answer::Cut(chunks),
                Ok(Err(error)) => Answer::NotNow(error.to_string()),
                Err(_) => Answer::NotNow("it is stopping".to_owned()),
            }
        }
        What::Have(have) => {
            note(&mut mirror.state(), node, have);
            mirror.tick();
            Answer::Noted
        }
        What::Status | What::Scan => Answer::Status(statuses(mirror, &others())),
        What::LeftOut => match left_out(mirror).await {
            Some(found) => Answer::LeftOut(found),
            None => Answer::NotNow("it is not the source".to_owned()),
        },
        What::Untold { after, numbers } => {
            let mirror = Arc::clone(mirror);
            let looking = tokio::task::spawn_blocking(move || level::untold(&mirror, &after, &numbers)).await;
            looking.map_or_else(|_| Answer::NotNow("it is stopping".to_owned()), Answer::Untold)
        }
    }
}

/// Returns whether what is not known here is not there: else a copy that has the same files already would put them aside.
fn is_complete(state: &State) -> bool {
    state.is_walked || !state.is_new
}

fn differs(state: &State, question: &Question) -> Answer {
    let (files, bytes) = state.tree.files();
    let mut line = state.line.clone();
    if line.is_own {
        line.position = state.tree.newest();
    }
    Answer::Differs {
        line,
        newest: state.tree.newest(),
        files,
        bytes,
        total: state.tree.total(),
        page: state.tree.answer(question),
        contents: Vec::new(),
        unseen_ms: state.unseen_since.filter(|_| state.is_unsure).map(|since| millis(since.elapsed())),
        kept: state.kept(),
        held: state.status.held,
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Adds small files to an answer that tells of few changes.
fn add_contents(mirror: &Mirror, mut answer: Answer) -> Answer {
    let Answer::Differs { page, contents, .. } = &mut answer else { return answer };
    if page.items.len() > FEW {
        return answer;
    }
    let mut left = WITH_MAX;
    for (place, item) in page.items.iter().enumerate() {
        let (Kind::File { size, .. }, Ok(place)) = (&item.kind, u32::try_from(place)) else { continue };
        let Some(rest) = left.checked_sub(*size) else { continue };
        let bytes = mirror.disk.open(&item.path).and_then(|file| {
            let mut bytes = vec![0; usize::try_from(*size).unwrap_or(0)];
            file.read_exact_at(&mut bytes, 0).map(|()| bytes)
        });
        // who gets another content than was told asks again
        if let Ok(bytes) = bytes {
            left = rest;
            contents.push((place, Part(bytes)));
        }
    }
    answer
}

fn note(state: &mut State, node: &str, have: Have) {
    let at = Instant::now();
    let new = || Copied {
        position: Version::default(),
        also: BTreeSet::new(),
        status: DirectoryStatus::default(),
        level: 0,
        total: None,
        at,
    };
    let copied = state.copies.entry(node.to_owned()).or_insert_with(new);
    copied.position = have.position;
    copied.also.extend(have.also);
    copied.also.retain(|version| *version > have.position);
    while copied.also.len() > ALSO_MAX {
        copied.also.pop_first();
    }
    copied.status = DirectoryStatus { node: node.to_owned(), ..have.status };
    (copied.level, copied.total, copied.at) = (have.level, have.total, at);
    let heard = state.copies.iter().filter(|(_, copied)| copied.at.elapsed() < SILENT).map(|(node, _)| node.clone());
    state.line.know_holders(heard);
}

/// Returns what all of `others` understand; 0 as long as one of them has not said it, or there is none.
pub(crate) fn least_level(state: &State, others: &[NodeName]) -> u32 {
    let level = |node: &NodeName| state.copies.get(node.as_str()).map_or(0, |copied| copied.level);
    others.iter().map(level).min().unwrap_or(0)
}

fn is_known(mirror: &Mirror, path: &[u8], hash: &[u8; 32]) -> bool {
    matches!(mirror.state().tree.get(path), Some(Item { kind: Kind::File { hash: known, .. }, .. }) if known == *hash)
}

fn read(mirror: &Mirror, pieces: &[Piece]) -> Vec<Option<Part>> {
    let mut left = READ_MAX;
    let mut read = |piece: &Piece| {
        let length = usize::try_from(piece.length).ok()?;
        left = left.checked_sub(length)?;
        if !is_known(mirror, &piece.path, &piece.hash) {
            return None;
        }
        let mut file = mirror.disk.open(&piece.path).ok()?;
        file.seek(SeekFrom::Start(piece.from)).ok()?;
        // with room for the end to be seen
        let mut bytes = Vec::with_capacity(length + 64);
        let read = file.take(length as u64).read_to_end(&mut bytes).ok()?;
        (read == length).then_some(Part(bytes))
    };
    pieces.iter().map(&mut read).collect()
}

/// Returns how the directory is on this node and on those that copy from it; `others` should do so.
pub(crate) fn statuses(mirror: &Mirror, others: &[NodeName]) -> Vec<DirectoryStatus> {
    let own = mirror.status_soon().0;
    let Some(state) = mirror.state_soon() else {
        // something holds the directory up: there are copies all the same, and nobody knows whether they are equal now
        let copies = mirror.last_copies.lock().clone().into_iter();
        return std::iter::once(own).chain(copies.map(|one| DirectoryStatus { equal: false, ..one })).collect();
    };
    let is_settled = state.unseen_since.is_none() && state.status.held == 0 && state.kept() == 0;
    let copies = state.copies.values().map(|copied| {
        let silent = copied.at.elapsed();
        if silent < SILENT {
            // what it said of itself may be older than the last change here
            let is_same = copied.total.map_or(copied.has(state.tree.newest()), |total| total == state.tree.total());
            let equal = copied.status.equal && is_same && is_settled;
            return DirectoryStatus { equal, ..copied.status.clone() };
        }
        let lag_ms = millis(silent);
        let trouble = Some("it has not been heard of for a while. `hasup status` shows if it runs".to_owned());
        DirectoryStatus { equal: false, unknown: true, lag_ms, trouble, ..copied.status.clone() }
    });
    let unheard = others.iter().filter(|node| !state.copies.contains_key(node.as_str())).map(|node| DirectoryStatus {
        name: own.name.clone(),
        path: own.path.clone(),
        node: node.to_string(),
        trouble: Some(
            "nothing was heard of its copy. The node and its hasup-root have to run, and the directory to be declared there".to_owned(),
        ),
        ..DirectoryStatus::default()
    });
    let copies: Vec<_> = copies.chain(unheard).filter(|_| state.is_source()).collect();
    mirror.last_copies.lock().clone_from(&copies);
    std::iter::once(own).chain(copies).collect()
}

/// Returns what this node does not mirror, as far as it is the source.
pub(crate) async fn left_out(mirror: &Arc<Mirror>) -> Option<LeftOut> {
    if !mirror.state().is_source() {
        return None;
    }
    let mirror = Arc::clone(mirror);
    tokio::task::spawn_blocking(move || mirror.left_out()).await.ok()
}

/// Returns those of `others` that do not copy from here; nothing where something holds the directory up.
pub(crate) fn silent(mirror: &Mirror, others: &[NodeName]) -> Option<Vec<String>> {
    let state = mirror.state_soon()?;
    let is_heard = |copied: &Copied| copied.at.elapsed() < SILENT;
    let silent = others.iter().filter(|node| !state.copies.get(node.as_str()).is_some_and(is_heard));
    Some(silent.filter(|_| state.is_source()).map(ToString::to_string).collect())
}

/// Returns whether it is known that so many others have all that had happened here until `then`.
pub(crate) fn is_sent(mirror: &Mirror, others_needed: usize, then: Instant) -> bool {
    let Some(state) = mirror.state_soon() else { return false };
    // a file that is written all the time always has something that is newer
    let is_taken_in = !state.is_missing && state.noticed_since.is_none_or(|since| since > then);
    let is_all = is_taken_in || has(Flaw::LeaveEarly);
    !state.is_source()
        || is_all && state.copies.values().filter(|copied| copied.has_all(&state)).count() >= others_needed
}

/// Why something is not known to be safe.
#[derive(Debug)]
pub(crate) enum Unsafe {
    /// It is not there, or not mirrored.
    Nothing(String),
    /// Too few nodes have it yet, or can be asked.
    NotYet(String),
}

/// Waits until `others_needed` other nodes have what is at `path` on disk as it is now, and this one has it, too. Returns the others.
pub(crate) async fn wait(
    mirror: &Arc<Mirror>,
    path: Vec<u8>,
    others_needed: usize,
    deadline: Instant,
) -> Result<Vec<String>, Unsafe> {
    // what was written a moment ago is seen for certain
    tokio::time::sleep(TICK).await;
    let here = Arc::clone(mirror);
    let (at, below) = (path.clone(), path);
    let taking = tokio::task::spawn_blocking(move || take_in_whole(&here, &at));
    let mut wanted = match taking.await {
        Ok(Ok(versions)) => versions,
        Ok(Err(why)) => return Err(why),
        Err(_) => return Err(Unsafe::NotYet("hasup root is stopping".to_owned())),
    };
    let mut ticks = mirror.ticks.subscribe();
    let is_folder = mirror.state().tree.is_folder(&below);
    loop {
        let (found, ready) = {
            let state = mirror.state();
            if !state.is_source() {
                return Err(Unsafe::NotYet("this node is no longer the active one".to_owned()));
            }
            if is_folder && state.status.held > 0 {
                return Err(Unsafe::NotYet(format!(
                    "the copies keep {} files that were deleted here, until `hasup files accept {}`",
                    state.status.held, state.status.name
                )));
            }
            let has = |copied: &Copied| {
                // what was deleted in a folder would be back after a failover
                let has_deleted = !is_folder || !state.is_missing && copied.has(state.deleted);
                has_deleted
                    && wanted.iter().all(|(path, version)| {
                        // a later version of the same file is as good
                        copied.has(*version) || state.tree.version(path).is_some_and(|now| copied.has(now))
                    })
            };
            let found = state.copies.iter().filter(|(_, copied)| has(copied)).map(|(node, _)| node.clone());
            let found: Vec<String> = found.collect();
            let ready = found.len() >= others_needed;
            (found, ready)
        };
        if ready {
            return Ok(found);
        }
        // what all have need not be looked at again
        forget_common(&mut wanted, &mirror.state().copies);
        if !matches!(tokio::time::timeout_at(deadline, ticks.changed()).await, Ok(Ok(()))) {
            let have = found.len() + 1;
            return Err(Unsafe::NotYet(format!(
                "only {have} of the {} nodes that are needed have it",
                others_needed + 1
            )));
        }
    }
}

fn forget_common(wanted: &mut BTreeMap<Vec<u8>, Version>, copies: &BTreeMap<String, Copied>) {
    if !copies.is_empty() {
        wanted.retain(|_, version| !copies.values().all(|copied| copied.has(*version)));
    }
}

/// Looks at all that is at and below `path`, and makes it durable here. Returns its versions.
pub(crate) fn take_in_whole(mirror: &Mirror, path: &[u8]) -> Result<BTreeMap<Vec<u8>, Version>, Unsafe> {
    let mut open = vec![path.to_vec()];
    // what was changed and dated back a moment ago has told nobody yet
    // and a write through a mapping may show in the content alone
    let is_small = mirror.disk.seen(path).is_some_and(|seen| (1..=FEW_BYTES).contains(&seen.size));
    let take_in = |at: &[u8]| if is_small { mirror.rehash(at) } else { mirror.take_in(at, !mirror.is_as_known(at)) };
    while let Some(at) = open.pop() {
        let mut taken = take_in(&at);
        for tries in 0..REPLACED_TRIES {
            let is_over = match taken {
                Taken::Replaced => false,
                Taken::Again | Taken::Busy => tries >= 5,
                _ => true,
            };
            if is_over {
                break;
            }
            std::thread::sleep(TICK);
            taken = take_in(&at);
        }
        if taken == Taken::Replaced {
            // it is not known as what it is now
            return Err(Unsafe::NotYet(format!(
                "{} has taken the place of a folder, whose files the copies still keep",
                shown(&at)
            )));
        }
        if let Some(why) = mirror.trouble(&at) {
            return Err(Unsafe::NotYet(format!("{} {why}", shown(&at))));
        }
        if mirror.state().tree.is_folder(&at) {
            let listed = mirror.disk.list(&at).unwrap_or_default().into_iter();
            let paths = listed.map(|(name, _, is_folder)| (join(&at, &name), is_folder));
            open.extend(paths.filter(|(path, is_folder)| !mirror.leaves_out(path, *is_folder)).map(|(path, _)| path));
        }
    }
    if !mirror.state().tree.has(path) || mirror.is_gone(path) {
        let why = if mirror.disk.seen(path).is_some() { "is not mirrored" } else { "does not exist" };
        return Err(Unsafe::Nothing(why.to_owned()));
    }
    let state = mirror.state();
    let is_one = state.tree.is_file(path);
    let paths = state.tree.below(path).into_iter();
    let wanted = paths.filter_map(|path| state.tree.version(&path).map(|version| (path, version))).collect();
    drop(state);
    let sync = || {
        if !is_one {
            return mirror.disk.sync_below(path);
        }
        mirror.disk.sync(path)?;
        let mut folder = split(path).0;
        loop {
            mirror.disk.sync(folder)?;
            if folder.is_empty() {
                return Ok(());
            }
            folder = split(folder).0;
        }
    };
    sync().map_err(|error: io::Error| Unsafe::NotYet(format!("this node could not write it to disk ({error})")))?;
    Ok(wanted)
}
