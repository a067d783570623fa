//! Test helpers that run third-party clients.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use raft_tests::wait::wait_until_every;

/// Default timeout for client commands and for polling, generous enough for a busy machine.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);

/// A child process that is killed on drop.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a client in the background, with its output in the file `log`.
pub(crate) fn spawn_logged(client: &mut Command, log: &Path) -> KillOnDrop {
    let log = File::create(log).unwrap();
    KillOnDrop(client.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
}

/// Runs a client command and asserts that it exits successfully within the timeout. Returns its standard output.
pub(crate) fn assert_succeeds(client: &Command) -> String {
    let mut command = Command::new("timeout");
    command
        .args(["--kill-after", "5", &DEFAULT_TIMEOUT.as_secs().to_string()])
        .arg(client.get_program())
        .args(client.get_args());
    command.envs(client.get_envs().filter_map(|(name, value)| Some((name, value?)))).stdin(Stdio::null());
    let ended = command.output().unwrap();
    let [out, err] = [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(ended.status.success(), "{client:?}: {}\n{out}{err}", ended.status);
    out
}

/// Polls `look` until it returns a value. Panics after the default timeout.
#[track_caller]
pub(crate) fn poll_until<T>(what: &str, find: impl FnMut() -> Option<T>) -> T {
    poll_until_timeout(DEFAULT_TIMEOUT, what, find)
}

/// Polls `look` until it returns a value. Panics after `limit`.
#[track_caller]
pub(crate) fn poll_until_timeout<T>(timeout: Duration, what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    wait_until_every(Duration::from_millis(100), timeout, || find().ok_or_else(|| format!("still waiting for {what}")))
}

/// Returns a free port that no earlier call has returned. The kernel may offer a port again until a server binds it.
pub(crate) fn free_port() -> u16 {
    static RETURNED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let port = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap().port();
        if RETURNED.lock().unwrap().insert(port) {
            return port;
        }
    }
}
