//! The requests that a worker can make, whichever interface of the kernel executes them.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::{FlashIo, IncomingRecord};

use super::epoll::EpollDriver;
use super::files::{FileCompletion, FileThreads};
use super::uring::UringDriver;
use super::uring::buffers::Buffering;
use super::{
    Chunk, Completion, DatagramEnds, IoInterface, Outgoing, OutgoingDatagram, UnsupportedMachine,
    Wait, ZeroCopy,
};
use crate::connection::ConnectionId;
use crate::wakers::Wakers;

/// The socket I/O of one worker, which stays on the thread that created it. Queue requests, call
/// [`Driver::submit`], and read their completions with [`Driver::take_completions`].
///
/// A socket may have one receive and one send at a time. Keep it open until both have completed,
/// and close it with [`Driver::close`].
pub struct Driver(pub(super) Backend);

pub(super) enum Backend {
    Uring(UringDriver),
    Epoll(EpollDriver),
}

/// Evaluates the same expression for either backend.
macro_rules! either {
    ($backend:expr, $driver:ident => $call:expr) => {
        match $backend {
            Backend::Uring($driver) => $call,
            Backend::Epoll($driver) => $call,
        }
    };
}

impl Driver {
    /// Creates the driver of the calling thread, which is `worker` among the `wakers`. Its receive
    /// buffers take about `buffer_bytes` at most.
    pub fn new(
        interface: IoInterface,
        wakers: &Wakers,
        worker: u16,
        buffer_bytes: u64,
    ) -> Result<Self, UnsupportedMachine> {
        let event = wakers.event(worker);
        Ok(Self(match interface {
            IoInterface::Uring => {
                let driver = UringDriver::new(event, Buffering::Best, buffer_bytes)?;
                wakers.set_ring(worker, driver.ring());
                Backend::Uring(driver)
            }
            IoInterface::Epoll => Backend::Epoll(
                EpollDriver::new(event, buffer_bytes).map_err(UnsupportedMachine::Epoll)?,
            ),
        }))
    }

    /// Accepts the next connection on `socket`. Several such requests may be active, so that the
    /// caller decides how many connections one turn accepts.
    pub fn accept(&mut self, listener: u32, socket: BorrowedFd<'_>) {
        either!(&mut self.0, driver => driver.accept(listener, socket));
    }

    /// Cancels all requests of [`Driver::accept`] for this listener. Each of them still completes.
    pub fn stop_accepting(&mut self, listener: u32) {
        either!(&mut self.0, driver => driver.stop_accepting(listener));
    }

    /// Starts a multishot receive on `socket`. It stays active until the connection fails or ends,
    /// the request is cancelled, or the buffers run out.
    pub fn receive(&mut self, connection_id: ConnectionId, socket: BorrowedFd<'_>) {
        either!(&mut self.0, driver => driver.receive(connection_id, socket));
    }

    /// Receives at most `bytes` on `socket`, once. The limit keeps a large value that follows out
    /// of the shared buffers, and prevents a fast sender from using all of them.
    pub fn receive_once(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        bytes: u32,
    ) {
        either!(&mut self.0, driver => driver.receive_once(connection_id, socket, bytes));
    }

    /// Cancels [`Driver::receive`] or [`Driver::receive_once`], which may still deliver data before
    /// its final completion.
    pub fn stop_receiving(&mut self, connection_id: ConnectionId, socket: BorrowedFd<'_>) {
        match &mut self.0 {
            Backend::Uring(driver) => driver.stop_receiving(connection_id),
            Backend::Epoll(driver) => driver.stop_receiving(socket),
        }
    }

    /// Receives the next part of a large value directly into `record`. Returns the index for
    /// [`Driver::stop_receiving_value`].
    pub fn receive_value(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        record: Box<IncomingRecord>,
    ) -> u32 {
        either!(&mut self.0, driver => driver.receive_value(connection_id, socket, record))
    }

    /// Cancels [`Driver::receive_value`], which still completes.
    pub fn stop_receiving_value(&mut self, index: u32) {
        either!(&mut self.0, driver => driver.stop_receiving_value(index));
    }

    /// Sends the rest of `outgoing`. Returns the index for [`Driver::stop_sending`]. A
    /// `nonblocking` send writes only as much as fits into the socket's buffer, and completes
    /// during the submission. Any other send completes when everything is sent or the connection
    /// has failed.
    #[inline]
    pub fn send(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        outgoing: Box<Outgoing>,
        nonblocking: bool,
    ) -> u32 {
        either!(&mut self.0, driver => driver.send(connection_id, socket, outgoing, nonblocking))
    }

    /// Makes the next submission return at once, so that the worker sees how much of the last
    /// `nonblocking` send the socket has taken.
    #[inline]
    pub fn await_last_send(&mut self) {
        either!(&mut self.0, driver => driver.await_last_send());
    }

    /// As [`Driver::send`] without `nonblocking`, but zero-copy if io_uring and `state` allow it.
    /// The completion then returns a different buffer, because the kernel still reads `outgoing`.
    pub fn send_bulk(
        &mut self,
        connection_id: ConnectionId,
        socket: BorrowedFd<'_>,
        outgoing: Box<Outgoing>,
        state: &Rc<ZeroCopy>,
    ) -> u32 {
        match &mut self.0 {
            Backend::Uring(driver) if state.should_use(&outgoing) => {
                driver.send_zero_copy(connection_id, socket, outgoing, state)
            }
            _ => self.send(connection_id, socket, outgoing, false),
        }
    }

