//! Creates the sender or receiver for a connection whose handshake is complete, and adds it to the
//! links of a worker.

use std::sync::Arc;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{HashSeed, ShardId, SourceShard, Version};

use super::owner::LinkOwner;
use super::{Endpoint, Link, TableEntry, WorkerLinks};
use crate::counters::SenderCounters;
use crate::history::{Progress, ReplicationState};
use crate::log_receiver::LogReceiver;
use crate::log_receiver::shard_job::LinkId;
use crate::log_sender::{Follower, LogSender};
use crate::role::SourceId;
use crate::state::LinkInfo;
use crate::state::import::Import;
use crate::wire::frame::FrameReader;
use crate::wire::greeting::{Hello, Purpose};
use crate::wire::liveness::Moment;
use crate::wire::message::FollowRequest;

/// Which end of a new link this node is.
pub enum LinkEnd {
    /// This node sends one of its shards to a replica or peer.
    Sender,
    /// This node receives a shard from a primary or peer.
    Receiver {
        /// The node that sends.
        source: SourceId,
        /// Its shard.
        shard: u16,
        /// How far this node has followed the history of the source.
        state: ReplicationState,
        /// How far this node has followed this shard.
        progress: Progress,
        /// Both ends accept writes.
        is_peer: bool,
        /// Keep the records of this node if the source restarted empty.
        refuse_empty: bool,
    },
    /// This node copies slots from another primary.
    Import {
        /// The copy.
        import: Arc<Import>,
        /// The shard of the other primary.
        shard: u16,
    },
}

/// A link whose handshake is complete.
pub struct GreetedLink {
    /// The node at the other end.
    pub peer: Hello,
    /// Its address, for log messages.
    pub address: String,
    /// The end of the link on this node.
    pub end: LinkEnd,
    /// Bytes that were received after the handshake.
    pub early: Vec<u8>,
}

/// The parameters for the receiver of a new link.
struct ReceiverSetup {
    owner: LinkOwner,
    /// The shard of the other node.
    shard: u16,
    request: FollowRequest,
    progress: Progress,
}

impl ReceiverSetup {
    /// `None` if this node sends.
    fn of(end: LinkEnd) -> Option<Self> {
        // This node may take over before the bridge to another site has read them.
        let of_node = FollowRequest { wants_replaced_deletes: true, ..FollowRequest::default() };
        match end {
            LinkEnd::Sender => None,
            LinkEnd::Receiver { source, shard, state, progress, is_peer, refuse_empty } => {
                let request = FollowRequest {
                    state,
                    is_peer,
                    refuse_empty,
                    accepts_abridged: true,
                    shares_usage: !is_peer,
                    ..of_node
                };
                Some(Self { owner: LinkOwner::Roles(source), shard, request, progress })
            }
            LinkEnd::Import { import, shard } => {
                let (slots, bytes_per_second) = (Some(import.slots), import.bytes_per_second());
                let request = FollowRequest { slots, bytes_per_second, ..of_node };
                let progress = import.progress(shard);
                Some(Self { owner: LinkOwner::Import(import), shard, request, progress })
            }
        }
    }
}

impl WorkerLinks {
    /// Adds a link of the worker with this `shard`. Values from a primary may have up to
    /// `value_bytes_max` bytes. Returns `None` if the node is shutting down: the connection must be
    /// closed.
    pub fn open(
        &mut self,
        new: GreetedLink,
        shard: ShardId,
        value_bytes_max: u32,
        moment: Moment,
    ) -> Option<LinkId> {
        let GreetedLink { peer, address, end, early } = new;
        let setup = ReceiverSetup::of(end);
        if self.is_stopping {
            if let Some(ReceiverSetup { owner, shard, progress, .. }) = setup {
                let reason = "the node is shutting down".to_owned();
                owner.note_closed(shard, progress, reason, &self.replication);
            }
            return None;
        }
        let mut output = SendBuffer::default();
        let (mut end, info) = match setup {
            None => {
                // If a replica reconnects, it has lost its previous link.
                let is_former = |link: &Link| link.peer == peer.node && link.end.sender().is_some();
                self.close_where(is_former, "the replica has reconnected");
                self.new_sender(&peer, &address, shard, moment)
            }
            Some(setup) => {
                self.new_receiver(setup, &peer, &address, value_bytes_max, moment, &mut output)
            }
        };
        if !early.is_empty() {
            end.handle_bytes(&early, moment);
        }
        let registry_number = self.replication.links.add(info);
        Some(self.insert(Link {
            peer: peer.node,
            address,
            end,
            output,
            held_until: Version::ZERO,
            close_reason: None,
            closes_when_sent: false,
            registry_number,
        }))
    }

    fn new_sender(
        &self,
        peer: &Hello,
        address: &str,
        shard: ShardId,
        moment: Moment,
    ) -> (Endpoint, LinkInfo) {
        let counters = Arc::new(SenderCounters::default());
        let (options, timeout) =
            (self.replication.sender_options(), self.replication.options.timeout);
        let mut sender = Box::new(LogSender::new(options, timeout, moment, Arc::clone(&counters)));
        sender.follower = Follower::greeted(peer.purpose == Purpose::Subscription);
        let (address, shard) = (address.to_owned(), shard.0);
        let info = if sender.follower.is_subscriber() {
            LinkInfo::Subscriber { address, shard, counters }
        } else {
            LinkInfo::Sender { node: peer.node, address, shard, counters }
        };
        (Endpoint::Sender { sender, reader: FrameReader::default() }, info)
    }

    fn new_receiver(
        &self,
        setup: ReceiverSetup,
        peer: &Hello,
        address: &str,
        value_bytes_max: u32,
        moment: Moment,
        output: &mut SendBuffer,
    ) -> (Endpoint, LinkInfo) {
        let ReceiverSetup { owner, shard, request, progress } = setup;
        let counters = match &owner {
            LinkOwner::Roles(_) => Arc::default(),
            LinkOwner::Import(import) => import.counters(shard),
        };
        let info = LinkInfo::Receiver {
            node: peer.node,
            address: address.to_owned(),
            number: peer.number,
            shard,
            shards: peer.shards,
            counters: Arc::clone(&counters),
        };
        // The seed of the source is known when it has accepted the link.
        let part =
            SourceShard { seed: HashSeed::own(), shards: peer.shards, shard: ShardId(shard) };
        let timeout = self.replication.options.timeout;
        let receiver = LogReceiver::new(
            part,
            request,
            progress,
            value_bytes_max,
            timeout,
            moment,
            counters,
            output,
        );
        (Endpoint::Receiver { receiver: Box::new(receiver), owner, shard }, info)
    }

    fn insert(&mut self, link: Link) -> LinkId {
        let free = self.table.iter().position(|entry| entry.link.is_none());
        let index = free.unwrap_or_else(|| {
            self.table.push(TableEntry::default());
            self.table.len() - 1
        });
        let entry = &mut self.table[index];
        entry.generation = entry.generation.wrapping_add(1);
        entry.link = Some(Box::new(link));
        LinkId { index: index as u32, generation: entry.generation }
    }
}
