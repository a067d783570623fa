//! Definitions of hasup's commands and flags for clap.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

use super::commands::acl::AclFlags;
use super::commands::agents::AgentsFlags;
use super::commands::backup::BackupFlags;
use super::commands::manual;
use super::commands::migrate::MigrateCommand;
use super::commands::notify::NotifyFlags;
use super::commands::pool::PoolFlags;
use super::commands::restore::RestoreFlags;
use super::commands::salvage::SalvageCommand;
use super::commands::site::{FollowFlags, SiteCommand};
use super::commands::start_from::FromFlags;
use super::commands::token::TokenCommand;
use super::commands::updates::{RebootFlags, UpdatesFlags};
use super::commands::why::{LogsFlags, WhyFlags};
use super::time_args;
use super::time_args::parse_duration_flag;

/// Keep PostgreSQL, services and files available on three nodes
#[derive(Debug, Parser)]
#[command(name = "hasup", version, propagate_version = true, arg_required_else_help = true, max_term_width = 110)]
pub struct Cli {
    /// Flags that all commands share.
    #[command(flatten)]
    pub reach: GlobalFlags,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Help heading of the global flags, shown after a command's own flags.
const CONNECTION_HEADING: &str = "Connection options";

/// Global flags: which node to connect to, how to authenticate, and the output format.
#[derive(Debug, Clone, Default, Args)]
pub struct GlobalFlags {
    /// Print the output as JSON
    #[arg(long, global = true, display_order = 900)]
    pub json: bool,
    /// Nodes to try, in this order, as host or host:port of their API; example: db1,db2:7401
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "HASUP_TARGET", value_delimiter = ',', value_name = "ADDR")]
    pub target: Vec<String>,
    /// Read the API token for other nodes from this file; default: api.token in the data directory
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "HASUP_API_TOKEN_FILE", value_name = "FILE")]
    pub api_token_file: Option<PathBuf>,
    /// CA certificate to verify other nodes with; default: tls/ca.crt in the data directory
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "HASUP_CA_FILE", value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Read the node's settings from this file; default: /etc/hasup/hasup.toml
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, env = "HASUP_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory of the node; default: /var/lib/hasup
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// Directory of the admin socket; default: /run/hasup
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, value_name = "DIR")]
    pub run_dir: Option<String>,
    /// Name of this node; default: first label of the host name
    #[arg(long, global = true, help_heading = CONNECTION_HEADING, value_name = "NAME")]
    pub node_name: Option<String>,
    /// Directory of declared.toml and root.key; default: /etc/hasup, if the node uses the default services_dir
    #[arg(long, global = true, hide = true, env = "HASUP_DECLARED_DIR", value_name = "DIR")]
    pub declared_dir: Option<PathBuf>,
}

impl GlobalFlags {
    /// Returns the command-line flags that make another hasup command connect to the same nodes.
    pub fn to_args(&self) -> Vec<String> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let targets = if self.target.is_empty() { None } else { Some(self.target.join(",")) };
        let given = [
            ("--target", targets),
            ("--api-token-file", path(&self.api_token_file)),
            ("--ca-file", path(&self.ca_file)),
            ("--config", path(&self.config)),
            ("--data-dir", self.data_dir.clone()),
            ("--run-dir", self.run_dir.clone()),
            ("--node-name", self.node_name.clone()),
            ("--declared-dir", path(&self.declared_dir)),
        ];
        given.into_iter().filter_map(|(flag, value)| Some([flag.to_owned(), value?])).flatten().collect()
    }
}

