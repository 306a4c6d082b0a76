//! The in-sync replicas of a primary in a cluster: any of them may take over, so each of them needs
//! every acknowledged write. The cluster decides which ones these are.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The IDs of the replicas that must have each write. `None` unless the node is the primary of a
/// group: then no write can be acknowledged.
pub type CountedReplicas = Option<Arc<[u128]>>;

/// The in-sync replicas, shared by the cluster and the workers.
#[derive(Default)]
pub struct InSyncReplicas {
    replicas: Mutex<CountedReplicas>,
    /// Changes with `replicas`, so that workers need the lock only after a change.
    version: AtomicU64,
    depositions: AtomicU64,
    /// Members of the set that were refused a full copy.
    diverged: Mutex<BTreeSet<u128>>,
}

impl InSyncReplicas {
    /// Changes the set. Replies that a worker sends after its current turn wait for the new one.
    /// Returns whether the set has changed: then wake the workers, because they may have replies
    /// that need not wait any more.
    pub fn set(&self, replicas: Option<Vec<u128>>) -> bool {
        let mut current = self.lock();
        let has_changed = current.as_deref() != replicas.as_deref();
        if has_changed {
            self.depositions.fetch_add(u64::from(replicas.is_none()), Ordering::Relaxed);
            let stays = |it: &u128| replicas.as_ref().is_some_and(|all| all.contains(it));
            super::lock(&self.diverged).retain(stays);
            *current = replicas.map(Arc::from);
            self.version.fetch_add(1, Ordering::Release);
        }
        has_changed
    }

    /// Puts the waiting writes in doubt, as if the node had lost its role. Then wake the workers.
    pub fn depose(&self) {
        self.depositions.fetch_add(1, Ordering::Relaxed);
    }

    /// How often the node has, or may have, ceased to be the primary of a group. Cost: one load.
    pub fn depositions(&self) -> u64 {
        self.depositions.load(Ordering::Relaxed)
    }

    /// Whether the cluster has made this node the primary of a group.
    pub fn leads_group(&self) -> bool {
        self.lock().is_some()
    }

    /// Whether a replica whose records are not from this node's log may get a full copy. It must
    /// not be in the set, because it could be promoted while the copy is incomplete.
    pub fn admit_diverged(&self, replica: u128) -> bool {
        let replicas = self.lock();
        let is_member = replicas.as_ref().is_some_and(|replicas| replicas.contains(&replica));
        super::lock(&self.diverged).extend(is_member.then_some(replica));
        replicas.is_some() && !is_member
    }

    /// The members of the set that [`InSyncReplicas::admit_diverged`] has refused.
    pub fn diverged(&self) -> BTreeSet<u128> {
        super::lock(&self.diverged).clone()
    }

    fn lock(&self) -> MutexGuard<'_, CountedReplicas> {
        self.replicas.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A worker's copy of the set.
#[derive(Default)]
pub struct InSyncView {
    version: u64,
    replicas: CountedReplicas,
}

impl InSyncView {
    /// The current set. Cost: one load if it has not changed.
    pub fn get(&mut self, shared: &InSyncReplicas) -> Option<&[u128]> {
        let version = shared.version.load(Ordering::Acquire);
        if version != self.version {
            (self.version, self.replicas) = (version, shared.lock().clone());
        }
        self.replicas.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::{InSyncReplicas, InSyncView};

    #[test]
    fn workers_see_each_change() {
        let (shared, mut view) = (InSyncReplicas::default(), InSyncView::default());
        assert_eq!(view.get(&shared), None);
        assert!(!shared.admit_diverged(1), "nobody knows yet who is in sync");
        assert!(shared.set(Some(vec![1, 2])) && !shared.set(Some(vec![1, 2])));
        assert_eq!(view.get(&shared), Some(&[1, 2][..]));
        assert!(!shared.admit_diverged(1) && shared.admit_diverged(3));
        assert_eq!(shared.diverged(), [1].into());
        assert!(shared.set(None) && shared.diverged().is_empty());
        assert_eq!(view.get(&shared), None);
    }
}
