//! The present primary's side of a rewind.

use std::io::{self, Read, Write};
use std::sync::Arc;

use ringcache_engine::KeyHash;
use ringcache_replication::rewind::{Repair, RewindError, RewindLink, RewindRequest};
use ringcache_replication::role::Role;
use ringcache_worker::routes::Routes;

use crate::cluster::moves::MoveContext;
use crate::cluster::{ClusterStopped, StaleCause};

/// Applies the repairs of a former primary until it disconnects. It closes the connection if it
/// does not serve their keys, so that the other node tries again.
pub fn serve_rewind(stream: impl Read + Write, context: &MoveContext) -> Result<(), RewindError> {
    // The position of a replica is final only after its promotion.
    if context.replication.role() != Role::Primary {
        return Ok(());
    }
    let followed = context.replication.histories().former.clone().unwrap_or_default();
    let mut link = RewindLink::accept(stream, followed)?;
    while let Some(request) = link.next_request()? {
        let is_done = match request {
            RewindRequest::Repair(repairs) => apply(repairs, context),
            RewindRequest::EvictAll => {
                context.cluster.call(|node, now| node.evict_group(StaleCause::ForgottenWrites, now))
            }
        };
        if !is_done.map_err(io::Error::other)? {
            break;
        }
        link.confirm()?;
    }
    Ok(())
}

/// Returns whether this node has served the keys all the time.
fn apply(repairs: Vec<Repair>, context: &MoveContext) -> Result<bool, ClusterStopped> {
    let MoveContext { tasks, cluster, .. } = context;
    let slots =
        Vec::from_iter(repairs.iter().flat_map(Repair::key).map(|it| KeyHash::of(it).slot()));
    let serves_all = |routes: Arc<Routes>| slots.iter().all(|slot| routes.served.has(*slot));
    let mut by_shard = vec![Vec::new(); tasks.workers().into()];
    for repair in repairs {
        let shard = repair.key().map_or(0, |key| KeyHash::of(key).shard(tasks.workers()).0);
        by_shard[usize::from(shard)].push(repair);
    }
    for (shard, mut repairs) in (0..).zip(by_shard) {
        while !repairs.is_empty() {
            if !serves_all(cluster.routing.routes()) {
                return Ok(false);
            }
            repairs = tasks.run_on(shard, move |context| {
                Repair::apply(&mut repairs, context.shard, context.now);
                repairs
            })?;
        }
    }
    Ok(serves_all(cluster.routing.routes()))
}
