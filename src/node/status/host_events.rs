//! Detection of host events that no other component notices: frozen processes, a stalled disk, out-of-memory kills,
//! clock changes, lost contact with peers, and unclean exits.
//!
//! Each event is logged as soon as the node is able to, for [`why`](hasup_ha::why).

pub(crate) mod recent_log;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hasup_base::sys::clock::{boot_now, wall_now};
use hasup_base::sys::coalesced_sleep::{sleep_at_least, sleep_at_most};
use hasup_base::sys::fs::{remove_durably, write_durably};
use hasup_base::sys::tasks::Tasks;
use hasup_base::types::{BootId, BootTime, Generation, NodeId};
use hasup_ha::condition::NodeCondition;
use hasup_ha::why::{HostEventKind, ONE_WAY_PARTITION_MARKER};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::recent_log::record_recent_log;
use super::disk::MachineMonitor;
use crate::cluster::{Cluster, log_host_event, member_name};

/// The interval for sampling the host. A freeze longer than [`FREEZE_THRESHOLD`] shows as a late sample.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(256);
/// The interval for reading the number of out-of-memory kills, which costs the kernel far more than the other samples.
const OOM_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum pause of the process that is logged as a freeze. It is slightly less than a new cluster's shortest
/// lease, so that any freeze that may have cost the active role is recorded.
const FREEZE_THRESHOLD: Duration = Duration::from_millis(900);
/// The minimum time without heartbeats from a peer that is logged as lost contact. A restart of hasup takes less.
const LOST_CONTACT_THRESHOLD: Duration = Duration::from_secs(2);
/// The minimum jump of the wall clock that is logged. Routine corrections are smaller.
const CLOCK_JUMP_THRESHOLD: Duration = Duration::from_secs(2);
/// The duration above which a small write counts as a stalled disk, not just a slow one.
const DISK_STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// The time for which clocks must appear to differ before that is logged. An expired certificate looks the same to
/// peers until it is renewed.
const CLOCK_SKEW_REPORT_DELAY: Duration = Duration::from_secs(10);
/// The interval for writing the marker file that shows that hasup is running.
const ALIVE_MARKER_INTERVAL: Duration = Duration::from_secs(30);

/// When this process resumed after its last freeze, in nanoseconds of the boot-time clock.
static LAST_FREEZE_END: AtomicU64 = AtomicU64::new(0);

/// Spawns the tasks that keep the recent log and detect host events.
pub(crate) fn spawn_host_event_tasks(
    cluster: &Arc<Cluster>,
    machine: &Arc<MachineMonitor>,
    failure: Option<String>,
    tasks: &Tasks,
) {
    // Start this first, so that it captures the first event.
    tasks.spawn("recent log", record_recent_log(cluster));
    tasks.spawn("signs", monitor_host_events(Arc::clone(cluster), Arc::clone(machine)));
    let machine = Arc::clone(machine);
    tasks.spawn("starvation", async move { machine.starvation.run().await });
    tasks.spawn("alive", maintain_alive_marker(Arc::clone(cluster), failure));
}

/// One sample of the host's clocks and problems.
struct HostSample {
    at: BootTime,
    /// The wall clock minus the boot-time clock, in milliseconds.
    offset_ms: i64,
    generation: Generation,
    troubles: BTreeSet<NodeCondition>,
}

impl HostSample {
    fn capture(cluster: &Cluster, machine: &MachineMonitor) -> Self {
        let at = boot_now();
        let ms = |span: Duration| i64::try_from(span.as_millis()).unwrap_or(i64::MAX);
        Self {
            at,
            offset_ms: ms(wall_now()) - ms(at.since(BootTime(0))),
            generation: cluster.current_generation(),
            troubles: machine.machine_conditions(),
        }
    }
}

/// Returns the number of processes that the kernel's OOM killer has killed since boot.
fn oom_kill_count() -> u64 {
    let text = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok()).unwrap_or(0)
}

/// The number of consecutive samples, from the start of a loss of contact, in which the peer's datagrams must still
/// arrive for the loss to count as one-way.
const ONE_WAY_MIN_SAMPLES: u32 = 3;

