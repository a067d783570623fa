//! Writes that no other node has: on the node that was active and reaches no majority, where the option `minority` is `active` (L28).
//!
//! The role has ended by then, and its resignation is on disk. PostgreSQL starts once more, on the timeline that it had, and lets no log out: no
//! standby, receiver or archive gets any of it. The guard stops it at an instant that this daemon moves on, up to the limit. There is one such time for
//! each role that was given up. What was written is what any former active node has beyond the cluster's history: it wins where nobody has taken over,
//! and is put aside as rows where somebody has ([`lost`](crate::postgres::lost)).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hasup_services::Renewals;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::Shared;
use super::act::{StepError, chain};
use super::database::JobPlace;
use super::progress::span;
use crate::guard::StopMode;
use crate::ha::alone::Run;
use crate::ha::record::{Budget, MinorityRules};
use crate::ha::view::AloneView;
use crate::sys::clock::boot_now;
use crate::sys::fs::write_durably;
use crate::types::{BootTime, Generation};

/// How often the transactions are counted.
const COUNT_EVERY: Duration = Duration::from_millis(100);
/// How long a question about them may take.
const COUNT_LIMIT: Duration = Duration::from_secs(1);
/// How long the standby that runs meanwhile may take to stop in order.
const STOP_LIMIT: Duration = Duration::from_secs(5);
/// What PostgreSQL is told, over all files: nothing of this log leaves the machine, no subscription uses up what a publisher keeps for the cluster, the
/// log shows deleted rows in plain images of their pages, and clients can ask for `hasup.minority`.
const SETTINGS: [&str; 7] = [
    "max_wal_senders=0",
    "max_logical_replication_workers=0",
    "archive_mode=off",
    "wal_compression=off",
    "synchronous_standby_names=",
    "default_transaction_read_only=off",
    "hasup.minority=on",
];
/// The number of the next transaction that writes.
const NEXT: &str = "select pg_snapshot_xmax(pg_current_snapshot())";

/// What this node writes alone, or has written.
pub(super) struct Alone {
    path: PathBuf,
    run: Mutex<Run>,
    /// What runs for it ends with it.
    renewals: Renewals,
}

impl Alone {
    /// Reads what an earlier start of this daemon has noted. `hasup root` has its sockets in `services_dir`.
    pub(super) fn load(data_dir: &Path, services_dir: &Path) -> Self {
        let path = data_dir.join("minority.json");
        let noted = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<Generation>(&bytes).ok());
        let run = Mutex::new(Run::noted(noted.unwrap_or_default()));
        Self { path, run, renewals: Renewals::new(services_dir) }
    }

    /// Returns what may be done after the role of `resigned`.
    pub(super) fn view(&self, rules: MinorityRules, resigned: Generation, guard: (bool, bool)) -> AloneView {
        self.run.lock().view(rules, resigned, guard, boot_now())
    }

    /// Notes that the time after the role of `after` begins: durably, so that no restart gives another one.
    fn begin(&self, after: Generation, first: u64) -> std::io::Result<()> {
        write_durably(&self.path, &serde_json::to_vec(&after)?, 0o600)?;
        self.run.lock().begin(after, first, boot_now());
        Ok(())
    }

    fn hold_until(&self, budget: Budget) -> BootTime {
        self.run.lock().hold_until(budget, boot_now())
    }

    /// Notes that the guard lets it go on until then.
    fn note_until(&self, until: BootTime) {
        let mut run = self.run.lock();
        run.hold(until);
        self.renewals.renew(run.after(), until);
    }

    /// Returns until when this node writes alone, if the guard is not told anything more.
    pub(super) fn until(&self) -> BootTime {
        self.run.lock().held_until()
    }

    /// Returns the generation after which this node last accepted minority writes; zero if it never did.
    pub(super) fn last_generation(&self) -> Generation {
        self.run.lock().after()
    }

    /// Returns how many transactions no other node has, while it goes on.
    pub(super) fn commits(&self) -> Option<u64> {
        self.run.lock().written().map(|(_, commits)| commits)
    }

    /// Returns what operators are told while it goes on.
    pub(super) fn told(&self, me: &str, budget: Budget) -> Option<String> {
        let (since, commits) = self.run.lock().written()?;
        let limit = match budget {
            Budget::Time(time) => format!("in {}", span((since + time).since(boot_now()).as_secs())),
            Budget::Commits(most) => format!("after {most} of them"),
        };
        Some(format!(
            "MINORITY: {me} takes writes alone. No other node has its last {commits} transactions. It stops taking writes {limit}, as the options \
             `minority` and `minority_budget` say"
        ))
    }
}

