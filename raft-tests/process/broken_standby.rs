//! The table test of readiness. Each row breaks the preferred standby in one way: `hasup check` names the cause, a
//! switchover and a failover avoid the standby, and the problem ends after the repair.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use hasup_chaos::process::{self, send_signal};
use hasup_chaos_schedule::NodeProcess;
use nix::sys::signal::Signal;
use raft_tests::program::{acquire_test_slot, skip};
use raft_tests::require;
use raft_tests::wait::{wait_until, wait_until_every};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::alarms::stop_startup_process;
use crate::backup::{backup_skip_reason, enable_backups};
use crate::cluster_settings::Libraries;
use crate::damaged_pages::{self, PAGE_BYTES};
use crate::files::{SmallTmpfs, declare_uploads};
use crate::files_full_disk::write_photos;
use crate::full_disk::TmpfsDataDir;
use crate::link_faults::{self, NEW_CONNECTIONS, RANDOM_DATAGRAMS, drop_matching, nodes_with_obstacle};
use crate::network::TestNetwork;
use crate::node::{TOLERANT_LEASE, TestNode, find_active, postgres_bin_dir};
use crate::services::RootProcess;

/// The time within which `hasup check` has to name a fault.
const DETECTION_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for everything else, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The pause between two polls, each of which starts several processes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One way to break a standby. The functions take the index of that standby.
struct Fault {
    name: &'static str,
    inject: fn(&mut Cluster, usize),
    /// Words that `hasup check` prints on the active node.
    cause: &'static str,
    problem: &'static str,
    obstacle: &'static str,
    /// Whether a switchover changes the fault: it ends, gets worse, or keeps the standby from streaming. The failover
    /// then gets a fresh fault, because a standby that is merely behind would be avoided anyway.
    is_changed_by_switchover: bool,
    /// Whether a failover may choose the standby, because it then serves its clients. Writes must resume in any case.
    may_take_over: bool,
    repair: fn(&mut Cluster, usize),
}

const BAD_PAGE: Fault = Fault {
    name: "bad page",
    inject: |cluster, standby| {
        damaged_pages::corrupt(&cluster.nodes[standby], "orders");
        cluster.check_pages(standby);
    },
    cause: "is damaged",
    problem: "data_damaged",
    obstacle: "data_damaged",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: Cluster::rebuild,
};

const SHORTENED_FILE: Fault = Fault {
    name: "shortened file",
    inject: |cluster, standby| {
        damaged_pages::open(&cluster.nodes[standby], "orders").set_len(10 * PAGE_BYTES).unwrap();
        cluster.check_pages(standby);
    },
    ..BAD_PAGE
};

const PAUSED_REPLAY: Fault = Fault {
    name: "paused replay",
    inject: |cluster, standby| drop(cluster.nodes[standby].sql("select pg_wal_replay_pause()")),
    cause: "does not replay",
    problem: "replay_stuck",
    obstacle: "replay_stuck",
    is_changed_by_switchover: true,
    may_take_over: false,
    // A failover may have resumed the replay, or promoted the node.
    repair: |cluster, standby| {
        cluster.nodes[standby].sql("select pg_wal_replay_resume() where pg_is_in_recovery()");
    },
};

const STOPPED_STARTUP_PROCESS: Fault = Fault {
    name: "stopped startup process",
    inject: |cluster, standby| {
        stop_startup_process(&cluster.nodes[standby]);
    },
    repair: Cluster::resume_processes,
    ..PAUSED_REPLAY
};

const STOPPED_POSTMASTER: Fault = Fault {
    name: "stopped postmaster",
    inject: |cluster, standby| {
        let processes = cluster.nodes[standby].processes();
        send_signal(process::component_pids(&process::scan(), &processes, NodeProcess::Postgres), Signal::SIGSTOP);
    },
    cause: "accepts no new connections",
    problem: "postgres_not_accepting",
    obstacle: "postgres_not_accepting",
    is_changed_by_switchover: true,
    // To stop the WAL receiver in a failover, hasup has to restart this PostgreSQL, which ends the fault.
    may_take_over: true,
    repair: Cluster::resume_processes,
};

