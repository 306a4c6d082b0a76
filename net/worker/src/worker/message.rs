//! The messages between workers, other than batches of writes, and the requests that other threads
//! send to a worker.

use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;
use std::time::Instant;

use ringcache_cluster::NodeId;
use ringcache_engine::{FlashRequest, Now, Outcome, ShardId, SiteOrigin, SlotSpan, Write};
use ringcache_protocol::context::ShardOutbox;
use ringcache_protocol::dump::DumpStep;
use ringcache_protocol::fetch::FetchRequest;
use ringcache_protocol::node_control::SessionId;
use ringcache_replication::links::{GreetedLink, LinkMessage};
use ringcache_uring::connection::ConnectionId;

use crate::forwarding::executors::ExecutorSeat;
use crate::mesh;
use crate::mesh::batch::WriteKind;
use crate::options::ListenerSettings;
use crate::tasks::WorkerSender;
use crate::tls::ends::EstablishedChannel;
use crate::upstream::UpstreamConnections;

/// A message from one worker to another.
pub enum WorkerMessage {
    /// A step of a dump, requested by a session of the sender, to run on the receiver's shard.
    Dump(ConnectionId, Box<DumpStep>),
    /// A completed step of a dump, returned to the session that requested it.
    Dumped(ConnectionId, Box<DumpStep>),
    /// A message from the replication links of the sender to those of the receiver.
    Link(LinkMessage),
    /// A read of a key in the receiver's shard from the upstream, requested by a session of the
    /// sender.
    Fetch(Box<FetchRequest>),
    /// A completed read from the upstream, returned to the session that requested it.
    Fetched(Box<FetchRequest>),
    /// A session of the sender waits for a lock in the receiver's shard.
    AwaitLock(Box<FetchRequest>),
    /// The end of such a wait.
    AwaitedLock(Box<FetchRequest>),
    /// A request of the sender's reader for a record on the receiver's flash.
    FlashRequest(Box<FlashRequest>),
    /// Such a request when it is done.
    FlashServed(Box<FlashRequest>),
    /// A new connection for the receiver, and the settings of its listener.
    Connection(OwnedFd, ListenerSettings),
    /// A barrier: the receiver drops it after executing all earlier writes of the sender. See
    /// [`WorkerRequest::FinishWrites`].
    WritesFinished(Sender<()>),
}

/// A request from another thread to a worker. Work that needs only the shard is a
/// [`Task`](crate::tasks::Task).
pub enum WorkerRequest {
    /// Serve a link to another node.
    OpenLink(Box<NewLink>),
    /// Close links to other nodes.
    CloseLinks {
        /// Close links to replicas.
        to_replicas: bool,
        /// Close links to sources.
        to_sources: bool,
    },
    /// Use these connections to the upstream.
    ConnectUpstream(UpstreamConnections),
    /// Use this connection for forwarded commands.
    OpenForwardLink(Box<NewForwardLink>),
    /// Connecting to this node for forwarded commands has failed.
    DialFailed(NodeId),
    /// Switch to the newest routes of the cluster. The channel's sender and all its clones are
    /// dropped once other workers have executed every write that this worker sent under older
    /// routes.
    FinishWrites(Sender<()>),
    /// Send a message if a pending reply still needs a record in these slots.
    FindReads(SlotSpan, Sender<()>),
    /// Serve an operator in the binary protocol. The connection is already counted for this worker.
    OpenOperator(OwnedFd),
    /// Resume a session whose reply another thread has completed.
    Resume(ConnectionId),
}

/// Sends requests to all workers.
pub type RequestSender = WorkerSender<WorkerRequest>;

/// Counts a link towards the limits of the replication port until it is dropped.
pub type LinkPermit = Box<dyn Send>;

/// A link after its handshake, on its way to the worker that will own it.
pub struct NewLink {
    /// The connection.
    pub socket: OwnedFd,
    /// The TLS connection state, if the link is encrypted.
    pub channel: Option<Box<dyn EstablishedChannel>>,
    /// `None` if this node has opened the connection.
    pub admitted: Option<LinkPermit>,
    /// The result of the replication handshake.
    pub link: GreetedLink,
}

/// A connection for forwarded commands after its handshake.
pub struct NewForwardLink {
    /// The connection.
    pub socket: OwnedFd,
    /// The TLS connection state, if it is encrypted.
    pub channel: Option<Box<dyn EstablishedChannel>>,
    /// Bytes that were received after the greeting.
    pub early: Vec<u8>,
    /// The role of the node at the other end.
    pub end: ForwardEnd,
    /// How that node has introduced itself.
    pub peer: ForwardPeer,
    /// When the handshake began. It orders the connections from one worker.
    pub began: Instant,
    /// Counts a connection that brings commands for its worker.
    pub seat: Option<ExecutorSeat>,
}

/// The other end of a connection for forwarded commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardPeer {
    /// The node's ID.
    pub node: NodeId,
    /// The worker that forwards the commands, or the revision of a node that executes them. `None`:
    /// the node's version neither names its workers nor orders commands across connections.
    pub worker: Option<u16>,
}

impl ForwardPeer {
    /// The worker that a proxy names on a connection that only asks for the topology.
    pub const FOLLOWER: u16 = u16::MAX;
}

/// The node at the other end of a connection for forwarded commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardEnd {
    /// The other node executes the commands that this node forwards.
    Owner(NodeId),
    /// The other node forwards the commands of its clients to this one.
    Proxy,
}

impl ForwardEnd {
    /// The other node's ID, if that node executes the commands.
    pub fn owner(self) -> Option<NodeId> {
        match self {
            ForwardEnd::Owner(node) => Some(node),
            ForwardEnd::Proxy => None,
        }
    }
}

/// Sends messages to other workers.
pub type WorkerOutbox = mesh::Outbox<WorkerMessage>;
/// Receives the messages of other workers.
pub type WorkerInbox = mesh::Inbox<WorkerMessage>;
/// One worker's ends of all its queues.
pub type WorkerMeshEnd = mesh::MeshEnd<WorkerMessage>;

impl ShardOutbox for WorkerOutbox {
    #[inline]
    fn send_write(
        &mut self,
        shard: ShardId,
        session_id: SessionId,
        write: &Write<'_>,
        is_noted: bool,
    ) {
        self.push(shard, ConnectionId::from_bits(session_id.0), write, is_noted);
    }

    fn send_lock(&mut self, shard: ShardId, session_id: SessionId, write: &Write<'_>) {
        self.push_as(shard, ConnectionId::from_bits(session_id.0), write, WriteKind::Lock);
    }

    fn send_from_site(
        &mut self,
        shard: ShardId,
        session_id: SessionId,
        write: &Write<'_>,
        origin: SiteOrigin,
    ) {
        let connection_id = ConnectionId::from_bits(session_id.0);
        self.push_as(shard, connection_id, write, WriteKind::FromSite(origin));
    }

    #[inline]
    fn write_directly(&mut self, shard: ShardId, write: &Write<'_>, now: Now) -> Option<Outcome> {
        self.write_if_lent(shard, write, now)
    }

    fn send_step(&mut self, shard: ShardId, session_id: SessionId, step: Box<DumpStep>) {
        self.send(shard.0, WorkerMessage::Dump(ConnectionId::from_bits(session_id.0), step));
    }
}
