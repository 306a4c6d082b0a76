//! The state of a client connection, and the table of a worker's connections. Nothing here does
//! I/O; `service.rs` does.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use ringcache_protocol::observe::events::CloseReason;
use ringcache_protocol::session::{AwaitedInput, Session, SessionProgress};
use ringcache_uring::connection::ConnectionId;

use super::holding::ConnectionMemory;
use super::latency::Timing;
use super::pace::ReceivePace;
use super::replies::ReplyStream;
use super::tls::ClientTls;
use super::unfinished::RequestWait;
use super::writers::WriteAllowance;
use crate::clients::{ClientInfo, ClientState};
use crate::endpoint::Endpoint;
use crate::limits::{
    LIGHT_WORK_MAX, RECEIVED_BYTE_WORK, TLS_INCOMPLETE_BYTES_MAX, TRANSFERRED_BYTES_MIN,
    UPLOAD_DIRECT_BYTES_MIN,
};
use crate::options::ListenerSettings;
use crate::worker::table::Table;

/// One client connection. It holds no buffers while it is idle.
pub struct Connection {
    /// Identifies it to the driver and to other workers.
    pub id: ConnectionId,
    /// The socket and the unsent replies.
    pub replies: ReplyStream,
    /// The protocol state.
    pub session: Session,
    /// The TLS state of an encrypted connection.
    pub tls: Option<Box<ClientTls>>,
    /// The state of the receive request.
    pub receiving: Receiving,
    /// How far the connection has progressed towards being closed.
    pub phase: Phase,
    /// The session currently accepts no input.
    pub is_paused: bool,
    /// The socket has failed, and only the writes that have arrived are still executed.
    pub is_broken: bool,
    /// Whether the client still waits for the replies to its input.
    pub trust: InputTrust,
    /// The memory that the connection holds.
    pub memory: ConnectionMemory,
    /// Limits the size of receives.
    pub pace: ReceivePace,
    /// How the rest of a request is awaited.
    pub request_wait: RequestWait,
    /// The work that the client's latest requests have caused.
    pub recent_work: RecentWork,
    /// Limits its stores while compression is behind.
    pub allowance: WriteAllowance,
    /// The latency measurement in progress, if any.
    pub timing: Option<Timing>,
    /// Bytes passed to the session since it stopped accepting input.
    pub held_bytes: usize,
    /// Whether the connection is in `Schedule::unsent`.
    pub is_queued_to_send: bool,
    /// Whether the connection is in one of the queues from which `Schedule` resumes.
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

/// Whether a client still waits for the replies to its input. An abandoned write stores nothing,
/// and evicts its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputTrust {
    /// It does.
    Full,
    /// The input may be from before a lapse of the node: it does unless it has hung up.
    Suspect,
    /// The client had not hung up at the last check. A hang-up arrives only after the client's
    /// data, so the check is repeated while a request is unfinished.
    Unconfirmed,
    /// It has hung up since, or the node sends no more replies.
    Abandoned,
}

/// The phases of a connection, in order. A connection never returns to an earlier phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Requests are received.
    Open,
    /// The next process will continue it. Only the rest of a request is still received.
    Leaving,
    /// No more input arrives, because the client has closed its side or the node is shutting down.
    /// Buffered commands are still executed.
    Ended,
    /// The session has ended. Its replies are still sent.
    Draining,
    /// The connection is being closed and waits for its last kernel requests to complete.
    Closing,
}

impl Connection {
    /// Creates a new, open connection.
    pub fn new(
        id: ConnectionId,
        socket: OwnedFd,
        settings: ListenerSettings,
        client: Arc<ClientInfo>,
    ) -> Self {
        Self {
            id,
            replies: ReplyStream::new(id, socket),
            session: Session::with_binding(settings.binding),
            tls: None,
            receiving: Receiving::Off,
            phase: Phase::Open,
            is_paused: false,
            is_broken: false,
            trust: InputTrust::Full,
            memory: ConnectionMemory::default(),
            pace: ReceivePace::default(),
            request_wait: RequestWait::default(),
            recent_work: RecentWork::default(),
            allowance: WriteAllowance::default(),
            timing: None,
            held_bytes: 0,
            is_queued_to_send: false,
            is_queued_to_resume: false,
            client,
        }
    }

