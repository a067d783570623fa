//! Tests of the local steps of a major upgrade, with a primary and a standby on real servers of two versions.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use hasup_base::sys::fs::write_volatile;
use hasup_base::types::{Lsn, Timeline};
use hasup_postgres::config::session_settings::session_options;
use hasup_postgres::config::{access, sync_standby_names};
use hasup_postgres::guard::procs::processes;
use hasup_postgres::{
    PgSession, Postgres, PostgresLayout, PostgresPrograms, PostgresSetup, SyncStandbyNamesSetting, provision, versions,
};
use hasup_upgrade::{
    CheckReport, Converted, OwnerCode, Source, UpgradeError, check, clean_up, convert_standby, discard_database,
    incomplete_install, install, install_observed, is_converted, outdated_extensions, read_bundle, rebuild_statistics,
    verify_stopped_at,
};
use raft_tests::program::{newest_postgres_bin_dir, skip, tool_bin_dir, tool_dir};
use tokio::time::Instant;

use crate::fixture::{TEST_TIMEOUT, TestCluster, TestNode, eventually, should_run, test_name};

const ID: u64 = 7;
/// A name that needs quoting in SQL, in a connection string and in a shell.
const SHOP: &str = "-sh op'\"=$x\\";
const SLOW_TIMEOUT: Duration = Duration::from_secs(300);

/// PostgreSQL 17.12 gives new columns an option that the earlier 19rc1 refuses, also without hasup.
const RESET_COLUMN_OPTION: &str = "update pg_attribute set attoptions = null where attoptions::text like '%pg_attver%'";

const SHOP_SCHEMA: &str = "
    create extension pg_stat_statements; create extension amcheck;
    create table item (id serial primary key, name text unique, body text);
    insert into item (name, body) select n, repeat(md5(n::text), n % 300) from generate_series(1, 3000) n;
    create table far (id int primary key using index tablespace far) tablespace far;
    insert into far select generate_series(1, 5000);
    create table part (id int) partition by range (id);
    create table part_1 partition of part default;
    insert into part select generate_series(1, 100);
    create unlogged table cache (id serial primary key); insert into cache select generate_series(1, 100);
    create materialized view names as select name from item;
    select lo_from_bytea(4711, convert_to(repeat('large', 5000), 'UTF8'));
    alter table item owner to app;
    create subscription feed connection 'host=/nonexistent' publication p with (connect = false);
    create table audit (tag text);
    create function audit() returns event_trigger language plpgsql as 'begin insert into public.audit values (tg_tag); end';
    create event trigger audit on ddl_command_end execute function audit();
    begin; select from item where id < 9 for share; savepoint s; update item set body = 'x' where id < 9; commit";
const SHOP_DIGEST: &str = "
    select concat_ws(' ', (select md5(string_agg(item::text, '' order by id)) from item), (select sum(id) from far),
      (select count(*) from part), (select count(*) from names), (select count(*) from audit), md5(lo_get(4711)),
      (select subname from pg_subscription))";

/// Returns the programs of the versions `old` and `new`, or `None` if this process must not run the test's body.
fn programs_to_run(old: u32, new: u32) -> Option<(PostgresPrograms, PostgresPrograms)> {
    let find = |major: u32| {
        let dir = match major {
            15 if Path::new("/usr/lib/postgresql/15/bin/postgres").is_file() => "/usr/lib/postgresql/15/bin".into(),
            15 => tool_dir("postgresql-15")?.join("usr/lib/postgresql/15/bin"),
            17 => tool_dir("debian-13")?.join("usr/lib/postgresql/17/bin"),
            19 => newest_postgres_bin_dir()?,
            _ => tool_bin_dir(&format!("postgresql-{major}"))?,
        };
        Ok::<PathBuf, String>(dir)
    };
    let dirs = find(old).and_then(|old| Ok([old, find(new)?])).inspect_err(|why| skip(&test_name(), why)).ok()?;
    should_run().then(|| dirs.map(|dir| PostgresPrograms::find(Some(&dir), None).unwrap()).into())
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

fn client(node: &TestNode, program: &str) -> Command {
    let mut command = Command::new(node.postgres.programs().path(program));
    command.arg("-h").arg(node.postgres.layout().socket_dir()).args(["-p", &node.port().to_string(), "-U", "postgres"]);
    command
}

async fn sql_in(node: &TestNode, database: &str, sql: &str) -> String {
    let address = (node.port(), node.postgres.programs().major);
    let settings = [("search_path", "public")];
    let session = PgSession::open_with(node.postgres.layout(), address, database, &settings, SLOW_TIMEOUT).await;
    let rows = session.unwrap().query("do what a test asks", sql, SLOW_TIMEOUT).await.unwrap();
    rows.last().and_then(|row| row.first().cloned().flatten()).unwrap_or_default()
}

fn use_programs(node: &mut TestNode, programs: &PostgresPrograms) {
    let layout = node.postgres.layout().clone();
    let settings = node.postgres.settings().clone();
    node.postgres = Arc::new(Postgres::new(PostgresSetup { layout, programs: programs.clone(), settings }));
}

async fn start_as_primary(node: &TestNode, generation: u64, timeline: u32) {
    node.start(None).await;
    sync_standby_names::set(&node.postgres, &SyncStandbyNamesSetting::Empty, true, TEST_TIMEOUT).await.unwrap();
    node.arm(generation, Duration::from_secs(600)).await;
    node.promote(generation, Timeline(timeline)).await;
    provision::create_roles(&node.postgres, TEST_TIMEOUT).await.unwrap();
}

fn append(path: &Path, text: &str) {
    write_volatile(path, (fs::read_to_string(path).unwrap() + text).as_bytes()).unwrap();
}

fn resize(path: &Path, change: i64) {
    let file = OpenOptions::new().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len().checked_add_signed(change).unwrap()).unwrap();
}

