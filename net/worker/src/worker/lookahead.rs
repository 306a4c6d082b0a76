//! Prefetches the records that the next completions will need. Within a session, the cache misses
//! of many commands overlap anyway; this overlaps those of several connections.

use std::collections::VecDeque;

use ringcache_engine::{KeyHash, Reader};
use ringcache_protocol::wire::peek;
use ringcache_uring::driver::{Completion, Driver, Received};

/// Prefetches for the first key of each of the first receives among the `completions`. Returns how
/// many completions that covers.
pub(super) fn prefetch(
    completions: &VecDeque<Completion>,
    driver: &Driver,
    reader: &Reader,
) -> usize {
    let mut keys: [&[u8]; Reader::PREFETCH_KEYS_MAX] = Default::default();
    let (mut count, mut covered) = (0, 0);
    for completion in completions {
        if count == keys.len() {
            break;
        }
        covered += 1;
        if let Completion::Received { received: Received::Bytes(chunk), .. } = completion
            && let Some(key) = peek::first_key(driver.bytes(chunk))
        {
            keys[count] = key;
            count += 1;
        }
    }
    // A single miss has nothing to overlap with.
    if count > 1 {
        reader.prefetch_keys(keys[..count].iter().map(|key| KeyHash::of(key)));
    }
    covered
}
