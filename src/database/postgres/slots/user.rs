//! Mirrors user-created replication slots, such as those of backup tools, from the active node to the standbys, so that
//! their consumers can continue after a failover.
//!
//! | slot on a standby | treatment |
//! |---|---|
//! | also exists on the active node | retains WAL from the same position, never from a later one |
//! | gone from the active node, or this node lacks some of its WAL | dropped |
//! | created on the standby by a user, or in use there | left alone |
//! | synchronized by PostgreSQL, as logical slots are from version 17 on | left alone |
//! | any other logical slot | dropped: it is unusable there and would block PostgreSQL's synchronization |
//!
//! As for hasup's own [`slots`](crate::slots), retention is bounded by `max_slot_wal_keep_size` and by free
//! disk space. Slot ownership is recorded in a file next to PostgreSQL's configuration, so it survives daemon restarts
//! and rebuilds.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use hasup_base::types::{Lsn, NodeId};
use serde::{Deserialize, Serialize};

use super::{conflict_detection, restart_lsn, streaming_slot_owner};
use crate::control::Postgres;
use crate::layout::{PostgresLayout, list_dir, read_optional};
use crate::wal::position::parse_segment_name;
use crate::{PgError, layout, versions};

/// The number of slots that mirroring leaves free on a standby, for hasup's own slots after a promotion.
const RESERVED_SLOTS: usize = 16;

/// A replication slot that a user or tool created, as opposed to one of hasup's own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSlot {
    pub name: String,
    /// The slot's `restart_lsn`, or `None` if it has not been used yet.
    pub keeps_from: Option<Lsn>,
    /// Whether PostgreSQL has invalidated the slot because it retained too much WAL.
    pub is_lost: bool,
    /// Whether a consumer is currently streaming from the slot.
    pub is_used: bool,
    /// The logical replication properties, or `None` for a physical slot.
    pub logical: Option<LogicalSlotState>,
}

impl UserSlot {
    /// Returns whether this is a synchronized logical slot that a consumer can use after a promotion.
    pub fn is_complete_copy(&self) -> bool {
        !self.is_lost && self.logical.is_some_and(|logical| logical.is_copied && logical.is_ready)
    }

    fn is_copied(&self) -> bool {
        self.logical.is_some_and(|logical| logical.is_copied)
    }
}

/// The failover and synchronization state of a logical replication slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogicalSlotState {
    /// Whether the slot has the `failover` flag, so that standbys should synchronize it.
    pub fails_over: bool,
    /// Whether PostgreSQL has ever synchronized the slot from the active node.
    pub is_copied: bool,
    /// Whether the synchronized slot is persistent and so survives a promotion.
    pub is_ready: bool,
}

/// The user slots of the local PostgreSQL server, with the WAL positions needed to reconcile them.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct LocalUserSlots {
    /// Whether the server is a standby.
    pub in_recovery: bool,
    /// A standby's replay position.
    replayed: Option<Lsn>,
    /// The redo position of the latest checkpoint. WAL from there on is always retained.
    checkpoint: Option<Lsn>,
    /// The WAL segment size.
    pub segment_bytes: u64,
    /// Whether `wal_level` is `logical`.
    pub is_logical: bool,
    /// Whether `effective_wal_level` is `logical`. Always false in versions that lack the setting.
    #[serde(default)]
    is_decoding: bool,
    pub slots: Vec<UserSlot>,
    /// The names of hasup's own slots from which standbys stream.
    streams: Vec<String>,
    /// The value of `max_replication_slots`.
    limit: usize,
}

impl LocalUserSlots {
    /// Returns the members that have their own streaming slot on this server.
    pub fn streams(&self) -> BTreeSet<NodeId> {
        self.streams.iter().filter_map(|name| streaming_slot_owner(name)).collect()
    }

