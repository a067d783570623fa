//! Handles a server's saved services and checks after a downgrade and a second upgrade.
//!
//! Releases before 0.18.0 change only the catalog. If one has served since the entries were saved, the server adopts
//! them from there, as at its first upgrade.

use std::fs;

use anyhow::Context;
use hasup_base::sys::fs::fsync_dir;
use hasup_base::sys::optional;
use hasup_consul::ClientAgent;
use hasup_store::raft::read_stored_state;

use super::directory::{SavedFormation, ServerDirectory};
use crate::daemon::identity::SavedNodeIdentity;
use crate::daemon::recovery::remove_dir_if_exists;

/// Sets the server's saved entries aside if the catalog is newer. Call it before the node starts, which records its
/// own release.
pub(super) async fn forget_outdated_entries(directory: &ServerDirectory) -> anyhow::Result<()> {
    // Releases before 0.18.0 create this directory. 0.18.0 leaves it in place, and later releases remove it.
    let trace = directory.own_dir().join("placeholder");
    if !optional::exists(&trace)? {
        return Ok(());
    }
    match is_catalog_newer(directory).await {
        Ok(false) => {}
        Ok(true) => set_entries_aside(directory)?,
        // The start of the node reports the damage.
        Err(error) => {
            tracing::warn!("could not tell which release has run here last, so all registrations are kept: {error:#}");
            allow_adoption(directory)?;
            ClientAgent::unbind_saved_state(&directory.own_agent_dir())?;
        }
    }
    remove_dir_if_exists(&trace)?;
    Ok(fsync_dir(&directory.own_dir())?)
}

/// Returns whether a release before 0.18.0 was the last to change this server's entries in the catalog.
///
/// Each release records its version in the member's record once it has a quorum, without which the catalog does not
/// change. That write can take a few seconds, and a release that is stopped before it goes unnoticed.
async fn is_catalog_newer(directory: &ServerDirectory) -> anyhow::Result<bool> {
    let raft = directory.cluster_dir().join("raft");
    let Some(identity) = SavedNodeIdentity::load(&directory.cluster_dir())? else { return Ok(false) };
    anyhow::ensure!(optional::exists(raft.join("log"))?, "the Raft log is missing");
    let state = read_stored_state(&raft, identity.node_id).await?;
    let member = state.members.get(&identity.node_id);
    Ok(member.is_some_and(|member| !member.runs_at_least([0, 18, 0])))
}

fn allow_adoption(directory: &ServerDirectory) -> anyhow::Result<()> {
    let saved = directory.load_formation()?;
    directory.save_formation(&SavedFormation { has_own_agent: false, ..saved })
}

fn set_entries_aside(directory: &ServerDirectory) -> anyhow::Result<()> {
    allow_adoption(directory)?;
    let state_dir = directory.own_agent_dir();
    // Entries that have never reached the catalog stay, and the catalog's are added to them.
    if let Some(entries) = ClientAgent::synchronized_state_file(&state_dir)? {
        let aside = entries.with_extension("json.former");
        let moved = fs::rename(&entries, &aside).and_then(|()| fsync_dir(&state_dir));
        moved.with_context(|| format!("move {}", entries.display()))?;
        tracing::warn!(
            "a release before 0.18.0 has run here, so this server takes its services and checks from the catalog. \
             Those that it had saved are in {}",
            aside.display()
        );
    }
    Ok(())
}
