//! The sessions that wait for the locks of one shard. A wait never grants a lock: its session is
//! only told to try again, so no lock can expire before its owner has heard of it.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use ringcache_engine::{KeyHash, Seconds};
use ringcache_protocol::fetch::FetchRequest;

use crate::limits::{LOCK_HEAD_START, LOCK_WAIT_TIME};

/// A request of a session, and the worker to return it to.
pub type LockWaiter = (u16, Box<FetchRequest>);

/// The waits for each lock, oldest first.
#[derive(Default)]
pub struct LockWaiters {
    /// Each wait has its deadline.
    queues: HashMap<KeyHash, VecDeque<(Duration, LockWaiter)>>,
    /// The deadlines in ascending order. Those of ended waits are removed when they come first.
    deadlines: VecDeque<(Duration, KeyHash)>,
    /// Locks that may be free.
    unchecked: Vec<KeyHash>,
    /// When to check a lock again, in ascending order: a woken client may be gone.
    head_starts: VecDeque<(Duration, KeyHash)>,
    /// Locks expire at whole seconds. This is the last one in which all were checked.
    checked_in: Seconds,
}

impl LockWaiters {
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub fn has_work(&self) -> bool {
        !self.unchecked.is_empty()
    }

    pub fn add(&mut self, waiter: LockWaiter, at: Duration) {
        let (hash, deadline) = (waiter.1.hash, at + LOCK_WAIT_TIME);
        self.queues.entry(hash).or_default().push_back((deadline, waiter));
        self.deadlines.push_back((deadline, hash));
        self.unchecked.push(hash);
    }

    /// Notes that a lock may be free.
    pub fn check(&mut self, hash: KeyHash) {
        self.unchecked.extend(Some(hash).filter(|hash| self.queues.contains_key(hash)));
    }

    /// Notes that any lock may be free.
    pub fn check_all(&mut self) {
        self.unchecked.clear();
        self.unchecked.extend(self.queues.keys());
    }

    /// Ends a wait that has timed out, or the oldest wait for a lock that has become free. The
    /// others would only lose against that one.
    pub fn next_woken(
        &mut self,
        second: Seconds,
        at: Duration,
        is_free: impl Fn(&FetchRequest) -> bool,
    ) -> Option<LockWaiter> {
        if std::mem::replace(&mut self.checked_in, second) != second {
            self.check_all();
        }
        while let Some(&(_, hash)) = self.head_starts.front().filter(|(end, _)| *end <= at) {
            self.head_starts.pop_front();
            self.check(hash);
        }
        while let Some(hash) = self.unchecked.pop() {
            if self.oldest(hash).is_some_and(|(_, (_, request))| is_free(request)) {
                self.head_starts.push_back((at.saturating_add(LOCK_HEAD_START), hash));
                return self.remove_oldest(hash);
            }
        }
        while let Some(&(deadline, hash)) = self.deadlines.front() {
            if self.oldest(hash).is_some_and(|(own, _)| *own <= deadline) {
                return if deadline <= at { self.remove_oldest(hash) } else { None };
            }
            self.deadlines.pop_front();
        }
        None
    }

    pub fn next_timeout(&self, at: Duration) -> Option<Duration> {
        let firsts = self.deadlines.front().into_iter().chain(self.head_starts.front());
        firsts.map(|(time, _)| time.saturating_sub(at)).min()
    }

    fn oldest(&self, hash: KeyHash) -> Option<&(Duration, LockWaiter)> {
        self.queues.get(&hash)?.front()
    }

    fn remove_oldest(&mut self, hash: KeyHash) -> Option<LockWaiter> {
        let queue = self.queues.get_mut(&hash)?;
        let (_, waiter) = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&hash);
        }
        if self.queues.is_empty() {
            self.deadlines.clear();
            self.unchecked.clear();
            self.head_starts.clear();
        }
        Some(waiter)
    }
}

#[cfg(test)]
mod tests {
    use ringcache_protocol::node_control::SessionId;

    use super::*;

    fn add(waiters: &mut LockWaiters, number: u32, key: &str, millis: u64) {
        let (key, hash) = (key.as_bytes(), KeyHash::of(key.as_bytes()));
        let request = FetchRequest::new(SessionId(0), number, hash, key, None);
        waiters.add((0, request), Duration::from_millis(millis));
    }

    fn woken(waiters: &mut LockWaiters, second: u32, millis: u64, free: &str) -> Vec<u32> {
        let is_free = |request: &FetchRequest| *request.key == *free.as_bytes();
        let at = Duration::from_millis(millis);
        let next = || waiters.next_woken(Seconds(second), at, is_free);
        std::iter::from_fn(next).map(|(_, request)| request.number).collect()
    }

    #[test]
    fn a_release_or_an_expiry_wakes_the_oldest_waiter_and_time_ends_the_others() {
        let mut waiters = LockWaiters::default();
        for (number, key) in (1..).zip(["a", "b", "a", "a", "b"]) {
            add(&mut waiters, number, key, u64::from(number));
        }
        assert_eq!(woken(&mut waiters, 7, 10, ""), [0; 0]);
        waiters.check(KeyHash::of(b"a"));
        assert_eq!(woken(&mut waiters, 7, 20, "a"), [1]);
        assert_eq!(woken(&mut waiters, 7, 30, "b"), [0; 0], "nothing has changed");
        assert_eq!(woken(&mut waiters, 8, 40, "b"), [2]);
        assert_eq!(woken(&mut waiters, 8, 60, ""), [0; 0], "both have got their locks");
        assert_eq!(
            waiters.next_timeout(Duration::from_millis(60)),
            Some(Duration::from_millis(943))
        );
        assert_eq!(woken(&mut waiters, 8, 1004, ""), [3, 4]);
        assert_eq!(woken(&mut waiters, 8, 1005, ""), [5]);
        assert!(waiters.is_empty() && waiters.next_timeout(Duration::ZERO).is_none());
    }

    #[test]
    fn the_next_waiter_follows_one_that_does_not_acquire() {
        let mut waiters = LockWaiters::default();
        (1..=2).for_each(|number| add(&mut waiters, number, "a", 0));
        assert_eq!(woken(&mut waiters, 7, 0, ""), [0; 0]);
        waiters.check(KeyHash::of(b"a"));
        assert_eq!(woken(&mut waiters, 7, 10, "a"), [1]);
        assert_eq!(waiters.next_timeout(Duration::from_millis(10)), Some(LOCK_HEAD_START));
        assert_eq!(woken(&mut waiters, 7, 30, "a"), [2]);
    }
}
