//! Gives compression the time that a worker can spare: all of its idle time, and a share otherwise.

use std::time::Instant;

use ringcache_uring::sys;

use super::Local;

/// After a step, a busy worker serves for this many times as long.
const SERVING_FACTOR: u32 = 3;

#[derive(Default)]
pub(super) struct PackingPace {
    /// The bytes of clients and the changes of the shard so far. A turn that adds none was idle.
    activity: u64,
    next_step: Option<Instant>,
}

impl PackingPace {
    /// Packs some records if there is time. Call it after the replies of a turn have been
    /// submitted.
    pub fn step(&mut self, local: &mut Local) {
        let activity = local.counters().bytes_read.value() + local.shard.changes();
        let is_busy = std::mem::replace(&mut self.activity, activity) != activity;
        if is_busy && self.next_step.is_some_and(|next| Instant::now() < next) {
            return;
        }
        let before = sys::thread_cpu_time();
        local.shard.pack(local.now);
        let used = sys::thread_cpu_time() - before;
        local.counters().packing_micros.add(used.as_micros() as u64);
        self.next_step = Some(Instant::now() + SERVING_FACTOR * used);
    }
}
