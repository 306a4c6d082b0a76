//! The interface through which sessions fetch missing keys from the upstream (read-through).
//!
//! On a miss, a session hands a [`FetchRequest`] to the node and queues a pending reply. The
//! request comes back when the fetch has completed or timed out, and the session then reads the key
//! again.

use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_utils::CachePadded;
use ringcache_engine::{Expiry, KeyHash, Op, Outcome, ShardId, Status};

use crate::node_control::SessionId;

/// The upstream of a node, for the sessions of one worker.
pub trait Upstream {
    /// Records that a client writes a key of this worker's shard, so that no fetched value replaces
    /// it. Called before the write is executed.
    fn note_write(&mut self, hash: KeyHash, op: &Op<'_>);

    /// Starts to fetch a missing key. `Session::handle_fetched` gets the request back.
    fn fetch(&mut self, request: Box<FetchRequest>);
}

/// A session's request to read a missing key from the upstream.
pub struct FetchRequest {
    /// The session.
    pub session_id: SessionId,
    /// Number of the request within the session.
    pub number: u32,
    /// Hash of the key.
    pub hash: KeyHash,
    /// The key, which is valid in a command line.
    pub key: Box<[u8]>,
    /// Expiry to set on the record after the read, whether or not the upstream had it.
    pub touch: Option<Expiry>,
    /// In the returned request: the outcome of the touch, or `NotFound` without one.
    pub outcome: Outcome,
}

impl FetchRequest {
    /// Creates a request without an outcome.
    pub fn new(
        session_id: SessionId,
        number: u32,
        hash: KeyHash,
        key: &[u8],
        touch: Option<Expiry>,
    ) -> Box<Self> {
        Box::new(Self {
            session_id,
            number,
            hash,
            key: key.into(),
            touch,
            outcome: Outcome::bare(Status::NotFound),
        })
    }
}

/// The shards whose missing keys can be fetched at the moment.
pub struct FetchableShards(Box<[CachePadded<AtomicBool>]>);

impl FetchableShards {
    /// Creates the set for `shards` shards. At first it is empty.
    pub fn new(shards: u16) -> Self {
        Self((0..shards).map(|_| CachePadded::default()).collect())
    }

    /// Whether a missing key of `shard` should be fetched. Costs one relaxed load.
    #[inline]
    pub fn has(&self, shard: ShardId) -> bool {
        self.0[usize::from(shard.0)].load(Ordering::Relaxed)
    }

    /// Adds or removes a shard.
    pub fn set(&self, shard: ShardId, is_fetchable: bool) {
        self.0[usize::from(shard.0)].store(is_fetchable, Ordering::Relaxed);
    }

    /// Number of shards in the set.
    pub fn count(&self) -> usize {
        self.0.iter().filter(|is_fetchable| is_fetchable.load(Ordering::Relaxed)).count()
    }
}

/// Whether the key is valid in a command line of any server.
#[inline]
pub fn is_fetchable_key(key: &[u8]) -> bool {
    key.iter().all(|byte| *byte > b' ' && *byte != 0x7f)
}

#[cfg(test)]
mod tests {
    use super::is_fetchable_key;

    #[test]
    fn keys_with_spaces_or_control_characters_are_not_fetched() {
        assert!(is_fetchable_key(b"user:1") && is_fetchable_key("gr\u{fc}n".as_bytes()));
        for key in [&b"a b"[..], b"a\r", b"a\nflush_all", b"\0", b"a\x7f"] {
            assert!(!is_fetchable_key(key), "{key:?}");
        }
    }
}
