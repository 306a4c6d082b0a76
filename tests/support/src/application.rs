//! An application that keeps a cache full: it reads keys of skewed popularity, and stores after
//! each miss.

use std::collections::BTreeSet;

use crate::documents::document;
use crate::random::Random;
use crate::server::{Connection, Server};

/// The keys have this multiple of the cache's bytes.
const KEYS_PER_RECORD: u64 = 8;
/// Reads with which the hits are measured.
const SAMPLE_READS: usize = 4000;
/// Values begin at this many places of one text, so that they shrink only to about a third.
const VALUE_STARTS: usize = 1 << 20;

/// The load for a cache of one size.
pub struct Application {
    cache_bytes: u64,
    /// The lengths of the values, which the keys have in turn.
    sizes: Vec<usize>,
    keys: u64,
    /// One long document. Each value is a slice of it.
    text: Vec<u8>,
    random: Random,
}

impl Application {
    /// An application for a cache that holds `cache_bytes` in all groups together.
    pub fn new(cache_bytes: u64, sizes: &[usize]) -> Self {
        let mean = sizes.iter().map(|size| record_bytes(*size)).sum::<u64>() / sizes.len() as u64;
        let keys = KEYS_PER_RECORD * cache_bytes / mean;
        let text = document(0, 0, sizes.iter().copied().max().unwrap_or(0) + VALUE_STARTS);
        Self { cache_bytes, sizes: sizes.to_vec(), keys, text, random: Random(1) }
    }

    /// Runs until the misses have written the whole cache this many times.
    pub fn run(&mut self, node: &Server, turnovers: f64) {
        let (mut connection, mut written) = (node.connect(), 0);
        let batch = (self.keys / KEYS_PER_RECORD / 32).clamp(1, 500) as usize;
        while (written as f64) < turnovers * self.cache_bytes as f64 {
            let (keys, mut stores) = (draw(&mut self.random, self.keys, batch), Vec::new());
            for key in BTreeSet::from_iter(misses(&mut connection, &keys, "")) {
                let size = self.sizes[key as usize % self.sizes.len()];
                let command = format!("ms page:{key} {size} q\r\n");
                let value = &self.text[key as usize * 997 % VALUE_STARTS..][..size];
                for part in [command.as_bytes(), value, b"\r\n"] {
                    stores.extend_from_slice(part);
                }
                written += record_bytes(size);
            }
            stores.extend_from_slice(b"mn\r\n");
            connection.send(stores);
            // A store may fail during a failover, and then is repeated after the next miss.
            while !connection.receive_line().starts_with("MN") {}
        }
    }

    /// The share of a fixed sample of reads that hit. They do not count as a use.
    pub fn hits(&self, node: &Server) -> f64 {
        let (keys, mut connection) =
            (draw(&mut Random(2), self.keys, SAMPLE_READS), node.connect());
        let missed: usize =
            keys.chunks(100).map(|keys| misses(&mut connection, keys, " u").len()).sum();
        1.0 - missed as f64 / SAMPLE_READS as f64
    }
}

fn record_bytes(size: usize) -> u64 {
    size as u64 + 50
}

/// Keys with a Zipf popularity of 0.8.
fn draw(random: &mut Random, keys: u64, count: usize) -> Vec<u64> {
    let key =
        |_| ((random.below(1 << 30) as f64 / f64::from(1 << 30)).powi(5) * keys as f64) as u64;
    (0..count).map(key).collect()
}

fn misses(connection: &mut Connection, keys: &[u64], flags: &str) -> Vec<u64> {
    connection.send(String::from_iter(keys.iter().map(|key| format!("mg page:{key}{flags}\r\n"))));
    keys.iter().copied().filter(|_| !connection.receive_line().starts_with("HD")).collect()
}
