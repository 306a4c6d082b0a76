//! `ringctl cluster repair`. The leader exchanges the replicas, so a repair continues when the
//! operator disconnects.

use std::time::{Duration, Instant};

use ringcache_cluster::PlacementCommand;
use ringcache_cluster::status::ClusterStatus;
use ringcache_cluster::verdict::RepairState;

use super::{ClusterContext, POLL_INTERVAL, change, show, snapshot};
use crate::admin::{AdminError, ProgressSink};

/// How long the command waits for one full copy.
const COPY_TIME_MAX: Duration = Duration::from_secs(3600);
/// How long it waits for anything else. A silent voter is replaced within this time.
const PAUSE_MAX: Duration = Duration::from_secs(25);
/// An order is repeated if the request of another operator has displaced it.
const ORDERS_MAX: usize = 3;

/// Orders a repair if one is possible, and waits for its end.
pub fn repair(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
) -> Result<ClusterStatus, AdminError> {
    let cluster = context.cluster;
    let (mut version, mut orders, mut was_ordered) = (0, 0, false);
    let (mut last, mut changed_at) = (String::new(), Instant::now());
    loop {
        let (reason, timeout) =
            match cluster.call_surveyed(|node, now| RepairState::of(node, now))? {
                RepairState::Done(outcome) => {
                    let mut status = show(context)?;
                    if let ClusterStatus::Formed(formed) = &mut status {
                        formed.repair = Some(outcome);
                    }
                    return Ok(status);
                }
                RepairState::NeedsOrder if was_ordered || orders == ORDERS_MAX => {
                    let reason = "the repair was cancelled, or has ended early: run it again";
                    return Err(AdminError::new(reason));
                }
                RepairState::NeedsOrder => {
                    (was_ordered, orders) = (order(context, sink)?, orders + 1);
                    continue;
                }
                RepairState::Copying(reason) => (reason, COPY_TIME_MAX),
                RepairState::Waiting(reason) => (reason, PAUSE_MAX),
            };
        sink.wait_for(&reason)?;
        if reason != last {
            (last, changed_at) = (reason, Instant::now());
        } else if changed_at.elapsed() >= timeout {
            let rest = match was_ordered {
                true => "The cluster keeps trying until you run `ringctl cluster cancel`",
                false => "See `ringctl cluster status`",
            };
            let seconds = timeout.as_secs();
            return Err(AdminError::new(format!("no progress for {seconds} s: {reason}. {rest}")));
        }
        version = cluster.routing.await_change(version, POLL_INTERVAL);
    }
}

/// Requests the repair once, because the leader may end it before this node sees it. Returns
/// whether it is in force.
fn order(context: ClusterContext<'_>, sink: &mut ProgressSink<'_>) -> Result<bool, AdminError> {
    let term = snapshot(context.cluster)?.0.settings_term;
    let topology = change(context, sink, |wanted, observations| {
        if wanted.settings_term == term {
            PlacementCommand::Repair.apply(wanted, observations)?;
        }
        Ok(())
    })?;
    Ok(topology.settings.fields.orders_repair())
}
