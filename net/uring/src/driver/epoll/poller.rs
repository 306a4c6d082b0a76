//! The epoll instance of a worker, with its alarm and its eventfd.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

/// The events that are always watched. `RDHUP` and `PRI` show that a short read may not be the
/// last one: the end of the stream, or urgent data, can follow it.
const INPUT: EventFlags =
    EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::PRI).union(EventFlags::ET);

/// The source of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventSource {
    /// The connection with this descriptor.
    Stream(u32),
    Listener(u32),
    Datagrams(u32),
    /// The worker's eventfd.
    Woken,
    Alarm,
}

impl EventSource {
    fn to_data(self) -> EventData {
        let (kind, number): (u64, u32) = match self {
            EventSource::Stream(index) => (0, index),
            EventSource::Listener(number) => (1, number),
            EventSource::Datagrams(number) => (2, number),
            EventSource::Woken => (3, 0),
            EventSource::Alarm => (4, 0),
        };
        EventData::new_u64(kind << 32 | u64::from(number))
    }

    pub fn from_bits(bits: u64) -> Self {
        match bits >> 32 {
            0 => EventSource::Stream(bits as u32),
            1 => EventSource::Listener(bits as u32),
            2 => EventSource::Datagrams(bits as u32),
            3 => EventSource::Woken,
            4 => EventSource::Alarm,
            kind => panic!("event of unknown kind {kind}"),
        }
    }
}

/// A socket that the worker owns, and keeps open while it has requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct WatchedSocket(RawFd);

impl WatchedSocket {
    pub fn of(socket: BorrowedFd<'_>) -> Self {
        Self(socket.as_raw_fd())
    }
}

impl AsFd for WatchedSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the driver uses a socket only while it has a request, and the contract of
        // `Driver` keeps it open for that long.
        unsafe { BorrowedFd::borrow_raw(self.0) }
    }
}

/// Reports each change of a socket's state once.
pub struct EpollInstance {
    epoll: OwnedFd,
    /// It stays set over many turns, which is cheaper than a timeout per wait.
    alarm: OwnedFd,
    is_alarm_set: bool,
}

impl EpollInstance {
    /// Creates a poller that `event` wakes. Every write to an eventfd is an edge, so it is never
    /// read.
    pub fn new(event: BorrowedFd<'_>) -> io::Result<Self> {
        let poller = Self {
            epoll: epoll::create(CreateFlags::CLOEXEC)?,
            alarm: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
            is_alarm_set: false,
        };
        poller.watch(event, EventSource::Woken)?;
        poller.watch(poller.alarm.as_fd(), EventSource::Alarm)?;
        Ok(poller)
    }

    /// Watches the input of a socket. If it is already readable, the next wait reports that.
    pub fn watch(&self, socket: BorrowedFd<'_>, token: EventSource) -> Result<(), Errno> {
        epoll::add(&self.epoll, socket, token.to_data(), INPUT)
    }

    /// Starts or stops reporting room in the socket's send buffer. It is not always watched,
    /// because a Unix socket reports it after every read of the other end.
    pub fn watch_output(
        &self,
        socket: WatchedSocket,
        token: EventSource,
        is_on: bool,
    ) -> Result<(), Errno> {
        let flags = if is_on { INPUT | EventFlags::OUT } else { INPUT };
        epoll::modify(&self.epoll, socket, token.to_data(), flags)
    }

    pub fn unwatch(&self, socket: BorrowedFd<'_>) {
        // Fails only for a socket that the kernel has refused to watch.
        let _ = epoll::delete(&self.epoll, socket);
    }

    #[inline]
    pub fn set_alarm(&mut self, time: impl FnOnce() -> Duration) {
        if std::mem::replace(&mut self.is_alarm_set, true) {
            return;
        }
        // Zero would disable the timer.
        let it_value = timespec(time().max(Duration::from_nanos(1)));
        let once = Itimerspec { it_value, it_interval: Timespec::default() };
        timerfd_settime(&self.alarm, TimerfdTimerFlags::empty(), &once).expect("the time is valid");
    }

    pub fn note_alarm(&mut self) {
        self.is_alarm_set = false;
    }

    /// Replaces `events` by the next ones, as many as it has capacity for. The timeout is rounded
    /// up to milliseconds.
    pub fn wait(&self, timeout: Option<Duration>, events: &mut Vec<Event>) {
        events.clear();
        match epoll::wait(&self.epoll, spare_capacity(events), timeout.map(timespec).as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("epoll failed: {error}"),
        }
    }
}

fn timespec(time: Duration) -> Timespec {
    time.try_into().expect("no wait lasts for centuries")
}
