//! The state of a client connection, and the table of a worker's connections. Nothing here does
//! I/O; `serving.rs` and `sending.rs` do.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use ringcache_protocol::observe::events::CloseReason;
use ringcache_protocol::session::{AwaitedInput, Session};
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::Outgoing;

use super::fairness::RecentWork;
use super::latency::Timing;
use super::memory::ConnectionMemory;
use super::table::Table;
use super::tls::ClientTls;
use crate::clients::{ClientInfo, ClientState};
use crate::limits::{
    FAST_TURN_BYTES, NONBLOCKING_SEND_BYTES_MAX, SHORT_RECEIVES_MAX, SPARE_OUTPUTS_MAX,
    UPLOAD_DIRECT_BYTES_MIN,
};
use crate::options::ListenerSettings;

/// One client connection. It holds no buffers while it is idle.
pub struct Connection {
    /// The socket. Closed through the driver.
    pub socket: OwnedFd,
    /// The protocol state.
    pub session: Session,
    /// Replies that have not been passed to the kernel yet.
    pub output: Option<Box<Outgoing>>,
    /// The TLS state of an encrypted connection.
    pub tls: Option<Box<ClientTls>>,
    /// The ID of the send in flight.
    pub send_in_flight: Option<u32>,
    /// The state of the receive request.
    pub receiving: Receiving,
    /// How far the connection has progressed towards being closed.
    pub phase: Phase,
    /// The session currently accepts no input.
    pub is_paused: bool,
    /// Receiving is paused until there is memory for a large value or a long request.
    pub waits_for_memory: bool,
    /// Whether the connection is in `MemoryAccount::starving`.
    pub is_queued_for_memory: bool,
    /// The memory that the connection holds.
    pub memory: ConnectionMemory,
    /// The last command had a large value, so the next one probably has one too.
    pub had_upload: bool,
    /// The client has sent more than [`FAST_TURN_BYTES`](crate::limits::FAST_TURN_BYTES) in one
    /// turn, and more is waiting. Each receive is then limited to `FAST_RECEIVE_BYTES`, so that
    /// other clients are not delayed.
    pub sends_fast: bool,
    /// The byte limit of the active receive request, if it is single-shot. `None`: the request is
    /// multishot and runs until it is canceled.
    pub receives_at_most: Option<u32>,
    /// While `sends_fast`: consecutive receives that returned less than half of their limit.
    pub short_receives: u8,
    /// The turn of the last receive, and the bytes received in it.
    pub received_in: (u32, usize),
    /// The work that the client's latest requests have caused.
    pub recent_work: RecentWork,
    /// The latency measurement in progress, if any.
    pub timing: Option<Timing>,
    /// Bytes passed to the session since it stopped accepting input.
    pub held_bytes: usize,
    /// The last send did not fit into the socket buffer.
    pub reads_slowly: bool,
    /// Whether the connection is in `Schedule::unsent`.
    pub is_queued_to_send: bool,
    /// Whether the connection is in `Schedule::resume` or `Schedule::watching`.
    pub is_queued_to_resume: bool,
    /// The information that `stats conns` shows.
    pub client: Arc<ClientInfo>,
}

/// The state of a connection's receive request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receiving {
    /// No request is active.
    Off,
    /// A request is active.
    On,
    /// A request is receiving a large value directly into its record. The number identifies the
    /// request for cancellation.
    Value(u32),
    /// The request was canceled, and its last completion has not arrived.
    Stopping,
}

/// The phases of a connection, in order. A connection never returns to an earlier phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Requests are received.
    Open,
    /// No more input arrives, because the client has closed its side or the node is shutting down.
    /// Buffered commands are still executed.
    Ended,
    /// The session has ended. Its replies are still sent.
    Draining,
    /// The connection is being closed and waits for its last kernel requests to complete.
    Closing,
}

impl Connection {
    /// Whether the multishot receive must be replaced by one with a byte limit, because the client
    /// sends fast or because memory for buffers is short.
    #[inline]
    pub fn needs_receive_limit(&self, lacks_buffers: bool) -> bool {
        (self.sends_fast || lacks_buffers) && self.receives_at_most.is_none()
    }

