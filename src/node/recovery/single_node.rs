//! `hasup recover`, which recovers the cluster as a single node: the checks and the preview for the operator, and the
//! persisted request that the next start executes (L26).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use hasup_api::error::ApiError;
use hasup_api::recovery::RecoveryPreviewInfo;
use hasup_api::response::{ActionResponse, ApiResponse};
use hasup_api::status::format_unix_time;
use hasup_base::sys::clock::{boot_id, boot_now};
use hasup_base::sys::fs::{remove_durably, write_durably};
use hasup_base::sys::optional;
use hasup_base::types::units::format_seconds;
use hasup_base::types::{BootId, BootTime, ClusterEpoch, NodeId};
use hasup_ha::epoch::EpochOrigin;
use hasup_ha::record::{DecisionExplanation, EventKind, Member, SyncStandbySet};
use hasup_ha::recovery::{RecoveryBlocker, RecoveryView};
use hasup_ha::view::{MembershipStatus, RecordedAddressStatus};
use hasup_net::peer::PeerAddress;
use hasup_net::tls::NodeCredentials;
use hasup_store::tables::{RecoverySurvivor, ReplicatedState, exclusion};
use serde::{Deserialize, Serialize};

use super::auto_rejoin::AutoRejoinBlocker;
use super::epoch::{separate_cluster_advice, superseded_epoch_message};
use super::liveness_probe::find_running_nodes;
use super::pending_restore::{self, RestorePreview};
use crate::cluster::errors::refusal_error;
use crate::cluster::peer_service::FIRST_NODE_PRIORITY;
use crate::cluster::{Cluster, member_name};
use crate::database::{LocalDatabase, SHORT_QUERY_TIMEOUT};

/// An operator's request to recover the cluster as a single node, persisted until it has been executed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRecovery {
    /// The cluster epoch that the recovery starts.
    pub generation: ClusterEpoch,
    /// The time at which the operator requested the recovery, in Unix milliseconds.
    pub at_ms: u64,
    /// The reason to record in the cluster's history.
    pub why: DecisionExplanation,
    /// Whether an operator chose this node over a higher epoch. The other side must then stop, and cannot overrule the
    /// recovery.
    #[serde(default)]
    pub is_final: bool,
    /// A new member record for this node, if its own store shows it as removed; otherwise `None`.
    #[serde(default)]
    pub member: Option<Member>,
    /// The id of the committed in-place restore to which this node switches before it serves. Since 0.16.0.
    #[serde(default)]
    pub restore: Option<u64>,
}

/// The time at which this node started its epoch, as stored in `epoch-start.json`. Epoch notices carry the time elapsed
/// since then.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EpochStart {
    epoch: ClusterEpoch,
    boot: BootId,
    at: BootTime,
}

impl EpochStart {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("epoch-start.json")
    }

    /// Returns the origin of `epoch` if node `me` started it since this machine booted. Without one, its notices cannot
    /// be overruled.
    pub(crate) fn origin(data_dir: &Path, me: NodeId, epoch: ClusterEpoch) -> Option<EpochOrigin> {
        let start: Self = serde_json::from_slice(&std::fs::read(Self::path(data_dir)).ok()?).ok()?;
        let is_current = start.epoch == epoch && start.boot == boot_id();
        is_current.then(|| EpochOrigin { node: me, age: boot_now().since(start.at) })
    }
}

