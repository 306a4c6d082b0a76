//! Passes each completion, message and request of a turn to the part of the worker that it is for.

use ringcache_engine::ShardId;
use ringcache_protocol::session::Session;
use ringcache_replication::log_receiver::shard_job::LinkId;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Completion, Outgoing, Received};

use super::host::host;
use super::message::{WorkerMessage, WorkerRequest};
use super::{Host, PART, Worker, lookahead, observing, writes};
use crate::endpoint::Endpoint;
use crate::limits::MESH_QUEUE_MESSAGES;
use crate::mesh::Message;

impl Worker {
    pub(super) fn handle_completions(&mut self) {
        while !self.completions.is_empty() {
            for _ in 0..lookahead::prefetch(&self.completions, &self.driver, &self.local.reader) {
                let completion = self.completions.pop_front().expect("it was counted");
                self.handle_completion(completion);
                if self.clients.has_replied_enough() {
                    return;
                }
            }
        }
    }

    fn handle_completion(&mut self, completion: Completion) {
        match completion {
            Completion::Received { connection_id, received, more } => {
                self.handle_received(connection_id, received, more)
            }
            Completion::ReceivedValue { connection_id, value } => {
                self.clients.handle_value(connection_id, value, host!(self))
            }
            Completion::Sent { connection_id, outgoing, result } => {
                self.handle_sent(connection_id, outgoing, result)
            }
            Completion::Datagram { socket, received, more } => {
                let datagrams = self.datagrams.as_mut().expect(PART);
                datagrams.handle_received(socket, received, more, host!(self));
            }
            Completion::DatagramSent { datagram, result } => {
                let datagrams = self.datagrams.as_mut().expect(PART);
                datagrams.handle_sent(datagram, result, &self.local, &mut self.driver);
            }
            Completion::Accepted { listener, socket } => {
                let acceptor = self.acceptor.as_mut().expect(PART);
                let counters = self.local.counters();
                let admitted =
                    acceptor.handle_accepted(listener, socket, &self.local.shared, counters);
                admitted.into_iter().for_each(|client| self.assign(client));
            }
        }
    }

    fn handle_received(&mut self, id: ConnectionId, received: Received, more: bool) {
        let Self { local, driver, links, upstream, .. } = self;
        match Endpoint::of(id) {
            Endpoint::Client(_) => self.clients.handle_received(id, received, more, host!(self)),
            Endpoint::Link(index) => {
                let link = LinkId { index, generation: id.generation };
                links.as_mut().expect(PART).handle_received(link, received, more, local, driver);
            }
            Endpoint::Upstream(server) => {
                upstream.as_mut().expect(PART).handle_received(
                    server,
                    (received, more),
                    local,
                    driver,
                );
            }
            Endpoint::Forward(_) => {
                self.forward(|part, host| part.handle_received(id, received, more, host))
            }
            Endpoint::Datagram(_) | Endpoint::Relay(_) => unreachable!("they have no connection"),
        }
    }

    fn handle_sent(&mut self, id: ConnectionId, sent: Box<Outgoing>, result: Result<usize, i32>) {
        let Self { local, driver, links, upstream, .. } = self;
        match Endpoint::of(id) {
            Endpoint::Client(_) => self.clients.handle_sent(id, sent, result, host!(self)),
            Endpoint::Link(index) => {
                let link = LinkId { index, generation: id.generation };
                links.as_mut().expect(PART).handle_sent(link, sent, result, local, driver);
            }
            Endpoint::Upstream(server) => {
                upstream.as_mut().expect(PART).handle_sent(server, sent, result, driver)
            }
            Endpoint::Forward(_) => {
                self.forward(|part, host| part.handle_sent(id, sent, result, host.driver))
            }
            Endpoint::Datagram(_) | Endpoint::Relay(_) => unreachable!("they have no connection"),
        }
    }

    /// Handles the messages of every other worker, at most `MESH_QUEUE_MESSAGES` from each.
    pub(super) fn handle_messages(&mut self) {
        for worker in self.inbox.take_senders() {
            self.handle_messages_of(worker);
        }
    }

