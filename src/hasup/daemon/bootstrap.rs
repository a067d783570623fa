//! Bootstraps the first node of a new cluster: its CA, its database, and the first entries of the store.
//!
//! Each step is skipped if an interrupted attempt has already completed it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use hasup_base::codec;
use hasup_base::config::NodeConfig;
use hasup_base::sys::clock::wall_now;
use hasup_base::sys::fs::{remove_durably, write_durably};
use hasup_base::sys::optional;
use hasup_base::types::{ClusterEpoch, DataIncarnation, Generation, Lsn, NodeId, Timeline, WalPosition, hex};
use hasup_data_dir::identity::SavedNodeIdentity;
use hasup_data_dir::init_request::{FollowedSite, require_fit_as_first_node};
use hasup_ha::event_details::EventDetails;
use hasup_ha::options;
use hasup_ha::record::{
    Assignment, AssignmentReason, ClusterIdentity, ClusterOptions, ClusterSecrets, DecisionExplanation, EventKind,
    HistoryEvent, MemberKind, SyncStandbySet,
};
use hasup_ha::site::Site;
use hasup_net::tls::{NodeCredentials, NodeIdentity, NodePrivateKeys};
use hasup_node::{FIRST_NODE_PRIORITY, Node, Pairing, PairingGrant};
use hasup_postgres::Postgres;
use hasup_postgres::adopt::{AdoptionError, AdoptionPlan};
use hasup_postgres::config::cluster_settings;
use hasup_postgres::controldata::system_identifier;
use hasup_postgres::initdb::initdb;
use hasup_postgres::node_setup::{inspect_adoption, refuse_existing_database, require_replaceable_pgdata};
use hasup_postgres::wal::readability::require_readable_wal;
use hasup_postgres::wal::timeline_history;
use hasup_postgres::{ControlData, PostgresLayout, PostgresPrograms};
use hasup_store::raft::Consensus;
use hasup_store::request_id;
use hasup_store::tables::{Command, CommandReply, NewMember, Proposal, ReplicatedState, agent_cluster};

use super::prepared_restore::PreparedRestore;
use super::{certificate_hosts, follow, random_bytes};

/// The node ID of a cluster's first member.
const FIRST_NODE_ID: NodeId = NodeId(1);
/// Timeout for creating a new database with `initdb`.
const INITDB_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for the first node to become the Raft leader.
const FIRST_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for one write to the store. Installing a million restored keys takes seconds.
const STORE_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The source of a new cluster's data.
pub(super) enum Origin<'a> {
    /// A new or adopted database, or none.
    Database,
    Restore(&'a PreparedRestore),
    /// Another cluster, whose second site this one becomes.
    Follow(Box<PairingGrant>),
}

/// Returns the path of the file that holds the encrypted CA until it is written to the store.
fn bootstrap_ca_path(data_dir: &Path) -> PathBuf {
    data_dir.join("founding-trust.json")
}

/// Inspects the database to adopt again and requires it to be stopped, because it may have changed since the operator's
/// command checked it.
fn inspect_stopped_database(config: &NodeConfig) -> Result<AdoptionPlan, AdoptionError> {
    let adoption = inspect_adoption(config, nix::unistd::geteuid().as_raw())?;
    if adoption.running.is_none() {
        return Ok(adoption);
    }
    let problem = "PostgreSQL is running in it again. Stop it, make sure that nothing restarts it, then run this again"
        .to_owned();
    Err(AdoptionError { pgdata: adoption.pgdata, problems: vec![problem], running: None })
}

