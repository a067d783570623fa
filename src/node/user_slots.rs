//! Replication slots of users, like those of backup tools, on all nodes: standbys ask the active node for them, and have their PostgreSQL keep them,
//! too ([`crate::postgres::user_slots`]). Where a receiver cannot go on all the same, every node tells what to do.
//!
//! Those for logical replication are copied by PostgreSQL itself, from version 17 on ([`crate::postgres::logical`]). What that needs is made ready
//! here and in [`slots`](super::slots).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::Shared;
use super::act::{SHORT, chain};
use super::names::name_of;
use crate::codec;
use crate::ha::record::{AssignmentReason, ResignReason};
use crate::peer::{PeerRequest, PeerResponse};
use crate::postgres::left_slots::LeftSlot;
use crate::postgres::log::Refused;
use crate::postgres::position::segment_name;
use crate::postgres::user_slots::{SlotsHere, UserSlot};
use crate::postgres::{PgError, PostgresFacts};
use crate::sys::clock::boot_now;
use crate::sys::rest::rest;
use crate::tables::State;
use crate::tls::config::MemberProtocol;
use crate::types::{BootTime, NodeId, WalPosition};

/// How often slots are looked after. Ahead of a switchover, standbys look once more.
const EVERY: Duration = Duration::from_secs(3);
/// The first release that answers.
const TELLS: [u32; 3] = [0, 9, 0];
/// A standby that has just come back lacks copies of logical slots for as long as a consumer takes to confirm something.
const COPYING: Duration = Duration::from_secs(60);
/// How long the former active node may take to tell its slots: clients wait meanwhile.
const LEFT_LIMIT: Duration = Duration::from_millis(300);
/// How long what is done for consumers may hold up a switchover, on either node.
const CONSUMERS_LIMIT: Duration = Duration::from_secs(1);
/// How long a switchover waits for that.
const COPIES_LIMIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
/// How long a standby's word counts.
const HEARD: Duration = Duration::from_secs(15);
/// How long a missing slot is reported, unless a slot of its name is created.
const LACKING_TOLD: Duration = Duration::from_secs(24 * 3600);

/// What is known of the slots of users.
#[derive(Debug, Default)]
pub(super) struct UserSlots {
    /// Held while slots are changed here.
    work: tokio::sync::Mutex<()>,
    /// Held while it is written whose they are, as each standby asks the active node.
    sharing: Mutex<()>,
    /// What the active node says is wrong with its own ones.
    told: Mutex<Vec<String>>,
    /// Those of the active node that this one could not have as a standby, when that was, and whether they are for logical replication.
    lacking: Mutex<BTreeMap<String, (BootTime, bool)>>,
    /// The logical slots that standbys say they lack: since when, and when they last said so.
    lacking_on: Mutex<BTreeMap<(NodeId, String), (BootTime, BootTime)>>,
    /// The logical slots whose consumers had everything when PostgreSQL last stopped here as the active node's.
    left: Mutex<Vec<LeftSlot>>,
    /// Whether clients are held back until such slots are made here.
    holds_clients: AtomicBool,
    /// The logical slots whose consumers were cut off once, so that the slots can be changed.
    interrupted: Mutex<BTreeSet<String>>,
    /// Whether PostgreSQL here copies logical slots, or would as a standby.
    copies: AtomicBool,
    /// Whether the active node has a slot that this standby can stream through.
    has_stream: AtomicBool,
}

impl UserSlots {
    /// Returns what a person has to do about them.
    pub(super) fn told(&self) -> Vec<String> {
        self.told.lock().clone()
    }

    /// Returns whether this standby is to stream through a slot of its own, as copies of logical slots need.
    pub(super) fn streams_through_slot(&self) -> bool {
        self.copies.load(Ordering::Relaxed) && self.has_stream.load(Ordering::Relaxed)
    }

    /// Notes which logical slots the standby `node` lacks.
    pub(super) fn note_lacking(&self, node: NodeId, names: Vec<String>) {
        let (now, mut known) = (boot_now(), self.lacking_on.lock());
        known.retain(|(of, name), _| *of != node || names.contains(name));
        for name in names {
            known.entry((node, name)).or_insert((now, now)).1 = now;
        }
    }

    /// Returns the logical slots that standbys lack, and since when.
    fn lacking_on(&self) -> Vec<(NodeId, String, BootTime)> {
        let (now, mut known) = (boot_now(), self.lacking_on.lock());
        known.retain(|_, (_, said_at)| now.since(*said_at) < HEARD);
        known.iter().map(|((node, name), (since, _))| (*node, name.clone(), *since)).collect()
    }