/// Tracks the peers with which this node has currently lost contact.
#[derive(Debug, Default)]
struct LostContactTracker {
    /// For each such peer: when contact was lost, under which generation, and in how many samples its datagrams still
    /// arrived (`None` if they did not from the start).
    since: BTreeMap<NodeId, (BootTime, Generation, Option<u32>)>,
    /// The generation under which each peer was last reachable. Another node may be active before a loss of contact is
    /// long enough to be logged.
    heard_under: BTreeMap<NodeId, Generation>,
}

/// A loss of contact that has just ended: the peers, the longest duration, the earliest generation, and whether it was
/// one-way.
type EndedContactLoss = (Vec<NodeId>, Duration, Generation, bool);

impl LostContactTracker {
    /// Updates the tracker and returns the losses of contact that have just ended. `heard` gives for each peer the time
    /// of the last two-way contact and of its last datagram.
    fn update(
        &mut self,
        now: BootTime,
        generation: Generation,
        heard: &BTreeMap<NodeId, (BootTime, BootTime)>,
    ) -> Option<EndedContactLoss> {
        let mut ended: Option<EndedContactLoss> = None;
        for (node, (proved_at, arrived_at)) in heard {
            if now.since(*proved_at) <= LOST_CONTACT_THRESHOLD / 4 {
                self.heard_under.insert(*node, generation);
            }
            if now.since(*proved_at) > LOST_CONTACT_THRESHOLD {
                let under = self.heard_under.get(node).copied().unwrap_or(generation);
                let silence = self.since.entry(*node).or_insert((*proved_at, under, Some(0)));
                // A datagram from just before a partition, or from its end, does not indicate a one-way loss.
                let arrives = arrived_at.since(*proved_at) > LOST_CONTACT_THRESHOLD / 2
                    && now.since(*arrived_at) < LOST_CONTACT_THRESHOLD / 2;
                silence.2 = silence.2.filter(|looks| arrives || *looks >= ONE_WAY_MIN_SAMPLES).map(|looks| looks + 1);
            } else if let Some((since, generation, looks)) = self.since.remove(node) {
                let arrives = looks >= Some(ONE_WAY_MIN_SAMPLES);
                let lasted = proved_at.since(since);
                let (nodes, longest, first, is_one_way) =
                    ended.get_or_insert((Vec::new(), lasted, generation, arrives));
                nodes.push(*node);
                (*longest, *first) = (lasted.max(*longest), generation.min(*first));
                *is_one_way |= arrives;
            }
        }
        self.since.retain(|node, _| heard.contains_key(node));
        ended
    }
}

