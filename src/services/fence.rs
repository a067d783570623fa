//! The end of the lease: a thread of its own that ends what needs the role. It touches no disk, shares no lock that anybody holds across work on
//! a disk, and logs nothing. So a disk that hangs keeps no service alive beside its successor.
//!
//! Programs end with the thread that started them, so they are started elsewhere: see [`server`](super::server). What may be there is
//! written down here before it is started, and struck off once it is gone. As long as nobody has the role, whatever is written down is ended,
//! again and again.
//!
//! Over this thread is a process of its own, see [`watchdog`](super::watchdog).

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use hasup_core::ha::rules::{Mutation, Rules};
use hasup_core::sys::clock::boot_now;
use hasup_core::types::BootTime;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::Pid;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::addresses::Place;
use super::members::Members;
use super::network::Kernel;
use super::orders::{Newest, Orders, Role};
use super::protocol::{Order, decode_renewal};
use super::watchdog::Leash;

/// Between two looks at what is left, at first and once it has been there for [`SOON`].
const LOOK_EVERY: Duration = Duration::from_millis(5);
const LOOK_LATER: Duration = Duration::from_millis(20);
const SOON: Duration = Duration::from_secs(1);
/// It needs little, and all of it is locked into memory.
const STACK_BYTES: usize = 256 << 10;

/// What may be there of a service that needs the role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) members: Members,
    /// The files without which systemd does not start the unit, or what that starts.
    pub(crate) permits: Vec<PathBuf>,
}

impl Target {
    /// Kills what is there, and keeps systemd from starting more.
    pub(crate) fn end(&self) {
        for permit in &self.permits {
            // in memory, as all of `/run`
            let _ = fs::remove_file(permit);
        }
        if !self.members.is_gone() {
            self.members.kill();
        }
    }
}

/// The role of this machine, and what ends with it. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Fence(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    state: Mutex<State>,
    timer: Timer,
    /// The end of the lease, in nanoseconds of the boot-time clock.
    lease: AtomicU64,
    has_ended: Notify,
}

#[derive(Debug)]
struct State {
    orders: Orders,
    services: BTreeMap<String, Target>,
    places: BTreeMap<String, Place>,
    leash: Option<Leash>,
    /// Since when something is left that nobody may have.
    left_since: Option<BootTime>,
    /// Whether something was ended at the deadline of which nobody was told.
    is_untold: bool,
    /// Whether the thread is to end.
    is_over: bool,
}

impl State {
    /// Whether anybody may have what is written down: the role is here, or was given up and has some time to end.
    fn has_time(&self) -> bool {
        self.orders.deadline().is_some()
    }

    fn is_empty(&self) -> bool {
        self.services.is_empty() && self.places.is_empty()
    }

    /// Whether this is a test build in which what follows the role outlives it, so that `hasup chaos` is seen to notice.
    fn outlives_role(&self) -> bool {
        Rules::in_force().broken(Mutation::OutliveRole) && self.orders.deadline().is_some()
    }
}