    /// Returns the logical slots whose consumers had everything when PostgreSQL last stopped here as the active node's.
    pub(super) fn left(&self) -> Vec<LeftSlot> {
        self.left.lock().clone()
    }

    /// Records that the logical slot `name` of the former active node is missing here.
    fn note_lost(&self, name: String) {
        self.lacking.lock().insert(name, (boot_now(), true));
    }

    fn own_lacking(&self) -> Vec<String> {
        let lacking = self.lacking.lock();
        lacking.iter().filter(|(_, (_, is_logical))| *is_logical).map(|(name, _)| name.clone()).collect()
    }
}

/// What the active node tells of its slots.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OfActive {
    pub(super) slots: Vec<UserSlot>,
    told: Vec<String>,
    /// The standbys that can stream from there through a slot of their own, where logical slots are copied.
    streams: BTreeSet<NodeId>,
}

/// Looks after the slots again and again. Ends with the node.
pub(super) async fn keep(shared: Arc<Shared>) {
    loop {
        rest(EVERY).await;
        shared.take_user_slots().await;
    }
}

impl Shared {
    /// Has this standby keep the slots of users as the active node has them; on that one, looks what is wrong with them.
    pub(super) async fn take_user_slots(&self) {
        let _alone = self.user_slots.work.lock().await;
        if let Err(error) = self.try_to_take_user_slots().await {
            tracing::debug!(error, "could not look after the replication slots of users, retrying");
        }
    }

    async fn try_to_take_user_slots(&self) -> Result<(), String> {
        let observation = self.postgres.last_observation();
        let PostgresFacts::Live(live) = &observation.facts else { return Ok(()) };
        if !self.user_slots.holds_clients.load(Ordering::Relaxed) {
            self.drop_unverified_slots().await;
        }
        if !live.in_recovery {
            // a daemon that died amid a promotion cannot have done it
            if !self.user_slots.holds_clients.load(Ordering::Relaxed) {
                self.let_clients_write();
            }
            let told = self.own_user_slots().await.map_err(|error| chain(&error))?.told;
            *self.user_slots.told.lock() = told;
            return Ok(());
        }
        let state = self.store.state();
        let active = state.assignment.as_ref().and_then(|record| state.members.get(&record.value.node));
        let Some(active) = active.filter(|active| active.id != self.own.me && active.runs(TELLS)) else {
            self.user_slots.told.lock().clear();
            return Ok(());
        };
        let of_active = self.ask_for_user_slots(active.id).await?;
        *self.user_slots.told.lock() = of_active.told;
        let has_stream = of_active.streams.contains(&self.own.me);
        self.user_slots.has_stream.store(has_stream, Ordering::Relaxed);
        // only who follows the active node has its history, and so can compare places in the log
        if !observation.is_streaming() {
            return Ok(());
        }
        let postgres = &self.postgres.postgres;
        let here = postgres.user_slots(SHORT).await.map_err(|error| chain(&error))?;
        if here.in_recovery {
            let lacking = postgres.follow_user_slots(&here, &of_active.slots, SHORT).await;
            let [physical, logical] = lacking.map_err(|error| chain(&error))?;
            let at = |is_logical| move |name| (name, (boot_now(), is_logical));
            *self.user_slots.lacking.lock() =
                physical.into_iter().map(at(false)).chain(logical.into_iter().map(at(true))).collect();
            let copies = here.is_logical && postgres.copies_logical_slots();
            self.user_slots.copies.store(copies, Ordering::Relaxed);
            postgres.copy_logical_slots(copies && has_stream).map_err(|error| chain(&error))?;
        }
        Ok(())
    }

    async fn ask_for_user_slots(&self, active: NodeId) -> Result<OfActive, String> {
        let request = PeerRequest::UserSlots { lacking: self.user_slots.own_lacking() };
        let answer = self.network.peers.call(active, MemberProtocol::Bulk, request, SHORT).await;
        match answer.map_err(|error| chain(&error))? {
            PeerResponse::UserSlots(bytes) => codec::decode(&bytes).map_err(|error| chain(&error)),
            other => Err(other.why_not()),
        }
    }

    /// Returns the names of the slots for logical replication on the active node.
    ///
    /// # Errors
    /// There is none, or it does not answer.
    pub(super) async fn logical_slots(&self) -> Result<Vec<String>, String> {
        let active = self.store.state().assignment.as_ref().map(|record| record.value.node);
        let of_active = match active.ok_or_else(|| "there is no active node".to_owned())? {
            own if own == self.own.me => self.own_user_slots().await.map_err(|error| chain(&error))?,
            other => self.ask_for_user_slots(other).await?,
        };
        let logical = of_active.slots.into_iter().filter(|slot| slot.logical.is_some());
        Ok(logical.map(|slot| slot.name).collect())
    }