    /// Returns whether this server, of version `major`, must take part in the synchronization of logical slots. `active`
    /// lists the active node's slots, and `was_needed` is the previous result.
    ///
    /// With decoding on demand, only a persistent slot starts the synchronization. A temporary slot, as of `REPACK
    /// (CONCURRENTLY)`, also enables decoding, but does not justify reconnecting every standby. The synchronization
    /// ends only with the decoding, as a standby would otherwise retain WAL for its copy of a dropped slot.
    pub fn needs_logical_sync(&self, major: u32, active: &[UserSlot], was_needed: bool) -> bool {
        let has_logical_slot = active.iter().any(|slot| slot.logical.is_some() && !slot.is_lost);
        let is_demanded = has_logical_slot || (was_needed && self.is_decoding);
        (self.is_logical && versions::SLOT_SYNC.contains(major))
            || (is_demanded && versions::ON_DEMAND_DECODING.contains(major))
    }

    /// Returns whether PostgreSQL has invalidated a slot that it once synchronized to this server.
    pub fn has_lost_copy(&self) -> bool {
        self.slots.iter().any(|slot| slot.is_lost && slot.is_copied())
    }
}

/// The query that lists the user slots as JSON. It omits a logical slot that is still being created, which lasts until
/// older transactions end: such a slot has no confirmed position and disappears if its session is interrupted.
const USER_SLOTS_QUERY: &str = "\
select json_build_object('in_recovery', pg_is_in_recovery(), 'replayed', pg_last_wal_replay_lsn(),
  'checkpoint', (select redo_lsn from pg_control_checkpoint()),
  'limit', current_setting('max_replication_slots')::int,
  'segment_bytes', pg_size_bytes(current_setting('wal_segment_size')), 'is_logical', current_setting('wal_level') = 'logical',
  'is_decoding', coalesce(current_setting('effective_wal_level', true) = 'logical', false),
  'slots', (select coalesce(json_agg(json_build_object('name', slot_name, 'keeps_from', restart_lsn,
      'is_lost', coalesce(wal_status = 'lost', false) or coalesce(all_of ->> 'invalidation_reason', '') <> ''
        or coalesce((all_of ->> 'conflicting')::boolean, false),
      'is_used', active,
      'logical', case when slot_type = 'logical' then json_build_object(
        'fails_over', coalesce((all_of ->> 'failover')::boolean, false),
        'is_copied', coalesce((all_of ->> 'synced')::boolean, false), 'is_ready', not temporary) end) order by slot_name), '[]')
    from (select slot.*, to_jsonb(slot) as all_of from pg_replication_slots slot) slots
    where (not temporary and (slot_type = 'physical' or confirmed_flush_lsn is not null) or (all_of ->> 'synced')::boolean)
      and slot_name !~ '^hasup_([ns][0-9]+|archive)$'),
  'streams', (select coalesce(json_agg(slot_name), '[]') from pg_replication_slots where slot_name ~ '^hasup_s[0-9]+$'))";

/// The persisted record of which user slots on this node are cluster-wide and which are local.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SlotOwnership {
    /// Whether this node was active at the last check.
    was_active: bool,
    /// The cluster-wide slots, which every node mirrors from the active node.
    shared: BTreeSet<String>,
    /// The slots local to this machine, each with whether a cluster-wide slot has the same name.
    local: BTreeMap<String, bool>,
}

impl SlotOwnership {
    /// Updates slot ownership from the slots of this node while it is active. A local slot named like a cluster-wide
    /// one becomes cluster-wide, since that slot's consumers now connect to it.
    fn update_as_active(&mut self, here: &[UserSlot]) {
        self.local.retain(|name, is_shared| !*is_shared && contains_slot(here, name));
        self.shared = here.iter().map(|slot| slot.name.clone()).filter(|name| !self.local.contains_key(name)).collect();
        self.was_active = true;
    }

    /// Updates slot ownership from the slots of this standby and those of the active node.
    fn update_as_standby(&mut self, here: &[UserSlot], active: &[UserSlot]) {
        for slot in here {
            let is_known = self.was_active || self.shared.contains(&slot.name) || slot.is_copied();
            if (slot.is_used && !slot.is_copied()) || !is_known {
                self.shared.remove(&slot.name);
                self.local.insert(slot.name.clone(), false);
            } else if !self.local.contains_key(&slot.name) {
                self.shared.insert(slot.name.clone());
            }
        }
        self.shared.retain(|name| contains_slot(here, name));
        self.local.retain(|name, _| contains_slot(here, name));
        self.local.iter_mut().for_each(|(name, is_shared)| *is_shared = contains_slot(active, name));
        self.was_active = false;
    }
}

