//! The keys of pending replies.

use ringcache_engine::KeyHash;

use super::Keys;

/// A Bloom filter of 1024 bits with one bit per key. With 30 keys, the false-positive rate is about
/// 1 in 30.
#[derive(Clone, Copy, Default)]
pub(super) struct KeyFilter([u64; 16]);

impl KeyFilter {
    pub(super) fn insert(&mut self, keys: Keys) {
        match keys {
            Keys::One(hash) => self.0[word(hash)] |= bit(hash),
            Keys::All => self.0 = [u64::MAX; 16],
        }
    }

    #[inline]
    pub(super) fn may_contain(&self, keys: Keys) -> bool {
        match keys {
            Keys::One(hash) => self.0[word(hash)] & bit(hash) != 0,
            Keys::All => self.0 != [0; 16],
        }
    }
}

#[inline]
fn word(hash: KeyHash) -> usize {
    (hash.0 >> 32 & 15) as usize
}

#[inline]
fn bit(hash: KeyHash) -> u64 {
    1 << (hash.0 >> 36 & 63)
}