impl Shared {
    /// Has PostgreSQL take writes alone, after the role of `generation` was given up.
    pub(super) async fn write_alone(self: Arc<Self>, generation: Generation, place: JobPlace) {
        if let Err(error) = self.write_alone_or_fail(generation).await {
            let error = chain(&error);
            tracing::warn!(error, "PostgreSQL could not be started for writes without a majority; it serves reads");
            self.alone.run.lock().end();
            place.fail(error, Duration::from_secs(1));
        }
    }

    async fn write_alone_or_fail(self: &Arc<Self>, generation: Generation) -> Result<(), StepError> {
        if self.role.durable.get().resigned < generation {
            return Err(StepError::Unknown(format!("generation {generation} is not given up yet")));
        }
        let postgres = &self.postgres.postgres;
        let what = "count its transactions";
        let first = postgres.run_sql(what, NEXT, COUNT_LIMIT).await?;
        let first = first.into_iter().flatten().flatten().next().and_then(|text| text.parse().ok()).unwrap_or_default();
        self.alone.begin(generation, first)?;
        let guard = self.role.guard.client()?;
        guard.stop(StopMode::Fast { limit: STOP_LIMIT }).await?;
        let members = self.store.state().members.values().map(|member| member.name.clone()).collect();
        let mut spec = postgres.prepare_start(None, &members).await?;
        spec.args.extend(SETTINGS.iter().flat_map(|setting| ["-c".to_owned(), (*setting).to_owned()]));
        self.postgres.note_follows(None)?;
        self.postgres.note_started();
        postgres.layout().take_standby_signal()?;
        let budget = self.store.state().options.minority.budget;
        let until = self.alone.hold_until(budget);
        // before: whatever follows it looks as soon as the guard has begun
        self.alone.note_until(until);
        guard.start_alone(spec, until).await?;
        self.alone.run.lock().start();
        self.postgres.note_change();
        tracing::warn!(
            "this node reaches no majority and takes writes that no other node has, as the option `minority` says"
        );
        self.tasks.spawn("writes alone", count(Arc::clone(self)));
        Ok(())
    }

    /// Lets it go on for a moment.
    pub(super) async fn write_on(&self) -> Result<(), StepError> {
        let budget = self.store.state().options.minority.budget;
        let until = self.alone.hold_until(budget);
        self.role.guard.client()?.write_on(until).await?;
        self.alone.note_until(until);
        Ok(())
    }
}

/// Counts the transactions until it is over, and has the control loop look once the limit is reached.
async fn count(shared: Arc<Shared>) {
    let mut is_told = false;
    while shared.alone.run.lock().goes_on() {
        sleep(COUNT_EVERY).await;
        let next = shared.postgres.postgres.run_sql("count its transactions", NEXT, COUNT_LIMIT).await;
        let next = next.ok().and_then(|rows| rows.into_iter().flatten().flatten().next()?.parse::<u64>().ok());
        let rules = shared.store.state().options.minority;
        let is_over = {
            let mut run = shared.alone.run.lock();
            if let Some(next) = next {
                run.count(next, boot_now());
            }
            !run.is_within(rules.budget, boot_now())
        };
        if is_over {
            shared.signals.news.notify_one();
            if !std::mem::replace(&mut is_told, true) {
                tracing::warn!(
                    "`minority_budget` is used up: this node takes no more writes until it reaches a majority"
                );
            }
        }
    }
}
