//! Enables backups: checks the target from every reachable data node, prepares it, and only then changes the store.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use futures_util::future::join_all;
use hasup_api::backup::{BackupEnableBody, BackupRequested, EncryptionChoice};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_backup::keys::{self, FormatError, KeysError};
use hasup_backup::schedule::BackupPolicy;
use hasup_backup::storage::MARKER_KEY;
use hasup_backup::target::{Credentials, EncryptionMismatch, Location, TargetMarker};
use hasup_base::gate::Gate;
use hasup_base::types::NodeId;
use hasup_ha::record::{EventKind, Member};
use hasup_store::tables::{ReplicatedState, releases};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::peer::{self, BackupPeerRequest};
use super::probe::{self, SHARED_PROBE_KEY};
use super::records::{BackupResults, BackupSettings, StoredPassphrase};
use super::target::OpenTarget;
use super::{BackupParts, health, now_ms, requests};
use crate::cluster::errors::{format_error_chain, refusal_error};
use crate::cluster::member_name;
use crate::cluster::site::has_receiver;

/// Timeout for one node's check of the target.
const NODE_CHECK_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the active node's whole work. Shorter than the client's, so that its error arrives.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(280);

/// Timeout for archiving the last WAL to the former target.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(15);

/// Enables backups through the active node, whose PostgreSQL the engine needs to prepare the target.
pub(super) async fn enable(parts: &BackupParts, body: BackupEnableBody) -> Result<BackupRequested, ApiError> {
    let state = parts.cluster.store.read().await?;
    if let Some(old) = releases::member_too_old_for(&state, Gate::NamedRecords) {
        let text = format!("{} runs hasup {}, which has no backups. Upgrade all nodes first", old.name, old.version);
        return Err(refusal_error(text));
    }
    require_support(&state, &body)?;
    match peer::other_active_node(&parts.cluster)? {
        None => enable_here(parts, body).await,
        Some(active) => {
            let request = BackupPeerRequest::Enable(Box::new(body));
            let requested = peer::call(&parts.cluster, active, &request, ENABLE_TIMEOUT).await?;
            // The client now polls this node's status, which must not be that of the former target.
            let _done_even_without_a_leader = parts.cluster.store.read().await;
            Ok(requested)
        }
    }
}

/// Refuses what a member's release would misread.
fn require_support(state: &ReplicatedState, body: &BackupEnableBody) -> Result<(), ApiError> {
    let feature = match (&body.encryption, body.target.as_ref().map(|target| &target.credentials)) {
        (Some(_), _) => "encrypted backups",
        (None, Some(Credentials::TemporaryKey { .. })) => "session tokens",
        (None, Some(Credentials::InstanceRole { .. })) => "instance roles",
        (None, None | Some(Credentials::None | Credentials::AccessKey { .. } | Credentials::SshKey { .. })) => {
            return Ok(());
        }
    };
    match releases::member_too_old_for(state, Gate::BackupEncryption) {
        Some(old) => Err(refusal_error(format!(
            "{} runs hasup {}, which does not support {feature}. Nothing was changed. Upgrade all nodes first",
            old.name, old.version
        ))),
        None => Ok(()),
    }
}

