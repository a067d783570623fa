//! A node that was left behind comes back: it asks whoever went on for a join token, and begins anew with it, its former data put aside (L26).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::Shared;
use super::admin::refused;
use super::error::HandleError;
use super::handle::{Answer, Rejoining};
use crate::config::Secret;
use crate::ha::record::Member;
use crate::peer::{PeerAddress, PeerClient, PeerRequest, PeerResponse};
use crate::postgres::layout::free_bytes;
use crate::postgres::lost::kept::FORMER;
use crate::sys::fs::write_durably;
use crate::tls::config::MemberProtocol;
use crate::types::NodeId;

/// How long the token admits: the copy begins at once.
const TOKEN_TTL: Duration = Duration::from_secs(3600);
/// How long a node may take to answer and to write the token.
const ASK_LIMIT: Duration = Duration::from_secs(10);
/// A copy needs this much more than the database has now.
const HEADROOM_BYTES: u64 = 256 << 20;

/// The file that names the last time that the node left a history of its own behind.
pub const PARTED: &str = "parted";

/// Returns what is in that file; nothing where that never happened.
pub(super) fn parted(data_dir: &Path) -> String {
    std::fs::read_to_string(data_dir.join(PARTED)).unwrap_or_default()
}

/// How a node that was left behind begins anew, kept until it has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejoinOrder {
    /// Members to ask, as `host:port` of their peer port.
    pub targets: Vec<String>,
    /// What admits it.
    #[serde(serialize_with = "Secret::serialize_exposed")]
    pub token: Secret,
    /// Where the former database is put; none where it is deleted or kept.
    pub aside: Option<PathBuf>,
    /// Whether the former database stays in place, as the cluster has all of it.
    #[serde(default)]
    pub keeps_data: bool,
}

/// What becomes of the database of a node that joins again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Former {
    /// It is put aside: it may hold rows that no other node has.
    Aside,
    /// It is deleted, as a person has said.
    Dropped,
    /// It stays, as the cluster has all of it, and follows on.
    Kept,
}

impl RejoinOrder {
    /// Returns where it is kept below `folder`.
    pub fn path(folder: &Path) -> PathBuf {
        folder.join("rejoin.json")
    }

    /// Reads the order of the node of `data_dir`; none where there is none.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn load(data_dir: &Path) -> io::Result<Option<Self>> {
        match std::fs::read(Self::path(data_dir)) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Notes that the node has left a history behind that is not the cluster's, under a name of its own for this time.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn note_parted(&self, data_dir: &Path) -> io::Result<()> {
        let name = blake3::hash(self.token.expose().as_bytes()).to_hex();
        write_durably(&data_dir.join(PARTED), &name.as_bytes()[..16], 0o600)
    }

    fn save(&self, data_dir: &Path) -> io::Result<()> {
        write_durably(&Self::path(data_dir), &serde_json::to_vec(self).map_err(io::Error::other)?, 0o600)
    }
}

impl Shared {
    /// Answers a node that was left behind and wants to come back, with a join token and the size of the database.
    pub(super) async fn let_return(&self) -> Result<PeerResponse, HandleError> {
        if self.role.pulses.newer_cluster().is_some() {
            return Err(refused("the cluster does not go on with this node either"));
        }
        let Answer::Token(token) = self.create_token(TOKEN_TTL).await? else {
            return Err(refused("the store gave an unexpected answer"));
        };
        let bytes = self.postgres.database_bytes().await.unwrap_or(0);
        Ok(PeerResponse::MayReturn { token: token.join_token.expose().to_owned(), bytes })
    }

    /// Returns the addresses at which to ask `member`: first the one that its epoch notices come from, as a snapshot may be recovered elsewhere.
    fn rejoin_addresses(&self, member: &Member) -> Vec<String> {
        let source = self.role.pulses.notice_source(member.id).map(|source| source.to_string());
        source.into_iter().chain(self.network.hints.addresses_of(member)).collect()
    }

    async fn ask_to_return(&self, member: &Member) -> Result<PeerResponse, String> {
        let (client, links) = PeerClient::new(Arc::clone(&self.network.tls));
        let addresses = self.network.resolver.with_known(&self.rejoin_addresses(member));
        client.set_peers([PeerAddress { id: member.id, name: member.name.clone(), addresses }]);
        let asked = client.call(member.id, MemberProtocol::Bulk, PeerRequest::Return, ASK_LIMIT);
        tokio::select! {
            answer = asked => answer.map_err(|error| error.to_string()),
            () = links.run(Handle::current()) => Err(format!("{} could not be asked", member.name)),
        }
    }

