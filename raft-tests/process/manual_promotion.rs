//! Test of a standby that an operator promotes outside hasup.

use std::fs;

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};

use crate::node::{postgres_bin_dir, run_as_postgres, start_cluster, wait_for_check};

/// A manually promoted standby automatically becomes a standby again, without its own writes, and the history names the
/// cause. A trigger file, which PostgreSQL supports up to version 15, does not promote it.
#[test]
#[ignore = "full"]
fn manually_promoted_standby_is_rebuilt_and_the_cause_is_recorded() {
    let name = "manually_promoted_standby_is_rebuilt_and_the_cause_is_recorded";
    if let Some(why) = postgres_skip_reason() {
        return skip(name, &why);
    }
    let _place = acquire_test_slot();
    let [first, mut second, _third] = start_cluster(134, &[]);
    first.sql("create table kept as select 1 as row");
    let pgdata = second.data_dir().join("pgdata");
    let has_trigger = second.sql("select count(*) from pg_settings where name = 'promote_trigger_file'") == "1";
    if has_trigger {
        let (conf, trigger) = (pgdata.join("postgresql.conf"), second.data_dir().join("trigger"));
        let text = fs::read_to_string(&conf).unwrap();
        fs::write(&conf, format!("{text}promote_trigger_file = '{}'\n", trigger.display())).unwrap();
        second.stop();
        second.run();
        wait_for_check(&second, "the standby that was restarted", |ended| ended.code == Some(0));
        assert_eq!(second.sql("show promote_trigger_file"), "");
    }

    let rebuilds = || first.hasup(&["history"]).out.matches(&format!("the database of {} was", second.name)).count();
    let before = rebuilds();
    run_as_postgres(&postgres_bin_dir().join("pg_ctl"), &["-D", &pgdata.display().to_string(), "-W", "promote"]);
    first.wait_for_status("the rebuild", |_| rebuilds() > before);
    wait_for_check(&second, "the standby that was promoted", |ended| ended.code == Some(0));
    let history = first.hasup(&["history"]).out;
    assert!(history.contains(&format!("{} was promoted without hasup", second.name)), "{history}");
    first.sql("insert into kept values (2)");
    second.wait_for_status("the rows", |_| second.sql("select count(*) from kept") == "2");
}
