//! Has a node that was left behind let go of all that it was, before anything of it has begun, and take that back where the cluster says no (L26).
//!
//! Each step may be cut off, and is then taken again: the order stays until all are done.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

use super::Outcome;
use super::begin::Begin;
use super::identity::Identity;
use super::recovery::remove;
use crate::config::Config;
use crate::node::Node;
use crate::node::come_back::NotTaken;
use crate::node::rejoin::RejoinOrder;
use crate::peer::join::{JoinError, JoinRefusal};
use crate::sys::fs::{fsync_dir, remove_durably, write_durably};

/// What a node was in its former cluster, beside its database: it is another one from now on. Its identity comes last: where that is, the rest is.
const FORMER: [&str; 6] = ["promises", "held_role", "left-behind.json", "members.json", "raft", "identity.json"];

/// Where a node keeps what it was until the cluster has taken it again.
fn former_self(data_dir: &Path) -> PathBuf {
    data_dir.join("before-rejoin")
}

/// Where it notes how often it has asked to be taken: a byte for each time.
fn asked_path(data_dir: &Path) -> PathBuf {
    former_self(data_dir).join("asked")
}

fn times_asked(data_dir: &Path) -> usize {
    fs::read(asked_path(data_dir)).map_or(0, |times| times.len())
}

/// Notes that the node asks to be taken: whatever becomes of this try, the cluster may count it as a member from now on.
pub(super) fn note_asking(data_dir: &Path) -> anyhow::Result<()> {
    let times = vec![b'.'; (times_asked(data_dir) + 1).min(2)];
    write_durably(&asked_path(data_dir), &times, 0o600).context("save that this node asks to be taken")
}

/// Returns whether the node is on its way back to the cluster: it may have neither its former identity nor a new one.
pub(super) fn is_under_way(data_dir: &Path) -> bool {
    RejoinOrder::path(data_dir).exists() || brings_data(data_dir).unwrap_or(false)
}

/// Returns how a node that was to join again begins; none where nothing of that was ordered.
pub(super) fn make_way(config: &Config) -> anyhow::Result<Option<Begin>> {
    let data_dir = &config.data_dir;
    let former = former_self(data_dir);
    let Some(order) = RejoinOrder::load(data_dir).context("read what `hasup rejoin` ordered")? else {
        if !Identity::path(data_dir).exists() && Begin::load(data_dir)? == Begin::Run {
            take_back(data_dir)?;
        }
        return Ok(None);
    };
    if !order.keeps_data {
        order.note_parted(data_dir).context("save that this node leaves its own history behind")?;
    }
    let pgdata = super::layout(config).place();
    if pgdata.exists() && !order.keeps_data {
        match &order.aside {
            Some(aside) if !aside.exists() => {
                fs::rename(&pgdata, aside)
                    .with_context(|| format!("put the former database at {}", aside.display()))?;
            }
            // it was put there, and this is what was left of a copy
            Some(_) | None => remove(&pgdata)?,
        }
        fsync_dir(pgdata.parent().unwrap_or(data_dir)).context("save where the former database is")?;
    }
    fs::create_dir_all(&former).context("make a folder for what this node was")?;
    remove_any(&asked_path(data_dir))?;
    for part in FORMER {
        let (from, to) = (data_dir.join(part), former.join(part));
        if to.exists() {
            // it is there from an interrupted try, and this is already the new one
            remove_any(&from)?;
        } else if from.exists() {
            fs::rename(&from, &to).with_context(|| format!("put {part} aside"))?;
        }
    }
    fsync_dir(&former).and_then(|()| fsync_dir(data_dir)).context("save what this node was")?;
    if order.keeps_data && !config.is_witness {
        Node::adopt_fresh_database(data_dir).context("save that the database stays")?;
    }
    let begin = Begin::Join { targets: order.targets, token: order.token, options: Default::default() };
    begin.save(data_dir, None).context("save how this node starts")?;
    fs::rename(RejoinOrder::path(data_dir), RejoinOrder::path(&former))
        .and_then(|()| fsync_dir(data_dir))
        .context("save that the node has let go of what it was")?;
    Ok(Some(begin))
}

/// Forgets how the node began, and what it was before: from now on it just runs.
pub(super) fn note_begun(data_dir: &Path) -> anyhow::Result<()> {
    Begin::forget(data_dir).context("save that this node has started")?;
    remove(&former_self(data_dir)).context("remove what this node was before it joined again")
}

/// Returns whether the node that joins again brings its database, which the cluster has all of.
pub(super) fn brings_data(data_dir: &Path) -> anyhow::Result<bool> {
    let order = RejoinOrder::load(&former_self(data_dir)).context("read how this node joins again")?;
    Ok(order.is_some_and(|order| order.keeps_data))
}

/// Has a node that was not taken be what it was: left behind, with its database in place. Returns whether it is. Each step may be cut off, and is then
/// taken again.
fn take_back(data_dir: &Path) -> anyhow::Result<bool> {
    let former = former_self(data_dir);
    if !former.join("identity.json").exists() || !brings_data(data_dir)? {
        return Ok(false);
    }
    for part in FORMER {
        let (from, to) = (former.join(part), data_dir.join(part));
        if from.exists() {
            remove_any(&to)?;
            fs::rename(&from, &to).with_context(|| format!("put {part} back"))?;
        }
    }
    fsync_dir(data_dir).context("save that this node is what it was")?;
    Ok(true)
}

