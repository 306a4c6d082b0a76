//! Loads a memory file, and logs the progress and the result.

use std::path::Path;
use std::time::{Duration, Instant};

use ringcache_engine::{
    Engine, EngineOptions, LoadOptions, LoadSummary, MemoryFile, OpenError, Shard, StartOutcome,
};
use ringcache_worker::clock::Clock;

/// Rounds of maintenance after which a start leaves the remaining evictions to the workers.
const EVICTION_ROUNDS_MAX: u32 = 1_000;
/// A shorter load logs no progress.
const QUIET_TIME: Duration = Duration::from_secs(1);

pub(super) fn load(
    path: &Path,
    options: &EngineOptions,
    file: (MemoryFile, Option<&[u8]>),
    how: LoadOptions<'_>,
    clock: &Clock,
) -> Result<(Engine, Vec<Shard>, Option<LoadSummary>), OpenError> {
    let (began, mut how) = (Instant::now(), how);
    let progress = |percent: u64| {
        if percent.is_multiple_of(10) && began.elapsed() >= QUIET_TIME {
            tracing::warn!("the node serves when the saved records are loaded: {percent} %");
        }
    };
    how.progress = &progress;
    let (engine, mut shards, outcome) =
        Engine::load_file(options, options.shards, file, how, clock.now())?;
    let loaded = if let StartOutcome::Loaded(summary) = outcome { Some(summary) } else { None };
    if !how.loads_all && engine.node_stats().evictions > 0 {
        finish_evictions(&mut shards, clock);
    }
    log_outcome(path, outcome, engine.node_stats().evictions);
    Ok((engine, shards, loaded))
}

/// A load can end while memory is still short. If the workers evicted the rest, the log would
/// report too few dropped records.
fn finish_evictions(shards: &mut [Shard], clock: &Clock) {
    for _ in 0..EVICTION_ROUNDS_MAX {
        let mut has_work = false;
        shards.iter_mut().for_each(|shard| has_work |= shard.maintain(clock.now()));
        if !has_work {
            break;
        }
    }
}

fn log_outcome(path: &Path, outcome: StartOutcome, evictions: u64) {
    let file = path.display();
    match outcome {
        StartOutcome::Empty => tracing::info!(%file, "no saved records: the cache starts empty"),
        StartOutcome::Refused(reason) => {
            tracing::warn!(
                %file,
                %reason,
                "cannot use the records in the memory file: the cache starts empty"
            );
        }
        StartOutcome::Loaded(loaded) => {
            let (records, bytes, expired) = (loaded.records, loaded.bytes, loaded.expired);
            tracing::info!(
                %file,
                records,
                bytes,
                expired,
                "loaded the records of an earlier process"
            );
            let dropped = loaded.lost + evictions;
            if dropped > 0 {
                tracing::warn!(
                    %file,
                    dropped,
                    "saved records do not fit into the memory of -m, or are corrupted"
                );
            }
        }
    }
}