/// Creates the first node's CA, certificates and identity, and creates or adopts its database.
pub(super) async fn prepare_first_node(
    config: &NodeConfig,
    programs: &PostgresPrograms,
    layout: &PostgresLayout,
    adopt: bool,
    restore: Option<&PreparedRestore>,
    follow: Option<&FollowedSite>,
) -> anyhow::Result<SavedNodeIdentity> {
    require_fit_as_first_node(config)?;
    let adoption = if !config.has_database {
        None
    } else if adopt {
        Some(inspect_stopped_database(config)?)
    } else if restore.is_some() {
        anyhow::ensure!(
            optional::exists(layout.pgdata.join("PG_VERSION"))?,
            "the restored database is not in {}. The node did not start. Run `hasup destroy --yes`, then \
             `hasup start --from` again",
            layout.pgdata.display()
        );
        None
    } else {
        require_replaceable_pgdata(config)?;
        refuse_existing_database(layout)?;
        None
    };
    require_readable_wal(programs, layout).await?;

    let cluster_id = hex::encode(&random_bytes::<8>()?);
    let node = NodeIdentity { node: FIRST_NODE_ID, name: config.node_name.clone(), cluster_id: cluster_id.clone() };
    let keys = NodePrivateKeys::load_or_generate(&config.data_dir).context("create this node's keys")?;
    let (trust, authority) = NodeCredentials::for_new_cluster(keys, node, certificate_hosts(config), wall_now())
        .context("create the cluster's CA")?;
    let postgres_major = match follow {
        Some(followed) => {
            Some(follow::pair(config, programs, followed, &cluster_id, trust.ca_certificates.concat()).await?)
        }
        None => None,
    };
    trust.save(&config.data_dir).context("save this node's certificates")?;
    let mut sealed = authority.to_encrypted_record(&trust.cluster_secret).context("encrypt the CA's key")?;
    sealed.nodes_use_password = match &adoption {
        Some(adoption) => adoption.has_own_tls,
        None => restore.is_some_and(|restore| restore.keys.header.nodes_use_password),
    };
    let bytes = serde_json::to_vec(&sealed).context("encode the CA")?;
    write_durably(&bootstrap_ca_path(&config.data_dir), &bytes, 0o600).context("save the CA")?;
    if let Some(adoption) = adoption {
        tracing::info!(folder = %layout.pgdata.display(), version = adoption.major, "adopting the database");
        adoption.take_over(layout).context("adopt the database")?;
    } else if config.has_database && follow.is_none() && !optional::exists(layout.pgdata.join("PG_VERSION"))? {
        tracing::info!(folder = %layout.pgdata.display(), version = programs.major, "creating a new PostgreSQL database");
        let settings = &config.postgres.settings;
        initdb(programs, layout, settings, INITDB_TIMEOUT).await.context("create a new PostgreSQL database")?;
    }
    if follow.is_none() {
        Node::mark_new_database_intact(&config.data_dir).context("save this node's promises to the cluster")?;
    }
    let identity = SavedNodeIdentity {
        node_id: FIRST_NODE_ID,
        name: config.node_name.clone(),
        cluster_id,
        cluster_generation: 1,
        peers: Vec::new(),
        postgres_major,
        no_postgres: !config.has_database,
    };
    identity.save(&config.data_dir)?;
    Ok(identity)
}

