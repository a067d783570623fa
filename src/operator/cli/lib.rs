//! The command line: parses it, dispatches each command, and reports errors.
//!
//! Exit codes: 0 success, 1 failure, 2 usage error, 3 refused, 4 unknown outcome. `check` uses the monitoring
//! convention of 0, 1, 2 and 3.
//!
//! Deliberately absent: the node and the daemon. A command reaches them through the HTTP API and the files in the data
//! directory. For a long-running process, [`prepare_daemon`] returns a description, and the binary runs it.

// Unit tests write fixtures and spawn processes freely; the bans apply to shipped code, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod args;
mod commands;
mod help;
mod host;
mod output;
mod past_time;
mod suggestions;
mod time_args;

use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;
pub use args::{Cli, Command, RootFlags};
use clap::FromArgMatches;
pub use commands::startup::{
    Daemon, daemon_error, log_agent_notes, prepare_daemon, run_foreground_node, start_service,
};
use hasup_api::error::{ApiError, ErrorCode};
use hasup_api::response::ActionResponse;
use hasup_base::sys::journal::{self, JournalPriority};
use hasup_base::types::escape;
use hasup_chaos::remote::operator;
pub use hasup_consul_config::validate_agent_config;
pub use host::agent_dir::redirect_to_agent;
pub use host::local::{LocalSettings, drop_privileges};
pub use host::privileges::init_unprivileged_user;

/// The error of a failed command-line command. Its variant determines the exit code.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The command is invalid as written, or on this machine.
    #[error("{0}")]
    Usage(String),
    /// The command would be unsafe or pointless, and nothing was done.
    #[error("{0}")]
    Refused(String),
    /// A node returned an error.
    #[error(transparent)]
    Node(#[from] ApiError),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] hasup_base::config::ConfigProblems),
    /// Any other failure.
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

impl CliError {
    /// Returns a refusal that `--if-needed` turns into a success if the command's result `already_holds`.
    fn refusal(message: String, already_holds: bool) -> Self {
        ApiError::new(ErrorCode::Refused, message).with_already_holds(already_holds).into()
    }

    /// Returns the process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) | Self::Config(_) => 2,
            Self::Refused(_) => 3,
            Self::Node(error) => error.code.exit_code(),
            Self::Failed(_) => 1,
        }
    }
}

/// Parses the command line, and prints help, version and usage errors itself.
///
/// # Errors
/// The exit code if there is nothing more to do: 0 after help, 2 after a usage error.
pub fn parse<I: IntoIterator<Item = std::ffi::OsString>>(words: I) -> Result<Cli, ExitCode> {
    let matches = help::command_with_grouped_help().try_get_matches_from(words).map_err(suggestions::with_safe_tips);
    matches.and_then(|matches| Cli::from_arg_matches(&matches)).map_err(|error| {
        // If the terminal is gone, the error cannot be reported anywhere.
        let _ = error.print();
        if error.use_stderr() { ExitCode::from(2) } else { ExitCode::SUCCESS }
    })
}

/// Prints `error` with its causes to standard error, as JSON if `json` is set, and returns its exit code.
pub fn report_error(error: &CliError, json: bool) -> ExitCode {
    let text = match error {
        CliError::Failed(error) => format!("{error:#}"),
        other => other.to_string(),
    };
    let line = if json {
        let code = match error {
            CliError::Usage(_) | CliError::Config(_) => "bad_request".to_owned(),
            CliError::Refused(_) => "refused".to_owned(),
            CliError::Node(error) => error.code.to_string(),
            CliError::Failed(_) => "internal".to_owned(),
        };
        serde_json::json!({"error": {"code": code, "message": text}}).to_string()
    } else {
        // In the systemd journal, `journalctl -p err` must find this line.
        let line = format!("hasup: {}", escape::escape_multiline(&text));
        if journal::stderr_is_journal() { journal::with_priority_prefix(JournalPriority::Error, &line) } else { line }
    };
    // If the terminal is gone, the error cannot be reported anywhere.
    let _ = writeln!(std::io::stderr(), "{line}");
    ExitCode::from(error.exit_code())
}

