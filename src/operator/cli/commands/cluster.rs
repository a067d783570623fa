//! Commands that send a request to a running node and print its response.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::process::ExitCode;
use std::time::Duration;

use hasup_api::postgres::PostgresConfigInfo;
use hasup_api::replica::{ReplayBody, ReplayOrder};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_api::roles::{RolesRequest, RolesResponse};
use hasup_base::config::{SIZING_PLACE, Secret, SharedReport, parse_settings};
use hasup_ha::options;
use hasup_net::tls::Fingerprint;
use serde_json::json;

use super::notify;
use super::token::TokenCommand;
use super::{
    acl, agents, backup, declared, dsn, moved, password, rebuild, replace, roles, salvage, services, terminated,
    verify, why,
};
use crate::CliError;
use crate::args::{AccessCommand, CaCommand, Cli, Command, NodesCommand, OptionsCommand, PostgresCommand};
use crate::host::local;
use crate::host::local_status::{self, StatusWithNotice};
use crate::output::quorum::{check_quorum, warn_without_quorum};
use crate::output::responses::{self, OutputWriter, format_table};

pub(crate) async fn run(cli: &Cli, out: OutputWriter) -> Result<ExitCode, CliError> {
    match &cli.command {
        Command::Status { checks } => {
            let fetched = local_status::fetch_status(cli).await?;
            let text = match checks {
                true => responses::format_health_checks(&fetched.status, fetched.notice.as_deref()),
                false => responses::format_status(&fetched.status, fetched.notice.as_deref()),
            };
            let denial = fetched.notice.clone().filter(|_| fetched.is_access_denied);
            let mut status = fetched.into_status_with_local_problem();
            status.cluster.warnings.splice(0..0, denial);
            out.print(&status, &text)?;
        }
        Command::Services { command: Some(command) } => services::run(command, out).await?,
        Command::Services { command: None } => {
            let StatusWithNotice { status, notice, .. } = local_status::fetch_status(cli).await?;
            warn_without_quorum(&status)?;
            out.print(&status.services, &responses::format_services(&status, notice.as_deref()))?;
        }
        Command::Nodes { command: None | Some(NodesCommand::List) } => {
            let StatusWithNotice { status, notice, .. } = local_status::fetch_status(cli).await?;
            out.print(&status.nodes, &responses::format_nodes(&status, notice.as_deref()))?;
        }
        Command::Nodes { command: Some(NodesCommand::Remove { terminated: true, silent_for, yes, .. }) } => {
            terminated::remove(cli, *silent_for, *yes, out).await?;
        }
        Command::Nodes { command: Some(NodesCommand::Rebuild { node, from, no_wait }) } => {
            rebuild::run(cli, node, from.clone(), *no_wait, out).await?;
        }
        Command::Postgres { command: Some(PostgresCommand::Verify(flags)) } => {
            return verify::run(cli, flags, out).await;
        }
        Command::Postgres { command: Some(PostgresCommand::Upgrade(flags)) } => {
            super::major_upgrade::run(cli, flags, out).await?
        }
        Command::Postgres { command: Some(PostgresCommand::Apply(flags)) } => roles::apply(cli, flags, out).await?,
        Command::Nodes { command: Some(NodesCommand::Replace { node }) } => replace::run(cli, node, out).await?,
        Command::Nodes { command: Some(NodesCommand::Moved(flags)) } => moved::run(cli, flags, out).await?,
        Command::Salvage { command: Some(command) } if command.selects_salvaged_files() => {
            salvage::show_or_drop_salvaged_files(cli, command, out).await?
        }
        _ => {
            let client = local::client(cli)?;
            if matches!(cli.command, Command::Password(_))
                && client.status().await.is_ok_and(|it| it.cluster.no_database)
            {
                // Get the node's refusal before the operator is prompted for a password.
                client.request(&NodeRequest::Dsn).await?;
            }
            let mut request = build_request(cli)?;
            if let (NodeRequest::PostgresSet { changes }, true) = (&mut request, cli.command.has_if_needed())
                && let ApiResponse::Postgres(current) = client.request(&NodeRequest::PostgresList).await?
            {
                changes.retain(|name, _| current.settings.contains_key(&name.to_ascii_lowercase()));
                if changes.is_empty() {
                    return Err(CliError::refusal("None of these is set for the cluster".to_owned(), true));
                }
            }
            let mut answer = client.request(&request).await?;
            // `hasup why` explains a missing quorum itself.
            if request.is_read_only() && !matches!(request, NodeRequest::Why { .. }) {
                check_quorum(&client).await?;
            }
            if let ApiResponse::Token(token) = &mut answer {
                token.join_token =
                    declared::append_root_token_part_if_supported(cli, &client, &token.join_token).await?;
            }
            if let (
                Command::Salvage { command: Some(salvage::SalvageCommand::Export(export)) },
                ApiResponse::SalvageRows(rows),
            ) = (&cli.command, &mut answer)
            {
                rows.script = export.script(&rows.script)?;
            }
            let text = match (&cli.command, &answer) {
                (Command::Postgres { command: Some(access) }, ApiResponse::Postgres(info)) if lists_access(access) => {
                    access_text(&info.access)
                }
                (
                    Command::Salvage { command: Some(salvage::SalvageCommand::Export(_)) },
                    ApiResponse::SalvageRows(rows),
                ) => {
                    return out.print_unescaped(&answer, &rows.script).map(|()| ExitCode::SUCCESS);
                }
                _ => format_response(&answer),
            };
            match request.is_read_only() {
                true => out.print(&answer, &text)?,
                false => out.print_outcome(true, &answer, &text)?,
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn lists_access(command: &PostgresCommand) -> bool {
    matches!(command, PostgresCommand::Access { command: None | Some(AccessCommand::List) })
}

/// Builds the API request for the command.
fn build_request(cli: &Cli) -> Result<NodeRequest, CliError> {
    let usage = |text: String| CliError::Usage(text);
    Ok(match &cli.command {
        Command::Nodes { command: Some(NodesCommand::Remove { node: Some(node), .. }) } => {
            NodeRequest::NodesRemove { name: node.clone() }
        }
        Command::Nodes { command: Some(NodesCommand::Set { node, changes }) } => nodes_set_request(node, changes)?,
        Command::Switchover { cancel: true, .. } => NodeRequest::SwitchoverCancel,
        Command::Switchover { node, to, at, force, .. } => {
            let to = node.as_ref().or(to.as_ref()).cloned();
            match at {
                Some(at) => NodeRequest::SwitchoverPlan { to, at: *at },
                None => NodeRequest::Switchover { to, force: *force },
            }
        }
        Command::Pause { lasts } => NodeRequest::Pause { lasts: *lasts },
        Command::Resume => NodeRequest::Resume,
        Command::Promote { node, force } => NodeRequest::Promote { node: node.clone(), force: *force },
        Command::Options { command: None | Some(OptionsCommand::List) } => NodeRequest::OptionsList,
        Command::Options { command: Some(OptionsCommand::Set { changes }) } => NodeRequest::OptionsSet {
            changes: options::parse_option_changes(changes).map_err(|error| usage(describe_option_error(&error)))?,
            reports_change: true,
        },
        Command::Postgres { command } => postgres_request(command.as_ref())?,
        Command::Token { command: Some(TokenCommand::Create { ttl }) } => NodeRequest::TokenCreate { ttl: *ttl },
        Command::Token { command: None | Some(TokenCommand::List) } => NodeRequest::TokenList,
        Command::Token { command: Some(TokenCommand::Revoke { id, .. }) } => {
            NodeRequest::TokenRevoke { id: id.clone() }
        }
        Command::Acl(flags) => flags.request(),
        Command::Agents(flags) => flags.request(),
        Command::Pool(flags) => flags.request(),
        Command::Why(flags) => flags.request(),
        Command::Logs(flags) => flags.request(),
        Command::Salvage { command } => salvage::request(command.as_ref()),
        Command::History { limit } => NodeRequest::History { limit: *limit },
        Command::Password(flags) => flags.request()?,
        Command::Nodes { command: Some(NodesCommand::Hold { node }) } => replay_request(node, ReplayOrder::Hold),
        Command::Nodes { command: Some(NodesCommand::Resume { node }) } => replay_request(node, ReplayOrder::Resume),
        Command::Nodes { command: Some(NodesCommand::Advance { node, to }) } => {
            replay_request(node, ReplayOrder::AdvanceTo(*to))
        }
        Command::Nodes { command: Some(NodesCommand::Cancel { node, .. }) } => {
            NodeRequest::NodesCancel { name: node.clone() }
        }
        Command::Secret { command } => command.request()?,
        Command::Ca { command: CaCommand::Export } => NodeRequest::CaExport,
        Command::Ca { command: CaCommand::Rotate { overlap, finish } } => {
            NodeRequest::CaRotate { overlap: finish.then_some(Duration::ZERO).or(*overlap) }
        }
        Command::Ca { command: CaCommand::Import { file } } => {
            let bundle = hasup_base::sys::input::read_text(file)
                .map_err(|error| usage(format!("could not read {} ({error}). Nothing was changed", file.display())))?;
            NodeRequest::CaImport { bundle: Secret::new(bundle) }
        }
        Command::Status { .. }
        | Command::Services { .. }
        | Command::Root(_)
        | Command::RootFiles(_)
        | Command::RootBackup { .. }
        | Command::PoolWatchdog { .. }
        | Command::RootWatch
        | Command::Files { .. }
        | Command::Nodes {
            command:
                None
                | Some(
                    NodesCommand::List
                    | NodesCommand::Remove { node: None, .. }
                    | NodesCommand::Rebuild { .. }
                    | NodesCommand::Moved(_)
                    | NodesCommand::Replace { .. },
                ),
        }
        | Command::Start { .. }
        | Command::Join { .. }
        | Command::Run { .. }
        | Command::Guard { .. }
        | Command::Relay { .. }
        | Command::Leave { .. }
        | Command::Updates(_)
        | Command::Reboot(_)
        | Command::Recover { .. }
        | Command::Rejoin { .. }
        | Command::Repair { .. }
        | Command::Dsn(_)
        | Command::Psql(_)
        | Command::Destroy { .. }
        | Command::Restore(_)
        | Command::Check
        | Command::Ui(_)
        | Command::Config { .. }
        | Command::Demo(_)
        | Command::Backup(_)
        | Command::Notify(_)
        | Command::Site { .. }
        | Command::Chaos(_)
        | Command::Kv { .. }
        | Command::Manual { .. }
        | Command::Migrate { .. }
        | Command::Completions { .. }
        | Command::ManPages { .. }
        | Command::Agent(_)
        | Command::Consul(_)
        | Command::ExecPostgres(_)
        | Command::ExecApart(_) => {
            return Err(usage("this build does not have that command. Nothing was done".to_owned()));
        }
    })
}

/// Describes a refused `hasup options set`. An unknown name may be a setting that is changed elsewhere.
fn describe_option_error(error: &options::OptionError) -> String {
    if !matches!(error, options::OptionError::Unknown(_)) {
        return error.to_string();
    }
    format!("{error}. `hasup postgres set` changes PostgreSQL's settings, and {} those of this node", local::NODE_FILE)
}

fn postgres_request(command: Option<&PostgresCommand>) -> Result<NodeRequest, CliError> {
    Ok(match command {
        None | Some(PostgresCommand::List | PostgresCommand::Access { command: None | Some(AccessCommand::List) }) => {
            NodeRequest::PostgresList
        }
        Some(PostgresCommand::Set { changes }) => {
            let changes = parse_settings(changes).map_err(|error| CliError::Usage(error.to_string()))?;
            NodeRequest::PostgresSet { changes: changes.into_iter().map(|(name, value)| (name, Some(value))).collect() }
        }
        Some(PostgresCommand::Unset { names, .. }) => {
            NodeRequest::PostgresSet { changes: names.iter().map(|name| (name.clone(), None)).collect() }
        }
        Some(PostgresCommand::Access { command: Some(AccessCommand::Add { row, at, .. }) }) => {
            NodeRequest::AccessAdd { row: row.join(" "), at: *at }
        }
        Some(PostgresCommand::Access { command: Some(AccessCommand::Remove { row, if_needed }) }) => {
            if *if_needed && row.join(" ").trim().parse::<usize>().is_ok() {
                let text = "a second run would remove the next rule with that number. Nothing was changed. With \
                            --if-needed, give the rule's text";
                return Err(CliError::Usage(text.to_owned()));
            }
            NodeRequest::AccessRemove { row: row.join(" ") }
        }
        Some(PostgresCommand::Export { database }) => {
            NodeRequest::Roles(RolesRequest::Export { database: database.clone() })
        }
        Some(PostgresCommand::Apply(_) | PostgresCommand::Upgrade(_)) => {
            unreachable!("these take several requests, and have their own functions")
        }
        Some(PostgresCommand::Activity(flags)) => flags.request(),
        Some(PostgresCommand::Tls { command }) => super::postgres_tls::request(command.as_ref())?,
        Some(PostgresCommand::Verify(flags)) => flags.request(),
        Some(PostgresCommand::Restart { all, cancel, .. }) => {
            NodeRequest::PostgresRestart { all: *all, cancel: *cancel }
        }
    })
}

fn nodes_set_request(node: &str, changes: &[String]) -> Result<NodeRequest, CliError> {
    let mut priority = None;
    let mut nofailover = None;
    let mut zone = None;
    let mut replica = None;
    for change in changes {
        let bad = || {
            CliError::Usage(format!(
                "`{change}` is not a valid change. Nothing was changed. Use priority=N, \
                nofailover=true, zone=NAME or replica=true"
            ))
        };
        match change.split_once('=').ok_or_else(bad)? {
            ("priority", value) => priority = Some(value.parse().map_err(|_| bad())?),
            ("nofailover", value) => nofailover = Some(value.parse().map_err(|_| bad())?),
            ("zone", value) => zone = Some(value.to_owned()),
            ("replica", value) => replica = Some(value.parse().map_err(|_| bad())?),
            _ => return Err(bad()),
        }
    }
    Ok(NodeRequest::NodesSet { name: node.to_owned(), priority, nofailover, zone, replica })
}

fn replay_request(node: &str, order: ReplayOrder) -> NodeRequest {
    NodeRequest::Replay(ReplayBody { node: node.to_owned(), order })
}

/// Formats an API response for the terminal.
pub(crate) fn format_response(answer: &ApiResponse) -> String {
    match answer {
        ApiResponse::Done(done) | ApiResponse::Roles(RolesResponse::Done(done)) => done.message.clone(),
        ApiResponse::Roles(RolesResponse::Applied(report)) => roles::format_outcome(report),
        ApiResponse::Roles(RolesResponse::Exported(exported)) => exported.file.clone(),
        ApiResponse::Roles(RolesResponse::Logins(list)) => password::format_logins(list),
        ApiResponse::Receivers(list) => notify::format_list(list, true),
        ApiResponse::NotifyTest(report) => notify::format_test(report),
        ApiResponse::BackupStatus(status) => backup::format_status(status, true),
        ApiResponse::Pool(status) => super::pool::format_status(status),
        ApiResponse::BackupList(list) => backup::format_list(list),
        ApiResponse::CopyPlan(planned) => planned.plan.backup.label.clone(),
        ApiResponse::CopyState(state) => state.progress.to_string(),
        ApiResponse::BackupRequested(requested) => requested.message.clone(),
        ApiResponse::UpdateLock(progress) => progress.waiting_for.clone().unwrap_or_default(),
        ApiResponse::Terminated(found) => terminated::format_unreachable_members(found),
        ApiResponse::Options(options) => options_text(options),
        ApiResponse::OptionsChanged(change) => options_text(&change.options),
        ApiResponse::Postgres(info) => postgres_text(info),
        ApiResponse::Activity(activity) => super::activity::format_activity(activity),
        ApiResponse::MajorUpgrade(status) => super::major_upgrade::format_state(status),
        ApiResponse::PageChecks(checks) => verify::format_checks(checks),
        ApiResponse::Token(token) => {
            format!("valid until {}\n{}", responses::format_unix_time(token.expires_at), token.join_token.expose())
        }
        ApiResponse::Acl(info) => acl::format_acl_info(info),
        ApiResponse::Agents(info) => agents::format_agents_info(info),
        ApiResponse::Tokens(tokens) => {
            let rows: Vec<_> = tokens
                .iter()
                .map(|token| vec![token.id.clone(), responses::format_unix_time(token.expires_at)])
                .collect();
            format_table(&["ID", "VALID UNTIL"], &rows)
        }
        ApiResponse::History(events) => responses::format_history(events),
        ApiResponse::Why(told) => why::format_role_explanation(told),
        ApiResponse::Logs(told) => why::format_logs(told),
        ApiResponse::Salvage(told) => salvage::format_list(told),
        ApiResponse::SalvageRows(told) => salvage::format_salvaged_rows(told),
        ApiResponse::KvChanged(changed) => format!("done at index {}", changed.index),
        ApiResponse::Kv(found) => {
            let rows: Vec<_> = found
                .entries
                .iter()
                .map(|entry| {
                    let value = String::from_utf8_lossy(&entry.value).into_owned();
                    vec![entry.key.clone(), entry.modify_index.to_string(), value]
                })
                .collect();
            format_table(&["KEY", "INDEX", "VALUE"], &rows)
        }
        ApiResponse::Ca(ca) => ca.bundle.expose().to_owned(),
        ApiResponse::Dsn(dsn) => dsn_text(dsn),
        ApiResponse::Declared(found) => found.text.clone(),
        // The commands that receive these responses print them themselves.
        ApiResponse::Files(_)
        | ApiResponse::Safe(_)
        | ApiResponse::Recovery(_)
        | ApiResponse::Life(_)
        | ApiResponse::Rejoining(_) => String::new(),
    }
}

fn postgres_text(info: &PostgresConfigInfo) -> String {
    if let Some(message) = &info.message {
        return message.clone();
    }
    let state = |name: &String| {
        let on = |is_so: &dyn Fn(&SharedReport) -> bool| {
            let nodes = info.nodes.iter().filter(|(_, report)| is_so(report)).map(|(node, _)| node.as_str());
            nodes.collect::<Vec<_>>().join(", ")
        };
        let parts = [
            ("after a restart on", on(&|report| report.awaits_restart(name))),
            ("refused on", on(&|report| report.refused.contains_key(name))),
            ("another value on", on(&|report| report.own.contains_key(name))),
        ];
        let told: Vec<_> =
            parts.iter().filter(|(_, on)| !on.is_empty()).map(|(what, on)| format!("{what} {on}")).collect();
        if told.is_empty() { "in effect".to_owned() } else { told.join("; ") }
    };
    let rows: Vec<_> =
        info.settings.iter().map(|(name, value)| vec![name.clone(), value.clone(), state(name)]).collect();
    let mut text = match rows.as_slice() {
        [] => "No settings are shared; `hasup postgres set work_mem=16MB` sets one on all nodes\n".to_owned(),
        rows => format_table(&["SETTING", "VALUE", "STATE"], rows),
    };
    text += &sizing_text(info);
    text += &format!("\n{}", access_text(&info.access));
    if !info.unreachable.is_empty() {
        text += &format!("\nno response from {}\n", info.unreachable.join(", "));
    }
    text
}

/// Returns the table of the settings that the nodes have derived from their machines, or nothing if there are none.
fn sizing_text(info: &PostgresConfigInfo) -> String {
    let cell = |report: &SharedReport, name: &String| match report.own.get(name) {
        Some(own) if own.place != SIZING_PLACE => format!("set by {}", own.place),
        Some(own) if report.pending.contains(name) => format!("{} after a restart", own.value),
        Some(own) => own.value.clone(),
        None if report.pending.contains(name) => "default after a restart".to_owned(),
        None => "-".to_owned(),
    };
    let all = info.nodes.values().flat_map(|report| &report.own);
    let names: BTreeSet<&String> = all.filter(|(_, own)| own.place == SIZING_PLACE).map(|(name, _)| name).collect();
    let row = |name: &String| once(name.clone()).chain(info.nodes.values().map(|report| cell(report, name))).collect();
    let rows: Vec<Vec<String>> = names.into_iter().map(row).collect();
    let head: Vec<&str> = once("SIZED FOR THE MACHINE").chain(info.nodes.keys().map(String::as_str)).collect();
    if rows.is_empty() { String::new() } else { format!("\n{}", format_table(&head, &rows)) }
}

fn access_text(rules: &[String]) -> String {
    let rows: Vec<_> = (1..).zip(rules).map(|(number, row)| vec![number.to_string(), row.clone()]).collect();
    match rows.as_slice() {
        [] => "No pg_hba.conf rules are shared; `hasup postgres access add` adds one\n".to_owned(),
        rows => format_table(&["NUMBER", "PG_HBA.CONF RULE"], rows),
    }
}

fn options_text(options: &BTreeMap<String, String>) -> String {
    options.iter().map(|(name, value)| format!("{name}={value}\n")).collect()
}

fn dsn_text(dsn: &hasup_api::postgres::Dsn) -> String {
    format!("{}\n{}", dsn.uri, dsn::describe_dsn_credentials(dsn))
}

/// Returns the JSON and the text that `hasup start` prints once the node is active. The join token is on the
/// last line. `dsn` is `None` in a cluster without a database.
pub(crate) fn format_cluster_started_output(
    name: &str,
    peer: &str,
    dsn: Option<&hasup_api::postgres::Dsn>,
    token: &hasup_api::credentials::NewJoinToken,
    authority: Fingerprint,
) -> (serde_json::Value, String) {
    let value = json!({
        "node": name,
        "dsn": dsn,
        "join": format!("hasup join {peer}"),
        "join_token_expires_at": token.expires_at,
        "join_token": token.join_token.expose(),
        "ca_fingerprint": authority.to_string(),
    });
    let state = if dsn.is_some() { "accepts writes" } else { "is active" };
    (value, format!("{name} {state}. {}", format_next_steps(peer, dsn, token, authority)))
}

/// Returns the end of the output of `hasup start`: how clients connect, and how further nodes join.
pub(crate) fn format_next_steps(
    peer: &str,
    dsn: Option<&hasup_api::postgres::Dsn>,
    token: &hasup_api::credentials::NewJoinToken,
    authority: Fingerprint,
) -> String {
    let first = match dsn {
        Some(dsn) => format!("Clients connect with\n{}the", dsn_text(dsn)),
        None => "`hasup manual no-postgres` shows how to declare services.\nThe".to_owned(),
    };
    format!(
        "{first} SHA-256 fingerprint of the CA certificate, to check copies \
         of it, is\n{authority}\n\nTo add a node, run `hasup join {peer}` on it. This token is valid until {}:\n{}\n",
        responses::format_unix_time(token.expires_at),
        token.join_token.expose()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heading_of_the_hba_rules_names_its_columns() {
        let text = access_text(&["host all all all reject".to_owned()]);
        assert_eq!(text, "NUMBER  PG_HBA.CONF RULE\n1       host all all all reject\n");
    }

    #[test]
    fn unknown_option_names_the_other_places_of_settings() {
        let text = describe_option_error(&options::OptionError::Unknown("work_mem".to_owned()));
        assert!(text.contains("`hasup postgres set`") && text.contains("hasup.toml"), "{text}");
    }
}
