//! Rotation of the cluster's CA, with an overlap in which clients that trust only the old CA keep working.
//!
//! 1. The new CA's certificate is added to the trusted ones. The old CA still signs, so clients can be given both.
//! 2. Once the overlap is over and every member trusts the new CA, it signs, and every member renews its certificate.
//! 3. Once every member has done so, the older CAs are no longer trusted.
//!
//! The old CA cannot cross-sign the new one instead, because its certificate forbids intermediate CAs.
//!
//! Each member confirms its own progress in the [`CaRotation`] record, and the Raft leader takes the steps.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::clock::wall_now;
use hasup_base::types::NodeId;
use hasup_ha::record::ClusterSecrets;
use hasup_ha::record::EventKind;
use hasup_net::tls::{CertificateAuthority, NodeCredentials, TlsError};
use hasup_store::tables::releases::all_members_run_at_least;
use hasup_store::tables::{Command, CommandReply, ReplicatedState, StoredRecord};
use serde::{Deserialize, Serialize};

use super::ca::decrypt_cluster_ca;
use super::errors::{ApiResult, format_error_chain, refusal_error};
use super::{Cluster, STORE_WRITE_TIMEOUT, member_name};
use crate::api::error::{ApiError, ErrorCode};
use crate::api::problem::{Problem, ProblemCode};
use crate::api::response::ActionResponse;
use crate::api::status::format_unix_time;

/// The first release whose nodes confirm the steps of a rotation.
const FIRST_RELEASE: [u32; 3] = [0, 15, 0];
const DEFAULT_OVERLAP: Duration = Duration::from_secs(30 * 24 * 3600);
/// The overlap ends at least this long before the old CA expires, as the nodes' certificates expire with it.
const EXPIRY_MARGIN: Duration = Duration::from_secs(24 * 3600);
/// The remaining overlap from which a rotation is a warning instead of a note, in seconds.
const OVERLAP_WARNING_SECONDS: u64 = 7 * 24 * 3600;
/// The interval for noticing the end of the overlap or a new Raft leader, and for retrying a failed step.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A rotation of the CA that is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CaRotation {
    /// The certificate of the CA that signed when the rotation began, in PEM.
    old_certificate: String,
    /// The new CA's certificate, in PEM.
    new_certificate: String,
    /// The new CA's key, encrypted with the cluster secret.
    new_sealed_key: Vec<u8>,
    /// The end of the overlap, in Unix seconds.
    overlap_ends_at: u64,
    /// The members that trust the new CA, also after a restart.
    trusting: BTreeSet<NodeId>,
    /// The members that use a certificate from the new CA.
    renewed: BTreeSet<NodeId>,
}

impl StoredRecord for CaRotation {
    const NAME: &'static str = "ca.rotation";
}

/// A callback that brings other files with the cluster's CA certificates up to date. It runs on a blocking thread.
pub(crate) type CaCopyUpdater = dyn Fn() -> std::io::Result<()> + Send + Sync;

/// The next step of a rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RotationStep {
    TrustNewCa,
    WaitForOverlap,
    /// These members have not confirmed the previous step.
    WaitFor(Vec<NodeId>),
    SignWithNewCa,
    DistrustOlderCas,
    /// The rotation is complete, or another CA was imported meanwhile.
    DeleteRecord,
}

impl CaRotation {
    /// Decides the next step. `trusted` has the cluster's CA certificates, the signing one first.
    fn next_step(&self, trusted: &[String], members: &BTreeSet<NodeId>, now: u64) -> RotationStep {
        let once_confirmed = |confirmed: &BTreeSet<NodeId>, step| {
            let missing: Vec<NodeId> = members.difference(confirmed).copied().collect();
            if missing.is_empty() { step } else { RotationStep::WaitFor(missing) }
        };
        match trusted {
            [signing, _, ..] if *signing == self.new_certificate => {
                once_confirmed(&self.renewed, RotationStep::DistrustOlderCas)
            }
            _ if trusted.first() != Some(&self.old_certificate) => RotationStep::DeleteRecord,
            _ if !trusted.contains(&self.new_certificate) => RotationStep::TrustNewCa,
            _ if now < self.overlap_ends_at => RotationStep::WaitForOverlap,
            _ => once_confirmed(&self.trusting, RotationStep::SignWithNewCa),
        }
    }