const REMOVED_SHARED_MEMORY: Fault = Fault {
    name: "removed shared memory",
    inject: |cluster, standby| cluster.remove_shared_memory(standby),
    repair: Cluster::restore_shared_memory,
    ..STOPPED_POSTMASTER
};

const MISSING_LIBRARY: Fault = Fault {
    name: "missing library",
    inject: |cluster, standby| cluster.libraries[standby].remove("citext"),
    cause: "lacks a locale, library or program",
    problem: "software_missing",
    obstacle: "software_missing",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| cluster.libraries[standby].restore("citext"),
};

const NEARLY_FULL_DISK: Fault = Fault {
    name: "nearly full disk",
    inject: |cluster, standby| cluster.data_disks[standby].fill_leaving(60 << 20),
    cause: "nearly full",
    problem: "disk_low",
    obstacle: "disk_low",
    is_changed_by_switchover: true,
    may_take_over: false,
    repair: |cluster, standby| cluster.data_disks[standby].free_space(),
};

const INVALID_LOCAL_SETTING: Fault = Fault {
    name: "invalid local setting",
    inject: |cluster, standby| {
        let path = cluster.nodes[standby].data_dir().join("pgdata/postgresql.auto.conf");
        let settings = fs::read_to_string(&path).unwrap();
        fs::write(path, format!("{settings}temp_buffers = 'plenty'\n")).unwrap();
    },
    cause: "does not accept its settings",
    problem: "settings_rejected",
    obstacle: "settings_rejected",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| drop(cluster.nodes[standby].sql("alter system reset temp_buffers")),
};

/// No function names this library, so only the next start of PostgreSQL would miss it.
const MISSING_PRELOAD_LIBRARY: Fault = Fault {
    name: "missing preload library",
    inject: |cluster, standby| cluster.libraries[standby].remove("auth_delay"),
    repair: |cluster, standby| cluster.libraries[standby].restore("auth_delay"),
    ..INVALID_LOCAL_SETTING
};

const REFUSED_CLUSTER_SETTING: Fault = Fault {
    name: "refused cluster setting",
    inject: |cluster, standby| {
        cluster.libraries[standby].remove("auto_explain");
        let set = cluster.active().hasup(&["postgres", "set", "session_preload_libraries=auto_explain"]);
        assert!(set.out.contains("refused by PostgreSQL"), "{set:?}");
    },
    cause: "refuses the cluster's setting session_preload_libraries",
    problem: "settings_rejected",
    obstacle: "settings_rejected",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| cluster.libraries[standby].restore("auto_explain"),
};

const LOCAL_READ_ONLY_SETTING: Fault = Fault {
    name: "local read-only setting",
    inject: |cluster, standby| cluster.alter_system(standby, "set default_transaction_read_only = on"),
    cause: "turns default_transaction_read_only on",
    problem: "database_read_only",
    obstacle: "database_read_only",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| cluster.alter_system(standby, "reset default_transaction_read_only"),
};

const EXHAUSTED_CONNECTIONS: Fault = Fault {
    name: "exhausted connections",
    inject: Cluster::exhaust_connections,
    cause: "has no connection left for clients",
    problem: "connections_exhausted",
    obstacle: "connections_exhausted",
    is_changed_by_switchover: true,
    may_take_over: false,
    repair: |cluster, _| cluster.close_idle_sessions(),
};

const REFUSED_ACCESS_RULE: Fault = Fault {
    name: "refused access rule",
    inject: |cluster, standby| {
        // A running node would object to the rule.
        fs::remove_file(guest_list(&cluster.nodes[standby])).unwrap();
        cluster.nodes[standby].stop();
        cluster.active().json(&["postgres", "access", "add", "hostssl all @guests all cert"]);
        cluster.nodes[standby].run();
    },
    cause: "admits no clients, because",
    problem: "clients_rejected",
    obstacle: "clients_rejected",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| write_guest_list(&cluster.nodes[standby]),
};

