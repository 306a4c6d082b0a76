//! The marks by which a migration recognizes its copies.
//!
//! A copy is marked by its CAS unique. Any write by a client replaces the mark, except for a touch,
//! which shows in the expiry. A migration therefore changes only its own copies, and recognizes
//! them after a restart. Marks are lower than the versions that nodes issue.
//!
//! ```text
//! hash of the server's name and the key (32 bits), expiry (14), counter (10)
//! ```
//!
//! The marks of earlier releases have another hash of 36 bits, and a counter.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const MARK_BITS: u32 = 56;
const HASH_BITS: u32 = 32;
const EARLIER_HASH_BITS: u32 = 36;
const COUNTER_BITS: u32 = 10;
/// A mark has the remainder of its expiry by this number, or the number itself for none.
const EXPIRIES: u64 = (1 << (MARK_BITS - HASH_BITS - COUNTER_BITS)) - 1;
/// Almost all marks are in this range. A memcached counts its CAS uniques from 1 and stays below.
pub(super) const MARKS: std::ops::Range<u64> = 1 << 40..1 << MARK_BITS;
/// Servers count time in whole seconds, each with its own clock.
pub(super) const EXPIRY_TOLERANCE_SECONDS: u32 = 3;

/// A seed for each old server.
pub(super) struct CopyMarks(Vec<u64>);

impl CopyMarks {
    pub fn new<'n>(servers: impl Iterator<Item = &'n str>) -> Self {
        Self(servers.map(|name| xxh3_64(name.as_bytes())).collect())
    }

    pub fn create(&self, server: u16, key: &[u8], expires: u32, counter: u64) -> u64 {
        let hash = hash(key, !self.0[usize::from(server)], HASH_BITS);
        hash << (MARK_BITS - HASH_BITS)
            | expiry_bits(expires) << COUNTER_BITS
            | (counter % (1 << COUNTER_BITS))
    }

    /// The server from which a record with this CAS `unique` was copied.
    pub fn server_of(&self, key: &[u8], unique: u64) -> Option<u16> {
        let is_its = |seed: &u64| {
            has_hash(unique, key, !seed, HASH_BITS)
                || has_hash(unique, key, *seed, EARLIER_HASH_BITS)
        };
        self.0.iter().position(is_its).map(|at| at as u16)
    }

    /// Whether a copy with this `mark` has got the expiry `expires` later.
    pub fn is_touched(&self, key: &[u8], mark: u64, expires: u32) -> bool {
        let marked = mark >> COUNTER_BITS & EXPIRIES;
        let distance = marked.abs_diff(expiry_bits(expires));
        let differs = (marked == EXPIRIES) != (expires == 0)
            || distance.min(EXPIRIES - distance) > EXPIRY_TOLERANCE_SECONDS.into();
        differs && self.0.iter().any(|seed| has_hash(mark, key, !seed, HASH_BITS))
    }
}

fn hash(key: &[u8], seed: u64, bits: u32) -> u64 {
    (xxh3_64_with_seed(key, seed) >> (u64::BITS - bits)).max(1)
}

fn has_hash(unique: u64, key: &[u8], seed: u64, bits: u32) -> bool {
    unique >> (MARK_BITS - bits) == hash(key, seed, bits)
}

fn expiry_bits(expires: u32) -> u64 {
    if expires == 0 { EXPIRIES } else { u64::from(expires) % EXPIRIES }
}