/// Enables backups on the active node. Can be repeated after a failure in any step.
pub(super) async fn enable_here(parts: &BackupParts, body: BackupEnableBody) -> Result<BackupRequested, ApiError> {
    let cluster = &parts.cluster;
    let state = cluster.store.read().await?;
    let old = state.record::<BackupSettings>()?;
    // A shorter retention must be accepted although the target is full.
    let keeps_target =
        body.target.is_none() && body.encryption.is_none() && old.as_ref().is_some_and(|old| old.is_enabled);
    let has_temporary_key =
        body.target.as_ref().is_some_and(|target| matches!(target.credentials, Credentials::TemporaryKey { .. }));
    if old.is_none()
        && body.encryption.is_none()
        && let Some((origin, target)) = super::restored_cluster::encrypted_origin(&state)?.zip(body.target.as_ref())
    {
        return Err(omitted_encryption(&origin, &target.location));
    }
    let has_daily_time = body.minute_of_day.is_some();
    let mut settings = merge_settings(parts, old.as_ref(), body)?;
    let location = settings.location.clone();
    let unusable =
        |why: String| refusal_error(format!("{location} cannot be used for backups. Nothing was changed.\n{why}"));
    let on_this_node = |why: String| unusable(format!("{}: {why}", cluster.local_node.name));

    parts.target.check_engine(&location).await.map_err(|error| on_this_node(error.to_string()))?;
    let opened = probe::open_candidate(cluster, &parts.target, settings.clone()).await;
    let (target, _dir) = opened.map_err(|error| on_this_node(error.message))?;
    let is_new = !keeps_target && claim(parts, &state, &target).await.map_err(on_this_node)?;
    let checked = async {
        if keeps_target {
            return Ok(Vec::new());
        }
        if is_new {
            check_leftovers(&target).await.map_err(|why| format!("{}: {why}", cluster.local_node.name))?;
        }
        check_from_all_nodes(parts, &state, &target).await
    };
    let unchecked = match checked.await {
        Ok(unchecked) => unchecked,
        Err(why) => {
            if is_new {
                // An empty mount point must stay unmarked.
                let _reported_on_retry = target.storage.delete(MARKER_KEY).await;
            }
            return Err(unusable(why));
        }
    };
    // The archiver looks after a target that is in use, whose first stanza may be damaged or have expired. The engine
    // needs a primary, so at a site that does not write, the archiver also prepares a new target.
    let is_suspended = has_receiver(&state);
    if is_new && cluster.local_node.has_database && !is_suspended {
        target.engine.prepare_target().await.map_err(|error| on_this_node(error.to_string()))?;
    }

    let same_target = old.as_ref().filter(|old| !is_new && old.location.to_string() == location.to_string());
    if let Some(old) = same_target {
        settings.target_id.clone_from(&old.target_id);
        settings.enabled_at_ms = if old.is_enabled { old.enabled_at_ms } else { settings.enabled_at_ms };
    }
    if same_target.is_none() {
        requests::archive_before_stopping(parts, FINAL_FLUSH_TIMEOUT).await;
    }
    let schedule = health::describe_schedule(&settings.policy, cluster.local_node.has_database);
    let event =
        cluster.setting_change_event(EventKind::Backup, vec![schedule.clone()], format!("backups go to {location}"));
    let replace = |stored: Option<BackupSettings>| match stored == old {
        true => Ok(Some(settings.clone())),
        false => Err(ApiError::new(
            ErrorCode::Conflict,
            "The backup settings changed meanwhile. Nothing was changed. Try again",
        )),
    };
    let has_new_settings = same_target.is_none_or(|old| !parts.target.are_equivalent(old, &settings));
    if has_new_settings {
        cluster.update_record(replace, event).await?;
    }
    // The next updates compare this node's copy of the settings, which a follower gets only after the leader.
    let _reported_by_those_updates = cluster.store.read().await;
    if !unchecked.is_empty() {
        let note = |results: &mut BackupResults| {
            for node in &unchecked {
                results.node_problems.entry(*node).or_insert_with(|| probe::UNCHECKED.to_owned());
            }
        };
        BackupResults::update(cluster, &settings, None, note).await?;
    }

    let BackupResults { runs, archive_failure, .. } = BackupResults::of(&state, &settings)?;
    let has_no_failure = runs.failure.is_none() && archive_failure.is_none();
    let (request, changed) = if is_suspended
        || same_target.is_some_and(|old| old.is_enabled) && has_no_failure && runs.last_success.is_some()
    {
        (None, has_new_settings)
    } else if !has_new_settings && has_no_failure && runs.requested > runs.answered {
        // The first backup is still running.
        (Some(runs.requested), false)
    } else {
        (Some(requests::request_run(cluster, &settings, false, None).await?), true)
    };
    let mut message = format!("Backups go to {location}: {schedule}");
    if is_suspended {
        message += ".\nThey start when this site writes";
    } else if has_daily_time {
        let next = describe_next_daily_time(&settings.policy, now_ms(), &TimeZone::system());
        message += &format!(".\nThat time is in the zone of the active node, and next occurs at {next}");
    }
    if let Some(id) = settings.passphrase_id() {
        message +=
            &format!(".\nThey are encrypted. A restore needs the recovery key that ends in {}", id.recovery_key_id);
    }
    for name in unchecked.iter().map(|node| member_name(*node, &state)) {
        message +=
            &format!(".\nWarning: {name} is unreachable. It checks the target when it returns; see `hasup check`");
    }
    if has_temporary_key {
        message +=
            ".\nWarning: backups stop when the session token expires. Run this command with a new one before that";
    }
    if is_on_own_disk(parts, &location).await {
        message +=
            ".\nWarning: that directory is on the same file system as this node's data, so both can be lost together";
    }
    Ok(BackupRequested { message, request, changed })
}

