//! `ringctl locks`: the locks and the quiet slots of a cluster.

use std::collections::BTreeMap;

use ringcache_cluster::status;
use serde_json::{Value, json};

use super::keys::{self, Selection};
use super::{AdminError, KeyContext, ProgressSink};
use crate::cluster::Cluster;

/// Sends up to `limit` locks. For an operator, the result has the quiet slots, and in `errors` what
/// the list lacks. It is null if locks are off.
///
/// Errors: the cluster is not formed; the operator has disconnected.
pub(super) fn list(
    cluster: &Cluster,
    context: KeyContext<'_>,
    sink: &mut ProgressSink<'_>,
    limit: u64,
    asks_others: bool,
) -> Result<Value, AdminError> {
    if !asks_others {
        // The node that asks reports the slots of other groups, once for the whole cluster.
        let before = cluster.routing.routes();
        let (end, _) = keys::list_available(context, sink, Selection::Locks, limit, false)?;
        if !before.is_whole || before.served != cluster.routing.routes().served {
            return Err(AdminError("its slots are moving; try again".to_owned()));
        }
        return Ok(json!(end));
    }
    let mut status = cluster.call(|node, now| status::describe(node, &BTreeMap::new(), now))?;
    if status["cluster"].is_null() {
        return Err(AdminError("the cluster is not formed yet".to_owned()));
    }
    let mut result = status["locks"].take();
    if result.is_null() {
        return Ok(result);
    }
    let (end, mut errors) = keys::list_available(context, sink, Selection::Locks, limit, true)?;
    let nodes = status["nodes"].as_array().into_iter().flatten();
    for node in nodes.filter(|node| node["is_up"] == false && node["slots"].as_u64() > Some(0)) {
        let address = node["address"].as_str().unwrap_or_default();
        errors.push(format!("{address} is down, and is the primary of {} slots", node["slots"]));
    }
    result["listed"] = end.listed.into();
    result["has_more"] = end.has_more.into();
    result["errors"] = errors.into();
    Ok(result)
}
