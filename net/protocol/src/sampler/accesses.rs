//! The accesses to sampled keys, on their way from all workers to the thread that simulates other
//! amounts of memory.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};

use ringcache_engine::{KeyAccess, KeySample};

/// The workers' end of a bounded queue. Sending takes no lock and no system call, as long as the
/// receiver only polls.
pub struct AccessFeed {
    sender: SyncSender<KeyAccess>,
    /// The weight of the wanted sample.
    weight: AtomicU32,
    dropped: AtomicU64,
}

impl AccessFeed {
    /// Creates a queue for `capacity` accesses.
    pub fn new(capacity: usize) -> (Self, Receiver<KeyAccess>) {
        let (sender, receiver) = mpsc::sync_channel(capacity);
        let weight = AtomicU32::new(KeySample::LARGEST.weight());
        (Self { sender, weight, dropped: AtomicU64::new(0) }, receiver)
    }

    /// Chooses the keys whose accesses are wanted. Samplers follow at the end of their period.
    pub fn set_sample(&self, sample: KeySample) {
        self.weight.store(sample.weight(), Ordering::Relaxed);
    }

    /// Returns the number of accesses that found the queue full since the last call.
    pub fn take_dropped(&self) -> u64 {
        self.dropped.swap(0, Ordering::Relaxed)
    }

    pub(super) fn sample(&self) -> KeySample {
        KeySample::one_in(self.weight.load(Ordering::Relaxed))
    }

    pub(super) fn send(&self, access: KeyAccess) {
        if self.sender.try_send(access).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}
