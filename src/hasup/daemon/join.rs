//! Joining a cluster: sends a join request to a member and saves the grant. Existing data is not touched before the
//! grant.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use hasup_base::codec;
use hasup_base::config::{NodeConfig, Secret};
use hasup_base::types::ClusterEpoch;
use hasup_data_dir::identity::{KnownPeer, SavedNodeIdentity};
use hasup_data_dir::rejoin::rejoin_keeps_database;
use hasup_ha::record::Member;
use hasup_net::peer::join::{
    JoinError, JoinGrant, JoinRefusal, JoinRequest, JoinTokenText, ProbeKey, join as ask, serve_dial_back_probes,
};
use hasup_net::ports;
use hasup_net::tls::NodePrivateKeys;
use hasup_postgres::PostgresPrograms;
use hasup_postgres::layout::{disk_usage_bytes, free_bytes};
use hasup_postgres::node_setup::{layout, nearest_existing_dir, require_replaceable_pgdata};
use hasup_postgres::wal::readability::require_readable_wal;
use tokio::net::{TcpListener, UdpSocket};

use super::certificate_hosts;
use super::recovery::rejoin::record_join_attempt;

/// Timeout for the cluster's response to a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(90);

/// Joins the cluster through the members at `targets` and returns this node's new identity. `options` are the cluster
/// options that the operator expects. `is_rejoin` is set for a node that has been a member of the cluster before.
pub(super) async fn join(
    config: &NodeConfig,
    programs: &PostgresPrograms,
    targets: &[String],
    token: &Secret,
    options: &BTreeMap<String, String>,
    is_rejoin: bool,
) -> anyhow::Result<SavedNodeIdentity> {
    let brings_data = rejoin_keeps_database(&config.data_dir)?;
    let mut room =
        free_bytes(nearest_existing_dir(&config.postgres.data_dir)).context("measure the free disk space")?;
    if brings_data {
        // A base backup would replace the existing data, so that space counts as free.
        room += disk_usage_bytes(&config.postgres.data_dir);
    } else {
        require_empty_directories(config)?;
    }
    let token: JoinTokenText = token.expose().parse().map_err(|error| anyhow::anyhow!("{error}"))?;
    if !is_rejoin {
        require_readable_wal(programs, &layout(config)).await?;
    }
    let keys = NodePrivateKeys::load_or_generate(&config.data_dir).context("create this node's keys")?;
    let probe_key = ProbeKey::generate().context("prepare for the members' connection test")?;
    let mut request = JoinRequest {
        token: token.proof(),
        name: config.node_name.clone(),
        kind: super::configured_kind(config),
        csr: keys.csr().context("create a certificate signing request")?,
        pulse_key: keys.heartbeat_public_key(),
        peer_addresses: config.peer.advertise.iter().map(ToString::to_string).collect(),
        api_address: config.api.advertise.first().map(ToString::to_string).unwrap_or_default(),
        postgres_host: config.postgres.advertise.host.to_string(),
        postgres_port: super::advertised_postgres_port(config),
        extra_names: certificate_hosts(config),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        postgres_major: config.runs_postgres().then_some(programs.major),
        free_disk_bytes: room,
        probe_key: probe_key.clone(),
        options: options.clone(),
    };
    request.options.extend(config.zone.iter().map(|zone| (JoinRequest::ZONE_KEY.to_owned(), zone.to_string())));
    let listeners = ports::listen(&config.peer, ports::PortPurpose::Peer).await?;
    let mut sockets = Vec::new();
    for listener in listeners {
        let address = listener.local_addr().context("read the address of the peer port")?;
        let udp = UdpSocket::bind(address).await.with_context(|| format!("listen on UDP {address} for heartbeats"))?;
        sockets.push((listener, udp));
    }
    if brings_data {
        record_join_attempt(&config.data_dir)?;
    }
    let asking = async {
        let mut first = ask(targets, &token, &request, JOIN_TIMEOUT).await;
        // A member of an earlier release takes the zone for an unknown option. The node sets it once all are upgraded.
        if matches!(first, Err(JoinError::Refused(JoinRefusal::BadRequest { .. })))
            && request.options.remove(JoinRequest::ZONE_KEY).is_some()
        {
            let second = ask(targets, &token, &request, JOIN_TIMEOUT).await;
            if !matches!(second, Err(JoinError::Refused(JoinRefusal::NeedsZone))) {
                first = second;
            }
        }
        let Err(JoinError::Refused(JoinRefusal::WrongPostgres { cluster, .. })) = &first else {
            return first.context("join the cluster");
        };
        // The request named this machine's default major version, but the cluster's version may be installed too.
        let bin_dir = config.postgres.bin_dir.as_deref();
        if let Ok(programs) = PostgresPrograms::find(bin_dir, Some(*cluster)) {
            if !is_rejoin {
                require_readable_wal(&programs, &layout(config)).await?;
            }
            request.postgres_major = Some(*cluster);
            return ask(targets, &token, &request, JOIN_TIMEOUT).await.context("join the cluster");
        }
        match bin_dir {
            Some(folder) => first.with_context(|| {
                format!("`postgres.bin_dir` restricts hasup to the PostgreSQL programs in {}", folder.display())
            }),
            None => first.context("join the cluster"),
        }
    };
    let grant = tokio::select! {
        granted = asking => granted?,
        () = answer_probes_on_all_sockets(sockets, probe_key) => anyhow::bail!("the peer port was closed while joining"),
    };
    save_grant(config, &request, grant, keys)
        .context("the cluster accepted this node, but saving the membership on this node failed")
}

