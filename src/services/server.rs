//! `hasup root`: takes the node's role from the daemon, and has services run accordingly. At the end of the lease it kills by itself.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

use hasup_core::sys::priority;
use hasup_core::sys::tasks::Tasks;
use hasup_core::sys::trusted;
use rustix::process::Pid;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

use super::fence::Fence;
use super::protocol::{LINE_BYTES_MAX, Message, Order, RootStatus, deadline_socket, orders_socket};
use super::root::{Root, read_newest};
use super::systemd::Systemd;
use super::watchdog::{Collar, Leash};

/// Before the process that watches over the fence is started again.
const WATCHDOG_PAUSE: Duration = Duration::from_millis(500);

/// What `hasup root` is started with.
#[derive(Debug, Clone)]
pub struct RootOptions {
    /// The declarations.
    pub declared: PathBuf,
    /// Where its sockets are.
    pub folder: PathBuf,
    /// The user of the daemon, who may connect beside root.
    pub user: Option<u32>,
    /// Where it is kept what outlives the machine's stop.
    pub state_dir: PathBuf,
    /// The words that start the process for mirrored files.
    pub mirror: Vec<OsString>,
    /// The words that start the process that runs [`watch_over`](super::watch_over); none where nobody is to.
    pub watchdog: Vec<OsString>,
    /// Where systemd is found.
    pub systemd: Systemd,
}

/// It could not start or go on.
#[derive(Debug, thiserror::Error)]
pub enum RootError {
    /// Something of the operating system failed.
    #[error("hasup root could not {action}. Declared services do not run on this machine until this works")]
    Os {
        /// What was tried.
        action: String,
        /// Why it failed.
        #[source]
        source: io::Error,
    },
    /// Others can write where its sockets would be.
    #[error("hasup root did not start: {0}")]
    Open(String),
}

fn os<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> RootError {
    let action = action.into();
    move |source| RootError::Os { action, source: source.into() }
}

/// An order with the way for its answer.
type Asked = (Order, oneshot::Sender<Result<RootStatus, String>>);

/// Serves until it is told to end. To be run on a runtime of one thread, the process's first: services end with the thread that started
/// them.
///
/// # Errors
/// Its sockets cannot be opened.
pub async fn run(options: RootOptions) -> Result<(), RootError> {
    let (mut terminate, mut interrupt, mut hangup) = (
        signal(SignalKind::terminate()).map_err(os("await signals"))?,
        signal(SignalKind::interrupt()).map_err(os("await signals"))?,
        signal(SignalKind::hangup()).map_err(os("await signals"))?,
    );
    hasup_core::sys::fs::ensure_dir(&options.folder, 0o755)
        .map_err(os(format!("make {}", options.folder.display())))?;
    fs::set_permissions(&options.folder, fs::Permissions::from_mode(0o755)).map_err(os("open its folder to others"))?;
    trusted::check(&options.folder).map_err(RootError::Open)?;
    let (listener, deadlines) = open_sockets(&options)?;
    let (fence, watch) = Fence::begin(deadlines, read_newest(&options.folder)).map_err(os("watch over the lease"))?;
    take_precedence(watch.number);
    let tasks = Tasks::new();
    let (asks, mut asked) = mpsc::channel::<Asked>(64);
    let (ends, mut ended) = mpsc::channel(64);
    if !options.watchdog.is_empty() {
        tasks.spawn("watchdog", keep_watchdog(options.watchdog.clone(), fence.clone()));
    }
    let folder = options.folder.clone();
    let mut root = Root::begin(options, fence.clone(), tasks.clone(), ends);
    let mut seen = root.board.subscribe();
    loop {
        tokio::select! {
            biased;
            () = fence.has_ended() => root.note_ended(),
            Some((order, answer)) = asked.recv() => {
                // who asked may have gone
                let _ = answer.send(root.take(&order));
            }
            Some(over) = ended.recv() => root.note_over(&over),
            _ = seen.changed() => root.look(),
            accepted = listener.accept() => if let Ok((stream, _)) = accepted {
                tasks.spawn("daemon", serve(stream, asks.clone(), root.status.subscribe()));
            },
            _ = hangup.recv() => root.read_declared(),
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }
    let has_ended = root.end().await;
    tasks.drain().await;
    drop(watch);
    if has_ended {
        // who finds no socket knows that nothing is left here
        for path in [orders_socket(&folder), deadline_socket(&folder)] {
            let _ = fs::remove_file(path);
        }
    }
    Ok(())
}

fn open_sockets(options: &RootOptions) -> Result<(UnixListener, UnixDatagram), RootError> {
    let fresh = |path: PathBuf| match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(os(format!("remove {}", path.display()))(error)),
        _ => Ok(path),
    };
    // nobody else may connect in the moment before the socket has its owner
    let before = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
    let opened = (|| {
        let path = fresh(deadline_socket(&options.folder))?;
        let deadlines = UnixDatagram::bind(&path).map_err(os(format!("listen on {}", path.display())))?;
        let path = fresh(orders_socket(&options.folder))?;
        let listener = UnixListener::bind(&path).map_err(os(format!("listen on {}", path.display())))?;
        Ok((listener, deadlines))
    })();
    rustix::process::umask(before);
    let opened = opened?;
    if let Some(user) = options.user {
        for path in [deadline_socket(&options.folder), orders_socket(&options.folder)] {
            chown(&path, Some(user), None).map_err(os(format!("give {} to the daemon", path.display())))?;
        }
    }
    Ok(opened)
}

