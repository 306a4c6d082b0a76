//! Prefetches the buckets and records of upcoming writes.
//!
//! A write accesses its bucket and the record that it replaces, and each access can be a cache
//! miss. Reads are parsed ahead and executed as a batch ([`super::read_batch`]). Writes must be
//! executed in order, so only their memory is prefetched:
//!
//! ```text
//! at command n:   load the bucket of n + 2,   probe that of n + 1 and load its record,   execute n
//! ```
//!
//! Prefetching twice as far ahead was not faster (docs/decisions/0013-write-prefetch.md). The
//! results are only hints: a wrong key, or one that belongs to another worker, costs time but does
//! no harm.

use ringcache_engine::{KeyHash, Reader};

use crate::wire::peek;

/// How many writes ahead the bucket is prefetched.
const AHEAD: usize = 2;
/// How many writes ahead the record is prefetched.
const RECORD_AHEAD: usize = 1;

/// A write in the input that has not been executed yet.
#[derive(Clone, Copy)]
struct UpcomingWrite {
    /// Its offset in the input.
    at: usize,
    hash: KeyHash,
}

/// The next writes in the input after the current command.
#[derive(Default)]
pub struct WritePrefetch {
    ahead: [Option<UpcomingWrite>; AHEAD],
    /// Offset of the first command that has not been parsed yet.
    parsed_until: usize,
}

impl WritePrefetch {
    /// Prefetches memory for the writes after the current one, which is at the start of `rest` and
    /// `at` bytes into the input. Cost: partial parsing of one command line, and of one more at the
    /// first write of each input.
    #[inline]
    pub fn advance(&mut self, rest: &[u8], at: usize, reader: &Reader) {
        if self.parsed_until <= at {
            self.ahead = [None; AHEAD];
            self.parsed_until = at + peek::write(rest).map_or(0, |peeked| peeked.bytes);
        }
        while let Some(upcoming) = self.ahead[0]
            && upcoming.at <= at
        {
            self.ahead.rotate_left(1);
            self.ahead[AHEAD - 1] = None;
        }
        if let Some(upcoming) = self.ahead[RECORD_AHEAD - 1] {
            reader.probe(reader.prefetch_bucket(upcoming.hash), upcoming.hash);
        }
        for index in 0..AHEAD {
            if self.ahead[index].is_none() {
                self.ahead[index] = self.parse_next(rest, at);
                let Some(upcoming) = self.ahead[index] else { break };
                reader.prefetch_bucket(upcoming.hash);
            }
        }
    }

    /// Parses the next write.
    #[inline]
    fn parse_next(&mut self, rest: &[u8], at: usize) -> Option<UpcomingWrite> {
        let start = self.parsed_until;
        let peeked = peek::write(rest.get(start - at..)?)?;
        self.parsed_until = start + peeked.bytes;
        Some(UpcomingWrite { at: start, hash: KeyHash::of(peeked.key) })
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::{Engine, EngineOptions};

    use super::*;

    const INPUT: &[u8] = b"set a 0 0 1\r\n1\r\ndelete b\r\nset c 0 0 2 noreply\r\n12\r\n\
                           get d\r\nset e 0 0 1\r\n1\r\n";

    fn offset_of(text: &[u8]) -> usize {
        INPUT
            .windows(text.len())
            .position(|window| window == text)
            .expect("the text is part of the input")
    }

    #[test]
    fn the_next_two_writes_are_prefetched_up_to_a_read() {
        let options = EngineOptions { memory_bytes: 8 << 20, ..EngineOptions::default() };
        let (engine, _shards) = Engine::open(&options, 1).expect("memory");
        let reader = engine.reader();
        let mut write_prefetch = WritePrefetch::default();
        let mut seen = |command: &[u8]| {
            let at = offset_of(command);
            write_prefetch.advance(&INPUT[at..], at, &reader);
            write_prefetch
                .ahead
                .map(|upcoming| upcoming.map(|upcoming| (upcoming.at, upcoming.hash)))
        };
        let write = |command: &[u8], key: &[u8]| Some((offset_of(command), KeyHash::of(key)));
        assert_eq!(seen(b"set a"), [write(b"delete b", b"b"), write(b"set c", b"c")]);
        assert_eq!(seen(b"delete b"), [write(b"set c", b"c"), None]);
        assert_eq!(seen(b"set c"), [None, None]);
        assert_eq!(seen(b"set e"), [None, None], "no command follows");
    }

    #[test]
    fn prefetching_restarts_after_a_read() {
        let options = EngineOptions { memory_bytes: 8 << 20, ..EngineOptions::default() };
        let (engine, _shards) = Engine::open(&options, 1).expect("memory");
        let reader = engine.reader();
        let mut write_prefetch = WritePrefetch::default();
        write_prefetch.advance(INPUT, 0, &reader);
        let at = offset_of(b"set c");
        write_prefetch.advance(&INPUT[at..], at, &reader);
        assert!(write_prefetch.ahead.iter().all(Option::is_none), "a get follows");
    }
}