/// Formats the first time of the daily backup after `after_ms`, with the abbreviation of `zone`.
fn describe_next_daily_time(policy: &BackupPolicy, after_ms: u64, zone: &TimeZone) -> String {
    let next = i64::try_from(policy.next_time(after_ms, zone)).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let next = next.unwrap_or(Timestamp::MAX);
    let local = zone.to_datetime(next);
    format!("{} {:02}:{:02} {}", local.date(), local.hour(), local.minute(), zone.to_offset_info(next).abbreviation())
}

/// Returns the settings that result from `body`, as for a new target.
fn merge_settings(
    parts: &BackupParts,
    old: Option<&BackupSettings>,
    body: BackupEnableBody,
) -> Result<BackupSettings, ApiError> {
    let bad_request = |text: String| ApiError::new(ErrorCode::BadRequest, format!("{text}. Nothing was changed"));
    let before = match old {
        Some(old) => old.policy,
        None => super::restored_cluster::original_backup_policy(&parts.cluster.store.state())?.unwrap_or_default(),
    };
    let policy = BackupPolicy {
        retention_days: body.retention_days.unwrap_or(before.retention_days),
        full_every_days: body.full_every_days.unwrap_or(before.full_every_days),
        minute_of_day: body.minute_of_day.unwrap_or(before.minute_of_day),
        wal_delay_seconds: body.wal_delay_seconds.unwrap_or(before.wal_delay_seconds),
    };
    policy.validate().map_err(|error| bad_request(error.to_string()))?;
    if let Some(target) = &body.target {
        target.location.validate().map_err(|error| bad_request(error.to_string()))?;
    }
    let (location, encrypted_credentials) = match (body.target, old) {
        (Some(target), _) => (target.location, parts.target.encrypt(&target.credentials)?),
        (None, Some(old)) => (old.location.clone(), old.encrypted_credentials.clone()),
        (None, None) => {
            return Err(bad_request(
                "Name a target: a directory, s3://BUCKET/PREFIX or sftp://USER@HOST/PATH".to_owned(),
            ));
        }
    };
    if let Location::Directory { path } = &location
        && [&parts.cluster.local_node.data_dir, &parts.database.postgres.layout().pgdata]
            .iter()
            .any(|own| path.starts_with(own))
    {
        return Err(bad_request(format!("{location} is inside the node's own data")));
    }
    let encryption = match body.encryption {
        Some(EncryptionChoice::On(passphrase)) if !passphrase.is_well_formed() => {
            return Err(bad_request("The passphrase must have 64 hexadecimal digits, and its key's id 8".to_owned()));
        }
        Some(EncryptionChoice::On(passphrase)) => Some(parts.target.encrypt_passphrase(&passphrase)?),
        Some(EncryptionChoice::Off) => None,
        None => kept_encryption(old, &location)?,
    };
    let (target_id, enabled_at_ms) = (uuid::Uuid::new_v4().simple().to_string(), now_ms());
    Ok(BackupSettings {
        is_enabled: true,
        target_id,
        location,
        encrypted_credentials,
        policy,
        enabled_at_ms,
        encryption,
    })
}

/// Returns the encryption of `location` for a request that does not choose one. Encryption never ends by omission.
fn kept_encryption(old: Option<&BackupSettings>, location: &Location) -> Result<Option<StoredPassphrase>, ApiError> {
    match old.filter(|old| old.encryption.is_some()) {
        Some(old) if old.location.to_string() != location.to_string() => {
            Err(omitted_encryption(&old.location.to_string(), location))
        }
        old => Ok(old.and_then(|old| old.encryption.clone())),
    }
}

fn omitted_encryption(former: &str, location: &Location) -> ApiError {
    refusal_error(format!(
        "The backups in {former} are encrypted. Nothing was changed. Add --encrypt for {location} too, or --no-encrypt"
    ))
}

/// Fails if a target that has only lost its marker holds backups with another encryption than it is about to get.
async fn check_leftovers(target: &OpenTarget) -> Result<(), String> {
    let objects = keys::list(&target.storage).await.map_err(|error| format_error_chain(&error))?;
    let Some(newest) = objects.last() else { return Ok(()) };
    match keys::download(&target.storage, newest).await {
        Err(KeysError::Unusable { reason, .. })
            if reason == FormatError::Encrypted || target.settings.encryption.is_some() =>
        {
            Err("it holds earlier backups with another encryption. Choose an empty directory or prefix".to_owned())
        }
        Ok(_) | Err(KeysError::Unusable { .. }) => Ok(()),
        Err(error) => Err(format_error_chain(&error)),
    }
}