    /// Cancels a send, which still completes. Does nothing if another connection has reused the
    /// index.
    pub fn stop_sending(&mut self, connection_id: ConnectionId, index: u32) {
        either!(&mut self.0, driver => driver.stop_sending(connection_id, index));
    }

    /// Starts a multishot receive of datagrams on `socket`, whose completions carry `number`. It
    /// stays active until it fails, it is cancelled, or the buffers run out.
    ///
    /// Errors: the first call for a socket registers it or the buffers, which the kernel may
    /// refuse.
    pub fn receive_datagrams(
        &mut self,
        number: u32,
        socket: BorrowedFd<'_>,
    ) -> Result<(), UnsupportedMachine> {
        either!(&mut self.0, driver => driver.receive_datagrams(number, socket))
    }

    /// Cancels [`Driver::receive_datagrams`], which then completes for the last time.
    pub fn stop_receiving_datagrams(&mut self, number: u32) {
        either!(&mut self.0, driver => driver.stop_receiving_datagrams(number));
    }

    /// Addresses and content of a received datagram; `None` if it was truncated.
    pub fn datagram(&self, chunk: &Chunk) -> Option<(DatagramEnds, &[u8])> {
        either!(&self.0, driver => driver.datagram(chunk))
    }

    /// Frees the buffer of a datagram.
    pub fn release_datagram(&mut self, chunk: Chunk) {
        either!(&mut self.0, driver => driver.release_datagram(chunk));
    }

    /// Sends a datagram on a socket that has received one. A `nonblocking` send fails if the
    /// socket's buffer is full; any other waits.
    pub fn send_datagram(
        &mut self,
        socket: BorrowedFd<'_>,
        datagram: Box<OutgoingDatagram>,
        nonblocking: bool,
    ) {
        match &mut self.0 {
            Backend::Uring(driver) => driver.send_datagram(socket, datagram, nonblocking),
            Backend::Epoll(driver) => driver.send_datagram(datagram, nonblocking),
        }
    }

    /// Sets the files of [`Driver::start_file_io`]. This is `worker` among the `wakers`.
    ///
    /// Errors: without io_uring, a thread cannot be started.
    pub fn use_files(
        &mut self,
        files: &Arc<[File]>,
        wakers: &Arc<Wakers>,
        worker: u16,
    ) -> io::Result<()> {
        match &mut self.0 {
            Backend::Uring(driver) => driver.files.files = Arc::clone(files),
            Backend::Epoll(driver) => {
                driver.files = Some(FileThreads::start(files, wakers, worker)?)
            }
        }
        Ok(())
    }

    /// Starts a read or write of a flash file. Its completion ends a wait of [`Driver::submit`].
    pub fn start_file_io(&mut self, io: FlashIo) {
        match &mut self.0 {
            Backend::Uring(driver) => driver.start_file_io(io),
            Backend::Epoll(driver) => driver.files.as_ref().expect("it has files").push(io),
        }
    }

    /// A read or write that has completed. Call this after [`Driver::take_completions`].
    pub fn take_file_completion(&mut self) -> Option<FileCompletion> {
        match &mut self.0 {
            Backend::Uring(driver) => driver.files.completed.pop_front(),
            Backend::Epoll(driver) => driver.files.as_ref()?.completed.try_recv().ok(),
        }
    }

    /// Closes `socket`, at the latest with the next submission.
    pub fn close(&mut self, socket: OwnedFd) {
        either!(&mut self.0, driver => driver.close(socket));
    }

    /// Sets the alarm to fire after `time`, unless it is already set.
    #[inline]
    pub fn set_alarm(&mut self, time: impl FnOnce() -> Duration) {
        either!(&mut self.0, driver => driver.set_alarm(time));
    }

    /// Wakes `worker`, at the latest with the next submission.
    pub fn wake(&mut self, worker: u16, wakers: &Wakers) {
        match &mut self.0 {
            Backend::Uring(driver) => driver.wake(worker, wakers),
            Backend::Epoll(_) => crate::sys::signal_event(wakers.event(worker)),
        }
    }

    /// Executes all requests and waits according to `wait`. With io_uring, this costs at most one
    /// system call. With epoll it costs one, and another for each send and receive.
    #[inline]
    pub fn submit(&mut self, wait: Wait) {
        either!(&mut self.0, driver => driver.submit(wait));
    }

    /// Whether the next turn has work, not counting the completions of non-blocking sends. Costs no
    /// system call with io_uring, and one with epoll.
    #[inline]
    pub fn has_pending_work(&mut self) -> bool {
        either!(&mut self.0, driver => driver.has_pending_work())
    }

    /// Moves all available completions into `into`. Returns whether the worker's eventfd was
    /// signalled or its alarm has fired since the last call.
    #[inline]
    pub fn take_completions(&mut self, into: &mut VecDeque<Completion>, wakers: &Wakers) -> bool {
        match &mut self.0 {
            Backend::Uring(driver) => driver.take_completions(into, wakers),
            Backend::Epoll(driver) => driver.take_completions(into),
        }
    }

    /// The received bytes.
    #[inline]
    pub fn bytes(&self, chunk: &Chunk) -> &[u8] {
        either!(&self.0, driver => driver.buffers.bytes(chunk))
    }

    /// The received bytes, for decryption in place.
    pub fn bytes_mut(&mut self, chunk: &Chunk) -> &mut [u8] {
        either!(&mut self.0, driver => driver.buffers.bytes_mut(chunk))
    }

    /// Frees the buffer of a chunk.
    #[inline]
    pub fn release(&mut self, chunk: Chunk) {
        either!(&mut self.0, driver => driver.buffers.release(chunk));
    }
}