/// Returns the size and modification time of each file of the database, by its relative path.
fn file_states(layout: &PostgresLayout) -> BTreeMap<String, String> {
    let mut find = Command::new("find");
    find.arg("-L").arg(&layout.pgdata).args([
        "-name",
        "*.hasup-*",
        "-prune",
        "-o",
        "-type",
        "f",
        "-printf",
        "%P\\t%s %T@\\n",
    ]);
    run(&mut find)
        .lines()
        .map(|line| line.split_once('\t').unwrap())
        .map(|(path, state)| (path.into(), state.into()))
        .collect()
}

/// Asserts that no file and no process of an upgrade is left below `dir`.
fn assert_nothing_left(dir: &Path) {
    assert_eq!(run(Command::new("find").arg(dir).args(["-name", "*hasup-upgrade*", "-prune", "-print"])), "");
    assert_eq!(upgrade_processes(dir), Vec::<String>::new());
}

/// Returns the names of the processes that work in a staging directory below `dir`.
fn upgrade_processes(dir: &Path) -> Vec<String> {
    let name = |pid: u32| {
        let working_dir = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
        let is_of_upgrade = working_dir.starts_with(dir) && working_dir.to_string_lossy().contains("hasup-upgrade");
        fs::read_to_string(format!("/proc/{pid}/comm")).ok().filter(|_| is_of_upgrade)
    };
    processes().unwrap().iter().filter_map(|process| name(process.pid)).collect()
}

/// A primary and its standby.
struct Pair {
    primary: TestNode,
    standby: TestNode,
    new: PostgresPrograms,
    /// The generation of the primary, which is one less than its timeline.
    generation: u32,
    cluster: TestCluster,
}

impl Pair {
    /// Creates a pair with one table.
    async fn plain(old: &PostgresPrograms, new: PostgresPrograms) -> Self {
        let cluster = TestCluster::new();
        let primary = cluster.make_primary(cluster.node_with_programs(1, Some(&old.bin_dir)).await).await;
        primary.sql("create table t as select generate_series(1, 5000) as id").await;
        let standby = cluster.standby(2, &primary).await;
        Self { primary, standby, new, generation: 1, cluster }
    }

