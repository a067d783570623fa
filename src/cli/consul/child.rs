//! The program that `lock` and `watch` run.

use std::ffi::{OsStr, OsString};
use std::future::Future;
use std::io::{self, IsTerminal};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use hasup_core::sys::program;
use rustix::process::{
    Pid, Signal, getppid, kill_process, kill_process_group, set_parent_process_death_signal, test_kill_process_group,
};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use crate::printed::warn;
use crate::settings::reason;

/// How long a child may take to end when it is asked to: less than Consul's lock delay, after which others may hold its lock.
const GRACE: Duration = Duration::from_secs(5);
/// How often it is looked whether all of its processes have ended.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// Returns a command for words: by the user's shell, or as they are.
pub(crate) fn command(words: &[OsString], by_shell: bool) -> Command {
    if !by_shell {
        let mut command = Command::new(words.first().map_or(OsStr::new(""), OsString::as_os_str));
        command.args(words.iter().skip(1));
        return command;
    }
    let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty()).unwrap_or_else(|| "/bin/sh".into());
    let mut command = Command::new(shell);
    command.arg("-c").arg(words.join(OsStr::new(" ")));
    command
}

/// The hidden command between `consul lock` and its program.
pub(crate) const HELD: &str = "held";

/// Returns a command that does the same and ends when this process does, also when this is killed: nobody would end it otherwise, and others
/// would get the lock beside it.
pub(crate) fn bound(command: Command) -> Command {
    let Ok(own) = program::own() else { return command };
    let inner = command.as_std();
    let mut bound = Command::from(program::command(&own));
    bound.arg("consul").arg(HELD).arg(std::process::id().to_string()).arg(inner.get_program()).args(inner.get_args());
    bound
}

/// Becomes the program of `words`, behind the id of the process that it ends with. Returns only on failure.
pub(crate) fn become_bound(words: &[OsString]) -> u8 {
    let [parent, program, words @ ..] = words else { return 1 };
    // from here on the kernel tells; whoever died before is no longer the parent
    let is_bound = set_parent_process_death_signal(Some(Signal::TERM)).is_ok();
    let is_there = getppid().is_some_and(|now| *parent == *now.as_raw_nonzero().to_string());
    if is_bound && !is_there {
        return 1;
    }
    let error = std::process::Command::new(program).args(words).exec();
    warn(format!("Error starting handler: {}: {}", program.to_string_lossy(), reason(&error)));
    127
}

/// The hidden command that ends all that such a program has started, once `consul lock` is killed: the kernel tells the program alone.
pub(crate) const AFTER: &str = "after-lock";

/// Waits until standard input ends, as it does with the process that holds the lock, then ends the process group that `words` name.
pub(crate) async fn end_after(words: &[OsString]) -> u8 {
    let group = words.first().and_then(|word| word.to_str()?.parse().ok()).filter(|id| *id > 1).and_then(Pid::from_raw);
    let Some(group) = group else { return 1 };
    // an error is an end, too
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    let until = Instant::now() + GRACE;
    let mut is_there = kill_process_group(group, Signal::TERM).is_ok();
    while is_there && Instant::now() < until {
        sleep(LOOK_AGAIN).await;
        is_there = test_kill_process_group(group).is_ok();
    }
    u8::from(is_there && kill_process_group(group, Signal::KILL).is_err())
}

