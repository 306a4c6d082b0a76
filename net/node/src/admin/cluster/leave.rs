//! One step of `ringctl cluster leave`. [`Departure`] decides it.

use std::sync::Arc;

use ringcache_cluster::status::DepartureStatus;
use ringcache_cluster::{Departure, Intent};

use super::{ClusterContext, change};
use crate::admin::{AdminError, ProgressSink};

/// Begins what is necessary before this node stops, and returns what it still waits for.
pub(in crate::admin) fn leave(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    stateful_set: Option<(String, u16)>,
) -> Result<DepartureStatus, AdminError> {
    let cluster = context.cluster;
    let (node, topology) = cluster.call(|node, _| (node.id(), node.topology().map(Arc::clone)))?;
    // A node without a cluster has no records that anybody could read.
    let Some(topology) = topology else { return Ok(DepartureStatus::default()) };
    let departure = Departure { node, has_memory_file: cluster.has_memory_file(), stateful_set };
    let is_for_good = departure.is_for_good(&topology);
    let loses_records = departure.loses_records(&topology);
    cluster.expect_stop(departure.intent(&topology) == Intent::Restart);
    let changed = change(context, sink, |wanted, _| {
        departure.prepare(wanted);
        Ok(())
    });
    let waits_for = match changed {
        Ok(_) => cluster.call(move |node, now| departure.obstacle(node, now))?.map(str::to_owned),
        // The voters may return in time.
        Err(error) => Some(error.to_string()),
    };
    Ok(DepartureStatus { waits_for, is_for_good, loses_records })
}