    /// Creates a pair with all kinds of objects, a tablespace in another location on each node, and a moved `pg_wal`.
    async fn rich(old: &PostgresPrograms, new: PostgresPrograms) -> Self {
        let cluster = TestCluster::new();
        let dir = |name: &str| cluster.folder.path().join(name);
        let mut primary = cluster.node_with_programs(1, Some(&old.bin_dir)).await;
        let mut standby = cluster.node_with_programs(2, Some(&old.bin_dir)).await;
        for node in [&mut primary, &mut standby] {
            node.set_parameter("shared_preload_libraries", "pg_stat_statements");
            node.set_parameter("max_locks_per_transaction", "70");
        }
        let primary = cluster.make_primary(primary).await;

        fs::create_dir(dir("far1")).unwrap();
        let shop = format!("\"{}\"", SHOP.replace('"', "\"\""));
        primary.sql("create role app login password 'secret'; create table t as select 1 as id").await;
        primary.sql(&format!("create tablespace far location '{}'", dir("far1").display())).await;
        primary.sql(&format!("create database {shop} owner app")).await;
        sql_in(&primary, SHOP, SHOP_SCHEMA).await;
        for database in ["postgres", SHOP] {
            sql_in(&primary, database, RESET_COLUMN_OPTION).await;
        }
        sql_in(&primary, SHOP, "vacuum full pg_class, pg_attribute, pg_largeobject, pg_authid").await;
        sql_in(&primary, SHOP, "vacuum analyze").await;
        if versions::LOGIN_TRIGGERS.contains(old.major) {
            sql_in(&primary, SHOP, "create event trigger logins on login execute function audit()").await;
        }
        // The owner of a database must not be able to disturb the upgrade.
        for setting in ["default_transaction_read_only = on", "role = app", "statement_timeout = 1"] {
            primary.sql(&format!("alter database {shop} set {setting}")).await;
        }

        let mut copy = client(&primary, "pg_basebackup");
        copy.args(["--checkpoint=fast", "--no-sync", "-D"]).arg(&standby.postgres.layout().pgdata);
        copy.arg(format!("--tablespace-mapping={}={}", dir("far1").display(), dir("far2").display()));
        run(copy.arg("--waldir").arg(dir("wal2")));

        primary.stop().await;
        let layout = primary.postgres.layout();
        fs::rename(layout.wal_dir(), dir("wal1")).unwrap();
        symlink("../../wal1", layout.wal_dir()).unwrap();
        fs::rename(layout.pgdata.join("pg_replslot"), dir("slots1")).unwrap();
        symlink(dir("slots1"), layout.pgdata.join("pg_replslot")).unwrap();
        fs::rename(&standby.postgres.layout().pgdata, dir("data2")).unwrap();
        symlink(dir("data2"), &standby.postgres.layout().pgdata).unwrap();
        for node in [&primary, &standby] {
            let pgdata = &node.postgres.layout().pgdata;
            write_volatile(&pgdata.join("own.conf"), format!("cluster_name = 'n{}'\n", node.id).as_bytes()).unwrap();
            append(&pgdata.join("postgresql.conf"), "include 'own.conf'\n");
        }

        let mut pair = Self { primary, standby, new, generation: 1, cluster };
        pair.start().await;
        pair.primary.sql("select pg_create_physical_replication_slot('theirs')").await;
        pair
    }

    fn dir(&self) -> &Path {
        self.cluster.folder.path()
    }

    fn layouts(&self) -> [&PostgresLayout; 2] {
        [self.primary.postgres.layout(), self.standby.postgres.layout()]
    }

    /// Starts both nodes as standbys, promotes the primary to the next timeline, and waits until the other streams.
    async fn start(&mut self) {
        self.generation += 1;
        let generation = u64::from(self.generation);
        start_as_primary(&self.primary, generation, self.generation + 1).await;
        self.standby.start(Some(&self.standby.follow(&self.primary, generation))).await;
        self.standby.wait_until_streaming(generation).await;
        self.standby.wait_for_replay_of(&self.primary).await;
    }

    /// Stops both nodes at the primary's shutdown checkpoint, and returns it.
    async fn stop(&self) -> Lsn {
        self.primary.stop().await;
        let checkpoint = self.primary.postgres.shutdown_position().await.unwrap().position.lsn;
        eventually("the standby replays the checkpoint", async || {
            let has_replayed = self.standby.postgres.has_replayed(Lsn(checkpoint.0 + 1), TEST_TIMEOUT).await;
            if matches!(has_replayed, Ok(true)) { Ok(()) } else { Err(format!("{has_replayed:?}")) }
        })
        .await;
        self.standby.stop().await;
        checkpoint
    }

    async fn prepare(&self) -> Source {
        Source::prepare(&self.primary.postgres, &self.new, ID, OwnerCode::Refuse).await.unwrap()
    }

    async fn convert_standby(&self, checkpoint: Lsn) -> Result<(), UpgradeError> {
        let layout = self.primary.postgres.layout();
        let fetch = async |offset| read_bundle(layout, ID, offset, 1 << 20).map_err(io::Error::other);
        assert_send(convert_standby(&self.standby.postgres, ID, checkpoint, fetch)).await
    }

