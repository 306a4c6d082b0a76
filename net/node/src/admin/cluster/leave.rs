//! One step of `ringctl cluster leave`. [`Departure`] decides it.

use std::sync::Arc;

use ringcache_cluster::move_plan::{MovePlan, admit};
use ringcache_cluster::status::DepartureStatus;
use ringcache_cluster::{Departure, Intent, Observations, Topology};

use super::placement::end_drain_without_room;
use super::{ClusterContext, change, snapshot};
use crate::admin::{AdminError, ProgressSink};

/// Begins what is necessary before this node stops, and returns what it still waits for.
pub(in crate::admin) fn leave(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    stateful_set: Option<(String, u16)>,
    evict: bool,
) -> Result<DepartureStatus, AdminError> {
    let cluster = context.cluster;
    let (node, topology) = cluster.call(|node, _| (node.id(), node.topology().map(Arc::clone)))?;
    // A node without a cluster has no records that anybody could read.
    let Some(topology) = topology else { return Ok(DepartureStatus::default()) };
    // Kubernetes stops the pod in any case, and eviction keeps the more valuable records.
    let evict = evict || stateful_set.is_some();
    let departure = Departure { node, has_memory_file: cluster.has_memory_file(), stateful_set };
    let is_for_good = departure.is_for_good(&topology);
    let loses_records = departure.loses_records(&topology);
    if departure.stateful_set.is_none() {
        end_drain_without_room(context, sink, node)?;
    }
    let prepare = |wanted: &mut Topology, observations: &Observations| {
        let before = wanted.placement.clone();
        departure.prepare(wanted);
        admit(&before, wanted, observations, evict).map_err(AdminError::new)
    };
    let (mut planned, observations) = snapshot(cluster)?;
    prepare(&mut planned, &observations)?;
    let evicts = MovePlan::of(&planned, &observations).excess().filter(|_| evict);
    cluster.expect_stop(departure.intent(&topology) == Intent::Restart);
    let changed = change(context, sink, prepare);
    let waits_for = match changed {
        Ok(_) => cluster.call(move |node, now| departure.obstacle(node, now))?.map(str::to_owned),
        // The voters may return in time.
        Err(error) => Some(error.to_string()),
    };
    Ok(DepartureStatus { waits_for, is_for_good, loses_records, evicts })
}