/// Returns how a node's run `ended`, but has a node that came by itself and could not join go on as what it was.
pub(super) fn or_go_back(data_dir: &Path, ended: anyhow::Result<Outcome>) -> anyhow::Result<Outcome> {
    let Err(error) = ended else { return ended };
    match go_back(data_dir, &error) {
        Ok(true) => {
            tracing::warn!(
                "{error:#}. This node stays as it was: left behind, with its database in place. It tries again in ten minutes"
            );
            Ok(Outcome::Again)
        }
        Ok(false) => Err(error),
        Err(hindered) => Err(hindered.context(error)),
    }
}

/// Returns whether the cluster may have taken this node all the same: only who joins once more gets to know.
fn may_be_taken(data_dir: &Path, error: &anyhow::Error) -> bool {
    match error.chain().find_map(|cause| cause.downcast_ref::<JoinError>()) {
        Some(
            JoinError::Refused(JoinRefusal::NotNow { .. }) | JoinError::BadGrant { .. } | JoinError::Unknown { .. },
        ) => true,
        Some(JoinError::Refused(_)) => false,
        // this try has reached nobody, but an earlier one may have
        Some(_) => times_asked(data_dir) > 1,
        None => times_asked(data_dir) > 0,
    }
}

/// Returns whether the node is what it was again. Where nobody knows whether it was taken, it tries again as it is.
fn go_back(data_dir: &Path, error: &anyhow::Error) -> anyhow::Result<bool> {
    let is_joining = !Identity::path(data_dir).exists() && former_self(data_dir).exists();
    if !is_joining || may_be_taken(data_dir, error) || !brings_data(data_dir)? {
        return Ok(false);
    }
    NotTaken::save(format!("{error:#}"), data_dir).context("save why this node was not taken")?;
    Begin::forget(data_dir)?;
    take_back(data_dir)
}

fn remove_any(path: &Path) -> anyhow::Result<()> {
    if path.is_dir() {
        remove(path)
    } else {
        remove_durably(path).map(drop).with_context(|| format!("remove {}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::begin::Failure;
    use crate::config::Secret;

    /// Lays out a node that has let go of what it was and asks to be taken.
    fn joining(data_dir: &Path, keeps_data: bool) {
        let former = former_self(data_dir);
        fs::create_dir_all(former.join("raft")).unwrap();
        for (folder, text) in [(former.as_path(), "old"), (data_dir, "new")] {
            fs::write(folder.join("promises"), text).unwrap();
        }
        fs::write(former.join("identity.json"), "old").unwrap();
        let token = Secret::new("hasup1-secret");
        let order = RejoinOrder { targets: Vec::new(), token: token.clone(), aside: None, keeps_data };
        fs::write(RejoinOrder::path(&former), serde_json::to_vec(&order).unwrap()).unwrap();
        Begin::Join { targets: Vec::new(), token, options: Default::default() }.save(data_dir, None).unwrap();
    }

    #[test]
    fn who_died_while_it_let_go_of_what_it_was_is_still_a_member() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path();
        assert!(!crate::app::is_member(data_dir));
        joining(data_dir, true);
        Begin::forget(data_dir).unwrap();
        fs::rename(RejoinOrder::path(&former_self(data_dir)), RejoinOrder::path(data_dir)).unwrap();
        assert!(crate::app::is_member(data_dir));
    }

    #[test]
    fn who_may_have_been_taken_asks_again_also_after_a_restart() {
        let not_now = anyhow::Error::new(JoinError::Refused(JoinRefusal::NotNow { because: "no leader".to_owned() }));
        let of_a_port = anyhow::anyhow!("the peer port is taken");
        for (times, error, goes_back) in [(1, &not_now, false), (0, &of_a_port, true), (1, &of_a_port, false)] {
            let folder = tempfile::tempdir().unwrap();
            let data_dir = folder.path();
            joining(data_dir, true);
            (0..times).for_each(|_| note_asking(data_dir).unwrap());
            assert_eq!(go_back(data_dir, error).unwrap(), goes_back, "{error:#}");
            Failure::note(data_dir, error).unwrap();
            assert_eq!(Begin::load(data_dir).unwrap() == Begin::Run, goes_back, "{error:#}");
        }
    }

    #[test]
    fn who_brings_its_database_and_is_not_taken_is_what_it_was() {
        let refused = anyhow::Error::new(JoinError::Refused(JoinRefusal::WrongToken));
        let unknown =
            anyhow::Error::new(JoinError::Unknown { target: "a".to_owned(), because: "it is silent".to_owned() });
        for (keeps_data, error, goes_back) in
            [(true, &refused, true), (true, &unknown, false), (false, &refused, false)]
        {
            let folder = tempfile::tempdir().unwrap();
            let data_dir = folder.path();
            joining(data_dir, keeps_data);
            assert_eq!(go_back(data_dir, error).unwrap(), goes_back, "{error:#}");
            let promises = fs::read_to_string(data_dir.join("promises")).unwrap();
            let is_itself = data_dir.join("identity.json").exists() && data_dir.join("raft").exists();
            assert_eq!((promises.as_str(), is_itself), if goes_back { ("old", true) } else { ("new", false) });
            assert_eq!(Begin::load(data_dir).unwrap() == Begin::Run, goes_back);
            assert!(!go_back(data_dir, error).unwrap(), "once is enough");
        }
    }
}
