//! A cluster that runs already, as its operator reaches it: by the commands of hasup, and by nothing else.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use tokio::process::Command;
use tokio::time::timeout;

use super::view::{EventView, View};
use hasup_core::sys::input::read_text;

/// What a command that only asks may take.
const ASK_LIMIT: Duration = Duration::from_secs(10);
/// The exit code of a command that was refused: nothing was done.
const REFUSED: i32 = 3;

/// How the caller of a command reaches a cluster, and wants to be answered.
#[derive(Debug, Clone, Default)]
pub struct Reach {
    /// The flags by which commands of hasup find it, like `--target db1`.
    pub words: Vec<String>,
    /// Whether standard output is for JSON alone.
    pub json: bool,
}

/// Why a command of the harness did nothing; both have an exit code of their own.
#[derive(Debug, thiserror::Error)]
pub enum Declined {
    /// It cannot be read.
    #[error("{0}")]
    Usage(String),
    /// It would be unsafe, or was not wanted after all.
    #[error("{0}")]
    Refused(String),
}

/// A command of hasup did not do what was asked.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct AskError {
    /// Whether it is certain that nothing was done, since it would have been unsafe or pointless.
    pub is_refused: bool,
    /// What the command said.
    pub message: String,
}

/// Gives commands to a cluster.
#[derive(Debug, Clone)]
pub struct Operator {
    program: PathBuf,
    words: Vec<String>,
}

impl Operator {
    /// Returns one whose commands find the cluster by `words`.
    ///
    /// # Errors
    /// When this program's own file cannot be found.
    pub fn new(words: Vec<String>) -> anyhow::Result<Self> {
        Ok(Self { program: std::env::current_exe().context("find this program")?, words })
    }

    /// Runs a command of hasup and returns what it prints as JSON. Dropping this ends the command, not what it ordered.
    ///
    /// # Errors
    /// What the command said, or that it took longer than `limit`.
    pub async fn ask(&self, words: &[&str], limit: Duration) -> Result<serde_json::Value, AskError> {
        let told = format!("hasup {}", words.join(" "));
        let failed = |why: String| AskError { is_refused: false, message: format!("`{told}`: {why}") };
        let mut command = Command::new(&self.program);
        command.args(words).arg("--json").args(&self.words).stdin(Stdio::null());
        // A terminal's Ctrl-C is for the drill, which then ends in order.
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).process_group(0);
        let output = timeout(limit, command.output())
            .await
            .map_err(|_| failed(format!("no answer within {} s; it may have been done or not", limit.as_secs())))?
            .map_err(|error| failed(error.to_string()))?;
        if output.status.success() {
            return serde_json::from_slice(&output.stdout).map_err(|error| failed(format!("no JSON: {error}")));
        }
        let said = String::from_utf8_lossy(&output.stderr);
        Err(AskError { is_refused: output.status.code() == Some(REFUSED), ..failed(failure(&said)) })
    }

    /// Returns what the cluster says of itself: by the word of the active node, where that one can be asked.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn view(&self) -> anyhow::Result<View> {
        let mut view = self.own_view().await?;
        if !view.cluster.majority {
            // One that was cut off knows of nothing that was decided meanwhile.
            for other in view.nodes.iter().filter(|node| node.name != view.me && !node.api_address.is_empty()) {
                let told = self.at(&other.api_address).own_view().await;
                if let Some(told) = told.ok().filter(|told| told.cluster.majority) {
                    view = told;
                    break;
                }
            }
        }
        let Some(active) = view.nodes.iter().find(|node| Some(&node.name) == view.active.as_ref()) else {
            return Ok(view);
        };
        if active.name == view.me || active.api_address.is_empty() {
            return Ok(view);
        }
        // Only it knows who streams from it just now, and what it waits for.
        let told = self.at(&active.api_address).own_view().await;
        Ok(told.ok().filter(|own| own.me == active.name && own.cluster.majority).unwrap_or(view))
    }

    /// Returns what the node that is asked says.
    async fn own_view(&self) -> anyhow::Result<View> {
        serde_json::from_value(self.ask(&["status"], ASK_LIMIT).await?).context("read the status")
    }

    /// Returns how a client connects: as `file` with a connection string says, else as `hasup dsn` does.
    ///
    /// # Errors
    /// [`Declined::Usage`] where hasup knows no user; else that the file cannot be read, or the cluster does not tell.
    pub async fn dsn(&self, file: Option<&Path>) -> anyhow::Result<serde_json::Value> {
        if let Some(path) = file {
            let uri = read_text(path).with_context(|| format!("read {}", path.display()))?;
            let path = std::path::absolute(path).context("find the working directory")?;
            return Ok(serde_json::json!({"uri": uri.trim(), "dsn_file": path}));
        }
        let told = self.ask(&["dsn"], ASK_LIMIT).await?;
        if told.get("user").and_then(|user| user.as_str()) == Some("") {
            anyhow::bail!(Declined::Usage(
                "the cluster's database was adopted, so hasup knows no user of it. Nothing was done. Name a file with the connection string \
                 of a user who may make a schema: as `dsn_file` in an inventory, or for a drill by --dsn-file"
                    .to_owned()
            ));
        }
        Ok(told)
    }

    /// Returns the same operator at another node.
    fn at(&self, api_address: &str) -> Self {
        let mut words = Vec::new();
        let mut given = self.words.iter();
        while let Some(word) = given.next() {
            if word == "--target" {
                given.next();
            } else {
                words.push(word.clone());
            }
        }
        words.extend(["--target".to_owned(), api_address.to_owned()]);
        Self { program: self.program.clone(), words }
    }

    /// Returns the cluster's history; empty where it cannot be had.
    pub async fn history(&self) -> Vec<EventView> {
        let history = self.ask(&["history", "--limit", "10000"], ASK_LIMIT).await;
        history.ok().and_then(|history| serde_json::from_value(history).ok()).unwrap_or_default()
    }
}

/// Returns why a command of hasup failed, by what it wrote to standard error.
pub(super) fn failure(said: &str) -> String {
    said.lines().rev().find_map(message_of).unwrap_or_else(|| said.trim().to_owned())
}

/// Returns the message in a line of JSON that says why a command failed.
fn message_of(line: &str) -> Option<String> {
    let line: serde_json::Value = serde_json::from_str(line).ok()?;
    Some(line.get("error")?.get("message")?.as_str()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_node_is_asked_with_the_same_token_and_authority() {
        let words = ["--target", "db1,db2", "--ca-file", "/ca"].map(str::to_owned).to_vec();
        let operator = Operator::new(words).unwrap().at("db3:7401");
        assert_eq!(operator.words, ["--ca-file", "/ca", "--target", "db3:7401"]);
    }

    #[test]
    fn a_failed_command_is_told_by_its_message() {
        let line = r#"{"error":{"code":"refused","message":"No standby streams"}}"#;
        assert_eq!(message_of(line).as_deref(), Some("No standby streams"));
        assert_eq!(message_of("hasup: x"), None);
    }
}
