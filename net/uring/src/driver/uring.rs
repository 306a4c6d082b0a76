//! One io_uring ring for all sockets of a worker, and the memory that the kernel reads and writes.
//!
//! The thread that uses the ring creates it (SINGLE_ISSUER), and completions are produced only
//! inside `enter` (DEFER_TASKRUN), so nothing interrupts a turn. The `SAFETY` comments cite these
//! ownership rules by number:
//!
//! 1. Receive buffers alternate between the kernel and the worker; see `buffers`.
//! 2. `sends` owns everything that is being sent until its last completion, `values` every large
//!    value that is being received, and `files` every read and write of a file.
//! 3. The ring, the receive buffers, the eventfd's counter and the alarm's timespec are never
//!    freed: a worker lives as long as the process, and the kernel may access them at any time.
#![allow(unsafe_code)]

pub(super) mod buffers;
mod datagrams;
mod files;
mod in_flight;
mod request_table;
mod tag;

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::rc::Rc;
use std::time::Duration;

use io_uring::squeue::{Entry, Flags};
use io_uring::types::{CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{CompletionQueue, EnterFlags, IoUring, SubmissionQueue, Submitter, cqueue, opcode};
use ringcache_engine::{FlashIo, IncomingRecord};

use super::{
    Chunk, Completion, DatagramEnds, Outgoing, OutgoingDatagram, UnsupportedMachine, Wait, ZeroCopy,
};
use crate::connection::ConnectionId;
use crate::limits::{COMPLETIONS_MAX, SUBMISSIONS_MAX};
use crate::wakers::Wakers;
use buffers::{BUFFER_GROUP, Buffering, ReceiveBuffers};
use datagrams::DatagramRing;
use files::FileRing;
use in_flight::{IncomingValues, Sends};
use tag::Tag;

/// Executes the requests of a [`Driver`](super::Driver) with io_uring.
pub(super) struct UringDriver {
    submitter: Submitter<'static>,
    submissions: SubmissionQueue<'static>,
    completions: CompletionQueue<'static>,
    ring: RawFd,
    /// Requests that did not fit into the submission queue, oldest first.
    postponed: VecDeque<Entry>,
    /// Sends since the last `take_completions` that complete during the submission itself.
    nonblocking_sends: usize,
    pub(super) buffers: ReceiveBuffers,
    datagrams: Option<Box<DatagramRing>>,
    sends: Sends,
    values: IncomingValues,
    pub(super) files: FileRing,
    event: Event,
    alarm: Alarm,
    /// Whether `IORING_OP_MSG_RING` can wake other workers. Otherwise their eventfds are used.
    supports_messages: bool,
    sleep_flags: EnterFlags,
}

/// The pending read of the worker's eventfd, which wakes this ring.
struct Event {
    descriptor: RawFd,
    counter: *mut u64,
}

/// The only timer of a ring. It stays set over many turns, which is cheaper than a timer per wait.
struct Alarm {
    time: *mut Timespec,
    is_set: bool,
}

impl UringDriver {
    /// Creates the ring of the calling thread and starts reading `event`.
    pub fn new(
        event: BorrowedFd<'_>,
        buffering: Buffering,
        buffer_bytes: u64,
    ) -> Result<Self, UnsupportedMachine> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_cqsize(COMPLETIONS_MAX)
            .build(SUBMISSIONS_MAX)
            .map_err(UnsupportedMachine::of)?;
        let ring: &'static mut IoUring = Box::leak(Box::new(ring));
        let descriptor = ring.as_raw_fd();
        // A worker always has requests pending, so by default its sleep counts as waiting for I/O.
        let mut sleep_flags = EnterFlags::GETEVENTS;
        sleep_flags.set(EnterFlags::NO_IOWAIT, ring.params().is_feature_no_iowait());
        let (mut submitter, submissions, completions) = ring.split();
        if let Err(error) = submitter.register_ring_fd() {
            tracing::debug!(%error, "cannot register the ring's descriptor");
        }
        let buffers = ReceiveBuffers::new(&submitter, buffering, buffer_bytes)
            .map_err(UnsupportedMachine::of)?;
        let mut driver = Self {
            submitter,
            submissions,
            completions,
            ring: descriptor,
            postponed: VecDeque::new(),
            nonblocking_sends: 0,
            buffers,
            datagrams: None,
            sends: Sends::default(),
            values: IncomingValues::default(),
            files: FileRing::default(),
            event: Event { descriptor: event.as_raw_fd(), counter: Box::leak(Box::new(0)) },
            alarm: Alarm { time: Box::leak(Box::new(Timespec::new())), is_set: false },
            supports_messages: true,
            sleep_flags,
        };
        driver.read_event();
        Ok(driver)
    }

    pub fn ring(&self) -> RawFd {
        self.ring
    }

    pub fn accept(&mut self, listener: u32, socket: BorrowedFd<'_>) {
        let (address, length) = (std::ptr::null_mut(), std::ptr::null_mut());
        let entry = opcode::Accept::new(Fd(socket.as_raw_fd()), address, length);
        let entry = entry.flags(libc::SOCK_CLOEXEC).build();
        // SAFETY: the entry has no pointers.
        unsafe { self.enqueue(entry, Tag::Accept(listener)) }
    }

    pub fn stop_accepting(&mut self, listener: u32) {
        let all = CancelBuilder::user_data(Tag::Accept(listener).to_bits()).all();
        let entry = opcode::AsyncCancel2::new(all).build().flags(Flags::SKIP_SUCCESS);
        // SAFETY: the entry has no pointers.
        unsafe { self.enqueue(entry, Tag::Ignored) }
    }

    pub fn receive(&mut self, connection_id: ConnectionId, socket: BorrowedFd<'_>) {
        let entry = opcode::RecvMulti::new(Fd(socket.as_raw_fd()), BUFFER_GROUP).build();
        // SAFETY: the entry has no pointers; the buffers of the group live forever (3).
        unsafe { self.enqueue(entry, Tag::Receive(connection_id)) }
    }

    pub fn receive_once(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        bytes: u32,
    ) {
        let entry = opcode::Recv::new(Fd(socket.as_raw_fd()), std::ptr::null_mut(), bytes);
        let entry = entry.buf_group(BUFFER_GROUP).build().flags(Flags::BUFFER_SELECT);
        // SAFETY: the entry has no pointers; the buffers of the group live forever (3).
        unsafe { self.enqueue(entry, Tag::Receive(connection_id)) }
    }

    pub fn receive_value(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        record: Box<IncomingRecord>,
    ) -> u32 {
        let (index, entry) = self.values.start(connection_id, Fd(socket.as_raw_fd()), record);
        // SAFETY: `values` keeps the memory in place until the completion (2).
        unsafe { self.enqueue(entry, Tag::ReceiveValue(index)) }
        index
    }

    pub fn stop_receiving_value(&mut self, index: u32) {
        self.cancel(Tag::ReceiveValue(index));
    }

    pub fn stop_receiving(&mut self, connection_id: ConnectionId) {
        self.cancel(Tag::Receive(connection_id));
    }

    pub fn send(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        outgoing: Box<Outgoing>,
        nonblocking: bool,
    ) -> u32 {
        let wait = if nonblocking { libc::MSG_DONTWAIT } else { libc::MSG_WAITALL };
        let (socket, flags) = (Fd(socket.as_raw_fd()), wait | libc::MSG_NOSIGNAL);
        let (index, entry) = self.sends.start(connection_id, socket, outgoing, None, flags);
        self.nonblocking_sends += usize::from(nonblocking);
        // SAFETY: `sends` keeps the memory in place until the completion (2).
        unsafe { self.enqueue(entry, Tag::Send(index)) }
        index
    }

    pub fn await_last_send(&mut self) {
        self.nonblocking_sends = self.nonblocking_sends.saturating_sub(1);
    }

    pub fn send_zero_copy(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        outgoing: Box<Outgoing>,
        state: &Rc<ZeroCopy>,
    ) -> u32 {
        let (socket, flags) = (Fd(socket.as_raw_fd()), libc::MSG_WAITALL | libc::MSG_NOSIGNAL);
        let state = Some(Rc::clone(state));
        let (index, entry) = self.sends.start(connection_id, socket, outgoing, state, flags);
        // SAFETY: `sends` keeps the memory in place and unchanged until a completion without `more`
        // has arrived (2).
        unsafe { self.enqueue(entry, Tag::SendZeroCopy(index)) }
        index
    }

    pub fn stop_sending(&mut self, connection_id: ConnectionId, index: u32) {
        if let Some(found) = self.sends.find(index)
            && found.connection_id == connection_id
        {
            let tag = if found.zero_copy.is_some() { Tag::SendZeroCopy } else { Tag::Send };
            self.cancel(tag(index));
        }
    }

    pub fn receive_datagrams(
        &mut self,
        number: u32,
        socket: BorrowedFd<'_>,
    ) -> Result<(), UnsupportedMachine> {
        let datagrams = match &mut self.datagrams {
            Some(datagrams) => datagrams,
            none => none.insert(Box::new(DatagramRing::new(&self.submitter)?)),
        };
        let entry = datagrams.receive(socket);
        // SAFETY: the header template and the buffers of the group live forever (3).
        unsafe { self.enqueue(entry, Tag::ReceiveDatagrams(number)) }
        Ok(())
    }

    pub fn stop_receiving_datagrams(&mut self, number: u32) {
        self.cancel(Tag::ReceiveDatagrams(number));
    }

    pub fn datagram(&self, chunk: &Chunk) -> Option<(DatagramEnds, &[u8])> {
        self.datagrams.as_ref().expect("a datagram was received").read(chunk)
    }

    pub fn release_datagram(&mut self, chunk: Chunk) {
        self.datagrams.as_mut().expect("a datagram was received").release(chunk);
    }

    pub fn send_datagram(
        &mut self,
        socket: BorrowedFd<'_>,
        datagram: Box<OutgoingDatagram>,
        nonblocking: bool,
    ) {
        let wait = if nonblocking { libc::MSG_DONTWAIT } else { 0 };
        let datagrams = self.datagrams.as_mut().expect("a reply follows a received datagram");
        let (index, entry) = datagrams.send(socket, datagram, wait | libc::MSG_NOSIGNAL);
        self.nonblocking_sends += usize::from(nonblocking);
        // SAFETY: the pointers point into a boxed send, which does not move before its completion
        // (2).
        unsafe { self.enqueue(entry, Tag::SendDatagram(index)) }
    }

    pub fn start_file_io(&mut self, io: FlashIo) {
        let (index, entry) = self.files.start(io);
        // SAFETY: `files` keeps the memory in place and untouched until the completion (2).
        unsafe { self.enqueue(entry, Tag::File(index)) }
    }

    pub fn close(&mut self, socket: OwnedFd) {
        let entry = opcode::Close::new(Fd(socket.into_raw_fd())).build().flags(Flags::SKIP_SUCCESS);
        // SAFETY: the entry has no pointers.
        unsafe { self.enqueue(entry, Tag::Ignored) }
    }

    pub fn set_alarm(&mut self, time: impl FnOnce() -> Duration) {
        if std::mem::replace(&mut self.alarm.is_set, true) {
            return;
        }
        // SAFETY: the time is never freed (3); the previous timeout has completed, so the kernel no
        // longer reads it.
        unsafe { *self.alarm.time = Timespec::from(time()) };
        let entry = opcode::Timeout::new(self.alarm.time).build();
        // SAFETY: the time is never freed (3), and is written only while no timeout is in flight.
        unsafe { self.enqueue(entry, Tag::Alarm) }
    }

    pub fn wake(&mut self, worker: u16, wakers: &Wakers) {
        let Some(ring) = wakers.ring(worker).filter(|_| self.supports_messages) else {
            return crate::sys::signal_event(wakers.event(worker));
        };
        let message = opcode::MsgRingData::new(Fd(ring), 0, Tag::Woken.to_bits(), None).build();
        // SAFETY: the entry has no pointers.
        unsafe { self.enqueue(message.flags(Flags::SKIP_SUCCESS), Tag::Wake(worker)) }
    }

    #[cfg(test)]
    pub(super) fn never_send_messages(&mut self) {
        self.supports_messages = false;
    }

    pub fn submit(&mut self, wait: Wait) {
        self.buffers.publish();
        self.push_postponed();
        self.submissions.sync();
        let result = match wait {
            // A wait for more completions than the queue holds would never end early.
            Wait::UpTo(time)
                if self.nonblocking_sends < COMPLETIONS_MAX as usize / 2
                    && self.postponed.is_empty() =>
            {
                let time = Timespec::from(time);
                self.submit_and_sleep(Some(&SubmitArgs::new().timespec(&time)))
            }
            Wait::Alarm
                if self.nonblocking_sends < COMPLETIONS_MAX as usize / 2
                    && self.postponed.is_empty() =>
            {
                self.submit_and_sleep(None)
            }
            Wait::No if self.has_nothing_to_submit() => Ok(0),
            _ => self.submitter.submit(),
        };
        self.submissions.sync();
        match result.map_err(|error| error.raw_os_error().unwrap_or(0)) {
            // A timeout, a signal, or a full completion queue, which `take_completions` empties.
            Ok(_) | Err(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => {}
            Err(number) => panic!("io_uring failed: {}", io::Error::from_raw_os_error(number)),
        }
    }

    fn submit_and_sleep(&self, limit: Option<&SubmitArgs<'_, '_>>) -> io::Result<usize> {
        let mut flags = self.sleep_flags;
        flags.set(EnterFlags::EXT_ARG, limit.is_some());
        let (queued, awaited) = (self.submissions.len() as u32, self.nonblocking_sends as u32 + 1);
        // SAFETY: there is an argument only with `EXT_ARG`, and it has the layout for that flag.
        unsafe { self.submitter.enter(queued, awaited, flags.bits(), limit) }
    }

    #[inline]
    pub fn has_pending_work(&mut self) -> bool {
        self.completions.sync();
        self.completions.len() > self.nonblocking_sends || self.submissions.taskrun()
    }

    pub fn take_completions(&mut self, into: &mut VecDeque<Completion>, wakers: &Wakers) -> bool {
        let mut is_signalled = false;
        self.nonblocking_sends = 0;
        self.completions.sync();
        while let Some(entry) = self.completions.next() {
            let more = cqueue::more(entry.flags());
            // The notification of a zero-copy send has flags here, which can be `i32::MIN`.
            let result = u32::try_from(entry.result()).map_err(|_| entry.result().wrapping_neg());
            match Tag::from_bits(entry.user_data()) {
                Tag::Ignored | Tag::Woken => {}
                Tag::Event => {
                    self.read_event();
                    is_signalled = true;
                }
                Tag::Alarm => {
                    self.alarm.is_set = false;
                    is_signalled = true;
                }
                Tag::Wake(worker) => {
                    tracing::debug!(
                        ?result,
                        "rings cannot send messages; eventfds wake workers instead"
                    );
                    self.supports_messages = false;
                    crate::sys::signal_event(wakers.event(worker));
                }
                Tag::Accept(listener) => {
                    let socket = result.map_err(io::Error::from_raw_os_error);
                    // SAFETY: the kernel has just opened this descriptor for us.
                    let socket =
                        socket.map(|number| unsafe { OwnedFd::from_raw_fd(number as RawFd) });
                    into.push_back(Completion::Accepted { listener, socket });
                }
                Tag::Receive(connection_id) => {
                    let received = self.buffers.received(result, entry.flags());
                    into.push_back(Completion::Received { connection_id, received, more });
                }
                Tag::Send(index) => {
                    into.push_back(self.sends.complete(index, result.map(|bytes| bytes as usize)));
                }
                Tag::SendZeroCopy(index) => {
                    into.extend(self.sends.complete_zero_copy(index, &entry))
                }
                Tag::ReceiveValue(index) => {
                    into.push_back(self.values.complete(index, result.map(|bytes| bytes as usize)));
                }
                Tag::File(index) => self.files.complete(index, result),
                Tag::ReceiveDatagrams(socket) => {
                    let datagrams = self.datagrams.as_mut().expect("UDP is in use");
                    let received = datagrams.received(result, entry.flags());
                    into.push_back(Completion::Datagram { socket, received, more });
                }
                Tag::SendDatagram(index) => {
                    let datagram = self.datagrams.as_mut().expect("UDP is in use").sent(index);
                    let result = result.map(|bytes| bytes as usize);
                    into.push_back(Completion::DatagramSent { datagram, result });
                }
            }
        }
        self.completions.sync();
        is_signalled
    }

    fn has_nothing_to_submit(&self) -> bool {
        self.submissions.is_empty()
            && !self.submissions.taskrun()
            && !self.submissions.cq_overflow()
    }

    fn cancel(&mut self, tag: Tag) {
        let entry = opcode::AsyncCancel::new(tag.to_bits()).build().flags(Flags::SKIP_SUCCESS);
        // SAFETY: the entry has no pointers.
        unsafe { self.enqueue(entry, Tag::Ignored) }
    }

    fn read_event(&mut self) {
        let counter_bytes = size_of::<u64>() as u32;
        let entry =
            opcode::Read::new(Fd(self.event.descriptor), self.event.counter.cast(), counter_bytes)
                .build();
        // SAFETY: the counter is never freed (3) and nothing else accesses it.
        unsafe { self.enqueue(entry, Tag::Event) }
    }

    /// Queues a request, or postpones it to the next submission if the queue is full.
    ///
    /// # Safety
    ///
    /// Every pointer in the entry must stay valid until the request's last completion.
    unsafe fn enqueue(&mut self, entry: Entry, tag: Tag) {
        let entry = entry.user_data(tag.to_bits());
        if self.submissions.is_full() {
            self.submit(Wait::No);
        }
        // SAFETY: the caller guarantees that the pointers stay valid.
        if !self.postponed.is_empty() || unsafe { self.submissions.push(&entry) }.is_err() {
            self.postponed.push_back(entry);
        }
    }

    fn push_postponed(&mut self) {
        while let Some(entry) = self.postponed.pop_front() {
            // SAFETY: the caller of `enqueue` guaranteed that the pointers stay valid.
            if unsafe { self.submissions.push(&entry) }.is_err() {
                return self.postponed.push_front(entry);
            }
        }
    }
}

impl Drop for UringDriver {
    /// Leaks the memory of requests in flight, which the kernel may still access (2).
    fn drop(&mut self) {
        mem::forget(mem::take(&mut self.sends));
        mem::forget(mem::take(&mut self.values));
        mem::forget(mem::take(&mut self.files));
    }
}
