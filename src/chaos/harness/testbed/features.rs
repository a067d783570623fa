//! The part of a run that only schedules with features have: backups, the pool, notifications, access rules, operations
//! and snapshots.
//!
//! This file enables the features and dispatches their steps to `operations`, `snapshots` and `backups`. `observers`
//! watch the cluster meanwhile. `repairs` does what an operator would do after the faults, and `verdicts` runs the
//! checkers.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use hasup_base::types::BootTime;
use hasup_chaos_schedule::features::{Feature, FeatureStep, Operation};
use hasup_chaos_schedule::kinds::ScheduleStepKind;
use hasup_chaos_schedule::{AddressingMode, ChaosFault, Schedule, ScheduleStep};
use nix::unistd::User;
use tokio::process::Command;

use self::backups::BackupTarget;
use self::major_upgrade::UpgradeVersions;
use self::observers::Observers;
use self::operations::OrderedOperation;
use self::repairs::RepairOutcome;
use self::snapshots::Snapshots;
use super::cluster_setup::{ClientConnectionInfo, write_private};
use super::{Testbed, files, judge, workloads};
use crate::checkers::evidence::FaultEvidence;
use crate::clients::client::PostgresSessionConfig;
use crate::clients::dsn::SslMode;
use crate::clients::gate;
use crate::clients::writer::{PostgresConnectArgs, resolve_session_config_and_endpoints};
use crate::hosts::{HARNESS_IPV4, HARNESS_IPV6, VirtualNetwork};

mod backups;
mod commands;
mod major_upgrade;
mod observers;
mod operations;
mod repairs;
mod snapshots;
mod updates;
mod verdicts;

pub(super) use repairs::finish_repairs;
pub(super) use verdicts::{check_features, stop_observing};

/// Timeout for a command that enables a feature. The first backup takes longest.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The database from which the `reject` rule excludes the application's role.
const FORBIDDEN_DATABASE: &str = "postgres";
const POOL_PORT: u16 = 6434;
/// The table of the writers that use the pools. They cannot tell which node has written a row.
const POOL_TABLE: &str = "hasup_pooled";

/// The state of a run's features. It stays empty if the schedule uses none.
#[derive(Default)]
pub(super) struct FeatureRun {
    is_used: bool,
    enabled: BTreeSet<Feature>,
    /// The operations that the schedule orders.
    planned: Vec<Operation>,
    is_lenient: bool,
    /// The address at which the hosts reach the harness.
    harness_address: &'static str,
    target: Option<BackupTarget>,
    /// The gate of the database's clients, if the schedule has a restore or a roll-back.
    gate: Option<PathBuf>,
    /// The versions of PostgreSQL, if the schedule has a major upgrade.
    versions: Option<UpgradeVersions>,
    observers: Observers,
    operations: Vec<OrderedOperation>,
    snapshots: Snapshots,
    repairs: RepairOutcome,
}

impl FeatureRun {
    /// Prepares the hosts and the nodes' `settings` for the features of `schedule`. Call this before anything runs.
    pub(super) fn set_up(
        schedule: &Schedule,
        network: &VirtualNetwork,
        dir: &Path,
        user: &User,
        settings: &mut toml::Table,
    ) -> anyhow::Result<Self> {
        let ordered = |step: &ScheduleStep| match step.fault {
            ChaosFault::Feature(FeatureStep::Order(operation)) => Some(operation),
            _ => None,
        };
        let has_backups = schedule.features.contains(&Feature::Backups);
        let planned: Vec<Operation> = schedule.steps.iter().filter_map(ordered).collect();
        let gate = planned.iter().any(|it| it.suspends_clients()).then(|| dir.join("clients.gate"));
        gate.as_deref().map_or(Ok(()), gate::open).context("create the clients' gate")?;
        let has_upgrade = planned.iter().any(|it| it.is_major_upgrade());

        Ok(Self {
            is_used: schedule.uses_features(),
            enabled: schedule.features.clone(),
            planned,
            gate,
            versions: has_upgrade.then(|| UpgradeVersions::choose(settings)).transpose()?,
            is_lenient: schedule.lenient,
            harness_address: if schedule.addresses == AddressingMode::Ipv6 { HARNESS_IPV6 } else { HARNESS_IPV4 },
            target: has_backups.then(|| BackupTarget::create(network, dir, user)).transpose()?,
            ..Self::default()
        })
    }

