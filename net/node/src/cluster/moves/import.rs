//! The target of a slot move: clears the slots, copies their records, waits for its own replicas,
//! and reports that it is ready.

use std::collections::BTreeSet;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::{Address, GroupId, HandoverToken, NodeId, Topology, Transfer, timing};
use ringcache_engine::{SlotSpan, Version};
use ringcache_replication::state::import::Import;
use ringcache_worker::tasks::Stopped;

use super::copy::SlotCopy;
use super::{MoveContext, span};
use crate::cluster::ClusterStopped;
use crate::cluster::group::Followers;

/// How often the target checks its progress while records are copied.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often the target checks its progress while clients wait for the slots.
const FENCED_POLL_INTERVAL: Duration = Duration::from_micros(200);
/// In-sync replicas must be this close before clients have to wait for them.
const REPLICA_LAG_MAX: Duration = Duration::from_millis(20);

/// Why the slots have not been received.
#[derive(Debug, thiserror::Error)]
pub(super) enum MoveError {
    #[error("the node is stopping")]
    Stopped,
    #[error("the hand-over has ended, or one of its groups has changed")]
    Changed,
    #[error("the other node is not ready yet")]
    NotReady,
    #[error("{0}")]
    Connection(#[from] io::Error),
    #[error("a link was closed, and the other node cannot resume the copy")]
    Gap,
    #[error("the other node was flushed")]
    Flushed,
    #[error("timed out waiting for the last records or for a replica")]
    TimedOut,
    #[error("{0} records do not fit into the memory of this node (-m, -M)")]
    NoMemory(u64),
}

impl From<ClusterStopped> for MoveError {
    fn from(_: ClusterStopped) -> Self {
        MoveError::Stopped
    }
}

impl From<Stopped> for MoveError {
    fn from(_: Stopped) -> Self {
        MoveError::Stopped
    }
}

/// A hand-over in which this primary receives slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IncomingMove {
    pub number: u64,
    pub slots: SlotSpan,
    /// The primary that has the slots. `None`: nobody has them.
    source: Option<(NodeId, Address)>,
}

impl IncomingMove {
    /// The hand-over in which this group receives slots, if there is one.
    pub fn of(topology: &Topology, group: GroupId) -> Option<Self> {
        topology.handovers.iter().find_map(|handover| match handover.transfer {
            Transfer::Slots { range, source, target, .. } if target == group => {
                let primary = |id| topology.node(topology.group(id)?.primary);
                let source = match source {
                    Some(id) => primary(id).map(|node| Some((node.id, node.address.clone())))?,
                    None => None,
                };
                Some(Self { number: handover.number, slots: span(range), source })
            }
            _ => None,
        })
    }

    /// Receives the slots, and returns when they belong to this group. After an error, the copy
    /// must restart from the beginning.
    pub fn receive(&self, context: &MoveContext) -> Result<(), MoveError> {
        let began = Instant::now();
        context.finish_installs()?;
        context.clear(self.slots)?;
        let bytes = match &self.source {
            Some((_, address)) => self.copy(address, context)?,
            None => {
                self.report_when_replicated(self.token(context)?, Version::ZERO, context)?;
                0
            }
        };
        let (first, last) = (self.slots.first.0, self.slots.last.0);
        let seconds = began.elapsed().as_secs_f64();
        tracing::info!(first, last, bytes, seconds, "slots received");
        Ok(())
    }

    /// Returns the token of the current attempt.
    ///
    /// Errors: the hand-over has ended, or its source has another primary.
    pub fn token(&self, context: &MoveContext) -> Result<HandoverToken, MoveError> {
        let token = context.topology()?.and_then(|(me, topology)| {
            let current = IncomingMove::of(&topology, topology.led_by(me)?.id)?;
            let mut handovers = topology.handovers.iter();
            let handover = handovers.find(|handover| handover.number == self.number)?;
            topology.token(handover).filter(|_| current == *self)
        });
        token.ok_or(MoveError::Changed)
    }

