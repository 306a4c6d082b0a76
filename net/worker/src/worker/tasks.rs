//! Runs the tasks and requests that other threads send to a worker. A task gets only the shard and
//! the reader; a request may also open or close connections.

use super::Worker;
use super::handshakes::AcceptedQueue;
use super::message::{WorkerMessage, WorkerRequest};
use crate::channel::Sender;
use crate::limits::TASKS_PER_TURN;
use crate::tasks::{ShardContext, Task, WorkerQueue};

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

impl Worker {
    /// Handles up to `TASKS_PER_TURN` waiting requests and as many tasks.
    pub(super) fn run_tasks(&mut self) {
        for _ in 0..TASKS_PER_TURN {
            let Some(request) = self.queues.requests.take() else { break };
            match request {
                WorkerRequest::OpenLink(link) => self.open_link(*link),
                WorkerRequest::CloseLinks { to_replicas, to_sources } => {
                    self.close_links(to_replicas, to_sources);
                }
                WorkerRequest::ConnectUpstream(connection) => self.connect_upstream(connection),
                WorkerRequest::OpenForwardLink(link) => self.open_forward_link(*link),
                WorkerRequest::DialFailed(node) => self.handle_dial_failure(node),
                WorkerRequest::FinishWrites(done) => self.finish_writes(&done),
                WorkerRequest::FindReads(slots, found) => {
                    if self.has_pending_reads(slots) {
                        // Fails if another worker was faster.
                        let _ = found.send(());
                    }
                }
                WorkerRequest::Resume(connection_id) => {
                    self.resume(connection_id, |session, context, output| {
                        session.handle_resume(context, output)
                    });
                }
            }
        }
        for _ in 0..TASKS_PER_TURN {
            let Some(task) = self.queues.tasks.take() else { return };
            let has_installs = self.links.as_ref().is_some_and(|links| links.has_jobs());
            task(&mut self.local.shard_context(has_installs));
        }
    }

    /// Switches to the newest routes. Every other worker then gets a clone of `done`, which it
    /// drops when it has executed all writes that this worker sent earlier.
    fn finish_writes(&mut self, done: &Sender<()>) {
        if let Some(cluster) = &mut self.local.cluster {
            cluster.update_routes();
        }
        for worker in (0..self.inbox.workers()).filter(|worker| *worker != self.local.number) {
            self.local.outbox.send(worker, WorkerMessage::WritesFinished(done.clone()));
        }
    }
}

impl super::Local {
    fn shard_context(&mut self, has_installs: bool) -> ShardContext<'_> {
        ShardContext {
            shard: &mut self.shard,
            reader: &self.reader,
            number: self.number,
            now: self.now,
            has_installs,
        }
    }
}
