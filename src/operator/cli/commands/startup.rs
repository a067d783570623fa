//! Startup of the long-running commands (`start`, `join`, `run`, `guard`): preparation before the daemon starts, and
//! the output once it is up.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::Context;
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::status::Status;
use hasup_base::config::{self, Address, ConfigSources, NodeConfig};
use hasup_base::sys::fs::WRITE_PROBE_FILE;
use hasup_base::sys::input::read_text;
use hasup_base::sys::{optional, unprivileged};
use hasup_consul_config::{AgentCommandConfig, parse_args};
use hasup_data_dir::init_request::{self, InitFailure, InitFailureKind, InitRequest};
use hasup_ha::options;
use hasup_ha::record::Durability;
use hasup_http::client::{ApiClient, ApiTarget};
use hasup_net::peer::join::RootTokenSuffix;
use hasup_postgres::node_setup;
use tokio::runtime::{Builder, Runtime};
use tokio::time::sleep;

use super::adoption::{AdoptionConsent, check_adoption};
use super::declared::{self, RootJoinTask};
use super::existing_node;
use super::join_files::require_empty_mirrored_directories;
use super::readiness::{STATUS_POLL_INTERVAL, wait_for_node_and_print_next_steps};
use super::start_from::{self, RestoreSource};
use crate::CliError;
use crate::args::{Cli, Command, GlobalFlags, NodeFlags, RootFlags, StartupFlags};
use crate::host::idle_unit::{self, IfNodeIsLost};
use crate::host::local::{
    LocalSettings, NODE_FILE, SAVED_FLAGS_FILE, create_node_dirs, is_orphaned_node_file, look_up_daemon_ids_if_root,
    prepend_generated_file_marker, record_start_refusal, remove_orphaned_node_file,
};
use crate::host::local_status::{self, LocalNodeDiagnosis};
use crate::host::prompt::join_token;
use crate::host::{settings_check, systemd};
use crate::output::responses::OutputWriter;

/// Timeout for stopping the server that runs in an adopted directory.
const SERVER_STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// A long-running process to start, with all settings resolved before its first thread is spawned.
#[derive(Debug)]
pub enum Daemon {
    /// The node's daemon, run in this process.
    Node {
        config: NodeConfig,
        /// Whether the node creates a cluster, joins one or resumes.
        begin: InitRequest,
        /// `Some(json)` to print the connection details once the node is up, as JSON if `json` is true.
        announce: Option<bool>,
        /// Messages about node file values that saved flags override, to be logged at startup.
        notes: Vec<String>,
        /// The directory in which root declares services, if known.
        declared: Option<PathBuf>,
        /// The child process that copies `declared.toml` from the active node as root, if this node is joining.
        helper: Option<Child>,
    },
    /// The node's daemon under systemd. This process only starts the unit and waits for it.
    Service {
        config: NodeConfig,
        /// Whether the node creates a cluster or joins one.
        begin: InitRequest,
        /// Whether to wait for the node and print its connection details.
        waits: bool,
        /// Whether the output is JSON.
        json: bool,
        /// The directory in which root declares services, if known.
        declared: Option<PathBuf>,
        /// The task that copies `declared.toml` from the active node as root, if this node is joining.
        joining: Option<RootJoinTask>,
    },
    /// `hasup guard`, which owns PostgreSQL and fences it when the lease expires.
    Guard { config: NodeConfig },
    /// `hasup relay`, which forwards local ports to the cluster's PostgreSQL.
    Relay { config: NodeConfig },
    /// `hasup root`, which runs the declared services of this machine.
    Root(RootFlags),
    /// `hasup root-files`, which mirrors the declared directories of this machine.
    RootFiles(RootFlags),
    /// `hasup root-backup`, which backs up the declarations in this file and their directories.
    RootBackup(PathBuf),
    /// The watchdog that stops services if `hasup root` cannot.
    RootWatch,
    /// `hasup agent`, which serves Consul's API without a cluster.
    Agent(Box<AgentCommandConfig>),
    /// A wrapper that executes a program detached from hasup's terminal.
    ExecApart {
        /// The arguments after the subcommand.
        words: Vec<OsString>,
    },
    /// A wrapper that executes PostgreSQL on behalf of the guard.
    ExecPostgres {
        /// The arguments after the subcommand.
        words: Vec<OsString>,
    },
}

