//! Slots in which no lock can be acquired.

use super::ClusterHealth::Degraded;
use super::{ClusterProblem, Sight, list, share_of_keys};
use crate::locks::quiet;
use crate::topology::Group;

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let topology = sight.topology;
    let mut problems = vec![];
    if let Some((slots, left)) = sight.node.quiet_slots(sight.now) {
        let share = share_of_keys(slots.iter().map(|range| range.count).sum());
        let (seconds, spared) = (left.as_secs() + 1, quiet::wholly_spared(topology));
        let text = match spared.is_empty() {
            true => format!(
                "locks are refused for {share} for about {seconds} s, because an earlier lock may \
                 have been lost or a setting has changed"
            ),
            false => format!(
                "locks with a new prefix are refused for about {seconds} s; those with {} work",
                list(spared)
            ),
        };
        let advice = "none is needed: this ends when all earlier locks have expired";
        problems.push(ClusterProblem::new(Degraded, "quiet_locks", text, advice));
    }
    // In `stop` mode, all commands fail for the same reason.
    let is_unconfirmed = |group: &&Group| {
        topology.settings.fields.has_locks()
            && !sight.needs_lease()
            && sight.is_working(group.primary)
            && topology.slots.count(Some(group.id)) > 0
            && (sight.condition(group.primary).lacks_majority || sight.node.lacks_store(sight.now))
    };
    let primaries = topology.groups.iter().filter(is_unconfirmed);
    let names = list(primaries.filter_map(|it| topology.node(it.primary)).map(|it| &it.address));
    if !names.is_empty() {
        let text = format!(
            "lock commands fail at {names}, because no quorum confirms that they are still \
             primaries"
        );
        let advice = "repair the network, or start the missing voters or etcd";
        problems.push(ClusterProblem::new(Degraded, "locks_fail", text, advice));
    }
    problems
}
