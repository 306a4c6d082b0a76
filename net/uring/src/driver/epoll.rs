//! The driver for machines without io_uring: it waits with epoll, and makes a system call for each
//! send and receive. Its requests complete as those of a ring do, so workers see no difference.
//!
//! Sockets are watched edge-triggered, from their first request until they are closed. So a request
//! changes nothing in the kernel's list, and the driver remembers which sockets are still readable.
//! Sends and receives happen only in [`EpollDriver::submit`], as in a ring: until then, the worker
//! can still discard a reply.

mod buffers;
mod datagrams;
mod listeners;
mod poller;
mod stream;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use ringcache_engine::IncomingRecord;
use rustix::event::epoll::Event;

use super::files::FileThreads;
use super::{
    Chunk, Completion, DatagramEnds, Outgoing, OutgoingDatagram, UnsupportedMachine, Wait,
};
use crate::connection::ConnectionId;
use crate::limits::SUBMISSIONS_MAX;
use buffers::ReceiveArea;
use datagrams::DatagramSockets;
use listeners::Listeners;
use poller::{EpollInstance, EventSource};
use stream::{ReceiveRequest, WatchedStream};

/// Executes the requests of a [`Driver`](super::Driver) with epoll. The index of a request is the
/// descriptor of its socket.
pub(super) struct EpollDriver {
    poller: EpollInstance,
    events: Vec<Event>,
    /// Indexed by descriptor.
    streams: Vec<Option<Box<WatchedStream>>>,
    /// Streams whose send can continue.
    sendable: Vec<u32>,
    /// Streams that are readable and have a receive request, longest waiting first.
    receivable: VecDeque<u32>,
    listeners: Listeners,
    datagrams: DatagramSockets,
    pub(super) buffers: ReceiveArea,
    completed: Completed,
    /// Whether the last submission has only sent.
    has_skipped_poll: bool,
    /// Whether the eventfd or the alarm has had an event that the worker does not know of.
    is_signalled: bool,
    pub(super) files: Option<FileThreads>,
}

/// The completions that the worker has not taken yet.
#[derive(Default)]
struct Completed {
    list: VecDeque<Completion>,
    /// Whether the worker has to act, which it need not after a complete non-blocking send.
    is_urgent: bool,
}

impl Completed {
    fn push(&mut self, completion: Completion) {
        self.is_urgent = true;
        self.list.push_back(completion);
    }
}

impl EpollDriver {
    pub fn new(event: BorrowedFd<'_>, buffer_bytes: u64) -> io::Result<Self> {
        Ok(Self {
            poller: EpollInstance::new(event)?,
            events: Vec::with_capacity(SUBMISSIONS_MAX as usize),
            streams: Vec::new(),
            sendable: Vec::new(),
            receivable: VecDeque::new(),
            listeners: Listeners::default(),
            datagrams: DatagramSockets::default(),
            files: None,
            buffers: ReceiveArea::new(buffer_bytes)?,
            completed: Completed::default(),
            has_skipped_poll: false,
            is_signalled: false,
        })
    }

    pub fn accept(&mut self, listener: u32, socket: BorrowedFd<'_>) {
        if let Err(error) = self.listeners.request(listener, socket, &self.poller) {
            self.completed.push(Completion::Accepted { listener, socket: Err(error) });
        }
    }

    pub fn stop_accepting(&mut self, listener: u32) {
        self.listeners.cancel(listener, &mut self.completed);
    }

    pub fn receive(&mut self, connection_id: ConnectionId, socket: BorrowedFd<'_>) {
        self.start_receive(connection_id, socket, ReceiveRequest::Multishot);
    }

    pub fn receive_once(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        bytes: u32,
    ) {
        self.start_receive(connection_id, socket, ReceiveRequest::Once(bytes));
    }

    pub fn receive_value(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        record: Box<IncomingRecord>,
    ) -> u32 {
        self.start_receive(connection_id, socket, ReceiveRequest::Value(record));
        index_of(socket)
    }

    fn start_receive(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        receive: ReceiveRequest,
    ) {
        let stream = self.stream(connection_id, socket);
        stream.start_receive(receive);
        if stream.joins_queue() {
            self.receivable.push_back(index_of(socket));
        }
    }

    pub fn stop_receiving(&mut self, socket: BorrowedFd<'_>) {
        self.stop_receiving_value(index_of(socket));
    }

    pub fn stop_receiving_value(&mut self, index: u32) {
        if let Some(stream) = find(&mut self.streams, index) {
            stream.fail_receive(libc::ECANCELED, &mut self.completed);
        }
    }

    pub fn send(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        outgoing: Box<Outgoing>,
        nonblocking: bool,
    ) -> u32 {
        self.stream(connection_id, socket).start_send(outgoing, nonblocking);
        self.sendable.push(index_of(socket));
        index_of(socket)
    }

    pub fn await_last_send(&mut self) {
        self.completed.is_urgent = true;
    }

    pub fn stop_sending(&mut self, connection_id: ConnectionId, index: u32) {
        if let Some(stream) = find(&mut self.streams, index)
            && stream.connection_id == connection_id
        {
            stream.cancel_send(&mut self.completed);
        }
    }