/// Asks for what keeps a loaded machine from holding the end of a lease up: for this thread too, as the other one may have to wait for it.
fn take_precedence(fence: Option<Pid>) {
    for thread in [Some(rustix::process::getpid()), fence].into_iter().flatten() {
        if let Err(error) = priority::real_time(thread, priority::HIGHEST).run_now() {
            tracing::info!("hasup root runs without real-time priority: {error}");
            break;
        }
    }
    if let Err(error) = priority::lock_all_present() {
        tracing::info!("hasup root runs without locked memory: {error}");
    }
}

/// Keeps the process that watches over the fence.
async fn keep_watchdog(words: Vec<OsString>, fence: Fence) {
    let mut is_told = false;
    loop {
        let why = match start_watchdog(&words, &fence) {
            Ok(mut child) => child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string()),
            Err(error) => error.to_string(),
        };
        if !std::mem::replace(&mut is_told, true) {
            tracing::warn!(
                "nobody watched over the end of the lease for a moment: {why}. That process is started again"
            );
        }
        sleep(WATCHDOG_PAUSE).await;
    }
}

fn start_watchdog(words: &[OsString], fence: &Fence) -> io::Result<Child> {
    let (program, words) = words.split_first().ok_or_else(|| io::Error::other("it is not known here"))?;
    let (leash, Collar { input, lease }) = Leash::new()?;
    // it outlives this process for a moment, and a signal for this one is none for it
    let child = Command::new(program).args(words).stdin(input).stdout(lease).process_group(0).spawn()?;
    fence.put_on(leash);
    Ok(child)
}

/// Speaks with one daemon.
async fn serve(stream: UnixStream, asks: mpsc::Sender<Asked>, mut status: watch::Receiver<RootStatus>) {
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::new(reader);
    let mut line = Vec::new();
    let mut message = Message::Status(status.borrow_and_update().clone());
    loop {
        let Ok(mut bytes) = serde_json::to_vec(&message) else { return };
        bytes.push(b'\n');
        if writer.write_all(&bytes).await.is_err() {
            return;
        }
        message = tokio::select! {
            changed = status.changed() => match changed {
                Ok(()) => Message::Status(status.borrow_and_update().clone()),
                Err(_) => return,
            },
            // what was read of a line is kept in `line`
            read = read_line(&mut reader, &mut line) => {
                if !read {
                    return;
                }
                let answer = match serde_json::from_slice::<Order>(&line) {
                    Err(error) => Err(format!("this is no order: {error}")),
                    Ok(order) => {
                        let (answer, answered) = oneshot::channel();
                        if asks.send((order, answer)).await.is_err() {
                            return;
                        }
                        answered.await.unwrap_or_else(|_| Err("hasup root is ending".to_owned()))
                    }
                };
                line.clear();
                answer.map_or_else(Message::Refused, Message::Taken)
            }
        };
    }
}

/// Reads on to the end of the line; returns false at the end of the stream, and where a line is too long.
async fn read_line(reader: &mut (impl AsyncBufReadExt + Unpin), line: &mut Vec<u8>) -> bool {
    loop {
        let left = LINE_BYTES_MAX.saturating_sub(u64::try_from(line.len()).unwrap_or(u64::MAX));
        match reader.take(left).read_until(b'\n', line).await {
            Ok(1..) if line.ends_with(b"\n") => return true,
            Ok(1..) => {}
            _ => return false,
        }
    }
}
