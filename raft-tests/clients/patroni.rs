//! Tests Patroni with hasup in place of Consul.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hasup_chaos::process::{find_processes_using_directory, scan, send_signal};
use nix::sys::signal::Signal;
use raft_tests::dev_agent::DevAgent;
use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip, tool_bin_dir};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::agent::{KillOnDrop, assert_succeeds, free_port, poll_until, poll_until_timeout};
use crate::node::{TOLERANT_LEASE, is_healthy_cluster, start_cluster};

/// Timeout for Patroni to form a cluster or complete a failover, generous enough for a busy machine.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(180);

const MEMBER_NAMES: [&str; 3] = ["p1", "p2", "p3"];

/// A PostgreSQL server and the Patroni process that manages it.
struct PatroniMember {
    name: &'static str,
    folder: PathBuf,
    /// The ports of PostgreSQL and of Patroni's REST API.
    ports: [u16; 2],
    patroni: Option<KillOnDrop>,
}

/// A Patroni cluster of three members on 127.0.0.1.
struct PatroniCluster {
    python: PathBuf,
    members: [PatroniMember; 3],
    folder: TempDir,
}

impl PatroniCluster {
    /// Starts three members, each with its own Consul API address from `consul`. `times` holds Patroni's timing
    /// settings.
    fn start(python: &Path, consul: [String; 3], times: &Value) -> Self {
        let folder = tempfile::Builder::new().prefix("patroni-").tempdir_in("/tmp").unwrap();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
        let members = MEMBER_NAMES.map(|name| {
            let (folder, ports) = (folder.path().join(name), [free_port(), free_port()]);
            PatroniMember { name, folder, ports, patroni: None }
        });
        let mut cluster = Self { python: python.to_owned(), members, folder };
        for (index, consul) in consul.iter().enumerate() {
            let member = &cluster.members[index];
            fs::create_dir(&member.folder).unwrap();
            assert!(Command::new("chown").arg("postgres:").arg(&member.folder).status().unwrap().success());
            fs::write(member.config_path(), member.config(consul, times).to_string()).unwrap();
            cluster.start_member(index);
        }
        cluster
    }

    /// Starts the Patroni process of one member.
    fn start_member(&mut self, index: usize) {
        let member = &mut self.members[index];
        let log = File::options().create(true).append(true).open(member.folder.join("log")).unwrap();
        // PostgreSQL refuses to run as root, and its user may lack access to the Python installation.
        let mut command = Command::new("setpriv");
        command.args(["--reuid", "postgres", "--regid", "postgres", "--init-groups"]);
        command.args(["--inh-caps", "+dac_read_search", "--ambient-caps", "+dac_read_search", "--"]);
        command.arg(&self.python).args(["-m", "patroni"]).arg(member.config_path()).current_dir(&member.folder);
        command
            .env("LC_ALL", "C")
            .env("HOME", &member.folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        member.patroni = Some(KillOnDrop(command.spawn().unwrap()));
    }

    /// Runs `patronictl` and asserts that it succeeds.
    fn patronictl(&self, words: &[&str]) {
        let mut patronictl = Command::new(self.python.with_file_name("patronictl"));
        assert_succeeds(patronictl.arg("-c").arg(self.members[0].config_path()).args(words).env("LC_ALL", "C.UTF-8"));
    }

    /// Returns the leader's index if `member` sees exactly one running leader and two streaming replicas.
    fn leader(&self, member: usize) -> Option<usize> {
        let url = format!("http://127.0.0.1:{}/cluster", self.members[member].ports[1]);
        let told = Command::new("curl").args(["-sf", "--max-time", "5", &url]).output().unwrap().stdout;
        let told: Value = serde_json::from_slice(&told).ok()?;
        let members = told["members"].as_array()?;
        let of = |role: &str, state: &str| -> Vec<&Value> {
            members.iter().filter(|one| one["role"] == role && one["state"] == state).map(|one| &one["name"]).collect()
        };
        let [leader] = of("leader", "running").try_into().ok()?;
        let is_whole = members.len() == 3 && of("replica", "streaming").len() == 2;
        is_whole.then(|| MEMBER_NAMES.iter().position(|name| leader == name))?
    }

    /// Waits until all members agree on a leader that satisfies `is_it` and on two streaming replicas. Returns the
    /// leader's index.
    #[track_caller]
    fn wait_until_healthy(&self, what: &str, is_it: impl Fn(usize) -> bool) -> usize {
        poll_until_timeout(CLUSTER_TIMEOUT, what, || {
            let [one, two, three] = [0, 1, 2].map(|member| self.leader(member));
            one.filter(|leader| one == two && two == three && is_it(*leader))
        })
    }

    fn sql(&self, member: usize, statement: &str) -> String {
        let member = &self.members[member];
        let mut psql = Command::new("psql");
        psql.args(["-XAtq", "-U", "postgres", "-h"]).arg(&member.folder).args(["-p", &member.ports[0].to_string()]);
        let ended = psql.args(["-c", statement]).output().unwrap();
        assert!(ended.status.success(), "{}: {statement}: {ended:?}", member.name);
        String::from_utf8_lossy(&ended.stdout).trim_end().to_owned()
    }
}

impl Drop for PatroniCluster {
    fn drop(&mut self) {
        self.members.iter_mut().for_each(PatroniMember::kill);
        if std::thread::panicking() {
            eprintln!("logs and data are kept in {}", self.folder.path().display());
            self.folder.disable_cleanup(true);
        }
    }
}

impl PatroniMember {
    fn config_path(&self) -> PathBuf {
        self.folder.join("patroni.json")
    }

