//! Eventfds, and waiting for many sockets on threads that have no driver.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

/// Events that a [`Poller`] takes from the kernel at once.
const EVENTS_MAX: usize = 64;

/// Creates an eventfd, closed on exec.
pub fn event() -> io::Result<OwnedFd> {
    Ok(eventfd(0, EventfdFlags::CLOEXEC)?)
}

/// Resets an eventfd to zero. Blocks until it is signalled.
pub fn drain_event(event: BorrowedFd<'_>) {
    let _ = rustix::io::read(event, &mut [0; size_of::<u64>()]);
}

/// Signals an eventfd. Errors can be ignored: a full counter also wakes the reader.
pub fn signal_event(event: BorrowedFd<'_>) {
    let _ = rustix::io::write(event, &1_u64.to_ne_bytes());
}

/// Sleeps until a source is readable, a signal is handled, or `time` has passed. Unlike the
/// timeouts of system calls, `time` also passes while the machine is suspended.
pub fn await_input(sources: &[BorrowedFd<'_>], time: Duration) -> io::Result<()> {
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
    // Zero would disarm the timer.
    let it_value = time.max(Duration::from_nanos(1)).try_into().map_err(io::Error::other)?;
    let once = Itimerspec { it_interval: Timespec::default(), it_value };
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
    let mut polled = vec![PollFd::new(&timer, PollFlags::IN)];
    polled.extend(sources.iter().map(|source| PollFd::new(source, PollFlags::IN)));
    match poll(&mut polled, None) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Reports which of many sockets are ready (`epoll`, edge-triggered): handle a reported socket
/// until it would block.
pub struct Poller(OwnedFd);

impl Poller {
    /// Creates a poller without sockets.
    pub fn new() -> io::Result<Self> {
        Ok(Self(epoll::create(CreateFlags::CLOEXEC)?))
    }

    /// Reports `token` whenever the socket becomes readable or writable.
    pub fn watch(&self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        self.add(socket, token, EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP)
    }

    /// Reports `token` whenever the eventfd is signalled.
    pub fn watch_event(&self, event: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        self.add(event, token, EventFlags::IN)
    }

    fn add(&self, socket: BorrowedFd<'_>, token: u64, interests: EventFlags) -> io::Result<()> {
        Ok(epoll::add(&self.0, socket, EventData::new_u64(token), interests | EventFlags::ET)?)
    }

    /// Stops watching the socket.
    pub fn unwatch(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        Ok(epoll::delete(&self.0, socket)?)
    }

    /// Sleeps until a socket is ready or `time` has passed, and appends the tokens of the ready
    /// ones.
    pub fn wait(&self, time: Option<Duration>, tokens: &mut Vec<u64>) -> io::Result<()> {
        let timeout = time.and_then(|time| Timespec::try_from(time).ok());
        let mut events = Vec::with_capacity(EVENTS_MAX);
        epoll::wait(&self.0, spare_capacity(&mut events), timeout.as_ref())?;
        tokens.extend(events.into_iter().map(|Event { data, .. }| data.u64()));
        Ok(())
    }
}
