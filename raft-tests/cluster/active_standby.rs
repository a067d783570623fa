//! Tests the claims of `examples/active-standby` on a cluster without PostgreSQL. `active_standby_client.py` observes
//! the application from outside.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use hasup_chaos::capabilities::MachineCapabilities;
use hasup_chaos_schedule::kinds::MachineCapability;
use hasup_chaos_schedule::random::schedule_without_postgres;
use hasup_chaos_schedule::{Schedule, ScheduleStep};
use raft_tests::program::{hasup_binary, lock_timing_tests, namespace_skip_reason, skip};
use serde_json::Value;

use crate::no_postgres::{command_without_postgres, finish};
use crate::{RUN_TIMEOUT_SECONDS, is_ok_apart_from_timing, parse_schedule};

/// The example's virtual IP address in the network of the test hosts.
const ADDRESS: &str = "10.77.0.100";

/// With `split`, the client still reaches the isolated node, so it would see a service that kept running there. The
/// faults are far enough apart for HAProxy to find each active node on a busy machine.
const THREE_FAULTS: &str = "
    no-postgres
    option check_ttl_multiplier=0.5
    pace 10ms
    at 0s  switchover
    at 10s split active
    at 15s heal
    at 23s crash active
    end 31s";

/// Copies the example to `place`, with the paths and the address of the test hosts.
fn install(example: &Path, place: &Path) {
    fs::copy(example.join("notes.py"), place.join("notes.py")).unwrap();
    fs::copy(hasup_binary(), place.join("hasup")).unwrap();
    // `hasup root` refuses programs that other users can change.
    for path in [place.to_owned(), place.join("notes.py"), place.join("hasup")] {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }
    let declared = fs::read_to_string(example.join("declared.toml")).unwrap();
    let place_text = place.to_str().unwrap();
    let declared = declared.replace("/opt/notes", place_text).replace("/usr/bin", place_text);
    let declared = declared.replace("/var/lib/notes", "/run/disk/notes").replace("10.0.0.100", ADDRESS);
    fs::write(place.join("declared.toml"), declared).unwrap();
}

/// Runs `schedule` against the example and checks that nothing was lost. Returns the run's report, or `None` if the
/// test was skipped.
fn run_example(name: &str, schedule: &Schedule) -> Option<Value> {
    let lacks_program = || {
        let missing = ["/usr/sbin/haproxy", "/usr/bin/python3"].into_iter().find(|path| !Path::new(path).exists());
        missing.map(|path| format!("no program {path}; apt-get install haproxy python3"))
    };
    let lacks_capability = || {
        let needs = schedule.steps.iter().flat_map(|step| step.fault.kind().spec().needs);
        MachineCapabilities::detect().lacks(&needs.copied().collect::<Vec<MachineCapability>>()).map(str::to_owned)
    };
    if let Some(why) = namespace_skip_reason().or_else(lacks_program).or_else(lacks_capability) {
        skip(name, &why);
        return None;
    }
    let _alone = lock_timing_tests();
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let example = tests.join("../examples/active-standby");
    let place = tempfile::Builder::new().prefix("hasup-notes-").tempdir_in("/tmp").unwrap();
    install(&example, place.path());
    fs::write(place.path().join("faults.chaos"), schedule.to_string()).unwrap();
    let mut command = command_without_postgres(RUN_TIMEOUT_SECONDS);
    command.args(["chaos", "run", "--json", "--schedule"]).arg(place.path().join("faults.chaos"));
    command.arg("--declared").arg(place.path().join("declared.toml"));
    command.arg("--outside").arg(tests.join("cluster/active_standby_client.py"));
    command.env("NOTES_ADDRESS", ADDRESS).env("NOTES_HAPROXY_CONFIG", example.join("haproxy.cfg"));
    let report = finish(command);
    let outside = &report["outside"];
    assert!(outside["ok"] == true && outside["lost"] == 0 && outside["acknowledged"].as_u64() > Some(20), "{report}");
    assert!(is_ok_apart_from_timing(&report), "{report}");
    Some(report)
}

#[test]
#[ignore = "extended"]
fn example_loses_no_note_and_responds_on_one_node_at_a_time() {
    let name = "example_loses_no_note_and_responds_on_one_node_at_a_time";
    let Some(report) = run_example(name, &parse_schedule(THREE_FAULTS).unwrap()) else { return };
    let outside = &report["outside"];
    assert_eq!(outside["overlapping_responses"], 0, "{outside}");
    // Each fault moved the service, and every route followed it.
    for seen in [&outside["polled_generations"], &outside["generations"]["haproxy"], &outside["generations"]["address"]]
    {
        assert!(seen.as_u64() >= Some(4), "{outside}");
    }
}

#[test]
#[ignore = "full"]
fn example_survives_thirty_random_faults() {
    let name = "example_survives_thirty_random_faults";
    let is_fault = |step: &&ScheduleStep| !step.fault.kind().undoes_fault();
    let schedules =
        (60..).map(|seconds| schedule_without_postgres(1, Duration::from_secs(seconds), &["n1", "n2", "n3"]));
    let mut schedule = { schedules }.find(|schedule| schedule.steps.iter().filter(is_fault).count() >= 30).unwrap();
    schedule.use_default_lease();
    schedule.pace = Some(Duration::from_millis(25));
    let Some(report) = run_example(name, &schedule) else { return };
    assert_eq!(report["ok"], true, "{report}");
}
