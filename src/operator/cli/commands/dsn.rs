//! `hasup dsn`: the connection string for clients.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::pool::PoolRequest;
use hasup_api::postgres::{Dsn, DsnChoice};
use hasup_api::request::NodeRequest;
use hasup_api::response::ApiResponse;
use hasup_base::sys::unprivileged;
use hasup_http::client::ApiClient;
use hasup_pool::settings::CustomSettings;
use hasup_pool::versions::{CARRIES_PREPARED_STATEMENTS, Version};

use crate::CliError;
use crate::args::Cli;
use crate::host::local;
use crate::output::drivers::{
    ConnectionUri, Driver, adapt_to_pool, disable_prepared_statements, driver_setup_note, format_dsn_for_driver,
    timeout_note,
};
use crate::output::quorum::{has_quorum, warn_without_quorum};
use crate::output::responses::OutputWriter;

/// Arguments of `hasup dsn`.
#[derive(Debug, Args)]
pub struct DsnFlags {
    /// The role; default: the database's owner, or app. The string names the role's current login
    #[arg(long, value_name = "ROLE")]
    user: Option<String>,
    /// The database; default: that of the role
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Lead to a standby, or to the active node if none is available
    #[arg(long)]
    read_only: bool,
    /// Use sslmode=verify-full, which also checks the host name. This omits the virtual IP address
    #[arg(long)]
    verify_full: bool,
    /// Print the connection string for programs on this node: one address that always forwards to the active node
    #[arg(long)]
    local: bool,
    /// Print the connection string of the connection pool, whose clients see no errors in a switchover
    ///
    /// If the pool listens on the network, the string names all nodes, unless --local is given.
    #[arg(long)]
    pool: bool,
    /// Use this driver's format instead of libpq's
    #[arg(long = "for", value_name = "DRIVER")]
    driver: Option<Driver>,
    /// Omit the virtual IP address that follows the active node, for clients that cannot reach it
    #[arg(long)]
    no_address: bool,
    /// Omit paths of this node's files, so that other users and other machines use the copies in their home
    /// directory
    #[arg(long)]
    portable: bool,
}

/// Asks the node for the connection strings.
pub(super) async fn request_dsn(client: &ApiClient, choice: DsnChoice) -> Result<Dsn, CliError> {
    // A node of an earlier release knows only the default.
    let request = if choice == DsnChoice::default() { NodeRequest::Dsn } else { NodeRequest::DsnFor(choice) };
    match client.request(&request).await? {
        ApiResponse::Dsn(dsn) => Ok(dsn),
        _ => Err(ApiError::new(ErrorCode::Internal, "The node sent an unexpected response").into()),
    }
}

/// The JSON of `hasup dsn`.
#[derive(serde::Serialize)]
struct DsnWithNotes<'a> {
    #[serde(flatten)]
    dsn: &'a Dsn,
    /// The settings that the client needs in addition to the connection string.
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    notes: &'a [String],
}