    fn handle_messages_of(&mut self, worker: u16) {
        for _ in 0..MESH_QUEUE_MESSAGES {
            match self.inbox.take(worker) {
                None => return,
                Some(Message::Writes(batch)) => {
                    if let Err(rest) = writes::execute_batch(&mut self.local, worker, batch) {
                        return self.inbox.put_back(worker, Message::Writes(rest));
                    }
                }
                Some(Message::Outcomes(batch)) => {
                    observing::note_executed(&self.local, &batch);
                    for (connection_id, outcome) in batch.outcomes() {
                        self.deliveries().outcome(connection_id, ShardId(worker), outcome);
                    }
                    self.local.outbox.recycle(worker, batch);
                }
                Some(Message::Other(message)) => self.handle_message(worker, message),
            }
        }
        self.inbox.postpone(worker);
    }

    fn handle_message(&mut self, worker: u16, message: WorkerMessage) {
        self.local.is_routine = false;
        let Self { local, driver, links, upstream, forwarding, .. } = self;
        match message {
            WorkerMessage::Dump(id, mut step) => {
                local.outbox.borrowed.return_all();
                step.run(&local.shard, local.now);
                local.outbox.send(worker, WorkerMessage::Dumped(id, step));
            }
            WorkerMessage::Dumped(id, step) => {
                self.clients.resume(id, host!(self), |session, context, output| {
                    session.handle_step(step, context, output)
                });
            }
            WorkerMessage::Link(message) => {
                links.as_mut().expect(PART).handle_message(worker, message, local, driver);
            }
            WorkerMessage::Fetch(request) => {
                upstream.as_mut().expect(PART).request(
                    (worker, request),
                    local,
                    forwarding.as_deref(),
                );
            }
            WorkerMessage::Fetched(request) => self.deliveries().fetched(&request),
            WorkerMessage::AwaitLock(request) => {
                local.locks.as_mut().expect(PART).park((worker, request), local.at)
            }
            WorkerMessage::AwaitedLock(request) => self.deliveries().awaited_lock(&request),
            WorkerMessage::FlashRequest(request) => {
                self.flash.as_mut().expect(PART).serve(worker, request, local)
            }
            WorkerMessage::FlashServed(request) => local.reader.finish_flash_request(*request),
            WorkerMessage::Connection(socket, settings) => {
                self.clients.open(socket, settings, host!(self))
            }
            WorkerMessage::WritesFinished(done) => drop(done),
        }
    }

    pub(super) fn handle_request(&mut self, request: WorkerRequest) {
        let Self { local, driver, links, upstream, forwarding, clients, .. } = self;
        match request {
            WorkerRequest::OpenLink(new) => links.as_mut().expect(PART).open(*new, local, driver),
            WorkerRequest::CloseLinks { to_replicas, to_sources } => {
                links.iter_mut().for_each(|links| links.close(to_replicas, to_sources));
            }
            WorkerRequest::ConnectUpstream(new) => {
                upstream.as_mut().expect(PART).connect(new, local, driver)
            }
            WorkerRequest::OpenForwardLink(new) => {
                self.forward(|part, host| part.open(*new, host.local, host.driver))
            }
            WorkerRequest::DialFailed(node) => {
                self.forward(|part, host| part.handle_dial_failure(node, host.local.at))
            }
            WorkerRequest::FinishWrites(done) => {
                forwarding.iter_mut().for_each(|forwarding| forwarding.cluster.update_routes());
                for worker in local.other_workers() {
                    local.outbox.send(worker, WorkerMessage::WritesFinished(done.clone()));
                }
            }
            WorkerRequest::FindReads(slots, found) => {
                let is_relayed = forwarding.iter().any(|part| part.has_pending_reads(slots));
                if is_relayed || clients.has_pending_reads(slots) {
                    // Fails if another worker was faster.
                    let _ = found.send(());
                }
            }
            WorkerRequest::OpenOperator(socket) => self.clients.open_operator(socket, host!(self)),
            WorkerRequest::Resume(id) => {
                self.clients.resume(id, host!(self), Session::handle_resume)
            }
        }
    }
}