    /// Has the next start of this daemon, which follows at once, join the cluster that went on without it. The former database is
    /// treated as `former` says. Only members `among` these are asked.
    pub(super) async fn rejoin(&self, former: Former, among: impl Fn(NodeId) -> bool) -> Result<Answer, HandleError> {
        let name = self.own.name.as_str();
        let own = self.own.cluster_generation;
        if self.role.pulses.newer_cluster().is_none()
            && let Some(removed) = self.membership.message(name, &self.store.state())
        {
            return Err(refused(format!("Nothing was done. {removed}")));
        }
        if self.role.pulses.newer_cluster().is_none_or(|newer| newer.life() <= own.life()) {
            let isolated = self.writes_blocked.lock().clone().filter(|blocked| blocked.reason.is_isolated());
            return Err(refused(match (self.told_of_life(), isolated) {
                (Some(told), _) => format!("Nothing was done. {told}"),
                (None, Some(blocked)) if blocked.reason.is_outside_cluster() => {
                    format!("Nothing was done. {}", blocked.next)
                }
                (None, Some(blocked)) => format!(
                    "{name} has no quorum and has not learned of a recovery, so it cannot tell whether it has to rejoin. \
                     Nothing was done. If the cluster was recovered on a node that has a new address, run \
                     `hasup nodes moved NODE=ADDRESS` here first.\n{blocked}"
                ),
                (None, None) => format!(
                    "{name} belongs to the cluster that goes on, so there is nothing to join again. Nothing was done. `hasup status` shows how it is"
                ),
            }));
        }
        let layout = self.postgres.postgres.layout();
        let place = layout.place();
        // a witness has none
        let former = if former == Former::Aside && !place.exists() { Former::Dropped } else { former };
        if layout.is_fixed() && former != Former::Kept {
            return Err(refused(format!(
                "{} is a mount point, or in a folder that hasup's user may not write to, so the database in it cannot be put aside as a \
                 whole. Nothing was done. Save what you need, then run `hasup destroy --yes` and `hasup join` here",
                layout.place().display()
            )));
        }
        let state = self.store.state();
        let mut why = Vec::new();
        // where this node went on alone itself, the one that stays is among those that it went on without
        let known = state.members.values().map(AsRef::as_ref).chain(state.are_left_behind());
        let known: Vec<&Member> = known.filter(|member| member.id != self.own.me && among(member.id)).collect();
        for member in known {
            let (token, bytes) = match self.ask_to_return(member).await {
                Ok(PeerResponse::MayReturn { token, bytes }) => (token, bytes),
                Ok(other) => {
                    why.push(format!("{}: {}", member.name, other.why_not()));
                    continue;
                }
                Err(error) => {
                    why.push(error);
                    continue;
                }
            };
            let free = if former == Former::Aside {
                free_bytes(&place).map_err(|error| refused(format!("{error}. Nothing was done")))?
            } else {
                u64::MAX
            };
            if free < bytes + HEADROOM_BYTES {
                return Err(refused(format!(
                    "The database has {} MB, and {} MB are free beside the one that is here. Nothing was done. Free some space, or delete the \
                     database of {name} with `hasup rejoin --drop`",
                    bytes >> 20,
                    free >> 20
                )));
            }
            let life = own.life() + 1;
            let aside = (former == Former::Aside).then(|| place.with_file_name(format!("{FORMER}{life}")));
            if let Some(taken) = aside.iter().find(|aside| aside.exists()) {
                return Err(refused(format!(
                    "{} is there already, and the database of {name} would be put there. Nothing was done. Move it away",
                    taken.display()
                )));
            }
            let order = RejoinOrder {
                targets: self.rejoin_addresses(member),
                token: Secret::new(token),
                aside: aside.clone(),
                keeps_data: former == Former::Kept,
            };
            order.save(&self.own.data_dir).map_err(|error| refused(format!("{error}. Nothing was done")))?;
            tracing::warn!(to = %member.name, "this node joins the cluster that went on without it; restarting hasup for that");
            self.signals.renewal.notify_one();
            return Ok(Answer::Rejoining(Rejoining { node: name.to_owned(), member: member.name.to_string(), aside }));
        }
        Err(refused(format!(
            "No node of the cluster that went on can be asked ({}). Nothing was done. Open the peer port (UDP and TCP) to the \
             recovered node and try again. Or copy the database of {name} elsewhere, as it may hold rows that the cluster lacks, and \
             then run `hasup destroy --yes` and `hasup join` here",
            why.join("; ")
        )))
    }
}
