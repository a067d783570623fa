//! `hasup leave`: removes the local node from the cluster and stops it. An active node first hands over the active
//! role.
//!
//! The requests go to the other members. Once removed, this node gets no responses from them and could not confirm its
//! removal.

use std::process::ExitCode;

use hasup_api::error::ApiError;
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::status::{NodeStatus, Status};
use hasup_base::config::Address;
use hasup_base::sys::unprivileged;
use hasup_ha::record::Durability;
use hasup_ha::state::NodeState;
use hasup_http::client::{ApiClient, ApiTarget};
use serde_json::json;

use crate::CliError;
use crate::args::{Cli, NodeFlags};
use crate::host::idle_unit::expects_node;
use crate::host::local::{self, LocalSettings};
use crate::host::local_status::{self, LocalNodeDiagnosis};
use crate::host::prompt::{is_interactive, prompt_yes_no};
use crate::host::systemd;
use crate::output::responses::OutputWriter;

pub(crate) async fn run(cli: &Cli, yes: bool, out: OutputWriter) -> Result<ExitCode, CliError> {
    if !cli.reach.target.is_empty() {
        let text = "`hasup leave` only removes the node of this machine. Nothing was done. Run it without --target and \
            HASUP_TARGET, or use `hasup nodes remove NODE`";
        return Err(CliError::Usage(text.to_owned()));
    }
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    // Query only the local daemon. Another member's status would lead to removing that member.
    let own = ApiClient::new(vec![ApiTarget::Admin(config.admin_socket())], None, None).map_err(anyhow::Error::new)?;
    let status = match own.status().await {
        Ok(status) => status,
        Err(error) => {
            let socket = config.admin_socket();
            let found = local_status::diagnose_unresponsive_node_if_present(cli, Some(&socket), None).await;
            if let Some(LocalNodeDiagnosis { message, has_left: true, .. }) = found {
                return Err(CliError::refusal(format!("{message}. Nothing was done"), true));
            }
            if found.is_none() && hasup_data_dir::is_vacant(&config.data_dir) && !expects_node(&cli.reach) {
                return Err(CliError::refusal(format!("{}. Nothing was done", local_status::NO_NODE_MESSAGE), true));
            }
            return Err(CliError::Refused(format!(
                "{}. The node has to answer to leave the cluster. Nothing was done. To remove a node that will not come \
                 back, run `hasup nodes remove NODE` on another member",
                found.map_or(error.message, |found| found.message)
            )));
        }
    };
    require_known_to_members(&status)?;
    let name = status.me.clone();
    let others = status.nodes.iter().filter(|node| node.name != name);
    let targets: Vec<ApiTarget> =
        others.filter_map(|node| Address::parse(&node.api_address, 7401).ok()).map(ApiTarget::Tcp).collect();
    if targets.is_empty() {
        let text = format!(
            "{name} is the only node of its cluster, and has the only copy of its data. Nothing was done. To delete the \
             cluster with that data, run `hasup destroy --yes`"
        );
        return Err(CliError::Refused(text));
    }
    refuse_last_copy(&status)?;
    refuse_last_node_of_second_zone(&status)?;
    // Scripts cannot be prompted, so they proceed without confirmation.
    if !yes && is_interactive() && !prompt_yes_no(&confirmation_prompt(&status))? {
        return Err(CliError::Refused(format!("{name} stays in the cluster. Nothing was done")));
    }
    let others = local::client_for_targets(&cli.reach, &config.data_dir, targets)?;
    let mut handover = String::new();
    if status.assigned() == Some(&name) {
        let response = others
            .request(&NodeRequest::Switchover { to: None, force: false })
            .await
            .map_err(|error| leave_error(&name, error))?;
        // The message names any service that was killed.
        if let ApiResponse::Done(done) = response {
            handover = format!("{}. ", done.message);
        }
    }
    others
        .request(&NodeRequest::NodesRemove { name: name.clone() })
        .await
        .map_err(|error| leave_error(&name, error))?;
    if systemd::manages_data_dir(&config.data_dir)? {
        systemd::stop_and_uninstall_units()?;
    }
    // The node may have been started from a shell or by a unit with another name.
    if unprivileged::connect_to(&config.admin_socket()).is_ok() {
        own.request(&NodeRequest::Shutdown { handover: true }).await?;
        super::destroy::wait_until_daemon_exited(&config.data_dir).await?;
    }
    let way_back = way_back_notice(&status);
    let text = format!(
        "{handover}{way_back}{name} has left the cluster and has stopped. Its data is still in {}; `hasup destroy --yes` deletes it. Unless that is certain to happen, run `hasup secret rotate` on a member",
        config.data_dir.display()
    );
    out.print_outcome(true, &json!({"node": name, "left": true, "data_dir": config.data_dir}), &text)?;
    Ok(ExitCode::SUCCESS)
}