fn contains_slot(slots: &[UserSlot], name: &str) -> bool {
    slots.iter().any(|slot| slot.name == name)
}

/// A change to one replication slot on a standby.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SlotChange {
    Create(String, Option<Lsn>),
    /// Moves the slot forward with `pg_replication_slot_advance`.
    Advance(String, Lsn),
    /// Moves the slot to an arbitrary position, including backwards.
    Reposition(String, Lsn),
    Drop(String),
}

/// The changes that bring a standby's user slots in line with the active node's.
#[derive(Debug, PartialEq, Eq, Default)]
struct SlotSyncPlan {
    changes: Vec<SlotChange>,
    /// The active node's slots that this standby cannot mirror.
    lacking: BTreeSet<String>,
    /// The logical slots that have not been synchronized to this standby yet.
    logical_lacking: BTreeSet<String>,
}

/// Plans the changes that make this standby's cluster-wide slots match those of the `active` node, with no slot
/// retaining more than `room` bytes. `holds` returns whether this node has all WAL from a given position on.
fn plan_slot_changes(
    owners: &SlotOwnership,
    here: &LocalUserSlots,
    active: &[UserSlot],
    holds: impl Fn(Lsn) -> bool,
    room: u64,
) -> SlotSyncPlan {
    let fits =
        |from: Lsn| holds(from) && here.checkpoint.is_none_or(|checkpoint| checkpoint.0.saturating_sub(from.0) <= room);
    // A consumer may be ahead of this node's WAL.
    let place = |slot: &UserSlot| slot.keeps_from.map(|from| here.replayed.map_or(from, |end| end.min(from)));
    let wanted: BTreeMap<&str, Option<Lsn>> = active
        .iter()
        .filter(|slot| !slot.is_lost && slot.logical.is_none())
        .map(|slot| (slot.name.as_str(), place(slot)))
        .collect();
    let has_copy = |name: &str| here.slots.iter().any(|slot| slot.name == name && slot.is_complete_copy());
    let logical = active.iter().filter(|slot| !slot.is_lost && slot.logical.is_some());
    let mut work = SlotSyncPlan {
        logical_lacking: logical.filter(|slot| !has_copy(&slot.name)).map(|slot| slot.name.clone()).collect(),
        ..SlotSyncPlan::default()
    };
    for slot in here.slots.iter().filter(|slot| owners.shared.contains(&slot.name)) {
        let name = || slot.name.clone();
        if slot.logical.is_some() {
            work.changes.extend((!slot.is_copied()).then(|| SlotChange::Drop(name())));
            continue;
        }
        let found = wanted.get(slot.name.as_str()).filter(|from| from.is_none_or(&fits));
        match (found, slot.keeps_from) {
            (Some(Some(to)), Some(from)) if from < *to && !slot.is_lost => {
                work.changes.push(SlotChange::Advance(name(), *to))
            }
            (Some(Some(to)), from) if !slot.is_lost => {
                work.changes.extend((from != Some(*to)).then(|| SlotChange::Reposition(name(), *to)));
            }
            (Some(None), None) if !slot.is_lost => {}
            // The next check recreates the slot if possible.
            _ => {
                work.lacking.extend(wanted.contains_key(slot.name.as_str()).then(name));
                work.changes.push(SlotChange::Drop(name()));
            }
        }
    }
    let mut count = here.slots.len();
    for (name, from) in wanted.iter().filter(|(name, _)| !contains_slot(&here.slots, name)) {
        if from.is_none_or(&fits) && count + RESERVED_SLOTS < here.limit {
            count += 1;
            work.changes.push(SlotChange::Create((*name).to_owned(), *from));
        } else {
            work.lacking.insert((*name).to_owned());
        }
    }
    work
}