    /// Returns the slots of users on this node, which is active.
    ///
    /// # Errors
    /// It is a standby, or PostgreSQL does not answer.
    pub(super) async fn own_user_slots(&self) -> Result<OfActive, PgError> {
        let postgres = &self.postgres.postgres;
        let asked_at = boot_now();
        let here = postgres.user_slots(SHORT).await?;
        if here.in_recovery {
            return Err(PgError::NotYet { why: "it is a standby" });
        }
        let slots = {
            let _alone = self.user_slots.sharing.lock();
            postgres.share_user_slots(&here)?
        };
        let stands = |name: &str| here.slots.iter().any(|slot| slot.name == name && !slot.is_used);
        let refused = self.postgres.refused_receivers(stands);
        let copies = here.is_logical && postgres.copies_logical_slots();
        self.user_slots.copies.store(copies, Ordering::Relaxed);
        let lacking = {
            let mut lacking = self.user_slots.lacking.lock();
            lacking.retain(|name, (at, _)| {
                // a slot that was dropped during the query is still in its result
                let is_back = *at < asked_at && here.slots.iter().any(|slot| slot.name == *name);
                boot_now().since(*at) < LACKING_TOLD && !is_back
            });
            lacking.iter().map(|(name, (_, is_logical))| (name.clone(), *is_logical)).collect()
        };
        let mut told = told(&here, &refused, &lacking);
        if copies {
            told.extend(self.share_logical_slots(&here).await);
        }
        let streams = if copies { here.streams() } else { BTreeSet::new() };
        Ok(OfActive { slots, told, streams })
    }

    /// Has PostgreSQL copy the logical slots of this active node to the standbys; returns what is in the way of that.
    async fn share_logical_slots(&self, here: &SlotsHere) -> Vec<String> {
        let state = self.store.state();
        let postgres = &self.postgres.postgres;
        let mut told = Vec::new();
        self.user_slots.interrupted.lock().retain(|name| here.slots.iter().any(|slot| slot.name == *name));
        let logical =
            here.slots.iter().filter(|slot| !slot.is_lost && slot.logical.is_some_and(|logical| !logical.fails_over));
        for slot in logical.filter(|_| state.members.len() > 1) {
            // whoever reads changes connects anew after a change of the role, too; once is enough to find out whether the slot can be changed
            let is_first = !slot.is_used || self.user_slots.interrupted.lock().insert(slot.name.clone());
            if !is_first {
                told.push(format!(
                    "the logical replication slot {0} exists on {1} alone, because it was created without `failover`. Stop its consumer for ten \
                     seconds: hasup then changes the slot, and the standbys get it, too",
                    slot.name, self.own.name
                ));
            } else if let Err(error) = postgres.share_logical_slot(&slot.name, SHORT).await {
                tracing::info!(error = %chain(&error), slot = slot.name, "standbys cannot have a logical replication slot yet, retrying");
            }
        }
        let lacking = self.user_slots.lacking_on();
        let lacking = lacking.iter().filter(|(_, name, _)| here.slots.iter().any(|slot| slot.name == *name));
        let lacking: Vec<_> = lacking.collect();
        if !lacking.is_empty()
            && let Err(error) = postgres.log_running_transactions(SHORT).await
        {
            tracing::debug!(error = %chain(&error), "could not speed up the copies of logical slots");
        }
        told.extend(lacking.into_iter().filter(|(.., since)| boot_now().since(*since) > COPYING).map(|(node, name, _)| {
            let node = name_of(*node, &state);
            format!(
                "{node} has no copy of the logical replication slot {name} yet. If {node} became active now, the consumer would have to start \
                 anew. The copy is made once the consumer has confirmed some more changes"
            )
        }));
        told
    }

    /// Ahead of a switchover, while clients are served: waits a moment for standbys that have just come back and have no copies of logical slots yet.
    pub(super) async fn wait_for_copies(&self) {
        let limit = boot_now() + COPIES_LIMIT;
        let are_coming = || {
            let lacking = self.user_slots.lacking_on();
            lacking.iter().any(|(_, _, since)| boot_now().since(*since) < COPYING)
        };
        while self.user_slots.copies.load(Ordering::Relaxed) && boot_now() < limit && are_coming() {
            sleep(POLL).await;
        }
    }

