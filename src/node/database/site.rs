//! What the database of a paired cluster needs besides WAL: the other site's login, and at the following site the
//! writer's settings, access rules, roles and passwords.

use std::sync::Arc;
use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_base::sys::coalesced_sleep::sleep_about;
use hasup_base::types::hex;
use hasup_ha::record::EventKind;
use hasup_ha::site::SitePhase;
use hasup_net::tls::{ClusterSecret, SecretKeyring};
use hasup_postgres::other_site;
use hasup_store::tables::{Command, ReplicatedState};
use zeroize::Zeroizing;

use super::password::AppPasswordSync;
use super::roles_record::RolesRecord;
use super::{LocalDatabase, SHORT_QUERY_TIMEOUT};
use crate::cluster::errors::format_error_chain;
use crate::cluster::site::messages::{Pairing, SharedConfig, SiteCall};
use crate::cluster::site::poll::call_other_site;
use crate::cluster::site::{has_receiver, require_pairing, site_of};
use crate::cluster::{Cluster, STORE_WRITE_TIMEOUT};

/// The delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout for fetching the writer's configuration.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(5);

fn internal_error(error: impl std::error::Error) -> ApiError {
    ApiError::new(ErrorCode::Internal, format_error_chain(&error))
}

/// Returns the password of the role with which each site logs in at the other.
pub(crate) fn site_password(secret: &ClusterSecret) -> Zeroizing<String> {
    Zeroizing::new(hex::encode(&*secret.derive("hasup 2027 password of the other site")))
}

/// Returns the version of this cluster's [`SharedConfig`].
pub(crate) fn config_version(state: &ReplicatedState) -> u64 {
    let trust = state.trust.as_ref().map_or(0, |trust| trust.index);
    state.postgres.index.max(state.record_index::<RolesRecord>()).max(trust)
}

/// Returns this cluster's configuration for the site that follows it.
pub(crate) async fn shared_config(
    cluster: &Cluster,
    passwords: &AppPasswordSync,
    secret: &ClusterSecret,
) -> Result<SharedConfig, ApiError> {
    let state = cluster.store.read().await?;
    let roles = RolesRecord::of(&state)?.reencrypted(&cluster.secret.keyring(), secret);
    Ok(SharedConfig {
        version: config_version(&state),
        postgres: (*state.postgres.value).clone(),
        roles: serde_json::to_value(roles).map_err(internal_error)?,
        application_password: passwords.current_password().map_err(internal_error)?.to_string(),
    })
}

/// Writes the other site's password and CA to this node's files, and admits that site to PostgreSQL.
pub(crate) async fn admit_other_site(cluster: &Cluster, database: &LocalDatabase) -> Result<(), ApiError> {
    let _alone = cluster.site.admission.lock().await;
    let (pairing, secret) = require_pairing(cluster)?;
    let postgres = Arc::clone(&database.postgres);
    let admit = move |_: &_| other_site::admit(&postgres, &site_password(&secret), &pairing.other.ca);
    database.postgres.run_blocking(admit).await.map_err(internal_error)
}

async fn reject_other_site(cluster: &Cluster, database: &LocalDatabase) -> Result<(), ApiError> {
    let _alone = cluster.site.admission.lock().await;
    if site_of(&cluster.store.state()).is_some() {
        return Ok(());
    }
    other_site::reject(&database.postgres, SHORT_QUERY_TIMEOUT).await.map_err(internal_error)
}

/// Admits the other site while the cluster is paired, and rejects it otherwise. Runs until the node stops.
pub(crate) async fn maintain_admission(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    let goal = |state: &ReplicatedState| site_of(state).map(|_| state.record_index::<Pairing>());
    let mut records = cluster.store.records();
    loop {
        let current = goal(&cluster.store.state());
        let applied = match current {
            Some(_) => admit_other_site(&cluster, &database).await,
            None => reject_other_site(&cluster, &database).await,
        };
        if let Err(error) = applied {
            tracing::warn!(%error, "could not update the other site's access to PostgreSQL, retrying");
            sleep_about(RETRY_DELAY * 5).await;
        } else if records.wait_for(|applied| goal(&applied.state) != current).await.is_err() {
            return;
        }
    }
}

