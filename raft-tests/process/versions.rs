//! One scenario for each major version of PostgreSQL, with the pgBackRest and PgBouncer that `scripts/setup-tools` has
//! installed for it. It uses every feature that depends on the formats, queries or options of these programs.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use raft_tests::program::{acquire_test_slot, namespace_skip_reason, skip, tool_bin_dir, tool_dir};
use raft_tests::require;
use raft_tests::wait::{wait_for_true, wait_until};

use crate::backup::{enable_backups, wait_for_both_standbys};
use crate::logical_replication::LogicalConsumer;
use crate::node::{TestNode, find_active, form_cluster, subnet_skip_reason, wait_for_check};
use crate::restore::{finish, moment, restore, spawn};
use crate::salvage::PostgresFirewall;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const DATABASE: &str = "shop";
const POOL_PORT: &str = "6434";
/// The first major version whose logical slots survive a failover.
const SYNCHRONIZES_SLOTS: u8 = 17;
/// The first major version that has logical slots with `wal_level = replica`.
const DECODES_ON_DEMAND: u8 = 19;

#[test]
#[ignore = "extended"]
fn postgresql_14_works_with_the_oldest_programs() {
    run_scenario(14, tool_bin_dir("postgresql-14"), "debian-12");
}

#[test]
#[ignore = "full"]
fn postgresql_15_works_with_the_programs_of_debian_12() {
    run_scenario(15, debian_bin_dir("postgresql-15", 15), "debian-12");
}

#[test]
#[ignore = "full"]
fn postgresql_16_works_with_the_programs_of_debian_13() {
    run_scenario(16, tool_bin_dir("postgresql-16"), "debian-13");
}

#[test]
#[ignore = "full"]
fn postgresql_17_works_with_the_programs_of_debian_13() {
    run_scenario(17, debian_bin_dir("debian-13", 17), "debian-13");
}

#[test]
#[ignore = "full"]
fn postgresql_18_works_with_the_newest_programs() {
    run_scenario(18, tool_bin_dir("postgresql-18"), "debian-unstable");
}

#[test]
#[ignore = "full"]
fn postgresql_19_works_with_the_newest_programs() {
    run_scenario(19, debian_bin_dir("debian-unstable", 19), "debian-unstable");
}

/// The first logical slot raises the level of the WAL at once, and so also in the middle of a restore.
#[test]
#[ignore = "full"]
fn first_logical_slot_during_a_table_restore_gets_none_of_its_rows() {
    let tools = namespace_skip_reason().map_or_else(|| tool_dir("debian-unstable"), Err);
    let tools = tools.and_then(|root| Ok((root, debian_bin_dir("debian-unstable", DECODES_ON_DEMAND)?)));
    let (debian_root, bin_dir) = match tools {
        Ok(tools) => tools,
        Err(why) => return skip("first_logical_slot_during_a_table_restore_gets_none_of_its_rows", &why),
    };
    let _slot = acquire_test_slot();
    mount_over_installed(&debian_root, &[Programs::PGBACKREST]);

    let mut node = TestNode::new(77);
    fs::write(node.folder.path().join("node.toml"), format!("postgres.bin_dir = {bin_dir:?}\n")).unwrap();
    node.start(&["--options", "check_ttl_multiplier=5"]);
    let sql = |statement: &str| node.sql_in("app", statement);
    sql("set role app; create table orders as select generate_series(1, 100) as id");
    let _target = enable_backups(&node, &[]);
    let at = moment();
    sql("drop table orders; create publication everything for all tables");

    // These locks stop the restore before its first write, for which the creation of a slot would wait.
    let mut blocker = Command::new(bin_dir.join("psql"));
    blocker.args(["-Xq", "-U", "postgres", "-d", "app", "-p", &node.ports[2].to_string(), "-h"]);
    let mut blocker = blocker.arg(node.data_dir().join("sock")).stdin(Stdio::piped()).spawn().unwrap();
    writeln!(blocker.stdin.as_ref().unwrap(), "begin; lock pg_authid, pg_namespace in share mode;").unwrap();
    let has_lock = |condition: &str| {
        let is_catalog = "relation in ('pg_authid'::regclass, 'pg_namespace'::regclass)";
        sql(&format!("select count(*) > 0 from pg_locks where {is_catalog} and {condition}")) == "t"
    };
    wait_for_true("the locks", WAIT_TIMEOUT, || has_lock("mode = 'ShareLock' and granted"));
    let restoring = spawn(&node, &["restore", "--at", &at, "--database", "app", "--table", "orders", "--as", "back"]);
    wait_for_true("a waiting restore", WAIT_TIMEOUT, || has_lock("not granted"));

    sql("select from pg_create_logical_replication_slot('subscriber', 'pgoutput')");
    drop(blocker.stdin.take());
    blocker.wait().unwrap();
    let restored = finish(restoring);
    assert_eq!(restored.code, Some(0), "{restored:?}");

    let inserts = "select count(*) from pg_logical_slot_get_binary_changes(
        'subscriber', null, null, 'proto_version', '1', 'publication_names', 'everything') where get_byte(data, 0) = 73";
    assert_eq!(sql(inserts), "0", "inserts were published");
}

