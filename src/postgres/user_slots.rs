//! Replication slots that users have made on the active node, as tools for backups do. Standbys have them, too, so that a receiver goes on when
//! another node becomes active.
//!
//! | a slot on a standby | what becomes of it |
//! |---|---|
//! | the active node has it, too | it keeps log from the same place on, never from a later one |
//! | the active node has it no more, or this node lacks some of the log | it is dropped |
//! | a user made it there, or streams through it there | it is left alone |
//! | PostgreSQL itself copies it, as it does with logical ones from version 17 on | it is left alone |
//! | another logical one | it is dropped: nobody can use it there, and it would keep PostgreSQL from copying |
//!
//! What such a slot keeps is bounded as it is for hasup's own [`slots`](super::slots): by `max_slot_wal_keep_size`, and by what is free on the
//! disk. Which of them are whose is in a file beside PostgreSQL's settings: it outlives the daemon, and the data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::control::Postgres;
use super::position::parse_segment;
use super::slots::node_of_stream;
use super::{PgError, file_error, layout};
use crate::types::{Lsn, NodeId};

/// How many of them a standby keeps: hasup's own slots need room beside them.
const SLOTS_MAX: usize = 16;

/// A slot that is not hasup's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSlot {
    /// Its name.
    pub name: String,
    /// From where on it keeps log; absent where nobody has streamed through it yet.
    pub keeps_from: Option<Lsn>,
    /// Whether PostgreSQL has given it up: it kept too much.
    pub is_lost: bool,
    /// Whether somebody streams through it now.
    pub is_used: bool,
    /// What only a slot for logical replication has.
    pub logical: Option<Logical>,
}

impl UserSlot {
    fn is_copied(&self) -> bool {
        self.logical.is_some_and(|logical| logical.is_copied)
    }
}

/// What a slot for logical replication has beside others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logical {
    /// Whether standbys are to have it, too.
    pub fails_over: bool,
    /// Whether PostgreSQL has copied it from the active node, at some time.
    pub is_copied: bool,
    /// Whether that has come so far that it outlives a promotion.
    pub is_ready: bool,
}

/// What a server says of the slots of users.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct SlotsHere {
    /// Whether it is a standby.
    pub in_recovery: bool,
    /// How far a standby has replayed.
    replayed: Option<Lsn>,
    /// Where its newest checkpoint begins: log from there on is kept in any case.
    checkpoint: Option<Lsn>,
    /// How long its log files are.
    pub segment_bytes: u64,
    /// Whether its log carries what logical replication needs.
    pub is_logical: bool,
    /// The slots.
    pub slots: Vec<UserSlot>,
    /// hasup's own ones that standbys stream through.
    streams: Vec<String>,
}

impl SlotsHere {
    /// Returns the members that can stream from here through a slot of their own.
    pub fn streams(&self) -> BTreeSet<NodeId> {
        self.streams.iter().filter_map(|name| node_of_stream(name)).collect()
    }
}

/// Leaves out a logical slot that is still being created, which lasts until older transactions end: it has no confirmed position yet, and
/// disappears if its session is interrupted.
const LOOK: &str = "\
select json_build_object('in_recovery', pg_is_in_recovery(), 'replayed', pg_last_wal_replay_lsn(),
  'checkpoint', (select redo_lsn from pg_control_checkpoint()),
  'segment_bytes', pg_size_bytes(current_setting('wal_segment_size')), 'is_logical', current_setting('wal_level') = 'logical',
  'slots', (select coalesce(json_agg(json_build_object('name', slot_name, 'keeps_from', restart_lsn,
      'is_lost', coalesce(wal_status = 'lost', false) or coalesce(all_of ->> 'invalidation_reason', '') <> ''
        or coalesce((all_of ->> 'conflicting')::boolean, false),
      'is_used', active,
      'logical', case when slot_type = 'logical' then json_build_object(
        'fails_over', coalesce((all_of ->> 'failover')::boolean, false),
        'is_copied', coalesce((all_of ->> 'synced')::boolean, false), 'is_ready', not temporary) end) order by slot_name), '[]')
    from (select slot.*, to_jsonb(slot) as all_of from pg_replication_slots slot) slots
    where (not temporary and (slot_type = 'physical' or confirmed_flush_lsn is not null) or (all_of ->> 'synced')::boolean)
      and slot_name !~ '^hasup_[ns][0-9]+$'),
  'streams', (select coalesce(json_agg(slot_name), '[]') from pg_replication_slots where slot_name ~ '^hasup_s[0-9]+$'))";