    fn next_step_in(&self, state: &ReplicatedState) -> RotationStep {
        let trusted = state.trust.as_ref().map_or(&[][..], |trust| &trust.value.ca_certificates);
        self.next_step(trusted, &state.members.keys().copied().collect(), wall_now().as_secs())
    }

    fn is_new_ca_signing(&self, state: &ReplicatedState) -> bool {
        state.trust.as_ref().is_some_and(|trust| trust.value.ca_certificates.first() == Some(&self.new_certificate))
    }
}

fn internal_error(error: TlsError) -> ApiError {
    ApiError::new(ErrorCode::Internal, format_error_chain(&error))
}

/// Starts a rotation of the CA whose overlap lasts for `overlap` from now. If one is in progress, only changes the end
/// of its overlap, and without `overlap` nothing at all. An overlap of zero never starts a rotation.
pub(crate) async fn rotate_ca(cluster: &Cluster, overlap: Option<Duration>) -> ApiResult {
    cluster.store.read().await?;
    let state = cluster.store.state();
    if !all_members_run_at_least(&state, FIRST_RELEASE) {
        return Err(refusal_error(
            "A rotation of the CA needs hasup 0.15.0 on all members. Nothing was changed. Upgrade all nodes first",
        ));
    }
    if overlap == Some(Duration::ZERO) {
        return end_overlap(cluster, &state).await;
    }
    let (old, now) = (decrypt_cluster_ca(cluster)?, wall_now());
    let new = CertificateAuthority::create(&cluster.local_node.cluster_id, now).map_err(internal_error)?;
    let sealed = new.to_encrypted_record(&cluster.local_node.cluster_secret).map_err(internal_error)?;
    let latest_end = old.expires_at().saturating_sub(EXPIRY_MARGIN);
    let overlap_ends_at = now.saturating_add(overlap.unwrap_or(DEFAULT_OVERLAP)).min(latest_end).as_secs();
    let change = |known: Option<CaRotation>| match known {
        Some(rotation) if rotation.is_new_ca_signing(&state) => Err(refusal_error(
            "The overlap is over, and the nodes are changing to the new CA. Nothing was changed. `hasup status` shows \
             which node the rotation waits for",
        )),
        Some(rotation) if overlap.is_none() => Ok(Some(rotation)),
        Some(rotation) => Ok(Some(CaRotation { overlap_ends_at, ..rotation })),
        None => Ok(Some(CaRotation {
            old_certificate: old.certificates()[0].clone(),
            new_certificate: new.certificates()[0].clone(),
            new_sealed_key: sealed.sealed_ca_key.clone(),
            overlap_ends_at,
            trusting: BTreeSet::new(),
            renewed: BTreeSet::new(),
        })),
    };
    let changes = overlap.is_some() || !is_rotating(&state);
    let facts = changes.then(|| format!("the overlap ends at {}", format_unix_time(overlap_ends_at)));
    let event = cluster.setting_change_event(
        EventKind::OptionsChanged,
        facts.into_iter().collect(),
        "the CA is rotated".to_owned(),
    );
    cluster.update_record(change, event).await?;
    let known = state.record::<CaRotation>()?.filter(|_| overlap.is_none());
    let ends_at = format_unix_time(known.map_or(overlap_ends_at, |rotation| rotation.overlap_ends_at));
    Ok(ActionResponse::response(format!(
        "The CA is being rotated. Clients that trust only the old CA work until {ends_at}. Give them {}, which holds the \
         new CA within seconds. `hasup status` shows the progress",
        cluster.local_node.ca_file.display()
    )))
}

/// Ends the overlap of the rotation in progress. Repeating this is safe, whereas another rotation without an overlap
/// would lock out every client that verifies certificates.
async fn end_overlap(cluster: &Cluster, state: &ReplicatedState) -> ApiResult {
    if !is_rotating(state) {
        return Ok(ActionResponse::response("No rotation of the CA is in progress. Nothing was changed".to_owned()));
    }
    // Zero, as the Raft leader's clock may be behind this node's.
    let end = |rotation| CaRotation { overlap_ends_at: 0, ..rotation };
    let facts = vec!["`hasup ca rotate --finish`".to_owned()];
    let event =
        cluster.setting_change_event(EventKind::OptionsChanged, facts, "the overlap of the CAs ends".to_owned());
    cluster.update_record(|known: Option<CaRotation>| Ok(known.map(end)), event).await?;
    Ok(ActionResponse::response(
        "The overlap is over, and the nodes are changing to the new CA. `hasup status` shows the progress".to_owned(),
    ))
}