/// Returns whether `name` is a valid PostgreSQL replication slot name.
fn is_valid_slot_name(name: &str) -> bool {
    (1..64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
}

/// Returns the user-created replication slots of this server.
///
/// # Errors
/// Fails if PostgreSQL does not respond.
pub async fn list(postgres: &Postgres, limit: Duration) -> Result<LocalUserSlots, PgError> {
    let what = "list the replication slots of users";
    let text = postgres
        .with_persistent_session(limit, async |session, limit| session.value(what, USER_SLOTS_QUERY, limit).await)
        .await?;
    let mut here: LocalUserSlots =
        serde_json::from_str(&text).map_err(|error| PgError::UnexpectedResult { what, detail: error.to_string() })?;
    here.slots.retain(|slot| !conflict_detection::is_reserved_name(&slot.name, postgres.programs().major));
    Ok(here)
}

/// On the active node, records the slots in `here` as cluster-wide, except for local ones, and returns them.
///
/// # Errors
/// Fails if the ownership file cannot be written.
pub fn share(layout: &PostgresLayout, here: &LocalUserSlots) -> Result<Vec<UserSlot>, PgError> {
    let mut owners = read_slot_ownership(layout)?;
    owners.update_as_active(&here.slots);
    write_slot_ownership(layout, &owners)?;
    Ok(here.slots.iter().filter(|slot| owners.shared.contains(&slot.name)).cloned().collect())
}

/// Reconciles this standby's slots, `here`, with those of the `active` node from which it streams. Idempotent.
///
/// Returns the names of the slots that cannot be mirrored, and of the logical slots that are not synchronized yet.
///
/// # Errors
/// Fails if PostgreSQL does not respond or refuses a change. The other changes are still applied.
pub async fn mirror(
    postgres: &Postgres,
    here: &LocalUserSlots,
    active: &[UserSlot],
    limit: Duration,
) -> Result<[BTreeSet<String>; 2], PgError> {
    let mut owners = read_slot_ownership(postgres.layout())?;
    owners.update_as_standby(&here.slots, active);
    let active: Vec<UserSlot> = active.iter().filter(|slot| is_valid_slot_name(&slot.name)).cloned().collect();
    let files =
        if active.is_empty() { BTreeSet::new() } else { wal_segment_numbers(postgres.layout(), here.segment_bytes)? };
    let segment = |lsn: Lsn| lsn.0 / here.segment_bytes.max(1);
    let end = here.replayed.unwrap_or_default();
    let holds = |from: Lsn| (segment(from)..segment(end)).all(|number| files.contains(&number));
    // If the free space is unknown, drop no slot because of it.
    let free = layout::free_bytes(&postgres.layout().wal_dir()).unwrap_or(u64::MAX);
    let room = free.max(u64::from(postgres.settings().wal_keep_mib) << 20);
    let SlotSyncPlan { changes, lacking, logical_lacking } = plan_slot_changes(&owners, here, &active, holds, room);
    let made =
        changes.iter().filter_map(|change| if let SlotChange::Create(name, _) = change { Some(name) } else { None });
    owners.shared.extend(made.cloned());
    // Record ownership first: a slot not known to be cluster-wide would never be dropped.
    write_slot_ownership(postgres.layout(), &owners)?;
    let mut first = Ok([lacking, logical_lacking]);
    for change in changes {
        if let Err(error) = apply_change(postgres, &change, end, limit).await {
            first = first.and_then(|_| Err(error));
        }
    }
    first
}

async fn apply_change(postgres: &Postgres, change: &SlotChange, end: Lsn, limit: Duration) -> Result<(), PgError> {
    match change {
        SlotChange::Create(name, from) => {
            let sql = format!("select pg_create_physical_replication_slot('{name}', {})", from.is_some());
            postgres.run_sql("create a replication slot", &sql, limit).await?;
            tracing::info!(slot = name, "a replication slot of the active node is kept here, too");
            match from {
                Some(from) => restart_lsn::set(postgres, name, *from, end, limit).await,
                None => Ok(()),
            }
        }
        SlotChange::Advance(name, to) => {
            let sql = format!("select pg_replication_slot_advance('{name}', '{to}')");
            postgres.run_sql("advance a replication slot", &sql, limit).await.map(drop)
        }
        SlotChange::Reposition(name, to) => restart_lsn::set(postgres, name, *to, end, limit).await,
        SlotChange::Drop(name) => {
            // This node may have been promoted in the meantime.
            let sql = format!(
                "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = '{name}' and not active \
                 and pg_is_in_recovery()"
            );
            postgres.run_sql("drop a replication slot", &sql, limit).await?;
            tracing::info!(slot = name, "a replication slot is no longer kept here");
            Ok(())
        }
    }
}

/// Returns the numbers of the WAL segments on this node.
fn wal_segment_numbers(layout: &PostgresLayout, segment_bytes: u64) -> Result<BTreeSet<u64>, PgError> {
    let folder = layout.wal_dir();
    let entries = list_dir(&folder)?.into_iter();
    Ok(entries.filter_map(|entry| Some(parse_segment_name(entry.file_name().to_str()?, segment_bytes)?.1)).collect())
}

fn slot_ownership_path(layout: &PostgresLayout) -> PathBuf {
    layout.config_dir().join("user-slots.json")
}

/// Reads the ownership of the slots. If the file is damaged, none counts as a mirror, so none is dropped as one.
fn read_slot_ownership(layout: &PostgresLayout) -> Result<SlotOwnership, PgError> {
    let bytes = read_optional(&slot_ownership_path(layout))?.unwrap_or_default();
    Ok(serde_json::from_slice(&bytes).unwrap_or_default())
}

fn write_slot_ownership(layout: &PostgresLayout, owners: &SlotOwnership) -> Result<(), PgError> {
    let text = serde_json::to_string(owners).map_err(|error| PgError::UnexpectedResult {
        what: "record the ownership of replication slots",
        detail: error.to_string(),
    })?;
    layout.write_if_changed(&slot_ownership_path(layout), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str, from: Option<u64>) -> UserSlot {
        UserSlot { name: name.to_owned(), keeps_from: from.map(Lsn), is_lost: false, is_used: false, logical: None }
    }

    fn shared_and_local_names(owners: &SlotOwnership) -> (Vec<&str>, Vec<&str>) {
        (owners.shared.iter().map(String::as_str).collect(), owners.local.keys().map(String::as_str).collect())
    }

    #[test]
    fn slot_created_on_a_standby_stays_local() {
        let mut owners = SlotOwnership::default();
        owners.update_as_standby(&[slot("theirs", None)], &[]);
        assert_eq!(shared_and_local_names(&owners), (vec![], vec!["theirs"]));
        // After promotion, new slots are cluster-wide.
        owners.update_as_active(&[slot("barman", None), slot("theirs", None)]);
        assert_eq!(shared_and_local_names(&owners), (vec!["barman"], vec!["theirs"]));
        // After demotion, so are the slots created since the last check.
        let late = [slot("barman", None), slot("late", None), slot("theirs", None)];
        owners.update_as_standby(&late, &[slot("barman", None), slot("theirs", None)]);
        assert_eq!(shared_and_local_names(&owners), (vec!["barman", "late"], vec!["theirs"]));
        let in_use = UserSlot { is_used: true, ..slot("barman", None) };
        owners.update_as_standby(&[in_use, slot("new", None), slot("theirs", None)], &[slot("theirs", None)]);
        assert_eq!(
            shared_and_local_names(&owners),
            (vec![], vec!["barman", "new", "theirs"]),
            "a slot in use on the standby becomes local"
        );
        owners.update_as_active(&[slot("new", None), slot("theirs", None)]);
        assert_eq!(
            shared_and_local_names(&owners),
            (vec!["theirs"], vec!["new"]),
            "the cluster's consumers use this slot from now on"
        );
    }

    #[test]
    fn standby_slot_matches_the_active_position_or_is_dropped() {
        let here = |slots: &[UserSlot]| LocalUserSlots {
            in_recovery: true,
            replayed: Some(Lsn(900)),
            checkpoint: Some(Lsn(800)),
            segment_bytes: 100,
            is_logical: false,
            is_decoding: false,
            slots: slots.to_vec(),
            streams: Vec::new(),
            limit: 32,
        };
        let owners = SlotOwnership {
            shared: ["ahead", "behind", "equal", "gone", "idle", "lost"].map(str::to_owned).into(),
            ..SlotOwnership::default()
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
        let found = plan_slot_changes(&owners, &here(&slots), &active, |from| from >= Lsn(300), 1000);
        let [ahead, behind] = [at("ahead", 600), at("behind", 900)];
        let dropped = |name: &str| SlotChange::Drop(name.to_owned());
        assert_eq!(
            found.changes,
            [
                SlotChange::Reposition(ahead.0, ahead.1),
                // The slot advances no further than the local replay position.
                SlotChange::Advance(behind.0, behind.1),
                dropped("gone"),
                dropped("lost"),
                SlotChange::Create("new".to_owned(), Some(Lsn(400))),
            ]
        );
        assert_eq!(found.lacking, ["lost", "older"].map(str::to_owned).into());

        let little = plan_slot_changes(&owners, &here(&[slot("equal", Some(500))]), &active[2..3], |_| true, 299);
        assert_eq!(little.changes, [dropped("equal")], "the slot would retain more WAL than there is space for");
        let given_up = plan_slot_changes(
            &owners,
            &here(&[slot("equal", Some(500))]),
            &[UserSlot { name: "equal".to_owned(), ..lost }],
            |_| true,
            999,
        );
        assert_eq!(given_up, SlotSyncPlan { changes: vec![dropped("equal")], ..SlotSyncPlan::default() });
    }

    #[test]
    fn standby_keeps_only_logical_slots_that_postgresql_synchronizes() {
        let logical = |name: &str, is_copied, is_ready| UserSlot {
            logical: Some(LogicalSlotState { fails_over: true, is_copied, is_ready }),
            ..slot(name, Some(500))
        };
        let here = LocalUserSlots {
            in_recovery: true,
            replayed: Some(Lsn(900)),
            checkpoint: Some(Lsn(800)),
            segment_bytes: 100,
            is_logical: true,
            is_decoding: true,
            slots: vec![
                logical("former", false, true),
                UserSlot { is_lost: true, ..logical("invalid", true, true) },
                UserSlot { is_used: true, ..logical("ready", true, true) },
                logical("soon", true, false),
            ],
            streams: Vec::new(),
            limit: 32,
        };
        let mut owners = SlotOwnership { was_active: true, ..SlotOwnership::default() };
        let active = ["former", "invalid", "none", "ready", "soon"].map(|name| logical(name, true, true));
        owners.update_as_standby(&here.slots, &active);
        let found = plan_slot_changes(&owners, &here, &active, |_| true, 1000);
        // PostgreSQL synchronizes that slot once the local one is dropped.
        assert_eq!(found.changes, [SlotChange::Drop("former".to_owned())]);
        assert_eq!(found.logical_lacking, ["former", "invalid", "none", "soon"].map(str::to_owned).into());
        assert_eq!(found.lacking, BTreeSet::new());
        assert!(here.has_lost_copy());
    }

    #[test]
    fn logical_sync_on_demand_starts_with_a_slot_and_ends_with_the_decoding() {
        let needs = |major, level: &str, active: &[UserSlot], was_needed| {
            let here = LocalUserSlots {
                in_recovery: true,
                replayed: None,
                checkpoint: None,
                segment_bytes: 100,
                is_logical: level == "logical",
                is_decoding: level == "on demand",
                slots: Vec::new(),
                streams: Vec::new(),
                limit: 32,
            };
            here.needs_logical_sync(major, active, was_needed)
        };
        let state = LogicalSlotState { fails_over: false, is_copied: false, is_ready: true };
        let valid = [UserSlot { logical: Some(state), ..slot("changes", Some(500)) }];
        let others = [UserSlot { is_lost: true, ..valid[0].clone() }, slot("barman", Some(500))];

        assert_eq!([16, 17, 19].map(|major| needs(major, "logical", &[], false)), [false, true, true]);
        assert_eq!([18, 19].map(|major| needs(major, "replica", &valid, false)), [false, true]);
        assert!(!needs(19, "on demand", &others, false), "only a temporary slot has enabled decoding");
        assert!(needs(19, "on demand", &[], true), "the copy of a dropped slot may still be valid");
        assert!(!needs(19, "replica", &others, true));
    }

    #[test]
    fn slot_name_validation_matches_postgresql() {
        assert!(is_valid_slot_name("barman_1"));
        for other in ["", "a'b", "A", &"x".repeat(64)] {
            assert!(!is_valid_slot_name(other), "{other}");
        }
    }
}
