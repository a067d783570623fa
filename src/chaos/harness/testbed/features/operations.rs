//! An operator's commands: those that run in the background of a schedule, and the replacement of a machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::sys::optional;
use hasup_base::types::BootTime;
use hasup_chaos_schedule::features::Operation;
use hasup_chaos_schedule::kinds::ScheduleStepKind;
use hasup_chaos_schedule::{FaultTarget, ScheduleStep};
use nix::sys::signal::Signal;
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::commands::{self, CommandResult, EXIT_REFUSED, EXIT_USAGE};
use super::major_upgrade::{HOLD_TIME, MAX_PAUSE, UpgradeVersions, end_upgrade};
use super::updates;
use crate::checkers::evidence::FaultEvidence;
use crate::clients::gate;
use crate::hosts::{HOST_ROOT_DIR, faults};
use crate::node::{DaemonSupervisor, FirstStart, NodeUnderTest, wait_until_healthy};
use crate::testbed::cluster_setup::write_for_node;
use crate::testbed::{Testbed, files, inject, workloads};
use crate::{process, whole_millis};

/// Interval for polling whether an operation has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for each phase of a replacement: until the cluster can spare the node, accepts its loss, and has admitted
/// the new one.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a step that waits for commands, or for an earlier major upgrade.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for the clients' requests to end before a restore.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The command of an `order` step, and the operation that it started.
pub(super) struct OrderedOperation {
    /// The step's index among the testbed's applied steps.
    pub(super) step_index: usize,
    pub(super) operation: Operation,
    interrupted: CancellationToken,
    progress: watch::Receiver<Progress>,
    _task: JoinSet<()>,
}

#[derive(Debug, Clone, Default)]
struct Progress {
    /// The process id of the command, once it has started.
    pid: Option<i32>,
    /// The command's result, and its duration.
    exit: Option<(CommandResult, Duration)>,
    /// The first time after the command's exit at which the cluster listed no operation.
    ended: Option<BootTime>,
    /// The time that a restore has requested, in Unix milliseconds.
    restored_time_ms: Option<u64>,
    /// Whether the database was rolled back to that time.
    is_restored: bool,
    /// The result of the last command that was to finish a major upgrade, or to roll it back.
    ending: Option<CommandResult>,
}

impl OrderedOperation {
    /// Returns whether the command has not exited yet.
    pub(super) fn is_running(&self) -> bool {
        self.progress.borrow().exit.is_none()
    }

    /// Returns the time by which the operation had ended, or `None` if it may still run.
    pub(super) fn ended(&self) -> Option<BootTime> {
        self.progress.borrow().ended
    }

    /// Returns the command's output if the database was rolled back, although the command exited as refused, or
    /// failed without saying that the restore may continue.
    pub(super) fn unannounced_restore(&self) -> Option<String> {
        let Progress { exit, is_restored, .. } = self.progress.borrow().clone();
        let (result, _) = exit.filter(|_| is_restored)?;
        let is_announced = result.is_ok() || result.code != Some(EXIT_REFUSED) && result.summary.contains("continu");
        (!is_announced).then_some(result.summary)
    }

    /// Returns whether the commands have reported that the cluster now runs the new major version, or `None` if they
    /// leave that open.
    pub(super) fn has_upgraded(&self) -> Option<bool> {
        let Progress { exit, ending, .. } = self.progress.borrow().clone();
        if !self.operation.is_major_upgrade() || self.is_refused() {
            Some(false)
        } else if ending.is_some_and(|it| it.is_ok()) {
            Some(self.operation == Operation::MajorUpgrade)
        } else {
            (self.operation == Operation::MajorUpgrade && exit?.0.is_ok()).then_some(true)
        }
    }

    /// Returns whether the command has exited as refused.
    pub(super) fn is_refused(&self) -> bool {
        self.progress.borrow().exit.as_ref().is_some_and(|(result, _)| result.code == Some(EXIT_REFUSED))
    }

    /// Returns the command's output if it has crashed.
    pub(super) fn crash_output(&self) -> Option<String> {
        let Progress { exit, ending, .. } = self.progress.borrow().clone();
        exit.map(|(result, _)| result).into_iter().chain(ending).find(|it| it.has_crashed).map(|it| it.summary)
    }