/// Flags that override settings of this node. `start` and `join` persist them.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeFlags {
    /// Address that peers and clients use; default: the address of the default route
    #[arg(long, value_name = "ADDR")]
    pub host_ip: Option<String>,
    /// Port for traffic between nodes, TCP and UDP; default: 7400
    #[arg(long, value_name = "PORT")]
    pub peer_port: Option<String>,
    /// Port of the API; default: 7401
    #[arg(long, value_name = "PORT")]
    pub api_port: Option<String>,
    /// Port of PostgreSQL; default: 5432
    #[arg(long, value_name = "PORT")]
    pub postgres_port: Option<String>,
    /// PostgreSQL's data directory; default: pgdata in the data directory
    #[arg(long, alias = "pgdata", value_name = "DIR")]
    pub postgres_data_dir: Option<String>,
    /// Directory of the PostgreSQL programs; default: found by version
    #[arg(long, value_name = "DIR")]
    pub postgres_bin_dir: Option<String>,
    /// Maximum transfer rate per second of a base backup to this node; example: 50MB
    #[arg(long, value_name = "RATE")]
    pub postgres_copy_rate: Option<String>,
    /// User that hasup and PostgreSQL run as; default: postgres, or hasup with --no-postgres
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Mode of this node: auto, standby or hot_standby (may become active), master (preferred), hot_backup (never
    /// becomes active automatically), witness (no PostgreSQL), or replica (only serves reads); default: auto
    #[arg(long, value_name = "MODE")]
    pub mode: Option<String>,
    /// The rack, room or availability zone that this machine is in; see `hasup manual zones`
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// The same as --mode witness: the node votes, but runs no PostgreSQL
    #[arg(long)]
    pub witness: bool,
    /// The same as --mode replica: the node serves reads, but never votes, confirms commits or takes over
    #[arg(long, conflicts_with_all = ["mode", "witness"])]
    pub replica: bool,
    /// Make this node a replica that replays commits after this time, like 4h; see `hasup manual replicas`
    #[arg(long, value_name = "DURATION", conflicts_with = "witness")]
    pub delay: Option<String>,
    /// Run a cluster without PostgreSQL, for services, addresses, files and keys; a joining node learns this from its
    /// token
    #[arg(long)]
    pub no_postgres: bool,
    /// Log level or filter; default: info
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Log format, text or json; default: text
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<String>,
}

/// Flags that `hasup start` and `hasup join` share.
#[derive(Debug, Clone, Default, Args)]
pub struct StartupFlags {
    /// Cluster-wide options, as `hasup options` lists them; example: check_ttl_multiplier=0.5,check_fail_fast=false
    #[arg(long, value_name = "KEY=VALUE")]
    pub options: Vec<String>,
    /// Run in this terminal until stopped, without systemd
    #[arg(long)]
    pub foreground: bool,
    /// Return immediately, without waiting for the node to come up
    #[arg(long)]
    pub no_wait: bool,
    /// Succeed if this machine already runs such a node, with the settings and options that are given here
    #[arg(long)]
    pub if_needed: bool,
}