fn start_after(group: Pid) -> io::Result<Child> {
    let mut after = Command::from(program::command(&program::own()?));
    after.args(["consul", AFTER, &group.as_raw_nonzero().to_string()]).process_group(0).kill_on_drop(true);
    after.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

/// Says how a child failed, as Go does; none where it did not.
pub(crate) fn failure(status: ExitStatus) -> Option<String> {
    if status.success() {
        return None;
    }
    let Some(signal) = status.signal() else {
        return Some(format!("exit status {}", status.code().unwrap_or_default()));
    };
    Some(match signal {
        1 => "signal: hangup".to_owned(),
        2 => "signal: interrupt".to_owned(),
        3 => "signal: quit".to_owned(),
        6 => "signal: aborted".to_owned(),
        9 => "signal: killed".to_owned(),
        11 => "signal: segmentation fault".to_owned(),
        13 => "signal: broken pipe".to_owned(),
        15 => "signal: terminated".to_owned(),
        other => format!("signal: {other}"),
    })
}

/// A child with the processes that it starts.
pub(crate) struct Running {
    child: Child,
    pid: Option<Pid>,
    /// Whether it leads a process group, so that signals reach all that it started.
    has_group: bool,
    /// What ends that group if this process is killed.
    after: Option<Child>,
}

impl Drop for Running {
    fn drop(&mut self) {
        // before its input ends: what a program leaves behind that has ended by itself stays, as with Consul
        let _ = self.after.as_mut().map(Child::start_kill);
    }
}

impl Running {
    pub(crate) fn start(mut command: Command, takes_input: bool) -> io::Result<Self> {
        command.stdin(if takes_input { Stdio::inherit() } else { Stdio::null() });
        // in another group it could not read from the terminal
        let has_group = !(takes_input && io::stdin().is_terminal());
        if has_group {
            command.process_group(0);
        }
        let child = command.spawn()?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        // without it, the program alone ends with this process
        let after = pid.filter(|_| has_group).and_then(|group| start_after(group).ok());
        Ok(Self { child, pid, has_group, after })
    }

    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    fn signal(&self, signal: Signal) {
        let Some(pid) = self.pid else { return };
        // it may just have ended
        let _ = if self.has_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) };
    }

    fn is_gone(&self) -> bool {
        !self.has_group || self.pid.is_none_or(|pid| test_kill_process_group(pid).is_err())
    }

    /// Ends it with all that it started: first politely, then by force.
    pub(crate) async fn end(&mut self) -> io::Result<ExitStatus> {
        let until = Instant::now() + GRACE;
        self.signal(Signal::TERM);
        let politely = async {
            let status = self.child.wait().await;
            while !self.is_gone() {
                sleep(LOOK_AGAIN).await;
            }
            status
        };
        if let Ok(status) = tokio::time::timeout_at(until, politely).await {
            return status;
        }
        self.signal(Signal::KILL);
        self.child.wait().await
    }

    /// Passes signals on to it, for as long as this is polled.
    pub(crate) fn forwarding(&self) -> impl Future<Output = ()> + use<> {
        let (pid, has_group) = (self.pid, self.has_group);
        let pass = move |kind: SignalKind, number: Signal| async move {
            let (Ok(mut signals), Some(pid)) = (signal(kind), pid) else { return std::future::pending().await };
            while signals.recv().await.is_some() {
                // the same
                let _ = if has_group { kill_process_group(pid, number) } else { kill_process(pid, number) };
            }
        };
        async move {
            tokio::join!(
                pass(SignalKind::hangup(), Signal::HUP),
                pass(SignalKind::quit(), Signal::QUIT),
                pass(SignalKind::user_defined1(), Signal::USR1),
                pass(SignalKind::user_defined2(), Signal::USR2),
            );
        }
    }
}

/// Returns a future that ends once this process is asked to end.
///
/// From here on, these signals do not end it by themselves.
pub(crate) fn asked_to_end() -> io::Result<impl Future<Output = ()>> {
    let (mut interrupted, mut terminated) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupted.recv() => {}
            _ = terminated.recv() => {}
        }
    })
}

/// Prints how a handler failed; returns whether it did.
pub(crate) fn told(ended: &io::Result<ExitStatus>, doing: &str) -> bool {
    let failed = match ended {
        Ok(status) => failure(*status),
        Err(error) => Some(error.to_string()),
    };
    if let Some(failed) = &failed {
        warn(format!("Error {doing} handler: {failed}"));
    }
    failed.is_some()
}
