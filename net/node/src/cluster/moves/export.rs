//! The source of a hand-over. It only answers the target's requests: the records travel over
//! replication links.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use ringcache_cluster::{ClusterNode, HandoverToken, NodeId, SlotRange, Transfer, timing};

use super::MoveContext;
use super::backpressure::Backpressure;
use super::protocol::{MoveReply, MoveRequest};
use crate::cluster::ClusterStopped;

/// The source stops serving the slots when the target is at most this far behind.
const LAG_LIMIT_MIN: Duration = Duration::from_millis(2);
/// On a busy machine the target may never be that close. The limit therefore grows to the time that
/// the target has waited, divided by this number.
const LAG_DIVISOR: u32 = 50;
/// Highest limit: clients wait for about as long.
const LAG_LIMIT_MAX: Duration = Duration::from_millis(50);

/// Answers the requests of the primary `target` until it disconnects.
pub fn export(
    stream: &mut (impl Read + Write),
    target: NodeId,
    context: &MoveContext,
) -> io::Result<()> {
    let mut backpressure = None;
    while let Some(request) = MoveRequest::read(stream)? {
        let reply = match request {
            MoveRequest::Begin(token) => context.begin(token),
            MoveRequest::Fence(token) => context.fence_if_caught_up(
                token,
                target,
                backpressure.get_or_insert_with(Backpressure::new),
            ),
        };
        reply.map_err(io::Error::other)?.write(stream)?;
    }
    Ok(())
}

impl MoveContext {
    fn begin(&self, token: HandoverToken) -> Result<MoveReply, ClusterStopped> {
        // The target may have learned of the hand-over a moment earlier.
        let (deadline, mut seen) = (Instant::now() + timing::HEARTBEAT_INTERVAL, 0);
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            seen = self.cluster.routing.await_change(seen, left);
            if let Some((slots, owned)) = self.cluster.call(move |node, _| outgoing(node, token))? {
                return self.serving(slots, owned);
            }
        }
        Ok(MoveReply::Unknown)
    }

    /// `owned` is the number of slots that this node has.
    fn serving(&self, slots: SlotRange, owned: u16) -> Result<MoveReply, ClusterStopped> {
        // Also wakes the workers: their links may wait because of the rate limit.
        let shards =
            self.tasks.run_on_all(|context| (context.shard.flushed(), context.shard.keys()))?;
        let flushed = shards.iter().map(|(flushed, _)| *flushed).max().unwrap_or_default();
        let share = |all: u64| all * u64::from(slots.count) / u64::from(owned.max(1));
        let keys = share(shards.iter().map(|(_, keys)| keys).sum());
        Ok(MoveReply::Serving { flushed, bytes: share(self.host.record_bytes()), keys })
    }

    /// Stops serving the slots, unless the target is too far behind.
    fn fence_if_caught_up(
        &self,
        token: HandoverToken,
        target: NodeId,
        backpressure: &mut Backpressure,
    ) -> Result<MoveReply, ClusterStopped> {
        let Some((slots, owned)) = self.cluster.call(move |node, _| outgoing(node, token))? else {
            return Ok(MoveReply::Unknown);
        };
        let lag_limit = LAG_LIMIT_MIN.max(backpressure.waited() / LAG_DIVISOR).min(LAG_LIMIT_MAX);
        let followers = self.followers();
        // A write waits for the acknowledgement of the previous batch, and then for its own.
        let unavoidable = (followers.round_trip(target) * 2).min(timing::FENCE_TIMEOUT / 2);
        if !followers.is_within_lag(target, self.tasks.workers(), lag_limit + unavoidable) {
            backpressure.renew(self, slots);
            return self.serving(slots, owned);
        }
        if !self.cluster.call(move |node, now| node.fence(token, now))? {
            return Ok(MoveReply::Unknown);
        }
        self.cluster.publish()?;
        self.end_of_log()
    }

    /// Waits until all writes that were accepted before the fence have been executed.
    fn end_of_log(&self) -> Result<MoveReply, ClusterStopped> {
        if !self.host.finish_writes(timing::FENCE_TIMEOUT) {
            // The leader cancels the hand-over, because the fence has lasted for too long.
            return Ok(MoveReply::Unknown);
        }
        let ends =
            self.tasks.run_on_all(|context| (context.shard.position(), context.shard.flushed()))?;
        let flushed = ends.iter().map(|(_, flushed)| *flushed).max().unwrap_or_default();
        let positions = ends.into_iter().map(|(position, _)| position).collect();
        Ok(MoveReply::Fenced { flushed, positions })
    }
}

/// The slots that this node must hand over in this attempt, and how many it has in total.
fn outgoing(node: &ClusterNode, token: HandoverToken) -> Option<(SlotRange, u16)> {
    let topology = node.topology()?;
    let group = topology.led_by(node.id())?.id;
    match topology.handover(token)?.transfer {
        Transfer::Slots { range, source, .. } if source == Some(group) => {
            Some((range, topology.slots.count(source)))
        }
        _ => None,
    }
}