/// Whose the slots on this node are.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
struct Owners {
    /// Whether this node was active at the last look.
    was_active: bool,
    /// The cluster's: they are on every node, as the active one has them.
    shared: BTreeSet<String>,
    /// This machine's alone, and whether the cluster has one of the same name.
    local: BTreeMap<String, bool>,
}

impl Owners {
    /// Takes in what is on this node, which is active. Who looked for one of the cluster's slots elsewhere finds that of the same name here.
    fn note_active(&mut self, here: &[UserSlot]) {
        self.local.retain(|name, is_shared| !*is_shared && has(here, name));
        self.shared = here.iter().map(|slot| slot.name.clone()).filter(|name| !self.local.contains_key(name)).collect();
        self.was_active = true;
    }

    /// Takes in what is on this node, a standby, and on the active one.
    fn note_standby(&mut self, here: &[UserSlot], active: &[UserSlot]) {
        for slot in here {
            let is_known = self.was_active || self.shared.contains(&slot.name) || slot.is_copied();
            if (slot.is_used && !slot.is_copied()) || !is_known {
                self.shared.remove(&slot.name);
                self.local.insert(slot.name.clone(), false);
            } else if !self.local.contains_key(&slot.name) {
                self.shared.insert(slot.name.clone());
            }
        }
        self.shared.retain(|name| has(here, name));
        self.local.retain(|name, _| has(here, name));
        self.local.iter_mut().for_each(|(name, is_shared)| *is_shared = has(active, name));
        self.was_active = false;
    }
}

fn has(slots: &[UserSlot], name: &str) -> bool {
    slots.iter().any(|slot| slot.name == name)
}

/// A change of one slot on a standby.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    Make(String, Option<Lsn>),
    /// Forward, which a function does.
    Advance(String, Lsn),
    /// To any place.
    Place(String, Lsn),
    Drop(String),
}

/// What is to be done on a standby.
#[derive(Debug, PartialEq, Eq, Default)]
struct Work {
    changes: Vec<Change>,
    /// The slots of the active node that cannot be here.
    lacking: BTreeSet<String>,
    /// Those for logical replication that are not here yet.
    logical_lacking: BTreeSet<String>,
}