const FULL_DISK_FOR_FILES: Fault = Fault {
    name: "full disk for files",
    inject: |cluster, standby| {
        cluster.upload_disks[standby].resize("256k");
        write_photos(cluster.active());
    },
    cause: "No space left",
    problem: "declared_files",
    obstacle: "files_behind",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| cluster.upload_disks[standby].resize("8m"),
};

const ADDRESS_WITHOUT_LINK: Fault = Fault {
    name: "address without a link",
    inject: |cluster, standby| drop(cluster.network.run_on_machine(standby + 1, "ip link set port1 down")),
    cause: "eth1 has no link",
    problem: "declared_address",
    obstacle: "services_blocked",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| drop(cluster.network.run_on_machine(standby + 1, "ip link set port1 up")),
};

const SERVICE_WITHOUT_PROGRAM: Fault = Fault {
    name: "service without its program",
    inject: |cluster, standby| fs::remove_file(worker_program(&cluster.nodes[standby])).unwrap(),
    cause: "worker",
    problem: "declared_service",
    obstacle: "services_blocked",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: |cluster, standby| install_worker(&cluster.nodes[standby]),
};

const BLOCKED_POSTGRES_PORT: Fault = Fault {
    name: "blocked PostgreSQL port",
    inject: |cluster, standby| cluster.block_port(standby, cluster.nodes[standby].ports[2]),
    cause: "cannot be reached from any other node",
    problem: "postgres_unreachable",
    obstacle: "postgres_unreachable",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: Cluster::remove_firewall,
};

const BLOCKED_PEER_PORT: Fault = Fault {
    name: "blocked peer port",
    inject: |cluster, standby| cluster.block_port(standby, cluster.nodes[standby].ports[0]),
    cause: "cannot connect",
    problem: "link_broken",
    obstacle: "link_broken",
    is_changed_by_switchover: true,
    may_take_over: false,
    repair: Cluster::remove_firewall,
};

const BLOCKED_OUTGOING_CONNECTIONS: Fault = Fault {
    name: "blocked outgoing connections",
    inject: |cluster, standby| drop_matching(&cluster.network, standby + 1, "output", NEW_CONNECTIONS),
    // Clients and standbys connect to the active node. As a standby, the node could not stream from a new active node,
    // whose commits would wait for it.
    may_take_over: true,
    ..BLOCKED_PEER_PORT
};

const PACKET_LOSS: Fault = Fault {
    name: "packet loss",
    inject: |cluster, standby| drop_matching(&cluster.network, standby + 1, "output", RANDOM_DATAGRAMS),
    cause: "loses many packets",
    problem: "packet_loss",
    obstacle: "packet_loss",
    is_changed_by_switchover: false,
    may_take_over: false,
    repair: Cluster::remove_firewall,
};

fn guest_list(node: &TestNode) -> PathBuf {
    node.data_dir().join("postgres/guests")
}

fn write_guest_list(node: &TestNode) {
    fs::write(guest_list(node), "guest\n").unwrap();
}

fn worker_program(node: &TestNode) -> PathBuf {
    node.folder.path().join("worker")
}

fn install_worker(node: &TestNode) {
    fs::write(worker_program(node), "#!/bin/sh\nexec sleep 10000\n").unwrap();
    fs::set_permissions(worker_program(node), Permissions::from_mode(0o755)).unwrap();
}

/// Returns the paths of PostgreSQL's shared memory segments that the processes of `node` have mapped.
fn shared_memory_segments(node: &TestNode) -> BTreeSet<PathBuf> {
    let read_maps = |pid: i32| fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let maps: String = node.processes().into_iter().map(read_maps).collect();
    maps.split_whitespace().filter(|word| word.starts_with("/dev/shm/PostgreSQL.")).map(PathBuf::from).collect()
}

/// Opens a superuser's session on `node`. The client exits when its standard input is closed.
fn open_idle_session(node: &TestNode) -> Result<Child, String> {
    let mut psql = Command::new(postgres_bin_dir().join("psql"));
    psql.args(["-XAtq", "-U", "postgres", "-d", "postgres", "-h"]).arg(node.data_dir().join("sock"));
    psql.args(["-p", &node.ports[2].to_string(), "-c", "select 1", "-f", "-"]);
    let mut client = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

    let mut row = [0; 2];
    match client.stdout.as_mut().unwrap().read_exact(&mut row) {
        Ok(()) => Ok(client),
        Err(error) => Err(format!("no session on {}: {error}, {:?}", node.name, client.wait())),
    }
}

