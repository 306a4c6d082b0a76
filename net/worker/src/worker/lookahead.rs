//! Prefetches the records that the next completions will need. Within a session, the cache misses
//! of many commands overlap anyway; this overlaps those of several connections.

use std::collections::VecDeque;

use arrayvec::ArrayVec;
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
    // A lone request comes with the completion of the last reply.
    if completions.len() <= 2 {
        return completions.len();
    }
    let (mut chunks, mut covered) = (ArrayVec::<_, { Reader::PREFETCH_KEYS_MAX }>::new(), 0);
    for completion in completions {
        if let Completion::Received { received: Received::Bytes(chunk), .. } = completion
            && chunks.try_push(chunk).is_err()
        {
            break;
        }
        covered += 1;
    }
    // A single miss has nothing to overlap with.
    if chunks.len() > 1 {
        let keys = chunks.iter().filter_map(|chunk| peek::first_key(driver.bytes(chunk)));
        reader.prefetch_keys(keys.map(KeyHash::of));
    }
    covered
}