/// Returns whether a rotation of the CA is in progress.
pub(crate) fn is_rotating(state: &ReplicatedState) -> bool {
    !matches!(state.record::<CaRotation>(), Ok(None))
}

/// The entry in the status about a rotation of the CA.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RotationNotice {
    /// Operators have more than a week left to update the clients.
    Note(String),
    Warning(Problem),
}

/// Returns the status entry about a rotation of the CA that is in progress at the Unix time `now`.
pub(crate) fn ca_rotation_notice(state: &ReplicatedState, now: u64) -> Option<RotationNotice> {
    let rotation = match state.record::<CaRotation>() {
        Ok(rotation) => rotation?,
        Err(error) => {
            return Some(RotationNotice::Warning(Problem::new(ProblemCode::RecordUnreadable, error.to_string())));
        }
    };
    let progress = match rotation.next_step_in(state) {
        RotationStep::TrustNewCa | RotationStep::WaitForOverlap => format!(
            "clients that trust only the old CA work until {}. Give them the CA certificates that `/v1/ca` returns; \
             `hasup ca rotate --finish` then ends the overlap",
            format_unix_time(rotation.overlap_ends_at)
        ),
        RotationStep::WaitFor(nodes) => format!(
            "the overlap is over, but the old CA stays trusted until hasup has changed the certificates of {}. Start a \
             node that is down, or remove it if it is lost",
            nodes.iter().map(|node| member_name(*node, state)).collect::<Vec<_>>().join(", ")
        ),
        RotationStep::SignWithNewCa | RotationStep::DistrustOlderCas | RotationStep::DeleteRecord => {
            "the overlap is over, and the nodes are changing to the new CA".to_owned()
        }
    };
    let message = format!("the CA is being rotated: {progress}");
    Some(match rotation.overlap_ends_at.saturating_sub(now) > OVERLAP_WARNING_SECONDS {
        true => RotationNotice::Note(message),
        false => RotationNotice::Warning(Problem::new(ProblemCode::CaRotation, message)),
    })
}

/// Takes this node's part in rotations of the CA. Runs until the node stops.
pub(crate) async fn run_ca_rotation(cluster: Arc<Cluster>, update_copies: Arc<CaCopyUpdater>) {
    let (mut records, mut certificates) = (cluster.store.records(), cluster.network.tls.changes());
    let mut logged = None;
    loop {
        let state = Arc::clone(&records.borrow_and_update().state);
        // An unreadable rotation stands still, and the status reports it.
        let rotation = state.record::<CaRotation>().ok().flatten();
        if let Some(rotation) = &rotation {
            let confirmed = confirm_progress(&cluster, rotation, Arc::clone(&update_copies)).await;
            let problem = confirmed.and(take_step(&cluster).await).err().map(|error| error.to_string());
            if let Some(problem) = problem.as_ref().filter(|problem| logged.as_ref() != Some(*problem)) {
                tracing::warn!("could not continue the rotation of the CA, retrying: {problem}");
            }
            logged = problem;
        }
        drop(state);
        tokio::select! {
            changed = records.changed() => if changed.is_err() { return },
            Ok(()) = certificates.changed() => {}
            () = tokio::time::sleep(ROTATION_CHECK_INTERVAL), if rotation.is_some() => {}
        }
    }
}

/// Records in the store that this node trusts the new CA, or uses a certificate from it, once that is so on disk and in
/// memory.
async fn confirm_progress(
    cluster: &Arc<Cluster>,
    rotation: &CaRotation,
    update_copies: Arc<CaCopyUpdater>,
) -> Result<(), ApiError> {
    let (me, state) = (cluster.local_node.me, cluster.store.state());
    let confirmed = if rotation.is_new_ca_signing(&state) { &rotation.renewed } else { &rotation.trusting };
    if confirmed.contains(&me) || !state.members.contains_key(&me) {
        return Ok(());
    }
    let (node, new) = (Arc::clone(cluster), rotation.new_certificate.clone());
    let read = tokio::task::spawn_blocking(move || {
        let own = NodeCredentials::load(&node.local_node.data_dir)?;
        let is_trusting = own.ca_certificates.contains(&new) && node.network.tls.is_using_certificates(&own)?;
        Ok((is_trusting, is_trusting && own.ca_certificates[0] == new && own.is_issued_by_newest_ca()?))
    });
    let Ok(read) = read.await else { return Ok(()) };
    let (is_trusting, is_renewed) = read.map_err(internal_error)?;
    if !is_renewed && (!is_trusting || rotation.trusting.contains(&me)) {
        return Ok(());
    }
    let Ok(updated) = tokio::task::spawn_blocking(move || update_copies()).await else { return Ok(()) };
    updated.map_err(|error| ApiError::new(ErrorCode::Internal, format_error_chain(&error)))?;
    let confirm = |mut stored: CaRotation| {
        if stored.new_certificate == rotation.new_certificate {
            stored.trusting.insert(me);
            stored.renewed.extend(is_renewed.then_some(me));
        }
        stored
    };
    cluster.update_record(|stored: Option<CaRotation>| Ok(stored.map(confirm)), None).await
}

