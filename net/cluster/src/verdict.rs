//! The health of a cluster as one node sees it: which keys fail now, what one more failure would
//! cost, and what helps. `ringctl`, `/readyz`, the metrics and the page all show this verdict.

mod control;
mod followers;
mod hops;
mod keys;
mod local;
mod locks;
mod machines;
mod moves;
mod nodes;
mod pending;
mod placement;
mod repair;
mod restarts;
mod result;
mod risk;
mod sight;
mod staleness;
mod traffic;

use serde::{Deserialize, Serialize};

pub(crate) use control::refusal;
pub(crate) use hops::{awaits_turn, forwarded_share};
pub use local::LocalVerdict;
pub use repair::RepairState;
pub(crate) use restarts::RestartStage;
pub use result::{FailureStatus, ProblemStatus, VerdictStatus};
pub use risk::{FailureCost, FailureUnit};
pub(crate) use sight::Sight;

use crate::ids::{GroupId, NodeId, Time};
use crate::node::ClusterNode;
use crate::plan::future_transfers;
use crate::survey::SurveyScope;
use crate::topology::limits::SLOTS;
use crate::topology::{Group, Member, Topology, Transfer};

/// The state of a cluster in one word, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", from = "String")]
pub enum ClusterHealth {
    /// Everything is as configured.
    Healthy,
    /// All nodes do their work, but where they run, the loss of one machine or zone defeats the
    /// replicas.
    Exposed,
    /// All keys are served, but a replica, a voter or a link is missing, a move has failed its
    /// validation, or some locks cannot be acquired.
    Degraded,
    /// Commands for some keys fail.
    Failing,
}

/// One reason why a cluster is not healthy, or a remark on a healthy one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterProblem {
    /// A word for programs, such as `broken_link`.
    pub kind: &'static str,
    /// The best health that a cluster with this problem can have.
    pub health: ClusterHealth,
    /// What is wrong. It names nodes by their addresses.
    pub text: String,
    /// What an operator can do.
    pub advice: String,
}

/// Whether a member does its work. Without a majority, the topology does not tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeVerdict {
    /// The process.
    pub id: NodeId,
    /// Whether it answers and executes commands.
    pub is_working: bool,
    /// Whether its workers are blocked.
    pub is_blocked: bool,
}

/// Whether a group does its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupVerdict {
    /// The group.
    pub id: GroupId,
    /// Whether its primary executes reads and writes.
    pub is_serving: bool,
    /// The replicas that could take over.
    pub in_sync: usize,
    /// Whether its primary or one of its replicas is missing.
    pub is_degraded: bool,
}

/// The judgement of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterVerdict {
    /// The state in one word.
    pub health: ClusterHealth,
    /// Slots whose reads or writes fail at any node.
    pub failing_slots: u16,
    /// Slots whose reads or writes fail for the clients of this node.
    pub failing_slots_here: u16,
    /// Slots whose reads or writes fail at all nodes.
    pub unserved_slots: u16,
    /// Whether the topology can change, so that a replica can take over.
    pub has_majority: bool,
    /// The worst that the failure of one more node, machine and zone would do. Without zones, there
    /// is no entry for them.
    pub next_failures: Vec<FailureCost>,
    /// The worst first. A missing majority precedes all, because nothing heals without it.
    pub problems: Vec<ClusterProblem>,
    /// Names the machines whose nodes are all down, and sums up the problems that this causes.
    pub machines_down: Option<ClusterProblem>,
    /// Why the next node should not be restarted yet. A node that has just been killed may go
    /// unnoticed for [`NOTICE_TIME`].
    pub restart_waits_for: Option<String>,
    /// All members, in the order of the topology.
    pub nodes: Vec<NodeVerdict>,
    /// All groups, in the order of the topology.
    pub groups: Vec<GroupVerdict>,
}

/// Every node learns of a failure within this time.
pub const NOTICE_TIME: std::time::Duration = std::time::Duration::from_millis(1500);

impl ClusterHealth {
    /// The word for JSON and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Exposed => "exposed",
            Self::Degraded => "degraded",
            Self::Failing => "failing",
        }
    }
}

impl ClusterProblem {
    fn new(
        health: ClusterHealth,
        kind: &'static str,
        text: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self { kind, health, text: text.into(), advice: advice.into() }
    }

    /// The kinds of problems that one of the kind `node_down` explains.
    pub const EFFECTS_OF_NODE_DOWN: [&str; 2] = ["voter_missing", "replica_missing"];