    pub(super) fn gate(&self) -> Option<&Path> {
        self.gate.as_deref()
    }

    /// Returns the intervals in which an operation ran a second time, because a snapshot contained it.
    pub(super) fn resumed_operations(&self) -> impl Iterator<Item = (BootTime, BootTime)> {
        self.snapshots.resumed.iter().map(operations::ResumedOperations::interval)
    }

    fn is_in_progress(&self, is_meant: impl Fn(Operation) -> bool) -> bool {
        self.operations.iter().any(|it| is_meant(it.operation) && it.ended().is_none())
    }

    fn has(&self, feature: Feature) -> bool {
        self.enabled.contains(&feature)
    }

    /// Lifts a hang of the backup target for a step that kills or freezes processes or deletes an object, and returns
    /// whether it did. Unlike on an NFS share, a process that waits for the target cannot be killed or frozen.
    pub(super) fn lift_hang_for(&mut self, kind: ScheduleStepKind) -> anyhow::Result<bool> {
        use ScheduleStepKind::{Heal, Join, Order, Revert, Snapshot, TargetLose};
        let is_needed = matches!(kind, Heal | Snapshot | Revert | TargetLose)
            || kind.targets_node() && !matches!(kind, Order | Join);
        match &mut self.target {
            Some(target) if is_needed => Ok(target.disk.set_frozen(false)?),
            _ => Ok(false),
        }
    }

    /// Lets the backup target hang again after [`lift_hang_for`](Self::lift_hang_for).
    pub(super) fn resume_hang(&mut self) -> anyhow::Result<()> {
        Ok(self.target_mut()?.disk.set_frozen(true).map(drop)?)
    }

    fn target_mut(&mut self) -> anyhow::Result<&mut BackupTarget> {
        self.target.as_mut().context("the run has no backup target")
    }
}

