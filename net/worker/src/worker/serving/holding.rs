//! What a worker knows about the memory and the progress of one connection.

use std::time::Duration;

use ringcache_protocol::context::LargeValue;

use super::budget::HeldMemory;

#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionMemory {
    /// What the worker's counters include for this connection.
    pub held: HeldMemory,
    /// Whether it is in the list of the `StallWatch`.
    pub is_listed: bool,
    /// Nothing is received during this wait.
    pub wait: Option<MemoryWait>,
    /// Whether it is in the queue of the connections that wait.
    pub is_queued: bool,
    /// The length of the value that has been admitted to its buffers, until it has left them.
    pub admitted: usize,
    /// The session has yet to take that value.
    pub has_pass: bool,
    /// The bytes that its request lacked after the last call into the session.
    pub missing: usize,
    /// The bytes sent and received since a review last found progress, and the time since then.
    pub transferred: usize,
    pub silence: Duration,
}

/// The memory that a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryWait {
    /// A buffer for a request of this length.
    Buffer(usize),
    /// The engine's memory, or a buffer instead.
    Value(LargeValue),
    /// Room in the queue to another node, or the turn of a slow reader.
    Turn,
}