/// The top-level commands of `hasup`. Each visible one also belongs to a group in the module `help`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a cluster with this machine as its first node
    Start {
        /// Adopt the database in this PostgreSQL data directory instead of creating one; example:
        /// /var/lib/postgresql/15/main
        #[arg(long, value_name = "DIR", conflicts_with_all = ["postgres_data_dir", "no_postgres"])]
        adopt: Option<String>,
        /// Restart PostgreSQL if it runs in the adopted directory; its clients are disconnected for some seconds
        #[arg(long, requires = "adopt")]
        stop_running: bool,
        /// Adopt the database although it has unlogged tables with rows: hasup empties these tables
        #[arg(long, requires = "adopt")]
        empty_unlogged: bool,
        /// Settings of this node.
        #[command(flatten)]
        node: NodeFlags,
        /// Startup flags.
        #[command(flatten)]
        begin: StartupFlags,
        /// The cluster to follow.
        #[command(flatten)]
        follow: Box<FollowFlags>,
        /// The backups to restore.
        #[command(flatten)]
        restore: Box<FromFlags>,
    },
    /// Join this node to a cluster
    ///
    /// Joining requires a token. Create one on a member with `hasup token create`.
    Join {
        /// One or more members of the cluster, as host or host:port of their peer port; example: 10.0.0.1,db2:7400
        #[arg(required = true, value_delimiter = ',', value_name = "ADDR")]
        members: Vec<String>,
        /// Join token; other users can see arguments, so prefer --token-file or the prompt
        #[arg(long, env = "HASUP_TOKEN", hide_env_values = true, conflicts_with = "token_file")]
        token: Option<String>,
        /// File that holds the join token
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// Join even if a mirrored directory holds files; those that differ from the active node's are set aside
        #[arg(long)]
        set_aside_files: bool,
        /// Settings of this node.
        #[command(flatten)]
        node: NodeFlags,
        /// Startup flags.
        #[command(flatten)]
        begin: StartupFlags,
    },
    /// Run this node's daemon (normally started by systemd)
    ///
    /// To set up a new node, use `hasup start` or `hasup join` instead.
    Run {
        /// Settings of this node.
        #[command(flatten)]
        node: NodeFlags,
        /// Has no effect: `run` always stays in the foreground
        #[arg(long)]
        foreground: bool,
    },
    /// Run this node's PostgreSQL guard (normally started for you)
    ///
    /// The guard starts PostgreSQL. It stops a primary whose lease has expired, even if the daemon hangs.
    Guard {
        /// Settings of this node.
        #[command(flatten)]
        node: NodeFlags,
    },
    /// Forward local ports to the cluster's PostgreSQL
    #[command(hide = true)]
    Relay {
        /// Settings of this node.
        #[command(flatten)]
        node: NodeFlags,
    },
    /// Resume a paused connection pool if the daemon dies; started by `hasup run`
    #[command(hide = true)]
    PoolWatchdog {
        /// The directory with PgBouncer's socket
        directory: PathBuf,
    },
    /// Supervise the declared services (normally started by systemd)
    ///
    /// Services are declared in /etc/hasup/declared.toml. The unit hasup-root.service runs this command as root.
    Root(RootFlags),
    /// Show the state of the cluster and its fault tolerance
    ///
    /// The output includes what would happen if a node failed now.
    Status {
        /// Show the queried node's health checks instead: their results, their intervals, and whether they trigger a
        /// failover
        #[arg(long)]
        checks: bool,
    },
    /// Mirror directories for `hasup root`
    #[command(hide = true)]
    RootFiles(RootFlags),
    /// Write an encrypted backup of root's data; started by `hasup root`
    #[command(hide = true)]
    RootBackup {
        /// The path of declared.toml
        declared: PathBuf,
    },
    /// Monitor `hasup root`, which starts this command
    #[command(hide = true)]
    RootWatch,
    /// List, stop or start the declared services of this node
    ///
    /// Services are declared in /etc/hasup/declared.toml, and hasup starts and stops them as the node's role changes.
    /// Without a subcommand, they are listed.
    Services {
        /// The subcommand. Without one, the services are listed.
        #[command(subcommand)]
        command: Option<ServicesCommand>,
    },
    /// Show mirrored directories, or wait for a file to sync
    ///
    /// Mirrored directories are declared in /etc/hasup/declared.toml, and are replicated from the active node to the
    /// others. Without a subcommand, they are listed.
    Files {
        /// The subcommand. Without one, the mirrored directories are listed.
        #[command(subcommand)]
        command: Option<FilesCommand>,
    },
    /// List, change, rebuild, replace or remove nodes
    Nodes {
        /// The subcommand. Without one, the nodes are listed.
        #[command(subcommand)]
        command: Option<NodesCommand>,
    },
    /// Make another node active, without data loss
    ///
    /// The active node is the one that runs the PostgreSQL primary and accepts writes.
    Switchover {
        /// The new active node; default: the best standby
        #[arg(conflicts_with = "to")]
        node: Option<String>,
        /// The new active node, as an alternative to the argument
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Schedule the switchover within the next 7 days, as a time of day in UTC or in RFC 3339; example: 02:30 or
        /// 2026-03-01T02:30:00+01:00
        #[arg(long, value_name = "TIME", value_parser = time_args::parse_timestamp_or_next_time_of_day)]
        at: Option<u64>,
        /// Switch over even if the new active node is not ready, for example because it lacks mirrored files, a
        /// logical replication slot or something that the declared services need, or if deleted files would reappear
        #[arg(long, conflicts_with = "at")]
        force: bool,
        /// Cancel the scheduled switchover
        #[arg(long, conflicts_with_all = ["node", "to", "at", "force"])]
        cancel: bool,
        /// With --cancel: succeed if no switchover is scheduled
        #[arg(long, requires = "cancel", conflicts_with_all = ["node", "to", "at", "force"])]
        if_needed: bool,
    },
    /// Show the pair of sites, or change which one writes
    ///
    /// A second site is a cluster that `hasup start --follow` has created. Without a subcommand, the state of the pair is
    /// shown. See `hasup manual sites`.
    Site {
        /// The subcommand. Without one, the pair is shown.
        #[command(subcommand)]
        command: Option<SiteCommand>,
    },
    /// Suspend automatic failover for manual maintenance
    ///
    /// During the pause, no other node becomes active, and a stopped PostgreSQL is not started.
    Pause {
        /// End the pause after this time; example: 1h
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration_flag)]
        lasts: Option<Duration>,
    },
    /// End the pause and resume automatic failover
    Resume,
    /// Choose the active node after repeated failovers
    ///
    /// Use this when the cluster has stopped failing over and waits for an operator.
    Promote {
        /// The node to make active
        node: String,
        /// Always refused: hasup never promotes a node that may lack acknowledged commits
        #[arg(long, hide = true)]
        force: bool,
    },
    /// Recover from quorum loss with only this node
    ///
    /// Use this if the other nodes are permanently lost. The command first shows which data may be lost.
    Recover {
        /// The nodes that are permanently switched off; default: prompt for them
        #[arg(long, value_name = "NODE", value_delimiter = ',')]
        off: Vec<String>,
        /// Recover even on a removed node, on a clone, or on a node that another recovery has excluded
        ///
        /// Also skips the check that the nodes in --off do not run. Use it if no other copy of the database survives,
        /// or to continue with this side of an epoch conflict. The other side then stops, and keeps its data.
        #[arg(long)]
        force: bool,
        /// On a running cluster: confirm that the machine whose recovery was overruled is switched off
        #[arg(long, conflicts_with_all = ["off", "force"])]
        acknowledge: bool,
    },
    /// Rejoin a cluster that was recovered without this node
    ///
    /// The node's former database is preserved for `hasup salvage`.
    Rejoin {
        /// Delete the former database instead of preserving it
        #[arg(long)]
        drop: bool,
        /// With --drop: do not ask for confirmation
        #[arg(long, requires = "drop")]
        yes: bool,
        /// Succeed if this node is a member of the current cluster
        #[arg(long)]
        if_needed: bool,
    },
    /// Install system updates on one node at a time
    ///
    /// Before Debian's unattended upgrade installs anything, the node takes a cluster-wide lock and hands over the
    /// active role. It keeps the lock until it is healthy again.
    Updates(UpdatesFlags),
    /// Reboot this machine when the cluster can spare it; needs root
    ///
    /// Takes the update lock and hands over the active role first. At a terminal, the command asks for confirmation.
    Reboot(RebootFlags),
    /// Remove this node from the cluster
    ///
    /// The node stops, and its data stays until `hasup destroy`. The last node cannot leave. At a terminal, the command
    /// asks for confirmation.
    Leave {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Succeed if the node has left already, or this machine has none
        #[arg(long)]
        if_needed: bool,
    },
    /// Restore this node's Raft log from its peers
    ///
    /// Without --from, this is for a node that does not start because its Raft log is lost or damaged. Its database
    /// stays as it is.
    Repair {
        /// Replace this running node's diverged state by that of NODE, as `hasup check` advises; the old state and
        /// diverged rows are kept for `hasup salvage`
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
    },
    /// Move an existing Consul datacenter to hasup
    Migrate {
        /// The system to move from.
        #[command(subcommand)]
        command: MigrateCommand,
    },
    /// Stop this node and delete its data and database
    ///
    /// This deletes the data directory. Mirrored directories stay, and so does a database outside the data directory.
    /// It is refused while the node is a running member of a cluster that has other nodes. On the last node, as after
    /// `hasup recover`, it deletes the only copy of the database and the key-value store. Without --yes, it only says
    /// what it would delete.
    Destroy {
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
        /// Succeed if the data directory is empty or absent
        #[arg(long)]
        if_needed: bool,
    },
    /// List or change cluster-wide options, such as durability
    Options {
        /// The subcommand. Without one, the options are listed.
        #[command(subcommand)]
        command: Option<OptionsCommand>,
    },
    /// Manage PostgreSQL settings and pg_hba.conf on all nodes
    Postgres {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<PostgresCommand>,
    },
    /// Create, list or revoke join tokens
    Token {
        /// The subcommand. Without one, the tokens are listed.
        #[command(subcommand)]
        command: Option<TokenCommand>,
    },
    /// Print a one-time link to the web UI
    ///
    /// The link signs one browser in, on all nodes. It needs the admin socket or the API token, but no quorum. See
    /// `hasup manual ui`.
    Ui(super::commands::ui::UiFlags),
    /// Show the cluster's events and their causes
    History {
        /// Number of events to show, newest last
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// Explain why a failover happened, or why it did not
    Why(WhyFlags),
    /// Show the logs of all nodes, merged by time
    Logs(LogsFlags),
    /// Read, export or drop data preserved from a diverged node
    ///
    /// After a failover or a recovery, a node may have rows, databases or files that the cluster lacks. hasup preserves
    /// them until you drop them.
    Salvage {
        /// The subcommand. Without one, the preserved data is listed.
        #[command(subcommand)]
        command: Option<SalvageCommand>,
    },
    /// Look at an earlier state of the database, or bring it back
    ///
    /// Restores a temporary copy from the backups, on this node. The cluster's tables and databases stay as they are,
    /// unless --in-place rolls all of them back.
    ///
    /// Example: hasup restore --at "10 minutes ago" --database shop --table public.orders
    Restore(RestoreFlags),
    /// Check the cluster's health, for monitoring
    ///
    /// Exit codes: 0 ok, 1 warning, 2 critical, 3 unknown.
    Check,
    /// Check this node's settings, or pull declared services
    Config {
        /// The subcommand.
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Print the PostgreSQL connection string for clients
    ///
    /// Example: psql "$(hasup dsn)"
    Dsn(super::commands::dsn::DsnFlags),
    /// Open psql as any role, from any node
    ///
    /// Example: hasup psql --user shop_reader -- -c 'select 1'
    Psql(super::commands::psql::PsqlFlags),
    /// Set or rotate the password of a PostgreSQL role
    ///
    /// The password is changed in the database and in the files of all nodes. Setting one ends the old password at
    /// once, while `rotate` keeps both working until `finish`.
    Password(super::commands::password::PasswordFlags),
    /// Enable, start and list backups
    Backup(BackupFlags),
    /// Send failovers and problems by mail, chat or webhook
    Notify(NotifyFlags),
    /// Enable and show the connection pool
    Pool(PoolFlags),
    /// Show or change whether Consul clients need ACL tokens
    Acl(AclFlags),
    /// List Consul client agents, or let them attach to this cluster
    Agents(AgentsFlags),
    /// Run a Consul server or client agent from Consul's files
    ///
    /// Example: hasup agent -config-dir /etc/consul.d
    Agent(PassthroughArgs),
    /// Run a command of the Consul-compatible CLI
    ///
    /// Flags and output are those of `consul`. Example: hasup consul kv get greeting
    Consul(PassthroughArgs),
    /// Run a three-node demo cluster on this machine
    Demo(hasup_chaos::demo::DemoArgs),
    /// Test a cluster by injecting faults
    Chaos(hasup_chaos::ChaosArgs),
    /// Replace the cluster secret, as after the removal of a node
    Secret {
        /// The subcommand.
        #[command(subcommand)]
        command: super::commands::secret::SecretCommand,
    },
    /// Export, import or rotate the cluster's certificate authority
    Ca {
        /// The subcommand.
        #[command(subcommand)]
        command: CaCommand,
    },
    /// Read and write the replicated key-value store
    Kv {
        /// The subcommand.
        #[command(subcommand)]
        command: KvCommand,
    },
    /// List or search the pages of the manual, or show one
    ///
    /// In an outage, start with `hasup manual trouble`. With a problem's code, as in `hasup manual disk_full`, this
    /// shows only the procedure for that problem.
    Manual {
        /// The page to show, or a problem's code
        #[arg(value_parser = manual::manual_page_name_parser(), conflicts_with = "search")]
        page: Option<String>,
        /// List the pages with a section that contains all of these words
        #[arg(long, value_name = "WORD", num_args = 1..)]
        search: Option<Vec<String>>,
    },
    /// Print a shell completion script
    Completions {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Write a man page for each command into a directory
    #[command(hide = true)]
    ManPages {
        /// The output directory
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Execute PostgreSQL on behalf of the guard
    #[command(hide = true)]
    ExecPostgres(PassthroughArgs),
    /// Execute a program detached from hasup's terminal
    #[command(hide = true)]
    ExecApart(PassthroughArgs),
}

impl Command {
    /// Returns whether `--if-needed` was given.
    pub(super) fn has_if_needed(&self) -> bool {
        match self {
            Self::Start { begin, .. } | Self::Join { begin, .. } => begin.if_needed,
            Self::Switchover { if_needed, .. }
            | Self::Rejoin { if_needed, .. }
            | Self::Leave { if_needed, .. }
            | Self::Destroy { if_needed, .. }
            | Self::Nodes {
                command: Some(NodesCommand::Remove { if_needed, .. } | NodesCommand::Cancel { if_needed, .. }),
            }
            | Self::Postgres {
                command:
                    Some(
                        PostgresCommand::Unset { if_needed, .. }
                        | PostgresCommand::Restart { if_needed, .. }
                        | PostgresCommand::Access {
                            command:
                                Some(AccessCommand::Add { if_needed, .. } | AccessCommand::Remove { if_needed, .. }),
                        },
                    ),
            }
            | Self::Token { command: Some(TokenCommand::Revoke { if_needed, .. }) }
            | Self::Config { command: ConfigCommand::Pull(PullFlags { if_needed, .. }) }
            | Self::Restore(RestoreFlags { if_needed, .. }) => *if_needed,
            Self::Notify(flags) => flags.has_if_needed(),
            _ => false,
        }
    }
}

/// Flags of `hasup root`. It reads no other settings, because users other than root can write those.
#[derive(Debug, Clone, Args)]
pub struct RootFlags {
    /// File that declares the services and mirrored directories
    #[arg(long, value_name = "FILE", default_value = hasup_services::DEFAULT_DECLARED_PATH)]
    pub declared: PathBuf,
    /// Directory of the sockets of `hasup root`
    #[arg(long, value_name = "DIR", default_value = hasup_services::DEFAULT_RUNTIME_DIR)]
    pub services_dir: PathBuf,
    /// Directory for the index of mirrored files, and for files preserved for salvage
    #[arg(long, value_name = "DIR", default_value = hasup_services::DEFAULT_STATE_DIR)]
    pub state_dir: PathBuf,
    /// The user that hasup runs as, who may connect to the sockets
    #[arg(long, default_value = "postgres")]
    pub user: String,
}

/// Unparsed arguments that are passed on to another parser or program.
#[derive(Debug, Clone, Default, Args)]
#[command(disable_help_flag = true)]
pub struct PassthroughArgs {
    /// Arguments of the command; run it with -help to list them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    pub words: Vec<OsString>,
}

/// Subcommands of `hasup nodes`.
#[derive(Debug, Subcommand)]
pub enum NodesCommand {
    /// List the nodes
    List,
    /// Remove one node, or all permanently lost nodes
    ///
    /// The active node cannot be removed.
    Remove {
        /// The node to remove
        #[arg(required_unless_present = "terminated", conflicts_with = "terminated")]
        node: Option<String>,
        /// Remove all permanently lost nodes: long unreachable, and without data that a commit needs
        #[arg(long)]
        terminated: bool,
        /// How long a node must have been unreachable to count as permanently lost; example: 10m
        #[arg(long, value_name = "DURATION", conflicts_with = "node")]
        #[arg(default_value = "1h", value_parser = parse_duration_flag)]
        silent_for: Duration,
        /// With --terminated: do not ask for confirmation
        #[arg(long, requires = "terminated")]
        yes: bool,
        /// Succeed if the node is no member
        #[arg(long)]
        if_needed: bool,
    },
    /// Rebuild a standby from a new base backup
    ///
    /// The standby is rebuilt even if its data appears intact.
    Rebuild {
        /// The standby to rebuild
        node: String,
        /// The node to copy; default: the active node, unless it is damaged
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
        /// Return once the base backup has started
        #[arg(long)]
        no_wait: bool,
    },
    /// Replace a lost node with a new machine
    ///
    /// Prints the command and the token with which the new machine joins.
    Replace {
        /// The lost node
        node: String,
    },
    /// Cancel a removal, rebuild or replacement that still waits
    Cancel {
        /// The node to keep as it is
        node: String,
        /// Succeed if nothing waits for that node
        #[arg(long)]
        if_needed: bool,
    },
    /// Give this node the new addresses of nodes that were moved
    ///
    /// Use this if a majority of the nodes has new IP addresses, so that there is no quorum to record them. First set
    /// host_ip on each moved node, and stop and start hasup there: a restart would leave PostgreSQL on the old address.
    /// Then run the same command on every node, for example:
    /// hasup nodes moved db1=10.1.0.1 db2=10.1.0.2 db3=10.1.0.3
    ///
    /// Each node must present its certificate at the new address, and must no longer answer at the old one.
    Moved(super::commands::moved::MovedFlags),
    /// Stop the replay of a delayed replica
    Hold {
        /// The delayed replica
        node: String,
    },
    /// Replay a delayed replica up to a time, and hold it there
    Advance {
        /// The delayed replica
        node: String,
        /// The time of the last commit to replay, like "2026-03-01 14:05" or "10 minutes ago"
        ///
        /// A time without a zone is this machine's local time.
        #[arg(long, value_name = "TIME", value_parser = crate::past_time::parse_past_time)]
        to: u64,
    },
    /// End the hold of a delayed replica
    Resume {
        /// The delayed replica
        node: String,
    },
    /// Set a node's priority or zone, or make it a replica
    Set {
        /// The node to change
        node: String,
        /// priority=N (among nodes with equally recent data, the highest wins), nofailover=true|false (true: the
        /// node never becomes active), zone=NAME (without a name: no zone), or replica=true|false (true: the node only
        /// serves reads)
        #[arg(required = true, value_name = "KEY=VALUE")]
        changes: Vec<String>,
    },
}

/// Subcommands of `hasup options`.
#[derive(Debug, Subcommand)]
pub enum OptionsCommand {
    /// List the options
    List,
    /// Change one or more options atomically
    Set {
        /// Option and value; example: check_ttl_multiplier=0.5
        #[arg(required = true, value_name = "KEY=VALUE")]
        changes: Vec<String>,
    },
}

/// Subcommands of `hasup postgres`.
#[derive(Debug, Subcommand)]
pub enum PostgresCommand {
    /// Show shared settings and pg_hba.conf rules
    ///
    /// The output includes whether they are in effect on each node.
    List,
    /// Change PostgreSQL settings on all nodes atomically
    Set {
        /// Setting and value; example: work_mem=16MB
        #[arg(required = true, value_name = "KEY=VALUE")]
        changes: Vec<String>,
    },
    /// Remove settings that were made with `set`
    Unset {
        /// The settings; example: work_mem
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Skip the settings that are not set
        #[arg(long)]
        if_needed: bool,
    },
    /// Create or change the roles, databases and extensions in a file
    ///
    /// The command shows its plan first, and can be repeated. It leaves alone what the file does not name. `hasup manual
    /// applications` describes the file.
    Apply(super::commands::roles::ApplyFlags),
    /// Print the existing roles and databases as a file for `apply`
    Export {
        /// Print only this database and its roles
        database: Option<String>,
    },
    /// Manage the pg_hba.conf rules that allow connections
    Access {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<AccessCommand>,
    },
    /// Use your own CA for server and client certificates
    Tls {
        /// The subcommand.
        #[command(subcommand)]
        command: Option<super::commands::postgres_tls::TlsCommand>,
    },
    /// Restart PostgreSQL node by node to apply settings
    ///
    /// Only nodes on which a changed setting requires a restart are restarted. The restart continues if this
    /// command is interrupted.
    Restart {
        /// Restart all nodes, for example after an update of PostgreSQL
        #[arg(long)]
        all: bool,
        /// End the running restart after its current step
        #[arg(long, conflicts_with = "all")]
        cancel: bool,
        /// With --cancel: succeed if no restart is running
        #[arg(long, requires = "cancel", conflicts_with = "all")]
        if_needed: bool,
    },
    /// Upgrade PostgreSQL to another major version, in place
    ///
    /// Install the new version on all data nodes first. They rehearse the upgrade while the cluster serves, and clients
    /// then wait for some seconds. With three or more data nodes, one is held back on the old version until --finish or
    /// --roll-back. A confirmed upgrade continues if this command is interrupted. Example: hasup postgres upgrade 18
    /// --check
    Upgrade(super::commands::major_upgrade::UpgradeFlags),
    /// Show databases, sessions, lock waits and the costliest statements
    ///
    /// The costliest statements need pg_stat_statements in shared_preload_libraries. With --json, the texts of
    /// statements are longer.
    Activity(super::commands::activity::ActivityFlags),
    /// Check the pages of the database for damage on each data node
    ///
    /// Finds wrong checksums, and files that are missing or too short. Each node also does this weekly. The check
    /// continues if this command is interrupted. Exits with 1 if a node is damaged, and with 4 if one is unchecked.
    Verify(super::commands::verify::VerifyFlags),
}

/// Subcommands of `hasup postgres access`.
#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// List the pg_hba.conf rules with their numbers
    List,
    /// Add a pg_hba.conf rule on all nodes
    Add {
        /// The rule; example: hostssl shop shopper 10.0.0.0/8 scram-sha-256
        #[arg(required = true, value_name = "RULE")]
        row: Vec<String>,
        /// Position of the rule, as the first matching rule decides; default: last
        #[arg(long, value_name = "N")]
        at: Option<usize>,
        /// Succeed if the rule exists, at the position given with --at
        #[arg(long)]
        if_needed: bool,
    },
    /// Remove a pg_hba.conf rule
    Remove {
        /// The number or the text of the rule
        #[arg(required = true, value_name = "RULE")]
        row: Vec<String>,
        /// Succeed if no rule has this text
        #[arg(long)]
        if_needed: bool,
    },
}

/// Subcommands of `hasup services`.
#[derive(Debug, Subcommand)]
pub enum ServicesCommand {
    /// Stop a service on this machine (requires root)
    ///
    /// The service stays stopped until `hasup services start`.
    Stop {
        /// The name of the service
        name: String,
        /// Directory of the sockets of `hasup root`
        #[arg(long, value_name = "DIR", default_value = hasup_services::DEFAULT_RUNTIME_DIR, hide = true)]
        services_dir: PathBuf,
    },
    /// Start a service that was stopped (requires root)
    Start {
        /// The name of the service
        name: String,
        /// Directory of the sockets of `hasup root`
        #[arg(long, value_name = "DIR", default_value = hasup_services::DEFAULT_RUNTIME_DIR, hide = true)]
        services_dir: PathBuf,
    },
}

/// Subcommands of `hasup files`.
#[derive(Debug, Subcommand)]
pub enum FilesCommand {
    /// Show each mirrored directory on each node
    Status,
    /// Wait until a majority of the nodes has a path on disk
    ///
    /// Run this on the active node.
    Wait {
        /// The file or directory
        path: PathBuf,
        /// How long to wait; example: 5s
        #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration_flag)]
        within: Duration,
    },
    /// Confirm a mass deletion in a mirrored directory
    ///
    /// Files that are missing from the directory on this node are deleted on the other nodes too. Run this as root on
    /// the active node.
    Accept {
        /// The name of the mirrored directory
        name: String,
        /// Directory of the sockets of `hasup root`
        #[arg(long, value_name = "DIR", default_value = hasup_services::DEFAULT_RUNTIME_DIR, hide = true)]
        services_dir: PathBuf,
    },
    /// Go on without files that the active node cannot fetch
    ///
    /// In a cluster without PostgreSQL, a new active node starts its services only when it has every file for which
    /// `hasup files wait` has returned. If the nodes that have them are lost, run this as root on the active node.
    /// The files that it knows of then return once they can be fetched.
    ///
    /// In every cluster, run it on an active node that already serves to give up the files that it could not fetch.
    /// The nodes that have them preserve them for salvage.
    Proceed {
        /// The name of the mirrored directory
        name: String,
        /// Directory of the sockets of `hasup root`
        #[arg(long, value_name = "DIR", default_value = hasup_services::DEFAULT_RUNTIME_DIR, hide = true)]
        services_dir: PathBuf,
    },
}

/// Subcommands of `hasup config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Validate this node's settings, and print each with its source
    Check {
        /// Settings of this node.
        #[command(flatten)]
        node: Box<NodeFlags>,
    },
    /// Copy the declared services from the active node
    ///
    /// Shows the difference, asks for confirmation, and makes hasup-root reload the declarations.
    Pull(PullFlags),
}

/// Flags of `hasup config pull`.
#[derive(Debug, Clone, Args)]
pub struct PullFlags {
    /// Copy from this node; default: the active node
    #[arg(long, value_name = "NODE")]
    pub from: Option<String>,
    /// Accept the declarations without asking for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Join token that root created on that node; it verifies the declarations and contains the key for root.key
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Succeed if this node is the active one
    #[arg(long)]
    pub if_needed: bool,
    /// Wait for the local node, which is still joining
    #[arg(long, hide = true)]
    pub joining: bool,
}

/// Subcommands of `hasup ca`.
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Print the CA's certificate and private key
    ///
    /// Keep them secret: anyone who has them can add nodes.
    Export,
    /// Replace the CA with one that was exported before
    ///
    /// All members must be running. Afterwards, clients need the certificate of the imported CA.
    Import {
        /// File with the output of `hasup ca export`
        file: PathBuf,
    },
    /// Replace the CA with a new one, after an overlap
    ///
    /// During the overlap, clients that trust only the old CA keep working; give them the new tls/ca.crt, which holds
    /// both. Afterwards the old CA is no longer trusted. During a rotation, --overlap moves its end.
    Rotate {
        /// Length of the overlap from now; default: 30d
        #[arg(long, value_name = "DURATION", value_parser = time_args::parse_duration_flag)]
        overlap: Option<Duration>,
        /// End the overlap of the rotation in progress now; never starts a rotation
        #[arg(long, conflicts_with = "overlap")]
        finish: bool,
    },
}