/// At the following site, tracks the newest replayed commit, and on the receiver applies the writer's configuration.
/// Runs until the node stops.
pub(crate) async fn follow_writer(
    cluster: Arc<Cluster>,
    database: Arc<LocalDatabase>,
    passwords: Arc<AppPasswordSync>,
) {
    let mut records = cluster.store.records();
    let mut contacts = cluster.site.subscribe();
    loop {
        if !has_receiver(&cluster.store.state()) {
            let mut local = cluster.site.local.lock();
            (local.applied_config, local.newest_commit_ms) = (None, None);
        }
        if records.wait_for(|applied| has_receiver(&applied.state)).await.is_err() {
            return;
        }
        contacts.mark_unchanged();

        if let Err(error) = apply_writers_config(&cluster, &passwords).await {
            tracing::debug!(%error, "could not apply the configuration of the writing site, retrying");
        }
        if has_only_writers_commits(&cluster.store.state(), &database)
            && let Ok(at) = other_site::newest_replayed_commit_ms(&database.postgres, SHORT_QUERY_TIMEOUT).await
        {
            // After a restart, PostgreSQL knows only the commits that it has replayed again.
            let mut local = cluster.site.local.lock();
            local.newest_commit_ms = local.newest_commit_ms.max(at);
        }

        tokio::select! {
            _ = contacts.changed() => {}
            () = sleep_about(RETRY_DELAY) => {}
        }
    }
}

/// Returns whether this node's database is known to be on the writer's history. Until it is rewound, a former writer has
/// newer commits of its own, which would hide how much a promotion loses.
fn has_only_writers_commits(state: &ReplicatedState, database: &LocalDatabase) -> bool {
    let timeline = database.last_observation().live_facts().map(|live| live.timeline);
    let Some(assignment) = state.assignment.as_ref() else { return false };
    assignment.site.as_ref().is_some_and(|site| {
        let is_on_history = |own| site.first_own_timeline.is_none() && assignment.counts_timeline(own);
        site.phase == SitePhase::Following && timeline.is_some_and(is_on_history)
    })
}

async fn apply_writers_config(cluster: &Cluster, passwords: &AppPasswordSync) -> Result<(), ApiError> {
    let is_receiver_of = |term| {
        let state = cluster.store.state();
        state.assignment.as_ref().is_some_and(|assignment| assignment.node == cluster.local_node.me)
            && site_of(&state).is_some_and(|site| site.phase == SitePhase::Following && site.term == term)
    };
    let Some(writer) = cluster.site.fresh_state().filter(|it| it.report.owns_term() && it.is_lease_holder) else {
        return Ok(());
    };
    if !is_receiver_of(writer.report.term) || cluster.site.local.lock().applied_config == Some(writer.config_version) {
        return Ok(());
    }

    let (_, secret) = require_pairing(cluster)?;
    let config: SharedConfig = call_other_site(cluster, &SiteCall::Config, CONFIG_TIMEOUT).await?;
    let state = cluster.store.read().await?;
    if !is_receiver_of(writer.report.term) {
        return Ok(());
    }

    let wanted = config.postgres;
    if *state.postgres.value != wanted {
        let facts = vec!["they were changed at the writing site".to_owned()];
        let step = "PostgreSQL's settings or access rules change".to_owned();
        let event = cluster.setting_change_event(EventKind::OptionsChanged, facts, step);
        let command = Command::SetSharedPostgres { expected: state.postgres.index, shared: wanted.clone() };
        cluster.store.write(command, event, STORE_WRITE_TIMEOUT).await?;
    }

    let roles: RolesRecord = serde_json::from_value(config.roles).map_err(internal_error)?;
    if roles != RolesRecord::default() || state.record_index::<RolesRecord>() > 0 {
        let of_pairing = SecretKeyring { current: secret, former: Vec::new() };
        let roles = roles.reencrypted(&of_pairing, &cluster.secret.current());
        // No restore in place has happened at this site since those orders.
        let restore = crate::cluster::operations::latest_restore(&state)?.map_or(0, |restore| restore.id);
        cluster.update_record(|_| Ok(Some(RolesRecord { restore, ..roles.clone() })), None).await?;
    }
    let password = Zeroizing::new(config.application_password);
    passwords.adopt_password(password.clone()).await.map_err(internal_error)?;

    // A compare-and-set may have lost against another write.
    let has_settings = *cluster.store.read().await?.postgres.value == wanted;
    if has_settings && passwords.current_password().is_ok_and(|current| current == password) {
        cluster.site.local.lock().applied_config = Some(config.version);
    }
    Ok(())
}
