//! The part of each node in the deletion of a prefix. Both requests change nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ringcache_cluster::SlotRange;
use ringcache_monitor::admin::{AdminReply, HeldSlots, ListedKey};
use ringcache_replication::state::LinkInfo;
use ringcache_worker::shared::WorkerShared;

use crate::admin::{AdminError, KeyContext, ProgressSink, keys};
use crate::cluster::Cluster;

/// How long a node waits for its replicas, or for a majority.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);

/// Runs `work`, and returns the slots that this node has certainly held in that time.
fn while_holding(
    context: KeyContext<'_>,
    work: impl FnOnce() -> Result<(), AdminError>,
) -> Result<HeldSlots, AdminError> {
    let Some(cluster) = context.cluster else { return work().map(|()| HeldSlots::default()) };
    let own: Arc<Cluster> = Arc::clone(cluster);
    let (id, holding) = cluster
        .call(move |node, now| (node.id(), own.holdings.begin(node, &[SlotRange::ALL], now)))?;
    let holding = holding.map_err(AdminError::new)?;
    await_that("no majority confirms its role", || {
        let holding = Arc::clone(&holding);
        holding.check().map_err(AdminError::new)?;
        Ok(cluster.call(move |node, _| holding.is_served(node) && holding.is_confirmed(node))?)
    })?;
    work()?;
    holding.check().map_err(AdminError::new)?;
    Ok(HeldSlots {
        term: holding.topology.group_of(id).map_or(0, |group| group.term),
        ranges: holding.slots.iter().map(|range| (range.first, range.end())).collect(),
    })
}

fn await_that(
    failure: &str,
    is_done: impl Fn() -> Result<bool, AdminError>,
) -> Result<(), AdminError> {
    let began = Instant::now();
    while !is_done()? {
        if began.elapsed() > WAIT_MAX {
            return Err(AdminError::new(failure));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

pub(super) fn list_held(
    context: KeyContext<'_>,
    prefix: &str,
    take: impl FnMut(Vec<ListedKey>) -> Result<(), AdminError>,
) -> Result<HeldSlots, AdminError> {
    while_holding(context, || keys::scan_own(context.tasks, prefix, take))
}

/// Sends the keys with a prefix to another node.
pub(in crate::admin) fn send_held(
    context: KeyContext<'_>,
    sink: &mut ProgressSink<'_>,
    prefix: &str,
) -> Result<HeldSlots, AdminError> {
    list_held(context, prefix, |keys| Ok(sink.send(&AdminReply::Keys { keys })?))
}

/// Returns when the replicas that could take over have all earlier writes. Outside a cluster, these
/// are the connected ones.
pub(in crate::admin) fn await_replicas(
    context: KeyContext<'_>,
    shared: &WorkerShared,
) -> Result<HeldSlots, AdminError> {
    let positions = || {
        let links = shared.replication.iter().flat_map(|replication| replication.links.all());
        links.filter_map(|link| {
            let LinkInfo::Sender { node, shard, counters, .. } = link else { return None };
            Some((node, shard, counters.position.load(Ordering::Relaxed)))
        })
    };
    while_holding(context, || {
        let latest = context.tasks.run_on_all(|worker| worker.shard.latest().0)?;
        let replicas: Vec<u128> = match context.cluster {
            Some(cluster) => cluster
                .call(|node, _| node.write_rule().replicas.unwrap_or_default())?
                .iter()
                .map(|it| it.0.into())
                .collect(),
            None => positions().map(|(node, ..)| node).collect(),
        };
        let has_all = |replica: &u128| {
            (0..).zip(&latest).all(|(shard, wanted)| {
                positions().any(|(node, of, at)| (node, of) == (*replica, shard) && at >= *wanted)
            })
        };
        await_that("a replica does not confirm the deletes", || Ok(replicas.iter().all(has_all)))
    })
}