    /// Whether [`ClusterVerdict::machines_down`] sums up the problems of this kind.
    pub fn is_effect_of_machine(kind: &str) -> bool {
        kind == "node_down" || Self::EFFECTS_OF_NODE_DOWN.contains(&kind)
    }

    /// Whether this is a note on something that an operator has to decide.
    pub fn awaits_operator(&self) -> bool {
        ["flag_differs", "format_will_rise"].contains(&self.kind)
    }

    /// The text and the advice as two sentences.
    pub fn sentences(&self) -> String {
        let mut sentences = format!("{}. Advice: {}.", self.text, self.advice);
        // The name of etcd has no capital.
        if let Some(first) = sentences.get_mut(..1).filter(|_| !self.text.starts_with("etcd")) {
            first.make_ascii_uppercase();
        }
        sentences
    }
}

impl NodeVerdict {
    fn of(sight: &Sight<'_>, node: &Member) -> Self {
        let id = node.id;
        Self { id, is_working: sight.is_working(id), is_blocked: sight.is_blocked(id) }
    }
}

impl GroupVerdict {
    fn of(sight: &Sight<'_>, group: &Group) -> Self {
        let in_sync = group.in_sync.iter().filter(|replica| sight.is_working(**replica)).count();
        let is_short = in_sync < usize::from(sight.topology.settings.replicas);
        let is_degraded = is_short || !sight.is_working(group.primary);
        Self { id: group.id, is_serving: keys::is_serving(sight, group), in_sync, is_degraded }
    }
}

impl ClusterVerdict {
    /// Judges the cluster of a node.
    pub fn of(node: &ClusterNode, now: Time) -> Self {
        let Some(topology) = node.topology() else { return Self::without_cluster(node, now) };
        let sight = Sight::new(node, topology, now);
        let failing = keys::failing(&sight);
        let next_failures = risk::worst_failures(&sight);
        let mut problems = restarts::problems(&sight);
        problems.extend(control::problems(&sight));
        problems.extend(nodes::problems(&sight));
        problems.extend(traffic::problems(&sight));
        problems.extend(followers::problems(&sight));
        problems.extend(moves::problems(&sight));
        problems.extend(locks::problems(&sight));
        problems.extend(placement::problems(&sight, &next_failures));
        problems.extend(hops::problems(&sight));
        problems.extend(staleness::problems(&sight));
        problems.extend(pending::problems(&sight));
        // A partial view is the effect of another problem, if there is one.
        problems.sort_by_key(|it| {
            std::cmp::Reverse((control::stops_changes(it), it.health, it.kind != "partial_view"))
        });
        let worst = problems.iter().map(|it| it.health).max().unwrap_or(ClusterHealth::Healthy);
        let health = if failing.anywhere > 0 { ClusterHealth::Failing } else { worst };
        let machines_down = machines::problem(&sight, &problems);
        let restart_waits_for = main_problem(&problems)
            .map(|problem| match &machines_down {
                Some(machines) if ClusterProblem::is_effect_of_machine(problem.kind) => {
                    machines.text.clone()
                }
                Some(machines) => format!("{}; {}", machines.text, problem.text),
                None => problem.text.clone(),
            })
            .or_else(|| unfinished_work(node, topology, now).map(str::to_owned))
            .or_else(|| hops::is_node_skipped(&sight).then(|| hops::SKIPPING.to_owned()));
        Self {
            health,
            failing_slots: failing.anywhere,
            failing_slots_here: failing.here,
            unserved_slots: failing.everywhere,
            has_majority: sight.has_majority(),
            next_failures,
            problems,
            machines_down,
            restart_waits_for,
            nodes: topology.nodes.iter().map(|node| NodeVerdict::of(&sight, node)).collect(),
            groups: topology.groups.iter().map(|group| GroupVerdict::of(&sight, group)).collect(),
        }
    }

    fn without_cluster(node: &ClusterNode, now: Time) -> Self {
        let reason = node.wait_reason(now).map_or("it is being formed".into(), |it| it.to_string());
        let text = format!("this node has no cluster yet: {reason}");
        let advice = "start all nodes with the same --cluster and secret, and read this node's log";
        Self {
            health: ClusterHealth::Failing,
            failing_slots: SLOTS,
            failing_slots_here: SLOTS,
            unserved_slots: SLOTS,
            has_majority: false,
            next_failures: vec![],
            problems: vec![ClusterProblem::new(
                ClusterHealth::Failing,
                "not_formed",
                &text,
                advice,
            )],
            machines_down: None,
            restart_waits_for: Some(text),
            nodes: vec![],
            groups: vec![],
        }
    }

