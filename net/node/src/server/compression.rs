//! The threads of `--compress`: one trains dictionaries, and one estimates the room and warns of
//! avoidable evictions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_engine::{CompressionTrial, Engine};
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::{Stopped, TaskSender};

use super::ServeError;
use super::error::start_thread;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two warnings, and between two trials while the cache keeps its size.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Starts the threads, if the node compresses.
pub(super) fn start(shared: &Arc<WorkerShared>, tasks: &TaskSender) -> Result<(), ServeError> {
    if !shared.engine.compression_stats().is_on {
        return Ok(());
    }
    let (trainer, shared, tasks) = (shared.engine.trainer(), Arc::clone(shared), tasks.clone());
    start_thread("trainer", move || {
        sys::use_short_slices();
        loop {
            trainer.await_sample();
            trainer.train();
        }
    })?;
    start_thread("compression", move || _ = watch(&shared, &tasks))
}

fn watch(shared: &WorkerShared, tasks: &TaskSender) -> Result<(), Stopped> {
    let (mut next_warning, mut reported) = (Instant::now(), 0);
    let (mut next_trial, mut tried_bytes, mut tried_writes) = (Instant::now(), 0, 0);
    while !shared.stopping.load(Ordering::Relaxed) {
        thread::sleep(CHECK_INTERVAL);
        let (stats, now) = (shared.engine.compression_stats(), Instant::now());
        if stats.avoidable_evictions > reported && now >= next_warning {
            tracing::warn!(
                records = stats.avoidable_evictions - reported,
                "evicted records because writes arrive faster than this node compresses: give it \
                 more CPU, or lower the write rate"
            );
            (next_warning, reported) = (now + REPEAT_INTERVAL, stats.avoidable_evictions);
        }
        let (bytes, writes) =
            (stats.stored_bytes + stats.saved_bytes, shared.engine.node_stats().total_items);
        let is_resized =
            bytes.abs_diff(tried_bytes) > tried_bytes.max(shared.engine.memory_limit() / 8) / 4;
        if is_resized || writes != tried_writes && now >= next_trial {
            run_trial(&shared.engine, tasks)?;
            (next_trial, tried_bytes, tried_writes) = (now + REPEAT_INTERVAL, bytes, writes);
        }
    }
    Ok(())
}

fn run_trial(engine: &Engine, tasks: &TaskSender) -> Result<(), Stopped> {
    let (mut trial, ratio) = (CompressionTrial::default(), engine.compression_stats().ratio());
    for worker in 0..tasks.workers() {
        trial = tasks.run_on(worker, move |context| {
            context.shard.sample_into(&mut trial);
            trial
        })?;
    }
    engine.note_trial(&CompressionTrial::evaluate(&[(&trial, 1)]), ratio);
    Ok(())
}