impl PendingRecovery {
    /// Writes the start time of the new epoch to `epoch-start.json`, unless the recovery is final. Call it only after
    /// the last heartbeat of the old epoch was sent.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn record_start(&self, data_dir: &Path) -> std::io::Result<()> {
        if self.is_final {
            return Ok(());
        }
        let start = EpochStart { epoch: self.generation, boot: boot_id(), at: boot_now() };
        write_durably(&EpochStart::path(data_dir), &serde_json::to_vec(&start)?, 0o600)
    }

    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("recovery.json")
    }

    /// Reads the pending recovery request from `data_dir`, or `None` if there is none.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn load(data_dir: &Path) -> std::io::Result<Option<Self>> {
        optional::read_json(Self::path(data_dir))
    }

    fn save(&self, data_dir: &Path) -> std::io::Result<()> {
        let bytes = serde_json::to_vec(self).map_err(std::io::Error::other)?;
        write_durably(&Self::path(data_dir), &bytes, 0o600)
    }

    /// Deletes the pending recovery request after it has been executed.
    ///
    /// # Errors
    /// Fails if the file cannot be removed.
    pub fn remove(data_dir: &Path) -> std::io::Result<()> {
        remove_durably(&Self::path(data_dir)).map(drop)
    }

    /// Returns the store's description of node `me` as the survivor of the recovery, from its persistent state.
    pub fn to_recovery_survivor(
        &self,
        me: NodeId,
        durable: &hasup_ha::persistent_state::PersistentState,
    ) -> RecoverySurvivor {
        let event = hasup_ha::record::HistoryEvent {
            at_ms: self.at_ms,
            by: me,
            // The store fills in the generation.
            generation: hasup_base::types::Generation(0),
            kind: EventKind::Recovered.as_str().to_owned(),
            why: self.why.clone(),
            details: None,
        };
        let heard = durable.acknowledged.max(durable.barred).max(durable.resigned);
        let member = self.member.clone();
        RecoverySurvivor {
            node: me,
            generation: self.generation,
            highest_generation: heard,
            incarnation: durable.incarnation,
            event,
            member,
        }
    }
}

/// Returns a preview of a recovery on this node, or the reason why it is refused.
pub(crate) async fn preview_recovery(
    cluster: &Cluster,
    database: &LocalDatabase,
    auto_rejoin_blocker: &AutoRejoinBlocker,
    is_forced: bool,
) -> Result<RecoveryPreviewInfo, ApiError> {
    let newest_commit = newest_replayed_commit(cluster, database).await;
    let restore = pending_restore::preview(&cluster.store.state(), database).await?;
    check_recovery(cluster, database, restore.as_ref(), newest_commit, auto_rejoin_blocker, is_forced)
}

/// Returns the Unix time of the newest commit that this node's PostgreSQL has replayed since it started. `None` if
/// there is none or PostgreSQL does not respond, which must not prevent a recovery.
async fn newest_replayed_commit(cluster: &Cluster, database: &LocalDatabase) -> Option<u64> {
    if !cluster.local_node.has_database || !cluster.local_node.holds_database() {
        return None;
    }
    let sql =
        "select pg_catalog.floor(extract(epoch from pg_catalog.pg_last_xact_replay_timestamp()))::pg_catalog.int8";
    let rows = database.postgres.run_sql("read the time of the newest commit", sql, SHORT_QUERY_TIMEOUT).await.ok()?;
    rows.first()?.first()?.as_deref()?.parse().ok()
}

