//! Carries out what `hasup recover` ordered, before anything of the node has begun: its store becomes that of a cluster of one (L26).
//!
//! Each step may be cut off, and is then taken again: the order stays until all are done.

use std::fs;
use std::path::Path;

use anyhow::Context;

use super::identity::Identity;
use crate::node::durable_file::DurableFile;
use crate::node::recovery::RecoveryOrder;
use crate::raft::begin_anew;
use crate::sys::fs::fsync_dir;

/// Returns the identity that the node has from now on.
pub(super) async fn carry_out(data_dir: &Path, identity: Option<Identity>) -> anyhow::Result<Option<Identity>> {
    let Some(mut identity) = identity else { return Ok(None) };
    let Some(order) = RecoveryOrder::load(data_dir).context("read what `hasup recover` ordered")? else {
        return Ok(Some(identity));
    };
    let life = order.generation.life();
    let (raft, new, old) =
        (data_dir.join("raft"), data_dir.join("raft.recovered"), data_dir.join(format!("raft.before-life-{life}")));
    if identity.cluster_generation != order.generation.0 {
        if !old.exists() {
            remove(&new)?;
            let durable = DurableFile::open(&data_dir.join("promises")).context("read this node's promises")?.get();
            let survivor = order.survivor(identity.node_id, &durable);
            let made = begin_anew(&raft, &new, identity.node_id, |state, index| {
                state.recover(index, &survivor).map_err(str::to_owned)
            });
            made.await.context("make the store of a cluster of one")?;
            fsync_dir(data_dir).context("save the new store")?;
            fs::rename(&raft, &old).context("put the former store aside")?;
        }
        if new.exists() {
            fs::rename(&new, &raft).context("put the new store in place")?;
        }
        fsync_dir(data_dir).context("save the new store")?;
        order.record_start(data_dir).context("save when the new epoch started")?;
        identity.cluster_generation = order.generation.0;
        identity.peers.clear();
        identity.save(data_dir)?;
    }
    RecoveryOrder::forget(data_dir).context("save that the recovery is done")?;
    // it says nothing that the new one lacks
    remove(&old)?;
    tracing::warn!(life, "the cluster goes on with this node alone");
    Ok(Some(identity))
}

pub(super) fn remove(folder: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}
