//! Test of a store with a million keys whose Raft log outgrows it: proposals continue while a snapshot is written, and
//! a start takes seconds. It prints the time and memory used.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use hasup_base::codec::encode;
use hasup_base::sys::clock::boot_now;
use hasup_base::types::NodeId;
use hasup_store::raft::types::{LogId, SnapshotMeta, StoredMembership};
use hasup_store::raft::{Consensus, RaftRpc, RaftTiming, RaftTransport, RaftTransportError};
use hasup_store::tables::{Command, KvCommand, Proposal, ReplicatedState, snapshot};
use openraft::Membership;
use openraft::vote::leader_id_std::CommittedLeaderId;

const KEY_COUNT: u64 = 1_000_000;
/// The number of concurrent proposals.
const CONCURRENT_PROPOSALS: usize = 512;
const TIMEOUT: Duration = Duration::from_secs(120);
/// The number of log entries that a restart has to replay.
const REPLAYED_ENTRIES: u64 = 190_000;
/// The longest that one proposal may take. A busy disk alone can delay some for seconds.
const MAX_PROPOSAL_LATENCY: Duration = Duration::from_secs(10);

struct UnreachableTransport;

impl RaftTransport for UnreachableTransport {
    fn call(&self, target: NodeId, _: RaftRpc, _: Duration) -> BoxFuture<'_, Result<Vec<u8>, RaftTransportError>> {
        Box::pin(async move { Err(RaftTransportError::Unreachable { target, why: "there is nobody".to_owned() }) })
    }
}

fn put(number: u64) -> Proposal {
    let key = format!("service/{:03}/{:07}", number % 1000, number % KEY_COUNT).into_bytes();
    let value = number.to_le_bytes().repeat(8);
    let put = KvCommand::Put { key: key.into(), value: value.into(), flags: 0, expected: None };
    Proposal::new(u128::from(number) << 64 | 1, 1, Command::Kv(put))
}

/// Returns this process's peak resident memory since the previous call, in MiB.
fn take_peak_memory_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    // Reset the kernel's peak to the current usage.
    File::options().write(true).open("/proc/self/clear_refs").unwrap().write_all(b"5").unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
}

async fn open(folder: &std::path::Path) -> Consensus {
    let began = boot_now();
    let consensus =
        Consensus::open(folder, NodeId(1), RaftTiming::default(), Arc::new(UnreachableTransport)).await.unwrap();
    let opened = boot_now().since(began);
    let mut known = consensus.leadership();
    tokio::time::timeout(TIMEOUT, known.wait_for(|known| known.is_leader)).await.unwrap().unwrap();
    let index = consensus.read_index(TIMEOUT).await.unwrap();
    consensus.wait_applied(index, TIMEOUT).await.unwrap();
    let (known, all) = (known.borrow().clone(), boot_now().since(began));
    println!(
        "a start: {:.1} s to open, {:.1} s until it leads and has applied {} entries of {} MiB; {} MiB of memory at most",
        opened.as_secs_f64(),
        all.as_secs_f64(),
        known.last_log - known.snapshot,
        known.log_bytes >> 20,
        take_peak_memory_mib()
    );
    consensus
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full"]
async fn proposals_continue_while_a_large_store_is_compacted() {
    let folder = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let snapshots = folder.path().join("snapshots");
    std::fs::create_dir_all(&snapshots).unwrap();
    let mut state = ReplicatedState::new();
    for number in 1..=KEY_COUNT {
        state.apply(number, &put(number));
    }
    let last = LogId::new(CommittedLeaderId { term: 1 }, KEY_COUNT);
    let members = Membership::new_with_defaults(vec![[1].into()], []);
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), members) };
    let path = snapshots.join(format!("snapshot-{KEY_COUNT:020}-{:020}", 1));
    snapshot::write(&state, &encode(&meta), BufWriter::new(File::create(&path).unwrap())).unwrap();
    drop(state);
    println!("the snapshot has {} MiB", std::fs::metadata(&path).unwrap().len() >> 20);

    take_peak_memory_mib();
    let mut consensus = open(folder.path()).await;
    let mut number = KEY_COUNT;
    write(&consensus, &mut number, REPLAYED_ENTRIES).await;
    consensus.shutdown().await;
    drop(consensus);
    take_peak_memory_mib();
    consensus = open(folder.path()).await;
    while consensus.leadership().borrow().snapshot <= KEY_COUNT {
        assert!(number < 3 * KEY_COUNT, "no snapshot after {} entries", number - KEY_COUNT);
        write(&consensus, &mut number, 20_000).await;
    }
    consensus.shutdown().await;
    drop(consensus);
    open(folder.path()).await.shutdown().await;
}

/// Proposes `count` writes numbered from `number`, and asserts that none of them waits too long.
async fn write(consensus: &Consensus, number: &mut u64, count: u64) {
    let began = boot_now();
    let all = (*number..*number + count).map(|number| async move {
        let began = boot_now();
        consensus.propose(put(number), TIMEOUT).await.unwrap();
        boot_now().since(began)
    });
    let longest = stream::iter(all)
        .buffer_unordered(CONCURRENT_PROPOSALS)
        .fold(Duration::ZERO, async |one, other| one.max(other));
    let longest = longest.await;
    *number += count;
    let known = consensus.leadership().borrow().clone();
    println!(
        "{count} proposals in {:.1} s, the longest {:.0} ms; {} MiB in the log, the snapshot is of {}; {} MiB of memory at most",
        boot_now().since(began).as_secs_f64(),
        longest.as_secs_f64() * 1e3,
        known.log_bytes >> 20,
        known.snapshot,
        take_peak_memory_mib()
    );
    assert!(longest < MAX_PROPOSAL_LATENCY, "a proposal waited {longest:?}");
}