    /// Returns whether there may be logical slots that no standby can have, as up to PostgreSQL 16.
    fn loses_logical_slots(&self) -> bool {
        let postgres = &self.postgres.postgres;
        let is_logical = || self.store.state().postgres.is_logical().unwrap_or_else(|| postgres.was_logical());
        !postgres.copies_logical_slots() && is_logical()
    }

    /// Ahead of an orderly stop: nobody writes any more, so that consumers can have everything. Returns whether there are any.
    pub(super) async fn let_consumers_finish(&self) -> bool {
        self.user_slots.left.lock().clear();
        if !self.loses_logical_slots() {
            return false;
        }
        match self.logical_slots_here().await {
            Ok(false) => false,
            Ok(true) => {
                if let Err(error) = self.postgres.postgres.let_consumers_finish(CONSUMERS_LIMIT).await {
                    tracing::info!(error = %chain(&error), "consumers of logical replication may have to start anew after this switchover");
                }
                true
            }
            Err(error) => {
                tracing::debug!(error = %chain(&error), "could not look for logical slots ahead of the stop");
                false
            }
        }
    }

    async fn logical_slots_here(&self) -> Result<bool, PgError> {
        let here = self.postgres.postgres.user_slots(SHORT).await?;
        Ok(here.slots.iter().any(|slot| slot.logical.is_some()))
    }

    /// After an orderly stop that ended at `end`: notes which consumers had everything, for the next active node.
    pub(super) async fn note_left_slots(&self, end: WalPosition) {
        let left = self.postgres.postgres.left_slots(end, CONSUMERS_LIMIT).await;
        *self.user_slots.left.lock() = left;
    }

    /// Ahead of the promotion in a switchover: returns the logical slots to make anew before anybody writes here.
    pub(super) async fn slots_to_make_anew(&self) -> Vec<LeftSlot> {
        let state = self.store.state();
        let why = state.assignment.as_ref().map(|record| &record.value.why);
        let Some(AssignmentReason::Resigned { node, because: ResignReason::Switchover | ResignReason::Stopping }) = why
        else {
            return Vec::new();
        };
        let knows = state.members.get(node).is_some_and(|member| member.runs(TELLS));
        if !knows || *node == self.own.me || !self.loses_logical_slots() {
            return Vec::new();
        }
        let answer = self.network.peers.call(*node, MemberProtocol::Bulk, PeerRequest::LeftSlots, LEFT_LIMIT).await;
        let left: Vec<LeftSlot> = match answer {
            Ok(PeerResponse::LeftSlots(bytes)) => codec::decode(&bytes).unwrap_or_default(),
            Ok(_) | Err(_) => Vec::new(),
        };
        if left.is_empty() {
            return left;
        }
        self.user_slots.holds_clients.store(true, Ordering::Relaxed);
        if let Err(error) = self.postgres.postgres.refuse_writes(true) {
            tracing::warn!(error = %chain(&error), "could not hold clients back; if one writes at once, logical slots are lost");
        }
        left
    }

    /// After that promotion: makes the slots, drops those that would skip a change, and lets clients write.
    pub(super) async fn make_slots_anew(&self, left: Vec<LeftSlot>) {
        if left.is_empty() {
            return;
        }
        let lost: Vec<(String, String)> = match self.postgres.postgres.recreate_slots(&left, CONSUMERS_LIMIT).await {
            Ok(lost) => lost.into_iter().map(|(name, why)| (name, chain(&why))).collect(),
            Err(error) => left.into_iter().map(|slot| (slot.name, chain(&error))).collect(),
        };
        for (slot, error) in lost {
            tracing::warn!(
                slot,
                error,
                "a consumer of logical replication must start anew: its slot could not be made here"
            );
            self.user_slots.note_lost(slot);
        }
        self.drop_unverified_slots().await;
        self.let_clients_write();
    }

    /// Drops the recreated logical slots that may skip changes, and reports them as missing.
    async fn drop_unverified_slots(&self) {
        match self.postgres.postgres.drop_unverified_slots(CONSUMERS_LIMIT).await {
            Ok(dropped) => dropped.into_iter().for_each(|name| self.user_slots.note_lost(name)),
            Err(error) => {
                tracing::warn!(error = %chain(&error), "could not drop a logical replication slot that may skip changes, retrying");
            }
        }
    }

    /// Undoes what holds clients back for a moment.
    pub(super) fn let_clients_write(&self) {
        self.user_slots.holds_clients.store(false, Ordering::Relaxed);
        if let Err(error) = self.postgres.postgres.refuse_writes(false) {
            tracing::error!(error = %chain(&error), "clients cannot write: default_transaction_read_only could not be set back, retrying");
        }
    }

