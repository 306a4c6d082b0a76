//! Slots for jump consistent hashing (Lamping and Veach, 2014) over XXH64. Stored records depend on
//! [`position`], so it may never change.
//!
//! While a list grows from one server, a key jumps to some of the new ones. A key's position in the
//! range of its server is an arithmetic code of these jumps: first the servers that it had in
//! slightly shorter lists, then those that it gets in longer ones. So neighbouring keys move
//! together, and a slot's position can be decoded to its server in another list.
//!
//! The crates for this hash return only the last jump, so it is computed here.

use std::ops::RangeInclusive;

use xxhash_rust::xxh64::xxh64;

use super::SERVERS_MAX;

/// A list may lose this many of its first servers. Each one doubles the number of ranges that a new
/// server gets.
const SHRINK_MAX: usize = 5;

/// The lengths of the lists with which at most 3 % of the keys take a hop. In longer ones, ever
/// more ranges are smaller than a slot.
pub(super) fn fitting_lengths(first: usize) -> RangeInclusive<usize> {
    shortest(first)..=(first + 5).max(12)
}

fn shortest(first: usize) -> usize {
    first.saturating_sub(SHRINK_MAX).max(1)
}

/// A bit for each server that has a key in some list.
#[derive(Clone, Copy)]
struct Jumps(u128);

impl Jumps {
    fn of(hash: u64) -> Self {
        let mut state = hash;
        let mut server = 0;
        let mut bits = 0;
        while server < SERVERS_MAX {
            bits |= 1 << server;
            state = state.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
            let stretch = (1_u64 << 31) as f64 / ((state >> 33) + 1) as f64;
            server = ((server + 1) as f64 * stretch) as usize;
        }
        Self(bits)
    }

    /// The key's server in a list of this length.
    fn server(self, length: usize) -> usize {
        (self.0 & ((1 << length) - 1)).ilog2() as usize
    }

    /// The next server that takes the key from a list of this length.
    fn next(self, length: usize) -> Option<usize> {
        let later = self.0 >> length;
        (later != 0).then(|| length + later.trailing_zeros() as usize)
    }
}

/// A part of the interval from 0 to 1. Its width is the probability of the event that it codes.
#[derive(Clone, Copy)]
struct Span {
    start: f64,
    width: f64,
}

impl Span {
    const ALL: Self = Self { start: 0.0, width: 1.0 };

    /// The key is on `server` in a list of this length.
    fn of_server(server: usize, length: usize) -> Self {
        Self { start: server as f64 / length as f64, width: 1.0 / length as f64 }
    }

    /// `next` is the first server that takes the key from a list of this length.
    fn of_jump(length: usize, next: usize) -> Self {
        let start = length as f64 / (next + 1) as f64;
        Self { start, width: start / next as f64 }
    }

    /// The `part` of this span.
    fn narrow(self, part: Self) -> Self {
        Self { start: self.start + self.width * part.start, width: self.width * part.width }
    }

    /// Where `position` lies in this span, from 0 to 1.
    fn locate(self, position: f64) -> f64 {
        (position - self.start) / self.width
    }
}

/// The rank of a key's server in the first list, and the key's position in that server's range,
/// from 0 to 1. Cost: about six jumps.
pub(super) fn position(key: &[u8], first: usize) -> (usize, f64) {
    let hash = xxh64(key, 0);
    let jumps = Jumps::of(hash);
    let server = jumps.server(first);
    let mut span = Span::ALL;
    let mut length = server;
    while length >= shortest(first) {
        let former = jumps.server(length);
        span = span.narrow(Span::of_server(former, length));
        length = former;
    }
    length = first;
    while let Some(next) = jumps.next(length) {
        span = span.narrow(Span::of_jump(length, next));
        length = next + 1;
    }
    // The probability of no further jump, and random bits to spread these keys.
    let unused = length as f64 / SERVERS_MAX as f64;
    let random = f64::from(hash as u32) / (1_u64 << 32) as f64;
    (server, span.start + span.width * unused * random)
}

/// The inverse of [`position`]: the rank of the server of such a key in a list of `wanted` servers.
/// For a list that is too short, the keys of the servers that it lacks are spread evenly.
pub(super) fn rank(mut server: usize, mut position: f64, first: usize, wanted: usize) -> usize {
    let pick = |position: f64, length: usize| ((position * length as f64) as usize).min(length - 1);
    let mut length = server;
    while length >= shortest(first) {
        let former = pick(position, length);
        position = Span::of_server(former, length).locate(position);
        length = former;
        if server >= wanted {
            server = former;
        }
    }
    if server >= wanted {
        return pick(position, wanted);
    }
    length = first;
    loop {
        let next = ((length as f64 / position) as usize).max(length);
        if next >= wanted {
            return server;
        }
        position = Span::of_jump(length, next).locate(position);
        server = next;
        length = next + 1;
    }
}

/// A run of digits, or of other characters. Names that differ in kind at their start compare as
/// text, and the digits lie between `/` and `:`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Chunk<'a> {
    BeforeDigits(&'a [u8]),
    Number(u64),
    AfterDigits(&'a [u8]),
}

/// The positions in `list`, in the natural order in which the clients sort it: `cache-2` precedes
/// `cache-10`.
pub(super) fn natural_order(list: &[String]) -> Vec<usize> {
    fn chunk(run: &[u8]) -> Chunk<'_> {
        let digits = str::from_utf8(run).ok().filter(|_| run[0].is_ascii_digit());
        match digits.and_then(|digits| digits.parse().ok()) {
            Some(number) => Chunk::Number(number),
            None if run[0] < b'0' => Chunk::BeforeDigits(run),
            None => Chunk::AfterDigits(run),
        }
    }
    let mut order = Vec::from_iter(0..list.len());
    order.sort_by_cached_key(|at| {
        let runs = list[*at].as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
        Vec::from_iter(runs.map(chunk))
    });
    order
}

/// The choice of the clients, without slots.
#[cfg(test)]
pub(super) fn chosen(key: &[u8], length: usize) -> usize {
    Jumps::of(xxh64(key, 0)).server(length)
}
