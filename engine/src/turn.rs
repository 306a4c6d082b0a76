//! Quiescent-state reclamation: memory is reused only after every reader has ended the turn it was
//! in.
//!
//! ```text
//! owner   unpublish ... stamp = retire() ................ passed(stamp)? -> reuse
//! reader  ...reads... end_turn()  ...reads...  end_turn()
//! ```
//!
//! A reader pays one load, one store and one fence per *turn*, and nothing per read. Sleeping
//! readers hold no references, so reclamation does not wait for them.
//!
//! Why this is correct: `retire` raises the global count after a place was unpublished. A reader
//! that has announced the raised count has ended its turn and now sees the place as unpublished. A
//! reader that wakes up announces the count with a sequentially consistent store and fence before
//! it reads. So either the owner sees that announcement, or the reader's first read comes after the
//! owner's check and therefore after the unpublishing. `tests/turn_model.rs` verifies this with
//! loom.

use crossbeam_utils::CachePadded;

use crate::sync::{AtomicU64, Ordering, fence};

/// The count that a sleeping reader announces.
const ASLEEP: u64 = u64::MAX;

/// The global turn count and the count that each reader announced at the start of its turn.
///
/// After unpublishing memory, the owner calls [`Turns::retire`]. It may reuse the memory once
/// [`Turns::passed`] returns true for the returned stamp.
pub struct Turns {
    count: CachePadded<AtomicU64>,
    announced: Box<[CachePadded<AtomicU64>]>,
}

impl Turns {
    /// Creates the state for `readers` readers, which are all asleep.
    pub fn new(readers: usize) -> Self {
        Self {
            count: CachePadded::new(AtomicU64::new(0)),
            announced: (0..readers).map(|_| CachePadded::new(AtomicU64::new(ASLEEP))).collect(),
        }
    }

    /// The maximum number of readers.
    pub fn readers(&self) -> usize {
        self.announced.len()
    }

    /// Starts the reader's next turn, or wakes it. It must not use anything it read before.
    #[inline]
    pub fn begin(&self, reader: usize) {
        let count = self.count.load(Ordering::SeqCst);
        self.announced[reader].store(count, Ordering::SeqCst);
        fence(Ordering::SeqCst);
    }

    /// Puts the reader to sleep. It must hold no references, and read nothing until `begin`.
    #[inline]
    pub fn sleep(&self, reader: usize) {
        self.announced[reader].store(ASLEEP, Ordering::Release);
    }

    /// Returns the stamp to wait for. Call this after the memory was unpublished.
    pub fn retire(&self) -> u64 {
        fence(Ordering::SeqCst);
        self.count.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Whether no reader can still use memory retired under `stamp`. Cost: one cache line per
    /// reader.
    pub fn passed(&self, stamp: u64) -> bool {
        fence(Ordering::SeqCst);
        self.announced.iter().all(|count| count.load(Ordering::SeqCst) >= stamp)
    }
}