/// Writes a new cluster's initial records to the store: its identity, first member, CA, options and first assignment.
pub(super) async fn write_initial_cluster_records(
    config: &NodeConfig,
    identity: &SavedNodeIdentity,
    trust: &NodeCredentials,
    consensus: &Consensus,
    changes: &BTreeMap<String, String>,
    postgres: &Postgres,
    is_agent: bool,
    origin: &Origin<'_>,
) -> anyhow::Result<()> {
    let restore = if let Origin::Restore(restore) = origin { Some(*restore) } else { None };
    let (timeline, system_identifier) = match origin {
        Origin::Follow(grant) => (grant.timeline, grant.system_identifier),
        Origin::Database | Origin::Restore(_) if config.has_database => (
            read_newest_timeline_on_disk(postgres.programs(), postgres.layout()).await?,
            Some(system_identifier(&postgres.layout().pgdata).context("read which database this is")?),
        ),
        Origin::Database | Origin::Restore(_) => Default::default(),
    };
    if !consensus.is_initialized().await? {
        consensus.initialize_single().await.context("start the Raft group")?;
    }
    let mut leadership = consensus.leadership();
    let leads = leadership.wait_for(|leadership| leadership.is_leader);
    tokio::time::timeout(FIRST_ELECTION_TIMEOUT, leads)
        .await
        .context("the first node did not become the Raft leader in time")??;

    let state = || std::sync::Arc::clone(&consensus.state().borrow().state);
    if restore.is_some() {
        // An interrupted attempt may have left entries that are not applied yet.
        propose(consensus, Command::AppendEvents, None).await?;
        codec::switch_to_format_2();
    }
    if state().identity.is_none() {
        let cluster = ClusterIdentity {
            id: identity.cluster_id.clone(),
            name: identity.cluster_id.clone(),
            generation: ClusterEpoch(identity.cluster_generation),
            system_identifier,
        };
        propose(consensus, Command::SetIdentity { expected: 0, identity: cluster }, None).await?;
    }
    if state().members.is_empty() {
        let member = NewMember {
            name: config.node_name.clone(),
            kind: MemberKind::Data,
            peer_addresses: config.peer.advertise.iter().map(ToString::to_string).collect(),
            api_address: config.api.advertise.first().map(ToString::to_string).unwrap_or_default(),
            postgres_host: config.postgres.advertise.host.to_string(),
            postgres_port: super::advertised_postgres_port(config),
            pulse_key: trust.keys.heartbeat_public_key(),
            priority: FIRST_NODE_PRIORITY,
            nofailover: false,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        propose(consensus, Command::AddMember { member, token: None }, None).await?;
    }
    let founding = bootstrap_ca_path(&config.data_dir);
    if state().trust.is_none() {
        let bytes = std::fs::read(&founding).context("read the CA that was created at the start")?;
        let sealed: ClusterSecrets =
            serde_json::from_slice(&bytes).context("decode the CA that was created at the start")?;
        // The only member can read format 2.
        codec::switch_to_format_2();
        propose(consensus, Command::SetTrust { expected: 0, trust: sealed }, None).await?;
    }
    let mut all_changes = restore.map(|restore| restore.keys.header.options.clone()).unwrap_or_default();
    all_changes.extend(changes.clone());
    let mut wished = options::apply_option_changes(&ClusterOptions::for_new_cluster(), &all_changes)
        .map_err(|error| anyhow::anyhow!(error.to_string()))?;
    wished.durability = wished.durability.for_single_node();
    if *state().options.value != wished && state().options.index == 0 {
        propose(consensus, Command::set_options(None, wished), None).await?;
    }
    if is_agent && !agent_cluster::is_agent_cluster(&state()) {
        propose(consensus, Command::Transact { steps: vec![agent_cluster::marker_step()], reads: false }, None).await?;
    }
    if state().assignment.is_none() {
        let mut event = first_event(&state(), config);
        if let Some(restore) = restore {
            for command in restore.commands(&state())? {
                propose(consensus, command, None).await?;
            }
            if config.has_database {
                let shared = restore.postgres_config();
                let written = cluster_settings::write_before_first_start(postgres, &shared).await;
                written.context("write PostgreSQL's restored settings")?;
            }
            event.why.facts.push(format!("it is restored from a backup of cluster {}", restore.keys.header.cluster_id));
        }
        let mut assignment = first_assignment(timeline);
        if let Origin::Follow(grant) = origin {
            let pairing = Pairing::new(&grant.secret, &trust.cluster_secret, grant.state.site.clone())?;
            propose(consensus, Command::set_record(&state(), Some(&pairing)), None).await?;
            // The access rules must be in force before the copy of the database admits its first client.
            let shared = grant.postgres.clone();
            propose(consensus, Command::SetSharedPostgres { expected: state().postgres.index, shared }, None).await?;

            assignment = Assignment { timeline, ..assignment.with_site(Site::second(&grant.state.report, timeline)) };
            event.why.facts.push(format!("it follows the cluster {}", grant.state.site.name));
            event.why.step = format!("{} becomes the receiver under generation 1", config.node_name);
        }
        propose(consensus, Command::SetAssignment { expected: 0, assignment }, Some(event)).await?;
    }
    remove_durably(&founding).context("remove the local copy of the CA, which is in the store now")?;
    Ok(())
}

/// Returns the newest timeline of the database on disk, which is 1 for a new database.
async fn read_newest_timeline_on_disk(
    programs: &PostgresPrograms,
    layout: &PostgresLayout,
) -> anyhow::Result<Timeline> {
    let control = ControlData::read(programs, layout).await.context("read the database's control file")?;
    let histories = timeline_history::read_all_histories(&layout.wal_dir()).context("read the database's timelines")?;
    Ok(control.timeline.max(timeline_history::newest_real_history(&histories).timeline))
}

/// Returns a new cluster's first assignment: a single node without synchronous standbys. Its database, on `timeline`,
/// is promoted like any other.
fn first_assignment(timeline: Timeline) -> Assignment {
    let generation = Generation(1);
    Assignment {
        generation,
        node: FIRST_NODE_ID,
        incarnation: DataIncarnation(1),
        promoted: generation,
        timeline: Timeline(timeline.0 + 1),
        start: WalPosition { timeline, lsn: Lsn(0) },
        why: AssignmentReason::Bootstrap,
        voter_sets: vec![[FIRST_NODE_ID].into()],
        commit_sets: vec![SyncStandbySet::none()],
        opened: false,
        since_opened: Vec::new(),
        site: None,
    }
}

fn first_event(state: &ReplicatedState, config: &NodeConfig) -> HistoryEvent {
    let id = state.identity.as_ref().map(|identity| identity.value.id.clone()).unwrap_or_default();
    let why = DecisionExplanation {
        facts: vec![format!("an operator started cluster {id} on {}", config.node_name)],
        rule: "L23".to_owned(),
        step: format!("{} becomes active under generation 1", config.node_name),
    };
    let at_ms = u64::try_from(wall_now().as_millis()).unwrap_or(u64::MAX);
    HistoryEvent {
        at_ms,
        by: FIRST_NODE_ID,
        generation: Generation(1),
        kind: EventKind::Assigned.as_str().to_owned(),
        why,
        details: Some(Box::new(EventDetails {
            new_active: Some(config.node_name.to_string()),
            ..EventDetails::default()
        })),
    }
}

async fn propose(consensus: &Consensus, command: Command, event: Option<HistoryEvent>) -> anyhow::Result<()> {
    let at_ms = u64::try_from(wall_now().as_millis()).unwrap_or(u64::MAX);
    let name = command.name();
    let mut proposal = Proposal::new(request_id(), at_ms, command);
    proposal.events.extend(event);
    let reply = consensus.propose(proposal, STORE_WRITE_TIMEOUT).await;
    let reply = reply.with_context(|| format!("write {name} to the store"))?;
    if let CommandReply::Applied { index } = reply {
        // The caller decides its next step from this node's state.
        consensus.state().wait_for(|applied| applied.index >= index).await.context("the store has stopped")?;
    }
    match reply {
        CommandReply::Applied { .. }
        | CommandReply::MemberAdded { .. }
        | CommandReply::Nothing
        | CommandReply::Done { .. } => Ok(()),
        CommandReply::Failed { .. } => anyhow::bail!("the store refused {name}"),
        CommandReply::Conflict { current } => {
            anyhow::bail!("the store was changed meanwhile, at index {current} ({name})")
        }
        CommandReply::Refused { reason } => Err(reason).with_context(|| format!("write {name} to the store")),
    }
}