fn check_recovery(
    cluster: &Cluster,
    database: &LocalDatabase,
    restore: Option<&RestorePreview>,
    newest_commit: Option<u64>,
    auto_rejoin_blocker: &AutoRejoinBlocker,
    is_forced: bool,
) -> Result<RecoveryPreviewInfo, ApiError> {
    let (state, pulses, now) = (cluster.store.state(), cluster.heartbeats.view(), boot_now());
    let name = cluster.local_node.name.as_str();
    if !state.members.contains_key(&cluster.local_node.me) && !exclusion::is_removed(&state, cluster.local_node.me) {
        return Err(refusal_error(format!("{name} has not finished joining the cluster. Nothing was done")));
    }
    if !is_forced {
        refuse_recovery_if_removed_or_cloned(cluster, &state)?;
    }
    if !cluster.local_node.holds_database() && state.assignment.is_some() {
        return Err(refusal_error(format!(
            "{name} is a witness and holds no data. Nothing was done. Run `hasup recover` on a node that holds it"
        )));
    }
    let voters: Vec<_> = match &state.assignment {
        Some(record) => record.value.voter_sets.clone(),
        None => cluster.consensus.leadership().borrow().voters.clone(),
    };
    let is_replica = cluster.local_node.is_replica();
    let delay = cluster.role.plan.borrow().lease_intent.report.replica.and_then(|replica| replica.delay);
    if delay.is_some_and(|delay| delay.state != hasup_ha::replica::DelayState::Delaying) {
        return Err(refusal_error(format!(
            "{name} is held, and a recovery replays all of its WAL. Nothing was done. Run `hasup nodes resume {name}` first"
        )));
    }
    let survey = RecoveryView {
        now,
        me: cluster.local_node.me,
        epoch: cluster.local_node.cluster_generation,
        superseded_by: cluster.heartbeats.superseding_epoch(),
        members: state.members.keys().copied().collect(),
        voter_sets: &voters,
        heartbeats: &pulses,
        data: (cluster.local_node.holds_database()).then(|| cluster.persistent_state.get().data),
        position: cluster
            .role
            .plan
            .borrow()
            .lease_intent
            .report
            .data
            .and_then(|data| data.position)
            .filter(|_| !is_replica),
        is_forced,
    };
    if let Some(obstacle) = survey.blocker() {
        return Err(refusal_error(match obstacle {
                RecoveryBlocker::Superseded => format!("Nothing was done. {}", superseded_epoch_message(cluster, auto_rejoin_blocker).unwrap_or_default()),
                RecoveryBlocker::MajorityReachable => {
                    "A majority of the nodes answers, so the cluster needs no recovery. Nothing was done. `hasup status` shows what it \
                     waits for"
                        .to_owned()
                }
                RecoveryBlocker::DataIncomplete => format!(
                    "The database of {name} is not complete: it was being copied or rewound when the others were lost. Nothing was done. If \
                     no other node is left, restore a backup: see `hasup manual backup`"
                ),
                RecoveryBlocker::PeerAhead(node) if is_replica => format!(
                    "{name} is a replica, and the data node {} responds. Nothing was done. Run `hasup recover` there",
                    member_name(node, &state)
                ),
                RecoveryBlocker::PeerAhead(node) => {
                    let ahead = member_name(node, &state);
                    format!(
                        "{ahead} answers and holds more of the database than {name}. Nothing was done. Run `hasup recover` there"
                    )
                }
            }));
    }
    let others =
        state.members.values().map(AsRef::as_ref).filter(|member: &&Member| member.id != cluster.local_node.me);
    let (answering, off): (Vec<_>, Vec<_>) = others.partition(|member| survey.is_reachable(member.id));
    let silence = |member: &Member| {
        let heard = pulses.peers.get(&member.id).map(|peer| now.since(peer.proved_at).as_secs());
        (member.name.to_string(), heard)
    };
    let apart = exclusion::excluded_members(&state).filter(|_| survey.superseded_by.is_some());
    let apart: BTreeSet<String> = apart.map(|member| member.name.to_string()).collect();
    let mut may_be_lost = match off.is_empty() {
        true => format!("The data of {name} stay. What the other node took while they were apart is not in them."),
        false => describe_possible_data_loss(cluster, &state, &off, newest_commit),
    };
    if is_replica {
        may_be_lost.push_str(&format!(
            " {name} is a replica and becomes a data node. No commit has waited for it, and it has mirrored no files."
        ));
    }
    may_be_lost.push_str(&format!(" A removal or a rotation of secrets that {name} has not learned of is undone."));
    if state.options.durability != state.options.durability.for_single_node() {
        may_be_lost
            .push_str(" The durability changes from two_zones to two_nodes, as one node cannot commit in two zones.");
    }
    if let Some(effect) = pending_restore::describe_effect_on_upgrade(&state, database)? {
        may_be_lost.insert_str(0, &format!("{effect} "));
    }
    let in_place_restore = restore.map(|restore| restore.description.clone());
    may_be_lost.extend(in_place_restore.iter().map(|description| format!(" {description}")));
    Ok(RecoveryPreviewInfo {
        node: name.to_owned(),
        in_place_restore,
        may_be_lost,
        apart: apart.into_iter().collect(),
        off: off.into_iter().map(silence).collect(),
        answering: answering.into_iter().map(|member| member.name.to_string()).collect(),
    })
}

/// Refuses a recovery on a node that a peer has reported as removed or as a clone, as the cluster was running
/// without it.
fn refuse_recovery_if_removed_or_cloned(cluster: &Cluster, state: &ReplicatedState) -> Result<(), ApiError> {
    let name = &cluster.local_node.name;
    let what =
        if cluster.membership.is_clone() || cluster.address_claim(state) == RecordedAddressStatus::TakenByOriginal {
            format!("This machine is a clone of {name}, and the cluster runs with the original")
        } else if cluster.membership.current(state) != MembershipStatus::Member {
            format!("{name} was removed from the cluster or replaced, so its data is out of date")
        } else {
            return Ok(());
        };
    let advice = separate_cluster_advice(cluster);
    Err(refusal_error(format!(
        "{what}. Nothing was done. {advice}. If no other copy of the data survives, run `hasup recover --force`"
    )))
}