    /// Counts received bytes, and updates `sends_fast`. Clearing it takes `SHORT_RECEIVES_MAX`
    /// consecutive short receives, because a single one may only have reached the end of a buffer.
    #[inline]
    pub fn note_received(&mut self, turn: u32, bytes: usize) {
        if let Some(most) = self.receives_at_most {
            let is_short = bytes < most as usize / 2;
            self.short_receives = if is_short { self.short_receives.saturating_add(1) } else { 0 };
            self.sends_fast &= self.short_receives < SHORT_RECEIVES_MAX;
            return;
        }
        let before = if self.received_in.0 == turn { self.received_in.1 } else { 0 };
        self.received_in = (turn, before + bytes);
        if before + bytes > FAST_TURN_BYTES {
            (self.sends_fast, self.short_receives) = (true, 0);
        }
    }

    /// Creates a new, open connection.
    pub fn new(socket: OwnedFd, settings: ListenerSettings, client: Arc<ClientInfo>) -> Self {
        Self {
            socket,
            session: Session::with_binding(settings.binding),
            output: None,
            tls: None,
            send_in_flight: None,
            receiving: Receiving::Off,
            phase: Phase::Open,
            is_paused: false,
            waits_for_memory: false,
            is_queued_for_memory: false,
            memory: ConnectionMemory::default(),
            had_upload: false,
            sends_fast: false,
            receives_at_most: None,
            short_receives: 0,
            received_in: (0, 0),
            recent_work: RecentWork::default(),
            timing: None,
            held_bytes: 0,
            reads_slowly: false,
            is_queued_to_send: false,
            is_queued_to_resume: false,
            client,
        }
    }

    /// The state that `stats conns` shows between two calls into the session.
    #[inline]
    pub fn state(&self) -> ClientState {
        if self.phase >= Phase::Draining {
            ClientState::Closing
        } else if self.session.is_streaming() {
            ClientState::Streaming
        } else if self.is_paused || self.waits_for_memory {
            ClientState::Holding
        } else {
            match self.session.awaited_input() {
                AwaitedInput::Command => ClientState::Reading,
                AwaitedInput::Value => ClientState::ReadingValue,
                AwaitedInput::RefusedValue => ClientState::Discarding,
            }
        }
    }

    /// The reason to close the connection that its input has given: a command, or an error.
    pub fn close_reason(&self) -> Option<CloseReason> {
        let has_tls_error = self.tls.as_ref().is_some_and(|tls| tls.is_broken());
        self.session.close_reason().or(has_tls_error.then_some(CloseReason::Error))
    }

    /// Whether there is data to send.
    pub fn has_unsent(&self) -> bool {
        self.output.is_some() || self.tls.as_ref().is_some_and(|tls| tls.has_unsent())
    }

    /// Whether a send of `bytes` will complete as soon as it is handed to the kernel, and nothing
    /// depends on its completion. The worker may then sleep without waiting for the completion.
    pub fn sends_nonblocking(&self, bytes: usize) -> bool {
        self.phase == Phase::Open && !self.reads_slowly && bytes <= NONBLOCKING_SEND_BYTES_MAX
    }

    /// Whether all replies have been created and sent.
    pub fn is_drained(&self) -> bool {
        self.send_in_flight.is_none() && !self.has_unsent() && self.session.writes_waiting() == 0
    }

    /// Whether the connection is idle until the client sends a request: nothing is being executed,
    /// sent or streamed.
    pub fn awaits_request(&self) -> bool {
        self.is_drained()
            && !self.is_paused
            && !self.waits_for_memory
            && !self.session.is_streaming()
    }

    /// Whether enough bytes of a large value are missing to receive them directly into its record.
    /// Not possible for encrypted connections.
    pub fn can_receive_directly(&self) -> bool {
        self.tls.is_none() && self.session.upload_missing() >= UPLOAD_DIRECT_BYTES_MIN
    }

    /// Whether no send or receive is in flight.
    pub fn is_quiescent(&self) -> bool {
        self.send_in_flight.is_none() && self.receiving == Receiving::Off
    }
}

/// Connections by table index. An index is reused with a new generation, so an old [`ConnectionId`]
/// never refers to a new connection.
#[derive(Default)]
pub struct Connections(Table<Connection>);

impl Connections {
    /// Reserves an ID for the next connection. It refers to nothing until [`Connections::insert`].
    pub fn reserve(&mut self) -> ConnectionId {
        let (connection, generation) = self.0.reserve();
        ConnectionId { connection, generation }
    }

    /// Inserts a connection under its reserved ID.
    pub fn insert(&mut self, connection_id: ConnectionId, connection: Connection) {
        let ConnectionId { connection: index, generation } = connection_id;
        let was_empty = self.0.value(index).replace(connection).is_none();
        assert!(was_empty && self.0.generation(index) == generation, "the ID was reserved");
    }

