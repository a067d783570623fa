//! Mutation tests of the simulator: each disables one protocol rule, and an invariant check must detect that.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hasup_base::mutation::{Mutation, Mutations};
use hasup_chaos_schedule::{ChaosFault, FaultTarget, ScheduleStep};

use crate::parallel::find_lowest_seed;
use crate::run::{RunOutcome, run_seed};
use crate::schedule_file;
use crate::shrink::{SHRINK_RUN_BUDGET, shrink, shrink_file};

/// The number of random schedules within which each mutation must be detected.
const MAX_SCHEDULES: u64 = 5_000;

/// The number of seeds with which a shrunk schedule file is run.
const SEEDS_PER_FILE: u64 = 200;

/// The mutations of the decision logic that random schedules detect against the simulator's models.
const DETECTED_BY_RANDOM_SCHEDULES: [Mutation; 33] = [
    Mutation::SkipLeaseWait,
    Mutation::AcknowledgeAfterBar,
    Mutation::LeaveReceiverOpen,
    Mutation::BarNotDurable,
    Mutation::StateBeforeBar,
    Mutation::UnderstateAfterRestart,
    Mutation::LeaseFromArrival,
    Mutation::CountReplayed,
    Mutation::CountForged,
    Mutation::ResignationNotDurable,
    Mutation::ResignationWithoutBars,
    Mutation::ResignationWithoutPositions,
    Mutation::VotesWithoutData,
    Mutation::RankLsnBeforeTimeline,
    Mutation::TimelinesCollide,
    Mutation::RebuildingAnswers,
    Mutation::FetchFromUnbarred,
    Mutation::StateBeforeFetched,
    Mutation::IgnoreObstacles,
    Mutation::PromoteWithoutLease,
    Mutation::AskWhileFenced,
    Mutation::DropOldCommitSet,
    Mutation::NamesBeforeRecord,
    Mutation::OpenTooEarly,
    Mutation::SingleVoterSet,
    Mutation::AcceptStale,
    Mutation::ServeLeftBehind,
    Mutation::WriteBeyondLimit,
    Mutation::ForgetWritingAlone,
    Mutation::WriteOnWithMajority,
    Mutation::StateWhileAlone,
    Mutation::LetLogOut,
    Mutation::KeepNothingAside,
];

/// The mutations that need so specific a sequence of events that random schedules rarely detect them. Each has a
/// dedicated schedule file.
const DETECTED_BY_SCHEDULE_FILES: [Mutation; 4] = [
    Mutation::StreamWithoutSlot,
    Mutation::BeginWithoutAsking,
    Mutation::TellNobodyOfLife,
    Mutation::WriteOnOthersTimeline,
];

/// The mutations of Raft itself. The models abstract Raft away, so only schedules that run the real implementation
/// detect them.
const DETECTED_WITH_REAL_RAFT: [Mutation; 2] = [Mutation::GrantPreVotesBlindly, Mutation::VoteWithoutSync];

/// Returns the outcome of the lowest seed in `0..within` that detects `mutation`, searching on all cores.
fn first_detecting_outcome(mutation: Mutation, within: u64) -> Option<RunOutcome> {
    let shown = |seed| {
        Some(run_seed(seed, Mutations::with_mutation(mutation), false)).filter(|outcome| outcome.violation.is_some())
    };
    find_lowest_seed(within, shown).map(|(_, outcome)| outcome)
}

/// Full test runs search random schedules for each mutation. Other runs only replay the schedule files that were found
/// this way.
#[test]
#[ignore = "full"]
fn random_schedules_detect_every_mutation() {
    let began = Instant::now();
    let mut missed = Vec::new();
    println!("{:<28} {:>5}  {:<4} what happened", "rule left out", "seed", "rule");
    for mutation in DETECTED_BY_RANDOM_SCHEDULES {
        match first_detecting_outcome(mutation, MAX_SCHEDULES)
            .and_then(|outcome| Some((outcome.seed, outcome.violation?)))
        {
            Some((seed, violation)) => {
                println!("{:<28} {seed:>5}  {:<4} {}", mutation.to_string(), violation.rule, violation.what);
            }
            None => {
                println!("{:<28} {:>5}  {:<4} not detected", mutation.to_string(), "-", "-");
                missed.push(mutation);
            }
        }
    }
    for mutation in DETECTED_WITH_REAL_RAFT {
        match crate::real_raft::first_detecting_seed(mutation, MAX_SCHEDULES) {
            Some((seed, broken)) => {
                println!("{:<28} {seed:>5}  {:<4} {}", mutation.to_string(), broken.rule, broken.what);
            }
            None => {
                println!("{:<28} {:>5}  {:<4} not detected", mutation.to_string(), "-", "-");
                missed.push(mutation);
            }
        }
    }
    println!("in {:.1} s", began.elapsed().as_secs_f64());
    assert!(missed.is_empty(), "not detected within {MAX_SCHEDULES} schedules: {missed:?}");
}

