//! Tests of the eviction policy with records that are first read long after they were stored.
//! Delays are given in percent of a *turnover*: the number of records that fill the memory.

use ringcache_engine::{EngineOptions, Expiry, KeyHash, Lookup, Op, Store};

use crate::harness::{Node, Random};

const MEMORY_BYTES: u64 = 4 << 20;
const VALUE: [u8; 400] = [7; 400];
/// The number of records that fill the memory. In addition to its value, each takes 28 bytes of
/// header, its key, and 12 bytes of the index.
const TURNOVER: u64 = MEMORY_BYTES / 450;
/// Keys starting at this number belong to the hot set.
const HOT: u64 = 1 << 32;

/// A client that stores records and reads each of them once.
struct Client {
    node: Node,
    random: Random,
    next: u64,
}

impl Client {
    fn new(seed: u64) -> Client {
        let options = EngineOptions { memory_bytes: MEMORY_BYTES, ..EngineOptions::default() };
        Client { node: Node::open(&options), random: Random(seed), next: 0 }
    }

    fn set(&mut self, key: u64) {
        let store = Store::set(&VALUE, 0, Expiry::NEVER);
        self.node.apply(&key.to_le_bytes(), Op::Store(store));
    }

    fn get(&mut self, key: u64) -> bool {
        let (hash, key) = (KeyHash::of(&key.to_le_bytes()), key.to_le_bytes());
        let found = self.node.reader.get(hash, &key, self.node.now);
        if let Lookup::Hit(record) = &found {
            record.mark_access(self.node.now.seconds);
        }
        matches!(found, Lookup::Hit(_))
    }

    /// Stores `count` records and after each one reads the record that was stored `delay` records
    /// earlier. Every store comes with four gets of a hot set of `hot` keys; a miss stores the key
    /// again. Returns the fractions of reads and of hot gets that hit.
    fn run(&mut self, count: u64, delay: u64, hot: u64) -> (f64, f64) {
        let (mut found, mut hot_found) = (0, 0);
        for _ in 0..count {
            self.set(self.next);
            self.next += 1;
            found += u64::from(self.next >= delay && self.get(self.next - delay));
            hot_found += self.use_hot_set(hot);
        }
        (found as f64 / count as f64, hot_found as f64 / (4 * count) as f64)
    }

    /// Like [`Client::run`], for sessions: each is read three times, and stored again after the
    /// first two reads.
    fn run_sessions(&mut self, count: u64, delay: u64, hot: u64) -> (f64, f64) {
        let (mut found, mut hot_found) = (0, 0);
        for _ in 0..count {
            self.set(self.next);
            self.next += 1;
            for read in 1..=3 {
                let Some(key) = self.next.checked_sub(read * delay) else { break };
                found += u64::from(self.get(key));
                if read < 3 {
                    self.set(key);
                }
            }
            hot_found += self.use_hot_set(hot);
        }
        (found as f64 / (3 * count) as f64, hot_found as f64 / (4 * count) as f64)
    }

    /// Like [`Client::run`], for pages that are stored only after a miss and requested twice.
    /// Returns the fraction of second requests that hit.
    fn run_pages(&mut self, count: u64, delay: u64, hot: u64) -> f64 {
        let mut found = 0;
        for _ in 0..count {
            self.get_or_set(self.next);
            self.next += 1;
            found += u64::from(self.next >= delay && self.get_or_set(self.next - delay));
            self.use_hot_set(hot);
        }
        found as f64 / count as f64
    }

    /// Reads four keys of a hot set, stores the missing ones, and ends every 16th turn. Returns the
    /// number of hits.
    fn use_hot_set(&mut self, hot: u64) -> u64 {
        let mut found = 0;
        for _ in 0..if hot > 0 { 4 } else { 0 } {
            let key = HOT + self.random.below(hot);
            found += u64::from(self.get_or_set(key));
        }
        if self.next.is_multiple_of(16) {
            self.node.maintain();
        }
        found
    }

    /// Reads a key, and stores it after a miss. Returns whether it was a hit.
    fn get_or_set(&mut self, key: u64) -> bool {
        let is_found = self.get(key);
        if !is_found {
            self.set(key);
        }
        is_found
    }
}

#[test]
fn records_stay_until_their_first_read() {
    for delay_percent in [10, 20, 40, 60, 80] {
        let mut client = Client::new(delay_percent);
        let delay = TURNOVER * delay_percent / 100;
        client.run(2 * TURNOVER, delay, 0);
        let (found, _) = client.run(2 * TURNOVER, delay, 0);
        assert!(
            found > 0.98,
            "{found:.3} of the records are found after {delay_percent} % of a turnover"
        );
    }
}

#[test]
fn a_hot_set_and_records_that_are_read_once_both_stay() {
    for delay_percent in [10, 20, 40, 60] {
        let mut client = Client::new(delay_percent);
        let (delay, hot) = (TURNOVER * delay_percent / 100, TURNOVER / 5);
        client.run(2 * TURNOVER, delay, hot);
        let (found, hot_found) = client.run(2 * TURNOVER, delay, hot);
        let case = format!(
            "{found:.3} and {hot_found:.3} of the hot set after {delay_percent} % of a turnover"
        );
        assert!(found > 0.95 && hot_found > 0.97, "{case}");
    }
}

/// Cleaning moves the live records of sparse slabs. This must not keep them longer than newer ones.
#[test]
fn sessions_that_are_stored_again_after_each_read_stay() {
    let mut client = Client::new(3);
    let (delay, hot) = (TURNOVER / 5, TURNOVER / 5);
    client.run_sessions(2 * TURNOVER, delay, hot);
    let (found, hot_found) = client.run_sessions(2 * TURNOVER, delay, hot);
    assert!(
        found > 0.95 && hot_found > 0.95,
        "{found:.3} and {hot_found:.3} of the hot set are found"
    );
}

#[test]
fn pages_stay_between_two_requests() {
    let mut client = Client::new(4);
    let (delay, hot) = (TURNOVER * 6 / 10, TURNOVER / 5);
    client.run_pages(2 * TURNOVER, delay, hot);
    let found = client.run_pages(2 * TURNOVER, delay, hot);
    assert!(found > 0.9, "{found:.3} of the second requests hit");
}

/// Records that nobody reads must not evict a working set of more than half of the memory.
#[test]
fn records_without_reads_do_not_evict_the_working_set() {
    let mut client = Client::new(1);
    let (never, hot) = (TURNOVER * 100, TURNOVER * 6 / 10);
    client.run(3 * TURNOVER, never, hot);
    let (_, hot_found) = client.run(2 * TURNOVER, never, hot);
    assert!(hot_found > 0.95, "{hot_found:.3} of the working set is found");
}

/// A hot set has filled the cache; then records are read once, half a turnover after their store.
#[test]
fn evictions_follow_a_change_of_the_pattern() {
    let mut client = Client::new(2);
    client.run(2 * TURNOVER, 100 * TURNOVER, TURNOVER);
    client.run(2 * TURNOVER, TURNOVER / 2, TURNOVER / 10);
    let (found, _) = client.run(TURNOVER, TURNOVER / 2, TURNOVER / 10);
    assert!(found > 0.95, "{found:.3} of the records are found after the change");
}
