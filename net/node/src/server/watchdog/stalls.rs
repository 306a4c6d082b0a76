//! Decides from counters of turns whether a worker or the cluster thread is blocked.
//!
//! It counts checks instead of measuring time. A pause of the whole process is then only one check,
//! however long it lasts.

use std::time::Duration;

/// Time between two calls of [`Stalls::check`].
pub const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// An idle worker has one turn per second. After this many checks without one, it is woken.
const WAKE_AFTER: u32 = 12;
/// After this many checks without a turn, a worker is blocked.
const BLOCKED_AFTER: u32 = 17;

/// After this many checks without a turn, the cluster thread is stuck. The other nodes have then
/// begun to replace this one.
const STUCK_AFTER: u32 = 6;

/// The turns of the cluster thread, and for how many checks they have not changed.
#[derive(Default)]
pub struct ClusterStall(u64, u32);

impl ClusterStall {
    /// Returns whether the thread is stuck.
    pub fn check(&mut self, turns: u64) -> bool {
        let is_stalled = std::mem::replace(&mut self.0, turns) == turns;
        self.1 = if is_stalled { self.1.saturating_add(1) } else { 0 };
        self.1 >= STUCK_AFTER
    }
}

/// For each worker: its number of turns, and for how many checks that has not changed.
pub struct Stalls(Vec<(u64, u32)>);

impl Stalls {
    pub fn new(workers: usize) -> Self {
        Self(vec![(0, 0); workers])
    }

    /// Takes each worker's number of turns, calls `wake` for workers that are late, and returns one
    /// that is blocked. A worker that has had no turn yet is still starting.
    pub fn check(
        &mut self,
        turns: impl Iterator<Item = u64>,
        mut wake: impl FnMut(u16),
    ) -> Option<u16> {
        let mut blocked = None;
        for ((worker, turns), (seen, checks)) in (0..).zip(turns).zip(&mut self.0) {
            let is_stalled = std::mem::replace(seen, turns) == turns && turns > 0;
            *checks = if is_stalled { checks.saturating_add(1) } else { 0 };
            if *checks == WAKE_AFTER {
                wake(worker);
            }
            blocked = blocked.or((*checks >= BLOCKED_AFTER).then_some(worker));
        }
        blocked
    }
}

#[cfg(test)]
mod tests {
    use super::{BLOCKED_AFTER, ClusterStall, Stalls};

    #[test]
    fn the_cluster_thread_is_stuck_from_its_sixth_missed_check_to_its_next_turn() {
        let mut stall = ClusterStall::default();
        let stuck = [1, 2, 2, 2, 2, 2, 2, 2, 2, 3, 3].map(|turns| u8::from(stall.check(turns)));
        assert_eq!(stuck, [0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0]);
    }

    #[test]
    fn idle_and_starting_workers_are_left_alone() {
        let mut stalls = Stalls::new(2);
        for check in 0..100 {
            let turns = [1 + check / 11, 0].into_iter();
            assert_eq!(stalls.check(turns, |_| panic!("no worker is late")), None);
        }
    }

    #[test]
    fn a_worker_is_blocked_from_after_its_wake_up_until_its_next_turn() {
        let (mut stalls, mut woken) = (Stalls::new(2), vec![]);
        for check in 0..100 {
            let blocked = stalls.check([1 + check, 7].into_iter(), |worker| woken.push(worker));
            assert_eq!(blocked, (check >= BLOCKED_AFTER.into()).then_some(1), "{check}");
            assert!(blocked.is_none() || woken == [1]);
        }
        assert_eq!(stalls.check([200, 8].into_iter(), |_| ()), None);
    }
}