/// Subcommands of `hasup kv`.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Print the value of a key
    Get {
        /// The key
        key: String,
        /// Read this node's replica without a quorum: fast, works in a minority, may be stale
        #[arg(long)]
        stale: bool,
    },
    /// Write a key
    Put {
        /// The key
        key: String,
        /// The value; - reads standard input
        value: String,
        /// An opaque number that is stored with the value
        #[arg(long, default_value_t = 0)]
        flags: u64,
        /// Write only if the key's modify index is this; 0: only if the key does not exist
        #[arg(long, value_name = "INDEX")]
        cas: Option<u64>,
    },
    /// Delete a key
    Delete {
        /// The key
        key: String,
        /// Delete all keys with this prefix
        #[arg(long)]
        recurse: bool,
        /// Delete only if the key's modify index is this
        #[arg(long, value_name = "INDEX", conflicts_with = "recurse")]
        cas: Option<u64>,
    },
    /// List keys
    List {
        /// Only keys with this prefix
        #[arg(default_value = "")]
        prefix: String,
        /// Read this node's replica without a quorum; the result may be stale
        #[arg(long)]
        stale: bool,
    },
    /// Print a key now and each time it changes
    Watch {
        /// The key
        key: String,
        /// Watch all keys with this prefix: print all of them, then those that change; with --json, each line has all
        /// keys and the names of those that changed
        #[arg(long)]
        prefix: bool,
        /// Exit after this many responses, including the first; default: never
        #[arg(long)]
        count: Option<u64>,
    },
}
