//! The end of a turn: the call into the kernel, in which a worker without work sleeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_engine::{Now, Shard, ShardId};
use ringcache_uring::driver::{Driver, Wait};
use ringcache_uring::loan::Lender;
use ringcache_uring::sys;
use ringcache_uring::wakers::Wakers;

use super::Local;
use super::message::WorkerInbox;
use super::spin::Spin;
use crate::limits::BUSY_PERCENT;
use crate::mesh::loans::LoanTerms;

/// How far the kernel's coarse clock may lag behind the exact time, in milliseconds.
const CLOCK_STEP_MILLIS: u64 = 5;

/// Puts a worker to sleep, and wakes other workers.
pub(super) struct Sleeper {
    pub wakers: Arc<Wakers>,
    /// Busy polling before sleep (`--spin-us`).
    spin: Spin,
    /// `None` if only the worker itself may write to its shard.
    lending: Option<Lending>,
}

/// Lends the shard during sleeps, unless the worker is busy. Its sleeps are then too short, and it
/// would often have to wait for its own shard.
struct Lending {
    lender: Lender<Shard, LoanTerms>,
    terms: LoanTerms,
    is_busy: bool,
    measured_at: Instant,
    cpu_time: Duration,
}

impl Sleeper {
    pub fn new(
        wakers: Arc<Wakers>,
        spin_time: Duration,
        lender: Option<Lender<Shard, LoanTerms>>,
    ) -> Self {
        let lending = lender.map(|lender| Lending {
            lender,
            terms: LoanTerms::default(),
            is_busy: false,
            measured_at: Instant::now(),
            cpu_time: sys::thread_cpu_time(),
        });
        Self { wakers, spin: Spin::new(spin_time), lending }
    }

    /// `None` if the shard is never lent.
    pub fn terms(&mut self) -> Option<&mut LoanTerms> {
        self.lending.as_mut().map(|lending| &mut lending.terms)
    }

    /// Ends the turn. The worker counts as asleep for other workers and for memory reclamation only
    /// during this call.
    #[inline]
    pub fn sleep(
        &mut self,
        wait: Wait,
        may_lend: bool,
        local: &mut Local,
        inbox: &mut WorkerInbox,
        driver: &mut Driver,
    ) {
        if wait == Wait::Alarm && self.spin.is_due() && self.spin_for_work(local, inbox, driver) {
            return;
        }
        let flag = self.wakers.sleep_flag(local.number);
        flag.set_asleep();
        let may_sleep = inbox.is_empty() || local.shard.waits_for_flash() && inbox.is_held_up();
        if !may_sleep {
            driver.submit(Wait::No);
            return flag.set_awake();
        }
        local.counters().sleeps.add(1);
        let lending = self.lending.as_mut().filter(|lending| !lending.is_busy && may_lend);
        let _asleep = local.reader.sleep();
        let mut sleep = || {
            driver.submit(wait);
            flag.set_awake();
        };
        let Some(Lending { lender, terms, .. }) = lending else { return sleep() };
        std::mem::swap(&mut terms.fetch_context, &mut local.fetch_context);
        lender.lend(&mut local.shard, terms, sleep);
        std::mem::swap(&mut terms.fetch_context, &mut local.fetch_context);
    }

    /// Polls for work before sleeping, after submitting everything to the kernel.
    fn spin_for_work(
        &mut self,
        local: &Local,
        inbox: &mut WorkerInbox,
        driver: &mut Driver,
    ) -> bool {
        driver.submit(Wait::No);
        let found = self.spin.poll(|| driver.has_pending_work() || !inbox.is_empty());
        local.counters().spins.add(1);
        if found {
            local.counters().spins_paid.add(1);
            // The new work may be deferred work of the kernel, which runs only in a system call.
            driver.submit(Wait::No);
        }
        found
    }

    /// Finds out whether the worker is busy. Call it once per second.
    pub fn measure_load(&mut self) {
        let Some(lending) = &mut self.lending else { return };
        let (now, cpu_time) = (Instant::now(), sys::thread_cpu_time());
        let elapsed = now - std::mem::replace(&mut lending.measured_at, now);
        let used = cpu_time - std::mem::replace(&mut lending.cpu_time, cpu_time);
        lending.is_busy = used * 100 > elapsed * BUSY_PERCENT;
    }

    /// Sends the messages of this turn, and wakes their receivers. While memory is short, it wakes
    /// all other workers, because one of their shards may have to evict. Only its owner packs a
    /// shard.
    #[inline]
    pub fn send_messages(&self, local: &mut Local, driver: &mut Driver) {
        if local.shard.is_memory_short() {
            local.other_workers().for_each(|worker| self.wake(worker, driver));
        } else if local.shard.take_packing_news() {
            let packing =
                local.other_workers().filter(|worker| local.shard.is_packing_due(ShardId(*worker)));
            packing.for_each(|worker| self.wake(worker, driver));
        }
        while let Some(worker) = local.outbox.borrowed.next_to_replicate() {
            if local.shared.replication.is_some() {
                self.wake(worker, driver);
            }
        }
        if !local.outbox.is_blocked() {
            return;
        }
        local.outbox.flush(|worker| self.wake(worker, driver));
        let (writes, batches) = local.outbox.take_counts();
        if batches > 0 {
            local.counters().mesh_writes.add(writes);
            local.counters().mesh_batches.add(batches);
        }
    }

    #[inline]
    fn wake(&self, worker: u16, driver: &mut Driver) {
        if self.wakers.sleep_flag(worker).must_wake() {
            driver.wake(worker, &self.wakers);
        }
    }
}

/// Makes sure that a sleep ends when the coarse clock shows the next second.
#[inline]
pub(super) fn wake_at_next_second(now: Now, driver: &mut Driver) {
    driver.set_alarm(|| Duration::from_millis(1000 - now.unix_millis % 1000 + CLOCK_STEP_MILLIS));
}

/// A timeout costs a timer in the kernel, which is needless if the alarm comes first.
#[inline]
pub(super) fn wait_for(timeout: Option<Duration>) -> Wait {
    let alarm_max = Duration::from_millis(1000 + CLOCK_STEP_MILLIS);
    timeout.filter(|timeout| *timeout <= alarm_max).map_or(Wait::Alarm, Wait::UpTo)
}
