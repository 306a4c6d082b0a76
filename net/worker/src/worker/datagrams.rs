//! Handles requests over UDP: receives, executes and answers them, with limits on every resource.
//!
//! UDP has no connections, so each datagram gets a table entry while its commands are executed,
//! some of them by other workers. A request is dropped and counted if there is no free entry, no
//! memory for its reply or no allowance left for its source address. Clients must expect dropped
//! datagrams in any case.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Outcome, ShardId};
use ringcache_protocol::context::SessionContext;
use ringcache_protocol::session::datagram::{Datagram, DatagramReply, DatagramStage};
use ringcache_protocol::wire::frame::RESPONSE;
use ringcache_protocol::wire::udp::{DatagramRequest, InvalidDatagram, ReplyDatagrams};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{
    Chunk, DatagramEnds, Driver, OutgoingDatagram, Received, UnsupportedMachine,
};

use super::table::Table;
use super::{Host, Local};
use crate::allowance::{Allowances, free_bytes};
use crate::counters::Counters;
use crate::endpoint::Endpoint;
use crate::limits::{
    UDP_REQUESTS_MAX, UDP_SENDS_MAX, UDP_SOURCE_PORT_MIN, UDP_SPARE_BUFFERS_MAX,
    UDP_UNSENT_BYTES_MAX,
};
use crate::shared::WorkerShared;

/// The UDP sockets of a worker and their requests and replies in flight.
pub(super) struct DatagramServer {
    sockets: Vec<Socket>,
    requests: Table<PendingRequest>,
    replies: SendQueue,
}

struct Socket {
    socket: OwnedFd,
    /// Whether a receive request is active.
    armed: bool,
}

/// A request whose commands are being executed.
struct PendingRequest {
    datagram: Datagram,
    origin: Origin,
}

/// The sender of a request, to which the replies are sent.
struct Origin {
    socket: u32,
    ends: DatagramEnds,
    request: u16,
    /// Reply bytes that may still be sent without charging the allowance of the source address.
    free_bytes: usize,
}

/// Replies to be sent on all sockets.
#[derive(Default)]
struct SendQueue {
    #[expect(clippy::vec_box, reason = "the driver passes the boxes on")]
    spare: Vec<Box<OutgoingDatagram>>,
    waiting: VecDeque<Box<OutgoingDatagram>>,
    /// Total length of the waiting datagrams and of those in flight.
    unsent_bytes: usize,
    /// Number of sends in flight.
    in_flight: usize,
    /// Whether a socket buffer was full. Until there is space, sends wait for it in the kernel.
    is_blocked: bool,
}

impl DatagramServer {
    /// Creates the state for `sockets`. Receiving starts at the first [`DatagramServer::poll`].
    pub fn new(sockets: Vec<OwnedFd>) -> Self {
        let sockets = sockets.into_iter().map(|socket| Socket { socket, armed: false }).collect();
        Self { sockets, requests: Table::default(), replies: SendQueue::default() }
    }

    /// Starts a receive request on each socket that has none.
    ///
    /// Errors: as [`Driver::receive_datagrams`], on the first call only.
    pub fn poll(&mut self, driver: &mut Driver) -> Result<(), UnsupportedMachine> {
        for (number, socket) in (0..).zip(&mut self.sockets).filter(|(_, socket)| !socket.armed) {
            driver.receive_datagrams(number, socket.socket.as_fd())?;
            socket.armed = true;
        }
        Ok(())
    }

    /// Stops receiving. The sockets stay open so that the last replies can be sent.
    pub fn stop(&self, driver: &mut Driver) {
        (0..).zip(&self.sockets).for_each(|(number, _)| driver.stop_receiving_datagrams(number));
    }

    /// Whether all replies have been created and sent.
    pub fn is_drained(&self) -> bool {
        self.requests.reserved() == 0 && self.replies.unsent_bytes == 0
    }

    /// Whether more datagrams can be sent immediately.
    pub fn has_work(&self) -> bool {
        !self.replies.waiting.is_empty() && !self.replies.is_blocked
    }

    /// Starts sends, up to `UDP_SENDS_MAX` in flight.
    pub fn start_sends(&mut self, driver: &mut Driver) {
        while self.replies.in_flight < UDP_SENDS_MAX
            && let Some(datagram) = self.replies.waiting.pop_front()
        {
            self.send(datagram, driver);
        }
    }

