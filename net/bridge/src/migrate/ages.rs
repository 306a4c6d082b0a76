//! Converts idle times to the ages by which a node evicts: the room that younger records take.

use std::collections::BTreeMap;

use ringcache_protocol::client::CopyAge;

use crate::fleet::ListedKey;

/// The bytes of each [`ListedKey::age`], on both sides together.
#[derive(Default)]
pub(super) struct BytesByAge(BTreeMap<i64, u64>);

/// For each age, the bytes of all records up to it, in percent of the new cache's memory.
#[derive(Default)]
pub(super) struct AgeRanking(BTreeMap<i64, u16>);

impl BytesByAge {
    pub fn add(&mut self, listed: &ListedKey) {
        *self.0.entry(listed.age()).or_default() += u64::from(listed.bytes);
    }

    pub fn rank(self, memory_bytes: u64) -> AgeRanking {
        let ranks = self.0.into_iter().scan(0, |sum, (age, bytes)| {
            *sum += bytes;
            Some((age, (*sum * 100).div_ceil(memory_bytes.max(1)).try_into().unwrap_or(u16::MAX)))
        });
        AgeRanking(ranks.collect())
    }
}

impl AgeRanking {
    /// The age for the copy of `listed` that has this CAS `unique`.
    pub fn age_of(&self, listed: &ListedKey, unique: u64) -> CopyAge {
        let ListedKey { idle_seconds, was_read, .. } = *listed;
        let newer_percent = self.0.get(&listed.age()).copied().unwrap_or(0);
        CopyAge { unique, newer_percent, idle_seconds, was_read }
    }
}
