//! Prints the recovery key, which a restore of `declared.toml` and the mirrored directories needs.

use hasup_files::backup::RecoveryKey;
use nix::unistd::geteuid;
use serde_json::json;

use super::declared::{ROOT_KEY_FILE, declarations_dir};
use crate::api::backup::BackupRequest;
use crate::api::request::NodeRequest;
use crate::cli::CliError;
use crate::cli::args::{Cli, NodeFlags};
use crate::cli::host::local::LocalSettings;
use crate::cli::output::responses::{OutputWriter, print_escaped_to_stderr};
use crate::http::client::ApiClient;

const ADVICE: &str = "Store this recovery key away from the cluster and from the backup target. Without it, \
    declared.toml and the mirrored directories cannot be restored";

fn load(cli: &Cli) -> Result<RecoveryKey, CliError> {
    if !geteuid().is_root() || !cli.reach.target.is_empty() {
        return Err(CliError::Refused("Only root on a node can read the recovery key. Use sudo there".to_owned()));
    }
    let config = LocalSettings::load(&cli.reach, &NodeFlags::default())?.config;
    let folder = declarations_dir(&cli.reach, &config).ok_or_else(|| {
        CliError::Usage("this node has its own services_dir. Name the directory of root.key with --declared-dir".into())
    })?;
    RecoveryKey::from_root_key_file(&folder.join(ROOT_KEY_FILE)).map_err(CliError::Refused)
}

/// Tells the cluster the id of a printed key, which ends the warning about it.
async fn report_shown(client: &ApiClient, key: &RecoveryKey) -> Result<(), CliError> {
    if let Err(error) = client.request(&NodeRequest::Backup(BackupRequest::RecoveryKeyShown { id: key.id() })).await {
        print_escaped_to_stderr(&format!("warning: the cluster does not know that the key was printed: {error}"))?;
    }
    Ok(())
}

/// Runs `hasup backup key`.
pub(crate) async fn print(cli: &Cli, client: &ApiClient, out: OutputWriter) -> Result<(), CliError> {
    let key = load(cli)?;
    out.print(&json!({"recovery_key": key.to_text().as_str()}), &key.to_text())?;
    print_escaped_to_stderr(ADVICE)?;
    report_shown(client, &key).await
}

/// Prints the key for `hasup backup enable`, if this process can read it. If not, `hasup check` asks for it as soon as
/// a backup needs it.
pub(crate) async fn print_if_readable(cli: &Cli, client: &ApiClient) -> Result<(), CliError> {
    let Ok(key) = load(cli) else { return Ok(()) };
    print_escaped_to_stderr(&format!("{ADVICE}:\n\n  {}\n", key.to_text().as_str()))?;
    report_shown(client, &key).await
}
