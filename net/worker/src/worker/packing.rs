//! Gives compression the time that a worker can spare: all of its idle time, and a share otherwise.

use std::time::{Duration, Instant};

use ringcache_uring::sys;

use super::Local;

/// After a step, a busy worker serves for this many times as long.
const SERVING_FACTOR: u32 = 3;
/// While writers wait, it packs for as long as it has served, up to this time.
const URGENT_TIME_MAX: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct PackingPace {
    /// The bytes of clients and the changes of the shard so far. A turn that adds none was idle.
    activity: u64,
    next_step: Option<Instant>,
    /// The thread's CPU time after the last step.
    cpu_time: Duration,
}

impl PackingPace {
    /// Packs some records if there is time. Call it after the replies of a turn have been
    /// submitted.
    pub fn step(&mut self, local: &mut Local) {
        let activity = local.counters().bytes_read.value() + local.shard.changes();
        let is_busy = std::mem::replace(&mut self.activity, activity) != activity;
        let (is_urgent, began) = (local.shard.is_packing_urgent(), Instant::now());
        if is_busy && !is_urgent && self.next_step.is_some_and(|next| began < next) {
            return;
        }
        let before = sys::thread_cpu_time();
        let end = began + (before - self.cpu_time).min(URGENT_TIME_MAX);
        local.shard.pack(local.now);
        while is_urgent && Instant::now() < end && local.shard.is_packing_due(local.shard.id()) {
            local.shard.pack(local.now);
        }
        self.cpu_time = sys::thread_cpu_time();
        let used = self.cpu_time - before;
        local.counters().packing_micros.add(used.as_micros() as u64);
        self.next_step = Some(Instant::now() + SERVING_FACTOR * used);
    }
}