    /// Copies the records, and returns their size in bytes.
    fn copy(&self, address: &str, context: &MoveContext) -> Result<u64, MoveError> {
        let mut copy = SlotCopy::begin(self, address, context)?;
        let (token, positions) = copy.follow_until_fenced()?;
        await_fenced(|| Ok(copy.import.has_reached(&positions)))?;
        copy.import.finish();
        check_complete(&copy.import)?;
        let highest = positions.into_iter().max().unwrap_or_default();
        self.report_when_replicated(token, highest, context)?;
        Ok(copy.import.received_bytes())
    }

    /// Reports that the slots can be assigned to this group when all in-sync replicas have
    /// everything. Later versions will be above `highest`. Returns when the slots are assigned.
    fn report_when_replicated(
        &self,
        token: HandoverToken,
        highest: Version,
        context: &MoveContext,
    ) -> Result<(), MoveError> {
        let written = context.tasks.run_on_all(move |context| {
            context.shard.rise_above(highest);
            context.shard.new_position()
        })?;
        let is_replicated = || {
            let (replicas, followers) = context.replicas()?;
            Ok(replicas.iter().all(|replica| followers.has_reached(*replica, &written)))
        };
        match self.source {
            Some(_) => await_fenced(is_replicated)?,
            // No source is fenced, so a timeout would gain nothing.
            None => self.await_while_current(token, is_replicated, context)?,
        }
        context.cluster.call(move |node, now| node.report_ready(token, now))?;
        let mut seen = 0;
        loop {
            seen = context.cluster.routing.await_change(seen, timing::FENCE_TIMEOUT);
            match self.token(context) {
                Ok(current) if current == token => {}
                Ok(_) => return Err(MoveError::Changed),
                Err(MoveError::Changed) => return self.check_received(context),
                Err(error) => return Err(error),
            }
        }
    }

    fn await_while_current(
        &self,
        token: HandoverToken,
        condition: impl Fn() -> Result<bool, MoveError>,
        context: &MoveContext,
    ) -> Result<(), MoveError> {
        while !condition()? {
            if self.token(context)? != token {
                return Err(MoveError::Changed);
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Checks that this node now owns the slots. Fails if the hand-over was cancelled.
    fn check_received(&self, context: &MoveContext) -> Result<(), MoveError> {
        let is_received = context.topology()?.is_some_and(|(me, topology)| {
            let owner = topology.owner(self.slots.first.0);
            owner.is_some_and(|group| group.primary == me)
        });
        is_received.then_some(()).ok_or(MoveError::Changed)
    }
}

/// Checks that this node has received and stored every record of the copy.
pub(super) fn check_complete(import: &Import) -> Result<(), MoveError> {
    match import.lost_records() {
        _ if import.has_gap() => Err(MoveError::Gap),
        0 => Ok(()),
        records => Err(MoveError::NoMemory(records)),
    }
}

/// Waits for `condition`, at most for as long as the source may stay fenced.
fn await_fenced(mut condition: impl FnMut() -> Result<bool, MoveError>) -> Result<(), MoveError> {
    let deadline = Instant::now() + timing::FENCE_TIMEOUT;
    while !condition()? {
        if Instant::now() >= deadline {
            return Err(MoveError::TimedOut);
        }
        thread::sleep(FENCED_POLL_INTERVAL);
    }
    Ok(())
}

impl MoveContext {
    /// Waits until no record of an earlier copy is in flight between workers. Otherwise they could
    /// be installed after the slots were cleared.
    fn finish_installs(&self) -> Result<(), MoveError> {
        while !self.host.finish_writes(timing::FENCE_TIMEOUT) {}
        while self.tasks.run_on_all(|context| context.has_installs)?.contains(&true) {
            thread::sleep(FENCED_POLL_INTERVAL);
        }
        Ok(())
    }

    /// The replicas of this node that are in sync or about to be, and the progress of all
    /// followers.
    fn replicas(&self) -> Result<(BTreeSet<NodeId>, Followers), MoveError> {
        let replicas = self.cluster.call(|node, _| node.counted_replicas())?;
        Ok((replicas, self.followers()))
    }

    pub(super) fn has_near_replicas(&self) -> Result<bool, MoveError> {
        let ((replicas, followers), shards) = (self.replicas()?, self.tasks.workers());
        let is_within_lag =
            |replica: &NodeId| followers.is_within_lag(*replica, shards, REPLICA_LAG_MAX);
        Ok(replicas.iter().all(is_within_lag))
    }
}
