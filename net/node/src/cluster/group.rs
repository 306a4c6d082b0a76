//! The thread that executes the steps of a [`GroupKeeper`]. On a replica, it reports the
//! replication position.
//!
//! It is separate from the cluster thread because it waits for workers.

use std::sync::atomic::Ordering;

use ringcache_cluster::duties::{GroupKeeper, GroupStep, LogPosition};
use ringcache_cluster::{Member, timing};
use ringcache_replication::state::LinkInfo;

use super::ClusterStopped;
use super::moves::{MoveContext, positions};

/// Runs until the node stops.
pub(super) fn keep(context: &MoveContext) -> Result<(), ClusterStopped> {
    let (mut keeper, mut outcome) = (GroupKeeper::default(), None);
    loop {
        let version = context.routes_version();
        let (followers, position) = (context.followers(), own_position(context));
        let step;
        (step, keeper) = context.cluster.call(move |node, now| {
            // Without a position, the links may have ended because the primary has failed.
            position.into_iter().for_each(|position| node.report().set_position(position));
            (keeper.step(node, &followers, outcome, now), keeper)
        })?;
        keeper.take_lost().iter().for_each(log_lost_replica);
        outcome = execute(step, version, context)?;
    }
}

fn execute(
    step: GroupStep,
    version: u64,
    context: &MoveContext,
) -> Result<Option<Vec<LogPosition>>, ClusterStopped> {
    match step {
        GroupStep::Wait(time) => _ = context.cluster.routing.await_change(version, time),
        GroupStep::AwaitWorkers => _ = context.tasks.run_on_all(|_| ())?,
        GroupStep::NotePositions | GroupStep::FinishWrites => {
            context.cluster.await_effects()?;
            if step == GroupStep::NotePositions || context.host.finish_writes(timing::FENCE_TIMEOUT)
            {
                let written = context.tasks.run_on_all(|context| context.shard.new_position())?;
                return Ok(Some(positions(written)));
            }
        }
    }
    Ok(None)
}

/// The position in the slowest shard of the primary, if this node follows all of them.
fn own_position(context: &MoveContext) -> Option<LogPosition> {
    let links = context.replication.links.all();
    let positions = links.iter().filter_map(|link| match link {
        LinkInfo::Receiver { shards, counters, .. } => {
            Some((*shards, counters.position.load(Ordering::Relaxed)))
        }
        LinkInfo::Sender { .. } | LinkInfo::Subscriber { .. } => None,
    });
    let (shards, position) = positions.clone().min_by_key(|(_, position)| *position)?;
    (positions.count() == usize::from(shards)).then_some(position)
}

fn log_lost_replica(replica: &Member) {
    let (address, state) = (&replica.address, if replica.is_up { "lagging" } else { "down" });
    tracing::warn!(%address, "a replica is {state}, and cannot take over until it has caught up");
}