/// Runs a command that terminates by itself, that is, any but the daemon, the guard and the processes that they start.
///
/// # Errors
/// The command failed, was refused, or has an unknown outcome.
pub async fn run_command(cli: &Cli) -> Result<ExitCode, CliError> {
    let out = output::responses::OutputWriter::new(cli.reach.json);
    past_time::echo_time_flag("--at", instant_to_echo(&cli.command), cli.reach.json)?;
    if let Command::Nodes { command: Some(args::NodesCommand::Advance { to, .. }) } = &cli.command {
        past_time::echo_time_flag("--to", Some(*to), cli.reach.json)?;
    }
    match dispatch_command(cli, out).await {
        Err(CliError::Node(error)) if error.already_holds && cli.command.has_if_needed() => {
            out.print(&ActionResponse::unchanged(&error.message), &error.message)?;
            Ok(ExitCode::SUCCESS)
        }
        Err(CliError::Node(error)) => Err(host::local_status::explain_missing_node(cli, error).await.into()),
        result => result,
    }
}

/// Returns the `--at` of `command` in Unix milliseconds, unless the command begins by printing that instant itself.
fn instant_to_echo(command: &Command) -> Option<u64> {
    match command {
        Command::Why(commands::why::WhyFlags { at }) | Command::Switchover { at, .. } => {
            at.map(|seconds| seconds.saturating_mul(1000))
        }
        // A restore names where it stops, which is the LSN if there is one.
        Command::Restore(flags) if flags.choice.to_choice().point.is_some() => flags.at,
        _ => None,
    }
}

