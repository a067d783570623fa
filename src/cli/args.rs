//! The tree of commands and flags.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

use super::acl::AclFlags;
use super::drivers::Driver;
use super::moment::parse_span;
use super::salvage::SalvageCommand;
use super::token::TokenCommand;
use super::why::{LogsFlags, WhyFlags};
use super::{manual, moment};

/// Keep a three-node PostgreSQL cluster available
#[derive(Debug, Parser)]
#[command(name = "hasup", version, propagate_version = true, arg_required_else_help = true, max_term_width = 110)]
pub struct Cli {
    /// How to reach a node and how to answer.
    #[command(flatten)]
    pub reach: Reach,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Where help shows the flags that all commands share, behind a command's own.
const WHICH_NODE: &str = "Which node, and how to reach it";

/// How to reach a node and how to answer.
#[derive(Debug, Clone, Default, Args)]
pub struct Reach {
    /// Answer in JSON
    #[arg(long, global = true, display_order = 900)]
    pub json: bool,
    /// Nodes to ask, in this order, as host or host:port of their API; example: db1,db2:7401
    #[arg(long, global = true, help_heading = WHICH_NODE, env = "HASUP_TARGET", value_delimiter = ',', value_name = "ADDR")]
    pub target: Vec<String>,
    /// Read the API token for other nodes from this file; default: api.token in the data directory
    #[arg(long, global = true, help_heading = WHICH_NODE, env = "HASUP_API_TOKEN_FILE", value_name = "FILE")]
    pub api_token_file: Option<PathBuf>,
    /// CA certificate to verify other nodes with; default: tls/ca.crt in the data directory
    #[arg(long, global = true, help_heading = WHICH_NODE, env = "HASUP_CA_FILE", value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
    /// Read the node's settings from this file; default: /etc/hasup/hasup.toml
    #[arg(long, global = true, help_heading = WHICH_NODE, env = "HASUP_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory of the node; default: /var/lib/hasup
    #[arg(long, global = true, help_heading = WHICH_NODE, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// Directory of the admin socket; default: /run/hasup
    #[arg(long, global = true, help_heading = WHICH_NODE, value_name = "DIR")]
    pub run_dir: Option<String>,
    /// Name of this node; default: first label of the host name
    #[arg(long, global = true, help_heading = WHICH_NODE, value_name = "NAME")]
    pub node_name: Option<String>,
    /// Folder of declared.toml and root.key; default: /etc/hasup, where the node has the usual services_dir
    #[arg(long, global = true, hide = true, env = "HASUP_DECLARED_DIR", value_name = "DIR")]
    pub declared_dir: Option<PathBuf>,
}

impl Reach {
    /// Returns the flags by which another command finds the same nodes.
    pub fn words(&self) -> Vec<String> {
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

/// Settings of this node that the command line may give; `start` and `join` remember them.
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
    /// Folder of PostgreSQL's programs; default: found by version
    #[arg(long, value_name = "DIR")]
    pub postgres_bin_dir: Option<String>,
    /// Limit per second for copying the database to this node; example: 50MB
    #[arg(long, value_name = "RATE")]
    pub postgres_copy_rate: Option<String>,
    /// User that hasup and PostgreSQL run as; default: postgres
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// How this node takes part: auto, standby or hot_standby (may become active), master (preferred), hot_backup (not active by
    /// itself), or witness (no PostgreSQL); default: auto
    #[arg(long, value_name = "MODE")]
    pub mode: Option<String>,
    /// The same as --mode witness: the node votes, but runs no PostgreSQL
    #[arg(long)]
    pub witness: bool,
    /// Log level or filter; default: info
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Log format, text or json; default: text
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<String>,
}

/// How `start` and `join` begin.
#[derive(Debug, Clone, Default, Args)]
pub struct BeginFlags {
    /// Options of the cluster; example: check_ttl_multiplier=0.5,check_fail_fast=false
    #[arg(long, value_name = "K=V")]
    pub options: Vec<String>,
    /// Run in this terminal until stopped, without systemd
    #[arg(long)]
    pub foreground: bool,
    /// Return at once, do not wait until the node is up
    #[arg(long)]
    pub no_wait: bool,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a new cluster with this node as its first
    Start {
        /// Take over the database in this data directory of PostgreSQL instead of making one; example: /var/lib/postgresql/15/main
        #[arg(long, value_name = "DIR", conflicts_with = "postgres_data_dir")]
        adopt: Option<String>,
        /// Restart PostgreSQL if it runs in the adopted directory; its clients are disconnected for some seconds
        #[arg(long, requires = "adopt")]
        stop_running: bool,
        /// Adopt the database although it has unlogged tables with rows: hasup empties these tables
        #[arg(long, requires = "adopt")]
        empty_unlogged: bool,
        /// The node.
        #[command(flatten)]
        node: NodeFlags,
        /// The way it begins.
        #[command(flatten)]
        begin: BeginFlags,
    },
    /// Join this node to a cluster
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
        /// The node.
        #[command(flatten)]
        node: NodeFlags,
        /// The way it begins.
        #[command(flatten)]
        begin: BeginFlags,
    },
    /// Run the daemon of this node
    Run {
        /// The node.
        #[command(flatten)]
        node: NodeFlags,
        /// Has no effect: `run` always stays in the foreground
        #[arg(long)]
        foreground: bool,
    },
    /// Run the guard of this node, which starts PostgreSQL and stops it when the lease ends
    Guard {
        /// The node.
        #[command(flatten)]
        node: NodeFlags,
    },
    /// Run the local ports that lead to the cluster's PostgreSQL
    #[command(hide = true)]
    Relay {
        /// The node.
        #[command(flatten)]
        node: NodeFlags,
    },
    /// Run the services that are declared on this machine; the unit hasup-root.service does that, as root
    Root(RootFlags),
    /// Show the cluster, and what would happen if a node failed now
    Status {
        /// Show the checks of the asked node instead: what they see, how often, and whether they move the active role
        #[arg(long)]
        checks: bool,
    },
    /// Mirror directories for `hasup root`
    #[command(hide = true)]
    RootFiles(RootFlags),
    /// Watch over `hasup root`, which starts this
    #[command(hide = true)]
    RootWatch,
    /// Show the services that follow the role on this node, or stop one for a moment; alone, it shows them
    Services {
        /// What to do; without it, the list.
        #[command(subcommand)]
        command: Option<ServicesCommand>,
    },
    /// Show the mirrored directories, or wait until a file is safe; alone, it shows them
    Files {
        /// What to do; without it, the list.
        #[command(subcommand)]
        command: Option<FilesCommand>,
    },
    /// List, change or remove nodes; alone, it lists them
    Nodes {
        /// What to do; without it, the list.
        #[command(subcommand)]
        command: Option<NodesCommand>,
    },
    /// Move the active role to another node, without losing commits
    Switchover {
        /// The new active node; default: the best standby
        #[arg(conflicts_with = "to")]
        node: Option<String>,
        /// The same, as a flag
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Plan it for a moment within the next 7 days: the next such time of day in UTC, or RFC 3339; example: 02:30 or
        /// 2026-03-01T02:30:00+01:00
        #[arg(long, value_name = "TIME", value_parser = moment::parse)]
        at: Option<u64>,
        /// Also if the new active node lacks something that the declared services need, or deleted files would come back
        #[arg(long, conflicts_with = "at")]
        force: bool,
        /// Cancel the planned switchover
        #[arg(long, conflicts_with_all = ["node", "to", "at", "force"])]
        cancel: bool,
    },
    /// Leave all as it is while you work by hand: no other node becomes active, and no stopped PostgreSQL is started
    Pause {
        /// End the pause after this time; example: 1h
        #[arg(long = "for", value_name = "SPAN", value_parser = parse_span)]
        lasts: Option<Duration>,
    },
    /// End the pause
    Resume,
    /// Choose the active node after repeated failovers, when the cluster waits for an operator
    Promote {
        /// The node
        node: String,
        /// Always refused: hasup never promotes a node that may lack acknowledged commits
        #[arg(long, hide = true)]
        force: bool,
    },
    /// Go on with this node alone when the others are lost for good; says first what may be lost
    Recover {
        /// The nodes that are switched off for good; without this, it is asked for
        #[arg(long, value_name = "NODE", value_delimiter = ',')]
        off: Vec<String>,
        /// Recover even on a removed node, on a clone, or on a node that another recovery has excluded
        ///
        /// Also skips the check that the nodes in --off do not run. Use it if no other copy of the database survives, or to continue
        /// with this side of an epoch conflict. The other side then stops, and keeps its data.
        #[arg(long)]
        force: bool,
        /// On a running cluster: confirm that the machine whose recovery was overruled is switched off
        #[arg(long, conflicts_with_all = ["off", "force"])]
        acknowledge: bool,
    },
    /// Join the cluster again that was recovered without this node; its former database is put aside
    Rejoin {
        /// Delete the former database instead
        #[arg(long)]
        drop: bool,
        /// Do not ask before deleting it
        #[arg(long, requires = "drop")]
        yes: bool,
    },
    /// Remove this node from the cluster; at a terminal, asks first
    Leave {
        /// Do not ask
        #[arg(long)]
        yes: bool,
    },
    /// Restore this node's Raft log from its peers
    ///
    /// Without --from, this is for a node that does not start because its Raft log is lost or damaged. Its database stays as
    /// it is.
    Repair {
        /// Replace this running node's diverged state by that of NODE, as `hasup check` advises; the old state and diverged
        /// rows are kept for `hasup salvage`
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
    },
    /// Stop this node and delete its data directory with the database; refused while it is a running member of a cluster
    Destroy {
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
    /// List or change the cluster's options; alone, it lists them
    Options {
        /// What to do; without it, the list.
        #[command(subcommand)]
        command: Option<OptionsCommand>,
    },
    /// Show or change PostgreSQL's settings and access rows on all nodes
    Postgres {
        /// What to do.
        #[command(subcommand)]
        command: Option<PostgresCommand>,
    },
    /// Create, list or revoke join tokens; alone, it lists them
    Token {
        /// What to do; without it, the list.
        #[command(subcommand)]
        command: Option<TokenCommand>,
    },
    /// Show what the cluster did and why
    History {
        /// Number of events to show, newest last
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// Explain why the active role moved, or why it did not
    Why(WhyFlags),
    /// Show the logs of all nodes as one, by time
    Logs(LogsFlags),
    /// List, read, export or drop rows, databases and files that only one node had
    Salvage {
        /// What to do; without it, the list.
        #[command(subcommand)]
        command: Option<SalvageCommand>,
    },
    /// Check the cluster for monitoring: exit code 0 ok, 1 warning, 2 critical, 3 unknown
    Check,
    /// Check this node's settings, or copy the declared services of another node
    Config {
        /// What to do.
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Print the connection string for clients; example: psql "$(hasup dsn)"
    Dsn {
        /// The string for programs on this node: one address, which always leads to the active node
        #[arg(long)]
        local: bool,
        /// As this driver takes it, instead of libpq's form
        #[arg(long = "for", value_name = "DRIVER")]
        driver: Option<Driver>,
        /// Leave out the declared address that leads to the active node, for clients that cannot reach it
        #[arg(long)]
        no_address: bool,
        /// For programs of other users and on other machines: name no file of this node, so that the copies in their user's home count
        #[arg(long)]
        portable: bool,
    },
    /// Set a new password for the application's role app, in the database and in the files of all nodes
    Password {
        /// Make a random password; without this, it is asked for, or read from standard input
        #[arg(long)]
        generate: bool,
    },
    /// Show or change whether Consul's clients need tokens
    Acl(AclFlags),
    /// Serve Consul's API on this machine alone, to develop and to test; example: hasup agent -dev
    Agent(Passed),
    /// Take the flags and print the answers of the `consul` command; example: hasup consul kv get greeting
    Consul(Passed),
    /// Start three nodes on this machine and show them
    Demo(hasup_chaos::demo::DemoArgs),
    /// Test a cluster by injecting faults
    Chaos(hasup_chaos::ChaosArgs),
    /// Export or import the cluster's certificate authority (CA)
    Ca {
        /// What to do.
        #[command(subcommand)]
        command: CaCommand,
    },
    /// Read and write the replicated key-value store
    Kv {
        /// What to do.
        #[command(subcommand)]
        command: KvCommand,
    },
    /// Read the manual: list its pages, or show one
    Manual {
        /// The page
        #[arg(value_parser = manual::names())]
        page: Option<String>,
    },
    /// Print a completion script
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Write a manual page for each command into a directory
    #[command(hide = true)]
    ManPages {
        /// The directory
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Become the PostgreSQL process that the guard starts
    #[command(hide = true)]
    ExecPostgres(Passed),
    /// Become a program that hasup runs, away from its terminal
    #[command(hide = true)]
    ExecApart(Passed),
}

/// What `hasup root` is told. It reads no other settings, as others than root can write those.
#[derive(Debug, Clone, Args)]
pub struct RootFlags {
    /// File with the declarations
    #[arg(long, value_name = "FILE", default_value = hasup_services::DECLARED)]
    pub declared: PathBuf,
    /// Directory of its sockets
    #[arg(long, value_name = "DIR", default_value = hasup_services::FOLDER)]
    pub services_dir: PathBuf,
    /// Directory for what is known of mirrored files, and for those that were put aside
    #[arg(long, value_name = "DIR", default_value = hasup_services::STATE)]
    pub state_dir: PathBuf,
    /// The user that hasup runs as, who may connect
    #[arg(long, default_value = "postgres")]
    pub user: String,
}

/// Words that another part reads.
#[derive(Debug, Clone, Default, Args)]
#[command(disable_help_flag = true)]
pub struct Passed {
    /// Words that another part reads
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub words: Vec<OsString>,
}

/// `hasup nodes`.
#[derive(Debug, Subcommand)]
pub enum NodesCommand {
    /// List the nodes
    List,
    /// Remove a node from the cluster, or all that are gone for good; the active node cannot be removed
    Remove {
        /// The node
        #[arg(required_unless_present = "terminated", conflicts_with = "terminated")]
        node: Option<String>,
        /// Remove all nodes that are gone for good: unreachable for long, and without data that a commit needs
        #[arg(long)]
        terminated: bool,
        /// How long a node must have been unreachable to be gone for good; example: 10m
        #[arg(long, value_name = "SPAN", conflicts_with = "node", default_value = "1h", value_parser = parse_span)]
        silent_for: Duration,
        /// Do not ask before removing them
        #[arg(long, requires = "terminated")]
        yes: bool,
    },
    /// Have a standby copy the database anew, also where its data look sound
    Rebuild {
        /// The node
        node: String,
        /// Return once the copy has begun
        #[arg(long)]
        no_wait: bool,
    },
    /// Put a new machine in the place of a lost one: prints the command and the token with which it joins
    Replace {
        /// The lost node
        node: String,
    },
    /// Give this node the new addresses of nodes that were moved
    ///
    /// Use this if a majority of the nodes has new IP addresses, so that there is no quorum to record them. First set
    /// host_ip on each moved node and restart hasup there. Then run the same command on every node, for example:
    /// hasup nodes moved db1=10.1.0.1 db2=10.1.0.2 db3=10.1.0.3
    ///
    /// Each node must present its certificate at the new address, and must no longer answer at the old one.
    Moved(super::moved::MovedFlags),
    /// Change a node's failover priority, or exclude it from failover
    Set {
        /// The node
        node: String,
        /// priority=N or nofailover=true|false
        #[arg(required = true, value_name = "K=V")]
        changes: Vec<String>,
    },
}

/// `hasup options`.
#[derive(Debug, Subcommand)]
pub enum OptionsCommand {
    /// List the options
    List,
    /// Change options; all of them are changed, or none
    Set {
        /// Option and value; example: check_ttl_multiplier=0.5
        #[arg(required = true, value_name = "K=V")]
        changes: Vec<String>,
    },
}

/// `hasup postgres`.
#[derive(Debug, Subcommand)]
pub enum PostgresCommand {
    /// Show the settings and access rows that all nodes share, and what became of them on each node
    List,
    /// Change settings of PostgreSQL on all nodes; all of them are changed, or none
    Set {
        /// Setting and value; example: work_mem=16MB
        #[arg(required = true, value_name = "K=V")]
        changes: Vec<String>,
    },
    /// Remove settings that `set` has made
    Unset {
        /// The settings; example: work_mem
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Say who may connect, by rows as in pg_hba.conf
    Access {
        /// What to do.
        #[command(subcommand)]
        command: Option<AccessCommand>,
    },
    /// Restart PostgreSQL on one node after the other, where changed settings need it
    Restart {
        /// Restart it on all nodes, as after an update of PostgreSQL
        #[arg(long)]
        all: bool,
    },
}

/// `hasup postgres access`.
#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// List the rows with their numbers
    List,
    /// Add a row on all nodes
    Add {
        /// The row; example: hostssl shop shopper 10.0.0.0/8 scram-sha-256
        #[arg(required = true, value_name = "WORD")]
        row: Vec<String>,
        /// Its number among the rows, as the first one that fits a connection decides; default: the last
        #[arg(long, value_name = "N")]
        at: Option<usize>,
    },
    /// Remove a row
    Remove {
        /// Its number, or the row itself
        #[arg(required = true, value_name = "ROW")]
        row: Vec<String>,
    },
}

/// `hasup services`.
#[derive(Debug, Subcommand)]
pub enum ServicesCommand {
    /// Stop a service on this machine until it is started again; as root
    Stop {
        /// The name of the service
        name: String,
        /// Directory of the sockets of `hasup root`
        #[arg(long, value_name = "DIR", default_value = hasup_services::FOLDER, hide = true)]
        services_dir: PathBuf,
    },
    /// Let a service run again that was stopped; as root
    Start {
        /// The name of the service
        name: String,
        /// Directory of the sockets of `hasup root`
        #[arg(long, value_name = "DIR", default_value = hasup_services::FOLDER, hide = true)]
        services_dir: PathBuf,
    },
}

/// `hasup files`.
#[derive(Debug, Subcommand)]
pub enum FilesCommand {
    /// Show each mirrored directory on each node
    Status,
    /// Wait until a majority of the nodes has a file or directory on disk; on the active node
    Wait {
        /// The file or directory
        path: PathBuf,
        /// How long to wait; example: 5s
        #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_span)]
        within: Duration,
    },
    /// Delete on the other nodes, too, what is gone from a directory here; as root, on the active node
    Accept {
        /// The name of the directory
        name: String,
        /// Directory of the sockets of `hasup root`
        #[arg(long, value_name = "DIR", default_value = hasup_services::FOLDER, hide = true)]
        services_dir: PathBuf,
    },
}

/// `hasup config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Print every setting and where it comes from, or all errors in the settings
    Check {
        /// The node.
        #[command(flatten)]
        node: Box<NodeFlags>,
    },
    /// Copy the services that are declared on the active node: show the difference, ask, and have hasup-root read them
    Pull(PullFlags),
}

/// `hasup config pull`.
#[derive(Debug, Clone, Args)]
pub struct PullFlags {
    /// Copy them from this node; default: the active one
    #[arg(long, value_name = "NODE")]
    pub from: Option<String>,
    /// Do not ask, whatever is declared there
    #[arg(long)]
    pub yes: bool,
    /// Join token that root made on that node: it says which text is right, and has the key for root.key
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Wait for this machine's node, which is joining
    #[arg(long, hide = true)]
    pub joining: bool,
}

/// `hasup ca`.
#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Print the CA's certificate and private key; anyone who has them can add nodes, so keep them secret
    Export,
    /// Replace the CA with one that was exported before
    Import {
        /// The file
        file: PathBuf,
    },
}

/// `hasup kv`.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Print the value of a key
    Get {
        /// The key
        key: String,
        /// Read this node's copy without asking a majority: fast, works in a minority, may be outdated
        #[arg(long)]
        stale: bool,
    },
    /// Write a key
    Put {
        /// The key
        key: String,
        /// The value; - reads standard input
        value: String,
        /// A number that is kept beside the value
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
        /// Read this node's copy without asking a majority; it may be outdated
        #[arg(long)]
        stale: bool,
    },
    /// Print a key now and each time it changes
    Watch {
        /// The key
        key: String,
        /// Watch all keys with this prefix: print all of them, then those that change; with --json, each line has all keys and the names of those that changed
        #[arg(long)]
        prefix: bool,
        /// Exit after this many answers, including the first; default: never
        #[arg(long)]
        count: Option<u64>,
    },
}