    /// Returns the evidence of the step. In a lenient schedule, a command may be refused, and may fail if another
    /// step has disturbed it.
    pub(super) fn evidence(&self, is_lenient: bool, is_disturbed: bool) -> FaultEvidence {
        let Some((result, took)) = self.progress.borrow().exit.clone() else { return still_running() };
        let end = result.code.map_or_else(|| "a signal".to_owned(), |code| format!("exit status {code}"));
        let is_excused = result.code == Some(EXIT_REFUSED) || is_disturbed && result.code != Some(EXIT_USAGE);
        let ending =
            self.progress.borrow().ending.as_ref().map(|it| format!(" Later: {}", it.summary)).unwrap_or_default();

        FaultEvidence::Observed {
            observed: format!(
                "the command ended with {end} after {} ms: {}{ending}",
                whole_millis(took),
                result.summary
            ),
            took_effect: result.is_ok() || self.interrupted.is_cancelled() || is_lenient && is_excused,
        }
    }
}

impl Drop for OrderedOperation {
    fn drop(&mut self) {
        // The task would kill the command too, but only after the run has looked for leftovers.
        let pid = self.progress.borrow().pid;
        process::send_signal(pid.filter(|_| self.is_running()), Signal::SIGKILL);
    }
}

fn still_running() -> FaultEvidence {
    FaultEvidence::Observed { observed: "the command is still running".to_owned(), took_effect: true }
}

/// Starts the command for `operation` on the host `name`. A rebuild of that host is ordered on another member.
pub(super) async fn order(
    testbed: &mut Testbed,
    step: &ScheduleStep,
    operation: Operation,
    name: &str,
) -> anyhow::Result<FaultEvidence> {
    if operation.is_major_upgrade() {
        wait_for_earlier_upgrade(testbed).await?;
    }

    let other = inject::reachable_member(testbed, name).ok().filter(|_| operation == Operation::Rebuild);
    let node = Arc::clone(&other.map_or_else(|| testbed.supervisor(name), Ok)?.node);
    let gate = testbed.features.gate().filter(|_| operation.suspends_clients()).map(Path::to_owned);
    let (report, progress) = watch::channel(Progress::default());
    let interrupted = CancellationToken::new();
    let versions = testbed.features.versions.unwrap_or_default();
    let operator = Operator { node, gate, versions, report, interrupted: interrupted.clone() };
    let (nodes, name, is_on_active) = (testbed.nodes.clone(), name.to_owned(), step.target == FaultTarget::Active);
    let mut task = JoinSet::new();
    task.spawn(async move {
        let started = boot_now();
        let result = operator.perform(operation, &name, is_on_active).await;
        operator.report.send_modify(|it| it.exit = Some((result, boot_now().since(started))));
        // An operation continues after its command was interrupted or has lost its node.
        if operation.is_major_upgrade() {
            operator.end_major_upgrade(operation, &nodes).await;
        } else {
            operator.finish_restore(&nodes).await;
        }
        while !is_cluster_idle(&nodes).await {
            sleep(POLL_INTERVAL).await;
        }
        operator.report.send_modify(|it| it.ended = Some(boot_now()));
    });
    let step_index = testbed.applied_steps.len();
    testbed.features.operations.push(OrderedOperation { step_index, operation, interrupted, progress, _task: task });
    Ok(still_running())
}

/// Waits until an earlier major upgrade has ended and every node replicates again, as the next one needs.
async fn wait_for_earlier_upgrade(testbed: &Testbed) -> anyhow::Result<()> {
    if !testbed.features.is_in_progress(Operation::is_major_upgrade) {
        return Ok(());
    }

    let deadline = Instant::now() + AWAIT_TIMEOUT;
    while testbed.features.is_in_progress(Operation::is_major_upgrade) {
        ensure!(Instant::now() < deadline, "the earlier major upgrade has not ended");
        sleep(POLL_INTERVAL).await;
    }
    wait_until_healthy(&testbed.supervisors, REPLACE_TIMEOUT).await.map(drop)
}

/// The operations that were running when a snapshot was taken, and that continue after the return to it.
pub(super) struct ResumedOperations {
    since: BootTime,
    ended: watch::Receiver<Option<BootTime>>,
    _task: JoinSet<()>,
}

impl ResumedOperations {
    /// Starts waiting for the end of the operations on `nodes`, which have just been put back.
    pub(super) fn watch(nodes: Vec<Arc<NodeUnderTest>>) -> Self {
        let (report, ended) = watch::channel(None);
        let mut task = JoinSet::new();
        task.spawn(async move {
            // Until a node is active again, the nodes may not have applied the entry that started an operation.
            let is_active = |status: &Value| status["writes_blocked"].is_null() && !status["raft_leader"].is_null();
            while !find_node_with_quorum(&nodes).await.is_some_and(|(_, it)| is_active(&it) && lists_no_operation(&it))
            {
                sleep(POLL_INTERVAL).await;
            }
            report.send_replace(Some(boot_now()));
        });
        Self { since: boot_now(), ended, _task: task }
    }