/// Returns the long-running process that the command starts, or `None` for a command that only prints a result.
///
/// For `start` and `join`, this also creates the node's directories and persists the request in them.
///
/// # Errors
/// The settings are invalid, the node is already initialized, or its directories cannot be created.
pub fn prepare_daemon(cli: &Cli) -> Result<Option<Daemon>, CliError> {
    match &cli.command {
        Command::Start { node, begin, .. } | Command::Join { node, begin, .. }
            if begin.if_needed && existing_node::is_present(cli, node)? =>
        {
            Ok(None)
        }
        Command::Start { node, begin, adopt, stop_running, empty_unlogged, follow, restore } => {
            let options =
                options::parse_option_changes(&begin.options).map_err(|error| CliError::Usage(error.to_string()))?;
            if options.get("durability").is_some_and(|value| value == options::durability_name(Durability::TwoZones)) {
                return Err(CliError::Usage(
                    "A new cluster has one node, so durability=two_zones would block all writes. Nothing was started. \
                     Set it with `hasup options set` once a node in a second zone has joined"
                        .to_owned(),
                ));
            }
            let mut node = node.clone();
            let folder = adopt.as_ref().map(|folder| folder.trim_end_matches('/').to_owned());
            node.postgres_data_dir = folder.or(node.postgres_data_dir);
            let source = RestoreSource::open(cli, restore, &mut node, adopt.is_some())?;
            let targets = follow.prepare()?;
            let ask = || {
                let follow = targets.map(|targets| follow.read_token(targets)).transpose()?;
                Ok(InitRequest::Start { options, adopt: adopt.is_some(), restore: restore.from.is_some(), follow })
            };
            let allowed = AdoptionConsent { stop_running: *stop_running, empty_unlogged: *empty_unlogged };
            prepare_start_or_join(cli, &node, begin, allowed, source, ask).map(Some)
        }
        Command::Join { members, token, token_file, node, begin, .. } => {
            let options =
                options::parse_option_changes(&begin.options).map_err(|error| CliError::Usage(error.to_string()))?;
            let mut targets = Vec::new();
            for member in members {
                let address = Address::parse(member, 7400).map_err(|error| {
                    CliError::Usage(format!(
                        "{error}. The node did not join. Give each member as host or host:port, with its peer port"
                    ))
                })?;
                targets.push(address.to_string());
            }
            if let Some(token) = token {
                declared::reexec_to_hide_join_token(token)?;
            }
            let mut vouched = None;
            let ask = || {
                let (token, of_root) = join_token(token.as_deref(), token_file.as_deref())?;
                vouched = of_root;
                Ok(InitRequest::Join { targets, token, options })
            };
            let daemon = prepare_start_or_join(cli, node, begin, AdoptionConsent::default(), None, ask)?;
            arrange_service_pull(&cli.reach, daemon, vouched).map(Some)
        }
        Command::Run { node, .. } => {
            idle_unit::wait_for_node(&cli.reach, node, IfNodeIsLost::Return);
            let local = LocalSettings::load(&cli.reach, node)
                .inspect_err(|error| record_start_refusal(&cli.reach, node, error))?;
            let notes = local.describe_overridden_file_settings();
            create_node_dirs(&local, look_up_daemon_ids_if_root(&local.config)?)?;
            let config = local.config;
            let begin = InitRequest::load(&config.data_dir).context("read how this node starts")?;
            if begin == InitRequest::Run && !hasup_data_dir::is_member(&config.data_dir) {
                let text = format!(
                    "there is no hasup node in {}. Nothing was started. If the node's disk is not mounted, mount it. \
                     Otherwise run `hasup start` to create a cluster, or `hasup join` to join one",
                    config.data_dir.display()
                );
                return Err(CliError::Refused(text));
            }
            let declared = declared::declarations_dir(&cli.reach, &config);
            Ok(Some(Daemon::Node { config, begin, announce: None, notes, declared, helper: None }))
        }
        Command::Guard { node } => {
            idle_unit::wait_for_node(&cli.reach, node, IfNodeIsLost::Wait);
            let local = LocalSettings::load(&cli.reach, node)?;
            create_node_dirs(&local, look_up_daemon_ids_if_root(&local.config)?)?;
            let config = local.config;
            Ok(Some(Daemon::Guard { config }))
        }
        Command::Relay { node } => Ok(Some(Daemon::Relay { config: LocalSettings::load(&cli.reach, node)?.config })),
        Command::Root(flags) => Ok(Some(Daemon::Root(flags.clone()))),
        Command::RootFiles(flags) => Ok(Some(Daemon::RootFiles(flags.clone()))),
        Command::RootBackup { declared } => Ok(Some(Daemon::RootBackup(declared.clone()))),
        Command::RootWatch => Ok(Some(Daemon::RootWatch)),
        Command::Agent(passed) => {
            let agent = parse_args(&passed.words).map_err(|error| CliError::Usage(error.to_string()))?;
            Ok(agent.map(|agent| Daemon::Agent(Box::new(agent))))
        }
        Command::ExecApart(passed) => Ok(Some(Daemon::ExecApart { words: passed.words.clone() })),
        Command::ExecPostgres(passed) => Ok(Some(Daemon::ExecPostgres { words: passed.words.clone() })),
        _ => Ok(None),
    }
}

