//! The check of `hasup join` that the mirrored directories of a new node are empty.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context;
use hasup_base::config::NodeConfig;
use hasup_base::sys::input::read_text;
use hasup_files::find_mirrored_file;
use hasup_net::peer::join::{JoinError, JoinRefusal, JoinTokenText, preview_join};
use hasup_services::parse_declarations;
use tokio::runtime::Runtime;

use crate::cli::CliError;
use crate::cli::host::prompt::is_interactive;
use crate::cli::output::responses::print_escaped_to_stderr;

/// Refuses a join at a terminal if a mirrored directory holds files, and warns about them otherwise. The directories
/// are those of the cluster and those declared in `declared_dir`. Changes nothing.
pub(super) fn require_empty_mirrored_directories(
    runtime: &Runtime,
    config: &NodeConfig,
    declared_dir: &Path,
    targets: &[String],
    token: &str,
) -> Result<(), CliError> {
    let token: JoinTokenText = token.parse().context("read the join token")?;
    let of_cluster = match runtime.block_on(preview_join(targets, &token, &config.node_name)) {
        Ok(Some(text)) => Some(text),
        // The node replaces a member.
        Ok(None) => return Ok(()),
        Err(JoinError::Refused(JoinRefusal::BadRequest { .. } | JoinRefusal::NotNow { .. })) => {
            print_escaped_to_stderr(
                "warning: the member did not name the cluster's mirrored directories, as releases before 0.15.0 do \
                 not. Files that this machine has in them are set aside, and `hasup salvage` lists them",
            )?;
            None
        }
        Err(JoinError::Refused(refusal @ JoinRefusal::TooManyAttempts { .. })) if is_interactive() => {
            return Err(CliError::Refused(refusal.to_string()));
        }
        // The join itself explains an unreachable member or a wrong token.
        Err(_) => None,
    };
    // Without an answer, the node may be a replacement.
    let may_refuse = of_cluster.is_some() && is_interactive();
    let own = read_text(&declared_dir.join("declared.toml")).ok();
    let mut findings = BTreeSet::new();
    // `hasup root` reports declarations that do not parse, and mirrors nothing of them.
    let declarations = of_cluster.iter().chain(&own).filter_map(|text| parse_declarations("", text).ok());
    for directory in declarations.flat_map(|declared| declared.files).map(|files| files.directory) {
        let path = directory.path.display();
        match find_mirrored_file(&directory) {
            Ok(None) => {}
            Ok(Some(file)) => {
                findings.insert(format!("the mirrored directory {path} is not empty (it contains {})", file.display()));
            }
            Err(error) => {
                findings.insert(format!("the mirrored directory {path} cannot be checked for files ({error})"));
            }
        }
    }
    if findings.is_empty() {
        return Ok(());
    }
    let findings = Vec::from_iter(findings).join(", and ");
    if may_refuse {
        return Err(CliError::Refused(format!(
            "{findings}. The node did not join, and nothing was changed. Move the files away, or join with \
             --set-aside-files: files that differ from the active node's are then set aside, and `hasup salvage` \
             lists them"
        )));
    }
    Ok(print_escaped_to_stderr(&format!(
        "warning: {findings}. Files that differ from the active node's are set aside, and `hasup salvage` lists them. \
         --set-aside-files turns this warning off"
    ))?)
}