    /// Returns when the operations continued, and when they had ended, or else the current time.
    pub(super) fn interval(&self) -> (BootTime, BootTime) {
        (self.since, self.ended.borrow().unwrap_or_else(boot_now))
    }
}

/// The background task of one `order` step.
struct Operator {
    node: Arc<NodeUnderTest>,
    /// The clients' gate, if the operation closes it.
    gate: Option<PathBuf>,
    versions: UpgradeVersions,
    report: watch::Sender<Progress>,
    interrupted: CancellationToken,
}

impl Operator {
    async fn perform(&self, operation: Operation, name: &str, is_on_active: bool) -> CommandResult {
        match operation {
            Operation::Switchover if is_on_active => self.run(&["switchover"]).await,
            Operation::Switchover => self.run(&["switchover", "--to", name]).await,
            Operation::Restart => self.run(&["postgres", "restart", "--all"]).await,
            Operation::Rebuild => self.run(&["nodes", "rebuild", name]).await,
            Operation::RotateCa => self.run(&["ca", "rotate", "--overlap", "2s"]).await,
            Operation::RotateSecret => self.run(&["secret", "rotate", "--yes"]).await,
            Operation::Backup => self.run(&["backup", "now"]).await,
            Operation::Verify => self.run(&["backup", "verify"]).await,
            Operation::Update => updates::update(&self.node, &self.interrupted).await,
            Operation::Restore => match self.suspend_clients().await {
                Ok(at) => self.run(&["restore", "--at", &at, "--in-place", "--yes"]).await,
                Err(error) => CommandResult { summary: format!("{error:#}"), ..CommandResult::default() },
            },
            Operation::MajorUpgrade => self.upgrade().await,
            Operation::RollBack => match self.suspend_clients().await {
                Ok(_) => self.upgrade().await,
                Err(error) => CommandResult { summary: format!("{error:#}"), ..CommandResult::default() },
            },
        }
    }

    async fn upgrade(&self) -> CommandResult {
        self.run(&["postgres", "upgrade", &self.versions.to.to_string(), "--yes", "--max-pause", MAX_PAUSE]).await
    }