pub(crate) fn debian_bin_dir(tool: &str, major: u8) -> Result<PathBuf, String> {
    Ok(tool_dir(tool)?.join(format!("usr/lib/postgresql/{major}/bin")))
}

/// Runs the scenario with the PostgreSQL in `bin_dir`, and with the pgBackRest and PgBouncer of the tool `debian`.
fn run_scenario(major: u8, bin_dir: Result<PathBuf, String>, debian: &str) {
    let programs = match subnet_skip_reason().or_else(namespace_skip_reason) {
        Some(why) => Err(why),
        None => bin_dir.and_then(|bin_dir| Ok(Programs { major, bin_dir, debian_root: tool_dir(debian)? })),
    };
    let programs = match programs {
        Ok(programs) => programs,
        Err(why) => return skip(&format!("postgresql_{major}"), &why),
    };
    let _slot = acquire_test_slot();
    mount_over_installed(&programs.debian_root, &[Programs::PGBACKREST, Programs::PGBOUNCER]);

    let mut nodes = start_shop(&programs);
    let target = enable_backups(&nodes[0], &[]);
    nodes[0].json(&["pool", "enable", "--network", "--force"]);
    programs.assert_in_use(&nodes, target.path());

    nodes[0].sql_in(DATABASE, "select pg_create_logical_replication_slot('changes', 'test_decoding')");
    let consumer = LogicalConsumer::start(&nodes, &programs.bin_dir, DATABASE);
    switch_over(&programs, &nodes, &consumer);

    let table_file = open_table_file(&nodes[1]);
    let lost_rows = lose_active_node_with_its_last_commit(&programs, &mut nodes, &consumer);
    let [first, former, third] = &mut nodes;
    let survivors = [&*first, &*third];
    let active = survivors[find_active(&survivors)];
    assert_ne!(rows(active, "orders"), lost_rows, "nothing was lost, so there is nothing to salvage");
    let consumer = resume_consumer(&programs, active, consumer);

    former.run();
    assert_rewound(former, active, &table_file);
    salvage(&programs, former, active);
    assert_eq!(rows(active, "orders"), lost_rows);
    if let Some(consumer) = &consumer {
        consumer.assert_caught_up_with(active);
    }

    // The only backup is older than both changes of the timeline.
    let before_mistake = moment();
    wait_until(WAIT_TIMEOUT, || {
        let output = programs.pooled_psql(former).args(["-c", "delete from orders"]).output().unwrap();
        require!(output.status.success(), "the pool does not reach the new primary: {output:?}")
    });
    assert_eq!(rows(active, "orders"), "");
    restore(former, &before_mistake, &["--database", DATABASE, "--table", "orders", "--as", "restored", "--json"])
        .json();
    assert_eq!(rows(active, "restored"), lost_rows);

    wait_for_check(active, "a healthy cluster", |check| check.code == Some(0));
    for node in &nodes {
        wait_for_true("the restored table", WAIT_TIMEOUT, || {
            node.sql_in(DATABASE, "select to_regclass('restored') is not null") == "t"
        });
        assert_eq!(rows(node, "restored"), lost_rows, "{}", node.name);
        assert_eq!(node.sql("show work_mem"), "7MB", "{}", node.name);
        if major >= DECODES_ON_DEMAND {
            // A restart with logical slots must not raise the level for good.
            assert_eq!(node.sql("show wal_level"), "replica", "{}", node.name);
        }
        assert_eq!(node.sql_in(DATABASE, "select count(*) > 0 from pg_stat_statements"), "t", "{}", node.name);
    }
}

