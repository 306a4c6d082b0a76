//! Moves slots with their records between the primaries of two groups (section 7 of
//! docs/cluster.md).
//!
//! ```text
//! target: SlotMover                              source: `export`, for each connection
//!   clears the slots
//!   Begin ------------------------------------->
//!   follows each shard  <======= links =========   LogSender, restricted to the slots
//!   Fence ------------------------------------->   stops serving the slots
//!         <------------------------------------- positions of all shards
//!   waits for these positions, and for its replicas
//!   reports "ready" to the voters
//! ```
//!
//! - `import`: the target; `copy` handles the phase before the source is fenced.
//! - `export`: the source; `backpressure` slows its clients down if the target cannot catch up.
//! - `protocol`: the messages between the two.
//!
//! The topology decides everything: the hand-over can be cancelled at any time before it is
//! committed, and then the source serves the slots again.

mod backpressure;
mod copy;
mod export;
mod import;
mod protocol;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_cluster::{GroupId, NodeId, SlotRange, Topology};
use ringcache_engine::{ClearCursor, Slot, SlotSpan};
use ringcache_protocol::sampler::Volume;
use ringcache_replication::role::Role;
use ringcache_replication::state::Replication;
use ringcache_replication::state::import::Import;
use ringcache_worker::tasks::{Stopped, TaskSender};

use super::group::Followers;
use super::{Cluster, ClusterStopped};
use crate::peer::PeerStream;
pub use export::export;
use import::{IncomingMove, MoveError};

/// How often the thread checks whether the role of the node has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Initial backoff before a failed copy is retried; it doubles each time.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Maximum backoff.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Server operations needed to move slots: connections to other nodes, and requests to the
/// workers.
pub trait MoveHost: Send + Sync {
    /// Connects to another primary. Also returns the number of its shards.
    fn dial(&self, address: &str) -> io::Result<(PeerStream, u16)>;

    /// Opens the link for one shard of that primary.
    fn open_link(&self, address: &str, shard: u16, import: &Arc<Import>) -> io::Result<()>;

    /// Closes all links opened by `open_link`. Does not wait.
    fn close_links(&self);

    /// Waits until all workers use the newest routes and have applied the writes and records
    /// already in flight between them. Returns false if this takes longer than `timeout`.
    fn finish_writes(&self, timeout: Duration) -> bool;

    /// Whether a pending reply still needs a record in these slots.
    fn has_pending_reads(&self, slots: SlotSpan) -> bool;

    /// Size of all records of this node.
    fn record_bytes(&self) -> u64;

    /// The memory limit of this node.
    fn memory_bytes(&self) -> u64;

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
        Followers::of(&self.replication.links.all(), self.began.elapsed())
    }

    pub(super) fn topology(&self) -> Result<Option<(NodeId, Arc<Topology>)>, ClusterStopped> {
        self.cluster.call(|node, _| node.topology().cloned().map(|known| (node.id(), known)))
    }

    /// Removes all records of these slots, on this node and its replicas. The workers serve clients
    /// between the steps. Ends early if this node becomes a replica: it then receives the records
    /// of its primary, which must stay.
    fn clear(&self, slots: SlotSpan) -> Result<(), Stopped> {
        // This wait is bounded: pending replies time out, and these slots get no new reads.
        while self.host.has_pending_reads(slots) {
            std::thread::sleep(import::POLL_INTERVAL);
        }
        self.host.note_clear();
        let step = |worker, mut cursor: ClearCursor| {
            let replication = Arc::clone(&self.replication);
            let pending = self.tasks.start(worker, move |context| {
                let is_done =
                    replication.role() != Role::Primary || context.shard.clear_slots(&mut cursor);
                (!is_done).then_some(cursor)
            });
            (worker, pending)
        };
        let mut steps: VecDeque<_> =
            (0..self.tasks.workers()).map(|worker| step(worker, ClearCursor::new(slots))).collect();
        while let Some((worker, pending)) = steps.pop_front() {
            steps.extend(pending.wait()?.map(|cursor| step(worker, cursor)));
        }
        // Replicas record the highest version of the clear for all shards. If another one is
        // promoted later, it must not consider them outdated because of an idle shard.
        let latest = self.tasks.run_on_all(|context| context.shard.latest())?;
        let highest = latest.into_iter().max().unwrap_or_default();
        self.tasks.run_on_all(move |context| context.shard.rise_above(highest)).map(drop)
    }
}

