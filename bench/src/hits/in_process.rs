//! Replays requests within this process: against the engine alone, or against an ideal cache with a
//! fixed overhead per record. This takes seconds instead of minutes, and uses the trace's
//! timestamps.

use ringcache_engine::{
    Delete, Engine, EngineOptions, Expiry, KeyHash, Lookup, Now, Op, Reader, Seconds, Shard,
    Status, Store, Write,
};

use crate::error::BenchError;
use crate::hits::ReplayResult;
use crate::hits::ideal::IdealCache;
use crate::trace::{Replay, TraceAction, TraceRequest};

/// Replays against the engine.
pub fn replay_engine(
    replay: &Replay,
    memory_bytes: u64,
    shards: u16,
) -> Result<ReplayResult, BenchError> {
    let options = EngineOptions { memory_bytes, shards, ..EngineOptions::default() };
    let (engine, shards) = Engine::open(&options, 1)
        .map_err(|error| BenchError::Usage(format!("cannot open the engine: {error}")))?;
    let mut cache = EngineCache { reader: engine.reader(), shards, key: Vec::new() };
    let mut result = ReplayResult::default();
    for (at, request) in replay.requests.iter().enumerate() {
        let now = now(replay, at);
        cache.request(replay, request, now, &mut result);
        if at % REQUESTS_PER_TURN == 0 {
            cache.end_turn(now);
        }
    }
    result.records = cache.shards.iter().map(|shard| engine.stats(shard.id()).items).sum();
    Ok(result)
}

/// Replays against an ideal cache.
pub fn replay_ideal(replay: &Replay, mut cache: impl IdealCache) -> ReplayResult {
    let mut result = ReplayResult::default();
    let mut key = Vec::new();
    for (at, request) in replay.requests.iter().enumerate() {
        key.clear();
        replay.append_key(request.key, &mut key);
        let now = now(replay, at).seconds.0;
        let bytes = (key.len() + request.value_bytes as usize) as u64 + IDEAL_OVERHEAD_BYTES;
        let expires = if request.ttl_seconds == 0 { u32::MAX } else { now + request.ttl_seconds };
        match request.action {
            TraceAction::Get | TraceAction::Read => {
                if result.count(request.action, cache.get(request.key, now)) {
                    cache.set(request.key, bytes, expires);
                }
            }
            TraceAction::Set => cache.set(request.key, bytes, expires),
            TraceAction::Touch => _ = cache.get(request.key, now),
            TraceAction::Delete => cache.delete(request.key),
        }
    }
    result.records = cache.records();
    result
}

/// The engine, used as a worker uses it.
struct EngineCache {
    reader: Reader,
    shards: Vec<Shard>,
    key: Vec<u8>,
}

impl EngineCache {
    fn request(
        &mut self,
        replay: &Replay,
        request: &TraceRequest,
        now: Now,
        result: &mut ReplayResult,
    ) {
        self.key.clear();
        replay.append_key(request.key, &mut self.key);
        let hash = KeyHash::of(&self.key);
        match request.action {
            TraceAction::Get | TraceAction::Read => {
                if result.count(request.action, self.get(hash, now)) {
                    self.set(hash, request, now, result);
                }
            }
            TraceAction::Set => self.set(hash, request, now, result),
            TraceAction::Touch => {
                let touch = Op::Touch { expiry: expiry(request, now), fetches: false };
                self.apply(hash, touch, now, result);
            }
            TraceAction::Delete => self.apply(hash, Op::Delete(Delete::default()), now, result),
        }
    }

    /// Whether the record of `key` is found.
    fn get(&self, hash: KeyHash, now: Now) -> bool {
        let lookup = self.reader.get(hash, &self.key, now);
        if let Lookup::Hit(record) = &lookup {
            record.mark_access(now.seconds);
        }
        matches!(lookup, Lookup::Hit(_))
    }

    fn set(&mut self, hash: KeyHash, request: &TraceRequest, now: Now, result: &mut ReplayResult) {
        let value = &VALUE[..request.value_bytes as usize];
        self.apply(hash, Op::Store(Store::set(value, 0, expiry(request, now))), now, result);
    }

    fn end_turn(&mut self, now: Now) {
        for shard in &mut self.shards {
            shard.maintain(now);
        }
        self.reader.end_turn();
    }

    /// Like a worker, ends the turn before the memory that one turn may use runs out.
    fn apply(&mut self, hash: KeyHash, op: Op<'_>, now: Now, result: &mut ReplayResult) {
        let owner = usize::from(hash.shard(self.shards.len() as u16).0);
        if self.shards[owner].turn_budget() < VALUE.len() as u64 {
            self.end_turn(now);
        }
        let mut status = self.shards[owner].apply(&Write { hash, key: &self.key, op }, now).status;
        while status == Status::TryAgain {
            self.end_turn(now);
            status = self.shards[owner].apply(&Write { hash, key: &self.key, op }, now).status;
        }
        result.refused += u64::from(status == Status::NoMemory);
    }
}

fn expiry(request: &TraceRequest, now: Now) -> Expiry {
    match request.ttl_seconds {
        0 => Expiry::NEVER,
        seconds => Expiry::at(Seconds(now.seconds.0 + seconds)),
    }
}

fn now(replay: &Replay, at: usize) -> Now {
    let rate = replay.rate.unwrap_or(RATE_WITHOUT_TIME);
    Now::from_unix_millis(START_MILLIS + (at as f64 / rate * 1000.0) as u64)
}

/// Assumed overhead per record: header and index entry.
const IDEAL_OVERHEAD_BYTES: u64 = 44;
const REQUESTS_PER_TURN: usize = 16;
/// Assumed requests per second of a trace without timestamps; about the throughput of a server.
const RATE_WITHOUT_TIME: f64 = 200_000.0;
const START_MILLIS: u64 = 1_800_000_000_000;
static VALUE: [u8; 1 << 20] = [b'v'; 1 << 20];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hits::ideal::{Lru, S3Fifo};
    use crate::twitter::TwitterCluster;

    /// Goal: if everything fits, all three caches miss the same requests: the first one for each
    /// key, and those after an expiry.
    #[test]
    fn with_room_for_everything_only_first_requests_miss() {
        let mut replay = Replay::from_cluster(TwitterCluster::find(4).unwrap(), 500, 20_000);
        replay.requests.iter_mut().for_each(|request| {
            request.ttl_seconds = 0;
            request.action = TraceAction::Get;
        });
        let (keys, _) = replay.footprint();
        let memory = 64 << 20;
        for result in [
            replay_engine(&replay, memory, 2).unwrap(),
            replay_ideal(&replay, Lru::new(memory)),
            replay_ideal(&replay, S3Fifo::new(memory)),
        ] {
            assert_eq!(
                (result.gets, result.misses, result.records, result.refused),
                (20_000, keys, keys, 0)
            );
        }
    }

    #[test]
    fn expired_records_miss() {
        let mut replay = Replay::from_cluster(TwitterCluster::find(35).unwrap(), 1, 3060 * 200);
        replay.requests.iter_mut().for_each(|request| request.action = TraceAction::Get);
        let misses = replay_engine(&replay, 64 << 20, 1).unwrap().misses;
        assert_eq!(misses, 4, "200 seconds of one key that lives for 60");
        assert_eq!(replay_ideal(&replay, Lru::new(64 << 20)).misses, 4);
    }
}