    /// Stops and converts both nodes, and prints the times.
    async fn convert(&self, source: Source) -> Converted {
        let checkpoint = self.stop().await;
        let before = self.layouts().map(file_states);

        let started = Instant::now();
        let converted = assert_send(source.convert(&self.primary.postgres)).await.unwrap();
        let primary_time = started.elapsed();
        self.convert_standby(checkpoint).await.unwrap();
        let standby_time = started.elapsed() - primary_time;
        let bundle_bytes = read_bundle(self.layouts()[0], ID, 0, usize::MAX).unwrap().len();
        println!("convert: {primary_time:?}, convert_standby: {standby_time:?}, bundle: {bundle_bytes} bytes");

        assert!(self.layouts().map(file_states) == before, "the conversion has changed the old database");
        assert!(self.layouts().iter().all(|layout| is_converted(layout, ID).unwrap()));
        converted
    }

    async fn start_new_version(&mut self) {
        use_programs(&mut self.primary, &self.new);
        use_programs(&mut self.standby, &self.new);
        self.start().await;
    }

    async fn install_and_start(&mut self) {
        self.layouts().iter().for_each(|layout| install(layout, ID).unwrap());
        self.start_new_version().await;
    }

    /// Asserts that a new row reaches the standby, and that both nodes have the same rows.
    async fn assert_replicates(&self) {
        self.primary.sql("insert into t select generate_series(1, 2000)").await;
        self.standby.wait_for_replay_of(&self.primary).await;
        let digest = "select count(*) || ' ' || sum(id) from t";
        assert_eq!(self.standby.sql(digest).await, self.primary.sql(digest).await);
    }

    async fn assert_shop_is_intact(&self, digest: &str) {
        for node in [&self.primary, &self.standby] {
            assert_eq!(sql_in(node, SHOP, SHOP_DIGEST).await, digest);
            let mut amcheck = client(node, "pg_amcheck");
            let options = session_options(node.postgres.programs().major, true);
            amcheck.env("PGOPTIONS", format!("-c statement_timeout=0{options}")).arg("--database=-sh*");
            run(amcheck.args(["--heapallindexed", "--exclude-relation=cache*"]));
        }
    }
}

fn assert_send<F: Future + Send>(future: F) -> F {
    future
}

#[track_caller]
fn assert_mentions(messages: &[String], parts: &[&str]) {
    let is_match = |message: &String| parts.iter().all(|part| message.contains(part));
    assert!(messages.iter().any(is_match), "no message has {parts:?}: {messages:#?}");
}

async fn upgrade_keeps_everything(old: u32, new: u32) {
    let Some((old, new)) = programs_to_run(old, new) else { return };
    let mut pair = Pair::rich(&old, new).await;
    let report = assert_send(check(&pair.standby.postgres, &pair.new, ID, OwnerCode::Refuse)).await.unwrap();
    assert!(report.obstacles.is_empty() && report.conversion_time > Duration::ZERO, "{report:#?}");
    assert_nothing_left(pair.dir());

    // Neither a new table nor a rewritten one is on the list of files to link.
    let source = assert_send(Source::prepare(&pair.primary.postgres, &pair.new, ID, OwnerCode::Refuse)).await.unwrap();
    sql_in(&pair.primary, SHOP, "insert into cache values (500); create table late as select 42").await;
    sql_in(&pair.primary, SHOP, RESET_COLUMN_OPTION).await;
    sql_in(&pair.primary, SHOP, "vacuum full part_1, pg_proc").await;
    let digest = sql_in(&pair.primary, SHOP, SHOP_DIGEST).await;
    let item_file = sql_in(&pair.primary, SHOP, "select pg_relation_filepath('item')").await;
    let inodes = |pair: &Pair| pair.layouts().map(|layout| layout.pgdata.join(&item_file).metadata().unwrap().ino());
    let old_inodes = inodes(&pair);
    let converted = pair.convert(source).await;

    // Each run is interrupted after one step, so that the next starts from each possible state.
    for layout in pair.layouts() {
        while install_observed(layout, ID, || Err(io::Error::other("crash"))).is_err() {
            if incomplete_install(layout).unwrap() == Some(ID) {
                assert!(matches!(clean_up(layout), Err(UpgradeError::InstallIncomplete { id: ID })));
            }
            assert!(is_converted(layout, ID).unwrap() && layout.pgdata.join("PG_VERSION").is_file());
        }
    }
    let [first, second] = pair.layouts().map(|layout| file_states(layout).into_keys().collect::<Vec<_>>());
    assert_eq!(first, second);
    assert_eq!(inodes(&pair), old_inodes, "the table was copied");

    pair.start_new_version().await;
    for layout in pair.layouts() {
        install(layout, ID).unwrap();
        clean_up(layout).unwrap();
        assert!(layout.wal_dir().is_symlink());
    }
    assert_nothing_left(pair.dir());
    pair.assert_replicates().await;
    pair.assert_shop_is_intact(&digest).await;

    for node in [&pair.primary, &pair.standby] {
        let location = pair.dir().join(format!("far{}", node.id));
        let facts =
            "select concat_ws(' ', system_identifier, current_setting('cluster_name'), pg_tablespace_location(oid),
                       current_setting('max_locks_per_transaction'), (select count(*) from pg_replication_slots))
                     from pg_control_system(), pg_tablespace where spcname = 'far'";
        assert_eq!(
            node.sql(facts).await,
            format!("{} n{} {} 70 0", converted.system_identifier, node.id, location.display())
        );
        assert_eq!(fs::read_dir(location).unwrap().count(), 1);
        assert_eq!(sql_in(node, SHOP, "table late").await, "42");
    }
    let next_transaction: u64 = pair.primary.sql("select pg_current_xact_id()").await.parse().unwrap();
    assert!((converted.next_transaction..converted.next_transaction + 50).contains(&next_transaction));
    let writes = "insert into cache values (1); insert into item (name) values ('new');
                  select (select count(*) from cache) = 1 and currval('item_id_seq') > 3000";
    assert_eq!(sql_in(&pair.primary, SHOP, writes).await, "t");

    assert_send(rebuild_statistics(&pair.primary.postgres)).await.unwrap();
    let analyzed = "select count(distinct tablename) from pg_stats where tablename in ('item', 'part', 'late')";
    assert_eq!(sql_in(&pair.primary, SHOP, analyzed).await, "3");
    let outdated = assert_send(outdated_extensions(&pair.primary.postgres)).await.unwrap();
    assert!(outdated.contains(&format!("pg_stat_statements in {SHOP}")), "{outdated:?}");
}

