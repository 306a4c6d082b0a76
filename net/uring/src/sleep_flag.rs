//! The flag that says whether a worker is asleep, so that others wake it only when necessary.
//!
//! The protocol prevents a lost wake-up: a worker finds its queues empty and goes to sleep, while
//! another worker pushes a message and sees the first one awake. So both sides store first and read
//! second, with a full fence between:
//!
//! ```text
//! sleeper                         sender
//!   asleep = true                   push(message)
//!   fence                           fence
//!   queues empty? then sleep        asleep? then clear the flag and wake
//! ```
//!
//! At least one of them sees the other's store. Both change the flag only by read-modify-write
//! operations, so that a late store cannot overwrite a newer one. `tests/mesh_model.rs` checks this
//! file with loom.

use crate::sync::{AtomicBool, Ordering, fence};

/// Whether a worker sleeps. Each worker has one, on its own cache line, which is written only when
/// the worker falls asleep or wakes up.
pub struct SleepFlag {
    asleep: AtomicBool,
}

impl SleepFlag {
    /// Creates the flag of a worker that is awake.
    pub fn new() -> Self {
        Self { asleep: AtomicBool::new(false) }
    }

    /// Marks the worker as asleep. It must check all its queues after this and before it sleeps.
    pub fn set_asleep(&self) {
        self.asleep.swap(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Marks the worker as awake.
    pub fn set_awake(&self) {
        self.asleep.swap(false, Ordering::Relaxed);
    }

    /// Whether the worker sleeps or is about to.
    pub fn is_asleep(&self) -> bool {
        self.asleep.load(Ordering::Relaxed)
    }

    /// Returns whether the caller has to wake the worker. Call it after a push. If several threads
    /// call it at once, only one gets `true`.
    pub fn must_wake(&self) -> bool {
        fence(Ordering::SeqCst);
        self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::Relaxed)
    }
}

impl Default for SleepFlag {
    fn default() -> Self {
        Self::new()
    }
}