    /// Leaves a node held back for a while, finishes the upgrade or rolls it back, and resumes the clients.
    async fn end_major_upgrade(&self, operation: Operation, nodes: &[Arc<NodeUnderTest>]) {
        sleep(HOLD_TIME).await;
        let ending =
            end_upgrade(nodes, if operation == Operation::RollBack { "--roll-back" } else { "--finish" }).await;
        self.report.send_modify(|it| it.ending = ending);

        while self.gate.as_deref().is_some_and(|gate| gate::open(gate).is_err()) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a time after the last request of the database's clients, which wait until the gate opens again.
    async fn suspend_clients(&self) -> anyhow::Result<String> {
        let gate = self.gate.as_deref().context("the clients have no gate")?;
        timeout(SUSPEND_TIMEOUT, gate::close(gate)).await.context("a client's request did not end")??;
        let at_ms = whole_millis(wall_now()) + 1;
        self.report.send_modify(|it| it.restored_time_ms = Some(at_ms));
        Ok((OffsetDateTime::UNIX_EPOCH + Duration::from_millis(at_ms)).format(&Rfc3339)?)
    }

    /// Waits for the end of this step's restore, if it is one, and resumes the clients.
    async fn finish_restore(&self, nodes: &[Arc<NodeUnderTest>]) {
        let Some(gate) = &self.gate else { return };
        let at_ms = self.report.borrow().restored_time_ms;
        loop {
            if let Some(status) = find_backup_status(nodes).await {
                let restore = &status["in_place_restore"];
                let state = restore["state"].as_str().filter(|_| restore["at_ms"].as_u64() == at_ms);
                if !matches!(state, Some("preparing" | "switching")) && gate::open(gate).is_ok() {
                    return self.report.send_modify(|it| it.is_restored = state == Some("done"));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn run(&self, words: &[&str]) -> CommandResult {
        let child = match commands::command(&self.node, words).spawn() {
            Ok(child) => child,
            Err(error) => return CommandResult::from_output(Err(error)),
        };
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        self.report.send_modify(|it| it.pid = pid);
        let mut output = pin!(child.wait_with_output());
        if let Some(output) = self.interrupted.run_until_cancelled(&mut output).await {
            return CommandResult::from_output(output);
        }
        process::send_signal(pid, Signal::SIGINT);
        CommandResult::from_output(output.await)
    }
}

/// Returns the first node that has a quorum, with its status.
pub(super) async fn find_node_with_quorum(nodes: &[Arc<NodeUnderTest>]) -> Option<(&NodeUnderTest, Value)> {
    for node in nodes {
        let status = commands::status(node).await;
        if status["cluster"]["majority"] == true {
            return Some((node, status));
        }
    }
    None
}

/// Returns whether the first node that has a quorum lists no operation.
async fn is_cluster_idle(nodes: &[Arc<NodeUnderTest>]) -> bool {
    find_node_with_quorum(nodes).await.is_some_and(|(_, status)| lists_no_operation(&status))
}

fn lists_no_operation(status: &Value) -> bool {
    commands::texts(&status["operations"], "kind").is_empty()
}

async fn find_backup_status(nodes: &[Arc<NodeUnderTest>]) -> Option<Value> {
    let (node, _) = find_node_with_quorum(nodes).await?;
    let status = commands::run(commands::command(node, &["backup", "status", "--json"]), SUSPEND_TIMEOUT).await.json();
    status["restorable"].is_array().then_some(status)
}

/// Sends SIGINT to the commands that are still running.
pub(super) fn interrupt(operations: &[OrderedOperation]) -> FaultEvidence {
    let count = operations.iter().filter(|it| it.is_running()).inspect(|it| it.interrupted.cancel()).count();
    FaultEvidence::Observed { observed: format!("{count} commands were running"), took_effect: count > 0 }
}

/// Waits until the commands of `operations` have exited.
pub(super) async fn await_commands(operations: &[OrderedOperation]) -> FaultEvidence {
    let running = || operations.iter().filter(|it| it.is_running()).count();
    let deadline = Instant::now() + AWAIT_TIMEOUT;
    while running() > 0 && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    FaultEvidence::Observed {
        observed: format!("{} commands are still running", running()),
        took_effect: running() == 0,
    }
}

/// Destroys the node `name` with all its data, and joins an empty machine in its place.
pub(super) async fn replace(testbed: &mut Testbed, name: &str) -> anyhow::Result<FaultEvidence> {
    // In a degraded cluster, the node may hold the only copy of a commit. A rotation would void the join token.
    wait_until_healthy(&testbed.supervisors, REPLACE_TIMEOUT).await?;
    let deadline = Instant::now() + REPLACE_TIMEOUT;
    while !is_cluster_idle(&testbed.nodes).await && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    let member = Arc::clone(&inject::reachable_member(testbed, name)?.node);
    inject::measure_faults_before_step_ends_them(testbed, ScheduleStepKind::Remove, name)?;
    let supervisor = testbed.supervisor(name)?;
    let node = Arc::clone(&supervisor.node);
    supervisor.disable_restarts();
    faults::kill(inject::find_host(testbed, name)?, &workloads::client_pids(testbed))?;
    let token = request_replacement(&member, name).await.inspect_err(|_| supervisor.enable_restarts())?;
    for dir in [&node.data_dir, &Path::new(HOST_ROOT_DIR).join("root")] {
        optional::found(fs::remove_dir_all(node.local_path(dir)))
            .with_context(|| format!("remove {}", dir.display()))?;
    }
    for entry in optional::read_dir(node.local_path(&files::path_on_host()))? {
        let path = entry.path();
        if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) }.context("empty the replica")?;
    }
    let token_file = testbed.dir.join(format!("token-{name}"));
    write_for_node(&node, &token_file, &format!("{token}\n"))?;
    testbed.supervisors.retain(|supervisor| supervisor.node.name != name);
    let first_start = FirstStart::Join(member.peer_address(), token_file);
    testbed.supervisors.push(DaemonSupervisor::start(Arc::clone(&node), first_start));
    let deadline = Instant::now() + REPLACE_TIMEOUT;
    while !node.has_identity() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    let took_effect = node.has_identity();
    let observed = format!("the data was deleted, and the new node is {} member", if took_effect { "a" } else { "no" });
    Ok(FaultEvidence::Observed { observed, took_effect })
}

/// Runs `hasup nodes replace` until `member` has noticed the loss of `name`, and returns the join token.
async fn request_replacement(member: &NodeUnderTest, name: &str) -> anyhow::Result<String> {
    let deadline = Instant::now() + REPLACE_TIMEOUT;
    loop {
        match member.run_command(&["nodes", "replace", name], REPLACE_TIMEOUT).await {
            Ok(output) => return Ok(output["join_token"].as_str().context("no join token was printed")?.to_owned()),
            Err(error) if Instant::now() > deadline => bail!(error),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