#[tokio::test]
#[ignore = "extended"]
async fn upgrade_from_the_oldest_to_the_newest_version_keeps_everything() {
    upgrade_keeps_everything(14, 19).await;
}

#[tokio::test]
#[ignore = "full"]
async fn upgrade_from_14_to_15_keeps_everything() {
    upgrade_keeps_everything(14, 15).await;
}

#[tokio::test]
#[ignore = "full"]
async fn upgrade_from_15_to_17_keeps_everything() {
    upgrade_keeps_everything(15, 17).await;
}

#[tokio::test]
#[ignore = "full"]
async fn upgrade_from_15_to_the_newest_version_keeps_everything() {
    upgrade_keeps_everything(15, 19).await;
}

#[tokio::test]
#[ignore = "full"]
async fn upgrade_from_17_to_the_newest_version_keeps_everything() {
    upgrade_keeps_everything(17, 19).await;
}

#[tokio::test]
#[ignore = "full"]
async fn abort_at_each_step_leaves_the_old_database_intact() {
    let Some((old, new)) = programs_to_run(15, 18) else { return };
    let mut pair = Pair::rich(&old, new).await;
    let digest = sql_in(&pair.primary, SHOP, SHOP_DIGEST).await;
    let a_server_runs = async |dir: &Path| {
        while !upgrade_processes(dir).iter().any(|name| name == "pg_restore\n") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };

    // A cancelled check, and a conversion of a server that still runs.
    tokio::select! {
        report = check(&pair.primary.postgres, &pair.new, ID, OwnerCode::Refuse) => panic!("{report:?}"),
        () = a_server_runs(pair.dir()) => {}
    }
    assert_eq!(upgrade_processes(pair.dir()), Vec::<String>::new());
    let staging = pair.layouts()[0].upgrade_staging_dir();
    eventually(
        "the check's files are removed",
        async || if staging.path().is_dir() { Err(String::new()) } else { Ok(()) },
    )
    .await;
    let refusal = pair.prepare().await.convert(&pair.primary.postgres).await;
    assert!(matches!(refusal, Err(UpgradeError::NotStopped { .. })), "{refusal:?}");

    // The future is dropped while `pg_upgrade` runs, or forgotten as in a crash of the daemon.
    for is_crash in [false, true] {
        let source = pair.prepare().await;
        pair.stop().await;
        let mut conversion = Box::pin(source.convert(&pair.primary.postgres));
        tokio::select! {
            converted = &mut conversion => panic!("{converted:?}"),
            () = a_server_runs(pair.dir()) => {}
        }
        if is_crash {
            std::mem::forget(conversion);
        } else {
            drop(conversion);
            assert_eq!(upgrade_processes(pair.dir()), Vec::<String>::new());
        }
        assert!(matches!(install(pair.layouts()[0], ID), Err(UpgradeError::NotConverted)));
        clean_up(pair.layouts()[0]).unwrap();
        assert_nothing_left(pair.dir());
        pair.start().await;
    }

    // The old version is restarted after complete conversions, which are outdated from then on.
    pair.convert(pair.prepare().await).await;
    pair.start().await;
    pair.assert_replicates().await;
    pair.stop().await;
    for layout in pair.layouts() {
        assert!(!is_converted(layout, ID).unwrap());
        assert!(matches!(install(layout, ID), Err(UpgradeError::NotConverted)));
    }
    pair.start().await;
    pair.layouts().iter().for_each(|layout| clean_up(layout).unwrap());
    assert_nothing_left(pair.dir());
    pair.assert_replicates().await;
    pair.assert_shop_is_intact(&digest).await;

    pair.stop().await;
    discard_database(pair.layouts()[1]).unwrap();
    for emptied in ["far2", "wal2"] {
        assert_eq!(fs::read_dir(pair.dir().join(emptied)).unwrap().count(), 0);
    }
}