/// Runs the preflight checks of `start` and `join`, creates the node's directories and persists the request.
fn prepare_start_or_join(
    cli: &Cli,
    node: &NodeFlags,
    flags: &StartupFlags,
    allowed: AdoptionConsent,
    source: Option<RestoreSource<'_>>,
    ask: impl FnOnce() -> Result<InitRequest, CliError>,
) -> Result<Daemon, CliError> {
    if !flags.foreground && !systemd::is_available() {
        return Err(CliError::Usage(
            "systemd does not run on this machine. Nothing was started. Use --foreground, and keep `hasup run` running \
             with another supervisor"
                .to_owned(),
        ));
    }
    let local = LocalSettings::load_for_start_or_join(&cli.reach, node)?;
    let config = &local.config;
    let begin_before = InitRequest::load(&config.data_dir).context(match nix::unistd::geteuid().is_root() {
        true => "read how this node was started",
        false => "read how this node was started (this may need sudo)",
    })?;
    let has_flags = match unprivileged::run_unprivileged(|| optional::exists(config.data_dir.join(SAVED_FLAGS_FILE))) {
        Ok(has_flags) => Some(has_flags),
        // The directory is handed over to hasup's user below, and has nothing to inspect.
        Err(_) if hasup_data_dir::is_vacant(&config.data_dir) => None,
        Err(error) => {
            return Err(CliError::Usage(format!(
                "the directory {} belongs to another user or is unreadable ({error}). Nothing was started. Give it to \
                 user {} with chown, or choose another directory",
                config.data_dir.display(),
                config.user
            )));
        }
    };
    if matches!(begin_before, InitRequest::Run | InitRequest::Anew) && hasup_data_dir::is_member(&config.data_dir) {
        let found = runtime()?.block_on(async {
            let socket = config.admin_socket();
            let client = ApiClient::new(vec![ApiTarget::Admin(socket.clone())], None, None)
                .context("prepare to ask the node")?;
            Ok::<_, CliError>(match client.status().await {
                Ok(status) => Ok(status),
                Err(_) => Err(local_status::diagnose_unresponsive_node(config, &socket, None).await),
            })
        })?;
        return Err(CliError::Refused(already_initialized_message(&config.data_dir, found)));
    }
    let is_join = matches!(cli.command, Command::Join { .. });
    let was_join = matches!(begin_before, InitRequest::Join { .. });
    if hasup_data_dir::is_member(&config.data_dir) && is_join != was_join {
        let text = format!(
            "{} holds a node whose `hasup {}` did not finish. Nothing was changed. Run that command again, or delete \
             the node first with `hasup destroy --yes`",
            config.data_dir.display(),
            if was_join { "join" } else { "start" }
        );
        return Err(CliError::Refused(text));
    }
    let is_follower = matches!(&cli.command, Command::Start { follow, .. } if !follow.members.is_empty());
    let was_follower = matches!(begin_before, InitRequest::Start { follow: Some(_), .. });
    if hasup_data_dir::is_member(&config.data_dir) && is_follower != was_follower {
        return Err(CliError::Refused(format!(
            "{} holds a node whose `hasup start` {} --follow did not finish. Nothing was changed. Run that command \
             again, or delete the node first with `hasup destroy --yes`",
            config.data_dir.display(),
            if was_follower { "with" } else { "without" }
        )));
    }
    let is_restore = matches!(&cli.command, Command::Start { restore, .. } if restore.from.is_some());
    if has_flags.is_some() {
        start_from::refuse_mixed_attempts(&config.data_dir, &begin_before, is_restore)?;
    }
    idle_unit::refuse_new_node_on_missing_disk(config, flags, is_join)?;
    // An earlier attempt may have been killed at any point.
    if has_flags == Some(false)
        && begin_before == InitRequest::Run
        && let Some(found) = first_unexpected_entry(&config.data_dir)?
    {
        let text = format!(
            "{} is not empty (it contains {found}). Nothing was changed. Empty it, or choose another directory with \
             --data-dir",
            config.data_dir.display()
        );
        return Err(CliError::Refused(text));
    }
    if !flags.foreground && !nix::unistd::geteuid().is_root() {
        // Refuse before the operator is prompted for a token.
        systemd::check(config, None)?;
    }
    let begin = ask()?;
    let local = settings_for_kind_of_cluster(cli, node, local, &begin)?;
    let LocalSettings { config, mut sources, .. } = local.clone();
    if !flags.foreground {
        sources.convert_env_to_flags();
    }
    if config::peek(&sources, "node_name").is_none() {
        // Persist the name derived from the host name: the host name may change, but the cluster knows the node by this
        // name.
        sources.flags.push(("--node-name".to_owned(), "node_name".to_owned(), config.node_name.to_string()));
    }
    let owner = look_up_daemon_ids_if_root(&config)?;
    let is_adoption = matches!(&cli.command, Command::Start { adopt: Some(_), .. });
    if !flags.foreground && !is_adoption {
        systemd::check(&config, owner)?;
    }
    let adoption = match &begin {
        // An interrupted start continues with the database that it already adopted.
        _ if hasup_data_dir::is_member(&config.data_dir) || !config.has_database => None,
        InitRequest::Start { adopt: true, .. } => Some(check_adoption(&config, owner, flags, allowed)?),
        InitRequest::Start { restore: true, .. } => None,
        InitRequest::Start { .. } => {
            let looked =
                unprivileged::run_unprivileged(|| node_setup::refuse_existing_database(&node_setup::layout(&config)));
            if let Some(error) = looked.err().filter(|_| !hasup_data_dir::is_vacant(&config.postgres.data_dir)) {
                return Err(CliError::Refused(error.to_string()));
            }
            None
        }
        InitRequest::Join { .. } | InitRequest::Run | InitRequest::Anew => None,
    };
    if let (InitRequest::Join { targets, token, .. }, Command::Join { set_aside_files: false, .. }) =
        (&begin, &cli.command)
        && !config.is_witness
        && !hasup_data_dir::is_member(&config.data_dir)
        && let Some(declared_dir) = declared::declarations_dir(&cli.reach, &config)
    {
        require_empty_mirrored_directories(&runtime()?, &config, &declared_dir, targets, token.expose())?;
    }
    settings_check::require_valid_postgres_settings(&local, adoption.as_ref())?;
    let restore = source.map(|source| source.check(cli, &config)).transpose()?;
    let mut remembered = format!(
        "# Settings from the command line of `hasup start` or `hasup join`. A setting that was edited in the node file \
         since then is read from there.\n{}",
        config::render_saved_flags_file(&sources)?
    );
    if !flags.foreground && write_node_file(&config, &sources)? {
        "# The settings from the command line of `hasup start` or `hasup join` are in the node file.\n"
            .clone_into(&mut remembered);
        if !config.has_database {
            // The kind of cluster must survive a replacement of the node file.
            remembered += "no_postgres = true\n";
        }
    }
    if !flags.foreground {
        crate::host::config_access::make_node_file_readable_by_daemon(Path::new(NODE_FILE))?;
    }
    let is_first_attempt = begin_before == InitRequest::Run && !hasup_data_dir::is_member(&config.data_dir);
    if is_first_attempt && owner.is_some() && systemd::manages_data_dir(&config.data_dir)? {
        systemd::stop_idle_units(!flags.foreground)?;
    }
    create_node_dirs(&local, owner)?;
    // Files that are created as hasup's user need no change of owner.
    let given = owner.filter(|_| unprivileged::unprivileged_user().is_none());
    let save_flags = || {
        init_request::write_owned_file(&config.data_dir.join(SAVED_FLAGS_FILE), remembered.as_bytes(), 0o644, given)
            .context("save the settings from the command line")
    };
    if let Some(restore) = restore {
        // The file marks the directory as hasup's, for the next attempt and for `hasup destroy`.
        unprivileged::run_unprivileged(save_flags)?;
        restore.run(&config)?;
    }
    let refused = unprivileged::run_unprivileged(|| -> anyhow::Result<_> {
        InitFailure::remove(&config.data_dir).context("remove the error of the previous attempt")?;
        begin.save(&config.data_dir, given).context("save how this node starts")?;
        save_flags()?;
        let stopped = adoption.map_or(Ok(()), |adoption| adoption.stop_server(SERVER_STOP_TIMEOUT));
        if stopped.is_err() {
            InitRequest::withdraw(&config.data_dir, given).context("remove the saved start request")?;
        }
        Ok(stopped.err())
    })?;
    if let Some(refused) = refused {
        if !flags.foreground {
            remove_orphaned_node_file()?;
        }
        return Err(CliError::Refused(refused.to_string()));
    }
    let announce = (!flags.no_wait).then_some(cli.reach.json);
    let declared = declared::declarations_dir(&cli.reach, &config);
    Ok(if flags.foreground {
        Daemon::Node { config, begin, announce, notes: Vec::new(), declared, helper: None }
    } else {
        Daemon::Service { config, begin, waits: !flags.no_wait, json: cli.reach.json, declared, joining: None }
    })
}

