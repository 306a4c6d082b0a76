//! The end of a turn: one system call, in which a worker without work sleeps.

use std::time::Duration;

use ringcache_uring::driver::Wait;

use super::Worker;
use super::accepting::Acceptor;
use crate::limits::WATCH_PAUSE_MILLIS;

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
        let found = self.spin.poll(|| driver.has_news() || !inbox.is_empty());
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
        if !self.completions.is_empty() || self.schedule.has_work() {
            return Wait::No;
        }
        let has_unsent = self.datagrams.as_ref().is_some_and(|datagrams| datagrams.has_unsent());
        let has_more = self.links.as_ref().is_some_and(|links| links.has_more());
        let has_more =
            has_more || self.upstream.as_ref().is_some_and(|upstream| upstream.has_more());
        let has_more =
            has_more || self.forwarding.as_ref().is_some_and(|forwarding| forwarding.has_more());
        if has_unsent || has_more || self.queues.has_work() {
            return Wait::No;
        }
        if self.local.outbox.is_blocked() {
            return Wait::UpTo(Duration::from_micros(100));
        }
        if shard_has_work {
            return Wait::UpTo(Duration::from_millis(1));
        }
        if let Some(pause) = self.holders_pause() {
            return Wait::UpTo(pause);
        }
        if self.shutdown.is_some() || self.acceptor.as_ref().is_some_and(Acceptor::is_paused) {
            return Wait::UpTo(Duration::from_millis(10));
        }
        let at = self.local.at;
        let timeouts = [
            self.local.gate.writes.next_timeout(at),
            self.upstream.as_ref().and_then(|upstream| upstream.next_timeout(at)),
            self.local.cluster.as_ref().and_then(|cluster| cluster.next_timeout(at)),
        ];
        if let Some(timeout) = timeouts.into_iter().flatten().min() {
            return Wait::UpTo(timeout.max(Duration::from_millis(1)));
        }
        if !self.schedule.watching.is_empty() {
            return Wait::UpTo(Duration::from_millis(WATCH_PAUSE_MILLIS));
        }
        Wait::Alarm
    }
}
