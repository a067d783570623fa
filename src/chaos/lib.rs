//! Breaks a cluster and judges it, from outside.
//!
//! Everything here treats hasup as a black box: it starts processes of the binary, asks its endpoints and its PostgreSQL, and
//! believes only the journals of its own clients. Nothing of a node's inside is used, so that a defect of a node cannot
//! acquit itself.
//!
//! - [`demo`]: three nodes on loopback, to be looked at, or judged after four faults.
//! - Clients, each with a journal of its own: [`writer`] (unique rows), [`poller`] (role endpoints), [`holder`] (connections), and in one
//!   process [`clients`] (transactions on lists, readers on every node, the key-value store, a lock, uploads). They share [`client`] (sessions with
//!   PostgreSQL), [`http`] and [`recorder`].
//! - The cluster under test: [`node`] (commands, supervisor), [`forming`], [`hosts`] (namespaces and their faults), [`view`],
//!   [`rows`], [`aside`], [`process`], `scratch` (where it works), [`machine`] (what this one lacks).
//! - The commands: [`run`] plays a schedule on a [`range`] of hosts, nodes and clients, [`replay`] that of a report; [`list`] tells what a
//!   schedule can say.
//! - A cluster that runs already: [`drill`] proves it while it serves, `fleet` plays a schedule on it. Both reach it by commands
//!   ([`operator`]), break by [`hand`] what is on the machines of an [`inventory`], and measure by one client, `guest`.
//! - Pure: [`journal`] (what clients saw, write gaps), [`checkers`], [`proof`] (did a fault bite), [`judgement`] (the verdict),
//!   [`timeline`], [`report`], `html` (its page), [`dsn`]. What is done when, to whom and by whom, is the language of
//!   [`hasup_core::schedule`], which the simulator speaks too.

// Unit tests write fixtures and spawn what they like; the bans are for what ships, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod application;
pub mod aside;
mod beacon;
pub mod checkers;
pub mod client;
pub mod clients;
pub mod demo;
pub mod drill;
pub mod dsn;
mod fleet;
pub mod forming;
mod front;
mod guest;
pub mod hand;
pub mod holder;
pub mod hosts;
mod html;
pub mod http;
pub mod inventory;
pub mod journal;
pub mod judgement;
pub mod list;
pub mod machine;
pub mod node;
pub mod operator;
pub mod poller;
pub mod process;
pub mod proof;
mod range;
pub mod recorder;
pub mod replay;
pub mod report;
pub mod rows;
pub mod run;
mod scratch;
pub mod timeline;
pub mod view;
pub mod writer;

pub use hasup_core::schedule::{millis, whole_millis};

/// Breaks a cluster and judges it
#[derive(Debug, Clone, clap::Args)]
pub struct ChaosArgs {
    #[command(subcommand)]
    command: ChaosCommand,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum ChaosCommand {
    #[command(hide = true)]
    Writer(writer::WriterArgs),
    #[command(hide = true)]
    Poller(poller::PollerArgs),
    #[command(hide = true)]
    Holder(writer::WriterArgs),
    #[command(hide = true)]
    Clients(clients::ClientsArgs),
    #[command(hide = true)]
    Beacon(beacon::BeaconArgs),
    #[command(hide = true)]
    Front(front::FrontArgs),
    #[command(hide = true)]
    Hand(hand::HandArgs),
    /// Tell what this process takes for the time
    #[cfg(feature = "mutations")]
    #[command(hide = true)]
    Clocks,
    Run(run::RunArgs),
    Replay(replay::ReplayArgs),
    List(list::ListArgs),
    Drill(drill::DrillArgs),
    Bench(crate::demo::BenchArgs),
}

/// Runs a chaos command and returns the process's exit status. `reach` is how its caller reaches a cluster that runs already.
///
/// It brings its own runtime on its own thread, so it may be called from anywhere, also within a runtime.
///
/// # Errors
/// When the command could not do what it is for, [`operator::Declined`] where it did nothing; a verdict against the cluster is an exit
/// status, not an error.
pub fn main(args: ChaosArgs, reach: operator::Reach) -> anyhow::Result<u8> {
    match args.command {
        ChaosCommand::Writer(args) => on_own_runtime(writer::run(args)),
        ChaosCommand::Poller(args) => on_own_runtime(poller::run(args)),
        ChaosCommand::Holder(args) => on_own_runtime(holder::run(args)),
        ChaosCommand::Clients(args) => on_own_runtime(clients::run(args)),
        ChaosCommand::Beacon(args) => beacon::run(&args),
        ChaosCommand::Front(args) => on_own_runtime(front::run(args)),
        ChaosCommand::Hand(args) => on_own_runtime(hand::run(args, reach)),
        #[cfg(feature = "mutations")]
        ChaosCommand::Clocks => Ok(hosts::tell_clocks()),
        ChaosCommand::Run(args) => {
            set_usual_umask();
            on_own_runtime(run::run(args))
        }
        ChaosCommand::Replay(args) => on_own_runtime(replay::run(args)),
        ChaosCommand::List(args) => Ok(list::run(&args)),
        ChaosCommand::Drill(args) => on_own_runtime(drill::run(args, reach)),
        ChaosCommand::Bench(args) => crate::demo::bench(args),
    }
}

/// Sets the umask to 022. The nodes of a demonstration or run are another user, and must get through the directories
/// that the harness creates for them. Files with secrets are created with modes of their own.
pub(crate) fn set_usual_umask() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
}

/// Runs `work` to its end on a thread with a runtime of its own.
///
/// That thread lives as long as the work, which matters to children that are to die with the thread that started them.
pub(crate) fn on_own_runtime<T: Send>(work: impl Future<Output = anyhow::Result<T>> + Send) -> anyhow::Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(work)
        });
        thread.join().map_err(|_| anyhow::anyhow!("a panic, told above, ended the work"))?
    })
}
