//! The deterministic simulator: nodes run hasup's real failover logic under a seeded scheduler, against models of
//! everything else.
//!
//! `HASUP_SIM_SEEDS=n` sets the number of schedules to run. `HASUP_SIM_SEED=n` runs one and prints its trace.
//!
//! A module imports only modules that precede it in this table. `ORDER` holds the same list for the test that enforces
//! this.
//!
//! | Modules | Contents |
//! |---|---|
//! | `rng`, `clock`, `disk`, `network`, `wal`, `postgres`, `root`, `operation_state`, `raft` | the models, one for each component |
//! | `faults`, `pair`, `event`, `attacker`, `node` | faults, the state of two sites, events, a heartbeat forger, and a machine with its processes |
//! | `world` | the whole simulated cluster, and virtual time |
//! | `invariants`, `handlers` | the invariant checks, and the event handlers |
//! | `parallel`, `hosts`, `generate`, `run`, `schedule_file`, `translate`, `shrink` | generating, running, reading, printing and shrinking schedules |
//! | `real_raft`, `schedules`, `mild_faults`, `non_members`, `no_database`, `formation`, `operations`, `major_upgrades`, `placement`, `regressions`, `sites`, `mutations` | tests, including those of the real Raft implementation |

#![cfg(test)]

mod attacker;
mod clock;
mod disk;
mod event;
mod faults;
mod formation;
mod generate;
mod handlers;
mod hosts;
mod invariants;
mod lost_standbys;
mod major_upgrades;
mod mild_faults;
mod mutations;
mod network;
mod no_database;
mod node;
mod non_members;
mod obstacles;
mod operation_state;
mod operations;
mod pair;
mod parallel;
mod placement;
mod postgres;
mod raft;
mod real_raft;
mod regressions;
mod replicas;
mod rng;
mod root;
mod run;
mod schedule_file;
mod schedules;
mod shrink;
mod sites;
mod translate;
mod wal;
mod world;
mod zones;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use hasup_base::mutation::Mutations;

use crate::run::BatchReport;
use crate::shrink::{SHRINK_RUN_BUDGET, shrink};

/// The simulator's modules in dependency order: each may import only those before it.
const ORDER: [&str; 40] = [
    "rng",
    "clock",
    "disk",
    "network",
    "wal",
    "postgres",
    "root",
    "operation_state",
    "raft",
    "faults",
    "pair",
    "event",
    "attacker",
    "node",
    "world",
    "invariants",
    "handlers",
    "parallel",
    "hosts",
    "generate",
    "run",
    "schedule_file",
    "translate",
    "shrink",
    "real_raft",
    "schedules",
    "mild_faults",
    "non_members",
    "no_database",
    "formation",
    "operations",
    "major_upgrades",
    "lost_standbys",
    "zones",
    "obstacles",
    "placement",
    "regressions",
    "replicas",
    "sites",
    "mutations",
];

/// The number of random schedules to run if `HASUP_SIM_SEEDS` is not set.
const DEFAULT_SEED_COUNT: u64 = 1_500;

/// Panics if any run in `report` failed, after printing the end of the first failure's trace and how to replay it.
fn assert_no_failures(report: &BatchReport) {
    let Some(first) = report.failures.first() else { return };
    let replay = run::run_seed(first.seed, Mutations::default(), true);
    let from = replay.trace.len().saturating_sub(60);
    println!("the end of seed {}:\n{}", first.seed, replay.trace[from..].join("\n"));
    if let Some(shrunk) = shrink(first.seed, Mutations::default(), SHRINK_RUN_BUDGET) {
        println!("{shrunk}");
    }
    panic!(
        "{} of {} schedules broke a rule; replay: HASUP_SIM_SEED={} scripts/cargo --simulator test \
         every_invariant -- --nocapture",
        report.failures.len(),
        report.seeds,
        first.seed
    );
}

#[test]
fn every_invariant_holds_in_every_schedule() {
    let only = std::env::var("HASUP_SIM_SEED").ok().and_then(|seed| seed.parse().ok());
    if let Some(seed) = only {
        let outcome = run::run_seed(seed, Mutations::default(), true);
        println!("{}", outcome.trace.join("\n"));
        println!("{}", outcome.summary());
        assert!(outcome.violation.is_none(), "{:?}", outcome.violation);
        return;
    }
    let seeds =
        std::env::var("HASUP_SIM_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(DEFAULT_SEED_COUNT);
    let first = std::env::var("HASUP_SIM_FIRST").ok().and_then(|first| first.parse().ok()).unwrap_or(0);
    let report = run::run_seeds(first..first + seeds, Mutations::default());
    println!("{report}");
    assert_no_failures(&report);
}

#[test]
fn same_seed_gives_an_identical_run() {
    for seed in [3, 17, 40] {
        let (first, second) =
            (run::run_seed(seed, Mutations::default(), true), run::run_seed(seed, Mutations::default(), true));
        assert_eq!(first.fingerprint, second.fingerprint);
        assert_eq!(first.trace, second.trace);
        let silent = run::run_seed(seed, Mutations::default(), false);
        assert_eq!(first.fingerprint, silent.fingerprint, "tracing changes nothing");
    }
}

#[test]
fn modules_import_only_earlier_modules() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let place = |module: &str| ORDER.iter().position(|known| *known == module);
    let is_source = |path: &PathBuf| path.extension().is_some_and(|end| end == "rs");
    let list = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let (mut found, mut offences) = (BTreeSet::new(), Vec::new());
    for path in list(folder).filter(|path| !path.ends_with("main.rs")) {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let files: Vec<PathBuf> = if path.is_dir() { list(&path).collect() } else { vec![path] };
        for file in files.iter().filter(|file| is_source(file)) {
            found.insert(name.clone());
            let text = fs::read_to_string(file).unwrap();
            for import in text.split("crate::").skip(1) {
                let import = import.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap();
                if import != name && place(import) >= place(&name) {
                    offences.push(format!("{} imports {import}", file.display()));
                }
            }
        }
    }
    assert_eq!(found, ORDER.iter().map(ToString::to_string).collect(), "ORDER lists every module");
    assert_eq!(offences, Vec::<String>::new());
}
