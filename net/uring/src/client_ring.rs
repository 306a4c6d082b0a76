//! The io_uring ring of one thread of the load generator: multishot receives into provided buffers,
//! at most one send in flight per connection, one system call per turn. It transports bytes; a
//! [`StreamHandler`] encodes and decodes them.
//!
//! It shares no code with [`driver`](crate::driver): otherwise a change to the server's ring would
//! also change the client that measures it, and distort comparisons between versions.
//!
//! The kernel reads `Connection::in_flight` while a send is in flight and writes to
//! `BufferPool::memory` while a receive is armed. Both are freed only after the ring has been
//! cancelled and closed (`Drop`).
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use io_uring::types::{BufRingEntry, CancelBuilder, Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use memmap2::MmapMut;

/// The protocol side of a [`ClientRing`]: consumes received bytes and produces the bytes to send.
pub trait StreamHandler {
    /// Handles bytes received on `connection`. Bytes appended to `output` are sent in the next
    /// turn.
    fn handle_bytes(&mut self, connection: usize, bytes: &[u8], output: &mut Vec<u8>);

    /// Handles the end of `connection`; `error` is `None` if the other side closed it. Nothing more
    /// is sent or received on it, and its number may be reused.
    fn handle_close(&mut self, connection: usize, error: Option<io::Error>);
}

/// How long a turn may sleep when nothing has happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnWait {
    /// Do not sleep.
    Poll,
    /// Sleep for at most this time.
    AtMost(Duration),
}

/// A ring and its sockets. It must stay on the thread that created it.
pub struct ClientRing {
    uring: IoUring,
    buffers: BufferPool,
    connections: Vec<Connection>,
    /// Numbers of closed connections without operations in flight, for reuse.
    vacant: Vec<usize>,
    /// Connections with output that has not been submitted yet.
    unsent: VecDeque<usize>,
    /// The completions of one turn, copied so that their handlers can submit new operations.
    completions: Vec<cqueue::Entry>,
    listener: Option<OwnedFd>,
}

struct Connection {
    socket: Option<OwnedFd>,
    /// The buffer that the handler appends to.
    output: Vec<u8>,
    /// The buffer that the kernel reads. It must not change while `sending` is set.
    in_flight: Vec<u8>,
    sent_bytes: usize,
    sending: bool,
    receiving: bool,
    closed: bool,
}

impl ClientRing {
    /// Creates a ring whose buffers are sized for `connections` sockets. Fails if io_uring is
    /// forbidden, or older than Linux 6.1.
    pub fn new(connections: usize) -> io::Result<ClientRing> {
        let uring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_cqsize(SUBMISSIONS * 8)
            .build(SUBMISSIONS)?;
        let buffers =
            BufferPool::register(&uring, connections.next_power_of_two().clamp(64, 1024))?;
        Ok(ClientRing {
            uring,
            buffers,
            connections: Vec::with_capacity(connections),
            vacant: Vec::new(),
            unsent: VecDeque::new(),
            completions: Vec::new(),
            listener: None,
        })
    }

    /// Adds a connected socket, starts to receive on it, and returns its number.
    pub fn add(&mut self, socket: OwnedFd) -> io::Result<usize> {
        let number = self.vacant.pop().unwrap_or(self.connections.len());
        if number == self.connections.len() {
            self.connections.push(Connection::vacant());
        }
        let connection = &mut self.connections[number];
        *connection = Connection::vacant();
        connection.socket = Some(socket);
        connection.closed = false;
        self.receive(number)?;
        Ok(number)
    }

    /// Starts accepting all connections that arrive on `listener`.
    pub fn listen(&mut self, listener: OwnedFd) -> io::Result<()> {
        self.listener = Some(listener);
        self.accept()
    }

    /// Calls `encode` to append to the output of a connection, which is sent in the next turn.
    pub fn output(&mut self, number: usize, encode: impl FnOnce(&mut Vec<u8>)) {
        let connection = &mut self.connections[number];
        let was_empty = connection.output.is_empty();
        encode(&mut connection.output);
        if was_empty && !connection.output.is_empty() {
            self.unsent.push_back(number);
        }
    }

