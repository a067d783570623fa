//! `hasup nodes replace`: reserves a lost node's membership and prints the join command for its replacement.

use std::time::Duration;

use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use serde_json::json;

use super::{cluster, declared};
use crate::CliError;
use crate::args::Cli;
use crate::host::local;
use crate::output::responses::{OutputWriter, format_unix_time};

/// Validity period of the join token for the replacement machine.
const TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

pub(crate) async fn run(cli: &Cli, name: &str, out: OutputWriter) -> Result<(), CliError> {
    let client = local::client(cli)?;
    let kept = client.request(&NodeRequest::NodesReplace { name: name.to_owned() }).await?;
    let ApiResponse::Token(token) = client.request(&NodeRequest::TokenCreate { ttl: TOKEN_TTL }).await? else {
        return Err(ApiError::new(ErrorCode::Internal, "The node sent an unexpected response").into());
    };
    let secret = declared::append_root_token_part_if_supported(cli, &client, &token.join_token).await?;
    let status = client.status().await?;
    let member = status.node(&status.me).map_or("", |node| node.address.as_str());
    let is_witness = status.node(name).is_some_and(|node| !node.capabilities().holds_database);
    let is_replica = status.node(name).is_some_and(|node| node.capabilities().is_replica());
    let (what, flag) = match (is_witness, status.cluster.no_database) {
        _ if status.node(name).is_some_and(|node| node.capabilities().is_delayed()) => {
            ("PostgreSQL and hasup", " --delay DURATION")
        }
        _ if is_replica => ("PostgreSQL and hasup", " --replica"),
        (true, _) => ("hasup", " --witness"),
        (false, true) => ("hasup", ""),
        (false, false) => ("PostgreSQL and hasup", ""),
    };
    let zone = status.node(name).and_then(|node| node.zone.as_ref()).map(|zone| format!(" --zone {zone}"));
    let place = if zone.is_some() { ", with that machine's own zone" } else { "" };
    let join = format!("hasup join {member} --node-name {name}{flag}{}", zone.unwrap_or_default());
    let text = format!(
        "{}\n\nOn the new machine, install {what}. Then run there{place}:\n\n{join}\n\nThe command asks for this join token, which is valid \
         until {}:\n{}\n",
        cluster::format_response(&kept),
        format_unix_time(token.expires_at),
        secret.expose()
    );
    let value = json!({"join": join, "join_token": secret.expose(), "join_token_expires_at": token.expires_at});
    out.print_outcome(true, &value, &text)
}