/// Saves the certificates and the node identity from a join grant.
fn save_grant(
    config: &NodeConfig,
    request: &JoinRequest,
    grant: JoinGrant,
    keys: NodePrivateKeys,
) -> anyhow::Result<SavedNodeIdentity> {
    let (members, generation) = decode_members_and_epoch(&grant.members).context("read the list of members")?;
    grant.trust(keys).save(&config.data_dir).context("save this node's certificates")?;
    let known = |member: Member| KnownPeer { id: member.id, name: member.name, peer_addresses: member.peer_addresses };
    let identity = SavedNodeIdentity {
        node_id: grant.node_id,
        name: config.node_name.clone(),
        cluster_id: grant.cluster_id.clone(),
        cluster_generation: generation.0,
        peers: members.into_iter().map(known).collect(),
        postgres_major: request.postgres_major,
        no_postgres: !config.has_database,
    };
    if !config.has_database && !config.is_witness {
        // There is no base backup to wait for.
        hasup_node::Node::mark_new_database_intact(&config.data_dir)
            .context("save this node's promises to the cluster")?;
    }
    identity.save(&config.data_dir)?;
    tracing::info!(node = %identity.node_id, cluster = identity.cluster_id, "joined");
    Ok(identity)
}

/// Decodes the member list of a join grant and the cluster epoch, which follows the list unless it is the first epoch.
fn decode_members_and_epoch(granted: &[u8]) -> Result<(Vec<Member>, ClusterEpoch), codec::CodecError> {
    match codec::decode_prefix(granted)? {
        (members, 0) => Ok((members, ClusterEpoch(1))),
        _ => codec::decode(granted),
    }
}

async fn answer_probes_on_all_sockets(sockets: Vec<(TcpListener, UdpSocket)>, key: ProbeKey) {
    let answering = sockets.into_iter().map(|(tcp, udp)| serve_dial_back_probes(tcp, udp, key.clone()));
    futures_util::future::join_all(answering).await;
}

/// Fails unless the PostgreSQL data directory and the Raft directory are empty, because they might hold the only copy
/// of some data. Not used for a rejoining node whose database is fully contained in the cluster's.
fn require_empty_directories(config: &NodeConfig) -> anyhow::Result<()> {
    if config.has_database {
        require_replaceable_pgdata(config)?;
    }
    for folder in [&config.postgres.data_dir, &config.data_dir.join("raft")] {
        if !is_empty(folder)? {
            let cure = match folder.starts_with(&config.data_dir) {
                true => "run `hasup destroy --yes` here; otherwise choose another --data-dir",
                // `hasup destroy` does not delete a directory outside the data directory.
                false => "empty it; otherwise choose another --postgres-data-dir",
            };
            anyhow::bail!(
                "{} is not empty. The node did not join, and nothing was changed. If you do not need the data, {cure}",
                folder.display()
            );
        }
    }
    if config.has_database {
        layout(config).check_staging_dirs()?;
    }
    Ok(())
}

fn is_empty(folder: &Path) -> anyhow::Result<bool> {
    match std::fs::read_dir(folder) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error).with_context(|| format!("list {}", folder.display())),
    }
}
