//! Tells a worker which other workers have sent it messages, so that it need not read all queues.
//!
//! ```text
//! receiver                        sender
//!   clear the bits                  push(message)
//!   fence                           fence
//!   read these queues               is the bit clear? then set it
//! ```
//!
//! A sender that finds its bit set leaves the cache line alone: the receiver has yet to clear it,
//! and then sees the message. `tests/mesh_model.rs` checks this file with loom.

use crate::sync::{AtomicU64, CachePadded, Ordering, fence};

const WORDS: usize = 4;
/// The highest number of senders.
pub const SENDERS_MAX: usize = WORDS * 64;

/// One bit for each sender. Any thread may ring, and one thread takes the bits.
pub struct Doorbell(CachePadded<[AtomicU64; WORDS]>);

/// A set of senders. As an iterator, it removes and returns the lowest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Senders([u64; WORDS]);

impl Doorbell {
    /// Creates a bell that has not rung.
    pub fn new() -> Self {
        Self(CachePadded::new(std::array::from_fn(|_| AtomicU64::new(0))))
    }

    /// Call this after a push, and before [`must_wake`](crate::sleep_flag::SleepFlag::must_wake).
    pub fn ring(&self, sender: u16) {
        let word = &self.0[usize::from(sender / 64)];
        let bit = 1 << (sender % 64);
        fence(Ordering::SeqCst);
        if word.load(Ordering::Relaxed) & bit == 0 {
            word.fetch_or(bit, Ordering::Release);
        }
    }

    /// Whether no sender has rung since the last [`Doorbell::take`].
    #[inline]
    pub fn is_silent(&self) -> bool {
        self.0.iter().fold(0, |all, word| all | word.load(Ordering::Relaxed)) == 0
    }

    /// Adds the senders that have rung to `senders`. Read their queues afterwards.
    pub fn take(&self, senders: &mut Senders) {
        for (word, known) in self.0.iter().zip(&mut senders.0) {
            if word.load(Ordering::Relaxed) != 0 {
                *known |= word.swap(0, Ordering::Acquire);
            }
        }
        fence(Ordering::SeqCst);
    }
}

impl Default for Doorbell {
    fn default() -> Self {
        Self::new()
    }
}

impl Senders {
    /// Adds a sender.
    pub fn insert(&mut self, sender: u16) {
        self.0[usize::from(sender / 64)] |= 1 << (sender % 64);
    }

    /// Whether there is no sender.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.iter().fold(0, |all, word| all | word) == 0
    }
}

impl Iterator for Senders {
    type Item = u16;

    fn next(&mut self) -> Option<u16> {
        let (index, word) = (0..).zip(&mut self.0).find(|(_, word)| **word != 0)?;
        let bit = word.trailing_zeros() as u16;
        *word &= *word - 1;
        Some(64 * index + bit)
    }
}
