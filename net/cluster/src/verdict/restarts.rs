//! Describes nodes that restart with their records, and a cluster that was stopped.

use super::ClusterHealth::{Degraded, Failing};
use super::{ClusterProblem, Sight, list};
use crate::fields::StopMark;
use crate::ids::NodeId;
use crate::restart::SavedRecords;
use crate::topology::{Group, Member};

/// How far a member has come in a restart that keeps its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartStage {
    Suspended,
    Stopped,
    /// Its successor has claimed its place.
    Loading,
    Loaded,
}

impl RestartStage {
    pub fn of(sight: &Sight<'_>, node: NodeId) -> Option<Self> {
        let own = match sight.node.saved_records() {
            SavedRecords::Claimed { claim, is_loaded } if claim.node == node => Some(is_loaded),
            _ => None,
        };
        let heard = sight.claims.get(&node).copied();
        match (own.or(heard), sight.topology.node(node)?.fields.stop_mark()) {
            (Some(true), _) => Some(Self::Loaded),
            (Some(false), _) => Some(Self::Loading),
            (None, StopMark::Stopped) => Some(Self::Stopped),
            (None, StopMark::Suspended) => Some(Self::Suspended),
            (None, StopMark::None) => None,
        }
    }

    /// Whether another process has the member's records.
    pub fn has_returned(sight: &Sight<'_>, node: NodeId) -> bool {
        matches!(Self::of(sight, node), Some(Self::Loading | Self::Loaded))
    }

    /// The word for JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Suspended => "suspended",
            Self::Stopped => "stopped",
            Self::Loading => "loading",
            Self::Loaded => "loaded",
        }
    }
}

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    [stopped(sight), own_records(sight)].into_iter().flatten().collect()
}

fn stopped(sight: &Sight<'_>) -> Option<ClusterProblem> {
    if !sight.topology.is_stopped() {
        return None;
    }
    let is_waiting = |it: &&Member| RestartStage::of(sight, it.id) == Some(RestartStage::Stopped);
    let has_role = |it: &&Member| it.is_up || sight.topology.group_of(it.id).is_some();
    let waiting = sight.topology.nodes.iter().filter(is_waiting).filter(has_role);
    let (state, advice) = match list(waiting.map(|member| &member.address)) {
        names if names.is_empty() => {
            ("its nodes are returning".to_owned(), "run `ringctl cluster wait`".to_owned())
        }
        names => (
            format!("these nodes have not restarted: {names}"),
            format!("start them again when they have exited. {}", patience(sight)),
        ),
    };
    let text = format!("the cluster was stopped with `ringctl cluster stop`, and {state}");
    Some(ClusterProblem::new(Failing, "cluster_stopped", text, advice))
}

fn patience(sight: &Sight<'_>) -> String {
    let seconds = sight.topology.settings.fields.restart_wait().as_secs();
    format!(
        "Once it has a quorum, the cluster waits for {seconds} s and then discards the saved \
         records; `ringctl cluster set restart-wait 0` ends the wait"
    )
}

fn own_records(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let text = match sight.node.saved_records() {
        SavedRecords::None | SavedRecords::Kept => return None,
        SavedRecords::Claimed { is_loaded: false, .. } => "this node is loading its saved records",
        SavedRecords::Claimed { .. } => {
            "this node has loaded its saved records, and waits for a quorum and for its group"
        }
        SavedRecords::Dropping => "this node is dropping its saved records, which are outdated",
    };
    let advice = "start all other nodes, and run `ringctl cluster wait`";
    Some(ClusterProblem::new(Degraded, "restarting", text, advice))
}

/// The cause and the advice for a group whose primary is expected back with its records.
pub(super) fn outage(sight: &Sight<'_>, group: &Group) -> Option<(String, String)> {
    let has_successor = group.in_sync.iter().any(|replica| sight.is_working(*replica));
    let wait = || "run `ringctl cluster wait`".to_owned();
    let start = || format!("start it again with the same -e. {}", patience(sight));
    let stage = RestartStage::of(sight, group.primary);
    if matches!(stage, None | Some(RestartStage::Suspended))
        && !has_successor
        && !sight.is_working(group.primary)
        && let Some(waiting) = returned_replica(sight, group)
    {
        return Some(waiting);
    }
    let (state, advice) = match stage? {
        RestartStage::Stopped => ("was stopped", start()),
        _ if has_successor || sight.is_working(group.primary) => return None,
        RestartStage::Suspended if sight.topology.node(group.primary)?.fields.is_emptied() => {
            return None;
        }
        RestartStage::Suspended => ("is suspended", start()),
        RestartStage::Loading => ("is loading its saved records", wait()),
        RestartStage::Loaded => ("is about to serve its saved records", wait()),
    };
    Some((format!("its primary {} {state}", sight.address(group.primary)), advice))
}

/// The same for a group without its primary whose replica has returned with its records.
fn returned_replica(sight: &Sight<'_>, group: &Group) -> Option<(String, String)> {
    let returned = group.replicas.iter().filter(|it| RestartStage::has_returned(sight, **it));
    let replica = *returned.max_by_key(|it| group.in_sync.contains(it))?;
    let advice = match sight.topology.settings.is_semi_sync && group.in_sync.contains(&replica) {
        true => "wait: if there is a quorum, the replica takes over when it has loaded its records"
            .to_owned(),
        false => format!(
            "start the primary, because the replica's records may be stale. {}",
            patience(sight)
        ),
    };
    let [primary, replica] = [group.primary, replica].map(|node| sight.address(node));
    let cause =
        format!("its primary {primary} is down. Its replica {replica} waits with saved records");
    Some((cause, advice))
}

/// The advice for a group that keeps the place of a replica which has saved its records.
pub(super) fn awaited_replica(sight: &Sight<'_>, group: &Group) -> Option<String> {
    let mut down = group.replicas.iter().filter(|it| !sight.is_working(**it));
    let replica = *down.find(|it| RestartStage::of(sight, **it).is_some())?;
    let seconds = sight.topology.settings.fields.restart_wait().as_secs();
    let name = sight.address(replica);
    Some(match RestartStage::has_returned(sight, replica) {
        true => format!("wait until {name} has loaded its records: `ringctl cluster wait`"),
        false => format!(
            "start {name} again, which has saved its records. A spare replaces it {seconds} s \
             after its stop, or after `ringctl cluster drain {name}`"
        ),
    })
}
