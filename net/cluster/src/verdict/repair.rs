//! How far a repair of the placement has come.

use super::{ClusterVerdict, Sight, list, placement};
use crate::format;
use crate::ids::Time;
use crate::node::ClusterNode;
use crate::plan::can_improve_any;
use crate::topology::Group;

/// The next step of `ringctl cluster repair`. The texts are for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairState {
    /// [`PlacementCommand::Repair`](crate::PlacementCommand::Repair) has to be requested.
    NeedsOrder,
    /// Replicas are being copied, which may take long.
    Copying(String),
    /// Something else keeps the repair from beginning or ending.
    Waiting(String),
    /// The groups are spread as well as the machines and zones allow.
    Done(String),
}

impl RepairState {
    /// The state as this node sees it.
    pub fn of(node: &ClusterNode, now: Time) -> Self {
        let verdict = ClusterVerdict::of(node, now);
        let problem = verdict.main_problem().map(|problem| problem.text.clone());
        let Some(topology) = node.topology().filter(|_| verdict.has_majority) else {
            return Self::Waiting(problem.unwrap_or_else(|| "there is no quorum".to_owned()));
        };
        // The refusal of the order names the nodes that hold the format back.
        if topology.format < format::WIDE {
            return Self::NeedsOrder;
        }
        let sight = Sight::new(node, topology, now);
        if let Some(names) = copying(&sight) {
            return Self::Copying(format!("replicas are in a full sync or catching up: {names}"));
        }
        let wanted = usize::from(topology.settings.replicas);
        let confined = placement::confined_unit(&sight, &verdict.next_failures);
        let can_improve = can_improve_any(topology, node.observations(), &topology.groups);
        let is_draining = |group: &Group| group.members().any(|it| topology.is_drained(it));
        if topology.settings.fields.orders_repair()
            || topology.groups.iter().any(|group| group.replicas.len() > wanted)
        {
            Self::Waiting(problem.unwrap_or_else(|| "groups exchange replicas".to_owned()))
        } else if let Some(problem) = problem.filter(|_| can_improve || confined.is_some()) {
            Self::Waiting(problem)
        } else if can_improve {
            Self::NeedsOrder
        } else if confined.is_some() && topology.groups.iter().any(is_draining) {
            Self::Copying("a node is being drained".to_owned())
        } else {
            Self::Done(match confined.map(|unit| unit.name()) {
                Some(unit) => format!(
                    "No exchange of replicas can spread the groups better: too many nodes share \
                     one {unit}."
                ),
                None if wanted == 0 => "There are no replicas to spread.".to_owned(),
                None => "The nodes of each group are spread as well as possible.".to_owned(),
            })
        }
    }
}

/// The replicas that run and reach their primary, but are not in sync yet.
fn copying(sight: &Sight<'_>) -> Option<String> {
    let groups = sight.topology.groups.iter().filter(|group| sight.is_working(group.primary));
    let replicas = groups.flat_map(|group| {
        let behind = group.replicas.difference(&group.in_sync).copied();
        behind.filter(|it| sight.is_working(*it) && !sight.misses(*it, group.primary))
    });
    Some(list(replicas.map(|replica| sight.address(replica)))).filter(|names| !names.is_empty())
}
