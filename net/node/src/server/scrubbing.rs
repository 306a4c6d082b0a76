//! The scrubber: a thread that continuously checks all memory for corrupted records, and repairs
//! the lost records.
//!
//! ```text
//! step     a worker verifies the checksums of 64 KiB; the pause between steps is chosen so that a
//!          pass takes the configured time
//! collect  once a second, gathers the corrupted records that workers have found
//! repair   a primary deletes the lost keys, so that its replicas delete them too;
//!          a replica requests the lost records from its primary until it receives an answer
//! ```
//!
//! docs/decisions/0021-scrubber.md explains the design.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_engine::{
    CorruptionReport, Delete, HashSeed, KeyHash, KeyTrace, LostRecord, Op, ScrubCursor, ShardId,
    ShardStats, Write,
};
use ringcache_replication::role::Role;
use ringcache_replication::state::LinkInfo;
use ringcache_replication::verify::{ComparedNode, VerifyError};
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::{ShardContext, Stopped, TaskSender};

use super::ServeError;
use super::error::start_thread;
use crate::admin::replication::DialForVerify;
use crate::limits::{
    SCRUB_COLLECT_INTERVAL, SCRUB_LINES_MAX, SCRUB_LOST_MAX, SCRUB_PAUSE_MAX, SCRUB_PAUSE_MIN,
    SCRUB_STEP_BYTES,
};

/// Starts the thread. It ends when the node stops. `pass_seconds` is `--scrub-seconds`. `dial`
/// connects to the nodes that this one follows; `None` if it can never follow one.
pub(super) fn start(
    shared: Arc<WorkerShared>,
    pass_seconds: u32,
    tasks: TaskSender,
    dial: Option<DialForVerify>,
) -> Result<(), ServeError> {
    let workers = tasks.workers();
    let scrubber = Scrubber {
        pass: Duration::from_secs(u64::from(pass_seconds)),
        shared,
        tasks,
        dial,
        shard: 0,
        cursor: ScrubCursor::default(),
        damage_counts: vec![0; usize::from(workers)],
        lost: Vec::new(),
        backoff: SCRUB_COLLECT_INTERVAL,
    };
    let run = move || {
        sys::run_in_background();
        // The thread ends when the node stops.
        let Err(Stopped) = scrubber.run();
    };
    start_thread("scrubber", run)
}

struct Scrubber {
    /// Duration of one pass over all memory; zero disables the search.
    pass: Duration,
    shared: Arc<WorkerShared>,
    tasks: TaskSender,
    dial: Option<DialForVerify>,
    /// The shard being checked; `cursor` is the position in it.
    shard: u16,
    cursor: ScrubCursor,
    /// For each shard, the damage count when its findings were last collected.
    damage_counts: Vec<u64>,
    /// Records that were removed and still have to be repaired.
    lost: Vec<LostRecord>,
    /// The pause before the next request to the nodes that this one follows. It doubles after each
    /// failure.
    backoff: Duration,
}

impl Scrubber {
    fn run(mut self) -> Result<std::convert::Infallible, Stopped> {
        let (mut collect_at, mut repair_at) = (Instant::now(), Instant::now());
        loop {
            if !self.pass.is_zero() {
                self.step()?;
            }
            if Instant::now() >= collect_at {
                collect_at = Instant::now() + SCRUB_COLLECT_INTERVAL;
                self.collect()?;
            }
            if !self.lost.is_empty() && Instant::now() >= repair_at {
                self.repair()?;
                repair_at = Instant::now() + self.backoff;
            }
            thread::sleep(pause(self.pass, self.shared.engine.memory_used()));
        }
    }