/// Returns what makes the cluster's slots on this standby those of the `active` node; none keeps more than `room` bytes. `holds` tells
/// whether this node has all log from a place on.
fn work(owners: &Owners, here: &SlotsHere, active: &[UserSlot], holds: impl Fn(Lsn) -> bool, room: u64) -> Work {
    let fits =
        |from: Lsn| holds(from) && here.checkpoint.is_none_or(|checkpoint| checkpoint.0.saturating_sub(from.0) <= room);
    // a receiver may be ahead of what this node has
    let place = |slot: &UserSlot| slot.keeps_from.map(|from| here.replayed.map_or(from, |end| end.min(from)));
    let wanted: BTreeMap<&str, Option<Lsn>> = active
        .iter()
        .filter(|slot| !slot.is_lost && slot.logical.is_none())
        .map(|slot| (slot.name.as_str(), place(slot)))
        .collect();
    let has_copy = |name: &str| {
        here.slots
            .iter()
            .any(|slot| slot.name == name && slot.is_copied() && slot.logical.is_some_and(|logical| logical.is_ready))
    };
    let logical = active.iter().filter(|slot| !slot.is_lost && slot.logical.is_some());
    let mut work = Work {
        logical_lacking: logical.filter(|slot| !has_copy(&slot.name)).map(|slot| slot.name.clone()).collect(),
        ..Work::default()
    };
    for slot in here.slots.iter().filter(|slot| owners.shared.contains(&slot.name)) {
        let name = || slot.name.clone();
        if slot.logical.is_some() {
            work.changes.extend((!slot.is_copied()).then(|| Change::Drop(name())));
            continue;
        }
        let found = wanted.get(slot.name.as_str()).filter(|from| from.is_none_or(&fits));
        match (found, slot.keeps_from) {
            (Some(Some(to)), Some(from)) if from < *to && !slot.is_lost => {
                work.changes.push(Change::Advance(name(), *to))
            }
            (Some(Some(to)), from) if !slot.is_lost => {
                work.changes.extend((from != Some(*to)).then(|| Change::Place(name(), *to)));
            }
            (Some(None), None) if !slot.is_lost => {}
            // made anew at the next look, where it can be
            _ => {
                work.lacking.extend(wanted.contains_key(slot.name.as_str()).then(name));
                work.changes.push(Change::Drop(name()));
            }
        }
    }
    let mut count = here.slots.len();
    for (name, from) in wanted.iter().filter(|(name, _)| !has(&here.slots, name)) {
        if from.is_none_or(&fits) && count < SLOTS_MAX {
            count += 1;
            work.changes.push(Change::Make((*name).to_owned(), *from));
        } else {
            work.lacking.insert((*name).to_owned());
        }
    }
    work
}