/// Enables the schedule's features with the usual commands, and starts their clients and observers.
pub(super) async fn enable(testbed: &mut Testbed, tell: &(dyn Fn(&str) + Sync)) -> anyhow::Result<()> {
    if !testbed.features.is_used {
        return Ok(());
    }
    if testbed.features.planned.iter().any(|operation| operation.is_rotation()) {
        stop_verifying_the_ca(testbed)?;
    }
    if testbed.features.planned.contains(&Operation::RotateSecret) {
        testbed.features.observers.follow_api_token(&testbed.nodes, testbed.dir.join("api.token"));
    }
    let active = judge::active_node(testbed).await?;
    let node = testbed.supervisor(&active)?.node.clone();
    let run = async |words: &[&str]| {
        tell(&format!("{active}: hasup {}", words.join(" ")));
        node.run_command(words, ENABLE_TIMEOUT).await.map(drop)
    };
    if testbed.features.has(Feature::Notifications) {
        let url = testbed.features.observers.receive_notifications(testbed.features.harness_address).await?;
        run(&["notify", "add", "webhook", &url, "--format", "json", "--group", "1s"]).await?;
    }
    if testbed.features.has(Feature::Pool) {
        run(&["pool", "enable"]).await?;
    }
    if testbed.features.has(Feature::AccessRules) {
        let way_in = connection_info(testbed)?;
        let (access, targets) = (session_config(way_in, FORBIDDEN_DATABASE, None)?, way_in.targets.clone());
        let target = targets.iter().find(|target| target.name == active).context("the active node has no address")?;
        // A login that fails for another reason would prove nothing about the rule.
        access.connect(target).await.context("log in before the `reject` rule exists")?;
        if testbed.features.has(Feature::Pool) {
            let access = session_config(way_in, FORBIDDEN_DATABASE, Some(SslMode::Prefer))?;
            let login = observers::wait_for_pool_login(&access, &node).await;
            login.context("log in through the pool before the `reject` rule exists")?;
        }
        run(&["postgres", "access", "add", "host", FORBIDDEN_DATABASE, &way_in.user, "all", "reject"]).await?;
        testbed.features.observers.attempt_logins(&access, &targets);
    }
    if testbed.features.has(Feature::FileEdits) {
        ensure!(testbed.has_beacon, "`file-edits` needs mirrored files, and this machine cannot check them");
        observers::create_edited_files(&node)?;
        run(&["files", "wait", &files::path_on_host().display().to_string()]).await?;
        testbed.features.observers.edit_files(&testbed.nodes)?;
    }
    if testbed.features.has(Feature::Pool) {
        start_pool_writers(testbed)?;
        if testbed.features.has(Feature::AccessRules) {
            let way_in = connection_info(testbed)?;
            let access = session_config(way_in, FORBIDDEN_DATABASE, Some(SslMode::Prefer))?;
            testbed.features.observers.attempt_pool_logins(&access, &testbed.nodes);
        }
    }
    if testbed.features.has(Feature::Backups) {
        let target = backups::target_path();
        let mut words = vec!["backup", "enable", &target, "--wal-within", "10s"];
        // `hasup check` warns until the command has found root's key and printed the recovery key.
        let declared_dir = node.declared.as_deref().and_then(Path::parent).and_then(Path::to_str);
        words.extend(declared_dir.into_iter().flat_map(|dir| ["--declared-dir", dir]));
        run(&words).await?;
    }
    testbed.features.observers.sample_health(&testbed.nodes);
    Ok(())
}

pub(super) fn connection_info(testbed: &Testbed) -> anyhow::Result<&ClientConnectionInfo> {
    testbed.way_in.as_ref().context("the cluster has not formed")
}

/// Returns the settings with which the application's role connects to `database`.
pub(super) fn session_config(
    way_in: &ClientConnectionInfo,
    database: &str,
    sslmode: Option<SslMode>,
) -> anyhow::Result<PostgresSessionConfig> {
    let args = PostgresConnectArgs {
        targets: Vec::new(),
        dsn_file: Some(way_in.dsn_file.clone()),
        user: None,
        database: Some(database.to_owned()),
        password_file: Some(way_in.passfile.clone()),
        sslmode,
        ca: way_in.ca.clone(),
    };
    Ok(resolve_session_config_and_endpoints(&args)?.0)
}

/// Makes the clients accept any server certificate. They read their CA file only once, and a rotation outdates it.
fn stop_verifying_the_ca(testbed: &mut Testbed) -> anyhow::Result<()> {
    let way_in = testbed.way_in.as_mut().context("the cluster has not formed")?;
    let uri = way_in.uri.replace("=verify-full", "=require").replace("=verify-ca", "=require");
    write_private(&way_in.dsn_file, &uri)?;
    way_in.access = session_config(way_in, &way_in.database, None)?;
    Ok(())
}

/// Returns the name of the journal of the writer that uses a host's pool.
fn pool_journal_name(host: &str) -> String {
    format!("p-{host}.rows")
}

fn start_pool_writers(testbed: &mut Testbed) -> anyhow::Result<()> {
    let (way_in, program) = (connection_info(testbed)?, std::env::current_exe().context("find this program")?);
    let mut writers = Vec::new();
    for host in &testbed.network.hosts {
        let prefix = host.client_command_prefix();
        let mut command = Command::new(&prefix[0]);
        command.args(&prefix[1..]).arg(&program).args(["chaos", "writer", "--with-parent", "--sslmode", "prefer"]);
        command.args([
            "--id",
            &format!("p-{}", host.name),
            "--targets",
            &format!("{}=127.0.0.1:{POOL_PORT}", host.name),
        ]);
        command.args(["--table", POOL_TABLE, "--interval-ms", "100"]);
        command.arg("--dsn-file").arg(&way_in.dsn_file).arg("--password-file").arg(&way_in.passfile);
        command.arg("--journal").arg(testbed.dir.join(pool_journal_name(&host.name)));
        writers.push(workloads::spawn(testbed, command, Vec::new())?);
    }
    testbed.clients.extend(writers);
    Ok(())
}