#[tokio::test]
#[ignore = "full"]
async fn standby_is_converted_only_if_its_data_equals_the_primarys() {
    let Some((old, new)) = programs_to_run(15, 16) else { return };
    let mut pair = Pair::plain(&old, new).await;
    let late = pair.cluster.standby(3, &pair.primary).await;
    late.stop().await;
    let moved_wal = pair.dir().join("wal3");
    fs::rename(late.postgres.layout().wal_dir(), &moved_wal).unwrap();
    symlink(&moved_wal, late.postgres.layout().wal_dir()).unwrap();

    pair.primary.sql("create table u as table t").await;
    let file = async |table: &str| pair.primary.sql(&format!("select pg_relation_filepath('{table}')")).await;
    let [t, u] = [file("t").await, file("u").await];
    let source = pair.prepare().await;
    let running = verify_stopped_at(&pair.standby.postgres, Lsn(0)).await;
    assert!(matches!(running, Err(UpgradeError::NotStopped { .. })), "{running:?}");
    let checkpoint = pair.stop().await;

    // Each node has unused pages that the other lacks.
    let [primary, standby] = pair.layouts();
    resize(&primary.pgdata.join(&t), 3 * 8192);
    resize(&standby.pgdata.join(&u), 2 * 8192);
    source.convert(&pair.primary.postgres).await.unwrap();

    let fetch = async |offset| read_bundle(primary, ID, offset, 1 << 20).map_err(io::Error::other);
    let early = convert_standby(&late.postgres, ID, checkpoint, fetch).await;
    assert!(matches!(early, Err(UpgradeError::WrongPosition { .. })), "{early:?}");
    let truncated = async |offset| if offset == 0 { fetch(0).await } else { Ok(Vec::new()) };
    let damaged = convert_standby(&pair.standby.postgres, ID, checkpoint, truncated).await;
    assert!(matches!(damaged, Err(UpgradeError::InvalidBundle(_))), "{damaged:?}");

    let path = standby.pgdata.join(&t);
    let intact = fs::read(&path).unwrap();
    for contents in [Some(intact[8192..].to_vec()), Some(intact.repeat(2)), None] {
        fs::remove_file(&path).unwrap();
        contents.inspect(|contents| write_volatile(&path, contents).unwrap());
        let refusal = pair.convert_standby(checkpoint).await;
        assert!(
            matches!(&refusal, Err(UpgradeError::DamagedFile { path: named, .. }) if *named == path),
            "{refusal:?}"
        );
        assert!(!is_converted(standby, ID).unwrap());
    }
    write_volatile(&path, &intact).unwrap();
    verify_stopped_at(&pair.standby.postgres, checkpoint).await.unwrap();
    pair.convert_standby(checkpoint).await.unwrap();
    pair.install_and_start().await;
    pair.assert_replicates().await;

    // The node that was left behind takes a base backup of the new version.
    let mut late = late;
    let own_file = late.postgres.layout().pgdata.join("notes");
    write_volatile(&own_file, b"own").unwrap();
    for _ in 0..2 {
        discard_database(late.postgres.layout()).unwrap();
    }
    use_programs(&mut late, &pair.new);
    late.copy_from(&pair.primary).await;
    late.start(Some(&late.follow(&pair.primary, 2))).await;
    late.wait_until_streaming(2).await;
    assert_eq!(late.sql("select count(*) from u").await, "5000");
    assert_eq!(fs::read_link(late.postgres.layout().wal_dir()).unwrap(), moved_wal);
    assert!(own_file.is_file());
    assert!(matches!(discard_database(late.postgres.layout()), Err(UpgradeError::NotStopped { .. })));
}