/// Returns each mutation that has a shrunk schedule file in `mutations/`, with the path of that file.
fn shrunk_schedule_files() -> Vec<(Mutation, PathBuf)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutations");
    let file = |mutation: &Mutation| (*mutation, folder.join(format!("{mutation}.chaos")));
    let drawn = DETECTED_BY_RANDOM_SCHEDULES.iter().map(file).filter(|(_, path)| path.exists());
    drawn.chain(DETECTED_BY_SCHEDULE_FILES.iter().map(file)).collect()
}

#[test]
#[ignore = "full"]
fn short_schedules_fail_only_with_their_mutation() {
    let files = shrunk_schedule_files();
    assert!(!files.is_empty(), "there are none");
    for (mutation, path) in files {
        let file = schedule_file::read(&path);
        assert!(file.steps.len() <= 6, "{mutation}: {} steps", file.steps.len());
        let Some(broken) =
            schedule_file::first_failing_outcome(&file, SEEDS_PER_FILE, Mutations::with_mutation(mutation))
        else {
            panic!("{} holds without its rule", path.display());
        };
        println!("{:<28} {:>5}  {:?}", mutation.to_string(), broken.seed, broken.violation);
        // The sooner the mutation fails, the fewer runs without it are needed to show that the mutation is the cause.
        let with = schedule_file::first_failing_outcome(
            &file,
            SEEDS_PER_FILE.min(50 + 10 * broken.seed),
            Mutations::default(),
        );
        assert_eq!(with.map(|outcome| (outcome.seed, outcome.violation)), None, "{} with all rules", path.display());
    }
}

#[test]
fn padded_failing_schedule_is_shrunk_again() {
    let (mutation, path) = shrunk_schedule_files().into_iter().next().expect("there is one");
    let small = schedule_file::read(&path);
    let mut padded = small.clone();
    for at in [0, 1] {
        let more = ScheduleStep {
            at: padded.end + Duration::from_secs(at),
            fault: ChaosFault::Switchover,
            target: FaultTarget::Active,
        };
        padded.steps.push(more);
    }
    padded.end += Duration::from_secs(5);
    let rules = || Mutations::with_mutation(mutation);
    let broken =
        schedule_file::first_failing_outcome(&padded, SEEDS_PER_FILE, rules()).expect("more steps change nothing");
    let rule = broken.violation.expect("it is broken").rule;
    let (made, seed) = shrink_file(&padded, broken.seed, rule, rules());
    assert!(made.steps.len() <= small.steps.len(), "{} has as many steps as this:\n{made}", path.display());
    let again = schedule_file::play(seed, &made, rules(), false).violation.map(|violation| violation.rule);
    assert_eq!(again, Some(rule), "{made}");
}

/// Prints the smallest failing schedule for each mutation, in the language of schedule files. This is the source of the
/// files in `sim/mutations`.
#[test]
#[ignore = "full"]
fn failing_schedule_of_each_mutation_can_be_shrunk() {
    for mutation in DETECTED_BY_RANDOM_SCHEDULES {
        let seed = first_detecting_outcome(mutation, MAX_SCHEDULES).map(|outcome| outcome.seed);
        let shrunk = seed.and_then(|seed| shrink(seed, Mutations::with_mutation(mutation), SHRINK_RUN_BUDGET));
        let shrunk = shrunk.unwrap_or_else(|| panic!("{mutation} is not detected"));
        println!("\n# {mutation}\n{shrunk}");
    }
}