/// Applies a feature step. `name` is its host, unless the step applies to the whole cluster.
pub(super) async fn apply_step(
    testbed: &mut Testbed,
    step: &ScheduleStep,
    feature_step: FeatureStep,
    name: &str,
) -> anyhow::Result<FaultEvidence> {
    match feature_step {
        FeatureStep::Order(operation) => operations::order(testbed, step, operation, name).await,
        FeatureStep::Interrupt => Ok(operations::interrupt(&testbed.features.operations)),
        FeatureStep::Await => Ok(operations::await_commands(&testbed.features.operations).await),
        FeatureStep::Replace => operations::replace(testbed, name).await,
        FeatureStep::Snapshot => snapshots::take(testbed).await,
        FeatureStep::Revert => snapshots::revert(testbed).await,
        FeatureStep::TargetHang => testbed.features.target_mut()?.hang(),
        FeatureStep::TargetFull => testbed.features.target_mut()?.fill(),
        FeatureStep::TargetLose(object) => testbed.features.target_mut()?.lose(object, step.at),
        FeatureStep::TargetRepair => testbed.features.target_mut()?.repair(),
    }
}

/// Returns why a step of a run with features would have no effect, beyond the reasons that apply to every run.
pub(super) fn no_effect_reason(testbed: &Testbed, fault: &ChaosFault, name: &str) -> Option<String> {
    let kind = fault.kind();
    let suspends_clients = matches!(fault, ChaosFault::Feature(FeatureStep::Order(it)) if it.suspends_clients());
    let is_followed = |it: Operation| it == Operation::Update || it == Operation::Restore || it.is_major_upgrade();
    let (features, is_member) = (&testbed.features, testbed.supervisor(name).is_ok());
    let is_ordered_here = matches!(kind, ScheduleStepKind::Order | ScheduleStepKind::Replace);
    let reasons = [
        (kind == ScheduleStepKind::Join && is_member, format!("{name} is still a member")),
        (kind.targets_node() && !is_member, format!("{name} is no member")),
        (
            is_ordered_here && (testbed.down.contains(name) || testbed.paused.contains(name)),
            format!("{name} is down or frozen"),
        ),
        (
            kind == ScheduleStepKind::Interrupt && !features.operations.iter().any(OrderedOperation::is_running),
            "no command is running".to_owned(),
        ),
        (kind == ScheduleStepKind::Snapshot && features.snapshots.is_open(), "there is a snapshot already".to_owned()),
        // A revert would resume the operation after the harness has stopped following it.
        (
            kind == ScheduleStepKind::Snapshot && features.is_in_progress(is_followed),
            "an update, a restore or a major upgrade is in progress".to_owned(),
        ),
        (
            suspends_clients && (features.snapshots.is_open() || features.is_in_progress(Operation::suspends_clients)),
            "the clients are suspended already".to_owned(),
        ),
        (kind == ScheduleStepKind::Revert && !features.snapshots.is_open(), "there is no snapshot".to_owned()),
    ];
    reasons.into_iter().find(|(applies, _)| features.is_used && *applies).map(|(_, reason)| reason)
}

/// Repairs the backup target, and keeps the current history if the machines were not put back to their snapshots.
pub(super) fn heal(testbed: &mut Testbed) -> anyhow::Result<()> {
    snapshots::discard(testbed)?;
    Ok(testbed.features.target.as_mut().map_or(Ok(()), |target| target.disk.repair())?)
}
