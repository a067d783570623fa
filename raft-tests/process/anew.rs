//! A standby that is copied anew although it looks sound, and a lost machine in whose place another one comes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_tests::program::{beside_one, lacks_postgres, skip};
use serde_json::Value;

use crate::node::{Node, is_whole, pause, three, until_check};

/// What a page holds that was damaged.
const DAMAGE: [u8; 64] = [0xA5; 64];

/// Returns how many nodes vote, by the word of `node`.
fn votes(node: &Node) -> usize {
    let status = node.json(&["status"]);
    let has_vote = |node: &&Value| node["raft"] == "leader" || node["raft"] == "follower";
    status["nodes"].as_array().unwrap().iter().filter(has_vote).count()
}

/// Aim: damage that PostgreSQL has not met is gone after one command, and no client waits for that. Method: a page of a table is overwritten
/// on the disk of a standby, which has it in memory; rows are written meanwhile.
#[test]
fn a_standby_that_looks_sound_is_copied_anew_by_one_command() {
    let name = "a_standby_that_looks_sound_is_copied_anew_by_one_command";
    if let Some(why) = lacks_postgres() {
        return skip(name, &why);
    }
    let _place = beside_one();
    let [one, two, three] = three(191, &[]);
    one.sql("create table kept as select n as row, repeat('x', 500) as filler from generate_series(1, 2000) n");
    one.sql("create table written (row int)");
    let sum = "select count(*) || ' ' || sum(hashtextextended(kept::text, 0)) from kept";
    two.until("the standby has the rows", |_| two.sql("select to_regclass('kept') is not null") == "t");
    two.until("all of them", |_| two.sql(sum) == one.sql(sum));
    two.sql("checkpoint");
    let table = two.data_dir().join("pgdata").join(two.sql("select pg_relation_filepath('kept')"));
    File::options().write(true).open(&table).unwrap().write_all_at(&DAMAGE, 4096).unwrap();
    until_check(&two, "nothing shows it", |ended| ended.code == Some(0));

    one.hasup(&["nodes", "rebuild", "n9"]).fails(1, &["There is no node n9"]);
    one.hasup(&["nodes", "rebuild", "n191"]).fails(3, &["n191 is active", "Nothing was done", "`hasup switchover`"]);

    let is_over = AtomicBool::new(false);
    let (written, longest) = std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            let (mut rows, mut longest) = (0, Duration::ZERO);
            while !is_over.load(Ordering::Relaxed) {
                let began = Instant::now();
                one.sql("insert into written values (1)");
                (rows, longest) = (rows + 1, longest.max(began.elapsed()));
            }
            (rows, longest)
        });
        let told = three.hasup(&["nodes", "rebuild", "n192"]);
        is_over.store(true, Ordering::Relaxed);
        assert!(told.code == Some(0) && told.out.contains("n192 has a new copy of the database"), "{told:?}");
        writing.join().unwrap()
    });
    assert!(longest < Duration::from_secs(5), "a client waited for {longest:?}");
    assert_eq!(one.sql("select count(*) from written"), written.to_string());
    let table = two.data_dir().join("pgdata").join(two.sql("select pg_relation_filepath('kept')"));
    two.sql("checkpoint");
    let bytes = fs::read(&table).unwrap();
    assert!(!bytes.windows(DAMAGE.len()).any(|window| window == DAMAGE), "the damage is still there");
    assert_eq!(two.sql(sum), one.sql(sum));
    let history = one.hasup(&["history"]).out;
    assert!(
        history.contains("the database of n192 was copied") && history.contains("an operator ordered it"),
        "{history}"
    );
    one.until("commits may wait for it again", |status| {
        is_whole(status) && status["postgres"]["synchronous_standby_names"].to_string().contains("n2_i")
    });

    // with one standby gone, the other is needed
    drop(three);
    one.until("one is gone", |status| status["nodes"][2]["is_reachable"] == false);
    one.hasup(&["nodes", "rebuild", "n192"]).fails(3, &["n193 is unreachable", "Nothing was done"]);
    one.hasup(&["nodes", "rebuild", "n193"]).fails(3, &["n193 is unreachable", "`hasup nodes replace n193`"]);
}