/// Declares mirrored files, services and an address on `node`.
fn declare_application(node: &TestNode) {
    declare_uploads(node);
    install_worker(node);

    let path = node.folder.path().join("declared.toml");
    let uploads = fs::read_to_string(&path).unwrap();
    let program = worker_program(node).display().to_string();
    let declared = format!(
        "{uploads}[[service]]\nname = \"worker\"\nruns = \"active\"\nuser = \"nobody\"\ncommand = [\"{program}\"]\n\
         [[address]]\nname = \"front\"\nip = \"10.88.0.27/32\"\ninterface = \"eth1\"\n"
    );
    fs::write(path, declared).unwrap();
}

/// A cluster as users have it. Each node has its own network namespace, disks and PostgreSQL installation.
struct Cluster {
    idle_sessions: Vec<Child>,
    roots: [RootProcess; 3],
    data_disks: [TmpfsDataDir; 3],
    upload_disks: [SmallTmpfs; 3],
    libraries: [Libraries; 3],
    nodes: [TestNode; 3],
    network: TestNetwork,
    _backups: TempDir,
    /// The number of rows in the table `sales` at the last acknowledged commit.
    sales: u64,
}

impl Cluster {
    fn start(network_number: u8) -> Self {
        let network = TestNetwork::new(network_number);
        let mut nodes = [1, 2, 3].map(|number| {
            let mut node = TestNode::new(number);
            network.attach(&mut node, number.into());
            let second_interface = "ip link add eth1 up type veth peer name port1; ip link set port1 up";
            network.run_on_machine(number.into(), second_interface);
            declare_application(&node);
            node
        });
        let libraries = nodes.each_ref().map(Libraries::install_for);
        let data_disks = nodes.each_ref().map(|node| TmpfsDataDir::mount(node).unwrap());
        let upload_disks = nodes.each_ref().map(|node| SmallTmpfs::mount(node).unwrap());
        for (node, disk) in nodes.iter().zip(&upload_disks) {
            disk.resize("8m");
            // In a new tmpfs, which is sticky, even root may not overwrite another user's file.
            fs::set_permissions(node.folder.path().join("uploads"), Permissions::from_mode(0o755)).unwrap();
        }

        let [one, two, three] = &mut nodes;
        let started = one.start(&TOLERANT_LEASE);
        one.json(&["postgres", "set", "shared_preload_libraries=pg_stat_statements,auth_delay", "work_mem=8MB"]);
        one.stop();
        one.run();
        one.wait_for_status("the restart", |status| status["active_ready"] == true);
        assert_eq!(one.sql("show shared_preload_libraries"), "pg_stat_statements,auth_delay");

        one.sql("create role shop login password 'secret'");
        one.sql("create database shop owner shop");
        one.sql_in("shop", "create extension pg_stat_statements; create extension citext");
        one.sql_in("shop", "set role shop; create table sales (customer citext)");
        for node in [two, three] {
            node.join(one, started["join_token"].as_str().unwrap());
        }

        nodes.iter().for_each(write_guest_list);
        damaged_pages::create_tables(&nodes, &["orders"]);
        let roots = nodes.each_ref().map(RootProcess::start);

        let backups = enable_backups(&nodes[0], &[]);
        let printed = nodes[0].hasup(&["backup", "key", "--declared-dir", nodes[0].folder.path().to_str().unwrap()]);
        assert_eq!(printed.code, Some(0), "{printed:?}");

        let cluster = Self {
            idle_sessions: Vec::new(),
            roots,
            data_disks,
            upload_disks,
            libraries,
            nodes,
            network,
            _backups: backups,
            sales: 0,
        };
        cluster.wait_until_healthy();
        cluster
    }

    fn active(&self) -> &TestNode {
        &self.nodes[find_active(&self.nodes)]
    }

