//! The clients that do more than insert rows: `hasup chaos clients`, one process outside the hosts, with a journal for each of them.
//!
//! - [`lists`]: transactions that append numbers to lists and read them, and a reader of these lists on every node.
//! - [`store`]: readers and writers of hasup's key-value store; holders of a lock that is made of it.
//! - [`uploads`]: an application that stores files in a mirrored directory, where the hosts have one.
//!
//! They work at a modest pace, some dozens of requests a second in all, so that the cluster under test keeps its processors.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use rustls::ClientConfig;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::client::{Access, Target, tls_config};
use super::dsn::SslMode;
use super::recorder::Recorder;
use super::writer::{ReachArgs, die_with_parent, parse_target, reach, wait_for_end};
use hasup_core::sys::input::read_text;

mod lists;
mod store;
mod uploads;

pub(super) use lists::all as read_lists;

/// Asks the database and the key-value store in several ways and writes the answers down
#[derive(Debug, Clone, clap::Args)]
pub struct ClientsArgs {
    #[command(flatten)]
    reach: ReachArgs,
    /// API addresses, as [name=]host:port[,…]
    #[arg(long, value_delimiter = ',', required = true)]
    pub apis: Vec<String>,
    /// File with the token of the API
    #[arg(long)]
    pub token_file: PathBuf,
    /// The folder for the journals
    #[arg(long)]
    pub journals: PathBuf,
    /// The mirrored directory, as the hosts know it
    #[arg(long, requires = "roots")]
    pub mirrored: Option<PathBuf>,
    /// Where the root of each host is seen from here, as name=path[,…]
    #[arg(long, value_delimiter = ',')]
    pub roots: Vec<String>,
    /// End with the process that started this one
    #[arg(long, hide = true)]
    pub with_parent: bool,
}

/// What the clients share.
struct Plan {
    access: Access,
    /// Every node's PostgreSQL.
    targets: Vec<Target>,
    /// Every node's API.
    apis: Vec<Target>,
    token: String,
    tls: Arc<ClientConfig>,
    /// Looked at between two requests only: what was sent is waited for, as a journal must not lack it.
    stop: CancellationToken,
}

/// Runs the clients until a signal ends them. Returns the exit status.
///
/// # Errors
/// When an argument is wrong, or a journal cannot be written.
pub async fn run(args: ClientsArgs) -> anyhow::Result<u8> {
    if args.with_parent {
        die_with_parent()?;
    }
    let (access, targets) = reach(&args.reach)?;
    let token = read_text(&args.token_file).with_context(|| format!("read {}", args.token_file.display()))?;
    let plan = Arc::new(Plan {
        access,
        targets,
        apis: args.apis.iter().map(|text| parse_target(text)).collect::<Result<_, _>>()?,
        token: token.trim().to_owned(),
        tls: Arc::new(tls_config(SslMode::Require, None)?),
        stop: CancellationToken::new(),
    });
    let mut clients = JoinSet::new();
    let mut recorders = Vec::new();
    let mut open = |name: &str| -> anyhow::Result<_> {
        let path = args.journals.join(format!("{name}.journal"));
        let (recorder, lines) =
            Recorder::open(&path).with_context(|| format!("open the journal {}", path.display()))?;
        recorders.push(recorder);
        Ok(lines)
    };
    lists::append(&mut clients, &plan, &open("lists")?);
    lists::read(&mut clients, &plan, &open("readers")?);
    store::ask(&mut clients, &plan, &open("kv")?);
    store::lock(&mut clients, &plan, &open("locks")?);
    if let Some(path) = &args.mirrored {
        let directory = uploads::Directory::new(path, &args.roots)?;
        uploads::upload(&mut clients, &plan, directory, &open("uploads")?);
    }
    wait_for_end(None, &recorders).await?;
    plan.stop.cancel();
    while let Some(ended) = clients.join_next().await {
        ended.context("a client panicked, so what it saw proves nothing")?;
    }
    for recorder in recorders {
        recorder
            .finish()
            .context("a journal could not be written, so this run proves nothing; free space and run again")?;
    }
    Ok(0)
}