/// Returns the settings that fit the kind of cluster that `begin` creates or joins. A join token says whether its
/// cluster has a database, which decides the node's user.
fn settings_for_kind_of_cluster(
    cli: &Cli,
    node: &NodeFlags,
    local: LocalSettings,
    begin: &InitRequest,
) -> Result<LocalSettings, CliError> {
    if let InitRequest::Start { follow: Some(site), .. } = begin {
        let token =
            site.token.expose().parse::<hasup_net::peer::join::JoinTokenText>().context("read the join token")?;
        if !token.has_database() || !local.config.has_database {
            return Err(CliError::Usage(
                "only the database follows, so both sites need PostgreSQL. Nothing was started".to_owned(),
            ));
        }
    }
    let has_database = match begin {
        InitRequest::Join { token, .. } => token
            .expose()
            .parse::<hasup_net::peer::join::JoinTokenText>()
            .context("read the join token")?
            .has_database(),
        InitRequest::Start { .. } | InitRequest::Run | InitRequest::Anew => local.config.has_database,
    };
    if let InitRequest::Start { options, .. } | InitRequest::Join { options, .. } = begin
        && !has_database
    {
        options::require_options_without_database(options).map_err(|error| CliError::Usage(error.to_string()))?;
    }
    match (has_database, local.config.has_database) {
        (false, false) if matches!(begin, InitRequest::Start { adopt: true, .. }) => {
            let text = "--adopt contradicts no_postgres = true. Nothing was started. Remove one of them";
            Err(CliError::Usage(text.to_owned()))
        }
        (true, true) | (false, false) => Ok(local),
        (true, false) => Err(CliError::Usage(
            "the join token is for a cluster with PostgreSQL, but no_postgres is set here. The node did not join. \
             Remove that flag or setting; to join without a database, use --witness"
                .to_owned(),
        )),
        (false, true) => {
            let node = NodeFlags { no_postgres: true, ..node.clone() };
            crate::host::privileges::select_unprivileged_user(cli, &node)?;
            LocalSettings::load_for_start_or_join(&cli.reach, &node)
        }
    }
}

