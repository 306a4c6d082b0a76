//! Problems that only real traffic shows.

use std::collections::BTreeSet;

use super::ClusterHealth::{Degraded, Failing};
use super::{ClusterProblem, Sight, list};
use crate::ids::NodeId;
use crate::troubles::LinkTrouble;

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    // Commands to a former primary have gone elsewhere since.
    let has_slots = |node: NodeId| {
        let group = sight.topology.led_by(node);
        group.is_some_and(|group| sight.topology.slots.count(Some(group.id)) > 0)
    };
    let commands = links(sight, LinkTrouble::Commands, has_slots).map(|links| {
        let text =
            format!("forwarded commands fail or are late although heartbeats arrive: {links}");
        let advice = "read the logs of both nodes, and check their load, their certificates, and \
                      the firewall, the bandwidth and the MTU between them";
        ClusterProblem::new(Failing, "commands_fail", text, advice)
    });
    let connections = links(sight, LinkTrouble::Connections, |_| true).map(|links| {
        let text = format!("new connections fail, so the next failover may too: {links}");
        let advice = "restart no node yet. The log of the node before the arrow has the cause, \
                      such as an expired certificate or a firewall";
        ClusterProblem::new(Degraded, "connections_fail", text, advice)
    });
    let alive = sight.topology.nodes.iter().filter(|node| sight.is_alive(node.id));
    let reported = alive.flat_map(|from| sight.troubled(LinkTrouble::Proxies, from.id));
    let failed: BTreeSet<_> =
        reported.filter(|it| has_slots(*it)).filter_map(|it| sight.topology.position(it)).collect();
    let proxies = (!failed.is_empty()).then(|| {
        let names = list(failed.iter().map(|at| sight.topology.nodes[*at].address.to_string()));
        let text = format!("the commands of a proxy fail or are late at {names}");
        let advice = "`ringctl status` and the log of each proxy show which one it is, and why";
        ClusterProblem::new(Degraded, "proxy_commands_fail", text, advice)
    });
    commands.into_iter().chain(connections).chain(proxies).collect()
}

/// The pairs of nodes with this trouble, if there are any.
fn links(sight: &Sight<'_>, trouble: LinkTrouble, to: impl Fn(NodeId) -> bool) -> Option<String> {
    let alive = sight.topology.nodes.iter().filter(|node| sight.is_alive(node.id));
    let troubled = alive.flat_map(|from| {
        let others = sight.troubled(trouble, from.id).into_iter().filter(|other| to(*other));
        let positions: BTreeSet<_> = others.filter_map(|it| sight.topology.position(it)).collect();
        positions.into_iter().map(move |at| (from, &sight.topology.nodes[at]))
    });
    let names = list(troubled.map(|(from, to)| format!("{} -> {}", from.address, to.address)));
    (!names.is_empty()).then_some(names)
}