    /// Returns whether logical slots are copied to standbys, or will be once PostgreSQL has restarted.
    pub(super) fn copies_logical_slots(&self, state: &State) -> bool {
        let copies = self.user_slots.copies.load(Ordering::Relaxed) || state.postgres.is_logical() == Some(true);
        copies && self.postgres.postgres.copies_logical_slots()
    }
}

/// What every receiver needs that cannot go on.
const ANEW: &str = "empty the folder of its receiver, and make a new base backup";

/// Returns the advice that acknowledges the loss of the slot `name`.
fn dismissal(name: &str) -> String {
    format!(
        "If you no longer need the slot, run `select pg_create_physical_replication_slot('{name}')` on the active node, and drop it \
         when this warning has gone"
    )
}

/// Returns what a person has to do so that receivers go on.
fn told(here: &SlotsHere, refused: &BTreeMap<String, Refused>, lacking: &BTreeMap<String, bool>) -> Vec<String> {
    let mut told: Vec<String> = lacking
        .iter()
        .map(|(name, is_logical)| {
            if *is_logical {
                return format!(
                    "the logical replication slot {name} of the former active node is missing on this one. Its consumer must start anew: \
                     create the slot again, and have the consumer copy its tables again. {}",
                    dismissal(name)
                );
            }
            format!(
                "the replication slot {name} of the former active node is missing on this one, which lacked WAL that the slot kept. If you \
                 need it, create it again, {ANEW}. {}",
                dismissal(name)
            )
        })
        .collect();
    for slot in &here.slots {
        let name = &slot.name;
        let stands = format!("what receives WAL through the replication slot {name} cannot continue");
        if slot.logical.is_some() {
            told.extend(slot.is_lost.then(|| {
                format!(
                    "the consumer of the logical replication slot {name} must start anew, because PostgreSQL has removed what it needs next. Run \
                     `select pg_drop_replication_slot('{name}')`, create the slot again, and have the consumer copy its tables again"
                )
            }));
            continue;
        }
        if slot.is_lost {
            told.push(format!(
                "{stands}: it was away, and more WAL came than max_slot_wal_keep_size lets a slot keep. Run `select \
                 pg_drop_replication_slot('{name}')`, create the slot again, {ANEW}"
            ));
            continue;
        }
        told.extend(refused.get(name).map(|refused| match refused {
            Refused::Ahead { timeline, fork } => {
                let files = format!("{:08X}", timeline.0);
                let from = fork.map(|fork| segment_name(*timeline, fork, here.segment_bytes));
                let from = from.map(|from| format!(", from {from} on")).unwrap_or_default();
                format!(
                    "{stands}: it has WAL that was lost with the former active node. In its folder, delete the files whose names \
                     begin with {files}{from}, and start it again. It then fetches what is missing"
                )
            }
            Refused::Removed => format!("{stands}: the WAL that it needs next is not on this node any more. To go on, {ANEW}"),
        }));
    }
    told
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Lsn, Timeline};

    #[test]
    fn a_receiver_that_cannot_go_on_has_its_next_step_named() {
        let here = |slot: &str| {
            let text = format!(
                "{{\"in_recovery\": false, \"replayed\": null, \"checkpoint\": null, \"segment_bytes\": 4194304, \"is_logical\": true, \"slots\": [{slot}], \"streams\": []}}"
            );
            serde_json::from_str::<SlotsHere>(&text).unwrap()
        };
        let barman = here(
            r#"{"name": "barman", "keeps_from": "0/5000000", "is_lost": false, "is_used": false, "logical": null}"#,
        );
        let say = |refused| told(&barman, &BTreeMap::from([("barman".to_owned(), refused)]), &BTreeMap::new()).concat();
        let ahead = say(Refused::Ahead { timeline: Timeline(2), fork: Some(Lsn(0x4FF_F0A8)) });
        assert!(ahead.contains("begin with 00000002, from 000000020000000000000013 on, and start"), "{ahead}");
        let none = say(Refused::Ahead { timeline: Timeline(3), fork: None });
        assert!(none.contains("begin with 00000003, and start"), "{none}");
        assert!(say(Refused::Removed).contains("new base backup"));
        assert_eq!(told(&barman, &BTreeMap::new(), &BTreeMap::new()), Vec::<String>::new());
        let lost =
            here(r#"{"name": "barman", "keeps_from": null, "is_lost": true, "is_used": false, "logical": null}"#);
        let lost = told(&lost, &BTreeMap::new(), &[("other".to_owned(), false)].into());
        assert!(lost[0].contains("slot other of the former") && lost[1].contains("max_slot_wal_keep_size"), "{lost:?}");
    }
}