/// Runs `hasup dsn`. Prints only the connection string on standard output, so that scripts can capture it. Explanations
/// go to standard error if both streams are terminals, and what the program must set always does.
pub(crate) async fn run(cli: &Cli, flags: &DsnFlags, out: OutputWriter) -> Result<ExitCode, CliError> {
    let DsnFlags { local, pool, driver, portable, read_only, verify_full, .. } = *flags;
    let no_address = flags.no_address || read_only || verify_full;
    let client = local::client(cli)?;
    let choice = DsnChoice { user: flags.user.clone(), database: flags.database.clone(), read_only, verify_full };
    let mut dsn = request_dsn(&client, choice).await?;
    let network_pool = dsn.network_pool_uri.clone().filter(|_| pool && !local);
    let is_local = local || pool && network_pool.is_none();
    let status = client.status().await?;
    let knows_active_node = has_quorum(&status) && status.assigned().is_some();
    let wants_address = !no_address && !is_local && (!pool || driver.is_some_and(Driver::is_single_host));
    let declared = status.addresses.iter().find(|address| address.role == "active" && !address.fixed);
    let omission = declared.filter(|_| wants_address && dsn.address.is_none() && !knows_active_node).map(|address| {
        format!(
            "the virtual IP address {} is left out, as {} knows of no active node that holds it. Run this again when \
             `hasup status` shows one",
            address.ip, status.me
        )
    });
    dsn.warning = dsn.warning.take().into_iter().chain(omission.clone()).reduce(|one, other| format!("{one}; {other}"));
    if pool {
        let refusal = if read_only {
            "this node has no connection pool for reads. Run `hasup pool enable --read-port 6435` with your other flags"
        } else {
            "this node has no connection pool. `hasup pool enable` starts one on every node"
        };
        dsn.local_uri = Some(dsn.pool_uri.take().ok_or_else(|| CliError::Refused(refusal.to_owned()))?);
    }
    if is_local || pool || portable {
        (dsn.pool_uri, dsn.network_pool_uri) = (None, None);
    }
    if let Some(uri) = network_pool {
        // A switchover breaks the connections to the virtual IP address, so only drivers for one host get it.
        let port = parse_uri(&uri)?.host_and_port_lists().1.split(',').next().unwrap_or_default().to_owned();
        let address = dsn.address.as_deref().filter(|_| !no_address).and_then(|address| address.rsplit_once(':'));
        (dsn.uri, dsn.address) = (uri, address.map(|(ip, _)| format!("{ip}:{port}")));
    } else if is_local {
        let Some(uri) = dsn.local_uri.clone() else { return Err(no_local_port_error()) };
        (dsn.uri, dsn.address) = (uri, None);
    } else if let Some(address) = dsn.address.take_if(|_| no_address) {
        dsn.uri = parse_uri(&dsn.uri)?.without_virtual_address(&address).to_string();
    }
    let advice = if portable {
        let told = file_copy_advice(&dsn);
        dsn.uri = parse_uri(&dsn.uri)?.without_node_file_paths(driver).to_string();
        dsn.local_uri = dsn
            .local_uri
            .as_deref()
            .map(parse_uri)
            .transpose()?
            .map(|uri| uri.without_node_file_paths(driver).to_string());
        Some(told)
    } else {
        localize_file_paths(&mut dsn, cli.reach.ca_file.as_deref())
    };
    // Otherwise the local port belongs to another machine.
    let has_local_port = advice.is_none() || is_local;
    let mut told = advice.unwrap_or_else(|| describe_dsn_credentials(&dsn));
    let mut notes = Vec::new();
    if let Some(driver) = driver {
        let uri = parse_uri(&dsn.uri)?;
        let one = match (&dsn.address, dsn.local_uri.as_deref().filter(|_| has_local_port)) {
            (Some(address), _) => Some(uri.with_single_host(address)),
            (None, local) => local.map(parse_uri).transpose()?,
        };
        if let Some(omission) = omission.filter(|_| driver.is_single_host() && one.is_none()) {
            return Err(CliError::Refused(format!("this driver supports only one host, and {omission}")));
        }
        dsn.uri = format_dsn_for_driver(driver, &uri, one.as_ref())?;
        notes.extend(timeout_note(driver, one.as_ref().filter(|_| driver.is_single_host()).unwrap_or(&uri)));
        if driver == Driver::Rails && dsn.database.is_empty() {
            notes.push("replace DATABASE with the database's name, and append &username= with the role's".to_owned());
        }
        if pool {
            let (settings, carries_prepared) = inspect_pool(cli, is_local).await?;
            if !settings.is_session_mode() {
                notes.extend(adapt_to_pool(driver, &mut dsn.uri));
            }
            if !carries_prepared && let Some(instruction) = disable_prepared_statements(driver, &mut dsn.uri) {
                let warning = format!(
                    "prepared statements need PgBouncer {CARRIES_PREPARED_STATEMENTS} with max_prepared_statements \
                     above 0: {instruction}"
                );
                dsn.warning = Some(dsn.warning.map_or(warning.clone(), |other| format!("{other}; {warning}")));
            }
        }
        let beside = dsn.ca_file.as_deref().and_then(|ca_file| driver_setup_note(driver, ca_file));
        told += &beside.map(|beside| format!("{beside}\n")).unwrap_or_default();
    }
    if is_local {
        dsn.local_uri = None;
    }
    out.print(&DsnWithNotes { dsn: &dsn, notes: &notes }, &dsn.uri)?;
    // Only now, as a program reads an error's JSON from standard error.
    warn_without_quorum(&status)?;
    let is_read_by_a_person = std::io::stdout().is_terminal() && std::io::stderr().is_terminal();
    let told = if is_read_by_a_person && !out.is_json() { told } else { String::new() };
    let warning = dsn.warning.filter(|_| !out.is_json()).map(|warning| format!("warning: {warning}\n"));
    let notes: String = notes.iter().filter(|_| !out.is_json()).flat_map(|note| ["note: ", note, "\n"]).collect();
    write!(std::io::stderr(), "{told}{notes}{}", warning.unwrap_or_default()).context("write to standard error")?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the operator's settings of the pool, and whether it carries prepared statements on this node, or on all nodes
/// where it runs.
async fn inspect_pool(cli: &Cli, is_local: bool) -> Result<(CustomSettings, bool), CliError> {
    let client = local::client(cli)?;
    let status = if is_local {
        client.status().await?.pool.unwrap_or_default()
    } else if let ApiResponse::Pool(status) = client.request(&NodeRequest::Pool(PoolRequest::Status)).await? {
        status
    } else {
        return Err(ApiError::new(ErrorCode::Internal, "The node sent an unexpected response").into());
    };
    let settings = CustomSettings::from(status.settings);
    let versions = status.nodes.iter().filter_map(|node| Version::from_number(node.version.as_ref()?));
    let carries_prepared = versions.min().is_some_and(|oldest| settings.carries_prepared_statements(oldest));
    Ok((settings, carries_prepared))
}

/// Returns instructions for copying the password file and CA certificate, for programs that cannot read the node's
/// files.
fn file_copy_advice(dsn: &Dsn) -> String {
    let copies = [(&dsn.password_file, "~/.pgpass, with mode 0600"), (&dsn.ca_file, "~/.postgresql/root.crt")];
    let copied = copies
        .iter()
        .filter_map(|(file, place)| Some(format!("copy {} of a node to {place}\n", libpq_file(file.as_ref()?))));
    copied.collect()
}

/// Returns the file that libpq reads in place of `file`, which differs only for a password file.
fn libpq_file(file: &str) -> String {
    file.strip_suffix(".password").map_or_else(|| file.to_owned(), |stem| format!("{stem}.pgpass"))
}

fn parse_uri(uri: &str) -> Result<ConnectionUri, CliError> {
    ConnectionUri::parse(uri)
        .ok_or_else(|| ApiError::new(ErrorCode::Internal, "The node sent an unexpected response").into())
}

fn no_local_port_error() -> CliError {
    let text = "this node has no local port for PostgreSQL: it is turned off (`local.listen`), another setting has its number, or the \
                node runs an earlier release. Use `hasup dsn` without --local; `hasup status` shows more";
    CliError::Refused(text.to_owned())
}

/// Describes the user, database, password file and CA file that go with a connection string.
pub(crate) fn describe_dsn_credentials(dsn: &Dsn) -> String {
    let mut text = if dsn.user.is_empty() {
        "use the users, passwords and databases of the adopted cluster\n".to_owned()
    } else {
        format!("user {}, database {}\n", dsn.user, dsn.database)
    };
    if let Some(file) = &dsn.password_file {
        text += &format!("the password is in {file}\n");
    }
    if let Some(file) = &dsn.ca_file {
        text += &format!("the CA certificate is in {file}\n");
    }
    text
}

/// If the node's files are not on this machine, rewrites the connection string to use local paths and returns advice on
/// the password. `ca_file` is the value of `--ca-file`.
fn localize_file_paths(dsn: &mut Dsn, ca_file: Option<&Path>) -> Option<String> {
    let of_node = dsn.ca_file.as_ref().map(PathBuf::from)?;
    let there = unprivileged::read(&of_node).ok();
    let given =
        ca_file.and_then(|path| Some((std::path::absolute(path).ok()?, hasup_base::sys::input::read_pem(path).ok()?)));
    // A node of another cluster may use the same path on this machine.
    let is_node_here = there.is_some_and(|found| given.as_ref().is_none_or(|(_, given)| found.starts_with(given)));
    if is_node_here {
        return None;
    }
    if given.is_some() && of_node.ends_with("servers-ca.crt") {
        let warning =
            format!("PostgreSQL may use another CA than the API: --ca-file needs all of {}", of_node.display());
        dsn.warning = Some(dsn.warning.take().map_or(warning.clone(), |other| format!("{other}; {warning}")));
    }
    let ca_file = given.map_or(of_node, |(path, _)| path);
    dsn.replace_file_paths(&ca_file, None);
    let advice = |file: &String| {
        format!("the password is on the nodes: copy {} of one to ~/.pgpass here, with mode 0600\n", libpq_file(file))
    };
    let password = dsn.password_file.as_ref().map(advice).unwrap_or_default();
    Some(format!("the CA certificate is expected in {}\n{password}", ca_file.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn remote_caller_gets_paths_of_its_own_machine() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text).unwrap();
            folder.path().join(name)
        };
        let (node, same, other) = (file("node ca", "one"), file("same", "one"), file("other", "two"));
        let told = |node: &Path, given: Option<&Path>| {
            let mut dsn = Dsn {
                uri: "postgresql://app@a/app?sslrootcert=/node&passfile=/node".to_owned(),
                address: None,
                local_uri: None,
                pool_uri: None,
                network_pool_uri: None,
                user: "app".to_owned(),
                database: "app".to_owned(),
                password_file: Some("/node".to_owned()),
                ca_file: Some(node.display().to_string()),
                warning: None,
            };
            let advice = localize_file_paths(&mut dsn, given);
            assert_eq!(advice.is_some(), !dsn.uri.contains("passfile"), "{advice:?}");
            dsn.uri
        };
        for given in [None, Some(same.as_path())] {
            assert!(told(&node, given).ends_with("?sslrootcert=/node&passfile=/node"));
        }
        let own = format!("?sslrootcert={}", other.display());
        assert!(told(&node, Some(&other)).ends_with(&own), "the node here is of another cluster");
        assert!(told(&folder.path().join("none"), Some(&other)).ends_with(&own));
    }
}
