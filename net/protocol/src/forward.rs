//! The interface through which sessions forward commands to other nodes of a cluster.
//!
//! A session forwards a command as the client sent it, and queues a pending reply. The other node
//! executes it with a [`RelayedCommand`](crate::session::relayed::RelayedCommand).

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use ringcache_engine::{KeyHash, Seconds, Slot, SlotSet};

use crate::node_control::SessionId;

/// The key under which old clients look for the list of nodes.
pub const NODE_LIST_KEY: &[u8] = b"AmazonElastiCache:cluster";
/// Begins a command that only nodes send: remove the key of a refused store. The rest of the
/// command is the key, which may contain any bytes. There is no reply.
pub(crate) const DISCARD: &[u8] = b"discard ";

/// The cluster as a session sees it.
pub struct ClusterContext<'a> {
    /// The slots that this node serves.
    pub served: &'a SlotSet,
    /// Forwards commands for all other slots.
    pub forwarder: &'a mut dyn Forwarder,
    /// The reply to `config get cluster`.
    pub node_list: &'a [u8],
}

impl ClusterContext<'_> {
    /// Lets no write of this call take effect, because the client gave it up after it had arrived
    /// `age` ago. The client may have repeated it elsewhere, and written the key again.
    #[cold]
    pub fn abandon(&mut self, session_id: SessionId, age: Duration) {
        static NO_SLOTS: LazyLock<SlotSet> = LazyLock::new(SlotSet::default);
        self.served = &NO_SLOTS;
        self.forwarder.abandon(session_id, age);
    }
}

/// Passes commands to other nodes.
pub trait Forwarder {
    /// Whether another command may be forwarded there in this turn.
    fn has_room(&self, target: Target) -> bool;

    /// Forwards a command. `Session::store_forwarded` is called exactly once for it, with an error
    /// if no reply arrives in time.
    fn forward(&mut self, command: &ForwardedCommand<'_>);

    /// The data of this node that is recent enough for a read of this session that may lag.
    fn nearby(&mut self, _: SessionId, _: KeyHash, _key: &[u8]) -> Option<Nearby<'_>> {
        None
    }

    /// Whether a command may be forwarded while an earlier one of its session for the same key is
    /// pending. The forwarder keeps the two in order.
    fn may_follow(&self) -> bool;

    /// Fails the writes of a session until the turn ends, or until this is called for another one.
    fn abandon(&mut self, _: SessionId, _age: Duration) {}

    /// Whether a key is a lock. A proxy knows that too, although it executes no lock commands.
    fn is_lock(&self, _key: &[u8]) -> bool {
        false
    }
}

/// Data that can answer a read without another node.
pub enum Nearby<'c> {
    /// A copy of the key's record.
    Copy(&'c RecordCopy),
    /// The records of this node, which is a replica of the key's primary.
    Replica,
}

/// The copy of another node's record.
#[derive(Clone, Debug)]
pub struct RecordCopy {
    /// The flags of the client.
    pub flags: u32,
    /// The CAS unique, as that node shows it.
    pub cas: u64,
    /// The seconds until it expires, counted from `checked_at`. `None`: never.
    pub ttl: Option<u32>,
    /// When that node last confirmed the copy.
    pub checked_at: Seconds,
    /// Its value.
    pub value: Arc<[u8]>,
}

/// What a command needs from the primary of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PrimaryNeed {
    /// The primary must execute it.
    #[default]
    Execution,
    /// A [`RecordCopy`] can answer it, if the primary confirms that copy after the read has
    /// arrived.
    Confirmation,
    /// A copy or a replica can answer it within `read-lag`.
    Nothing,
}

/// A command on its way to another node.
pub struct ForwardedCommand<'c> {
    /// The session that waits for the reply.
    pub session_id: SessionId,
    /// Number of the command within the session.
    pub number: u32,
    /// Which nodes execute it.
    pub target: Target,
    /// The hash of its key, if it has one.
    pub hash: KeyHash,
    /// Whether it changes nothing, so that it may be executed twice.
    pub is_read: bool,
    /// Whether it is a read whose client takes a failure for a miss.
    pub may_miss: bool,
    /// Its key, or nothing for a flush.
    pub key: &'c [u8],
    /// Whether that key is a lock.
    pub is_lock: bool,
    /// Who may answer it.
    pub need: PrimaryNeed,
    /// If its reply can contain a value: how many such replies the session awaits before it.
    pub earlier_values: Option<u16>,
    /// The parts whose concatenation is the command.
    pub parts: &'c [&'c [u8]],
}

/// The nodes that execute a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The node that serves this slot.
    Slot(Slot),
    /// The primary of every group that owns slots. The command fails if one of them has none.
    AllNodes,
}

/// Why a forwarded command has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardError {
    /// No node serves the key, so nothing was executed.
    NotServed,
    /// The node that serves the key has not replied to a read.
    NoReply,
    /// The node that serves the key may have executed a write, but has not replied.
    InDoubt,
}

impl ForwardError {
    /// The reason for the client, without `SERVER_ERROR`.
    pub fn text(self) -> &'static [u8] {
        match self {
            ForwardError::NotServed => b"no node of the cluster serves this key at the moment",
            ForwardError::NoReply => b"the node that serves this key does not reply",
            ForwardError::InDoubt => {
                b"write in doubt: the node that serves this key has not confirmed it"
            }
        }
    }
}