    /// The first problem, unless all nodes do their work.
    pub fn main_problem(&self) -> Option<&ClusterProblem> {
        main_problem(&self.problems)
    }

    /// The problems for people: a dead node and its effects are one, in the place of the first.
    pub fn grouped_problems(&self) -> Vec<ClusterProblem> {
        let mut problems = self.problems.clone();
        if let Some(machines) = &self.machines_down {
            problems.retain(|problem| !ClusterProblem::is_effect_of_machine(problem.kind));
            problems.insert(0, machines.clone());
            return problems;
        }
        let Some(down) = self.problems.iter().find(|it| it.kind == "node_down") else {
            return problems;
        };
        let is_effect =
            |it: &ClusterProblem| ClusterProblem::EFFECTS_OF_NODE_DOWN.contains(&it.kind);
        let mut group = down.clone();
        for effect in self.problems.iter().filter(|it| is_effect(it)) {
            group.text += &format!(". Also: {}", effect.text);
            (group.health, group.advice) = (group.health.max(effect.health), effect.advice.clone());
        }
        let is_part = |it: &ClusterProblem| it == down || is_effect(it);
        let place = problems.iter().take_while(|it| !is_part(it)).count();
        problems.retain(|it| !is_part(it));
        problems.insert(place, group);
        problems
    }

    /// One sentence on the keys that fail now.
    pub fn summary(&self) -> String {
        match (self.failing_slots, self.failing_slots_here) {
            (0, _) => "All keys are served.".to_owned(),
            (all, here) if all == here => format!("Commands for {} fail.", share_of_keys(all)),
            (all, 0) => format!("Commands for {} fail at other nodes.", share_of_keys(all)),
            (all, here) => format!(
                "Commands for {} fail at some nodes, and for {} at this one.",
                share_of_keys(all),
                share_of_keys(here)
            ),
        }
    }

    /// The sentences on what one more failure would cost.
    pub fn risk(&self) -> String {
        // The costs assume that the remaining nodes reach each other.
        let kinds = ["broken_link", "commands_fail", "connections_fail"];
        let has_broken_link = self.problems.iter().any(|problem| kinds.contains(&problem.kind));
        let may_reassure = !has_broken_link && self.failing_slots < SLOTS;
        let costs = self.next_failures.iter().filter(|cost| may_reassure || !cost.is_harmless());
        risk::describe(&costs.cloned().collect::<Vec<_>>(), self.failing_slots > 0)
    }
}

fn main_problem(problems: &[ClusterProblem]) -> Option<&ClusterProblem> {
    problems.first().filter(|problem| problem.health >= ClusterHealth::Degraded)
}

/// Changes in progress that a restart would interrupt or make lossy.
fn unfinished_work(node: &ClusterNode, topology: &Topology, now: Time) -> Option<&'static str> {
    let wanted = usize::from(topology.settings.replicas);
    let will_move = || future_transfers(topology, node.observations()).next().is_some();
    let is_role = |transfer: &Transfer| matches!(transfer, Transfer::Role { .. });
    if topology.handovers.iter().any(|handover| is_role(&handover.transfer)) {
        Some("a primary is handing over its role")
    } else if topology.groups.iter().any(|group| group.replicas.len() > wanted) {
        Some("a group is replacing a replica")
    } else if !node.has_surveyed(SurveyScope::All, now) {
        Some("no voter has sent this node the state of all nodes yet")
    } else if topology.settings.fields.slot_rule().is_some() && will_move() {
        Some("slots or roles have yet to move to the listed nodes")
    } else if wanted == 0 && will_move() {
        Some("slots have yet to move, and there are no replicas")
    } else {
        None
    }
}

/// For example "33 % of the keys". Only all of them are 100 %, and only none is 0 %.
fn share_of_keys(slots: u16) -> String {
    match (200 * u32::from(slots) / u32::from(SLOTS)).div_ceil(2) {
        _ if slots >= SLOTS => "all keys".to_owned(),
        0 => "less than 1 % of the keys".to_owned(),
        percent => format!("{} % of the keys", percent.min(99)),
    }
}

/// A few names, and the number of the others.
fn list<T: AsRef<str>>(names: impl IntoIterator<Item = T>) -> String {
    const SHOWN: usize = crate::limits::VOTERS_MAX;
    let names: Vec<T> = names.into_iter().collect();
    let shown: Vec<&str> = names.iter().take(SHOWN).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(SHOWN) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