/// Tells whether PostgreSQL takes this as the name of a slot.
fn is_slot_name(name: &str) -> bool {
    (1..64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
}

impl Postgres {
    /// Returns the slots of users on this server.
    ///
    /// # Errors
    /// PostgreSQL does not answer.
    pub async fn user_slots(&self, limit: Duration) -> Result<SlotsHere, PgError> {
        let what = "list the replication slots of users";
        let text = self.ask(limit, async |session, limit| session.value(what, LOOK, limit).await).await?;
        serde_json::from_str(&text).map_err(|error| PgError::Answer { what, detail: error.to_string() })
    }

    /// Notes on the active node that `here` are the cluster's slots, and returns them.
    ///
    /// # Errors
    /// That cannot be written.
    pub fn share_user_slots(&self, here: &SlotsHere) -> Result<Vec<UserSlot>, PgError> {
        let mut owners = self.owners();
        owners.note_active(&here.slots);
        self.write_owners(&owners)?;
        Ok(here.slots.iter().filter(|slot| owners.shared.contains(&slot.name)).cloned().collect())
    }

    /// Has this standby, which has `here`, keep the slots of the `active` node whose log it streams. Repeatable. Returns the names of those that it
    /// cannot keep, and of those for logical replication that it does not have yet.
    ///
    /// # Errors
    /// PostgreSQL does not answer, or refuses a change; the others are made.
    pub async fn follow_user_slots(
        &self,
        here: &SlotsHere,
        active: &[UserSlot],
        limit: Duration,
    ) -> Result<[BTreeSet<String>; 2], PgError> {
        let mut owners = self.owners();
        owners.note_standby(&here.slots, active);
        let active: Vec<UserSlot> = active.iter().filter(|slot| is_slot_name(&slot.name)).cloned().collect();
        let files = if active.is_empty() { BTreeSet::new() } else { self.log_files(here.segment_bytes)? };
        let segment = |lsn: Lsn| lsn.0 / here.segment_bytes.max(1);
        let end = here.replayed.unwrap_or_default();
        let holds = |from: Lsn| (segment(from)..segment(end)).all(|number| files.contains(&number));
        // a disk that cannot be looked at takes nothing from anybody
        let free = layout::free_bytes(&self.layout().wal_dir()).unwrap_or(u64::MAX);
        let room = free.max(u64::from(self.settings().wal_keep_mib) << 20);
        let Work { changes, lacking, logical_lacking } = work(&owners, here, &active, holds, room);
        let made =
            changes.iter().filter_map(|change| if let Change::Make(name, _) = change { Some(name) } else { None });
        owners.shared.extend(made.cloned());
        // first: one that nobody knew to be the cluster's would stay for ever
        self.write_owners(&owners)?;
        let mut first = Ok([lacking, logical_lacking]);
        for change in changes {
            if let Err(error) = self.change_user_slot(&change, end, limit).await {
                first = first.and_then(|_| Err(error));
            }
        }
        first
    }

    async fn change_user_slot(&self, change: &Change, end: Lsn, limit: Duration) -> Result<(), PgError> {
        match change {
            Change::Make(name, from) => {
                let sql = format!("select pg_create_physical_replication_slot('{name}', {})", from.is_some());
                self.run_sql("make a replication slot", &sql, limit).await?;
                tracing::info!(slot = name, "a replication slot of the active node is kept here, too");
                match from {
                    Some(from) => self.place_slot(name, *from, end, limit).await,
                    None => Ok(()),
                }
            }
            Change::Advance(name, to) => {
                let sql = format!("select pg_replication_slot_advance('{name}', '{to}')");
                self.run_sql("move a replication slot on", &sql, limit).await.map(drop)
            }
            Change::Place(name, to) => self.place_slot(name, *to, end, limit).await,
            Change::Drop(name) => {
                // it may have become the active node's own meanwhile
                let sql = format!(
                    "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = '{name}' and not active \
                     and pg_is_in_recovery()"
                );
                self.run_sql("drop a replication slot", &sql, limit).await?;
                tracing::info!(slot = name, "a replication slot is no longer kept here");
                Ok(())
            }
        }
    }

    /// Returns the numbers of the log files that are here.
    fn log_files(&self, segment_bytes: u64) -> Result<BTreeSet<u64>, PgError> {
        let folder = self.layout().wal_dir();
        let entries = fs::read_dir(&folder).map_err(file_error("list", &folder))?.flatten();
        Ok(entries.filter_map(|entry| Some(parse_segment(entry.file_name().to_str()?, segment_bytes)?.1)).collect())
    }

    fn owners_file(&self) -> PathBuf {
        self.layout().config_dir().join("user-slots.json")
    }

    fn owners(&self) -> Owners {
        let text = fs::read_to_string(self.owners_file()).unwrap_or_default();
        serde_json::from_str(&text).unwrap_or_default()
    }

    fn write_owners(&self, owners: &Owners) -> Result<(), PgError> {
        let text = serde_json::to_string(owners).map_err(|error| PgError::Answer {
            what: "note whose the replication slots are",
            detail: error.to_string(),
        })?;
        self.layout().write_changed(&self.owners_file(), text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str, from: Option<u64>) -> UserSlot {
        UserSlot { name: name.to_owned(), keeps_from: from.map(Lsn), is_lost: false, is_used: false, logical: None }
    }

    fn names(owners: &Owners) -> (Vec<&str>, Vec<&str>) {
        (owners.shared.iter().map(String::as_str).collect(), owners.local.keys().map(String::as_str).collect())
    }

    #[test]
    fn what_was_made_on_a_standby_is_its_users() {
        let mut owners = Owners::default();
        owners.note_standby(&[slot("theirs", None)], &[]);
        assert_eq!(names(&owners), (vec![], vec!["theirs"]));
        // it becomes active: what is made now is the cluster's
        owners.note_active(&[slot("barman", None), slot("theirs", None)]);
        assert_eq!(names(&owners), (vec!["barman"], vec!["theirs"]));
        // and a standby again: that includes what was made since the last look
        let late = [slot("barman", None), slot("late", None), slot("theirs", None)];
        owners.note_standby(&late, &[slot("barman", None), slot("theirs", None)]);
        assert_eq!(names(&owners), (vec!["barman", "late"], vec!["theirs"]));
        let in_use = UserSlot { is_used: true, ..slot("barman", None) };
        owners.note_standby(&[in_use, slot("new", None), slot("theirs", None)], &[slot("theirs", None)]);
        assert_eq!(names(&owners), (vec![], vec!["barman", "new", "theirs"]), "somebody streams through it here");
        owners.note_active(&[slot("new", None), slot("theirs", None)]);
        assert_eq!(names(&owners), (vec!["theirs"], vec!["new"]), "the cluster's receivers use it from now on");
    }

    #[test]
    fn a_standby_keeps_log_from_the_same_place_on_or_none() {
        let here = |slots: &[UserSlot]| SlotsHere {
            in_recovery: true,
            replayed: Some(Lsn(900)),
            checkpoint: Some(Lsn(800)),
            segment_bytes: 100,
            is_logical: false,
            slots: slots.to_vec(),
            streams: Vec::new(),
        };
        let owners = Owners {
            shared: ["ahead", "behind", "equal", "gone", "idle", "lost"].map(str::to_owned).into(),
            ..Owners::default()
        };
        let lost = UserSlot { is_lost: true, ..slot("lost", None) };
        let slots = [
            slot("ahead", Some(700)),
            slot("behind", Some(300)),
            slot("equal", Some(500)),
            slot("gone", Some(500)),
            slot("idle", None),
            lost.clone(),
            slot("theirs", Some(1)),
        ];
        let active = [
            slot("ahead", Some(600)),
            slot("behind", Some(950)),
            slot("equal", Some(500)),
            slot("idle", None),
            slot("lost", Some(600)),
            slot("new", Some(400)),
            slot("older", Some(299)),
            slot("theirs", Some(500)),
        ];
        let at = |name: &str, lsn| (name.to_owned(), Lsn(lsn));
        let found = work(&owners, &here(&slots), &active, |from| from >= Lsn(300), 1000);
        let [ahead, behind] = [at("ahead", 600), at("behind", 900)];
        let dropped = |name: &str| Change::Drop(name.to_owned());
        assert_eq!(
            found.changes,
            [
                Change::Place(ahead.0, ahead.1),
                // no further than to what is here
                Change::Advance(behind.0, behind.1),
                dropped("gone"),
                dropped("lost"),
                Change::Make("new".to_owned(), Some(Lsn(400))),
            ]
        );
        assert_eq!(found.lacking, ["lost", "older"].map(str::to_owned).into());

        let little = work(&owners, &here(&[slot("equal", Some(500))]), &active[2..3], |_| true, 299);
        assert_eq!(little.changes, [dropped("equal")], "it keeps more than is left");
        let given_up = work(
            &owners,
            &here(&[slot("equal", Some(500))]),
            &[UserSlot { name: "equal".to_owned(), ..lost }],
            |_| true,
            999,
        );
        assert_eq!(given_up, Work { changes: vec![dropped("equal")], ..Work::default() });
    }

    #[test]
    fn of_logical_slots_a_standby_has_what_postgresql_copies() {
        let logical = |name: &str, is_copied, is_ready| UserSlot {
            logical: Some(Logical { fails_over: true, is_copied, is_ready }),
            ..slot(name, Some(500))
        };
        let here = SlotsHere {
            in_recovery: true,
            replayed: Some(Lsn(900)),
            checkpoint: Some(Lsn(800)),
            segment_bytes: 100,
            is_logical: true,
            slots: vec![
                logical("former", false, true),
                UserSlot { is_used: true, ..logical("ready", true, true) },
                logical("soon", true, false),
            ],
            streams: Vec::new(),
        };
        let mut owners = Owners { was_active: true, ..Owners::default() };
        let active = ["former", "none", "ready", "soon"].map(|name| logical(name, true, true));
        owners.note_standby(&here.slots, &active);
        let found = work(&owners, &here, &active, |_| true, 1000);
        // PostgreSQL copies that one once its own is gone
        assert_eq!(found.changes, [Change::Drop("former".to_owned())]);
        assert_eq!(found.logical_lacking, ["former", "none", "soon"].map(str::to_owned).into());
        assert_eq!(found.lacking, BTreeSet::new());
    }

    #[test]
    fn names_are_those_that_postgresql_takes() {
        assert!(is_slot_name("barman_1"));
        for other in ["", "a'b", "A", &"x".repeat(64)] {
            assert!(!is_slot_name(other), "{other}");
        }
    }
}