    /// The stream of a socket, which is watched from now on.
    #[inline]
    fn stream(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
    ) -> &mut WatchedStream {
        let index = index_of(socket) as usize;
        if index >= self.streams.len() {
            self.streams.resize_with(index + 1, || None);
        }
        let entry = &mut self.streams[index];
        // The descriptor of a socket that was closed without the driver may have been reused.
        entry.take_if(|stream| stream.connection_id != connection_id);
        entry.get_or_insert_with(|| {
            Box::new(WatchedStream::watch(connection_id, socket, &self.poller))
        })
    }

    pub fn receive_datagrams(
        &mut self,
        number: u32,
        socket: BorrowedFd<'_>,
    ) -> Result<(), UnsupportedMachine> {
        self.datagrams.start(number, socket, &self.poller).map_err(UnsupportedMachine::Epoll)
    }

    pub fn stop_receiving_datagrams(&mut self, number: u32) {
        self.datagrams.stop(number, &mut self.completed);
    }

    pub fn datagram(&self, chunk: &Chunk) -> Option<(DatagramEnds, &[u8])> {
        self.datagrams.read(chunk)
    }

    pub fn release_datagram(&mut self, chunk: Chunk) {
        self.datagrams.release(chunk);
    }

    pub fn send_datagram(&mut self, datagram: Box<OutgoingDatagram>, nonblocking: bool) {
        self.datagrams.queue(datagram, nonblocking);
    }

    pub fn close(&mut self, socket: OwnedFd) {
        let stream = self.streams.get_mut(index_of(socket.as_fd()) as usize).and_then(Option::take);
        // Closing alone is not enough if another descriptor refers to the same socket.
        if stream.is_some() || self.listeners.remove(socket.as_fd()) {
            self.poller.unwatch(socket.as_fd());
        }
    }

    #[inline]
    pub fn set_alarm(&mut self, time: impl FnOnce() -> Duration) {
        self.poller.set_alarm(time);
    }

    pub fn submit(&mut self, wait: Wait) {
        self.continue_sends();
        // The worker wants to see the results of its sends before it sleeps. It will be back at
        // once, so one poll serves both calls.
        self.has_skipped_poll =
            self.completed.is_urgent && wait != Wait::No && !self.has_skipped_poll;
        if self.has_skipped_poll {
            return;
        }
        let has_work = self.completed.is_urgent
            || !self.receivable.is_empty()
            || self.listeners.has_work()
            || self.datagrams.has_work();
        let timeout = match wait {
            Wait::UpTo(time) if !has_work => Some(time),
            Wait::Alarm if !has_work => None,
            _ => Some(Duration::ZERO),
        };
        self.poll(timeout);
        self.continue_sends();
        if self.listeners.has_work() {
            self.listeners.accept(&mut self.completed);
        }
        if self.datagrams.has_work() {
            self.datagrams.receive(&mut self.completed);
        }
        self.continue_receives();
    }

    /// Waits for events, and queues the sockets that can make progress.
    fn poll(&mut self, timeout: Option<Duration>) {
        self.poller.wait(timeout, &mut self.events);
        for &Event { flags, data, .. } in &self.events {
            match EventSource::from_bits(data.u64()) {
                EventSource::Stream(index) => {
                    let Some(stream) = find(&mut self.streams, index) else { continue };
                    if stream.note_event(flags, &self.poller) {
                        self.sendable.push(index);
                    }
                    if stream.joins_queue() {
                        self.receivable.push_back(index);
                    }
                }
                EventSource::Listener(number) => self.listeners.note_event(number),
                EventSource::Datagrams(number) => {
                    self.datagrams.note_event(number, flags, &self.poller)
                }
                source @ (EventSource::Woken | EventSource::Alarm) => {
                    if source == EventSource::Alarm {
                        self.poller.note_alarm();
                    }
                    self.completed.is_urgent = true;
                    self.is_signalled = true;
                }
            }
        }
    }

    #[inline(always)]
    fn continue_sends(&mut self) {
        for &index in &self.sendable {
            if let Some(stream) = find(&mut self.streams, index) {
                stream.continue_send(&self.poller, &mut self.completed);
            }
        }
        self.sendable.clear();
        if self.datagrams.has_sockets() {
            self.datagrams.send(&self.poller, &mut self.completed);
        }
    }

    /// Receives on each queued stream once, as long as there is room. Those that have more to read
    /// go to the end of the queue.
    fn continue_receives(&mut self) {
        for _ in 0..self.receivable.len() {
            if !self.buffers.has_room() {
                return;
            }
            let index = self.receivable.pop_front().expect("counted above");
            let Some(stream) = find(&mut self.streams, index) else { continue };
            stream.continue_receive(&mut self.buffers, &mut self.completed);
            if stream.joins_queue() {
                self.receivable.push_back(index);
            }
        }
    }

    pub fn has_pending_work(&mut self) -> bool {
        self.submit(Wait::No);
        self.completed.is_urgent
    }

    #[inline]
    pub fn take_completions(&mut self, into: &mut VecDeque<Completion>) -> bool {
        self.completed.is_urgent = false;
        if into.is_empty() {
            std::mem::swap(into, &mut self.completed.list);
        } else {
            into.append(&mut self.completed.list);
        }
        std::mem::take(&mut self.is_signalled)
    }
}

fn index_of(socket: BorrowedFd<'_>) -> u32 {
    socket.as_raw_fd().cast_unsigned()
}

fn find(streams: &mut [Option<Box<WatchedStream>>], index: u32) -> Option<&mut WatchedStream> {
    streams.get_mut(index as usize)?.as_deref_mut()
}
