//! Tells the cluster whether the database that this node holds back after a major upgrade has passed its verification,
//! so that no node's status claims a way back that does not exist.

use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::coalesced_sleep::sleep_at_least;

use super::LocalDatabase;
use crate::cluster::Cluster;
use crate::cluster::major_upgrade::WayBackFault;
use crate::cluster::operations::latest_upgrade;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps the [`WayBackFault`] record current while this node is held back. Runs until the node stops.
pub(crate) async fn report_way_back_fault(cluster: Arc<Cluster>, database: Arc<LocalDatabase>) {
    loop {
        sleep_at_least(REPORT_INTERVAL).await;
        let state = cluster.store.state();
        let upgrade = latest_upgrade(&state).ok().flatten();
        let Some(upgrade) = upgrade.filter(|it| it.held_back() == Some(cluster.local_node.me)) else { continue };

        let found = database.way_back_fault().map(|why| WayBackFault { upgrade: upgrade.id, why });
        if state.record::<WayBackFault>().is_ok_and(|recorded| recorded != found)
            && let Err(error) = cluster.update_record(|_| Ok(found.clone()), None).await
        {
            tracing::debug!(error = error.message, "could not record the state of the held-back database, retrying");
        }
    }
}
