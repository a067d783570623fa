//! `hasup nodes rebuild`: rebuilds a standby from a new base backup and shows the progress.

use std::path::PathBuf;

use hasup_api::history::EventInfo;
use hasup_api::request::NodeRequest;
use hasup_api::response::{ActionResponse, ApiResponse};
use hasup_base::config::Address;
use hasup_ha::record::EventKind;
use hasup_ha::state::NodeState;
use hasup_http::client::{ApiClient, ApiTarget};
use tokio::time::sleep;

use super::cluster;
use super::readiness::STATUS_POLL_INTERVAL;
use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::host::local::{self, LocalSettings};
use crate::output::progress::ProgressLine;
use crate::output::responses::{OutputWriter, print_escaped_to_stderr};

/// The number of events that are searched for the end of the rebuild.
const RECENT_EVENTS: u32 = 100;

pub(crate) async fn run(
    cli: &Cli,
    name: &str,
    from: Option<String>,
    no_wait: bool,
    out: OutputWriter,
) -> Result<(), CliError> {
    let client = local::client(cli)?;
    let earlier = latest_rebuild(&client, name).await.map(|info| info.id);
    let begun = client.request(&NodeRequest::NodesRebuild { name: name.to_owned(), from }).await?;
    let status = client.status().await?;
    let own = status.node(name).and_then(|node| Address::parse(&node.api_address, 7401).ok());
    let Some(own) = own.filter(|_| !no_wait) else { return out.print(&begun, &cluster::format_response(&begun)) };

    // The response may explain the choice of the source, or warn that it is unchecked or damaged.
    print_escaped_to_stderr(&cluster::format_response(&begun))?;

    // Only the rebuilding node knows its progress.
    let local = LocalSettings::load(&cli.reach, &NodeFlags::default());
    let data_dir = local.map_or_else(|_| PathBuf::from("/var/lib/hasup"), |local| local.config.data_dir);
    let own = local::client_for_targets(&cli.reach, &data_dir, vec![ApiTarget::Tcp(own)])?;
    let mut progress = ProgressLine::default();
    let mut shown_failure: Option<String> = None;
    loop {
        if let Ok(status) = own.status().await {
            let streams = status.state == NodeState::Standby && status.postgres.is_streaming;
            if (streams || status.state == NodeState::Active) && !status.postgres.rejects_clients {
                break;
            }

            let failure = status.node(name).and_then(|node| node.postgres_failure.clone());
            if let Some(why) = failure.filter(|why| shown_failure.as_ref() != Some(why)) {
                progress.finish()?;
                print_escaped_to_stderr(&format!("{name} keeps trying, also if you interrupt this command: {why}"))?;
                shown_failure = Some(why);
            }
            progress.update(status.progress.as_ref())?;
        }
        sleep(STATUS_POLL_INTERVAL).await;
    }
    progress.finish()?;

    // The node may have copied another source than the one that was named.
    let source = match latest_rebuild(&client, name).await.filter(|info| Some(info.id) != earlier) {
        Some(info) => format!("{} ({})", info.event.why.step, info.event.why.facts.join("; ")),
        None => "`hasup history` names the node that was copied".to_owned(),
    };
    let done = ActionResponse::response(format!("{name} has a new copy of the database, and streams: {source}"));
    out.print(&done, &cluster::format_response(&done))
}

/// Returns the latest rebuild of the node `name` among the recent events, or `None` if the history is unavailable.
async fn latest_rebuild(client: &ApiClient, name: &str) -> Option<EventInfo> {
    let request = NodeRequest::History { limit: RECENT_EVENTS };
    let Ok(ApiResponse::History(events)) = client.request(&request).await else { return None };
    events.into_iter().rfind(|info| info.node == name && info.event.is(EventKind::Rebuilt))
}
