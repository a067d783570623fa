//! Records the values that `synchronous_standby_names` has on each node during a run.

use std::time::Duration;

use hasup_base::sys::clock::boot_now;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::cluster_setup::ClientConnectionInfo;
use crate::checkers::SyncNamesSamples;
use crate::clients::client::{NodeEndpoint, PostgresSessionConfig};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Delay after a failed connection or query. A login costs PostgreSQL a process and a TLS handshake.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The tasks that read `synchronous_standby_names` on each node, and their results. They stop when this is dropped.
pub(super) struct SyncNamesObserver {
    samples: watch::Sender<SyncNamesSamples>,
    _tasks: JoinSet<()>,
}

impl SyncNamesObserver {
    pub(super) fn start(connection: &ClientConnectionInfo) -> Self {
        let samples = watch::Sender::default();
        let mut tasks = JoinSet::new();
        for target in &connection.targets {
            tasks.spawn(sample(connection.access.clone(), target.clone(), samples.clone()));
        }
        Self { samples, _tasks: tasks }
    }

    pub(super) fn stop(self) -> SyncNamesSamples {
        self.samples.send_replace(SyncNamesSamples::new())
    }
}

async fn sample(access: PostgresSessionConfig, target: NodeEndpoint, samples: watch::Sender<SyncNamesSamples>) {
    loop {
        if let Ok(session) = access.connect(&target).await {
            while let Ok(setting) = session.value("SHOW synchronous_standby_names", QUERY_TIMEOUT).await {
                samples.send_modify(|samples| {
                    samples.entry((target.name.clone(), setting)).or_insert_with(boot_now);
                });
                sleep(SAMPLE_INTERVAL).await;
            }
        }
        sleep(RETRY_DELAY).await;
    }
}