/// Arranges for root to copy the declared services to a joining node. `vouched` is the part that root added to the join
/// token.
fn arrange_service_pull(
    reach: &GlobalFlags,
    mut daemon: Daemon,
    vouched: Option<RootTokenSuffix>,
) -> Result<Daemon, CliError> {
    match &mut daemon {
        Daemon::Node { config, begin: InitRequest::Join { token, .. }, helper, .. } => {
            let joining = RootJoinTask::new(reach, config, vouched);
            *helper = joining.map(|joining| joining.spawn_config_pull_process(reach, token)).transpose()?;
        }
        Daemon::Service { config, joining, .. } => *joining = RootJoinTask::new(reach, config, vouched),
        _ => {}
    }
    Ok(daemon)
}

/// Builds a temporary async runtime for querying the node before the daemon starts.
fn runtime() -> Result<Runtime, CliError> {
    Ok(Builder::new_current_thread().enable_all().build().context("start the runtime")?)
}

/// Builds the error message for a node that is already initialized in `data_dir`. It includes the node's status, or the
/// reason why the node does not respond.
pub(super) fn already_initialized_message(data_dir: &Path, found: Result<Status, LocalNodeDiagnosis>) -> String {
    match found {
        Ok(Status { not_a_member: Some(told), .. }) => format!("{told}. Nothing was changed"),
        Ok(Status { me, state, nodes, .. }) => {
            let (others, leave) = match nodes.len() {
                0 | 1 => ("a cluster of one node".to_owned(), ""),
                nodes => (format!("a cluster of {nodes}"), "`hasup leave`, then "),
            };
            format!(
                "{me} already runs here, as {state} in {others}. Nothing was changed. `hasup status` shows the \
                 cluster. To start over on this machine, run {leave}`hasup destroy --yes`"
            )
        }
        Err(LocalNodeDiagnosis { message: told, has_left: true, .. }) => format!("{told}. Nothing was changed"),
        Err(LocalNodeDiagnosis { message: told, .. }) => format!(
            "{} already holds a node. Nothing was changed. {told}. To start over on this machine, run `hasup leave` once \
             the node runs, then `hasup destroy --yes`",
            data_dir.display()
        ),
    }
}