async fn dispatch_command(cli: &Cli, out: output::responses::OutputWriter) -> Result<ExitCode, CliError> {
    match &cli.command {
        // `prepare_daemon` handles these unless `--if-needed` finds a node.
        Command::Start { .. } | Command::Join { .. } => {
            commands::existing_node::confirm(cli, out).await.map(|()| ExitCode::SUCCESS)
        }
        Command::Kv { command } => commands::kv::run(cli, command, out).await,
        Command::Notify(flags) => commands::notify::run(cli, flags, out).await.map(|()| ExitCode::SUCCESS),
        Command::Backup(flags) => commands::backup::run(cli, flags, out).await.map(|()| ExitCode::SUCCESS),
        Command::PoolWatchdog { directory } => {
            hasup_base::sys::current_exe::set_process_name();
            hasup_pool::watchdog::run(directory)
                .await
                .map_err(|error| anyhow::Error::new(error).context("resume or stop the pool"))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Site { command } => commands::site::run(cli, command.as_ref(), out).await.map(|()| ExitCode::SUCCESS),
        Command::Check => commands::check::run(cli, out).await,
        Command::Ui(flags) => commands::ui::run(cli, flags, out).await,
        Command::Updates(flags) => commands::updates::run(cli, flags, out).await,
        Command::Reboot(flags) => commands::updates::reboot(cli, flags, out).await,
        Command::Leave { yes, .. } => commands::leave::run(cli, *yes, out).await,
        Command::Rejoin { drop, yes, .. } => commands::rejoin::run(cli, *drop, *yes, out).await,
        Command::Recover { acknowledge: true, .. } => commands::recover::acknowledge(cli, out).await,
        Command::Recover { off, force, .. } => commands::recover::run(cli, off, *force, out).await,
        Command::Repair { from } => {
            match from {
                Some(from) => commands::repair::run_store_repair_from_member(cli, from, out).await?,
                None => commands::repair::run(cli, out).await?,
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Files { command } => {
            commands::files::run(cli, command.as_ref(), out).await?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Dsn(flags) => commands::dsn::run(cli, flags, out).await,
        Command::Psql(flags) => commands::psql::run(cli, flags).await,
        Command::Salvage { command: Some(commands::salvage::SalvageCommand::Shell(args)) } => {
            commands::kept_database::run(cli, commands::kept_database::SalvageClient::Shell, args)
        }
        Command::Salvage { command: Some(commands::salvage::SalvageCommand::Dump(args)) } => {
            commands::kept_database::run(cli, commands::kept_database::SalvageClient::Dump, args)
        }
        Command::Salvage { command: Some(commands::salvage::SalvageCommand::Drop(args)) } => {
            commands::salvage::confirm_salvage_drop(args)?;
            commands::cluster::run(cli, out).await
        }
        Command::Restore(flags) if flags.confirm_original_gone => commands::start_from::end_hold(cli, out).await,
        Command::Restore(flags) if flags.cancel => {
            commands::restore_in_place::cancel(cli, out).await.map(|()| ExitCode::SUCCESS)
        }
        Command::Restore(flags) if flags.in_place => {
            commands::restore_in_place::run(cli, flags, out).await.map(|()| ExitCode::SUCCESS)
        }
        Command::Restore(flags) => commands::restore::run(cli, flags, out).await,
        Command::Destroy { yes, .. } => commands::destroy::run(cli, *yes, out).await,
        Command::Demo(args) => {
            let mut args = args.clone();
            args.json |= cli.reach.json;
            Ok(ExitCode::from(hasup_chaos::demo::main(args)?))
        }
        Command::Chaos(args) => {
            let reach = operator::ClusterAccessOptions { flags: cli.reach.to_args(), json: cli.reach.json };
            let ended = hasup_chaos::main(args.clone(), reach).map_err(|error| match error.downcast() {
                Ok(operator::CommandDeclinedError::Usage(text)) => CliError::Usage(text),
                Ok(operator::CommandDeclinedError::Refused(text)) => CliError::Refused(text),
                Err(error) => error.into(),
            });
            Ok(ExitCode::from(ended?))
        }
        Command::Config { command: args::ConfigCommand::Check { node } } => {
            host::local::run_config_check(cli, node, out).await
        }
        Command::Config { command: args::ConfigCommand::Pull(flags) } => {
            commands::declared::pull(cli, flags, out).await?;
            Ok(ExitCode::SUCCESS)
        }
        // Only help was requested, and it has been printed.
        Command::Agent(_) => Ok(ExitCode::SUCCESS),
        // This is reached only if hasup's own flags precede `consul`. `main` handles the other cases.
        Command::Consul(passed) => {
            Ok(ExitCode::from(hasup_consul_cli::run(&passed.words, validate_agent_config).await))
        }
        Command::Migrate { command } => commands::migrate::run(cli, command, out).await,
        Command::Manual { search: Some(words), .. } => commands::manual::search(words, out),
        Command::Manual { page, search: None } => commands::manual::run(page.as_deref(), out),
        Command::Completions { shell } => {
            out.write_bytes(&commands::completions::completions(*shell))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::ManPages { folder } => {
            commands::completions::write_all_man_pages(folder)
                .with_context(|| format!("write manual pages to {}", folder.display()))?;
            Ok(ExitCode::SUCCESS)
        }
        _ => commands::cluster::run(cli, out).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[test]
    fn command_environment_variables_are_not_unknown_settings() {
        fn env_of(command: &clap::Command, found: &mut std::collections::BTreeSet<String>) {
            let names = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str().map(str::to_owned));
            found.extend(names);
            command.get_subcommands().for_each(|inner| env_of(inner, found));
        }
        let mut found = std::collections::BTreeSet::new();
        env_of(&Cli::command(), &mut found);
        // `hasup root` sets this for its services, and the chaos harness has one that reads it.
        found.remove("HASUP_GENERATION");
        assert_eq!(found.into_iter().collect::<Vec<_>>(), hasup_base::config::COMMAND_ENV_VARS);
    }

    fn parse_outcome(words: &[&str]) -> String {
        let words = std::iter::once("hasup").chain(words.iter().copied()).map(std::ffi::OsString::from);
        match Cli::try_parse_from(words) {
            Ok(_) => "parsed".to_owned(),
            Err(error) if error.use_stderr() => "2".to_owned(),
            Err(_) => "0".to_owned(),
        }
    }

    #[test]
    fn help_lists_command_options_before_global_options() {
        for (words, own) in
            [("switchover", "--at <TIME>"), ("kv put", "--cas <INDEX>"), ("start", "--peer-port <PORT>")]
        {
            let line = ["hasup"].into_iter().chain(words.split(' ')).chain(["--help"]);
            let help = Cli::try_parse_from(line).unwrap_err().to_string();
            let place = |text: &str| help.find(text).unwrap_or_else(|| panic!("no {text}: {help}"));
            assert!(place(own) < place("Connection options:"), "{help}");
            assert!(place("Connection options:") < place("--target <ADDR>"), "{help}");
            assert!(place(own) < place("--json"), "{help}");
        }
    }

    #[test]
    fn clap_command_tree_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn postgres_arguments_are_passed_through_unchanged() {
        let words =
            ["12", "/usr/lib/postgresql/15/bin/postgres", "-D", "/d", "-c", "a=b", "--config", "--json", "--help"];
        let line = ["hasup", "exec-postgres"].into_iter().chain(words).map(std::ffi::OsString::from);
        let Ok(Cli { command: Command::ExecPostgres(passed), reach }) = Cli::try_parse_from(line) else {
            panic!("the arguments were parsed as another command")
        };
        assert_eq!(passed.words, words);
        assert!(!reach.json);
        assert_eq!(parse_outcome(&["guard", "--data-dir", "/d", "--pgdata", "/p"]), "parsed");
    }

    #[test]
    fn exit_codes_are_those_of_the_manual() {
        let node = |code| CliError::Node(ApiError::new(code, "")).exit_code();
        let refused = CliError::Refused(String::new()).exit_code();
        let usage = CliError::Usage(String::new()).exit_code();
        let failed = CliError::Failed(anyhow::anyhow!("x")).exit_code();
        let unknown = node(hasup_api::error::ErrorCode::Unknown);
        assert_eq!([failed, usage, refused, unknown], [1, 2, 3, 4]);
        assert_eq!(node(hasup_api::error::ErrorCode::Refused), refused);
    }

    #[test]
    fn every_command_parses_as_documented_and_nonsense_is_a_usage_error() {
        for good in [
            "start --foreground --node-name n1 --host-ip 127.0.0.1 --data-dir /d --run-dir /r --peer-port 1 --api-port 2 --postgres-port 3",
            "start --options check_ttl_multiplier=0.5,check_fail_fast=false --options raft_multiplier=2 --json",
            "join 127.0.0.1:7400,db2 --token-file /t --foreground --no-wait --witness",
            "join 127.0.0.1 --mode HOT_STANDBY",
            "start --adopt /var/lib/postgresql/15/main --stop-running",
            "run --foreground --data-dir /d",
            "guard --data-dir /d",
            "status --json --target a:1,b:2",
            "status --checks",
            "--json nodes list",
            "nodes",
            "options",
            "token",
            "nodes remove n2",
            "nodes remove --terminated --silent-for 10m --yes",
            "nodes rebuild n2 --no-wait",
            "nodes rebuild n2 --from n3",
            "postgres verify n2 --status",
            "postgres tls",
            "postgres tls set --cert /a --key /b --ca c --client-ca d",
            "nodes replace n2",
            "nodes moved n2=10.0.0.2 n3=[fd00::3]:7400 --yes",
            "nodes set n2 priority=5 nofailover=true",
            "switchover n2",
            "switchover --to n2",
            "switchover --to n2 --at 02:30",
            "switchover --at 2026-03-01T02:30:00+01:00",
            "switchover --cancel",
            "promote n2 --force",
            "start --follow db1,db2:7400 --token-file /t --foreground",
            "site --json",
            "site switchover",
            "site promote",
            "site promote --accept-loss",
            "site resume --yes",
            "site unpair --yes",
            "pause",
            "pause --for 1h",
            "resume",
            "updates",
            "updates release",
            "updates run -- -d",
            "reboot --wait 1h --yes",
            "leave",
            "recover",
            "recover --off db1,db2",
            "rejoin",
            "rejoin --drop --yes",
            "repair",
            "destroy --yes",
            "options list",
            "options set durability=one_node",
            "postgres",
            "postgres set work_mem=16MB",
            "postgres access add hostssl shop shopper 10.0.0.0/8 md5 --at 1",
            "postgres restart --all",
            "token create --ttl 2h",
            "token list",
            "token revoke abc",
            "history --limit 5",
            "why",
            "why --at 02:30 --json",
            "logs --since 10m",
            "salvage",
            "salvage show 17",
            "salvage export 17",
            "salvage export 17 --on-conflict skip",
            "salvage drop 17",
            "salvage drop 17 --yes",
            "salvage shell 17",
            "salvage dump 17 shop --data-dir /d -- --table orders",
            "services",
            "files",
            "files status --json",
            "files wait /srv/uploads/a --within 5s",
            "files accept uploads",
            "root --declared /d --services-dir /s --user postgres",
            "check",
            "config check --config /c",
            "config pull",
            "config pull --from n1 --yes --token-file /t --declared-dir /d",
            "dsn",
            "dsn --local --json",
            "dsn --portable --for jdbc",
            "password",
            "password --generate",
            "password --user shop",
            "password --json rotate --user shop --now",
            "password status",
            "password finish",
            "dsn --user shop --database shop --read-only --verify-full",
            "psql -U shop -- -c select",
            "postgres apply /f --plan",
            "postgres export shop",
            "acl",
            "acl enable",
            "acl enable --default-policy allow",
            "acl disable",
            "acl bootstrap",
            "agents",
            "agents list",
            "agents enable",
            "agents disable",
            "backup",
            "backup enable /b --keep 30d --full-every 2w --daily-at 3:15 --wal-within 5m --no-wait",
            "backup now --full",
            "backup list --json",
            "backup disable",
            "notify",
            "notify add mail a@b --smtp c:587 --smtp-user d --tls starttls --group 1m",
            "notify add webhook --url-file f --format teams --name chat --replace",
            "notify add heartbeat --every 5m --no-test",
            "notify test chat",
            "notify remove chat",
            "pool",
            "pool enable --port 7000 --size 5 --force",
            "pool enable --network --force --set pool_mode=session --set query_timeout=5",
            "pool disable",
            "dsn --pool --local",
            "dsn --pool",
            "demo --smoke --json",
            "chaos run --schedule f --allow-skip loss --json",
            "agent -dev -node=n1 -http-port 18500",
            "chaos list --json",
            "chaos drill --steps switchover --objective-gap 1s --window 22:00-04:00 --yes --json --target db1",
            "chaos replay /tmp/r --json",
            "ca export",
            "ca import /f",
            "ca rotate --finish",
            "kv get a --stale",
            "kv put a b --cas 1",
            "kv delete a --recurse",
            "kv list",
            "kv watch a --prefix",
            "manual",
            "manual how-it-works",
            "completions bash",
        ] {
            assert_eq!(parse_outcome(&good.split(' ').collect::<Vec<_>>()), "parsed", "{good}");
        }
        for bad in [
            "",
            "nonsense",
            "join",
            "promote",
            "pause --for soon",
            "start --follow",
            "start --token-file /t",
            "start --follow db1 --adopt /d",
            "start --follow db1 --from /b",
            "start --follow db1 --no-postgres",
            "site switchover --accept-loss",
            "nodes nonsense",
            "nodes remove",
            "nodes moved",
            "nodes moved n2",
            "nodes moved n2=10.0.0.300",
            "nodes remove n2 --terminated",
            "nodes remove n2 --silent-for 10m",
            "status --nonsense",
            "kv put a",
            "token create --ttl soon",
            "switchover --if-needed",
            "switchover n2 --if-needed",
            "postgres restart --all --if-needed",
            "restore --at now --in-place --if-needed",
            "manual x",
            "why --at soon",
            "salvage show",
        ] {
            let words: Vec<_> = bad.split(' ').filter(|word| !word.is_empty()).collect();
            assert_eq!(parse_outcome(&words), "2", "{bad}");
        }
        assert_eq!(parse_outcome(&["--help"]), "0");
        assert_eq!(parse_outcome(&["--version"]), "0");
    }

    #[test]
    fn commands_echo_the_instant_of_their_at_flag() {
        let instant = |line: &str| {
            instant_to_echo(&Cli::try_parse_from(["hasup"].into_iter().chain(line.split(' '))).unwrap().command)
        };
        for command in ["why", "switchover", "restore --shell --lsn 0/3000148"] {
            assert_eq!(instant(&format!("{command} --at 1970-01-02T01:00:00+01:00")), Some(86_400_000), "{command}");
            assert_eq!(instant(command), None, "{command}");
        }
    }
}