    /// Sends pending output, sleeps as `wait` allows, and passes all received data to `handler`.
    /// Costs one system call.
    pub fn turn(&mut self, wait: TurnWait, handler: &mut impl StreamHandler) -> io::Result<()> {
        self.send_output()?;
        self.enter(wait)?;
        let mut completions = std::mem::take(&mut self.completions);
        completions.extend(self.uring.completion());
        for completion in &completions {
            self.handle_completion(completion, handler)?;
        }
        completions.clear();
        self.completions = completions;
        self.buffers.publish();
        Ok(())
    }

    fn enter(&mut self, wait: TurnWait) -> io::Result<()> {
        let entered = match wait {
            TurnWait::Poll => {
                const GETEVENTS: u32 = 1;
                let ready = self.uring.submission().len();
                let ready = u32::try_from(ready)
                    .expect("a submission queue has at most SUBMISSIONS entries");
                // SAFETY: no argument is passed to the kernel; the queued entries point into memory
                // that outlives them.
                unsafe { self.uring.submitter().enter::<()>(ready, 0, GETEVENTS, None) }
            }
            TurnWait::AtMost(limit) => {
                let limit = Timespec::from(limit);
                self.uring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&limit))
            }
        };
        match entered {
            Ok(_) => Ok(()),
            Err(error) if is_temporary(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn handle_completion(
        &mut self,
        completion: &cqueue::Entry,
        handler: &mut impl StreamHandler,
    ) -> io::Result<()> {
        let number = (completion.user_data() & u64::from(u32::MAX)) as usize;
        match completion.user_data() >> 32 {
            RECEIVED => self.handle_received(number, completion, handler),
            SENT => self.handle_sent(number, completion.result(), handler),
            ACCEPTED => self.handle_accepted(completion),
            tag => unreachable!("no operation is submitted with tag {tag}"),
        }
    }

    fn handle_received(
        &mut self,
        number: usize,
        completion: &cqueue::Entry,
        handler: &mut impl StreamHandler,
    ) -> io::Result<()> {
        let more = cqueue::more(completion.flags());
        self.connections[number].receiving = more;
        let received = match to_io_result(completion.result()) {
            Ok(received) => received,
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) || is_interrupted(&error) => {
                return self.receive(number);
            }
            Err(error) => {
                self.close(number, Some(error), handler);
                return Ok(());
            }
        };
        if received == 0 {
            self.close(number, None, handler);
            return Ok(());
        }
        let buffer =
            cqueue::buffer_select(completion.flags()).expect("a receive with bytes has a buffer");
        let connection = &mut self.connections[number];
        if !connection.closed {
            let was_empty = connection.output.is_empty();
            handler.handle_bytes(
                number,
                self.buffers.bytes(buffer, received),
                &mut connection.output,
            );
            if was_empty && !connection.output.is_empty() {
                self.unsent.push_back(number);
            }
        }
        self.buffers.release(buffer);
        if more { Ok(()) } else { self.receive(number) }
    }

    fn handle_sent(
        &mut self,
        number: usize,
        result: i32,
        handler: &mut impl StreamHandler,
    ) -> io::Result<()> {
        let connection = &mut self.connections[number];
        connection.sending = false;
        match to_io_result(result) {
            Ok(sent) => connection.sent_bytes += sent,
            Err(error) if is_interrupted(&error) => {}
            Err(error) => {
                self.close(number, Some(error), handler);
                return Ok(());
            }
        }
        if connection.closed {
            self.vacate(number);
        } else if connection.sent_bytes < connection.in_flight.len()
            || !connection.output.is_empty()
        {
            self.unsent.push_back(number);
        }
        Ok(())
    }

    fn handle_accepted(&mut self, completion: &cqueue::Entry) -> io::Result<()> {
        let more = cqueue::more(completion.flags());
        let accepted = to_io_result(completion.result())?;
        let descriptor = i32::try_from(accepted).expect("descriptors fit an i32");
        // SAFETY: the kernel has just created this descriptor for this completion. Nothing else
        // owns it.
        let socket = unsafe { OwnedFd::from_raw_fd(descriptor) };
        self.add(socket)?;
        if more { Ok(()) } else { self.accept() }
    }

    fn close(&mut self, number: usize, error: Option<io::Error>, handler: &mut impl StreamHandler) {
        if !self.connections[number].closed {
            self.connections[number].closed = true;
            handler.handle_close(number, error);
        }
        self.vacate(number);
    }

    /// Closes the socket and frees the number once the kernel has finished with the connection.
    fn vacate(&mut self, number: usize) {
        let connection = &mut self.connections[number];
        if connection.sending || connection.receiving || connection.socket.is_none() {
            return;
        }
        connection.socket = None;
        self.vacant.push(number);
    }

    fn send_output(&mut self) -> io::Result<()> {
        while let Some(number) = self.unsent.pop_front() {
            let connection = &mut self.connections[number];
            if connection.sending || connection.closed {
                continue;
            }
            if connection.sent_bytes == connection.in_flight.len() {
                connection.in_flight.clear();
                std::mem::swap(&mut connection.in_flight, &mut connection.output);
                connection.sent_bytes = 0;
            }
            let rest = &connection.in_flight[connection.sent_bytes..];
            let length = u32::try_from(rest.len()).expect("a turn's output stays far below 4 GiB");
            if length == 0 {
                continue;
            }
            let socket = connection.socket.as_ref().expect("an open connection has its socket");
            let send = opcode::Send::new(Fd(socket.as_raw_fd()), rest.as_ptr(), length).build();
            connection.sending = true;
            self.submit(send, SENT, number)?;
        }
        Ok(())
    }

    fn receive(&mut self, number: usize) -> io::Result<()> {
        let connection = &mut self.connections[number];
        if connection.closed {
            return Ok(());
        }
        let socket = connection.socket.as_ref().expect("an open connection has its socket");
        let receive = opcode::RecvMulti::new(Fd(socket.as_raw_fd()), BufferPool::GROUP).build();
        connection.receiving = true;
        self.submit(receive, RECEIVED, number)
    }

    fn accept(&mut self) -> io::Result<()> {
        let listener = self.listener.as_ref().expect("accept is only armed after listen");
        let accept = opcode::AcceptMulti::new(Fd(listener.as_raw_fd())).build();
        self.submit(accept, ACCEPTED, 0)
    }

    fn submit(&mut self, entry: squeue::Entry, tag: u64, number: usize) -> io::Result<()> {
        let number = u64::try_from(number).expect("a usize fits a u64");
        let entry = entry.user_data(tag << 32 | number);
        loop {
            // SAFETY: a send points into `in_flight`, which does not change while `sending`. A
            // receive uses the buffer pool. `Drop` ends every operation before this memory is
            // freed.
            if unsafe { self.uring.submission().push(&entry) }.is_ok() {
                return Ok(());
            }
            self.uring.submit()?;
        }
    }
}

