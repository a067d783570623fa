//! HAProxy takes the PostgreSQL that takes writes from hasup's DNS, and follows it from node to node.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{park_timeout, scope, spawn};
use std::time::{Duration, Instant};

use raft_tests::program::{beside_one, lacks_postgres, lacks_time, over_ipv6, skip};
use tempfile::TempDir;

use crate::node::{Node, is_whole};

const CHANGES: usize = 20;
/// The longest that clients may be led to another server than the one that takes writes.
const WRONG_FOR: Duration = Duration::from_secs(1);
/// Where each node says its role, and where the test's own server stands beside it.
const ROLE_PORT: u16 = 25_440;
const SERVER_PORT: u16 = 25_441;

const MANUAL: &str = include_str!("../../src/manual/consul.md");

/// A running HAProxy, with the resolver of the manual.
struct Haproxy {
    process: Child,
    port: u16,
    _folder: TempDir,
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Haproxy {
    fn start(node: &Node) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let resolver = &MANUAL[MANUAL.find("resolvers hasup\n").unwrap()..];
        let resolver =
            resolver[..resolver.find("\n\n").unwrap()].replace("127.0.0.1:8600", &format!("{}:8600", node.host));
        let text = format!(
            "defaults\n    mode tcp\n    timeout connect 1s\n    timeout client 1h\n    timeout server 1h\n{resolver}\n\
             listen postgresql\n    bind 127.0.0.1:{port}\n\
             \x20   server-template db 1 primary.postgresql.service.consul:{SERVER_PORT} resolvers hasup resolve-prefer ipv4 init-addr none\n"
        );
        let file = folder.path().join("haproxy.cfg");
        fs::write(&file, text).unwrap();
        let process = Command::new("haproxy").arg("-db").arg("-f").arg(&file).stdin(Stdio::null()).spawn().unwrap();
        Self { process, port, _folder: folder }
    }
}

/// Sends a text and returns the answer; empty where there is none.
fn ask(address: &str, text: &str) -> String {
    let mut answer = String::new();
    if let Ok(mut stream) = TcpStream::connect(address) {
        stream.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
        let _ = stream.write_all(text.as_bytes());
        let _ = stream.read_to_string(&mut answer);
    }
    answer
}

/// Something that was seen: the node that it was, and when it was asked for and answered.
struct Seen {
    node: String,
    asked: Instant,
    answered: Instant,
}

/// Asks `who` all the time, until `is_over`.
fn watch(is_over: &AtomicBool, who: impl Fn() -> Option<String>) -> Vec<Seen> {
    let mut seen = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let asked = Instant::now();
        seen.extend(who().map(|node| Seen { node, asked, answered: Instant::now() }));
        park_timeout(Duration::from_millis(5));
    }
    seen
}

/// Method: HAProxy knows servers by their addresses alone. So it is told another port than PostgreSQL's, at which a server of the test says on which
/// node it stands: that takes no time, however busy the machine is. Who takes writes, each node says itself.
#[test]
fn haproxy_follows_the_role_by_dns() {
    let name = "haproxy_follows_the_role_by_dns";
    if let Some(why) = lacks_postgres().or_else(lacks_time) {
        return skip(name, &why);
    }
    if Command::new("haproxy").arg("-v").output().is_err() {
        return skip(name, "haproxy is not installed");
    }
    if over_ipv6() {
        return skip(name, "all nodes have one address then, and so one port for DNS");
    }
    let _place = beside_one();
    let [mut one, mut two, mut three] = [236, 237, 238].map(|number| {
        let node = Node::new(number);
        let role = format!("balancer_listen = \"{}:{ROLE_PORT}\"\n", node.host);
        fs::write(node.folder.path().join("node.toml"), role).unwrap();
        let (server, own) = (TcpListener::bind((&*node.host, SERVER_PORT)).unwrap(), node.name.clone());
        spawn(move || server.incoming().flatten().for_each(|mut client| drop(client.write_all(own.as_bytes()))));
        node
    });
    let token = one.start(&[])["join_token"].as_str().unwrap().to_owned();
    two.join(&one, &token);
    three.join(&one, &token);
    one.until("a whole cluster", is_whole);
    let nodes = [one, two, three];
    let haproxy = Haproxy::start(&nodes[0]);
    let led = || Some(ask(&format!("127.0.0.1:{}", haproxy.port), "")).filter(|node| !node.is_empty());
    let writes = || {
        let is_active = |node: &&Node| {
            let request = format!("GET /primary HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", node.host);
            ask(&format!("{}:{ROLE_PORT}", node.host), &request).starts_with("HTTP/1.1 200")
        };
        nodes.iter().find(is_active).map(|node| node.name.clone())
    };
    let begun = Instant::now();
    while led().as_ref() != Some(&nodes[0].name) {
        assert!(begun.elapsed() < Duration::from_secs(60), "HAProxy found no server, and {:?} takes writes", writes());
    }

    let is_over = AtomicBool::new(false);
    let (writers, led) = scope(|scope| {
        let (writers, led) = (scope.spawn(|| watch(&is_over, writes)), scope.spawn(|| watch(&is_over, led)));
        for change in 1..=CHANGES {
            let next = &nodes[change % nodes.len()];
            next.json(&["switchover", "--to", &next.name]);
            next.until("the role moved", |status| is_whole(status) && status["active"] == next.name.as_str());
            // a role that moves on sooner than HAProxy asks is never seen by it
            let moved = Instant::now();
            while moved.elapsed() < 2 * WRONG_FOR {
                park_timeout(WRONG_FOR / 10);
            }
        }
        is_over.store(true, Ordering::Relaxed);
        (writers.join().unwrap(), led.join().unwrap())
    });

    // from one change to the next, one node takes writes
    let changes: Vec<&Seen> = writers.chunk_by(|one, next| one.node == next.node).map(|same| &same[0]).collect();
    assert_eq!(changes.len(), CHANGES + 1);
    let mut times = Vec::new();
    for (at, change) in changes.iter().enumerate().skip(1) {
        let next = changes.get(at + 1).map(|next| next.asked);
        let during = |seen: &&Seen| seen.asked >= change.asked && next.is_none_or(|next| seen.answered < next);
        let during: Vec<&Seen> = led.iter().filter(during).collect();
        let time = |seen: &&Seen| seen.answered - change.asked;
        // clients may be at the next one a moment before that says its role
        let wrong = during.iter().rfind(|seen| seen.node == changes[at - 1].node).map(time);
        let right = during.iter().find(|seen| seen.node == change.node).map(time);
        times.push((wrong.unwrap_or_default(), right.expect("clients find the new server")));
    }
    println!("{name}: for so long at a wrong server, and until the right one: {times:?}");
    let longest = times.iter().map(|(wrong, _)| *wrong).max().unwrap();
    assert!(longest <= WRONG_FOR, "clients were led to a server that takes no writes for {longest:?}");
    let latest = times.iter().map(|(_, right)| *right).max().unwrap();
    assert!(latest <= 2 * WRONG_FOR, "clients were led to the new server after {latest:?}");
}