/// Receives slots for the group of this node, and removes the records of those that it has lost.
///
/// It runs on its own thread, because it waits for other nodes and for workers.
pub struct SlotMover {
    context: MoveContext,
    /// Slots for which this node may have records.
    stored_slots: Vec<SlotSpan>,
}

impl SlotMover {
    /// Creates the state of a node without slots.
    pub fn new(context: MoveContext) -> Self {
        Self { context, stored_slots: Vec::new() }
    }

    /// Runs until the node stops.
    pub fn run(mut self) {
        let (mut seen_version, mut pause) = (0, RETRY_PAUSE_MIN);
        loop {
            // Read first, so that no change is missed.
            let version = self
                .context
                .cluster
                .routing
                .newer_routes(seen_version)
                .map_or(seen_version, |(version, _)| version);
            let role = self.context.replication.role();
            match self.reconcile() {
                Ok(()) => {
                    (seen_version, pause) = (version, RETRY_PAUSE_MIN);
                    while self.context.cluster.routing.newer_routes(seen_version).is_none()
                        && self.context.replication.role() == role
                    {
                        self.context.cluster.routing.await_change(seen_version, POLL_INTERVAL);
                    }
                }
                Err(MoveError::Stopped) => return,
                Err(error) => {
                    tracing::info!("cannot receive slots yet: {error}");
                    self.context.cluster.routing.await_change(version, pause);
                    pause = (2 * pause).min(RETRY_PAUSE_MAX);
                }
            }
        }
    }

    fn reconcile(&mut self) -> Result<(), MoveError> {
        let Some((me, topology)) = self.context.topology()? else { return Ok(()) };
        let group = topology.group_of(me);
        if self.context.replication.role() != Role::Primary
            || group.is_some_and(|group| group.primary != me)
        {
            // A replica clears slots when its primary's log says so.
            self.stored_slots.clear();
            return Ok(());
        }
        let owned = group.map_or_else(Vec::new, |group| owned(&topology, group.id));
        let incoming = group.and_then(|group| IncomingMove::of(&topology, group.id));
        let intended = incoming.as_ref().map(|incoming| incoming.slots);
        let is_needed = |slot| owned.iter().chain(&intended).any(|span| span.has(slot));
        let stored =
            self.stored_slots.iter().flat_map(|span| (span.first.0..=span.last.0).map(Slot));
        for slots in spans(stored.filter(|slot| !is_needed(*slot))) {
            self.context.clear(slots)?;
            tracing::info!(
                first = slots.first.0,
                last = slots.last.0,
                "cleared slots that have moved"
            );
        }
        self.stored_slots = owned;
        self.stored_slots.extend(intended);
        incoming.map_or(Ok(()), |incoming| incoming.receive(&self.context))
    }
}

/// The slots of a group.
fn owned(topology: &Topology, group: GroupId) -> Vec<SlotSpan> {
    let ranges = topology.slots.ranges().filter(|(_, owner)| *owner == Some(group));
    ranges.map(|(range, _)| span(range)).collect()
}

/// Converts a slot range to the engine's type.
fn span(range: SlotRange) -> SlotSpan {
    SlotSpan { first: Slot(range.first), last: Slot(range.first + range.count - 1) }
}

/// Merges sorted slots into as few spans as possible.
fn spans(slots: impl Iterator<Item = Slot>) -> Vec<SlotSpan> {
    let mut spans: Vec<SlotSpan> = Vec::new();
    for slot in slots {
        match spans.last_mut() {
            Some(span) if span.last.0 + 1 == slot.0 => span.last = slot,
            _ => spans.push(SlotSpan { first: slot, last: slot }),
        }
    }
    spans
}