    /// Handles the result of a receive on a UDP socket.
    pub fn handle_received(
        &mut self,
        socket: u32,
        received: Received,
        more: bool,
        host: &mut Host<'_>,
    ) {
        self.sockets[socket as usize].armed &= more;
        match received {
            Received::Bytes(chunk) => {
                self.execute(socket, &chunk, host);
                host.driver.release_datagram(chunk);
            }
            Received::End | Received::NoBuffer | Received::Canceled => {}
            // Receiving restarts when the next second begins, which limits the rate of repeated
            // failures.
            Received::Broken(number) => {
                return tracing::debug!(socket, number, "a UDP socket failed");
            }
        }
        if !more {
            self.keep_receiving(host);
        }
    }

    /// Makes sure that every UDP socket is receiving.
    pub fn keep_receiving(&mut self, host: &mut Host<'_>) {
        if !host.local.is_stopping {
            self.poll(host.driver).expect("the buffers were registered at startup");
        }
    }

    fn execute(&mut self, socket: u32, chunk: &Chunk, host: &mut Host<'_>) {
        let Host { local, driver, cluster } = host;
        let Some((ends, bytes)) = driver.datagram(chunk) else {
            return local.counters().udp_malformed.add(1);
        };
        // A system service, or another node, would treat the reply as a request.
        let port = ends.remote.port();
        if port < UDP_SOURCE_PORT_MIN || local.shared.options.udp_port == Some(port) {
            return local.counters().udp_dropped.add(1);
        }
        local.counters().bytes_read.add(bytes.len() as u64);
        let request = match DatagramRequest::read(bytes) {
            Ok(request) => request,
            Err(InvalidDatagram::Short) => return local.counters().udp_malformed.add(1),
            Err(InvalidDatagram::Fragmented) => return local.counters().udp_fragmented.add(1),
        };
        let Some((index, connection_id)) = self.reserve() else {
            return local.counters().udp_dropped.add(1);
        };
        local.counters().udp_requests.add(1);
        let origin =
            Origin { socket, ends, request: request.id, free_bytes: free_bytes(bytes.len()) };
        let mut pending = PendingRequest { datagram: Datagram::new(), origin };
        let stage = pending.resume(
            local.context_and_shared(connection_id, cluster.as_deref_mut()),
            &mut self.replies,
            |datagram, context, send_reply| datagram.begin(request.commands, context, send_reply),
        );
        self.store_or_free(index, pending, stage);
    }

    /// Passes the outcome of a write to the request that sent it. `None` ends its wait for flash.
    pub fn handle_outcome(
        &mut self,
        index: u32,
        connection_id: ConnectionId,
        outcome: Option<(ShardId, &Outcome)>,
        Host { local, cluster, .. }: &mut Host<'_>,
    ) {
        let pending = self.requests.take(index, connection_id.generation);
        let mut pending = pending.expect("a request is kept until all outcomes have arrived");
        let stage = pending.resume(
            local.context_and_shared(connection_id, cluster.as_deref_mut()),
            &mut self.replies,
            |datagram, context, send_reply| match outcome {
                Some((shard, outcome)) => {
                    datagram.handle_outcome(shard, outcome, context, send_reply)
                }
                None => datagram.handle_flash(context, send_reply),
            },
        );
        self.store_or_free(index, pending, stage);
    }

    /// Handles the completion of a send. If the socket buffer was full, sends the datagram again
    /// and lets the kernel wait for space.
    pub fn handle_sent(
        &mut self,
        datagram: Box<OutgoingDatagram>,
        result: Result<usize, i32>,
        local: &Local,
        driver: &mut Driver,
    ) {
        self.replies.in_flight -= 1;
        self.replies.is_blocked = matches!(result, Err(libc::EAGAIN | libc::EINTR));
        if self.replies.is_blocked {
            return self.send(datagram, driver);
        }
        self.replies.unsent_bytes -= datagram.bytes.len();
        self.replies.put_spare(datagram);
        match result {
            Ok(bytes) => local.counters().bytes_written.add(bytes as u64),
            Err(_) => local.counters().udp_dropped.add(1),
        }
    }

