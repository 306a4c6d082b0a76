//! Problems that primaries report about their replicas, and about the targets of their moves.

use super::ClusterHealth::{Degraded, Healthy};
use super::{ClusterProblem, Sight, list};
use crate::fields::FollowerReport;

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let (mut cold, mut slow) = (Vec::new(), Vec::new());
    for group in sight.topology.groups.iter().filter(|group| sight.is_alive(group.primary)) {
        let reports = sight.node.followers_of(group.primary).into_iter();
        for (node, report) in reports.filter(|(node, _)| sight.is_alive(*node)) {
            let [from, to] = [group.primary, node].map(|node| sight.address(node));
            match report {
                FollowerReport::Cold(percent) => {
                    cold.push(format!("{to} would keep about {percent} % of the hits"))
                }
                FollowerReport::EvictsAlone => cold
                    .push(format!("{to} runs 0.4.0 or older, and may lack the most read records")),
                FollowerReport::Slow { writes, link } => {
                    let [writes, link] = [writes, link].map(|bytes| bytes as f64 / 1e6);
                    slow.push(format!(
                        "{from} gets {writes:.1} MB/s, and sends {link:.1} MB/s to {to}"
                    ));
                }
            }
        }
    }
    let mut problems = Vec::new();
    if !slow.is_empty() {
        let text = format!(
            "writes arrive too fast for a full sync or move to finish: {}",
            list(slow.into_iter())
        );
        let advice = "write less for a while, or give these nodes more bandwidth";
        problems.push(ClusterProblem::new(Degraded, "slow_link", text, advice));
    }
    // The restart of such a replica is the remedy, so nothing may wait for this to end.
    if !cold.is_empty() {
        let text = format!("a failover would lose hits: {}", list(cold.into_iter()));
        let advice = "give these replicas the same release, -m and flash size as their primaries";
        problems.push(ClusterProblem::new(Healthy, "cold_replica", text, advice));
    }
    problems
}