/// Periodically samples the host and logs the events that it finds. Runs until the node stops.
async fn monitor_host_events(cluster: Arc<Cluster>, machine: Arc<MachineMonitor>) {
    let mut last = HostSample::capture(&cluster, &machine);
    let mut oom_kills = oom_kill_count();
    let mut oom_sampled_at = last.at;
    let (mut silence, mut differ_since) = (LostContactTracker::default(), None);
    loop {
        sleep_at_most(SAMPLE_INTERVAL).await;
        let mut now = HostSample::capture(&cluster, &machine);
        if !now.troubles.contains(&NodeCondition::ClocksDiffer) {
            differ_since = None;
        } else if now.at.since(*differ_since.get_or_insert(now.at)) < CLOCK_SKEW_REPORT_DELAY {
            now.troubles.remove(&NodeCondition::ClocksDiffer);
        }
        // An event seen now began under the generation of the previous sample.
        let (generation, took) = (last.generation, now.at.since(last.at));
        if took >= FREEZE_THRESHOLD {
            LAST_FREEZE_END.store(now.at.0, Ordering::Relaxed);
            log_host_event(
                HostEventKind::StoodStill,
                generation,
                &format!(
                    "none of hasup's processes ran for {:.1} s: they were frozen (SIGSTOP, a snapshot, a suspended machine), or the \
                     machine had no time for them",
                    took.as_secs_f64()
                ),
            );
            // No heartbeat could be received during the freeze.
            silence = LostContactTracker::default();
            sleep(LOST_CONTACT_THRESHOLD / 2).await;
            last = HostSample::capture(&cluster, &machine);
            continue;
        }
        let moved_ms = now.offset_ms - last.offset_ms;
        if moved_ms.unsigned_abs() > u64::try_from(CLOCK_JUMP_THRESHOLD.as_millis()).unwrap_or(0) {
            let way = if moved_ms > 0 { "ahead" } else { "back" };
            log_host_event(
                HostEventKind::ClockSet,
                generation,
                &format!("the wall clock was set {} s {way}", (moved_ms.unsigned_abs() + 500) / 1000),
            );
        }
        // A kill may be the cause of a new generation, so it is logged under the one that it has ended.
        if now.generation != generation || now.at.since(oom_sampled_at) >= OOM_SAMPLE_INTERVAL {
            let before = std::mem::replace(&mut oom_kills, oom_kill_count());
            oom_sampled_at = now.at;
            if oom_kills > before {
                log_host_event(HostEventKind::OutOfMemory, generation, &out_of_memory_message(oom_kills - before));
            }
        }
        for trouble in now.troubles.difference(&last.troubles) {
            let sign = match trouble {
                NodeCondition::SettingsRefused => HostEventKind::SettingsRefused,
                NodeCondition::PostgresShut => HostEventKind::NotAccepting,
                other if other.is_critical() => HostEventKind::Trouble,
                _ => continue,
            };
            log_host_event(sign, generation, &trouble.describe(cluster.local_node.name.as_str()));
        }
        let pulses = cluster.heartbeats.view();
        let arrived = |node: &NodeId| pulses.arrived.get(node).copied().unwrap_or_default();
        let heard = pulses.peers.iter().map(|(node, peer)| (*node, (peer.proved_at, arrived(node)))).collect();
        if let Some((nodes, lasted, generation, is_one_way)) = silence.update(now.at, generation, &heard) {
            let state = cluster.store.state();
            let names: Vec<String> = nodes.iter().map(|node| member_name(*node, &state)).collect();
            let how = if is_one_way {
                format!(", {ONE_WAY_PARTITION_MARKER}: what they sent arrived here")
            } else {
                String::new()
            };
            let text = format!("no contact with {} for {:.1} s{how}", names.join(" and "), lasted.as_secs_f64());
            let sign = HostEventKind::NoContact.as_str();
            tracing::info!(sign, generation = %generation, peers = names.join(","), one_way = is_one_way, "{text}");
        }
        last = now;
    }
}

fn out_of_memory_message(killed: u64) -> String {
    let processes = if killed == 1 { "a process" } else { "processes" };
    format!("memory ran out on this machine, and the kernel killed {processes}")
}

/// The contents of `alive.json`, a marker that a clean shutdown removes. If it exists at startup, the previous daemon
/// exited uncleanly.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AliveMarker {
    boot: BootId,
    /// The time at which the marker file was last written, in Unix milliseconds.
    at_ms: u64,
    killed_for_memory: u64,
}

fn alive_path(data_dir: &Path) -> PathBuf {
    data_dir.join("alive.json")
}

/// Logs how the previous daemon exited and what kept it from starting (`failure`). Then periodically rewrites the
/// marker file until the node stops.
async fn maintain_alive_marker(cluster: Arc<Cluster>, failure: Option<String>) {
    let path = alive_path(&cluster.local_node.data_dir);
    let (read, generation) = (path.clone(), cluster.persistent_state.get().acknowledged);
    let before = tokio::task::spawn_blocking(move || std::fs::read(read).ok()).await.ok().flatten();
    let before = before.map(|bytes| serde_json::from_slice::<AliveMarker>(&bytes).ok());
    let boot = cluster.local_node.start.boot;
    match (before, failure.as_deref().map(strip_advice)) {
        (Some(before), failure) => log_unclean_exit(before.as_ref(), boot, generation, failure),
        (None, Some(failure)) => {
            log_host_event(
                HostEventKind::Failed,
                generation,
                &format!("hasup had ended here with an error, or could not start: {failure}"),
            );
        }
        (None, None) => {}
    }
    while !cluster.is_shutting_down() {
        let alive = AliveMarker {
            boot,
            at_ms: hasup_api::status::duration_millis(wall_now()),
            killed_for_memory: oom_kill_count(),
        };
        let path = path.clone();
        let write = move || write_durably(&path, &serde_json::to_vec(&alive).unwrap_or_default(), 0o600);
        // A disk that accepts no writes is reported elsewhere.
        let _ = tokio::task::spawn_blocking(write).await;
        sleep_at_least(ALIVE_MARKER_INTERVAL).await;
    }
}