impl Drop for ClientRing {
    fn drop(&mut self) {
        // The kernel may still write to the pool or read an output. It must stop before they are
        // freed.
        let is_cancelled =
            match self.uring.submitter().register_sync_cancel(None, CancelBuilder::any()) {
                Ok(()) => true,
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
        if !is_cancelled {
            for connection in &mut self.connections {
                std::mem::forget(std::mem::take(&mut connection.in_flight));
            }
            self.buffers.leak();
        }
    }
}

impl Connection {
    fn vacant() -> Connection {
        Connection {
            socket: None,
            output: Vec::new(),
            in_flight: Vec::new(),
            sent_bytes: 0,
            sending: false,
            receiving: false,
            closed: true,
        }
    }
}

/// The provided buffers: one mapping with the kernel's ring of entries first, then the buffers.
///
/// ```text
/// | entries: count x 16 bytes, page aligned | buffer 0 | buffer 1 | ... | each BUFFER_BYTES
/// ```
struct BufferPool {
    memory: Option<MmapMut>,
    count: u16,
    /// Number of entries queued so far, modulo 2^16. `publish` makes it visible to the kernel.
    tail: u16,
}

impl BufferPool {
    const GROUP: u16 = 0;

    fn register(uring: &IoUring, count: usize) -> io::Result<BufferPool> {
        assert!(
            count.is_power_of_two() && count <= 1024,
            "the kernel masks positions with count - 1"
        );
        let memory = MmapMut::map_anon(ENTRIES_BYTES_MAX + count * BUFFER_BYTES)?;
        let address = u64::try_from(memory.as_ptr().addr()).expect("addresses fit a u64");
        let count = u16::try_from(count).expect("checked above");
        let mut pool = BufferPool { memory: Some(memory), count, tail: 0 };
        // SAFETY: the mapping is page aligned, holds `count` entries, and is kept until the ring is
        // closed or leaked.
        unsafe {
            uring.submitter().register_buf_ring_with_flags(address, count, BufferPool::GROUP, 0)?
        };
        for buffer in 0..count {
            pool.release(buffer);
        }
        pool.publish();
        Ok(pool)
    }