    /// The connection with this ID, unless it has been removed.
    #[inline]
    pub fn find(&mut self, connection_id: ConnectionId) -> Option<&mut Connection> {
        self.0.find(connection_id.connection, connection_id.generation)
    }

    /// Removes a connection and frees its table entry.
    pub fn remove(&mut self, connection_id: ConnectionId) -> Option<Connection> {
        self.find(connection_id)?;
        self.0.release(connection_id.connection)
    }

    /// Whether there are no connections.
    pub fn is_empty(&self) -> bool {
        self.0.reserved() == 0
    }

    /// The first connection at or after `index`.
    pub fn next_from(&self, index: usize) -> Option<ConnectionId> {
        let (connection, generation, _) = self.0.iter_from(index).next()?;
        Some(ConnectionId { connection, generation })
    }

    /// The IDs of all connections that match `condition`.
    pub fn connection_ids(&self, condition: impl Fn(&Connection) -> bool) -> Vec<ConnectionId> {
        let matching = self.0.iter_from(0).filter(|(.., connection)| condition(connection));
        matching
            .map(|(connection, generation, _)| ConnectionId { connection, generation })
            .collect()
    }
}

/// Empty output buffers for reuse. An idle connection holds none, and a busy one allocates none.
#[derive(Default)]
#[expect(clippy::vec_box, reason = "connections and the driver pass the boxes on")]
pub struct SpareOutputs(Vec<Box<Outgoing>>);

impl SpareOutputs {
    /// Takes an empty buffer from the pool, or allocates one.
    #[inline]
    pub fn take(&mut self) -> Box<Outgoing> {
        self.0.pop().unwrap_or_default()
    }

    /// Keeps a buffer for reuse, unless the pool is full.
    #[inline]
    pub fn put(&mut self, mut outgoing: Box<Outgoing>) {
        if self.0.len() < SPARE_OUTPUTS_MAX {
            outgoing.clear();
            self.0.push(outgoing);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::{Connection, Connections, Phase};
    use crate::clients::Clients;
    use crate::limits::{
        FAST_RECEIVE_BYTES, FAST_TURN_BYTES, NONBLOCKING_SEND_BYTES_MAX, SHORT_RECEIVES_MAX,
    };
    use crate::options::ListenerSettings;

    /// Goal: no connection depends on a completion that the worker does not wait for.
    #[test]
    fn only_small_sends_on_open_connections_are_nonblocking() {
        let socket = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports").into();
        let client = Clients::new(1).add(0, 0, 0, 0);
        let mut connection = Connection::new(socket, ListenerSettings::default(), client);
        assert!(connection.sends_nonblocking(NONBLOCKING_SEND_BYTES_MAX));
        assert!(
            !connection.sends_nonblocking(NONBLOCKING_SEND_BYTES_MAX + 1),
            "it may exceed the socket buffer"
        );
        connection.reads_slowly = true;
        assert!(!connection.sends_nonblocking(1), "the socket buffer was full");
        connection.reads_slowly = false;
        for phase in [Phase::Ended, Phase::Draining, Phase::Closing] {
            connection.phase = phase;
            assert!(!connection.sends_nonblocking(1), "the connection closes after this send");
        }
    }

    #[test]
    fn several_short_receives_end_the_fast_mode() {
        let socket = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports").into();
        let client = Clients::new(1).add(0, 0, 0, 0);
        let mut connection = Connection::new(socket, ListenerSettings::default(), client);
        connection.note_received(1, FAST_TURN_BYTES);
        connection.note_received(2, FAST_TURN_BYTES);
        assert!(!connection.needs_receive_limit(false), "these were different turns");
        assert!(connection.needs_receive_limit(true), "memory is short");
        connection.note_received(2, 1);
        assert!(connection.needs_receive_limit(false));
        connection.receives_at_most = Some(FAST_RECEIVE_BYTES);
        for turn in 1..=u32::from(SHORT_RECEIVES_MAX) {
            assert!(connection.sends_fast && !connection.needs_receive_limit(false));
            connection.note_received(2 + turn, 1);
        }
        assert!(!connection.sends_fast);
        (0..300).for_each(|turn| connection.note_received(turn, 1));
    }

    #[test]
    fn a_reused_index_gets_another_connection_id() {
        let mut connections = Connections::default();
        let first = connections.reserve();
        let second = connections.reserve();
        assert_ne!(first.connection, second.connection);
        assert!(connections.find(first).is_none(), "reserved, not inserted");
        connections.0.release(first.connection);
        let third = connections.reserve();
        assert_eq!(third.connection, first.connection);
        assert_ne!(third.generation, first.generation);
    }
}