/// Marks the target as this cluster's, unless it is already. Returns whether it was unused.
async fn claim(parts: &BackupParts, state: &ReplicatedState, target: &OpenTarget) -> Result<bool, String> {
    if let Some(marker) = target.storage.read_marker().await.map_err(|error| format_error_chain(&error))? {
        let advice = "Choose another directory or prefix. To restore that cluster, see `hasup manual restore-cluster`";
        probe::check_owner(&parts.cluster, &marker).map_err(|why| format!("{why}. {advice}"))?;
        return marker.check_encryption(target.settings.passphrase_id()).map(|()| false).map_err(|why| {
            let advice = match why {
                EncryptionMismatch::NotEncrypted => "Name an empty directory or prefix",
                EncryptionMismatch::Encrypted { .. } => "Add --encrypt, or name an empty directory or prefix",
                EncryptionMismatch::OtherKey { .. } => {
                    "The current target keeps its key if you omit --encrypt. A new key needs an empty directory or prefix"
                }
            };
            format!("{why}. {advice}")
        });
    }
    let encryption = target.settings.passphrase_id().cloned();
    let marker = TargetMarker {
        format: if encryption.is_some() { TargetMarker::FORMAT } else { TargetMarker::PLAIN_FORMAT },
        encryption,
        cluster_id: parts.cluster.local_node.cluster_id.clone(),
        cluster_name: state.cluster_name(),
        has_database: parts.cluster.local_node.has_database,
        created_at: now_ms() / 1000,
    };
    target.storage.create_marker(&marker).await.map_err(|error| format_error_chain(&error))?;
    Ok(true)
}

/// Has every data node read a token from the target, and write there. Returns the nodes that are unreachable. The error
/// has a line for each other node that cannot use the target.
async fn check_from_all_nodes(
    parts: &BackupParts,
    state: &ReplicatedState,
    target: &OpenTarget,
) -> Result<Vec<NodeId>, String> {
    let (cluster, token) = (&parts.cluster, uuid::Uuid::new_v4().to_string());
    let written = target.storage.put(SHARED_PROBE_KEY, token.clone().into()).await;
    written.map_err(|error| format!("{}: {}", cluster.local_node.name, format_error_chain(&error)))?;
    let check = |member: &Member| {
        let (id, name, settings, token) = (member.id, member.name.clone(), target.settings.clone(), token.clone());
        async move {
            let checked = if id == cluster.local_node.me {
                probe::check_candidate(cluster, &parts.target, settings, &token).await
            } else if cluster.current_heartbeat_report(id).is_none() {
                Err(ApiError::new(ErrorCode::Unreachable, "it sends no heartbeats"))
            } else {
                let request = BackupPeerRequest::CheckTarget { settings: Box::new(settings), token };
                peer::call(cluster, id, &request, NODE_CHECK_TIMEOUT).await
            };
            checked.err().map(|error| (id, name, error))
        }
    };
    let data_nodes = state.members.values().filter(|member| member.capabilities().holds_data);
    let checks: Vec<_> = data_nodes.map(|member| check(member)).collect();
    let (mut unchecked, mut failures) = (Vec::new(), Vec::new());
    for (id, name, error) in join_all(checks).await.into_iter().flatten() {
        if error.code == ErrorCode::Unreachable {
            unchecked.push(id);
        } else {
            failures.push(format!("{name}: {}", error.message));
        }
    }
    let _overwritten_next_time = target.storage.delete(SHARED_PROBE_KEY).await;
    if failures.is_empty() { Ok(unchecked) } else { Err(failures.join("\n")) }
}

/// Returns whether `location` is a directory on the file system of this node's data directory.
async fn is_on_own_disk(parts: &BackupParts, location: &Location) -> bool {
    let Location::Directory { path } = location else { return false };
    let (target, own) =
        tokio::join!(tokio::fs::metadata(path), tokio::fs::metadata(&parts.cluster.local_node.data_dir));
    target.is_ok_and(|target| own.is_ok_and(|own| own.dev() == target.dev()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daily_time_is_echoed_with_its_zone() {
        let policy = BackupPolicy { minute_of_day: 150, ..BackupPolicy::default() };
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        assert_eq!(describe_next_daily_time(&policy, 12 * 3_600_000, &berlin), "1970-01-02 02:30 CET");
    }
}
