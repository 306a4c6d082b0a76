//! The end of a turn: one system call, in which a worker without work sleeps.

use std::time::Duration;

use ringcache_uring::driver::Wait;

use super::Worker;
use super::accepting::Acceptor;
use crate::limits::WATCH_PAUSE_MILLIS;

/// Longest sleep while a message waits for space in the queue to another worker.
const FULL_MESH_PAUSE: Duration = Duration::from_micros(100);
/// Longest sleep while the shard has maintenance work left.
const MAINTENANCE_PAUSE: Duration = Duration::from_millis(1);
/// Longest sleep during a shutdown, or while accepting is paused. No event signals their end.
const STATE_CHECK_PAUSE: Duration = Duration::from_millis(10);
/// Shortest sleep before a timeout.
const TIMEOUT_PAUSE_MIN: Duration = Duration::from_millis(1);

impl Worker {
    /// Ends the turn with its system call. The worker counts as asleep for other workers and for
    /// memory reclamation only during this call.
    pub(super) fn submit(&mut self, shard_has_work: bool) {
        let wait = self.wait(shard_has_work);
        if wait == Wait::No {
            self.driver.submit(wait);
            return self.links.iter_mut().for_each(|links| links.yield_core());
        }
        if wait == Wait::Alarm && self.spin.is_due() && self.spin_for_work() {
            return;
        }
        self.wakers.sleep_flag(self.local.number).set_asleep();
        if self.inbox.is_empty() {
            self.local.counters().sleeps.add(1);
            let _asleep = self.local.reader.sleep();
            self.driver.submit(wait);
        } else {
            self.driver.submit(Wait::No);
        }
        self.wakers.sleep_flag(self.local.number).set_awake();
    }

    /// Polls for work before sleeping, after submitting everything to the kernel.
    fn spin_for_work(&mut self) -> bool {
        self.driver.submit(Wait::No);
        let (driver, inbox) = (&mut self.driver, &mut self.inbox);
        let found = self.spin.poll(|| driver.has_pending_work() || !inbox.is_empty());
        self.local.counters().spins.add(1);
        if found {
            self.local.counters().spins_paid.add(1);
            // The new work may be deferred work of the kernel, which runs only in a system call.
            self.driver.submit(Wait::No);
        }
        found
    }

    /// How long the worker may sleep. Without work it sleeps until the next second begins, when the
    /// coarse clock advances and `run_periodic` is due.
    fn wait(&self, shard_has_work: bool) -> Wait {
        if self.has_work() {
            return Wait::No;
        }
        self.sleep_limit(shard_has_work).map_or(Wait::Alarm, Wait::UpTo)
    }

    /// Whether work is left that does not wait for an event.
    fn has_work(&self) -> bool {
        !self.completions.is_empty()
            || self.schedule.has_work()
            || self.datagrams.as_ref().is_some_and(|datagrams| datagrams.has_unsent())
            || self.links.as_ref().is_some_and(|links| links.has_more())
            || self.upstream.as_ref().is_some_and(|upstream| upstream.has_more())
            || self.forwarding.as_ref().is_some_and(|forwarding| forwarding.has_more())
            || self.queues.has_work()
    }

    /// The time until the earliest check that no event triggers; `None` if there is none.
    fn sleep_limit(&self, shard_has_work: bool) -> Option<Duration> {
        let waits_for_state =
            self.shutdown.is_some() || self.acceptor.as_ref().is_some_and(Acceptor::is_paused);
        let has_watchers = !self.schedule.watching.is_empty();
        let limits = [
            self.local.outbox.is_blocked().then_some(FULL_MESH_PAUSE),
            shard_has_work.then_some(MAINTENANCE_PAUSE),
            self.holders_pause(),
            waits_for_state.then_some(STATE_CHECK_PAUSE),
            self.next_timeout(),
            has_watchers.then_some(Duration::from_millis(WATCH_PAUSE_MILLIS)),
        ];
        limits.into_iter().flatten().min()
    }

    /// The time until a delayed reply, a fetch from the upstream or a forwarded command times out.
    fn next_timeout(&self) -> Option<Duration> {
        let at = self.local.at;
        let timeouts = [
            self.local.gate.writes.next_timeout(at),
            self.upstream.as_ref().and_then(|upstream| upstream.next_timeout(at)),
            self.local.cluster.as_ref().and_then(|cluster| cluster.next_timeout(at)),
        ];
        timeouts.into_iter().flatten().min().map(|timeout| timeout.max(TIMEOUT_PAUSE_MIN))
    }
}
