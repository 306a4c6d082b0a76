//! Tries from time to time whether a new connection to another node would succeed. Open ones
//! outlive their certificates and the rules of a firewall, but a failover needs new ones.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use ringcache_cluster::{LinkTrouble, NodeId};

use super::peers::Dial;
use super::{Cluster, ClusterStopped};

/// The time between two trials. The nodes take turns.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same while any has failed.
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// A node is tried this often in a row before its failures are logged and the next one is tried.
const ATTEMPTS: u32 = 3;

/// Runs until the node stops.
pub(super) fn run(cluster: &Cluster, dial: &Dial) -> Result<(), ClusterStopped> {
    let (mut failures, mut turn) = (BTreeMap::<NodeId, u32>::new(), 0);
    loop {
        thread::sleep(if failures.is_empty() { INTERVAL } else { INTERVAL_AFTER_FAILURE });
        let members = cluster.call(|node, _| node.answering_members())?;
        failures.retain(|node, _| members.iter().any(|(member, _)| member == node));
        let Some((id, address)) = members.get(turn % members.len().max(1)).cloned() else {
            continue;
        };
        let Err(error) = dial(&address) else {
            cluster.call(move |node, _| node.report_connected(id))?;
            failures.remove(&id);
            turn += 1;
            continue;
        };
        cluster.call(move |node, now| node.report_trouble(LinkTrouble::Connections, id, now))?;
        let count = failures.entry(id).or_default();
        *count = count.saturating_add(1);
        turn += usize::from(*count >= ATTEMPTS);
        if *count == ATTEMPTS {
            tracing::warn!(node = %address, "only the open connections to a node work: {error}");
        }
    }
}