    /// The first `length` bytes of a buffer that the kernel has filled and that has not been
    /// released yet.
    fn bytes(&self, buffer: u16, length: usize) -> &[u8] {
        assert!(buffer < self.count && length <= BUFFER_BYTES, "the kernel stays within the pool");
        let start = ENTRIES_BYTES_MAX + usize::from(buffer) * BUFFER_BYTES;
        &self.memory()[start..start + length]
    }

    /// Returns a buffer to the kernel, which may write to it after the next `publish`.
    fn release(&mut self, buffer: u16) {
        assert!(buffer < self.count, "only buffers of this pool are released");
        let address =
            self.memory()[ENTRIES_BYTES_MAX + usize::from(buffer) * BUFFER_BYTES..].as_ptr().addr();
        let position = usize::from(self.tail & (self.count - 1));
        let memory = self.memory.as_mut().expect("the pool is only leaked on drop");
        // SAFETY: `position` is below `count`, so the entry is inside the mapping, aligned to 16
        // bytes. The kernel does not read it before `publish`, and `resv` of entry 0 (the tail) is
        // not among the fields set here.
        let entry = unsafe { &mut *memory.as_mut_ptr().cast::<BufRingEntry>().add(position) };
        entry.set_addr(u64::try_from(address).expect("addresses fit a u64"));
        entry.set_len(u32::try_from(BUFFER_BYTES).expect("a small constant"));
        entry.set_bid(buffer);
        self.tail = self.tail.wrapping_add(1);
    }

    /// Makes the released buffers available to the kernel.
    fn publish(&mut self) {
        let memory = self.memory.as_mut().expect("the pool is only leaked on drop");
        // SAFETY: the mapping starts with the entries, whose first one holds the tail; it is 2-byte
        // aligned and written by this thread only.
        unsafe {
            let tail = BufRingEntry::tail(memory.as_ptr().cast::<BufRingEntry>()).cast_mut();
            AtomicU16::from_ptr(tail).store(self.tail, Ordering::Release);
        }
    }

    fn memory(&self) -> &MmapMut {
        self.memory.as_ref().expect("the pool is only leaked on drop")
    }

    fn leak(&mut self) {
        std::mem::forget(self.memory.take());
    }
}

fn to_io_result(result: i32) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}

/// Whether a signal interrupted the operation, which must then be repeated.
fn is_interrupted(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Interrupted
}

/// Whether `enter` returned for a harmless reason: a timeout, a signal, or a full completion queue.
fn is_temporary(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ETIME))
        || matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::ResourceBusy)
}

const SUBMISSIONS: u32 = 1024;
const BUFFER_BYTES: usize = 16 * 1024;
/// Space for 1024 entries of 16 bytes; a whole number of pages.
const ENTRIES_BYTES_MAX: usize = 1024 * size_of::<BufRingEntry>();

const RECEIVED: u64 = 0;
const SENT: u64 = 1;
const ACCEPTED: u64 = 2;

const _: () = assert!(size_of::<BufRingEntry>() == 16);

#[cfg(test)]
mod tests;
