//! Logs when the cluster becomes degraded or failing, when it recovers, and what awaits an
//! operator.

use std::time::Duration;

use ringcache_cluster::verdict::{ClusterHealth, ClusterVerdict};
use ringcache_cluster::{ClusterNode, Time};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A state is logged when it has lasted for this time. An ordinary failover is shorter.
const LASTING: Duration = Duration::from_secs(2);
/// Shortest time between two lines, unless the health has become worse.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The health, and the kind of the main problem. `None`: all nodes do their work.
type Trouble = Option<(ClusterHealth, &'static str)>;

/// Decides which verdicts are worth a line in the log.
#[derive(Default)]
pub(super) struct HealthLog {
    next_check: Time,
    logged: Trouble,
    /// Since when the verdict has differed from the logged one.
    differs_since: Option<Time>,
    next_line: Time,
    /// The notes for operators that still hold.
    notes: Vec<String>,
}

impl HealthLog {
    /// Call this in each tick. A node without a cluster logs its reason elsewhere.
    pub fn watch(&mut self, node: &ClusterNode, now: Time) {
        if now < self.next_check || node.topology().is_none() {
            return;
        }
        let verdict = ClusterVerdict::of(node, now);
        let notes = verdict.problems.iter().filter(|it| it.awaits_operator());
        for note in notes.clone().filter(|note| !self.notes.contains(&note.advice)) {
            tracing::warn!(event = note.kind, "{}. Advice: {}.", note.text, note.advice);
        }
        self.notes = notes.map(|note| note.advice.clone()).collect();
        let problem = verdict.main_problem();
        // The cost of a verdict grows with the cluster, and every node pays it.
        self.next_check = now + CHECK_INTERVAL * (verdict.nodes.len() as u32 / 100 + 1);
        if !self.is_due(problem.map(|problem| (verdict.health, problem.kind)), now) {
            return;
        }
        let (health, summary) = (verdict.health.name(), verdict.summary());
        let event = "health_changed";
        match problem.map(|problem| problem.sentences()) {
            Some(problem) => {
                tracing::warn!(event, health, "the cluster is {health}. {summary} {problem}")
            }
            // At the same level, or the log would show only the beginning.
            None => tracing::warn!(
                event,
                health,
                "the cluster has recovered, and is {health}. {summary}"
            ),
        }
    }

    fn is_due(&mut self, trouble: Trouble, now: Time) -> bool {
        if trouble == self.logged {
            self.differs_since = None;
            return false;
        }
        let health = |trouble: Trouble| trouble.map(|(health, _)| health);
        let is_due = now >= *self.differs_since.get_or_insert(now) + LASTING
            && (now >= self.next_line || health(trouble) > health(self.logged));
        if is_due {
            (self.logged, self.differs_since, self.next_line) =
                (trouble, None, now + LINE_INTERVAL);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_changes_are_logged_and_not_too_often() {
        let (mut log, mut lines) = (HealthLog::default(), vec![]);
        for (second, state) in (0..).zip("..FF..DDDFFF............".chars()) {
            let trouble = match state {
                'D' => Some((ClusterHealth::Degraded, "replica_missing")),
                'F' => Some((ClusterHealth::Failing, "no_majority")),
                _ => None,
            };
            lines.extend(log.is_due(trouble, Time::from_secs(second)).then_some((second, state)));
        }
        assert_eq!(lines, [(8, 'D'), (11, 'F'), (21, '.')]);
    }
}
