//! Tests the claims of `examples/cloudify-like`: injects faults into an application with services, an address and a
//! hook while clients use it.

use std::path::Path;
use std::process::{Command, Stdio};

use raft_tests::program::{hasup_binary, lock_timing_tests, namespace_skip_reason, postgres_skip_reason, skip};
use serde_json::Value;

#[test]
#[ignore = "full"]
fn the_example_of_a_manager_loses_nothing() {
    let name = "the_example_of_a_manager_loses_nothing";
    let lacks_balancer = || {
        let is_there = Path::new("/usr/sbin/haproxy").exists();
        (!is_there).then(|| "no program `haproxy`; apt-get install haproxy".to_owned())
    };
    if let Some(why) = postgres_skip_reason().or_else(namespace_skip_reason).or_else(lacks_balancer) {
        return skip(name, &why);
    }
    let _alone = lock_timing_tests();
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/cloudify-like/run");
    // The three faults are a freeze, a one-way partition and a full disk.
    let mut command = Command::new(example);
    command.args(["--faults", "3", "--json"]).env("HASUP", hasup_binary()).stdin(Stdio::null());
    let ended = command.output().unwrap();
    let last = String::from_utf8_lossy(&ended.stdout).lines().last().unwrap_or_default().to_owned();
    let told: Value = serde_json::from_str(&last).unwrap_or_default();
    assert!(ended.status.success(), "{last}\n{}", String::from_utf8_lossy(&ended.stderr));
    assert_eq!((&told["ok"], &told["faults"], &told["lost_rows"]), (&true.into(), &3.into(), &0.into()), "{last}");
    assert!(told["jobs"].as_u64() > Some(0) && told["double_active_ms"].as_f64() <= Some(50.0), "{last}");
}
