//! One step of `ringctl cluster leave`. [`Departure`] decides it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::move_plan::{MovePlan, admit};
use ringcache_cluster::status::{self, DepartureStatus};
use ringcache_cluster::{Departure, Intent, NodeId, Observations, Topology};
use ringcache_monitor::admin::StatusQuery;

use super::placement::end_drain_without_room;
use super::{ClusterContext, change, snapshot};
use crate::admin::members::ask_each;
use crate::admin::{AdminError, ProgressSink};

const REPLY_TIME_MAX: Duration = Duration::from_secs(1);

/// Begins what is necessary before this node stops, and returns what it still waits for.
pub(in crate::admin) fn leave(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    stateful_set: Option<(String, u16)>,
    evict: Option<bool>,
) -> Result<DepartureStatus, AdminError> {
    let cluster = context.cluster;
    let (node, topology) = cluster.call(|node, _| (node.id(), node.topology().map(Arc::clone)))?;
    // A node without a cluster has no records that anybody could read.
    let Some(topology) = topology else { return Ok(DepartureStatus::default()) };
    // A supervisor stops the node in any case, and eviction keeps the more valuable records.
    let evict = evict.unwrap_or(true);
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
    let begins_drain = planned.is_drained(node) && !topology.is_drained(node);
    let before = begins_drain.then(|| evictions_of_others(context, &topology, node));
    cluster.expect_stop(departure.intent(&topology) == Intent::Restart);
    let changed = change(context, sink, prepare);
    let waits_for = match changed {
        Ok(_) => cluster.call(move |node, now| departure.obstacle(node, now))?.map(str::to_owned),
        // The voters may return in time.
        Err(error) => Some(error.to_string()),
    };
    let ends_drain = waits_for.is_none() && topology.is_drained(node);
    let after = || ends_drain.then(|| evictions_of_others(context, &topology, node));
    let evictions = before.or_else(after).unwrap_or_default();
    Ok(DepartureStatus { waits_for, is_for_good, loses_records, evicts, evictions, evicted: None })
}

fn evictions_of_others(
    ClusterContext { members, .. }: ClusterContext<'_>,
    topology: &Topology,
    own: NodeId,
) -> BTreeMap<String, u64> {
    let others = topology
        .groups
        .iter()
        .map(|group| group.primary)
        .filter(|it| *it != own && topology.is_up(*it));
    let addresses = others.filter_map(|node| status::address(topology, node));
    let answers = ask_each(addresses, |node| members.ask(node, &StatusQuery, REPLY_TIME_MAX));
    answers
        .into_iter()
        .filter_map(|(node, it)| Some((node.to_owned(), it.ok()?.evictions)))
        .collect()
}