/// Refuses a recovery if a node that is named in `off` still runs.
async fn refuse_recovery_if_nodes_running(
    cluster: &Cluster,
    state: &ReplicatedState,
    off: &[String],
) -> Result<(), ApiError> {
    let known = state.members.values().map(AsRef::as_ref).chain(exclusion::excluded_members(state));
    let named = known
        .filter(|member| member.id != cluster.local_node.me && off.iter().any(|name| name == member.name.as_str()));
    let address = |member: &Member| PeerAddress {
        id: member.id,
        name: member.name.clone(),
        addresses: cluster.network.resolver.append_cached_ip_addresses(&member.peer_addresses),
    };
    let running = find_running_nodes(std::sync::Arc::clone(&cluster.network.tls), named.map(address).collect()).await;
    if running.is_empty() {
        return Ok(());
    }
    let running: Vec<&str> = running.iter().map(|name| name.as_str()).collect();
    let advice = separate_cluster_advice(cluster);
    Err(refusal_error(format!(
        "hasup is still running on {}, so a recovery could create a second writer. Nothing was done. Look at `hasup status` \
             there. If this machine is a clone or was removed, do not recover it. {advice}. Otherwise, switch those \
             nodes off and run this command again",
        running.join(" and ")
    )))
}

/// Returns a new member record for this node, whose own store no longer has one.
fn own_member_record(cluster: &Cluster) -> Result<Member, ApiError> {
    let trust = NodeCredentials::load(&cluster.local_node.data_dir)
        .map_err(|error| refusal_error(format!("The keys of this node cannot be read ({error}). Nothing was done")))?;
    let addresses = cluster.local_node.addresses.clone();
    Ok(Member {
        id: cluster.local_node.me,
        name: cluster.local_node.name.clone(),
        kind: *cluster.local_node.kind.lock(),
        peer_addresses: addresses.peer,
        api_address: addresses.api,
        postgres_host: addresses.postgres_host,
        postgres_port: addresses.postgres_port,
        pulse_key: trust.keys.heartbeat_public_key(),
        priority: FIRST_NODE_PRIORITY,
        nofailover: false,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

/// Describes the acknowledged writes that this node may lack. `newest_commit` is the Unix time of the newest commit that
/// it has replayed, if known.
fn describe_possible_data_loss(
    cluster: &Cluster,
    state: &ReplicatedState,
    off: &[&Member],
    newest_commit: Option<u64>,
) -> String {
    let Some(record) = state.assignment.as_ref().map(|record| &record.value) else {
        return "Keys that were written in the last moments before the others were lost may be missing.".to_owned();
    };
    let name = cluster.local_node.name.as_str();
    let names: Vec<&str> = off.iter().map(|member| member.name.as_str()).collect();
    let others = names.join(" and ");
    if !cluster.local_node.has_database {
        return format!(
            "{name} keeps the files and keys that it has. A majority was enough to confirm a file or a key, so those \
             that only {others} had are lost."
        );
    }
    if record.node == cluster.local_node.me {
        return format!(
            "Nothing that {name} has acknowledged is lost: it was the active node when it lost the others. What {others} acknowledged \
                 after that, without {name}, is lost."
        );
    }
    // Each commit waits for k standbys of the set. If that is all of them, this node has every commit.
    let holds_all = |set: &SyncStandbySet| {
        let is_member = set.members.iter().any(|member| member.node == cluster.local_node.me);
        is_member && set.k as usize == set.members.len()
    };
    let active = member_name(record.node, state);
    if record.commit_sets.iter().all(holds_all) {
        return format!(
            "Nothing that {active} acknowledged while {name} followed it is lost. What {others} acknowledged without {name} is lost."
        );
    }

    let newest = match newest_commit {
        Some(second) => format!("The newest commit that it has replayed is from {}", format_unix_time(second)),
        None => "The time of its newest commit is unknown".to_owned(),
    };
    let contact = match cluster.heartbeats.view().peers.get(&record.node) {
        Some(peer) => {
            format!("it last reached {active} {} ago", format_seconds(boot_now().since(peer.proved_at).as_secs()))
        }
        None => format!("it has not reached {active} since hasup started here"),
    };
    format!(
        "{name} was a standby of {active}, and may lack acknowledged commits, as they did not have to wait for it. \
         {newest}, and {contact}. Commits that only {others} had are lost."
    )
}

/// Persists a request to recover the cluster as a single node, and restarts the daemon to execute it. `off` are the
/// nodes that the operator confirms to be permanently switched off.
pub(crate) async fn request_single_node_recovery(
    cluster: &Cluster,
    database: &LocalDatabase,
    auto_rejoin_blocker: &AutoRejoinBlocker,
    off: &[String],
    is_forced: bool,
) -> Result<ApiResponse, ApiError> {
    if !is_forced {
        // Refuse early if possible. The probe takes time, so everything is checked again after it.
        preview_recovery(cluster, database, auto_rejoin_blocker, false).await?;
        refuse_recovery_if_nodes_running(cluster, &cluster.store.state(), off).await?;
    }
    let newest_commit = newest_replayed_commit(cluster, database).await;
    let restore = pending_restore::preview(&cluster.store.state(), database).await?;
    let info = check_recovery(cluster, database, restore.as_ref(), newest_commit, auto_rejoin_blocker, is_forced)?;
    let missing: Vec<&str> =
        info.off.iter().map(|(name, _)| name.as_str()).filter(|name| !off.iter().any(|said| said == name)).collect();
    if !missing.is_empty() {
        return Err(refusal_error(format!(
            "{} must be switched off for good first, and you have to say that they are: `hasup recover{} --off {}`. If one of them still \
                 runs, clients may write on both sides, and what one side wrote is lost. Nothing was done",
            missing.join(" and "),
            if is_forced { " --force" } else { "" },
            info.off.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(",")
        )));
    }
    let silences = info.off.iter().map(|(name, silent)| match silent {
        Some(seconds) => format!("{name} has been silent for {}", format_seconds(*seconds)),
        None => format!("{name} has been unreachable since hasup started here"),
    });
    let mut facts = vec!["an operator confirmed that the other nodes are permanently off".to_owned()];
    facts.extend(is_forced.then(|| "the operator forced the recovery".to_owned()));
    facts.extend(silences);
    facts.push(info.may_be_lost.clone());
    let why = DecisionExplanation {
        facts,
        rule: "L26".to_owned(),
        step: format!("{} goes on alone, and the others are left behind", info.node),
    };
    let mut drawn = [0; 4];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut drawn)
        .map_err(|_| refusal_error("The operating system provides no random numbers. Nothing was done"))?;
    let generation = cluster.heartbeats.epochs(|epochs| epochs.next_recovery_epoch(u32::from_le_bytes(drawn)));
    let is_final = cluster.heartbeats.superseding_epoch().is_some();
    let member = exclusion::is_removed(&cluster.store.state(), cluster.local_node.me)
        .then(|| own_member_record(cluster))
        .transpose()?;
    let at_ms = u64::try_from(hasup_base::sys::clock::wall_now().as_millis()).unwrap_or(u64::MAX);
    let restore = restore.and_then(|restore| restore.switches_to);
    let (order, data_dir) =
        (PendingRecovery { generation, at_ms, why, is_final, member, restore }, cluster.local_node.data_dir.clone());
    let saved = tokio::task::spawn_blocking(move || order.save(&data_dir)).await;
    saved.map_err(std::io::Error::other).and_then(|saved| saved).map_err(|error| {
        refusal_error(format!(
            "The recovery request cannot be saved ({error}). Nothing was done. Check the disk of {}",
            info.node
        ))
    })?;
    tracing::warn!(
        off = off.join(", "),
        "recovering the cluster as a single node at an operator's request; restarting hasup for that"
    );
    // The restart waits for the response to be sent.
    cluster.signals.restart_requested.notify_one();
    Ok(ActionResponse::response(format!("{} goes on alone", info.node)))
}
