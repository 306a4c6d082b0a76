//! The sampled keys, and their state in each miniature cache.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use super::{FACTORS, RecordSize};
use crate::hash::KeyHash;
use crate::slab::Queue;

/// The keys that any miniature holds or remembers.
pub(super) type TrackedKeys = HashMap<KeyHash, TrackedKey, BuildHasherDefault<Unchanged>>;

/// A sampled key.
pub(super) struct TrackedKey {
    pub size: RecordSize,
    /// Whether the node has missed the key, and no client has stored it since.
    pub is_missed: bool,
    /// In the order of the miniatures.
    pub states: [MiniatureState; FACTORS.len()],
}

/// The state of a key in one miniature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MiniatureState {
    Absent,
    /// `ticket` identifies the key's valid entry in its queue.
    Held {
        queue: Queue,
        credit: u8,
        /// The tick of the store, or of the last repeated read.
        used: u8,
        ticket: u16,
    },
    /// Recently evicted.
    Ghost {
        ticket: u16,
    },
}

impl TrackedKey {
    pub fn new(size: RecordSize) -> Self {
        Self { size, is_missed: false, states: [MiniatureState::Absent; FACTORS.len()] }
    }
}

/// Uses a key's hash as it is, because it has a secret seed already.
#[derive(Default)]
pub(super) struct Unchanged(u64);

impl Hasher for Unchanged {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("a key hash is one word")
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}