/// Builds the confirmation prompt of `hasup leave`. It names the node and cluster, in case the operator is on the wrong
/// machine.
fn confirmation_prompt(status: &Status) -> String {
    let name = &status.me;
    let first = match status.active.as_ref() == Some(name) {
        true => format!("{name} is active: another node takes writes then. "),
        false => way_back_notice(status),
    };
    format!("{first}Take {name} out of cluster {} and stop it?", status.cluster.name)
}

/// Returns the sentence that this node is the way back of a major upgrade, with a space after it, or else nothing.
fn way_back_notice(status: &Status) -> String {
    let notice = |major| format!("The removal of {} gives up the way back to PostgreSQL {major}. ", status.me);
    status.held_back_on().map(notice).unwrap_or_default()
}

/// Fails if the members may know another machine under this node's name, as they would remove that machine.
fn require_known_to_members(status: &Status) -> Result<(), CliError> {
    let name = &status.me;
    if let Some(told) = &status.not_a_member {
        return Err(CliError::Refused(format!("This node cannot leave. Nothing was done. {told}")));
    }
    if status.is_elsewhere {
        return Err(CliError::Refused(format!(
            "The other members do not know the present address of {name} yet. This machine could be a copy of the one \
             that runs as {name}, and leaving would remove that one. Nothing was done. Try again in a minute; if it is \
             a copy, `hasup status` here says so by then"
        )));
    }
    Ok(())
}

/// Fails if this node is active, another data node has no copy to rely on, and fewer than two standbys have one. The
/// members would refuse the removal too, but only after the switchover.
fn refuse_last_copy(status: &Status) -> Result<(), CliError> {
    let name = &status.me;
    if status.assigned() != Some(name) {
        return Ok(());
    }

    // If this node's own data are bad, leaving is a repair, and the members decide whether it is safe.
    let is_impaired = status.node(name).is_some_and(|own| own.bad_data().is_some());
    let is_standby = |node: &NodeStatus| node.state == Some(NodeState::Standby) && node.is_reachable;
    let is_reliable = |node: &&NodeStatus| is_standby(node) && (is_impaired || node.bad_data().is_none());
    let others = status.nodes.iter().filter(|node| node.name != *name && node.capabilities().holds_data);
    let (holders, lacking): (Vec<_>, Vec<_>) = others.partition(is_reliable);
    let Some(node) = lacking.first().filter(|_| holders.len() < 2) else { return Ok(()) };

    let lost = &node.name;
    if let Some(major) = node.held_back_on {
        return Err(CliError::Refused(format!(
            "{lost} is held back on PostgreSQL {major}. Without {name}, only one node would hold the database. Nothing was \
             done. Run `hasup postgres upgrade --finish` first"
        )));
    }

    let advice = format!(
        "Nothing was done. Wait until `hasup status` shows {lost} as a standby. If {lost} is lost for good, run `hasup \
         nodes remove {lost}`"
    );
    Err(CliError::Refused(match node.bad_data().filter(|_| is_standby(node)) {
        Some(obstacle) => format!(
            "{lost} {}. Without {name}, fewer than two nodes would hold a reliable copy of the data. Nothing was done. \
             Repair {lost} first: `hasup status` there shows how",
            obstacle.phrase
        ),
        None if status.cluster.no_database => {
            format!("{lost} is unreachable. Without {name}, only one node would hold the data. {advice}")
        }
        None => {
            format!(
                "{lost} does not stream from {name}. Without {name}, only one node would hold the database. {advice}"
            )
        }
    }))
}