    /// Returns the indexes of the standbys.
    fn standbys(&self) -> [usize; 2] {
        let active = find_active(&self.nodes);
        [(active + 1) % 3, (active + 2) % 3]
    }

    /// Gives the highest priority to a standby, and returns its index.
    fn prefer_a_standby(&self) -> usize {
        let [preferred, _] = self.standbys();
        for (index, node) in self.nodes.iter().enumerate() {
            let priority = if index == preferred { "priority=200" } else { "priority=100" };
            node.json(&["nodes", "set", &node.name, priority]);
        }
        preferred
    }

    fn check_pages(&self, index: usize) {
        let verified = self.active().hasup(&["postgres", "verify", &self.nodes[index].name]);
        assert_eq!(verified.code, Some(1), "{verified:?}");
    }

    fn rebuild(&mut self, index: usize) {
        self.active().json(&["nodes", "rebuild", &self.nodes[index].name]);
        assert_eq!(self.nodes[index].sql("select count(*) from orders"), "5000");
    }

    fn resume_processes(&mut self, index: usize) {
        send_signal(self.nodes[index].processes(), Signal::SIGCONT);
    }

    fn alter_system(&self, index: usize, change: &str) {
        self.nodes[index].sql(&format!("alter system {change}"));
        self.nodes[index].sql("select pg_reload_conf()");
    }

    /// Does what systemd's `RemoveIPC` does, on one node. From PostgreSQL 15 on, each new session needs a segment.
    fn remove_shared_memory(&self, index: usize) {
        let node = &self.nodes[index];
        node.sql("select count(*) from pg_stat_all_tables");
        for segment in shared_memory_segments(node) {
            fs::remove_file(segment).unwrap();
        }
    }

    /// Kills the main process of PostgreSQL, as the problem advises, unless hasup has restarted it already.
    fn restore_shared_memory(&mut self, index: usize) {
        let node = &self.nodes[index];
        if shared_memory_segments(node).iter().all(|segment| segment.exists()) {
            return;
        }

        let postmaster = || process::component_pids(&process::scan(), &node.processes(), NodeProcess::Postgres);
        let killed = postmaster();
        send_signal(killed.clone(), Signal::SIGKILL);
        wait_until(TIMEOUT, || require!(postmaster().iter().any(|pid| !killed.contains(pid)), "no new PostgreSQL"));
        node.sql("select 1");
    }

    /// Takes all connection slots for clients but the one of hasup's persistent session. The reserved slots stay free.
    fn exhaust_connections(&mut self, index: usize) {
        let node = &self.nodes[index];
        let setting = |name: &str| node.sql(&format!("show {name}")).parse::<u32>().unwrap();
        let for_clients = setting("max_connections") - setting("superuser_reserved_connections");
        self.idle_sessions = (1..for_clients).map(|_| wait_until(TIMEOUT, || open_idle_session(node))).collect();
    }

    fn close_idle_sessions(&mut self) {
        for mut client in self.idle_sessions.drain(..) {
            drop(client.stdin.take());
            client.wait().unwrap();
        }
    }

    fn block_port(&self, index: usize, port: u16) {
        drop_matching(&self.network, index + 1, "input", &format!("tcp dport {port} {NEW_CONNECTIONS}"));
    }

    fn remove_firewall(&mut self, index: usize) {
        self.network.pass_packets(index + 1);
    }

    /// Waits until the application commits a row on the node `index`, and asserts that no acknowledged row is lost.
    fn commit_on(&mut self, index: usize) {
        let node = &self.nodes[index];
        let psql = postgres_bin_dir().join("psql").display().to_string();
        let dsn = format!("host={} port={} user=shop password=secret dbname=shop", node.host, node.ports[2]);
        let statements = "insert into sales values ('Ann'); select count(*) from sales";
        let script = format!("timeout 10 {psql} -XAtqw -d '{dsn}' -c \"{statements}\" 2>&1 || echo failed");

        let sales: u64 = wait_until(TIMEOUT, || {
            let output = self.network.run_on_machine(index + 1, &script);
            output.trim().parse().map_err(|_| format!("no commit on {}: {output}{:?}", node.name, node.hasup(&["why"])))
        });
        assert!(sales > self.sales, "{} has lost rows", node.name);
        self.sales = sales;
    }

