//! The hit ratio that this node would have with less or more memory.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, PoisonError};

use ringcache_engine::{Engine, KeyAccess, Now, Seconds, SizingModel, Version};
use ringcache_monitor::memory::{RecentReads, SizingReport};
use ringcache_protocol::sampler::AccessFeed;

/// Accesses that can wait for the next update. They take 1 MiB.
const QUEUE_ACCESSES: usize = 32_768;
/// With more accesses per update the sample is halved, which also bounds the time of the replay.
const ACCESSES_MAX: u64 = QUEUE_ACCESSES as u64 * 3 / 4;
/// Seconds until all workers use a new sample.
const SETTLING_SECONDS: u32 = 2;
/// The sample is doubled after this time with few accesses and few records.
const GROWTH_SECONDS: u32 = 60;

/// Replays the accesses to sampled keys in a [`SizingModel`]. Call [`Sizing::update`] every second,
/// and before [`Sizing::report`]. Workers never take its lock.
pub struct Sizing {
    pub(super) feed: Arc<AccessFeed>,
    replay: Mutex<Replay>,
}

struct Replay {
    accesses: Receiver<KeyAccess>,
    model: SizingModel,
    reads: RecentReads,
    /// The time and the engine's latest flush at the last update.
    updated: Option<(Now, Version)>,
    resampled_at: Seconds,
    /// When a larger sample would last have been too large.
    crowded_at: Seconds,
}

impl Default for Sizing {
    fn default() -> Self {
        let (feed, accesses) = AccessFeed::new(QUEUE_ACCESSES);
        let replay = Replay {
            accesses,
            model: SizingModel::default(),
            reads: RecentReads::new(SizingModel::FACTORS),
            updated: None,
            resampled_at: Seconds(0),
            crowded_at: Seconds(0),
        };
        Self { feed: Arc::new(feed), replay: Mutex::new(replay) }
    }
}

impl Sizing {
    /// Replays the waiting accesses. `count_reads` returns the node's hits and misses since its
    /// start. Cost: at most a few milliseconds.
    pub fn update(&self, engine: &Engine, now: Now, count_reads: impl FnOnce() -> (u64, u64)) {
        let replay = &mut *self.replay.lock().unwrap_or_else(PoisonError::into_inner);
        let (hits, misses) = count_reads();
        let flushed = engine.flushed();
        let (before, flushed_before) =
            replay.updated.replace((now, flushed)).unwrap_or((now, flushed));
        let plain_bytes = engine.usable_memory() as f64 * engine.compression_stats().ratio();
        replay.model.begin_period(plain_bytes as u64, before);
        let mut received = 0;
        for access in replay.accesses.try_iter().take(QUEUE_ACCESSES) {
            replay.model.replay(access, now);
            received += 1;
        }
        if flushed != flushed_before {
            replay.model.clear();
        }
        let offered = received + self.feed.take_dropped();
        let mut extra_misses = replay.model.take_extra_misses();
        extra_misses.iter_mut().for_each(|count| *count *= offered as f64 / received.max(1) as f64);
        let seconds = now.seconds.0.saturating_sub(before.seconds.0);
        replay.reads.add(seconds, hits, misses, &extra_misses);
        let records = engine.node_stats().items;
        replay.adapt_sample(offered, records, now.seconds);
        self.feed.set_sample(replay.model.sample());
    }

    /// The estimates as of the last update; `None` while there are too few reads.
    pub fn report(&self) -> Option<SizingReport> {
        let replay = self.replay.lock().unwrap_or_else(PoisonError::into_inner);
        replay.reads.report(replay.model.keys() as u64)
    }
}

impl Replay {
    fn adapt_sample(&mut self, accesses: u64, records: u64, now: Seconds) {
        if accesses > ACCESSES_MAX / 4 || !self.model.has_room_for(records) {
            self.crowded_at = now;
        }
        let since = |time: Seconds| now.0.saturating_sub(time.0);
        if accesses > ACCESSES_MAX && since(self.resampled_at) > SETTLING_SECONDS {
            self.model.halve_sample();
            self.resampled_at = now;
        } else if since(self.crowded_at) >= GROWTH_SECONDS {
            self.model.double_sample();
            self.crowded_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::{EngineOptions, KeyHash, KeySample, Lookup, Miss};

    use super::*;
    use crate::traffic::Traffic;

    #[test]
    fn the_sample_shrinks_under_load_and_grows_back() {
        let (engine, _shards) = Engine::open(&EngineOptions::default(), 1).expect("memory");
        let (traffic, start) = (Traffic::new(1, b':'), Now::from_unix_millis(1_800_000_000_000));
        let mut sampler = traffic.sampler(1);
        let mut run = |second: u32, reads: u64| {
            for number in 0..reads {
                let key = number.to_le_bytes();
                sampler.count_read(KeyHash::of(&key), &key, &Lookup::Miss(Miss::Absent));
            }
            traffic.sizing.update(&engine, start.plus(second), || (0, 0));
            sampler.end_period();
            traffic.sizing.replay.lock().expect("no panic").model.sample().weight()
        };
        assert_eq!(run(0, 100_000), KeySample::LARGEST.weight());
        assert_eq!([1, 2, 3, 4, 5].map(|second| run(second, 600_000)), [32; 5]);
        assert_eq!(run(5 + GROWTH_SECONDS - 1, 0), 32);
        assert_eq!(run(5 + GROWTH_SECONDS, 0), 16);
        assert_eq!(run(5 + 2 * GROWTH_SECONDS, 0), 16);
    }
}
