//! A worker's requests to the kernel, and their completions.
//!
//! [`Driver`] does the I/O of all sockets and flash files of a worker, through io_uring or epoll,
//! and returns each result as a [`Completion`]. Buffers move into the driver with a request and
//! come back with its completion, so callers need no unsafe code. [`check_uring`] finds out at
//! startup whether io_uring works.

mod chunk;
mod datagram;
mod dispatch;
mod epoll;
mod files;
mod outgoing;
mod support;
mod uring;
mod zero_copy;

use std::io;
use std::os::fd::OwnedFd;

pub use chunk::Chunk;
pub use datagram::{DatagramEnds, OutgoingDatagram};
pub use dispatch::Driver;
pub use files::{FileCompletion, execute_file_io};
pub use outgoing::Outgoing;
pub use support::{UnsupportedMachine, check_uring};
pub use zero_copy::ZeroCopy;

use ringcache_engine::IncomingRecord;

use crate::connection::ConnectionId;

/// The interface of the kernel that a [`Driver`] uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoInterface {
    /// io_uring: one system call per turn.
    Uring,
    /// epoll: works wherever io_uring is forbidden or too old.
    Epoll,
}

impl IoInterface {
    /// The name in flags and statistics.
    pub fn name(self) -> &'static str {
        match self {
            IoInterface::Uring => "uring",
            IoInterface::Epoll => "epoll",
        }
    }
}

/// The completion of a request to the kernel. A multishot request completes several times; `more`
/// is set if another completion follows.
pub enum Completion {
    /// A listener has accepted a connection, or failed to.
    Accepted {
        /// The number passed to [`Driver::accept`].
        listener: u32,
        /// The connection.
        socket: io::Result<OwnedFd>,
    },
    /// A connection has received bytes, has ended or has failed.
    Received {
        /// The connection.
        connection_id: ConnectionId,
        /// The received bytes, or the reason why there are none.
        received: Received,
        /// Whether the receive request is still active.
        more: bool,
    },
    /// A part of a large value has been received.
    ReceivedValue {
        /// The connection.
        connection_id: ConnectionId,
        /// The value received so far.
        value: ReceivedValue,
    },
    /// A send has completed.
    Sent {
        /// The connection.
        connection_id: ConnectionId,
        /// The replies, already advanced past the sent bytes.
        outgoing: Box<Outgoing>,
        /// Number of bytes sent, or the kernel's error number.
        result: Result<usize, i32>,
    },
    /// A datagram has been received.
    Datagram {
        /// The number passed to [`Driver::receive_datagrams`].
        socket: u32,
        /// The received bytes, or the reason why there are none.
        received: Received,
        /// Whether the receive request is still active.
        more: bool,
    },
    /// The send of a datagram has completed or failed.
    DatagramSent {
        /// The datagram, for reuse.
        datagram: Box<OutgoingDatagram>,
        /// Number of bytes sent, or the kernel's error number.
        result: Result<usize, i32>,
    },
}

/// The result of a receive request.
pub enum Received {
    /// Bytes in a shared buffer. Return it with [`Driver::release`].
    Bytes(Chunk),
    /// The peer has closed its sending side.
    End,
    /// All receive buffers were in use, or a signal interrupted the request: receive again.
    NoBuffer,
    /// The request was cancelled.
    Canceled,
    /// The connection has failed with this error number.
    Broken(i32),
}

impl Received {
    /// The result of a receive that has ended with this error number.
    fn of_error(number: i32) -> Self {
        match number {
            // An interrupted receive does not close the connection.
            libc::ENOBUFS | libc::EINTR => Received::NoBuffer,
            libc::ECANCELED => Received::Canceled,
            number => Received::Broken(number),
        }
    }
}

/// A large value after one part of it was received.
pub struct ReceivedValue {
    /// The record that the bytes were written into. The caller must still advance it past them.
    pub record: Box<IncomingRecord>,
    /// The first bytes after the value.
    pub next: [u8; 2],
    /// Number of bytes received, including those after the value, or the kernel's error number. 0
    /// means that the peer has closed its sending side.
    pub result: Result<usize, i32>,
}

/// How long a submission waits for completions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Do not wait.
    No,
    /// Wait until there is a completion other than those of the sends in this submission, or until
    /// this time has passed. Setting the timer costs more than the rest of the wait.
    UpTo(std::time::Duration),
    /// As `UpTo`, but without the cost of a timer: the wait ends at the latest when the alarm of
    /// [`Driver::set_alarm`] fires.
    Alarm,
}

#[cfg(test)]
mod tests;