/// Keeps the thread: it ends with this.
#[derive(Debug)]
pub(crate) struct Watch {
    fence: Fence,
    thread: Option<JoinHandle<()>>,
    /// The thread, for whoever gives it its place among others.
    pub(crate) number: Option<Pid>,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.fence.0.state.lock().is_over = true;
        self.fence.0.timer.set(Some(BootTime(1)));
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Fence {
    /// Begins with the `newest` generation that was named before. Renewals come by `renewals`.
    ///
    /// # Errors
    /// The system has no timer or no thread for it.
    pub(crate) fn begin(renewals: UnixDatagram, newest: Newest) -> io::Result<(Self, Watch)> {
        renewals.set_nonblocking(true)?;
        let state = State {
            orders: Orders::after(newest),
            services: BTreeMap::new(),
            places: BTreeMap::new(),
            leash: None,
            left_since: None,
            is_untold: false,
            is_over: false,
        };
        let inner = Inner {
            state: Mutex::new(state),
            timer: Timer::new()?,
            lease: AtomicU64::new(0),
            has_ended: Notify::new(),
        };
        let fence = Self(Arc::new(inner));
        // answers to one of two threads that share a socket would reach the other one
        let kernel = Kernel::open().ok();
        let (told, number) = sync_channel(1);
        let own = fence.clone();
        let thread = Builder::new().name("fence".to_owned()).stack_size(STACK_BYTES).spawn(move || {
            let _ = told.send(rustix::thread::gettid());
            while own.turn(&renewals, kernel.as_ref()) {}
        })?;
        let watch = Watch { fence: fence.clone(), thread: Some(thread), number: number.recv().ok() };
        Ok((fence, watch))
    }

    /// Waits for a renewal or for the time to end something, and sees to it. Returns false at the end.
    fn turn(&self, renewals: &UnixDatagram, kernel: Option<&Kernel>) -> bool {
        let mut waiting = [PollFd::new(renewals, PollFlags::IN), PollFd::new(&self.0.timer, PollFlags::IN)];
        // a signal is no reason to do anything else
        let _ = poll(&mut waiting, None);
        let mut state = self.0.state.lock();
        if state.is_over {
            return false;
        }
        let mut renewal = [0; 32];
        // those that were there in time count before the clock does
        while let Ok(length) = renewals.recv(&mut renewal) {
            if let Some((generation, until)) = decode_renewal(&renewal[..length]) {
                state.orders.renew(generation, until, boot_now());
            }
        }
        let now = boot_now();
        let has_ended = !state.outlives_role() && state.orders.is_over(now);
        if !state.has_time() {
            state.is_untold |= has_ended && !state.is_empty();
            // addresses first: nobody new comes, and it takes no time
            if let Some(kernel) = kernel {
                state.places.values().for_each(|place| drop(place.remove(kernel)));
            }
            state.services.values().for_each(Target::end);
        }
        self.settle(&mut state, now);
        drop(state);
        if has_ended {
            self.0.has_ended.notify_one();
        }
        true
    }

    /// Has all others know what was changed: to be called before the lock is given back.
    fn settle(&self, state: &mut State, now: BootTime) {
        let lease = state.orders.deadline().unwrap_or_default();
        self.0.lease.store(lease.0, Ordering::Relaxed);
        let is_left = !state.has_time() && !state.is_empty();
        state.left_since = is_left.then(|| state.left_since.unwrap_or(now));
        self.0.timer.set(match (state.left_since, state.outlives_role()) {
            (Some(since), _) => Some(now + if now.since(since) < SOON { LOOK_EVERY } else { LOOK_LATER }),
            (None, false) => state.orders.deadline(),
            (None, true) => None,
        });
        let lease = if state.outlives_role() { BootTime(u64::MAX) } else { lease };
        let State { leash, services, .. } = state;
        if let Some(leash) = leash {
            leash.tell(lease, services);
        }
    }

    /// Takes an order about the role.
    ///
    /// # Errors
    /// Why it does not count.
    pub(crate) fn take(&self, order: &Order) -> Result<(), String> {
        let now = boot_now();
        let mut state = self.0.state.lock();
        let gives_up =
            matches!(order, Order::Leave { .. } | Order::Standby { .. } | Order::End { .. } | Order::Retire {});
        if !(gives_up && state.outlives_role()) {
            state.orders.take(order, now)?;
        }
        self.settle(&mut state, now);
        Ok(())
    }

    /// Notes that nothing is left of what the role needed.
    pub(crate) fn note_gone(&self) {
        let mut state = self.0.state.lock();
        state.orders.note_gone();
        self.settle(&mut state, boot_now());
    }

    pub(crate) fn role(&self) -> Role {
        self.0.state.lock().orders.role()
    }

    pub(crate) fn newest(&self) -> Newest {
        self.0.state.lock().orders.newest().clone()
    }

    /// Returns the end of the lease; the beginning of time where this machine has none.
    pub(crate) fn lease(&self) -> BootTime {
        BootTime(self.0.lease.load(Ordering::Relaxed))
    }

    /// Writes down what may be there of a service from now on. To be called before it is started.
    ///
    /// # Errors
    /// It may not be there: the role has ended.
    pub(crate) fn write_down(&self, name: &str, target: Target) -> Result<(), String> {
        let mut state = self.0.state.lock();
        if !state.has_time() {
            return Err("its role has ended".to_owned());
        }
        state.services.insert(name.to_owned(), target);
        self.settle(&mut state, boot_now());
        Ok(())
    }

    /// Strikes a service off that is gone.
    pub(crate) fn strike_off(&self, name: &str) {
        let mut state = self.0.state.lock();
        if state.services.remove(name).is_some() {
            self.settle(&mut state, boot_now());
        }
    }

    /// Does as [`Self::write_down`] for an address.
    ///
    /// # Errors
    /// It may not be here.
    pub(crate) fn write_down_place(&self, name: &str, place: Place) -> Result<(), String> {
        let mut state = self.0.state.lock();
        if !state.has_time() {
            return Err("its role has ended".to_owned());
        }
        state.places.insert(name.to_owned(), place);
        self.settle(&mut state, boot_now());
        Ok(())
    }

    /// Strikes an address off that is gone.
    pub(crate) fn strike_off_place(&self, name: &str) {
        let mut state = self.0.state.lock();
        if state.places.remove(name).is_some() {
            self.settle(&mut state, boot_now());
        }
    }

    /// Returns once a role has ended at its deadline.
    pub(crate) async fn has_ended(&self) {
        self.0.has_ended.notified().await;
    }

    /// Returns whether anything was ended at a deadline since this was asked last.
    pub(crate) fn take_untold(&self) -> bool {
        std::mem::take(&mut self.0.state.lock().is_untold)
    }

    /// Has the process at the other end of `leash` watch over this thread.
    pub(crate) fn put_on(&self, leash: Leash) {
        let mut state = self.0.state.lock();
        state.leash = Some(leash);
        self.settle(&mut state, boot_now());
    }
}

/// A timer on the boot-time clock, which goes on while the machine is suspended.
#[derive(Debug)]
pub(super) struct Timer(OwnedFd);

impl AsFd for Timer {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Timer {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?))
    }

    /// Has it be readable from `at` on, or never.
    pub(super) fn set(&self, at: Option<BootTime>) {
        let clamp = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let never = Timespec { tv_sec: 0, tv_nsec: 0 };
        // zero disarms it
        let value = at.map_or(never, |at| Timespec {
            tv_sec: clamp(at.0 / 1_000_000_000),
            tv_nsec: clamp(at.0 % 1_000_000_000).max(1),
        });
        let spec = Itimerspec { it_interval: never, it_value: value };
        // the kernel refuses no such time
        let _ = timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &spec);
    }
}