    /// Waits until no node reports a problem or an obstacle.
    fn wait_until_healthy(&self) {
        wait_until_every(POLL_INTERVAL, TIMEOUT, || {
            self.nodes.iter().try_for_each(|node| {
                let check = node.hasup(&["check"]);
                require!(check.code == Some(0), "a problem remains on {}: {check:?}", node.name)?;

                let status = node.json(&["status"]);
                let are_all_ready = (0..3).all(|index| status["nodes"][index]["obstacles"] == json!([]));
                require!(status["me"] == node.name.as_str() && are_all_ready, "an obstacle remains: {status}")
            })
        });
    }

    /// Waits until the active node shows the standby `index` without an obstacle.
    fn wait_until_ready(&self, index: usize) {
        let active = self.active();
        wait_until_every(POLL_INTERVAL, TIMEOUT, || {
            let status = active.json(&["status"]);
            let is_ready = status["nodes"][index]["obstacles"] == json!([]);
            require!(is_ready, "the healthy standby {} is not ready: {status}", self.nodes[index].name)
        });
    }

    /// Injects each fault into its standby, and waits until all are reported.
    fn break_standbys(&mut self, faults: &[(&Fault, usize)]) {
        for (fault, standby) in faults {
            (fault.inject)(self, *standby);
        }
        let injected_at = Instant::now();

        // Replay is stuck only if there is something to replay.
        self.commit_on(find_active(&self.nodes));
        for (fault, standby) in faults {
            self.wait_until_reported(fault, *standby, DETECTION_LIMIT.saturating_sub(injected_at.elapsed()));
            println!("{}: reported after {:.0?}", fault.name, injected_at.elapsed());
        }
    }

    /// Waits until the active node reports the cause, the problem and the obstacle of `fault` for `standby`.
    fn wait_until_reported(&self, fault: &Fault, standby: usize, timeout: Duration) {
        let active = self.active();
        let name = self.nodes[standby].name.as_str();
        wait_until_every(POLL_INTERVAL, timeout, || {
            let check = active.hasup(&["check"]);
            let names_cause = check.out.lines().any(|line| line.contains(name) && line.contains(fault.cause));
            require!(matches!(check.code, Some(1 | 2)) && names_cause, "`check` does not name the cause: {check:?}")?;

            let status = active.json(&["status"]);
            let is_expected = |problem: &Value| problem["code"] == fault.problem && problem["subject"]["node"] == name;
            let has_problem = status["problems"].as_array().unwrap().iter().any(is_expected);
            let has_obstacle = nodes_with_obstacle(&status, fault.obstacle).contains(&name);
            require!(has_problem && has_obstacle, "{name} lacks the problem or the obstacle: {status}")
        });
    }

    /// Runs a switchover without a target, and asserts that `expected` takes over.
    fn switch_over_to(&mut self, expected: usize) {
        self.wait_until_ready(expected);
        self.active().json(&["switchover"]);

        let active = self.active();
        assert_eq!(active.name, self.nodes[expected].name, "the switchover: {:?}", active.hasup(&["why"]));
        self.commit_on(expected);
    }

