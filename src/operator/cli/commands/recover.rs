//! `hasup recover`: recovers the surviving node as a single-node cluster, after the operator confirms that the other
//! nodes are off.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use hasup_api::recovery::{DAEMON_RESTART_TIMEOUT, RecoveryPreviewInfo};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::status::Status;
use hasup_data_dir::agent_server::ServerDirectory;
use hasup_http::client::{ApiClient, ApiTarget};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::site;
use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::host::local::LocalSettings;
use crate::host::local_status;
use crate::host::prompt::{is_interactive, prompt_line};
use crate::output::responses::OutputWriter;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs `hasup recover --acknowledge`, which confirms that the machines of overruled recoveries are switched off.
pub(crate) async fn acknowledge(cli: &Cli, out: OutputWriter) -> Result<ExitCode, CliError> {
    let ApiResponse::Done(done) = crate::host::local::client(cli)?.request(&NodeRequest::RecoverAcknowledge).await?
    else {
        return Err(anyhow::anyhow!("the node sent an unexpected response").into());
    };
    out.print(&done, &done.message)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn run(cli: &Cli, off: &[String], force: bool, out: OutputWriter) -> Result<ExitCode, CliError> {
    if !cli.reach.target.is_empty() {
        let text = "`hasup recover` recovers only this machine's node. Nothing was done. Run it on the surviving node, \
             without --target and HASUP_TARGET";
        return Err(CliError::Usage(text.to_owned()));
    }
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    let own = ApiClient::new(vec![ApiTarget::Admin(config.admin_socket())], None, None).map_err(anyhow::Error::new)?;
    let info = match own.request(&NodeRequest::RecoveryPreview { force }).await {
        Ok(ApiResponse::Recovery(info)) => info,
        Ok(_) => return Err(anyhow::anyhow!("the node sent an unexpected response. Nothing was done").into()),
        Err(error) => {
            match local_status::diagnose_unresponsive_node_if_present(cli, Some(&config.admin_socket()), None).await {
                Some(silence) if own.status().await.is_err() => {
                    return Err(CliError::Refused(format!(
                        "{}. Nothing was done. Start hasup on the node that is left, then run this again",
                        silence.message
                    )));
                }
                _ => return Err(error.into()),
            }
        }
    };
    let off = match off {
        [] => prompt_for_off_nodes(&info, if force { "hasup recover --force" } else { "hasup recover" })?,
        off => off.to_vec(),
    };
    let before = own.status().await.ok();
    own.request(&NodeRequest::Recover { off, force }).await?;
    let began = Instant::now();
    let life = |status: &Status| status.cluster.cluster_generation;
    loop {
        let recovered = own.status().await.ok().filter(|status| before.as_ref().map(life) != Some(life(status)));
        if let Some(stopped) = recovered.as_ref().and_then(|status| status.not_a_member.clone()) {
            return Err(CliError::Refused(stopped));
        }
        let without_writes = recovered.as_ref().and_then(site::describe_recovery_without_writes);
        if without_writes.is_some() || recovered.is_some_and(|status| status.active_ready) {
            let is_agent = ServerDirectory::holds_cluster_of_agent(&config.data_dir);
            let text = match without_writes {
                Some(state) => format!("{}\n{state}\n", info.may_be_lost),
                None => recovered_message(&info, began.elapsed(), is_agent),
            };
            let result = json!({
                "node": info.node,
                "left_behind": excluded_nodes(&info),
                "seconds": began.elapsed().as_secs_f64(),
                "in_place_restore": info.in_place_restore,
                "may_be_lost": info.may_be_lost,
            });
            out.print_outcome(true, &result, &text)?;
            return Ok(ExitCode::SUCCESS);
        }
        if began.elapsed() > DAEMON_RESTART_TIMEOUT {
            return Err(CliError::Refused(format!(
                "{} has not accepted writes within {} s. The recovery continues automatically; `hasup status` shows \
                 what it waits for",
                info.node,
                DAEMON_RESTART_TIMEOUT.as_secs()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn excluded_nodes(info: &RecoveryPreviewInfo) -> Vec<&str> {
    let others = info.answering.iter().chain(&info.apart).map(String::as_str);
    info.off.iter().map(|(name, _)| name.as_str()).chain(others).collect()
}

/// Explains the consequences of the recovery, and returns the nodes that the operator names as switched off.
fn prompt_for_off_nodes(info: &RecoveryPreviewInfo, command: &str) -> Result<Vec<String>, CliError> {
    let off: Vec<String> = info.off.iter().map(|(name, _)| name.clone()).collect();
    if off.is_empty() {
        return confirm_surviving_side(info, command).map(|()| off);
    }
    if !is_interactive() {
        return Err(CliError::Refused(format!(
            "{}\nNothing was done. If they are permanently off, run `{command} --off {}`",
            describe_consequences(info),
            off.join(",")
        )));
    }
    writeln!(std::io::stderr(), "{}", hasup_base::types::escape::escape_multiline(&describe_consequences(info)))
        .context("write to standard error")?;
    let typed = prompt_line(&format!("Type the names of the nodes that are off ({}): ", off.join(" ")))?;
    Ok(typed.split([' ', ',']).filter(|word| !word.is_empty()).map(str::to_owned).collect())
}

/// Asks the operator to confirm this node as the survivor of two separately recovered nodes. No node must be switched
/// off, as the other one has stopped.
fn confirm_surviving_side(info: &RecoveryPreviewInfo, command: &str) -> Result<(), CliError> {
    let told = format!("{} `hasup rejoin` there preserves its data for salvage.", info.may_be_lost);
    if is_interactive() {
        writeln!(std::io::stderr(), "{told}").context("write to standard error")?;
        if prompt_line(&format!("Type {} to continue with this node: ", info.node))?.trim() == info.node {
            return Ok(());
        }
        return Err(CliError::Refused("Nothing was done".to_owned()));
    }
    let others = excluded_nodes(info).join(",");
    Err(CliError::Refused(format!(
        "{told}\nNothing was done. To continue with this node, run `{command} --off {others}`"
    )))
}

fn describe_consequences(info: &RecoveryPreviewInfo) -> String {
    let silent: Vec<&str> = info.off.iter().map(|(name, _)| name.as_str()).collect();
    let copied = match info.answering.as_slice() {
        [] => String::new(),
        nodes => format!(
            " {} answers, and joins again by itself. If it may hold data that {} lacks, it waits for `hasup rejoin` \
             there.",
            nodes.join(" and "),
            info.node
        ),
    };
    format!(
        "{} can be recovered as a single node.{copied}\n{}\nSwitch {} off first, or pull their network cables: if one of them still runs, clients may write on \
         both sides, and what one side wrote is lost.",
        info.node,
        info.may_be_lost,
        silent.join(" and ")
    )
}

fn recovered_message(info: &RecoveryPreviewInfo, took: Duration, is_agent: bool) -> String {
    let name = &info.node;
    let advice = if is_agent {
        "Start servers with an empty data directory, which join by themselves"
    } else {
        "Run `hasup token create` here and `hasup join` on new machines"
    };
    let may_be_lost = &info.may_be_lost;
    format!(
        "{may_be_lost}\n\
         {name} accepts writes again, as a single node, after {:.1} s. One more failure loses data: add nodes soon. \
         {advice}. If {} should come back, `hasup status` there says whether `hasup rejoin` is needed\n",
        took.as_secs_f64(),
        excluded_nodes(info).join(" or ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_name_the_nodes_to_switch_off_and_their_fate() {
        let info = RecoveryPreviewInfo {
            node: "db3".to_owned(),
            off: vec![("db1".to_owned(), Some(60)), ("db2".to_owned(), None)],
            answering: vec!["db4".to_owned()],
            may_be_lost: "Nothing is lost.".to_owned(),
            apart: Vec::new(),
            in_place_restore: None,
        };
        let text = describe_consequences(&info);
        assert!(
            text.contains("Switch db1 and db2 off first") && text.contains("db4 answers, and joins again"),
            "{text}"
        );
        let text = recovered_message(&info, Duration::from_secs(3), false);
        assert!(
            text.starts_with("Nothing is lost.\n") && text.contains("If db1 or db2 or db4 should come back"),
            "{text}"
        );
    }
}