fn first_unexpected_entry(folder: &Path) -> anyhow::Result<Option<String>> {
    // The last three are temporary files that a killed attempt may have left behind.
    let is_left = |name: &String| ["lost+found", "begin.new", "node.new", WRITE_PROBE_FILE].contains(&name.as_str());
    unprivileged::run_unprivileged(|| {
        let names =
            optional::read_dir(folder)?.into_iter().map(|entry| entry.file_name().to_string_lossy().into_owned());
        Ok(names.into_iter().find(|name| !is_left(name)))
    })
}

/// Ensures that the systemd unit, which passes no flags, uses the same directories as this command. Returns whether the
/// flags were written to the node file.
fn write_node_file(config: &NodeConfig, sources: &ConfigSources) -> Result<bool, CliError> {
    let path = Path::new(NODE_FILE);
    if !optional::exists(path).context("look for the node file")?
        || read_text(path).is_ok_and(|text| is_orphaned_node_file(&text))
    {
        let folder = path.parent().unwrap_or(Path::new("/"));
        hasup_base::sys::fs::ensure_dir(folder, 0o755).with_context(|| format!("make {}", folder.display()))?;
        // A file named by --config is copied unchanged. Any additional flags stay persisted in the data directory.
        let named = sources.files.first();
        let text = named.map_or_else(|| config::render_flags_as_toml(sources), |layer| Ok(layer.text.clone()))?;
        init_request::write_owned_file(path, prepend_generated_file_marker(&text).as_bytes(), 0o644, None)
            .context("write the node file")?;
        return Ok(named.is_none());
    }
    if let Some(other) = sources.files.iter().find(|layer| layer.name != NODE_FILE) {
        let text = format!(
            "the systemd unit reads {NODE_FILE}, but this command reads {}. Nothing was started. Keep one of the two \
             files, as {NODE_FILE}, or use --foreground",
            other.name
        );
        return Err(CliError::Refused(text));
    }
    let alone = read_text(path).with_context(|| format!("read {}", path.display()))?;
    let alone = ConfigSources {
        files: vec![config::ConfigFileText { name: NODE_FILE.to_owned(), text: alone }],
        ..ConfigSources::default()
    };
    for (key, wanted, default) in
        [("data_dir", &config.data_dir, "/var/lib/hasup"), ("run_dir", &config.run_dir, "/run/hasup")]
    {
        let there = config::peek(&alone, key).unwrap_or_else(|| default.to_owned());
        if Path::new(&there) != wanted {
            let text = format!(
                "{key} is {there} in {NODE_FILE}, but {} in this command. Nothing was started. Set both to the same value",
                wanted.display()
            );
            return Err(CliError::Refused(text));
        }
    }
    Ok(false)
}

/// Runs `node`, the daemon of a [`Daemon::Node`] with these fields, and prints its connection details once it is up.
///
/// # Errors
/// The node could not start, or exited with an error that its supervisor should see.
pub async fn run_foreground_node(
    config: &NodeConfig,
    begin: &InitRequest,
    announce: Option<bool>,
    notes: &[String],
    declared: Option<&Path>,
    helper: Option<Child>,
    node: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    notes.iter().for_each(|note| tracing::info!("{note}"));
    let told = async {
        if let Some(json) = announce
            && let Err(error) =
                wait_for_node_and_print_next_steps(config, begin, declared, OutputWriter::new(json)).await
        {
            tracing::error!(%error, "the node is running, but its connection details could not be printed");
        }
        std::future::pending::<()>().await;
    };
    let told = async { tokio::join!(told, reap_child(helper)).0 };
    tokio::select! {
        ended = node => ended,
        () = told => Ok(()),
    }
}

/// Starts the units of a [`Daemon::Service`] with these fields, and waits until the node is up if `waits` is set.
///
/// # Errors
/// The units or the node could not start.
pub async fn start_service(
    config: NodeConfig,
    begin: InitRequest,
    waits: bool,
    json: bool,
    declared: Option<PathBuf>,
    joining: Option<RootJoinTask>,
) -> Result<(), CliError> {
    systemd::start(&config, look_up_daemon_ids_if_root(&config)?)?;
    if !waits {
        joining.map_or(Ok(()), |joining| joining.save_root_key_and_advise_config_pull())?;
        let value = serde_json::json!({"node": config.node_name.as_str()});
        return if json { OutputWriter::new(json).print_outcome(true, &value, "") } else { Ok(()) };
    }
    let up = async {
        wait_for_node_and_print_next_steps(&config, &begin, declared.as_deref(), OutputWriter::new(json)).await?;
        match &joining {
            Some(joining) => Ok(joining.finish(&config).await?),
            None => Ok(()),
        }
    };
    tokio::select! {
        told = up => told,
        error = wait_for_start_failure(&config) => {
            // After reporting a failure, the unit must not be found running later.
            systemd::stop_and_uninstall_units()?;
            if matches!(error, CliError::Refused(_)) {
                remove_orphaned_node_file()?;
            }
            Err(error)
        }
    }
}