    fn send(&mut self, datagram: Box<OutgoingDatagram>, driver: &mut Driver) {
        let socket = &self.sockets[datagram.socket as usize].socket;
        self.replies.in_flight += 1;
        driver.send_datagram(socket.as_fd(), datagram, !self.replies.is_blocked);
    }

    /// Reserves an entry for a request. Returns `None` if all are in use.
    fn reserve(&mut self) -> Option<(u32, ConnectionId)> {
        if self.requests.reserved() == UDP_REQUESTS_MAX {
            return None;
        }
        let (index, generation) = self.requests.reserve();
        Some((index, Endpoint::Datagram(index).id(generation)))
    }

    /// Stores a request that waits for an outcome, or frees the entry of a finished one.
    fn store_or_free(&mut self, index: u32, pending: PendingRequest, stage: DatagramStage) {
        if stage == DatagramStage::Waiting {
            *self.requests.value(index) = Some(pending);
        } else {
            self.requests.release(index);
        }
    }
}

impl SendQueue {
    /// Queues a reply, unless a limit forbids it.
    fn push(&mut self, origin: &mut Origin, reply: &SendBuffer, limits: ReplyLimits<'_>) {
        let mut parts = ReplyDatagrams::of(origin.request, reply);
        let bytes = parts.bytes();
        if self.unsent_bytes + bytes > UDP_UNSENT_BYTES_MAX {
            return limits.counters.udp_dropped.add(1);
        }
        let cost = parts.wire_bytes();
        // Error replies always use the allowance. Otherwise two nodes could answer each other's
        // errors endlessly.
        let free = if is_error(reply) { 0 } else { cost.min(origin.free_bytes) };
        let source = origin.ends.remote.ip();
        if cost > free && !limits.allowances.take(source, cost - free, limits.now_millis) {
            return limits.counters.udp_limited.add(1);
        }
        origin.free_bytes -= free;
        self.unsent_bytes += bytes;
        loop {
            let mut datagram =
                self.spare.pop().unwrap_or_else(|| Box::new(OutgoingDatagram::new()));
            if !parts.write_next(&mut datagram.bytes) {
                return self.spare.push(datagram);
            }
            (datagram.socket, datagram.ends) = (origin.socket, origin.ends);
            self.waiting.push_back(datagram);
        }
    }

    fn put_spare(&mut self, mut datagram: Box<OutgoingDatagram>) {
        if self.spare.len() < UDP_SPARE_BUFFERS_MAX {
            datagram.bytes.clear();
            self.spare.push(datagram);
        }
    }
}

/// The state for checking a reply against the rate limit, and for counting dropped replies.
#[derive(Clone, Copy)]
struct ReplyLimits<'r> {
    allowances: &'r Allowances,
    counters: &'r Counters,
    now_millis: u64,
}

/// Whether a reply is an error: by its text, or by its status in the binary protocol.
fn is_error(reply: &SendBuffer) -> bool {
    match &reply.bytes[..] {
        [RESPONSE, _, _, _, _, _, status @ ..] => !status.starts_with(&[0, 0]),
        text => [&b"ERROR"[..], b"CLIENT_ERROR", b"SERVER_ERROR"]
            .iter()
            .any(|begin| text.starts_with(begin)),
    }
}

impl PendingRequest {
    /// Calls `call` with the request's session, and queues its replies to the sender.
    fn resume(
        &mut self,
        (mut context, shared, counters): (SessionContext<'_>, &WorkerShared, &Counters),
        replies: &mut SendQueue,
        call: impl FnOnce(
            &mut Datagram,
            &mut SessionContext<'_>,
            &mut dyn FnMut(DatagramReply<'_>),
        ) -> DatagramStage,
    ) -> DatagramStage {
        let Self { datagram, origin } = self;
        let limits = ReplyLimits {
            allowances: &shared.allowances,
            counters,
            now_millis: context.now.unix_millis,
        };
        let stage = call(datagram, &mut context, &mut |reply| match reply {
            DatagramReply::Complete(output) => replies.push(origin, output, limits),
            DatagramReply::TooLarge => limits.counters.udp_limited.add(1),
        });
        limits.counters.udp_malformed.add(u64::from(stage == DatagramStage::Truncated));
        stage
    }
}
