//! `ringctl locks`: the locks and the quiet slots of a cluster.

use std::collections::BTreeMap;

use ringcache_cluster::status::{self, LockListing};
use ringcache_monitor::admin::ListingEnd;

use super::keys::{self, Selection};
use super::{AdminError, KeyContext, ProgressSink};
use crate::cluster::Cluster;

/// Sends up to `limit` locks of the whole cluster. Returns `None` if locks are off.
///
/// Errors: the cluster is not formed; the operator has disconnected.
pub(super) fn list(
    cluster: &Cluster,
    context: KeyContext<'_>,
    sink: &mut ProgressSink<'_>,
    limit: u64,
) -> Result<Option<LockListing>, AdminError> {
    let status = cluster.call(|node, now| status::describe(node, &BTreeMap::new(), now))?;
    let status =
        status.into_formed().ok_or_else(|| AdminError::new("the cluster is not formed yet"))?;
    let Some(quiet) = status.locks else { return Ok(None) };
    let (end, mut errors) = keys::list_available(context, sink, Selection::Locks, limit, true)?;
    for node in status.nodes.iter().filter(|node| !node.is_up) {
        if let Some(slots @ 1..) = node.slots {
            errors.push(format!("{} is down, and is the primary of {slots} slots", node.address));
        }
    }
    Ok(Some(LockListing { listed: end.listed, has_more: end.has_more, errors, quiet }))
}

/// Sends up to `limit` locks of this node to another one, which reports the slots of other groups.
///
/// Errors: this node's slots are moving; the other node has disconnected.
pub(super) fn list_own(
    cluster: &Cluster,
    context: KeyContext<'_>,
    sink: &mut ProgressSink<'_>,
    limit: u64,
) -> Result<ListingEnd, AdminError> {
    let before = cluster.routing.routes();
    let (end, _) = keys::list_available(context, sink, Selection::Locks, limit, false)?;
    if !before.is_whole || before.served != cluster.routing.routes().served {
        return Err(AdminError::new("its slots are moving; try again"));
    }
    Ok(end)
}