/// Logs the ignored options and the warnings of an agent's configuration.
pub fn log_agent_notes(agent: &AgentCommandConfig) {
    if !agent.ignored.is_empty() {
        tracing::info!(options = agent.ignored.join(", "), "options that have no effect here");
    }
    agent.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
}

/// Waits for a child process to exit and reaps it, so that no zombie remains.
async fn reap_child(child: Option<Child>) {
    let Some(mut child) = child else { return };
    while matches!(child.try_wait(), Ok(None)) {
        sleep(STATUS_POLL_INTERVAL).await;
    }
}

/// Converts an error of the daemon to the `CliError` with the matching exit code.
pub fn daemon_error(kind: InitFailureKind, error: anyhow::Error) -> CliError {
    match kind {
        InitFailureKind::Other => CliError::Failed(error),
        kind => failure_to_cli_error(kind, format!("{error:#}")),
    }
}

fn failure_to_cli_error(kind: InitFailureKind, text: String) -> CliError {
    match kind {
        InitFailureKind::Refused => CliError::Refused(text),
        InitFailureKind::Unknown => ApiError::new(ErrorCode::Unknown, text).into(),
        InitFailureKind::Other => CliError::Failed(anyhow::Error::msg(text)),
    }
}

/// Waits until the node under systemd has failed to start, and returns the error. Never returns if the node starts.
async fn wait_for_start_failure(config: &NodeConfig) -> CliError {
    loop {
        sleep(STATUS_POLL_INTERVAL).await;
        match InitFailure::load(&config.data_dir) {
            Ok(Some(failure)) => return failure_to_cli_error(failure.kind, failure.message),
            Ok(None) => {}
            Err(error) => return CliError::Failed(error.into()),
        }
        if hasup_data_dir::is_member(&config.data_dir) {
            continue;
        }
        match systemd::is_daemon_or_guard_unit_failing() {
            Ok(false) => {}
            Ok(true) => {
                let said = systemd::read_recent_error_from_journal()
                    .map(|said| format!(" Its last output: {said}"))
                    .unwrap_or_default();
                let text = format!(
                    "the hasup service failed several times in a row. The node did not start, and the service was \
                     stopped. `journalctl -u 'hasup*' -n 50` shows its log.{said}"
                );
                return CliError::Failed(anyhow::Error::msg(text));
            }
            Err(error) => return error,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser;

    use super::*;
    use crate::output::responses::tests::example_status;

    /// A syntactically valid join token.
    const TOKEN: &str = "hasup1-00000000-00000000000000000000000000000000-0000000000000000000000000000000000000000000000000000000000000000";

    fn prepare(folder: &Path, words: &str) -> Result<InitRequest, CliError> {
        prepare_with_config(folder, words).map(|(_, begin)| begin)
    }

    fn prepare_with_config(folder: &Path, words: &str) -> Result<(NodeConfig, InitRequest), CliError> {
        let data_dir = folder.join("n1").display().to_string();
        let run_dir = folder.join("run").display().to_string();
        let places = ["--data-dir", &data_dir, "--run-dir", &run_dir, "--user", "nobody"].map(str::to_owned);
        let words = std::iter::once("hasup").chain(words.split(' ')).map(str::to_owned).chain(places);
        match prepare_daemon(&Cli::try_parse_from(words).unwrap())? {
            Some(Daemon::Node { config, begin, .. }) => Ok((config, begin)),
            other => panic!("prepared {other:?}"),
        }
    }

    #[test]
    fn start_request_is_persisted_and_node_initializes_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let code = |words| prepare(path, words).map_err(|error| error.exit_code());
        assert_eq!(code("run --host-ip ::1"), Err(3), "there is no node yet");
        fs::remove_dir_all(path.join("n1")).unwrap();
        assert_eq!(code("start --foreground --node-name n1 --host-ip ::1 --options nonsense=1"), Err(2));
        let began = code("start --foreground --node-name n1 --host-ip ::1 --options durability=one_node").unwrap();
        assert!(
            matches!(&began, InitRequest::Start { options, adopt: false, .. } if options["durability"] == "one_node")
        );
        // After an interruption, `run` continues the request with the persisted name and address.
        assert_eq!(code("run"), Ok(began));
        InitRequest::remove(&path.join("n1")).unwrap();
        assert_eq!(code("run"), Err(3), "it was refused, and belongs to no cluster");
        let join = format!("join ::1 --foreground --token {TOKEN}");
        assert_eq!(code("join ::1 --token t --foreground --node-name n1 --host-ip ::1"), Err(2), "it is no token");
        let joining = format!("{join} --node-name n1 --host-ip ::1 --witness");
        code(&joining).expect("another try");
        InitRequest::remove(&path.join("n1")).unwrap();
        let again = "start --foreground --node-name n1 --host-ip ::1";
        code(again).expect("another try");
        assert!(
            !prepare_with_config(path, again).unwrap().0.is_witness,
            "the flags of the previous attempt no longer apply"
        );
        fs::write(path.join("n1/identity.json"), "{}").unwrap();
        code("start --foreground").expect("the same again");
        assert_eq!(code(&join), Err(3), "it would be both");
        InitRequest::remove(&path.join("n1")).unwrap();
        assert_eq!(code("run"), Ok(InitRequest::Run));
        assert_eq!(code("start --foreground"), Err(3), "it has begun");
        assert_eq!(code(&join), Err(3), "it has begun");
    }

    #[test]
    fn request_to_follow_is_persisted_and_not_mixed_with_another_start() {
        let folder = tempfile::tempdir().unwrap();
        let code = |words: &str| prepare(folder.path(), words).map_err(|error| error.exit_code());
        let start = "start --foreground --node-name n1 --host-ip ::1";
        assert_eq!(code(&format!("{start} --token {TOKEN}")), Err(2), "--follow is missing");
        assert_eq!(code(&format!("{start} --follow db1:x --token {TOKEN}")), Err(2));

        let began = code(&format!("{start} --follow db1,db2:7500 --token {TOKEN}")).unwrap();
        let InitRequest::Start { follow: Some(site), .. } = &began else { panic!("{began:?}") };
        assert_eq!(site.targets, ["db1:7400", "db2:7500"]);
        assert_eq!(code("run"), Ok(began));

        fs::write(folder.path().join("n1/identity.json"), "{}").unwrap();
        assert_eq!(code(start), Err(3));
    }

    #[test]
    fn second_start_reports_node_state_and_how_to_start_over() {
        let told = |found| already_initialized_message(Path::new("/var/lib/hasup"), found);
        let mut status = example_status();
        let running = told(Ok(status.clone()));
        assert!(
            running.starts_with("n1 already runs here, as active in a cluster of 3. Nothing was changed"),
            "{running}"
        );
        assert!(running.ends_with("run `hasup leave`, then `hasup destroy --yes`"), "{running}");
        status.nodes.truncate(1);
        let alone = told(Ok(status.clone()));
        assert!(alone.contains("as active in a cluster of one node") && !alone.contains("hasup leave"), "{alone}");
        status.not_a_member = Some("n1 is no member. To join again: do so".to_owned());
        assert_eq!(told(Ok(status)), "n1 is no member. To join again: do so. Nothing was changed");
        let silence =
            |has_left| Err(LocalNodeDiagnosis { message: "It sleeps".to_owned(), is_access_denied: false, has_left });
        assert_eq!(told(silence(true)), "It sleeps. Nothing was changed", "the message already contains the next step");
        let stopped = told(silence(false));
        assert!(
            stopped.starts_with("/var/lib/hasup already holds a node. Nothing was changed. It sleeps"),
            "{stopped}"
        );
    }

    #[test]
    fn edited_node_file_overrides_persisted_flags() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("hasup.toml");
        let port = |words: &str| {
            let words = format!("{words} --config {}", file.display());
            prepare_with_config(folder.path(), &words).map(|(config, _)| config.peer.port)
        };
        fs::write(&file, "node_name = \"n1\"\nhost_ip = \"::1\"\npeer.port = 7000\n").unwrap();
        assert_eq!(port("start --foreground --peer-port 7100").unwrap(), 7100);
        assert_eq!(port("run").unwrap(), 7100, "as it was told");
        fs::write(&file, "node_name = \"n1\"\nhost_ip = \"::1\"\npeer.port = 7200\n").unwrap();
        assert_eq!(port("run").unwrap(), 7200, "as the file says since");
        assert_eq!(port("run --peer-port 7300").unwrap(), 7300, "as this command says");
    }

    #[test]
    fn non_empty_data_directory_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("n1")).unwrap();
        fs::write(folder.path().join("n1/thesis.txt"), "years").unwrap();
        let refused = prepare(folder.path(), "start --foreground --host-ip ::1 --node-name n1").unwrap_err();
        assert_eq!(refused.exit_code(), 3);
        assert!(refused.to_string().contains("thesis.txt"));
    }
}
