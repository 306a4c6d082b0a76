//! A worker's requests to the kernel, and their completions.
//!
//! `uring` is the only driver: one io_uring ring for all sockets of a worker. `tag` maps
//! completions to requests, `outgoing` holds replies that are being sent, and `support` checks the
//! kernel.

mod datagram;
mod outgoing;
mod request_table;
mod support;
mod tag;
mod uring;
mod zero_copy;

use std::io;
use std::os::fd::OwnedFd;

pub use datagram::OutgoingDatagram;
pub use outgoing::Outgoing;
pub use support::{UnsupportedMachine, check};
pub use uring::{Chunk, Driver};
pub use zero_copy::ZeroCopy;

use ringcache_engine::IncomingRecord;

use crate::connection::ConnectionId;

/// The completion of a request to the kernel. Some requests have several: `more` says that another
/// one follows without a new request.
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
        /// Whether the connection still receives.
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
        /// The replies, with the sent bytes already counted.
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
        /// Whether the socket still receives.
        more: bool,
    },
    /// A datagram has been sent, or could not be.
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

/// A large value after one part of it was received.
pub struct ReceivedValue {
    /// Contains the received bytes, but does not count them yet.
    pub record: Box<IncomingRecord>,
    /// The first bytes after the value.
    pub next: [u8; 2],
    /// Number of bytes received, including those after the value, or the kernel's error number. 0:
    /// the peer has closed its sending side.
    pub result: Result<usize, i32>,
}

/// How long a submission waits for completions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Not at all.
    No,
    /// Until there is a completion other than those of the sends in this submission, or until this
    /// time has passed. Setting the timer costs more than the rest of the wait.
    UpTo(std::time::Duration),
    /// As `UpTo`, without a timer for this wait: the alarm ends it at the latest.
    Alarm,
}

#[cfg(test)]
mod tests;
