//! The keys that a shard has lately evicted or found to be read, for the other nodes of its group.
//!
//! The journal has a fixed size. A replica that misses a part of it keeps some records too long,
//! which costs room but cannot return an old value.

/// Each half of the journal has `1 / MEMORY_SHARE` of the shard's memory, within these bytes.
const MEMORY_SHARE: u64 = 256;
const HALF_BYTES: [u64; 2] = [128 << 10, 2 << 20];

/// What has happened to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyEvent {
    Evicted,
    Read,
}

/// Entries of an event, a length and a key. They have keys, because hash seeds can differ.
#[derive(Default)]
pub(super) struct Journal {
    /// The older half comes first.
    halves: [Vec<u8>; 2],
    /// The position of the first entry.
    start: u64,
}

impl Journal {
    /// Appends an entry in a shard with `share` bytes.
    #[inline(never)]
    pub(super) fn push(&mut self, event: KeyEvent, key: &[u8], share: impl FnOnce() -> u64) {
        let [older, newer] = &mut self.halves;
        if newer.len() + 2 + key.len() > newer.capacity() {
            self.start += older.len() as u64;
            std::mem::swap(older, newer);
            newer.clear();
            newer.reserve_exact(
                (share() / MEMORY_SHARE).clamp(HALF_BYTES[0], HALF_BYTES[1]) as usize
            );
        }
        newer.extend_from_slice(&[event as u8, key.len() as u8]);
        newer.extend_from_slice(key);
    }

    #[inline]
    pub(super) fn end(&self) -> u64 {
        self.start + (self.halves[0].len() + self.halves[1].len()) as u64
    }

    /// Returns the entry at `position`, or else the oldest one, and advances the position.
    pub(super) fn next(&self, position: &mut u64) -> Option<(KeyEvent, &[u8])> {
        let ([older, newer], at) = (&self.halves, position.saturating_sub(self.start) as usize);
        let rest = if at < older.len() { &older[at..] } else { newer.get(at - older.len()..)? };
        let (&[event, length], rest) = rest.split_first_chunk()?;
        *position = self.start + at as u64 + 2 + u64::from(length);
        let event = if event == KeyEvent::Read as u8 { KeyEvent::Read } else { KeyEvent::Evicted };
        Some((event, rest.get(..length.into())?))
    }
}