#[tokio::test]
#[ignore = "full"]
async fn database_of_another_install_user_keeps_its_properties() {
    let Some((old, new)) = programs_to_run(15, 18) else { return };
    let cluster = TestCluster::new();
    let primary = cluster.node_with_programs(1, Some(&old.bin_dir)).await;
    let layout = primary.postgres.layout().clone();
    let options = ["--username=the owner", "--encoding=LATIN1", "--locale=C", "--allow-group-access", "--no-sync"];
    run(Command::new(old.path("initdb")).args(options).arg(&layout.pgdata));
    let script = cluster.folder.path().join("setup.sql");
    write_volatile(&script, b"create role postgres superuser login\n").unwrap();
    let mut setup = Command::new(old.path("postgres"));
    run(setup.args(["--single", "-D"]).arg(&layout.pgdata).arg("postgres").stdin(fs::File::open(script).unwrap()));
    write_volatile(&layout.adopted_file(), b"").unwrap();
    append(&layout.pgdata.join("postgresql.auto.conf"), "work_mem = '5MB'\n");

    // With a read-only parent, the staging directory is inside the data directory, as with a mount point.
    let disk = cluster.folder.path().join("disk");
    fs::create_dir(&disk).unwrap();
    fs::rename(&layout.pgdata, disk.join("data")).unwrap();
    symlink(disk.join("data"), &layout.pgdata).unwrap();
    fs::set_permissions(&disk, fs::Permissions::from_mode(0o500)).unwrap();

    start_as_primary(&primary, 1, 2).await;
    primary.sql("create table t as select 1 as id").await;
    let standby = cluster.standby(2, &primary).await;
    fs::set_permissions(&standby.postgres.layout().pgdata, fs::Permissions::from_mode(0o750)).unwrap();
    let mut pair = Pair { primary, standby, new, generation: 1, cluster };
    let report = check(&pair.primary.postgres, &pair.new, ID, OwnerCode::Refuse).await.unwrap();
    assert_eq!(report.obstacles, Vec::<String>::new());

    pair.convert(pair.prepare().await).await;
    assert!(layout.upgrade_staging_dir().path().starts_with(disk.join("data")));
    pair.install_and_start().await;
    pair.assert_replicates().await;
    for node in [&pair.primary, &pair.standby] {
        clean_up(node.postgres.layout()).unwrap();
        let facts =
            "select concat_ws(' ', 10::regrole, current_setting('server_encoding'), current_setting('work_mem'),
                       current_setting('data_checksums'), current_setting('wal_segment_size'))";
        assert_eq!(node.sql(facts).await, "\"the owner\" LATIN1 5MB off 16MB");
        let layout = node.postgres.layout();
        assert_eq!(layout.pgdata.join("global/pg_control").metadata().unwrap().mode() & 0o777, 0o640);
        assert!(layout.is_adopted());
    }
    assert_nothing_left(pair.dir());
    fs::set_permissions(&disk, fs::Permissions::from_mode(0o700)).unwrap();
}

#[tokio::test]
#[ignore = "full"]
async fn database_with_another_locale_provider_passes_the_rehearsal() {
    let Some((old, new)) = programs_to_run(18, 19) else { return };
    let cluster = TestCluster::new();
    let node = cluster.node_with_programs(1, Some(&old.bin_dir)).await;
    let options =
        ["--encoding=UTF8", "--locale=C", "--locale-provider=builtin", "--builtin-locale=C.UTF-8", "--no-sync"];
    run(Command::new(old.path("initdb")).args(options).arg(&node.postgres.layout().pgdata));
    start_as_primary(&node, 1, 2).await;
    node.sql("create table t (word text primary key); select lo_from_bytea(4711, 'large')").await;

    let report = check(&node.postgres, &new, ID, OwnerCode::Refuse).await.unwrap();
    assert!(report.obstacles.is_empty() && report.conversion_time > Duration::ZERO, "{report:#?}");
}

