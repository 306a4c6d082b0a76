//! The queues of tasks and requests that other threads send to a worker. A task gets only the shard
//! and the reader; a request may also open or close connections.

use super::handshakes::AcceptedQueue;
use super::message::WorkerRequest;
use crate::tasks::{Task, WorkerQueue};

/// The queues to one worker from threads that are not workers.
pub struct ThreadQueues {
    /// Tasks that need access to the shard.
    pub tasks: WorkerQueue<Task>,
    /// New links and other requests.
    pub requests: WorkerQueue<WorkerRequest>,
    /// With `-Z`: connections whose handshakes are complete.
    pub tls_connections: Option<AcceptedQueue>,
}

impl ThreadQueues {
    /// Whether tasks or requests are left for the next turn.
    pub(super) fn has_work(&self) -> bool {
        !self.tasks.is_empty() || !self.requests.is_empty()
    }
}
