//! The seeded traffic that makes a cache a used one, and the check of what an upgrade has kept.

use std::time::Duration;

use ringcache_test_support::documents::document;
use ringcache_test_support::random::Random;
use ringcache_test_support::server::{Connection, Server};

use crate::error::BenchError;

/// The keys have this multiple of the cache's bytes.
const KEYS_PER_RECORD: u64 = 5;
const MEAN_VALUE_BYTES: u64 = 1_200;
const BATCH_KEYS: usize = 200;
const SHORT_TTL_SECONDS: u64 = 1;
/// Each of the long TTLs has slabs of its own.
const TTLS: [u64; 6] = [0, 0, 0, SHORT_TTL_SECONDS, 3_600, 20 * 86_400];

/// An application that stores after each miss, and knows the latest value of each key.
pub struct UsedCache {
    cache_bytes: u64,
    random: Random,
    /// By key: the number of the store whose value it may have.
    stores: Vec<Option<u64>>,
    store_count: u64,
}

/// What a read of a key has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadResult {
    /// A miss.
    Missing,
    /// The latest value.
    Current,
    /// A value that was deleted or overwritten, or has expired.
    Stale,
}

/// The records of a cache before and after a restart.
#[derive(Clone, Copy, Debug, Default)]
pub struct Survival {
    /// Records before the restart.
    pub before: usize,
    /// The number of these that it has kept.
    pub kept: usize,
    /// Stale values after the restart.
    pub stale: usize,
}

impl UsedCache {
    /// The traffic for a cache that holds `cache_bytes` of values.
    pub fn new(cache_bytes: u64, seed: u64) -> Self {
        let keys = (KEYS_PER_RECORD * cache_bytes / MEAN_VALUE_BYTES) as usize;
        Self { cache_bytes, random: Random(seed), stores: vec![None; keys], store_count: 0 }
    }

    /// Reads, stores, touches and deletes until it has written the cache `turnovers` times, and
    /// waits until the short TTLs have expired.
    pub fn run(&mut self, node: &Server, turnovers: u64) -> Result<(), BenchError> {
        let mut connection = node.connect();
        let mut written = 0;
        while written < turnovers * self.cache_bytes {
            let keys = self.use_keys(&mut connection)?;
            written += self.store(&mut connection, &keys)?;
        }
        std::thread::sleep(Duration::from_secs(SHORT_TTL_SECONDS + 2));
        Ok(())
    }

    /// Sends a batch of reads, touches and deletes. Returns the keys to store: those that were
    /// missing, and a few others.
    fn use_keys(&mut self, connection: &mut Connection) -> Result<Vec<usize>, BenchError> {
        let mut keys = Vec::new();
        let mut commands = String::new();
        for _ in 0..BATCH_KEYS {
            let position = self.random.below(1 << 30) as f64 / f64::from(1 << 30);
            let key = (position.powi(3) * self.stores.len() as f64) as usize;
            commands += &match self.random.below(40) {
                0 => {
                    self.stores[key] = None;
                    format!("md key:{key}\r\n")
                }
                1 if self.stores[key].is_some() => format!("mg key:{key} T86400\r\n"),
                _ => format!("mg key:{key}\r\n"),
            };
            keys.push(key);
        }
        connection.send(commands);
        let mut to_store = Vec::new();
        for key in keys {
            if receive_line(connection)? == "EN" || self.random.one_in(40) {
                to_store.push(key);
            }
        }
        Ok(to_store)
    }

    /// Returns the bytes of the values.
    fn store(&mut self, connection: &mut Connection, keys: &[usize]) -> Result<u64, BenchError> {
        let mut commands = Vec::new();
        let mut written = 0;
        for &key in keys {
            self.store_count += 1;
            let value = value_of(self.store_count);
            let ttl = *self.random.pick(&TTLS);
            let line = format!("ms key:{key} {} T{ttl} q\r\n", value.len());
            commands.extend([line.as_bytes(), &value, b"\r\n"].concat());
            self.stores[key] = (ttl != SHORT_TTL_SECONDS).then_some(self.store_count);
            written += value.len() as u64;
        }
        connection.send(commands);
        let reply = connection.try_ask("mn")?;
        if reply != "MN" {
            return Err(BenchError::UnexpectedReply { request: "ms", reply });
        }
        Ok(written)
    }

    /// Reads each key. These reads do not count as a use.
    pub fn read_all(&self, node: &Server) -> Result<Vec<ReadResult>, BenchError> {
        let mut connection = node.connect();
        let mut results = Vec::new();
        for stores in self.stores.chunks(BATCH_KEYS) {
            let keys = results.len()..results.len() + stores.len();
            connection.send(String::from_iter(keys.map(|key| format!("mg key:{key} v u\r\n"))));
            for store in stores {
                let line = receive_line(&mut connection)?;
                results.push(match connection.value(&line) {
                    None => ReadResult::Missing,
                    value if value == store.map(value_of) => ReadResult::Current,
                    Some(_) => ReadResult::Stale,
                });
            }
        }
        Ok(results)
    }
}

impl Survival {
    /// Compares two results of [`UsedCache::read_all`].
    pub fn between(before: &[ReadResult], after: &[ReadResult]) -> Self {
        let mut survival = Self::default();
        for (before, after) in before.iter().zip(after) {
            survival.before += usize::from(*before == ReadResult::Current);
            survival.kept += usize::from(*before == ReadResult::Current && before == after);
            survival.stale += usize::from(*after == ReadResult::Stale);
        }
        survival
    }
}

fn receive_line(connection: &mut Connection) -> Result<String, BenchError> {
    connection.try_receive_line().map_err(|error| BenchError::Disconnected { source: Some(error) })
}

/// Most values are in slabs, and the others in both kinds of extents.
fn value_of(store: u64) -> Vec<u8> {
    let bytes = match store % 100 {
        0 => 20_000,
        1..=5 => 3_000,
        _ => 400 + store % 1_000,
    };
    document(0, store, bytes as usize)
}
