//! Moves slots with their records between the primaries of two groups (section 7 of
//! docs/internals/cluster.md).
//!
//! [`ringcache_cluster::duties`] decides; these modules execute its steps.
//!
//! - `import`: the target; `source` has its connections to the other node, and `comparison`
//!   validates the copy.
//! - `export`: the source; `backpressure` slows its clients down if the target cannot catch up.

mod backpressure;
mod comparison;
mod export;
mod import;
mod source;

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_cluster::duties::{FollowerLink, Followers, LogPosition};
use ringcache_cluster::{
    CommandCounts, DecodeError, FRAME_HEADER_BYTES, NodeId, SlotRange, move_message_bytes,
};
use ringcache_engine::{Slot, SlotSpan, Version};
use ringcache_protocol::sampler::Volume;
use ringcache_replication::state::import::Import;
use ringcache_replication::state::{LinkInfo, Replication};
use ringcache_replication::verify::ComparedNode;
use ringcache_worker::routes::SlotOwner;
use ringcache_worker::tasks::TaskSender;

use super::Cluster;
use crate::peer::PeerStream;
pub use export::export;
pub(super) use import::{clear, import};

/// Server operations needed to move slots: connections to other nodes, and requests to the
/// workers.
pub trait MoveHost: Send + Sync {
    /// Connects to another primary. Also returns the number of its shards.
    fn dial(&self, address: &str) -> io::Result<(PeerStream, u16)>;

    /// Connects to a primary for a rewind. Returns `None` if it is of an earlier release.
    fn dial_rewind(&self, owner: &SlotOwner) -> io::Result<Option<PeerStream>>;

    /// The commands that this node has executed since its start.
    fn command_counts(&self) -> CommandCounts;

    /// Opens the link for one shard of that primary.
    fn open_link(&self, address: &str, shard: u16, import: &Arc<Import>) -> io::Result<()>;

    /// Connects to that primary to compare its records with those of this node.
    fn dial_comparison(&self, address: &str) -> io::Result<Box<dyn ComparedNode>>;

    /// This node's side of a comparison.
    fn local_node(&self) -> Box<dyn ComparedNode>;

    /// Records that this node has evicted since its start, or had no memory for.
    fn lost_records(&self) -> u64;

    /// Closes all links opened by `open_link`. Does not wait.
    fn close_links(&self);

    /// Waits until all workers use the newest routes and have applied the writes and records
    /// already in flight between them. Returns false if this takes longer than `timeout`.
    fn finish_writes(&self, timeout: Duration) -> bool;

    /// Whether a pending reply still needs a record in these slots.
    fn has_pending_reads(&self, slots: SlotSpan) -> bool;

    /// Size of all records of this node.
    fn record_bytes(&self) -> u64;

    /// The memory that this node can use, and the size of its flash tier.
    fn memory_bytes(&self) -> u64;

    /// The size of the flash tier, and the bytes of the records that are too short for it.
    fn flash_and_short_bytes(&self) -> (u64, u64);

    /// The state of compression.
    fn compression(&self) -> ringcache_engine::CompressionStats;

    /// The commands that this node has forwarded since its start, and those that it has executed.
    fn forwarded_and_executed(&self) -> [u64; 2];

    /// The sampled requests of each slot since the node started.
    fn slot_volumes(&self) -> Vec<Volume>;

    /// Signals that records are about to be removed without log entries.
    fn note_clear(&self);
}

/// The context used by the source and the target of a hand-over.
#[derive(Clone)]
pub struct MoveContext {
    /// The handle to the cluster thread.
    pub cluster: Arc<Cluster>,
    /// Replication state that all threads share.
    pub replication: Arc<Replication>,
    /// Sends tasks to the workers.
    pub tasks: TaskSender,
    /// Connections and requests.
    pub host: Arc<dyn MoveHost>,
    /// The node's start time.
    pub began: Instant,
}

impl MoveContext {
    /// The replication progress of this node's replicas and hand-over target.
    pub(super) fn followers(&self) -> Followers {
        let (all, at) = (self.replication.links.all(), self.began.elapsed());
        let links = all.iter().filter_map(|link| {
            let LinkInfo::Sender { node, shard, counters, .. } = link else { return None };
            let is_following = counters.following.load(Ordering::Relaxed) != 0;
            let lag = counters.lag_millis(at).filter(|_| is_following);
            let round_trip_us = counters.round_trip_min_us.load(Ordering::Relaxed);
            let link = FollowerLink {
                position: counters.position.load(Ordering::Relaxed),
                progress: counters.acknowledgements.load(Ordering::Relaxed),
                lag: lag.map_or(Duration::MAX, Duration::from_millis),
                round_trip: (round_trip_us != u64::MAX)
                    .then(|| Duration::from_micros(round_trip_us)),
            };
            Some(((NodeId(*node as u64), *shard), link))
        });
        let diverged = self.replication.control.cluster().map(|it| it.diverged());
        let diverged = diverged.into_iter().flatten().map(|node| NodeId(node as u64)).collect();
        Followers { shards: self.tasks.workers(), links: links.collect(), diverged }
    }

    /// The version of the routes. Read it before a decision, and wait for a newer one after it, so
    /// that no change is missed.
    pub(super) fn routes_version(&self) -> u64 {
        self.cluster.routing.await_change(u64::MAX, Duration::ZERO)
    }
}

/// Converts versions to the cluster's type.
pub(super) fn positions(versions: Vec<Version>) -> Vec<LogPosition> {
    versions.into_iter().map(|version| version.0).collect()
}

/// Converts a slot range to the engine's type.
fn span(range: SlotRange) -> SlotSpan {
    SlotSpan { first: Slot(range.first), last: Slot(range.end() - 1) }
}

/// Waits for a message of the other primary.
fn read_message<T>(
    stream: &mut impl Read,
    decode: fn(&[u8]) -> Result<T, DecodeError>,
) -> io::Result<T> {
    let mut header = [0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let mut bytes = header.to_vec();
    bytes.resize(move_message_bytes(&header), 0);
    stream.read_exact(&mut bytes[FRAME_HEADER_BYTES..])?;
    decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