    fn step(&mut self) -> Result<(), Stopped> {
        let mut cursor = self.cursor;
        let step = move |context: &mut ShardContext<'_>| {
            let scrubbed = context.shard.scrub_step(&mut cursor, SCRUB_STEP_BYTES);
            (cursor, scrubbed.is_done)
        };
        let is_done;
        (self.cursor, is_done) = self.tasks.run_on(self.shard, step)?;
        if is_done {
            self.shard = (self.shard + 1) % self.tasks.workers();
        }
        Ok(())
    }

    /// Collects the findings of all workers. Only workers whose damage count has changed receive a
    /// task.
    fn collect(&mut self) -> Result<(), Stopped> {
        for shard in 0..self.tasks.workers() {
            let ShardStats { damaged, damaged_slabs, .. } =
                self.shared.engine.stats(ShardId(shard));
            let count = &mut self.damage_counts[usize::from(shard)];
            if std::mem::replace(count, damaged + damaged_slabs) == damaged + damaged_slabs {
                continue;
            }
            let found = self.tasks.run_on(shard, |context| context.shard.take_damaged())?;
            log_damage(shard, &found);
            self.lost.extend(found.into_iter().filter_map(|damaged| damaged.lost));
            self.backoff = SCRUB_COLLECT_INTERVAL;
        }
        if self.lost.len() > SCRUB_LOST_MAX {
            tracing::error!(
                "too many corrupted records to repair: run `ringctl verify` to compare this node \
                 with the others"
            );
            self.lost.truncate(SCRUB_LOST_MAX);
        }
        Ok(())
    }

    fn repair(&mut self) -> Result<(), Stopped> {
        let role = self.shared.replication.as_ref().map(|replication| replication.role());
        if role != Some(Role::Replica) {
            let lost = std::mem::take(&mut self.lost);
            return self.delete(lost.into_iter().filter_map(|lost| lost.key));
        }
        let traces: Vec<KeyTrace> = self.lost.iter().map(|lost| lost.trace).collect();
        match self.request_again(&traces) {
            Ok(()) => {
                tracing::info!(records = traces.len(), "re-requested corrupted records");
                self.lost.clear();
            }
            Err(VerifyError::Stopped) => return Err(Stopped),
            Err(error) => {
                tracing::warn!("cannot re-request corrupted records yet: {error}");
                self.backoff = (2 * self.backoff).min(60 * SCRUB_COLLECT_INTERVAL);
            }
        }
        Ok(())
    }

    /// Deletes keys whose records were lost: replicas may still have them, or an older value.
    fn delete(&self, keys: impl Iterator<Item = Box<[u8]>>) -> Result<(), Stopped> {
        for key in keys {
            let hash = KeyHash::of(&key);
            let step = move |context: &mut ShardContext<'_>| {
                // A client may have written the key again.
                if !context.reader.contains(hash, &key, context.now) {
                    let op = Op::Delete(Delete { is_discard: true, ..Delete::default() });
                    context.shard.apply(&Write { hash, key: &key, op }, context.now);
                }
            };
            self.tasks.run_on(hash.shard(self.tasks.workers()).0, step)?;
        }
        Ok(())
    }

    /// Asks the nodes that this one follows to send the records of these keys again to all of their
    /// replicas.
    fn request_again(&self, traces: &[KeyTrace]) -> Result<(), VerifyError> {
        let entries =
            self.shared.replication.iter().flat_map(|replication| replication.links.all());
        let sources: HashMap<u128, String> = entries
            .filter_map(|entry| match entry {
                LinkInfo::Receiver { node, address, .. } => Some((node, address)),
                LinkInfo::Sender { .. } | LinkInfo::Subscriber { .. } => None,
            })
            .collect();
        let (Some(dial), false) = (&self.dial, sources.is_empty()) else {
            return Err(VerifyError::Unrelated);
        };
        sources
            .values()
            .try_for_each(|address| dial(address)?.resend(HashSeed::own(), traces, &mut |_| Ok(())))
    }
}

/// Returns the pause after each step that makes a pass over `bytes` bytes take `pass`. It is at
/// most [`SCRUB_PAUSE_MAX`], so a pass over a small memory is shorter.
fn pause(pass: Duration, bytes: u64) -> Duration {
    if pass.is_zero() {
        return SCRUB_PAUSE_MAX;
    }
    let steps = bytes.div_ceil(SCRUB_STEP_BYTES).max(1);
    Duration::from_secs_f64(pass.as_secs_f64() / steps as f64)
        .clamp(SCRUB_PAUSE_MIN, SCRUB_PAUSE_MAX)
}

/// Logs the offsets of corrupted memory. If the same offset appears repeatedly, a memory module is
/// probably defective.
fn log_damage(shard: u16, found: &[CorruptionReport]) {
    for CorruptionReport { offset, lost } in found.iter().take(SCRUB_LINES_MAX) {
        let offset = format_args!("{offset:#x}");
        match lost {
            None => tracing::error!(shard, offset, "checksum mismatch: corrupted record in memory"),
            Some(LostRecord { key: Some(key), .. }) => {
                tracing::error!(
                    shard,
                    offset,
                    key = %key.escape_ascii(),
                    "removed a corrupted record"
                );
            }
            Some(LostRecord { key: None, .. }) => {
                tracing::error!(shard, offset, "removed a corrupted record whose key is unknown");
            }
        }
    }
    if found.len() > SCRUB_LINES_MAX {
        tracing::error!(
            shard,
            more = found.len() - SCRUB_LINES_MAX,
            "more corrupted records in memory"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::pause;
    use crate::limits::{SCRUB_PAUSE_MAX, SCRUB_PAUSE_MIN, SCRUB_STEP_BYTES};

    #[test]
    fn a_pass_over_little_memory_is_shorter() {
        let day = Duration::from_secs(86_400);
        let large = 1 << 40;
        let steps = (large / SCRUB_STEP_BYTES) as u32;
        let pass = pause(day, large) * steps;
        assert!(pass > day * 99 / 100 && pass <= day, "{pass:?}");
        assert_eq!(pause(day, 64 << 20), SCRUB_PAUSE_MAX);
        assert_eq!(pause(day, 0), SCRUB_PAUSE_MAX);
        assert_eq!(
            pause(Duration::from_secs(1), large),
            SCRUB_PAUSE_MIN,
            "the minimum pause applies"
        );
        assert_eq!(pause(Duration::ZERO, large), SCRUB_PAUSE_MAX, "scrubbing is off");
    }
}
