//! `consul snapshot`: saves, restores and inspects snapshots of the Consul data.

mod summary;

use std::fs::File;
use std::io::Write;
use std::path::Path;

use hasup_consul::snapshot::{ACCEPT_LOSS_PARAMETER, inspect_snapshot};
use serde_json::Value;

use crate::client::{AgentClient, AgentRequest};
use crate::flags::{Flag, ParsedArgs, bool_flag, number_flag, string_flag};
use crate::output::{print_error, print_escaped, print_raw, string_field};
use crate::settings::{go_error_text, go_open_error};
use crate::{CommandError, CommandResult};

pub(crate) const INSPECT: &[Flag] = &[
    string_flag("format", "pretty or json; default: pretty"),
    number_flag("kvdepth", "Number of key segments that -kvdetails groups by; default: 2"),
    bool_flag("kvdetails", "Print the space used by keys"),
    string_flag("kvfilter", "Count only keys that begin with this, with -kvdetails"),
];

pub(crate) const SAVE: &[Flag] =
    &[string_flag("append-filename", "Any of version, dc, node and status, with commas, to add to the file's name")];

pub(crate) const RESTORE: &[Flag] =
    &[bool_flag(ACCEPT_LOSS_PARAMETER, "Restore even if that drops data that hasup cannot hold, such as intentions")];

fn file_argument(given: &ParsedArgs) -> Result<String, CommandError> {
    match given.args.len() {
        0 => Err(CommandError::new("Missing FILE argument")),
        1 => Ok(given.arg(0)),
        more => Err(CommandError::new(format!("Too many arguments (expected 1, got {more})"))),
    }
}

/// Inserts the facts about the agent that `wanted` lists before the extension of the file `name`.
fn with_agent_facts(name: &str, wanted: &str, agent: &Value) -> String {
    let extension = Path::new(name).extension().map(|it| format!(".{}", it.display())).unwrap_or_default();
    let status = if agent["Stats"]["consul"]["leader"] == "true" { "leader" } else { "follower" };
    let config = |field| string_field(&agent["Config"], field);
    let facts = [
        ("version", config("Version")),
        ("dc", config("Datacenter")),
        ("node", config("NodeName")),
        ("status", status),
    ];
    let facts = facts.into_iter().filter(|(fact, _)| wanted.split(',').any(|it| it.trim() == *fact));
    // The agent must not choose the directory.
    let suffix: String = facts.map(|(_, value)| format!("-{}", value.replace('/', "_"))).collect();
    format!("{}{suffix}{extension}", name.strip_suffix(&extension).unwrap_or(name))
}

pub(crate) async fn save(given: &ParsedArgs) -> CommandResult {
    let mut name = file_argument(given)?;
    let client = AgentClient::new(given)?;
    if let Some(wanted) = given.value("append-filename") {
        let agent = client.fetch_json(AgentRequest::get("agent/self")).await;
        let agent = agent.map_err(|error| CommandError::new(format!("Error connecting to Consul agent: {error}")))?;
        name = with_agent_facts(&name, wanted, &agent);
    }
    let unsaved = |error: &dyn std::fmt::Display| CommandError::new(format!("Error saving snapshot: {error}"));
    let mut begun = client.send_streaming(AgentRequest::get("snapshot")).await.map_err(|error| unsaved(&error))?;
    if begun.status != 200 {
        let refused = begun.read_to_end().await.and_then(|answer| answer.error_for_status());
        return Err(refused.map_or_else(|error| unsaved(&error), |_| unsaved(&"no answer")));
    }
    let index = begun.headers.get("x-consul-index").and_then(|index| index.to_str().ok()).unwrap_or("0").to_owned();
    // Write to a temporary file first, so that the target file is never incomplete.
    let path = Path::new(&name);
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = tempfile::Builder::new().prefix(".consul-snapshot-").tempfile_in(folder).map_err(|error| {
        CommandError::new(format!("Error creating snapshot file: open {name}: {}", go_error_text(&error)))
    })?;
    let unwritten =
        |error: std::io::Error| CommandError::new(format!("Error writing snapshot file: {}", go_error_text(&error)));
    while let Some(part) = begun.next_chunk().await.map_err(|error| unsaved(&error))? {
        file.write_all(&part).map_err(unwritten)?;
    }
    file.as_file().sync_all().map_err(unwritten)?;
    let again = file.reopen().map_err(unwritten)?;
    summary::verify(again).map_err(|error| CommandError::new(format!("Error verifying snapshot file: {error}")))?;
    file.persist(path).map_err(|error| unwritten(error.error))?;
    print_escaped(format!("Saved and verified snapshot to index {index}"));
    Ok(0)
}

pub(crate) async fn restore(given: &ParsedArgs) -> CommandResult {
    let name = file_argument(given)?;
    let data = std::fs::read(&name).map_err(|error| {
        CommandError::new(format!("Error opening snapshot file: {}", go_open_error(Path::new(&name), &error)))
    })?;
    // The response has no body, as in Consul. Whether the file is valid is for the server to decide.
    let warning = inspect_snapshot(&data[..]).ok().and_then(|report| report.dropped_fields_warning());
    let consent = if given.is_set(ACCEPT_LOSS_PARAMETER) { "true" } else { "" };
    let request = AgentRequest::put("snapshot").with_param_if_set(ACCEPT_LOSS_PARAMETER, consent).body(data);
    let done = AgentClient::new(given)?.send(request).await;
    done.map_err(|error| CommandError::new(format!("Error restoring snapshot: {error}")))?;
    if let Some(warning) = warning {
        print_error(format!("Warning: {warning}"));
    }
    print_escaped("Restored snapshot");
    Ok(0)
}

pub(crate) async fn inspect(given: &ParsedArgs) -> CommandResult {
    let name = file_argument(given)?;
    let file = File::open(&name).map_err(|error| {
        CommandError::new(format!("Error opening snapshot file: {}", go_open_error(Path::new(&name), &error)))
    })?;
    let depth = usize::try_from(given.number("kvdepth", 2)).unwrap_or_default();
    let found = summary::read(file, depth, given.value_or_empty("kvfilter"));
    let found = found.map_err(|error| CommandError::new(format!("Error reading snapshot: {error}")))?;
    match given.value("format").unwrap_or("pretty") {
        "pretty" => print_escaped(found.table(given.is_set("kvdetails"))),
        "json" => print_raw(found.json(given.is_set("kvdetails"))),
        other => {
            return Err(CommandError::new(format!("Error outputting enhanced snapshot data: Unknown format: {other}")));
        }
    }
    Ok(0)
}