/// The third-party programs of one run of the scenario.
struct Programs {
    /// PostgreSQL's major version.
    major: u8,
    /// The directory of PostgreSQL's programs.
    bin_dir: PathBuf,
    /// The directory in which Debian's packages of pgBackRest and PgBouncer are unpacked.
    debian_root: PathBuf,
}

impl Programs {
    const PGBACKREST: &str = "usr/bin/pgbackrest";
    const PGBOUNCER: &str = "usr/sbin/pgbouncer";

    /// Asserts that the servers, the backup in `target` and the pools report the versions of these programs.
    fn assert_in_use(&self, nodes: &[TestNode], target: &Path) {
        let version_of = |program: &str, argument: &str| {
            let output = output_of(Command::new(self.debian_root.join(program)).arg(argument));
            output.split_whitespace().nth(1).unwrap().to_owned()
        };
        let pgbackrest = version_of(Self::PGBACKREST, "version");
        let pgbouncer = version_of(Self::PGBOUNCER, "--version");
        println!("PostgreSQL {}, pgBackRest {pgbackrest}, PgBouncer {pgbouncer}", nodes[0].sql("show server_version"));

        let backups = fs::read_to_string(target.join("database/backup/hasup/backup.info")).unwrap();
        assert!(backups.contains(&format!("\"backrest-version\":\"{pgbackrest}\"")), "{backups}");
        for node in nodes {
            let major = node.sql("select current_setting('server_version_num')::int / 10000");
            assert_eq!(major, self.major.to_string(), "{}", node.name);
            let log = fs::read_to_string(node.data_dir().join("pool.log")).unwrap();
            assert!(log.contains(&format!("process up: PgBouncer {pgbouncer},")), "{log}");
        }
    }

    /// Returns a `psql` that logs in as the shop's owner, through the pool of `node`.
    fn pooled_psql(&self, node: &TestNode) -> Command {
        let mut psql = Command::new(self.bin_dir.join("psql"));
        psql.args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-U", "shopper", "-d", DATABASE]);
        psql.args(["-h", &node.host, "-p", POOL_PORT]).env("PGPASSWORD", "secret");
        psql
    }
}

/// Mounts the `programs` below `debian_root` over the installed ones, only for this thread and the processes that it
/// starts. hasup has no setting for their paths.
fn mount_over_installed(debian_root: &Path, programs: &[&str]) {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    output_of(Command::new("mount").args(["--make-rprivate", "/"]));
    for program in programs {
        let installed = Path::new("/").join(program);
        output_of(Command::new("mount").arg("--bind").arg(debian_root.join(program)).arg(installed));
    }
}

/// Makes the nodes that this thread starts run the newest PgBouncer.
///
/// # Errors
/// Returns the reason for skipping the test.
pub(crate) fn use_newest_pgbouncer() -> Result<(), String> {
    use_newest(Programs::PGBOUNCER)
}

/// Like [`use_newest_pgbouncer`], for pgBackRest.
pub(crate) fn use_newest_pgbackrest() -> Result<(), String> {
    use_newest(Programs::PGBACKREST)
}

fn use_newest(program: &str) -> Result<(), String> {
    if let Some(why) = namespace_skip_reason() {
        return Err(why);
    }
    mount_over_installed(&tool_dir("debian-unstable")?, &[program]);
    Ok(())
}

#[track_caller]
fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the rows of `table`, which has the columns of `orders`.
fn rows(node: &TestNode, table: &str) -> String {
    node.sql_in(DATABASE, &format!("select number, item from {table} order by number"))
}