#[tokio::test]
#[ignore = "full"]
async fn check_reports_all_obstacles_at_once() {
    let Some((old, new)) = programs_to_run(15, 19) else { return };
    let cluster = TestCluster::new();
    let mut node = cluster.node_with_programs(1, Some(&old.bin_dir)).await;
    node.set_parameter("max_prepared_transactions", "2");
    node.set_parameter("shared_preload_libraries", "old_snapshot");
    let node = cluster.make_primary(node).await;
    let layout = node.postgres.layout();

    let space = cluster.folder.path().join("space");
    fs::create_dir_all(space.join("PG_19_1")).unwrap();
    append(&layout.pgdata.join("postgresql.conf"), "vacuum_defer_cleanup_age = 0\n");
    let radius = "host all bob 127.0.0.1/32 radius radiusservers=127.0.0.1 radiussecrets=hidden".to_owned();
    access::admit_clients(&node.postgres, &[radius]).unwrap();
    for sql in [
        "create extension adminpack; create table procedures (p regproc)",
        "create table words (word text collate \"de-x-icu\" primary key)",
        "create unlogged table cache as select 1; create unlogged table unused ()",
        "create role bob; alter role bob set force_parallel_mode = on; alter role bob set search_path = a, \"b'c\"",
        "create database closed allow_connections false",
        "select pg_create_physical_replication_slot('theirs'), pg_create_physical_replication_slot('hasup_n2')",
        "create subscription feed connection 'host=/nonexistent password=hidden' publication p with (connect = false)",
        "select pg_replication_origin_create('applier')",
        "begin; prepare transaction 'pending'",
        &format!("create tablespace space location '{}'", space.display()),
    ] {
        node.sql(sql).await;
    }

    let CheckReport { obstacles, warnings, .. } = check(&node.postgres, &new, ID, OwnerCode::Refuse).await.unwrap();
    println!("{obstacles:#?}\n{warnings:#?}");
    for parts in [
        &["shared_preload_libraries", "old_snapshot"][..],
        &["refuses a setting", "vacuum_defer_cleanup_age"],
        &["ALTER ROLE bob RESET force_parallel_mode"],
        &["access rule", "radius"],
        &["lacks the extension adminpack"],
        &["library adminpack"],
        &["locale de of ICU"],
        &["\"closed\" accepts no connections"],
        &["'pending' in the database postgres"],
        &["PG_19_1 exists already"],
        &["pg_upgrade", "public.procedures.p"],
    ] {
        assert_mentions(&obstacles, parts);
    }
    assert_eq!(obstacles.len(), 11);
    for parts in [["slot theirs"], ["origin \"applier\""], ["subscription feed"], ["switchover: public.cache."]] {
        assert_mentions(&warnings, &parts);
    }
    assert_eq!(warnings.len(), 4);
    assert!(!format!("{obstacles:?}{warnings:?}").contains("hidden"));
    assert_nothing_left(cluster.folder.path());

    let incomplete = PostgresPrograms { bin_dir: cluster.folder.path().to_owned(), major: new.major };
    assert_mentions(
        &check(&node.postgres, &incomplete, ID, OwnerCode::Refuse).await.unwrap().obstacles,
        &["lacks", "pg_upgrade"],
    );
    assert_mentions(
        &check(&node.postgres, &old, ID, OwnerCode::Refuse).await.unwrap().obstacles,
        &["Choose a higher version"],
    );
}

#[tokio::test]
#[ignore = "full"]
async fn thousand_tables_are_converted_with_a_small_bundle() {
    let Some((old, new)) = programs_to_run(15, 17) else { return };
    let mut pair = Pair::plain(&old, new).await;
    let create = "do $$ begin for n in 1..1000 loop
                    execute format('create table t%s (id serial primary key, body text)', n);
                    execute format('insert into t%s (body) select generate_series(1, 500)', n);
                    if n % 100 = 0 then commit; end if;
                  end loop; end $$";
    sql_in(&pair.primary, "postgres", create).await;
    sql_in(&pair.primary, "postgres", "vacuum analyze").await;
    println!("{:?}", check(&pair.primary.postgres, &pair.new, ID, OwnerCode::Refuse).await.unwrap());
    pair.primary.postgres.checkpoint(SLOW_TIMEOUT).await.unwrap();

    pair.convert(pair.prepare().await).await;
    assert_eq!(read_bundle(pair.layouts()[0], ID, 32 << 20, 1).unwrap(), [0_u8; 0]);
    let started = Instant::now();
    install(pair.layouts()[0], ID).unwrap();
    println!("install: {:?}", started.elapsed());

    pair.install_and_start().await;
    pair.assert_replicates().await;
    assert_eq!(pair.standby.sql("select count(*) from t1000").await, "500");
}
