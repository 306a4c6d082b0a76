//! The verdict as a part of the result of `cluster status`.

use serde::{Deserialize, Serialize};

use super::{ClusterHealth, ClusterProblem, ClusterVerdict, FailureCost, FailureUnit};

/// A [`ClusterVerdict`] for operators and programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictStatus {
    /// The state in one word.
    pub health: ClusterHealth,
    /// One sentence on the keys that fail now.
    pub summary: String,
    /// The sentences on what one more failure would cost.
    pub risk: String,
    /// Slots whose reads or writes fail at any node.
    pub failing_slots: u16,
    /// Slots whose reads or writes fail for the clients of the node that has answered.
    pub failing_slots_here: u16,
    /// The worst that the failure of one more node, machine and zone would do.
    pub next_failures: Vec<FailureStatus>,
    /// The worst first.
    pub problems: Vec<ProblemStatus>,
    /// Names the machines whose nodes are all down, and sums up the problems that this causes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machines_down: Option<ProblemStatus>,
    /// Why the next node should not be restarted yet.
    pub restart_waits_for: Option<String>,
}

/// A [`ClusterProblem`], possibly of a kind that this version does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `ClusterProblem`")]
pub struct ProblemStatus {
    pub kind: String,
    pub health: ClusterHealth,
    pub text: String,
    pub advice: String,
}

/// A [`FailureCost`], possibly of a unit that this version does not know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `FailureCost`")]
pub struct FailureStatus {
    pub unit: String,
    pub name: String,
    pub lost_slots: u16,
    pub stops_failover: bool,
    pub failing_slots: u16,
}

impl VerdictStatus {
    /// Whether the failure of one node would lose records.
    pub fn is_lossy(&self) -> bool {
        let mut costs = self.next_failures.iter();
        costs.any(|cost| cost.unit == FailureUnit::Node.name() && cost.lost_slots > 0)
    }
}

impl From<&ClusterVerdict> for VerdictStatus {
    fn from(verdict: &ClusterVerdict) -> Self {
        let problem = |ClusterProblem { kind, health, text, advice }| ProblemStatus {
            kind: kind.to_owned(),
            health,
            text,
            advice,
        };
        let cost = |FailureCost { unit, name, lost_slots, stops_failover, failing_slots }| {
            let unit = unit.name().to_owned();
            FailureStatus { unit, name, lost_slots, stops_failover, failing_slots }
        };
        Self {
            health: verdict.health,
            summary: verdict.summary(),
            risk: verdict.risk(),
            failing_slots: verdict.failing_slots,
            failing_slots_here: verdict.failing_slots_here,
            next_failures: verdict.next_failures.iter().cloned().map(cost).collect(),
            problems: verdict.problems.iter().cloned().map(problem).collect(),
            machines_down: verdict.machines_down.clone().map(problem),
            restart_waits_for: verdict.restart_waits_for.clone(),
        }
    }
}

impl From<String> for ClusterHealth {
    /// A word of a newer version counts as degraded, so that it is not mistaken for health.
    fn from(word: String) -> Self {
        let mut all = [Self::Healthy, Self::Exposed, Self::Failing].into_iter();
        all.find(|health| health.name() == word).unwrap_or(Self::Degraded)
    }
}