/// Starts a cluster with a preloaded extension, a changed setting, and a database and a role besides the default ones.
/// The first node is active.
fn start_shop(programs: &Programs) -> [TestNode; 3] {
    let nodes = TestNode::three_in_subnet(180 + programs.major - 14);
    for node in &nodes {
        fs::write(node.folder.path().join("node.toml"), format!("postgres.bin_dir = {:?}\n", programs.bin_dir))
            .unwrap();
    }

    // The long lease prevents an unplanned failover on a busy machine.
    let mut nodes = form_cluster(nodes, &["--options", "check_ttl_multiplier=5"]);
    wait_for_check(&nodes[0], "a healthy cluster", |check| check.code == Some(0));

    let mut settings = vec!["postgres", "set", "shared_preload_libraries=pg_stat_statements", "work_mem=7MB"];
    if programs.major < DECODES_ON_DEMAND {
        settings.push("wal_level=logical");
    }
    nodes[0].json(&settings);
    nodes[0].json(&["postgres", "restart"]);
    let active = find_active(&nodes);
    nodes.swap(0, active);

    let one = &nodes[0];
    one.sql("create role shopper login password 'secret'; create role consumer login replication password 'c'");
    one.sql(&format!("create database {DATABASE} owner shopper"));
    // The logical consumer reads the table `kept`.
    one.sql_in(
        DATABASE,
        "create extension pg_stat_statements; set role shopper; create table kept (id bigserial); \
         create table orders (number int primary key, item text); \
         insert into orders select n, 'item ' || n from generate_series(1, 20) n",
    );
    wait_for_both_standbys(one);
    nodes
}

/// Waits until the consumer has caught up, and each standby is ready and has what it can know of the logical slot.
fn wait_until_standbys_are_prepared(
    programs: &Programs,
    nodes: &[TestNode],
    active: usize,
    consumer: &LogicalConsumer,
) {
    let primary = &nodes[active];
    let streaming = "select count(*) from pg_stat_replication where state = 'streaming' and usename <> 'consumer'";
    wait_for_true("two streaming standbys", WAIT_TIMEOUT, || primary.sql(streaming) == "2");

    let condition = if programs.major >= SYNCHRONIZES_SLOTS {
        "slot_name = 'changes' and synced and not temporary".to_owned()
    } else {
        // A standby that has copied this later slot has also read the name of the logical one.
        primary.sql(&format!("select pg_create_physical_replication_slot('marker_{active}')"));
        format!("slot_name = 'marker_{active}'")
    };
    for standby in nodes.iter().filter(|node| node.name != primary.name) {
        wait_until(WAIT_TIMEOUT, || {
            // A slot is synchronized only while its consumer confirms changes.
            primary.sql_in(DATABASE, "insert into kept default values");
            let count = standby.sql(&format!("select count(*) from pg_replication_slots where {condition}"));
            require!(count == "1", "{} has no slot with {condition}", standby.name)
        });
    }

    wait_for_check(primary, "a healthy cluster", |check| check.code == Some(0));
    consumer.assert_caught_up_with(primary);
}