    /// Kills the active node, asserts that one of `expected` takes over and commits, and starts the killed node again.
    fn fail_over_to(&mut self, expected: &[usize]) {
        let old = find_active(&self.nodes);
        let standbys = self.standbys();

        // With equal WAL, only obstacles and priorities decide.
        let position = self.nodes[old].sql("select pg_current_wal_flush_lsn()");
        let caught_up = format!("select count(*) from pg_stat_replication where flush_lsn >= '{position}'");
        wait_until(TIMEOUT, || require!(self.nodes[old].sql(&caught_up) == "2", "a standby does not stream"));
        self.roots[old].kill();
        self.nodes[old].kill();
        self.network.run_on_machine(old + 1, "ip address flush dev eth1");

        let new = wait_until_every(POLL_INTERVAL, TIMEOUT, || {
            let is_promoted = |index: &usize| {
                let node = &self.nodes[*index];
                let status: Value = serde_json::from_str(&node.hasup(&["status", "--json"]).out).unwrap_or_default();
                status["me"] == node.name.as_str() && status["state"] == "active"
            };
            let reasons = || standbys.map(|index| self.nodes[index].hasup(&["why"]));
            standbys.into_iter().find(is_promoted).ok_or_else(|| format!("no failover: {:?}", reasons()))
        });
        let why = self.nodes[new].hasup(&["why"]).out;
        let passed_over = why.lines().find(|line| line.starts_with("passed over"));
        println!("failover to {}; {}", self.nodes[new].name, passed_over.unwrap_or("no node was passed over"));
        assert!(expected.contains(&new), "the failover went to {}: {why}", self.nodes[new].name);
        self.commit_on(new);

        self.nodes[old].run();
        self.roots[old] = RootProcess::start(&self.nodes[old]);
        self.nodes[new].wait_for_status("the return of the killed node", |status| {
            status["nodes"][old]["state"] == "standby" && status["nodes"][old]["is_reachable"] == true
        });
    }

    fn repair(&mut self, fault: &Fault, standby: usize) {
        let started_at = Instant::now();
        (fault.repair)(self, standby);
        self.wait_until_healthy();
        println!("{}: healthy {:.0?} after the repair", fault.name, started_at.elapsed());
    }
}

fn check_one_broken_standby(cluster: &mut Cluster, fault: &Fault) {
    let first_active = find_active(&cluster.nodes);
    let broken = cluster.prefer_a_standby();
    let [_, healthy] = cluster.standbys();

    cluster.break_standbys(&[(fault, broken)]);
    cluster.switch_over_to(healthy);
    println!("{}: avoided by the switchover", fault.name);

    if fault.is_changed_by_switchover {
        cluster.repair(fault, broken);
        cluster.break_standbys(&[(fault, broken)]);
    }
    cluster.wait_until_ready(first_active);
    cluster.wait_until_reported(fault, broken, DETECTION_LIMIT);

    let candidates = if fault.may_take_over { vec![first_active, broken] } else { vec![first_active] };
    cluster.fail_over_to(&candidates);

    cluster.repair(fault, broken);
}

/// The milder fault is on the standby with the lower priority, which has to take over if `is_ranked`.
fn check_two_broken_standbys(cluster: &mut Cluster, (worse, milder, is_ranked): (&Fault, &Fault, bool)) {
    let preferred = cluster.prefer_a_standby();
    let [_, other] = cluster.standbys();

    cluster.break_standbys(&[(milder, other), (worse, preferred)]);
    let candidates = if is_ranked { vec![other] } else { vec![other, preferred] };
    cluster.fail_over_to(&candidates);

    (milder.repair)(cluster, other);
    cluster.repair(worse, preferred);
}

/// Checks the named `rows` on one cluster. A row that fails leaves a new cluster to the next, so that it hides no other.
fn check_rows<R>(
    test: &str,
    network_number: u8,
    rows: impl IntoIterator<Item = (String, R)>,
    check: impl Fn(&mut Cluster, R),
) {
    if let Some(why) = link_faults::skip_reason().or_else(backup_skip_reason) {
        return skip(test, &why);
    }
    let _slot = acquire_test_slot();

    let mut healthy_cluster = None;
    let mut failed = Vec::new();
    for (name, row) in rows {
        let mut cluster = healthy_cluster.take().unwrap_or_else(|| Cluster::start(network_number));
        let started_at = Instant::now();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            check(&mut cluster, row);
            cluster
        }));

        healthy_cluster = outcome.ok();
        let verdict = if healthy_cluster.is_some() { "passed" } else { "FAILED" };
        println!("{name}: {verdict} after {:.0?}", started_at.elapsed());
        failed.extend(healthy_cluster.is_none().then_some(name));
    }

    drop(healthy_cluster);
    assert!(failed.is_empty(), "these rows failed: {failed:?}");
}

