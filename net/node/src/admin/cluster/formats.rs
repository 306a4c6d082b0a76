//! Raises the format of a cluster, or names the nodes that hold it back.

use std::time::Duration;

use ringcache_cluster::status::ClusterStatus;
use ringcache_cluster::{FormatRange, FormatTooOld, NodeFormats, Topology};

use super::{ClusterContext, await_topology, show, snapshot};
use crate::admin::client::ClusterQuery;
use crate::admin::members::MemberDialler;
use crate::admin::{AdminError, ProgressSink};

const REPLY_TIME_MAX: Duration = Duration::from_secs(1);

/// Raises the format now, and waits for that.
pub fn upgrade(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
) -> Result<ClusterStatus, AdminError> {
    let (cluster, (topology, _)) = (context.cluster, snapshot(context.cluster)?);
    let (current, nodes) = (topology.format, cluster.call(|node, now| node.node_formats(now))?);
    if current < FormatRange::RELEASED.newest {
        let wanted = FormatTooOld { needed: current + 1, current, nodes, delay: Duration::ZERO };
        let wanted = explain(wanted, &topology, context.members);
        if !wanted.is_about_to_rise() {
            return Err(AdminError::new(wanted));
        }
        cluster.call(|node, _| node.report().order_rise(true))?;
        let has_risen = || Ok((cluster.call(|node, _| node.format())? > current).then_some(()));
        let outcome = await_topology(cluster, sink, has_risen);
        cluster.call(|node, _| node.report().order_rise(false))?;
        outcome?;
    }
    show(context)
}

/// Adds the formats of the nodes. Only voters receive heartbeats, so other nodes ask them.
pub(super) fn explain(
    refusal: FormatTooOld,
    topology: &Topology,
    members: &MemberDialler,
) -> FormatTooOld {
    let status_of = |address: &str| members.ask(address, &ClusterQuery, REPLY_TIME_MAX).ok();
    let nodes = refusal.nodes.clone().unwrap_or_else(|| ask_voters(topology, status_of));
    FormatTooOld { nodes: Some(nodes), ..refusal }
}

/// The formats that the first voter with a list reports. If there is none, all voters hold the
/// format back: they are down, or from before these lists.
fn ask_voters(
    topology: &Topology,
    status_of: impl Fn(&str) -> Option<ClusterStatus>,
) -> NodeFormats {
    let mut voters = NodeFormats::new();
    for voter in &topology.voters {
        let status = status_of(&voter.address);
        if let Some(list) = status.as_ref().and_then(|it| it.formed()?.node_formats.as_ref()) {
            return list.iter().map(|(node, format)| (node[..].into(), *format)).collect();
        }
        voters.insert(voter.address.clone(), status.map(|_| topology.format));
    }
    voters
}

#[cfg(test)]
mod tests {
    use ringcache_cluster::{ClusterId, Founder, NodeId, Settings, VoterId, first_topology};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_voter_with_a_list_is_preferred_to_old_and_silent_ones() {
        let founder = |number| Founder {
            node: NodeId(number),
            voter: VoterId(number),
            address: format!("v:{number}").into(),
            client_port: 0,
            is_witness: false,
        };
        let topology = first_topology(ClusterId(1), &[1, 2, 3].map(founder), Settings::default());
        let formats = |last: Value| {
            let status_of = |address: &str| match address {
                "v:1" => None,
                "v:2" => serde_json::from_value(json!({ "epoch": 1 })).ok(),
                _ => serde_json::from_value(last.clone()).ok(),
            };
            format!("{:?}", ask_voters(&topology, status_of))
        };
        let list = json!({ "node_formats": { "a:1": 2, "b:1": null } });
        assert_eq!(formats(list), r#"{"a:1": Some(2), "b:1": None}"#);
        assert_eq!(formats(json!({})), r#"{"v:1": None, "v:2": Some(2), "v:3": Some(2)}"#);
    }
}