    fn config(&self, consul: &str, times: &Value) -> Value {
        let [postgres, api] = self.ports.map(|port| format!("127.0.0.1:{port}"));
        let versions = fs::read_dir("/usr/lib/postgresql").unwrap().flatten().map(|entry| entry.path().join("bin"));
        json!({
            "scope": "shop",
            "name": self.name,
            "consul": { "host": consul, "register_service": true, "service_check_interval": "1s" },
            "restapi": { "listen": api, "connect_address": api },
            "bootstrap": {
                "dcs": times,
                "initdb": [{ "encoding": "UTF8" }, "data-checksums", "no-sync"],
            },
            "postgresql": {
                "listen": postgres, "connect_address": postgres,
                "data_dir": self.folder.join("data"), "bin_dir": versions.max(),
                "parameters": { "unix_socket_directories": self.folder, "fsync": false },
                "pg_hba": ["local all all trust", "host all all 127.0.0.1/32 md5", "host replication all 127.0.0.1/32 md5"],
                "authentication": {
                    "superuser": { "username": "postgres", "password": "of-tests" },
                    "replication": { "username": "replicator", "password": "of-tests" },
                },
            },
        })
    }

    /// Kills Patroni and PostgreSQL at once.
    fn kill(&mut self) {
        poll_until("the end of a member", || {
            let left = find_processes_using_directory(&scan(), &self.folder);
            send_signal(left.iter().copied(), Signal::SIGKILL);
            // The killed child disappears only once it is reaped.
            self.patroni = None;
            left.is_empty().then_some(())
        });
    }
}

/// Returns the Python interpreter that has Patroni.
fn patroni_python() -> Result<PathBuf, String> {
    Ok(tool_bin_dir("patroni")?.join("python"))
}

#[test]
#[ignore = "full"]
fn patroni_keeps_one_leader() {
    let name = "patroni_keeps_one_leader";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let python = match patroni_python() {
        Ok(python) => python,
        Err(why) => return skip(name, &why),
    };
    let agent = DevAgent::start();
    // These are the shortest timings that Patroni accepts.
    let times = json!({ "ttl": 20, "loop_wait": 1, "retry_timeout": 3, "postgresql": { "use_pg_rewind": true } });
    let mut cluster = PatroniCluster::start(&python, [(); 3].map(|()| agent.address()), &times);
    let first = cluster.wait_until_healthy("a cluster", |_| true);
    cluster.sql(first, "create table kept as select 1 as step");
    // Clients find the leader in the catalog.
    let port_of_primary = || {
        let found = agent.request("GET", "health/service/shop?tag=primary&passing", &Value::Null);
        let [one] = <[Value; 1]>::try_from(found.as_array()?.clone()).ok()?;
        one["Service"]["Port"].as_u64()
    };
    let is_found = |leader: usize| {
        let port = u64::from(cluster.members[leader].ports[0]);
        poll_until("the leader in the catalog", || port_of_primary().filter(|found| *found == port));
    };
    is_found(first);

    let second = (first + 1) % 3;
    cluster.patronictl(&[
        "switchover",
        "shop",
        "--leader",
        MEMBER_NAMES[first],
        "--candidate",
        MEMBER_NAMES[second],
        "--force",
    ]);
    cluster.wait_until_healthy("the switchover", |leader| leader == second);
    cluster.sql(second, "insert into kept values (2)");
    is_found(second);

    // The dead leader's session must expire before another member takes over.
    cluster.members[second].kill();
    let others = [(second + 1) % 3, first];
    let third = poll_until_timeout(CLUSTER_TIMEOUT, "another leader", || {
        let is_primary = |member: &usize| cluster.sql(*member, "select pg_is_in_recovery()") == "f";
        others.into_iter().find(is_primary)
    });
    cluster.start_member(second);
    cluster.wait_until_healthy("the killed one as a replica", |leader| leader == third);
    cluster.sql(third, "insert into kept values (3)");

    cluster.patronictl(&["reinit", "shop", MEMBER_NAMES[second], "--force", "--wait"]);
    cluster.wait_until_healthy("the reinitialized member", |leader| leader == third);
    for member in 0..3 {
        let steps = || cluster.sql(member, "select string_agg(step::text, ',' order by step) from kept");
        poll_until("every row", || (steps() == "1,2,3").then_some(()));
    }
}

/// A restart of hasup must not trigger a Patroni failover. Kills and restarts the daemons one at a time while each
/// Patroni member uses its own node. A promotion would show as a new timeline.
#[test]
#[ignore = "full"]
fn patroni_does_not_fail_over_when_a_node_of_hasup_restarts() {
    let name = "patroni_does_not_fail_over_when_a_node_of_hasup_restarts";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let python = match patroni_python() {
        Ok(python) => python,
        Err(why) => return skip(name, &why),
    };
    let mut nodes = start_cluster(181, &TOLERANT_LEASE);
    // Patroni's defaults, except for a shorter loop interval.
    let times = json!({ "ttl": 30, "loop_wait": 1, "retry_timeout": 10 });
    let cluster = PatroniCluster::start(&python, nodes.each_ref().map(|node| format!("{}:8500", node.host)), &times);
    let leader = cluster.wait_until_healthy("a cluster", |_| true);
    let life = || cluster.sql(leader, "select timeline_id, pg_postmaster_start_time() from pg_control_checkpoint()");
    let before = life();
    for node in &mut nodes {
        node.kill_daemon();
        node.run();
        node.wait_for_status("three nodes", is_healthy_cluster);
        cluster.wait_until_healthy("the same leader", |found| found == leader);
    }
    assert_eq!(life(), before);
}
