//! The source of a move: executes the answers of a [`SlotExporter`].

use std::io::{self, ErrorKind, Read, Write};
use std::time::Instant;

use ringcache_cluster::duties::{ExportStep, MoveReply, MoveRequest, SlotExporter};
use ringcache_cluster::{NodeId, SlotRange, timing};
use ringcache_engine::Version;

use super::backpressure::Backpressure;
use super::{MoveContext, read_message};
use crate::cluster::ClusterStopped;

/// Answers the requests of the primary `target` until it disconnects.
pub fn export(
    stream: &mut (impl Read + Write),
    target: NodeId,
    context: &MoveContext,
) -> io::Result<()> {
    let (mut exporter, mut backpressure) = (SlotExporter::new(target), Backpressure::default());
    loop {
        let request = match read_message(stream, MoveRequest::decode) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            request => request?,
        };
        let reply = match decide(&mut exporter, request, context).map_err(io::Error::other)? {
            ExportStep::Refuse => Ok(MoveReply::Unknown),
            ExportStep::Describe { slots, owned, behind_since } => {
                if let Some(since) = behind_since {
                    backpressure.renew(context, slots, since);
                }
                describe(slots, owned, context)
            }
            ExportStep::FinishWrites => end_of_log(context),
        };
        stream.write_all(&reply.map_err(io::Error::other)?.encode())?;
    }
}

/// Waits briefly before a refusal: the target may have learned of the hand-over a moment earlier.
fn decide(
    exporter: &mut SlotExporter,
    request: MoveRequest,
    context: &MoveContext,
) -> Result<ExportStep, ClusterStopped> {
    let deadline = Instant::now() + timing::HEARTBEAT_INTERVAL;
    loop {
        let (version, followers) = (context.routes_version(), context.followers());
        let mut state = *exporter;
        let step;
        (step, *exporter) = context
            .cluster
            .call(move |node, now| (state.answer(node, request, &followers, now), state))?;
        let may_wait = step == ExportStep::Refuse && matches!(request, MoveRequest::Begin(_));
        match deadline.checked_duration_since(Instant::now()).filter(|_| may_wait) {
            Some(left) => _ = context.cluster.routing.await_change(version, left),
            None => return Ok(step),
        }
    }
}

/// `owned` is the number of slots that this node has.
fn describe(
    slots: SlotRange,
    owned: u16,
    context: &MoveContext,
) -> Result<MoveReply, ClusterStopped> {
    // Also wakes the workers: their links may wait because of the rate limit.
    let shards =
        context.tasks.run_on_all(|context| (context.shard.flushed(), context.shard.keys()))?;
    let flushed = removals(shards.iter().map(|(flushed, _)| *flushed), context);
    let share = |all: u64| all * u64::from(slots.count) / u64::from(owned.max(1));
    let keys = share(shards.iter().map(|(_, keys)| keys).sum());
    let plain_bytes = context.host.record_bytes() as f64 * context.host.compression().ratio();
    Ok(MoveReply::Serving { flushed, bytes: share(plain_bytes as u64), keys })
}

/// A number that changes with each removal that the target does not get through the log.
fn removals(flushed: impl Iterator<Item = Version>, context: &MoveContext) -> u64 {
    let evicted_at = context.cluster.routing.evicted_at().as_micros() as u64;
    flushed.max().unwrap_or_default().0.wrapping_add(evicted_at)
}

/// Waits until all writes that were accepted before the fence have been executed.
fn end_of_log(context: &MoveContext) -> Result<MoveReply, ClusterStopped> {
    context.cluster.await_effects()?;
    if !context.host.finish_writes(timing::FENCE_TIMEOUT) {
        // The leader cancels the hand-over, because the fence has lasted for too long.
        return Ok(MoveReply::Unknown);
    }
    let ends =
        context.tasks.run_on_all(|context| (context.shard.position(), context.shard.flushed()))?;
    let flushed = removals(ends.iter().map(|(_, flushed)| *flushed), context);
    let positions = ends.into_iter().map(|(position, _)| position.0).collect();
    Ok(MoveReply::Fenced { flushed, positions })
}
