//! How much free memory a heap needs, so that the next records find holes.
//!
//! Freed memory is usable only in a later turn, and a hole helps only if it is long enough. So a
//! full cache keeps room for two of the largest recent records. Whenever the heap takes back pages
//! that it has just returned to the kernel, that was too little, and the headroom grows.

use crate::time::Seconds;

/// The largest record is that of the last one or two windows. A window ends after this many writes
/// to extents, when they have replaced half of the shard, or after [`WINDOW_SECONDS`].
const WINDOW_WRITES: u32 = 4096;
const WINDOW_SECONDS: u32 = 8;
/// The share of a shard's memory that the headroom may always have, and that which it may have for
/// [`RECORDS_MAX`] records, in percent.
const PERCENT_MAX: [u64; 2] = [3, 6];
const RECORDS_MAX: u64 = 16;
/// No hole is kept for a record above `1 / RECORD_SHARE` of the shard's memory.
const RECORD_SHARE: u64 = 16;
/// Each second, the learned part falls by `1 / DECAY`.
const DECAY: u64 = 32;

/// The writes to the extents of a shard since the start of the current window.
#[derive(Debug, Default)]
pub(super) struct Window {
    writes: u32,
    bytes: u64,
    began: Seconds,
}

impl Window {
    pub(super) fn starting_at(began: Seconds) -> Self {
        Self { writes: 0, bytes: 0, began }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes == 0
    }

    /// Counts a new extent in a shard with `share` bytes. Returns whether the window is full.
    #[inline]
    pub(super) fn note_write(&mut self, bytes: u64, share: u64) -> bool {
        (self.writes, self.bytes) = (self.writes + 1, self.bytes + bytes);
        self.writes >= WINDOW_WRITES || self.bytes >= share / 2
    }

    #[inline]
    pub(super) fn is_old(&self, now: Seconds) -> bool {
        now.0.abs_diff(self.began.0) >= WINDOW_SECONDS
    }
}

/// The headroom of one heap.
#[derive(Debug, Default)]
pub(super) struct Headroom {
    /// The longest extent of the current and of the previous window.
    longest: [u64; 2],
    /// Bytes in addition to two records.
    learned: u64,
    /// Bytes that the heap has released lately, and not taken back.
    released: u64,
    /// The second of the last decay.
    decayed: Seconds,
}

impl Headroom {
    /// The length that a hole needs to be useful.
    #[inline]
    pub(super) fn record_bytes(&self) -> u64 {
        self.longest[0].max(self.longest[1])
    }

    /// The bytes of useful holes that the heap of a shard with `share` bytes should have.
    #[inline]
    pub(super) fn bytes(&self, share: u64) -> u64 {
        let (record, [usual, most]) = (self.record_bytes(), PERCENT_MAX.map(|it| share * it / 100));
        let least = (2 * record).min(usual.max(record));
        (least + self.learned).min((RECORDS_MAX * record).clamp(usual, most).max(least))
    }

    /// Counts a new extent. Returns whether [`Headroom::record_bytes`] has changed.
    #[inline]
    pub(super) fn note_write(&mut self, bytes: u64, share: u64) -> bool {
        if bytes <= self.longest[0] || bytes > share / RECORD_SHARE {
            return false;
        }
        // With some room for longer keys.
        self.longest[0] = bytes.next_multiple_of(if bytes > 8192 { 64 } else { 16 });
        self.longest[0] > self.longest[1]
    }

    pub(super) fn end_window(&mut self) {
        let before = self.record_bytes();
        self.longest = [0, self.longest[0]];
        self.learned = self.learned * self.record_bytes().div_ceil(64) / before.div_ceil(64).max(1);
    }

    /// Counts pages that were returned to the kernel. Taking them back at most doubles the
    /// headroom, because a long shrinking means that the load has changed.
    pub(super) fn note_release(&mut self, bytes: u64, share: u64) {
        self.released = (self.released + bytes).min(self.bytes(share));
    }

    /// Counts new pages. Returns the bytes among them that were released lately.
    pub(super) fn note_growth(&mut self, bytes: u64, share: u64) -> u64 {
        let regrown = bytes.min(self.released);
        self.released -= regrown;
        self.learned = (self.learned + regrown).min(share * PERCENT_MAX[1] / 100);
        regrown
    }

    pub(super) fn decay(&mut self, now: Seconds) {
        if std::mem::replace(&mut self.decayed, now) != now {
            self.learned -= self.learned.div_ceil(DECAY);
            self.released -= self.released.div_ceil(DECAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARE: u64 = 100 << 20;

    #[test]
    fn only_memory_that_is_taken_back_raises_the_headroom() {
        let mut headroom = Headroom::default();
        assert!(headroom.note_write(9_984, SHARE));
        headroom.note_growth(SHARE, SHARE);
        assert_eq!(headroom.bytes(SHARE), 19_968, "a cache that fills learns nothing");
        for expected in [39_936, 79_872] {
            headroom.note_release(SHARE, SHARE);
            headroom.note_growth(SHARE, SHARE);
            assert_eq!(headroom.bytes(SHARE), expected);
        }
        for _ in 0..20 {
            headroom.note_release(SHARE, SHARE);
            headroom.note_growth(SHARE, SHARE);
        }
        assert_eq!(headroom.bytes(SHARE), 3 << 20);
        (0..2).for_each(|_| headroom.end_window());
        assert_eq!(headroom.bytes(SHARE), 0, "nothing is written any more");
    }
}