    /// Pauses, continues or ends the connection after a call into its session.
    #[inline]
    pub fn note_progress(&mut self, progress: SessionProgress) {
        self.is_paused = progress == SessionProgress::Hold;
        // A watcher's input is discarded. Receiving continues so that the end of the connection is
        // noticed.
        if !self.is_paused || self.session.is_watching() {
            self.held_bytes = 0;
        }
        let resumes = matches!(progress, SessionProgress::Hold | SessionProgress::WaitForMemory)
            && !self.session.is_watching();
        if progress == SessionProgress::Close || (!resumes && self.phase == Phase::Ended) {
            self.phase = self.phase.max(Phase::Draining);
        }
        self.client.mark(self.state());
    }

    /// Handles the end of the input: the session executes what it has buffered, its replies are
    /// sent, and then the connection is closed.
    pub fn end_input(&mut self) {
        let resumes = (self.is_paused || self.memory.is_queued) && !self.session.is_watching();
        self.phase = self.phase.max(if resumes { Phase::Ended } else { Phase::Draining });
    }

    /// The state that `stats conns` shows between two calls into the session.
    #[inline]
    fn state(&self) -> ClientState {
        if self.phase >= Phase::Draining {
            ClientState::Closing
        } else if self.session.is_streaming() {
            ClientState::Streaming
        } else if self.is_paused || self.waits_for_memory() {
            ClientState::Holding
        } else {
            match self.session.awaited_input() {
                AwaitedInput::Command => ClientState::Reading,
                AwaitedInput::Value => ClientState::ReadingValue,
                AwaitedInput::RefusedValue => ClientState::Discarding,
            }
        }
    }

    /// The reason to close the connection that its client has given: a command, or an error.
    pub fn close_reason(&self) -> Option<CloseReason> {
        let has_tls_error = self.tls.as_ref().is_some_and(|tls| tls.is_broken());
        self.session
            .close_reason()
            .or((has_tls_error || self.is_broken).then_some(CloseReason::Error))
    }

    /// Whether there is data to send.
    pub fn has_unsent(&self) -> bool {
        self.replies.has_queued() || self.tls.as_ref().is_some_and(|tls| tls.has_unsent())
    }

    /// Whether the worker has to act when the next send completes, because the connection ends.
    #[inline]
    pub fn awaits_send(&self) -> bool {
        self.phase != Phase::Open
    }

    #[inline]
    pub fn waits_for_memory(&self) -> bool {
        self.memory.wait.is_some()
    }

    /// Whether the client has to read or send before the connection can release its memory.
    pub fn awaits_client(&self) -> bool {
        let awaits_node =
            self.is_paused || self.waits_for_memory() || self.session.writes_waiting() > 0;
        self.replies.is_blocked() || !awaits_node
    }

    /// Whether the client has made no progress since before the last review.
    pub fn is_stalled(&self) -> bool {
        !self.memory.silence.is_zero() && self.memory.transferred < TRANSFERRED_BYTES_MIN
    }

    /// The large values that it is sending or receiving.
    pub fn value_bytes(&self) -> usize {
        let Self { memory, session, .. } = self;
        memory.admitted.max(memory.held.pinned + session.forwarded_bytes()) + session.upload_bytes()
    }

    /// The length of the large value for whose rest the node waits; 0 if there is none.
    pub fn awaited_value_bytes(&self) -> usize {
        let buffered = if self.memory.missing > 0 { self.memory.admitted } else { 0 };
        if self.awaits_client() { buffered + self.session.upload_bytes() } else { 0 }
    }

    /// Whether all replies have been created and sent.
    pub fn is_drained(&self) -> bool {
        !self.replies.is_sending() && !self.has_unsent() && self.session.writes_waiting() == 0
    }

    /// Whether the connection is idle until the client sends a request: nothing is being executed,
    /// sent or streamed.
    pub fn awaits_request(&self) -> bool {
        self.is_drained()
            && !self.is_paused
            && !self.waits_for_memory()
            && !self.session.is_streaming()
    }

    /// Whether enough bytes of a large value are missing to receive them directly into its record.
    /// Not possible for encrypted connections.
    pub fn can_receive_directly(&self) -> bool {
        self.tls.is_none() && self.session.upload_missing() >= UPLOAD_DIRECT_BYTES_MIN
    }

