//! The rule that a cluster sets for the writes of a node, on its way to the workers.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::lock;

/// The cluster's `WriteRule`, with the IDs that links use for nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterRule {
    /// The replicas that must have each write, because any of them may take over. `None` unless the
    /// node is the primary of a group: then no write counts as replicated.
    pub replicas: Option<Arc<[u128]>>,
    /// Whether a reply waits for all of `replicas`, which may be none.
    pub waits: bool,
    /// Whether writes are refused, and those that wait are not acknowledged.
    pub refuses: bool,
    /// The longest time for which a reply waits, if the cluster limits it.
    pub wait_max: Option<Duration>,
}

/// The rule, shared by the cluster and the workers. It needs no watermarks: whichever in-sync
/// replica is promoted, it has confirmed every write of every shard.
pub struct ClusterControl {
    current: Mutex<RuleView>,
    /// That of `current`, so that workers need the lock only after a change.
    version: AtomicU64,
    /// Counted replicas that were refused a full copy.
    diverged: Mutex<BTreeSet<u128>>,
}

impl ClusterControl {
    pub(super) fn new(rule: ClusterRule) -> Self {
        let current = Mutex::new(RuleView { version: 1, rule, depositions: 0 });
        Self { current, version: AtomicU64::new(1), diverged: Mutex::default() }
    }

    /// A copy of the rule. Cost: a lock.
    pub fn rule(&self) -> ClusterRule {
        lock(&self.current).rule.clone()
    }

    /// Changes the rule. Replies that a worker sends after its current turn obey the new one.
    /// Returns whether it has changed: then wake the workers, because they may have replies that
    /// need not wait any more.
    pub fn set_rule(&self, rule: ClusterRule) -> bool {
        let mut current = lock(&self.current);
        let has_changed = current.rule != rule;
        if has_changed {
            let is_deposed = current.rule.replicas.is_some() && rule.replicas.is_none();
            current.depositions += u64::from(is_deposed);
            lock(&self.diverged).retain(|replica| rule.counts(*replica));
            current.rule = rule;
            self.announce(&mut current);
        }
        has_changed
    }

    /// Puts the waiting writes in doubt, as if the node had lost its role. Then wake the workers.
    pub fn depose(&self) {
        let mut current = lock(&self.current);
        current.depositions += 1;
        self.announce(&mut current);
    }

    fn announce(&self, current: &mut RuleView) {
        current.version += 1;
        self.version.store(current.version, Ordering::Release);
    }

    /// Whether a replica whose records are not from this node's log may get a full copy. It must
    /// not be counted, because it could be promoted while the copy is incomplete.
    pub fn admit_diverged(&self, replica: u128) -> bool {
        let current = lock(&self.current);
        let is_counted = current.rule.counts(replica);
        lock(&self.diverged).extend(is_counted.then_some(replica));
        current.rule.replicas.is_some() && !is_counted
    }

    /// The counted replicas that [`ClusterControl::admit_diverged`] has refused.
    pub fn diverged(&self) -> BTreeSet<u128> {
        lock(&self.diverged).clone()
    }
}

impl ClusterRule {
    pub(crate) fn counts(&self, replica: u128) -> bool {
        self.replicas.as_ref().is_some_and(|all| all.contains(&replica))
    }
}

/// A worker's copy of the rule. Outside a cluster, it keeps its default.
#[derive(Clone, Default)]
pub struct RuleView {
    version: u64,
    /// The rule as of the last [`RuleView::refresh`].
    pub rule: ClusterRule,
    /// How often the node had, or may have, ceased to be the primary of a group by then.
    pub depositions: u64,
}

impl RuleView {
    /// Copies the current rule. Cost: one load if it has not changed.
    #[inline]
    pub fn refresh(&mut self, shared: &ClusterControl) -> &Self {
        if shared.version.load(Ordering::Acquire) != self.version {
            self.clone_from(&lock(&shared.current));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::{ClusterControl, ClusterRule, RuleView};

    #[test]
    fn workers_see_each_change() {
        let (shared, mut view) = (ClusterControl::new(ClusterRule::default()), RuleView::default());
        assert_eq!(view.refresh(&shared).rule.replicas, None);
        assert!(!shared.admit_diverged(1), "nobody knows yet who is in sync");
        let rule = ClusterRule { replicas: Some([1, 2].into()), waits: true, ..Default::default() };
        assert!(shared.set_rule(rule.clone()) && !shared.set_rule(rule.clone()));
        assert_eq!(view.refresh(&shared).rule, rule);
        assert!(!shared.admit_diverged(1) && shared.admit_diverged(3));
        assert_eq!(shared.diverged(), [1].into());
        assert!(shared.set_rule(ClusterRule::default()) && shared.diverged().is_empty());
        view.refresh(&shared);
        assert_eq!((view.rule.replicas, view.depositions), (None, 1));
    }
}
