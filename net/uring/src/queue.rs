//! A bounded lock-free single-producer, single-consumer queue.
//!
//! ```text
//!             head                 tail
//!               v                    v
//! slots  [    ][ a  ][ b  ][ c  ][    ][    ][    ][    ]
//!              consumer pops       producer pushes
//! ```
//!
//! Positions only grow, and the slot of a position is `position & mask`. The `SAFETY` comments cite
//! these rules by number:
//!
//! 1. Slots `head..tail` hold a message, all others hold none.
//! 2. Only the producer writes `tail` and the slots outside of `head..tail`.
//! 3. Only the consumer writes `head` and reads the slots inside of `head..tail`.
//! 4. Each side publishes its position with release ordering after it has written or emptied the
//!    slot, and the other side reads the position with acquire ordering before it accesses the
//!    slot.
//!
//! There is one [`Producer`] and one [`Consumer`]. Neither can be cloned, and their methods need
//! `&mut self`, so only one thread at a time uses each side. `tests/mesh_model.rs` checks this file
//! with loom.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;

use crate::sync::{Arc, AtomicUsize, CachePadded, Ordering, UnsafeCell};

struct Slots<T> {
    slots: Box<[UnsafeCell<MaybeUninit<T>>]>,
    /// Position of the oldest message.
    head: CachePadded<AtomicUsize>,
    /// Position after the newest message.
    tail: CachePadded<AtomicUsize>,
}

// SAFETY: messages move from one thread to another through the slots (so `T: Send`), and no slot is
// ever accessed by both sides at once (2 to 4).
unsafe impl<T: Send> Sync for Slots<T> {}
// SAFETY: as above; the slots own their messages.
unsafe impl<T: Send> Send for Slots<T> {}

/// The sending side of a queue.
pub struct Producer<T> {
    shared: Arc<Slots<T>>,
    tail: usize,
    /// The last known position of the consumer, read again only when the queue looks full.
    head_seen: usize,
}

/// The receiving side of a queue.
pub struct Consumer<T> {
    shared: Arc<Slots<T>>,
    head: usize,
    /// The last known position of the producer, read again only when the queue looks empty.
    tail_seen: usize,
}

/// Creates a queue for `capacity` messages, which must be a power of two.
pub fn queue<T>(capacity: usize) -> (Producer<T>, Consumer<T>) {
    assert!(capacity.is_power_of_two(), "positions are masked");
    let shared = Arc::new(Slots {
        slots: (0..capacity).map(|_| UnsafeCell::new(MaybeUninit::uninit())).collect(),
        head: CachePadded::new(AtomicUsize::new(0)),
        tail: CachePadded::new(AtomicUsize::new(0)),
    });
    let producer = Producer { shared: Arc::clone(&shared), tail: 0, head_seen: 0 };
    (producer, Consumer { shared, head: 0, tail_seen: 0 })
}

impl<T> Producer<T> {
    /// Appends `message`, or returns it if the queue is full.
    pub fn push(&mut self, message: T) -> Result<(), T> {
        let capacity = self.shared.slots.len();
        if self.tail.wrapping_sub(self.head_seen) == capacity {
            self.head_seen = self.shared.head.load(Ordering::Acquire);
            if self.tail.wrapping_sub(self.head_seen) == capacity {
                return Err(message);
            }
        }
        let slot = &self.shared.slots[self.tail & (capacity - 1)];
        // SAFETY: the slot is outside of `head..tail` (checked above, `head` only grows), so the
        // producer owns it (2), and it holds no message that would be lost (1).
        slot.with_mut(|slot| unsafe { (*slot).write(message) });
        self.tail = self.tail.wrapping_add(1);
        self.shared.tail.store(self.tail, Ordering::Release);
        Ok(())
    }
}

impl<T> Consumer<T> {
    /// Removes the oldest message.
    pub fn pop(&mut self) -> Option<T> {
        if self.is_empty() {
            return None;
        }
        let slot = &self.shared.slots[self.head & (self.shared.slots.len() - 1)];
        // SAFETY: the slot is inside of `head..tail`, so it holds a message (1), and the consumer
        // owns it (3).
        let message = slot.with_mut(|slot| unsafe { (*slot).assume_init_read() });
        self.head = self.head.wrapping_add(1);
        self.shared.head.store(self.head, Ordering::Release);
        Some(message)
    }

    /// Whether the queue is empty.
    pub fn is_empty(&mut self) -> bool {
        if self.head == self.tail_seen {
            self.tail_seen = self.shared.tail.load(Ordering::Acquire);
        }
        self.head == self.tail_seen
    }
}

impl<T> Drop for Consumer<T> {
    /// Drops the remaining messages. A message that is pushed after this is leaked, not dropped
    /// twice.
    fn drop(&mut self) {
        while self.pop().is_some() {}
    }
}