/// Switches over from the first node to the second. A pooled session and the logical consumer must continue.
fn switch_over(programs: &Programs, nodes: &[TestNode; 3], consumer: &LogicalConsumer) {
    let mut session = programs.pooled_psql(&nodes[2]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = session.stdin.take().unwrap();
    let mut output = BufReader::new(session.stdout.take().unwrap()).lines();
    let mut insert_and_name_server = || {
        writeln!(input, "insert into kept default values returning host(inet_server_addr());").unwrap();
        output.next().expect("psql has exited after an error").unwrap()
    };

    assert_eq!(insert_and_name_server(), nodes[0].host);
    wait_until_standbys_are_prepared(programs, nodes, 0, consumer);
    nodes[0].json(&["switchover", &nodes[1].name]);
    assert_eq!(insert_and_name_server(), nodes[1].host);
    consumer.assert_caught_up_with(&nodes[1]);

    drop(input);
    assert!(session.wait().unwrap().success());
}

fn open_table_file(node: &TestNode) -> File {
    let path = node.sql_in(DATABASE, "select pg_relation_filepath('orders')");
    File::open(node.data_dir().join("pgdata").join(path)).unwrap()
}

/// Lets the second node, which is active, commit a transaction that no standby receives, and kills it. Returns the rows
/// that its table `orders` had, once another node is active.
fn lose_active_node_with_its_last_commit(
    programs: &Programs,
    nodes: &mut [TestNode; 3],
    consumer: &LogicalConsumer,
) -> String {
    nodes[1].json(&["options", "set", "durability=one_node"]);
    wait_for_true("asynchronous commits", WAIT_TIMEOUT, || nodes[1].sql("show synchronous_standby_names").is_empty());
    wait_until_standbys_are_prepared(programs, nodes, 1, consumer);
    let [first, active, third] = nodes;
    let end = active.sql("select pg_current_wal_flush_lsn()");
    for standby in [&*first, &*third] {
        let has_replayed = format!("select pg_last_wal_replay_lsn() >= '{end}'");
        wait_for_true("the replay of all commits", WAIT_TIMEOUT, || standby.sql(&has_replayed) == "t");
    }

    // The firewall stays until the failover, as the kernel keeps sending what a dead server has written.
    let _firewall = PostgresFirewall::block(active);
    active.sql_in(
        DATABASE,
        "insert into orders values (21, 'added'); update orders set item = 'changed' where number = 1; checkpoint; \
         delete from orders where number = 2; insert into kept values (1000000)",
    );
    let lost_rows = rows(active, "orders");
    active.kill();
    find_active(&[&*first, &*third]);
    lost_rows
}

/// Returns the consumer if its slot survives a failover. Otherwise asserts that hasup reports the loss, and creates the
/// slot again, as an operator would.
fn resume_consumer(programs: &Programs, active: &TestNode, consumer: LogicalConsumer) -> Option<LogicalConsumer> {
    if programs.major >= SYNCHRONIZES_SLOTS {
        active.sql_in(DATABASE, "insert into kept default values");
        consumer.assert_caught_up_with(active);
        return Some(consumer);
    }

    drop(consumer);
    active.wait_for_status("a warning about the lost slot", |status| {
        status["cluster"]["warnings"].to_string().contains("logical replication slot changes")
    });
    active.sql_in(DATABASE, "select pg_create_logical_replication_slot('changes', 'test_decoding')");
    None
}

/// Waits until `former` is a standby again, and asserts that it has kept `table_file`, which a base backup would not.
fn assert_rewound(former: &TestNode, active: &TestNode, table_file: &File) {
    let event = format!("the database of {} was rewound", former.name);
    wait_until(WAIT_TIMEOUT, || {
        let history = active.hasup(&["history"]).out;
        require!(history.contains(&event), "{history}\n{}", former.log())
    });

    active.json(&["options", "set", "durability=two_nodes"]);
    wait_for_both_standbys(active);
    // The file is still open, so no new file can have its inode.
    assert_eq!(open_table_file(former).metadata().unwrap().ino(), table_file.metadata().unwrap().ino());
}

/// Loads the rows that `former` has extracted into the cluster, and drops them from the node.
fn salvage(programs: &Programs, former: &TestNode, active: &TestNode) {
    let (id, script) = wait_until(WAIT_TIMEOUT, || {
        let listed = former.json(&["salvage"]);
        let id = listed["found"][0]["id"].as_str().ok_or_else(|| format!("nothing is salvaged: {listed}"))?;
        let script = former.hasup(&["salvage", "export", id]).out;
        require!(script.contains("added") && !script.contains("keys are unknown"), "{listed}\n{script}")?;
        Ok((id.to_owned(), script))
    });

    let file = active.folder.path().join("rows.sql");
    fs::write(&file, script).unwrap();
    let mut psql = Command::new(programs.bin_dir.join("psql"));
    psql.args(["-Xq", "-U", "postgres", "-p", &active.ports[2].to_string(), "-h"]).arg(active.data_dir().join("sock"));
    output_of(psql.arg("-f").arg(file));
    former.json(&["salvage", "drop", &id]);
}