/// Aim: another machine takes the place of a lost one by what the command prints, under its name and with its priority, and at no moment do
/// fewer nodes vote or hold commits. Method: once at the address of the lost one, and once elsewhere, after which the lost one comes back.
#[test]
fn another_machine_takes_the_place_of_a_lost_one() {
    let name = "another_machine_takes_the_place_of_a_lost_one";
    if let Some(why) = lacks_postgres() {
        return skip(name, &why);
    }
    let _place = beside_one();
    let [one, two, mut three] = three(194, &[]);
    one.sql("create table kept as select generate_series(1, 1000) as row");
    one.json(&["nodes", "set", "n196", "priority=150"]);
    one.hasup(&["nodes", "replace", "n196"])
        .fails(3, &["n196 is not lost", "Nothing was done", "hasup nodes rebuild n196"]);

    three.kill();
    let mut at_its_place = Node::new(197);
    (at_its_place.name, at_its_place.host, at_its_place.ports) = (three.name.clone(), three.host.clone(), three.ports);
    let three = replaced(&one, &three, at_its_place);

    // the founder, so that the cluster's first connection string names no member any more
    one.json(&["switchover", &two.name]);
    let (one, mut two) = (two, one);
    one.until("a whole cluster", |status| is_whole(status) && status["active_ready"] == true);
    two.kill();
    let mut elsewhere = Node::new(198);
    elsewhere.name.clone_from(&two.name);
    let new_two = replaced(&one, &two, elsewhere);
    assert_eq!(new_two.sql("select count(*) from kept"), "1000");
    crate::node::until_check(&one, "a healthy cluster", |ended| ended.code == Some(0));
    let notes = one.json(&["status"])["cluster"]["notes"].to_string();
    assert!(notes.contains("clients whose connection string is from before"), "{notes}");

    // the former one comes back, and is nobody
    two.run();
    two.until("a word that another one has its place", |status| {
        status["cluster"]["warnings"].to_string().contains("is no longer a member of this cluster")
    });
    for node in [&one, &new_two, &three] {
        node.until("nobody is disturbed by it", is_whole);
        assert!(!node.log().contains("panicked"), "{}", node.log());
    }
}

/// Has `new` take the place of `lost` as an operator would, by what `one` prints, and returns it.
fn replaced(one: &Node, lost: &Node, mut new: Node) -> Node {
    let name = lost.name.as_str();
    let silent = |status: &Value| {
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().any(|node| node["name"] == name && node["is_reachable"] == false)
    };
    let before = one.until("it is lost", silent);
    let place = before["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).cloned().unwrap();
    let told = one.json(&["nodes", "replace", name]);
    let command = told["join"].as_str().unwrap();
    assert!(command.starts_with("hasup join ") && command.ends_with(&format!(" --node-name {name}")), "{told}");
    let token = told["join_token"].as_str().unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let watching = scope.spawn(|| {
            let mut fewest = votes(one);
            while !is_over.load(Ordering::Relaxed) {
                fewest = fewest.min(votes(one));
                let names = one.sql("show synchronous_standby_names");
                assert!(names.starts_with("ANY"), "commits wait for nobody: {names}");
                pause();
            }
            fewest
        });
        let joined = new.join(one, token);
        assert_eq!(joined["state"], "standby", "{joined}");
        one.until("three nodes, and the lost one is gone", is_whole);
        is_over.store(true, Ordering::Relaxed);
        assert_eq!(watching.join().unwrap(), 3, "the lost one votes until its successor does");
    });
    let status = one.json(&["status"]);
    let now = status["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).cloned().unwrap();
    assert_eq!((&now["priority"], now["id"] == place["id"]), (&place["priority"], false), "{now}");
    new
}