/// Returns an error message on one line, without its advice to the operator.
fn strip_advice(failure: &str) -> String {
    let told = failure.split_whitespace().collect::<Vec<_>>().join(" ");
    let advice = ["Nothing was", "The node did not start"].into_iter().filter_map(|words| told.find(words)).min();
    told[..advice.unwrap_or(told.len())].trim_end_matches(['.', ' ']).to_owned()
}

fn log_unclean_exit(before: Option<&AliveMarker>, boot: BootId, generation: Generation, failure: Option<String>) {
    let last =
        before.map(|before| format!(" It still ran at {}.", hasup_api::status::format_unix_time(before.at_ms / 1000)));
    let failed = failure.map(|failure| format!(" It could not start again at first: {failure}"));
    let last = [last, failed].into_iter().flatten().collect::<String>();
    let is_same_boot = before.is_some_and(|before| before.boot == boot);
    let killed = before.filter(|_| is_same_boot).map_or(0, |it| oom_kill_count().saturating_sub(it.killed_for_memory));
    if killed > 0 {
        log_host_event(HostEventKind::OutOfMemory, generation, &out_of_memory_message(killed));
    }
    if is_same_boot {
        log_host_event(
            HostEventKind::Killed,
            generation,
            &format!("hasup had exited here without a clean shutdown: it was killed, or has crashed.{last}"),
        );
    } else {
        let text =
            format!("this machine went down without a clean shutdown of hasup: it lost power, or was reset.{last}");
        log_host_event(HostEventKind::PowerLost, generation, &text);
    }
}

/// Removes the marker file to record a clean shutdown. Waits for the disk.
pub(crate) async fn remove_alive_marker(cluster: &Cluster) {
    let path = alive_path(&cluster.local_node.data_dir);
    if !matches!(tokio::task::spawn_blocking(move || remove_durably(&path)).await, Ok(Ok(_))) {
        tracing::debug!("could not record the clean shutdown of hasup");
    }
}

/// Logs a stalled disk if a small write that started at `began` under `generation` took too long, unless the whole
/// process was frozen.
pub(crate) async fn log_if_disk_stalled(began: BootTime, generation: Generation) {
    let took = boot_now().since(began);
    if took < DISK_STALL_THRESHOLD {
        return;
    }
    // The sample that detects a freeze may come slightly later.
    sleep(SAMPLE_INTERVAL * 2).await;
    if LAST_FREEZE_END.load(Ordering::Relaxed) < began.0 {
        log_host_event(
            HostEventKind::DiskStalled,
            generation,
            &format!("the disk finished no write for {:.1} s", took.as_secs_f64()),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_shortened_to_its_cause() {
        let told = "the configuration has 1 problem:\n  node.toml:1: x = 7 is not a setting: remove it\nNothing was started. Correct it";
        assert_eq!(
            strip_advice(told),
            "the configuration has 1 problem: node.toml:1: x = 7 is not a setting: remove it"
        );
        assert_eq!(
            strip_advice("the log is missing. The node did not start. Nothing was changed"),
            "the log is missing"
        );
        assert_eq!(strip_advice("no room"), "no room");
    }

    #[test]
    fn lost_contact_is_reported_with_its_direction_once_it_ends() {
        let at = |second: u64| BootTime::from_millis(second * 1000);
        let mut silence = LostContactTracker::default();
        let mut look = |second: u64, generation: u64, heard: [(u64, u64); 2]| {
            let of = |node: u64, (proved, arrived): (u64, u64)| (NodeId(node), (at(proved), at(arrived)));
            silence.update(at(second), Generation(generation), &[of(2, heard[0]), of(3, heard[1])].into())
        };
        assert_eq!(look(10, 5, [(10, 10), (10, 10)]), None);
        assert_eq!(look(13, 5, [(10, 10), (10, 13)]), None);
        assert_eq!(look(14, 6, [(10, 10), (10, 14)]), None, "it lasts, and another node is active by now");
        assert_eq!(look(17, 6, [(10, 17), (10, 17)]), None, "it ends for the first one");
        let both = look(18, 6, [(18, 18), (10, 18)]);
        assert_eq!(both, Some((vec![NodeId(2)], Duration::from_secs(8), Generation(5), false)));
        let one_way = look(20, 6, [(20, 20), (20, 20)]);
        assert_eq!(one_way, Some((vec![NodeId(3)], Duration::from_secs(10), Generation(5), true)));
        assert_eq!(look(21, 6, [(21, 21), (20, 20)]), None);
    }
}
