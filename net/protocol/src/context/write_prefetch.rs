//! Prefetches the buckets and records of consecutive writes.
//!
//! A write accesses its bucket and the record that it replaces, and each access can be a cache
//! miss. Reads are parsed ahead and executed as a batch ([`super::read_batch`]). Writes must be
//! executed in order, so only their memory is prefetched, for a group of up to
//! [`Reader::PREFETCH_KEYS_MAX`] at once (docs/decisions/0013-write-prefetch.md). Plain sets
//! do that themselves (`command/text/set_group.rs`).
//!
//! The results are only hints: a wrong key, or one that belongs to another worker, costs time but
//! does no harm.

use ringcache_engine::{KeyHash, Reader};

use crate::wire::peek;

/// Tracks how far the writes in the input have been prefetched.
#[derive(Default)]
pub struct WritePrefetch {
    /// Offset of the first command after the last group.
    group_end: usize,
}

impl WritePrefetch {
    /// Prefetches the group of writes at the start of `rest`, which is `at` bytes into the input.
    /// Does nothing within a group. Cost: a partial parse and at most one hash per write.
    #[inline]
    pub fn advance(&mut self, rest: &[u8], at: usize, reader: &Reader) {
        if at >= self.group_end {
            self.group_end = at + prefetch_group(rest, reader);
        }
    }
}

/// Prefetches the writes at the start of `input`, and returns their length in bytes.
fn prefetch_group(input: &[u8], reader: &Reader) -> usize {
    let mut keys: [&[u8]; Reader::PREFETCH_KEYS_MAX] = Default::default();
    let (mut count, mut bytes) = (0, 0);
    while count < keys.len()
        && let Some(write) = input.get(bytes..).and_then(peek::write)
    {
        keys[count] = write.key;
        count += 1;
        bytes += write.bytes;
    }
    // Prefetching only pays off if the cache misses of several writes overlap.
    if count > 1 {
        reader.prefetch_keys(keys[..count].iter().map(|key| KeyHash::of(key)));
    }
    bytes
}

#[cfg(test)]
mod tests {
    use ringcache_engine::{Engine, EngineOptions};

    use super::*;

    /// For each command, the index of the command after its group. An end beyond the input counts
    /// as one more command.
    fn group_ends(commands: &[&str]) -> Vec<usize> {
        let options = EngineOptions { memory_bytes: 8 << 20, ..EngineOptions::default() };
        let (engine, _shards) = Engine::open(&options, 1).expect("memory");
        let (reader, input) = (engine.reader(), commands.concat());
        let offsets: Vec<_> = (0..=commands.len()).map(|n| commands[..n].concat().len()).collect();
        let mut prefetch = WritePrefetch::default();
        let advance = |&at: &usize| {
            prefetch.advance(&input.as_bytes()[at..], at, &reader);
            offsets.partition_point(|&offset| offset < prefetch.group_end)
        };
        offsets[..commands.len()].iter().map(advance).collect()
    }

    #[test]
    fn a_group_ends_at_a_read_and_the_next_starts_after_it() {
        let commands = [
            "set a 0 0 1\r\n1\r\n",
            "delete b\r\n",
            "set c 0 0 2 noreply\r\n12\r\n",
            "get d\r\n",
            "set e 0 0 1\r\n1\r\n",
            "incr f 1\r\n",
        ];
        assert_eq!(group_ends(&commands), [3, 3, 3, 3, 6, 6]);
    }

    #[test]
    fn many_writes_are_divided_into_groups() {
        const GROUP: usize = Reader::PREFETCH_KEYS_MAX;
        let ends = group_ends(&["delete a\r\n"; GROUP + 2]);
        assert_eq!(ends, [&[GROUP; GROUP][..], &[GROUP + 2; 2]].concat());
    }

    #[test]
    fn a_write_whose_data_is_incomplete_ends_its_group() {
        assert_eq!(group_ends(&["delete a\r\n", "set b 0 0 900\r\nabc"]), [3, 3]);
    }
}