    /// Whether the connection has received input that it has not executed yet.
    #[inline]
    pub fn has_unfinished_request(&self) -> bool {
        self.session.unread_bytes() > 0
            || self.session.awaited_input() != AwaitedInput::Command
            || self.tls.as_ref().is_some_and(|tls| tls.has_partial_record())
    }

    /// The bytes that the socket must at least deliver for an unfinished request. `None`: none is
    /// awaited, or a reply is about to acknowledge its start.
    #[inline]
    pub fn missing_bytes(&self) -> Option<usize> {
        if self.is_queued_to_send || self.is_paused || !self.has_unfinished_request() {
            return None;
        }
        let undecrypted = if self.tls.is_some() { TLS_INCOMPLETE_BYTES_MAX } else { 0 };
        Some(self.session.upload_missing().saturating_sub(undecrypted))
    }

    /// Whether more input is to be received, if the session accepts it.
    #[inline]
    pub fn takes_input(&self) -> bool {
        self.phase == Phase::Open
            || self.phase == Phase::Leaving && self.awaits_request() && !self.session.is_idle()
    }

    /// Whether the next process can continue it now.
    #[inline]
    pub fn can_leave(&self) -> bool {
        self.phase == Phase::Leaving
            && self.is_quiescent()
            && self.awaits_request()
            && self.session.is_idle()
    }

    /// Whether no send or receive is in flight.
    pub fn is_quiescent(&self) -> bool {
        !self.replies.is_sending() && self.receiving == Receiving::Off
    }
}

/// Connections by table index. An index is reused with a new generation, so an old [`ConnectionId`]
/// never refers to a new connection.
#[derive(Default)]
pub struct Connections(Table<Connection>);

impl Connections {
    /// Reserves an ID for the next connection. It refers to nothing until [`Connections::insert`].
    pub fn reserve(&mut self) -> ConnectionId {
        let (index, generation) = self.0.reserve();
        Endpoint::Client(index).id(generation)
    }

    /// Inserts a connection under its reserved ID.
    pub fn insert(&mut self, connection: Connection) {
        let ConnectionId { connection: index, generation } = connection.id;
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
        self.0.iter_from(index).next().map(|(.., connection)| connection.id)
    }

    /// The IDs of all connections that match `condition`.
    pub fn connection_ids(&self, condition: impl Fn(&Connection) -> bool) -> Vec<ConnectionId> {
        let matching = self.0.iter_from(0).filter(|(.., connection)| condition(connection));
        matching.map(|(.., connection)| connection.id).collect()
    }
}

/// The decaying maximum of the work per call into a session, in sent bytes. It halves with each
/// call, so a heavy client does not become light by one short request.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentWork(usize);

impl RecentWork {
    pub fn with(self, work: usize) -> Self {
        Self(work.max(self.0 / 2))
    }

    pub fn is_light(self) -> bool {
        self.0 < LIGHT_WORK_MAX
    }

    /// Whether the client is light, also after executing `request_bytes`.
    #[inline]
    pub fn stays_light(self, request_bytes: usize) -> bool {
        self.is_light() && Self(request_bytes * RECEIVED_BYTE_WORK).is_light()
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::{Connection, Connections, Phase};
    use crate::clients::Clients;
    use crate::options::ListenerSettings;

    /// Goal: no connection depends on a completion that the worker does not wait for.
    #[test]
    fn the_last_send_of_a_connection_is_awaited() {
        let socket = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports").into();
        let client = Clients::new(1).add(0, 0, 0, 0);
        let mut connection = Connection::new(
            Connections::default().reserve(),
            socket,
            ListenerSettings::default(),
            client,
        );
        assert!(!connection.awaits_send());
        for phase in [Phase::Ended, Phase::Draining, Phase::Closing] {
            connection.phase = phase;
            assert!(connection.awaits_send(), "the connection closes after this send");
        }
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

    #[test]
    fn a_client_without_requests_is_light() {
        use super::{LIGHT_WORK_MAX, RecentWork};
        assert!(RecentWork::default().is_light());
        assert!(!RecentWork(LIGHT_WORK_MAX + 1).is_light());
        const { assert!(LIGHT_WORK_MAX < crate::limits::TURN_WORK_MAX) };
    }
}
