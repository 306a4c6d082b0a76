//! Problems with moves of slots.

use super::ClusterHealth::Degraded;
use super::{ClusterProblem, Sight};
use crate::difference::MoveDifference;
use crate::ids::NodeId;
use crate::plan::forecast;
use crate::topology::{Topology, Transfer};

/// The copies that have differed from their sources, as long as their moves are still planned.
pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let (topology, mut differences) = (sight.topology, sight.node.move_differences());
    if !differences.is_empty() {
        let planned = forecast(topology, sight.node.observations());
        let group = |primary| topology.led_by(primary).map(|group| group.id);
        differences.retain(|(to, difference)| {
            planned.iter().any(|transfer| {
                matches!(*transfer, Transfer::Slots { source, target, .. }
                    if source == group(difference.source) && Some(target) == group(*to))
            })
        });
    }
    let problem = |(target, it): &(_, _)| ClusterProblem::of_difference(topology, *target, it);
    differences.iter().map(problem).collect()
}

impl ClusterProblem {
    /// Describes a move to `target` that was cancelled because its copy differed.
    pub fn of_difference(topology: &Topology, target: NodeId, difference: &MoveDifference) -> Self {
        let MoveDifference { source, slots, records, failures, .. } = *difference;
        let [from, to] =
            [source, target].map(|id| topology.node(id).map_or("a former node", |it| &it.address));
        if difference.lacks_room {
            let text = format!(
                "the move of slots {slots} from {from} to {to} was cancelled, because {to} has no \
                 room: it has evicted or refused {records} records"
            );
            return Self::new(Degraded, "move_lacks_room", text, difference.advice());
        }
        let text = format!(
            "the move of slots {slots} from {from} to {to} was cancelled, because the copy \
             differed in at least {records} of its records (try {failures} of {})",
            MoveDifference::FAILURES_MAX
        );
        Self::new(Degraded, "move_differs", text, difference.advice())
    }
}