/// Takes the rotation's next step, if this node is the Raft leader and the step is due.
async fn take_step(cluster: &Cluster) -> Result<(), ApiError> {
    let state = cluster.store.state();
    let is_leader = cluster.store.leadership().borrow().is_leader;
    let (true, Ok(Some(rotation)), Some(trust)) = (is_leader, state.record::<CaRotation>(), &state.trust) else {
        return Ok(());
    };
    let (known, new) = (&trust.value, std::slice::from_ref(&rotation.new_certificate));
    let change = |ca_certificates, sealed_ca_key: &[u8]| Command::SetTrust {
        expected: trust.index,
        trust: ClusterSecrets { ca_certificates, sealed_ca_key: sealed_ca_key.to_vec(), ..(**known).clone() },
    };
    let (command, done) = match rotation.next_step_in(&state) {
        RotationStep::WaitForOverlap | RotationStep::WaitFor(_) => return Ok(()),
        RotationStep::TrustNewCa => {
            (change([&known.ca_certificates[..], new].concat(), &known.sealed_ca_key), "the new CA is trusted")
        }
        RotationStep::SignWithNewCa => {
            let older = known.ca_certificates.iter().filter(|certificate| !new.contains(certificate));
            (change(new.iter().chain(older).cloned().collect(), &rotation.new_sealed_key), "the new CA signs")
        }
        RotationStep::DistrustOlderCas => {
            (change(new.to_vec(), &known.sealed_ca_key), "the older CAs are no longer trusted")
        }
        RotationStep::DeleteRecord => (Command::set_record::<CaRotation>(&state, None), "it has ended"),
    };
    // If the record has changed meanwhile, the command has no effect, and the next round decides again.
    let reply = cluster.store.write(command, None, STORE_WRITE_TIMEOUT).await?;
    if matches!(reply, CommandReply::Applied { .. }) {
        tracing::info!("rotation of the CA: {done}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::RotationStep::{DeleteRecord, DistrustOlderCas, SignWithNewCa, TrustNewCa, WaitFor, WaitForOverlap};
    use super::*;

    #[test]
    fn no_step_is_taken_before_its_time_or_before_every_member_has_confirmed() {
        let nodes = |count| (1..=count).map(NodeId).collect::<BTreeSet<_>>();
        // Columns: trusted CAs, time, members that trust the new CA, members that have renewed, step.
        for (trusted, now, trusting, renewed, step) in [
            ("old", 200, 0, 0, TrustNewCa),
            ("old new", 99, 3, 0, WaitForOverlap),
            ("old new", 100, 2, 0, WaitFor(vec![NodeId(3)])),
            ("old older new", 100, 3, 0, SignWithNewCa),
            ("new old", 0, 3, 2, WaitFor(vec![NodeId(3)])),
            ("new old", 100, 3, 3, DistrustOlderCas),
            ("new", 100, 3, 3, DeleteRecord),
            ("imported old new", 100, 3, 0, DeleteRecord),
        ] {
            let rotation = CaRotation {
                old_certificate: "old".to_owned(),
                new_certificate: "new".to_owned(),
                new_sealed_key: Vec::new(),
                overlap_ends_at: 100,
                trusting: nodes(trusting),
                renewed: nodes(renewed),
            };
            let trusted: Vec<String> = trusted.split(' ').map(str::to_owned).collect();
            assert_eq!(rotation.next_step(&trusted, &nodes(3), now), step, "{trusted:?} at {now}");
        }
    }
}