/// Fails if `durability=two_zones` is set and all other data nodes are in one zone. The members would refuse the removal
/// too, but only after the switchover.
fn refuse_last_node_of_second_zone(status: &Status) -> Result<(), CliError> {
    let name = &status.me;
    let others = status.nodes.iter().filter(|node| node.name != *name && node.capabilities().holds_data);
    let zones: Vec<&String> = others.filter_map(|node| node.zone.as_ref()).collect();
    let is_in_one_zone = zones.iter().all(|zone| *zone == zones[0]);
    if status.cluster.durability != Durability::TwoZones || status.assigned() != Some(name) || !is_in_one_zone {
        return Ok(());
    }

    Err(CliError::Refused(format!(
        "Without {name}, all writes would wait, because the other data nodes are in one zone (durability=two_zones). \
         Nothing was done. Add a data node in another zone first, or run `hasup options set durability=two_nodes`"
    )))
}

/// Extends an error with the note that the node has not left and that the command can be repeated.
fn leave_error(name: &str, error: ApiError) -> ApiError {
    ApiError {
        message: format!("{}. {name} has not left the cluster. Run `hasup leave` again", error.message),
        // Even if the members have removed the node, it has not stopped.
        already_holds: false,
        ..error
    }
}

#[cfg(test)]
mod tests {
    use hasup_ha::condition::NodeCondition;
    use hasup_ha::readiness::Obstacle;

    use super::*;
    use crate::output::responses::tests::{example_status, status_with_obstacles};

    #[test]
    fn unknown_or_relocated_node_cannot_leave() {
        let refusal = |status: &Status| match require_known_to_members(status) {
            Err(CliError::Refused(told)) => told,
            other => panic!("not refused: {other:?}"),
        };
        let mut status = Status::starting("n2");
        assert!(require_known_to_members(&status).is_ok());
        assert!(
            confirmation_prompt(&status).starts_with("Take n2 out of cluster "),
            "{}",
            confirmation_prompt(&status)
        );
        status.active = Some("n2".to_owned());
        assert!(confirmation_prompt(&status).contains("another node takes writes"), "{}", confirmation_prompt(&status));
        status.is_elsewhere = true;
        let told = refusal(&status);
        assert!(told.contains("do not know the present address of n2") && told.contains("Nothing was done"), "{told}");
        assert!(told.contains("Try again in a minute") && told.contains("`hasup status` here"), "{told}");
        // The more specific message about a clone takes precedence.
        status.not_a_member = Some("Two machines run as n2".to_owned());
        let told = refusal(&status);
        assert!(told.contains("Nothing was done") && told.ends_with("Two machines run as n2"), "{told}");
    }

    #[test]
    fn active_node_leaves_only_two_reliable_copies_unless_it_is_impaired_itself() {
        let reported = |condition| Some(Obstacle::Reported(condition));
        let damaged = reported(NodeCondition::DataDamaged);
        let rows = [
            ([None, None, None], None),
            ([None, None, damaged], Some("n3 has damaged data")),
            ([None, reported(NodeCondition::ReplayStuck), None], Some("n2 does not replay its WAL")),
            ([None, reported(NodeCondition::FilesBehind), None], Some("n2 lacks mirrored files")),
            ([None, reported(NodeCondition::PartsMissing), reported(NodeCondition::Unchecked)], None),
            ([None, Some(Obstacle::NotStreaming), None], None),
            ([damaged, damaged, None], None),
        ];

        for (obstacles, cause) in rows {
            let refusal = refuse_last_copy(&status_with_obstacles(obstacles)).err().map(|error| error.to_string());
            let first_sentence = refusal.as_deref().and_then(|text| text.split(". ").next());
            assert_eq!(first_sentence, cause, "{obstacles:?}");
        }
    }

    #[test]
    fn damaged_active_node_does_not_leave_while_a_standby_is_unreachable() {
        let mut status = example_status();
        status.nodes[0].obstacles = Some(vec![Obstacle::Reported(NodeCondition::DataDamaged).into()]);

        let refusal = refuse_last_copy(&status).unwrap_err().to_string();
        assert!(refusal.starts_with("n3 does not stream from n1"), "{refusal}");
    }
}
