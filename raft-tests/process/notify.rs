//! Tests the commands of `hasup notify` against a local listener. `raft-tests/systemd/test_notify.py` tests what a broken
//! cluster sends.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

use raft_tests::program::{acquire_test_slot, postgres_skip_reason, skip};
use serde_json::Value;

use crate::node::TestNode;

/// Starts a webhook that accepts only the path `/good-secret`, and quotes any other. Returns its port and its requests.
fn listen() -> (u16, Receiver<Value>) {
    let (listener, (bodies, received)) = (TcpListener::bind("127.0.0.1:0").unwrap(), channel());
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let head: Vec<String> =
                stream.by_ref().lines().map(Result::unwrap).take_while(|it| !it.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
            let mut body = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut body).unwrap();
            let is_good = head[0].starts_with("POST /good-secret ");
            if is_good {
                bodies.send(serde_json::from_slice(&body).unwrap()).unwrap();
            }
            let status = if is_good { "200 OK" } else { "404 Not Found" };
            write!(stream.get_mut(), "HTTP/1.1 {status}\r\nconnection: close\r\n\r\n{}", head[0]).unwrap();
        }
    });
    (port, received)
}

#[test]
fn receiver_is_tested_before_it_is_added_and_its_secret_is_never_shown() {
    if let Some(why) = postgres_skip_reason() {
        return skip("receiver_is_tested_before_it_is_added_and_its_secret_is_never_shown", &why);
    }
    let _slot = acquire_test_slot();
    let (mut node, (port, received)) = (TestNode::new(250), listen());
    node.start(&["--no-postgres"]);
    let dir = tempfile::tempdir().unwrap();
    let add = |path: &str, more: &[&str]| {
        let file = dir.path().join("url");
        fs::write(&file, format!("\u{feff}http://127.0.0.1:{port}/{path}\r\n")).unwrap();
        node.hasup(&[&["notify", "add", "webhook", "--url-file", file.to_str().unwrap()], more].concat())
    };

    add("wrong-secret", &[]).assert_fails(3, &["HTTP 404", "POST /***", "Nothing was added"]);
    assert_eq!(node.json(&["notify", "list"])["receivers"], serde_json::json!([]));
    add("good-secret", &["--json"]).json();
    assert_eq!(received.try_recv().unwrap()["events"][0]["kind"], "test");
    add("good-secret", &["--json"]).json();
    assert!(received.try_recv().is_err(), "repeating the command changes and sends nothing");
    add("other-secret", &["--no-test"]).assert_fails(3, &["--replace"]);
    assert_eq!(node.json(&["notify", "test"])["results"][0]["failure"], Value::Null);
    add("other-secret", &["--no-test", "--replace", "--json"]).json();
    assert!(node.hasup(&["notify", "test"]).out.contains("failed: HTTP 404"));
    node.hasup(&["notify", "add", "webhook", "http://127.0.0.1/?key=1"]).assert_fails(2, &["may be a secret"]);

    let shown = format!("{} {} {}", node.json(&["notify", "list"]), node.json(&["history"]), node.log());
    assert!(shown.contains(&format!("http://127.0.0.1:{port}/***")) && !shown.contains("-secret"), "{shown}");
    node.json(&["notify", "remove", "webhook"]);
    node.hasup(&["notify", "test"]).assert_fails(3, &["no receivers"]);
}