fn check_faults(test: &str, network_number: u8, faults: &[Fault]) {
    let rows = faults.iter().map(|fault| (fault.name.to_owned(), fault));
    check_rows(test, network_number, rows, check_one_broken_standby);
}

/// The control for all rows: without a fault, both moves go to the standby that the rows break.
#[test]
#[ignore = "full"]
fn preferred_standby_takes_over_while_it_is_healthy() {
    let rows = [("no fault".to_owned(), ())];
    check_rows("preferred_standby_takes_over_while_it_is_healthy", 150, rows, |cluster, ()| {
        let preferred = cluster.prefer_a_standby();
        cluster.switch_over_to(preferred);
        cluster.wait_until_healthy();

        let preferred = cluster.prefer_a_standby();
        cluster.fail_over_to(&[preferred]);
    });
}

#[test]
#[ignore = "full"]
fn standby_with_bad_data_is_avoided() {
    let faults = [BAD_PAGE, SHORTENED_FILE, PAUSED_REPLAY, STOPPED_STARTUP_PROCESS];
    check_faults("standby_with_bad_data_is_avoided", 151, &faults);
}

#[test]
#[ignore = "full"]
fn standby_whose_postgres_would_fail_clients_is_avoided() {
    let faults = [REFUSED_ACCESS_RULE, INVALID_LOCAL_SETTING, MISSING_LIBRARY, STOPPED_POSTMASTER];
    check_faults("standby_whose_postgres_would_fail_clients_is_avoided", 152, &faults);
}

#[test]
#[ignore = "full"]
fn standby_that_refuses_a_cluster_setting_is_avoided() {
    check_faults("standby_that_refuses_a_cluster_setting_is_avoided", 157, &[REFUSED_CLUSTER_SETTING]);
}

#[test]
#[ignore = "full"]
fn standby_that_lost_a_preload_library_is_avoided() {
    check_faults("standby_that_lost_a_preload_library_is_avoided", 159, &[MISSING_PRELOAD_LIBRARY]);
}

#[test]
#[ignore = "full"]
fn standby_that_would_lock_out_clients_is_avoided() {
    let faults = [LOCAL_READ_ONLY_SETTING, EXHAUSTED_CONNECTIONS, REMOVED_SHARED_MEMORY];
    check_faults("standby_that_would_lock_out_clients_is_avoided", 158, &faults);
}

#[test]
#[ignore = "full"]
fn standby_whose_machine_lacks_something_is_avoided() {
    let faults = [NEARLY_FULL_DISK, FULL_DISK_FOR_FILES, ADDRESS_WITHOUT_LINK, SERVICE_WITHOUT_PROGRAM];
    check_faults("standby_whose_machine_lacks_something_is_avoided", 153, &faults);
}

#[test]
#[ignore = "full"]
fn standby_with_a_network_fault_is_avoided() {
    let faults = [PACKET_LOSS, BLOCKED_POSTGRES_PORT, BLOCKED_PEER_PORT];
    check_faults("standby_with_a_network_fault_is_avoided", 154, &faults);
}

#[test]
#[ignore = "full"]
fn standby_that_opens_no_connections_does_not_block_writes() {
    check_faults("standby_that_opens_no_connections_does_not_block_writes", 156, &[BLOCKED_OUTGOING_CONNECTIONS]);
}

#[test]
#[ignore = "full"]
fn failover_happens_although_both_standbys_are_broken() {
    let pairs = [
        (&BAD_PAGE, &NEARLY_FULL_DISK, true),
        (&BAD_PAGE, &PAUSED_REPLAY, true),
        (&STOPPED_STARTUP_PROCESS, &PAUSED_REPLAY, false),
        (&ADDRESS_WITHOUT_LINK, &SERVICE_WITHOUT_PROGRAM, false),
        (&REFUSED_ACCESS_RULE, &INVALID_LOCAL_SETTING, true),
    ];
    let rows = pairs.map(|pair| (format!("{} and {}", pair.0.name, pair.1.name), pair));
    check_rows("failover_happens_although_both_standbys_are_broken", 155, rows, check_two_broken_standbys);
}
