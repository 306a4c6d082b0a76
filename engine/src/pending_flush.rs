//! The delayed flush that all shards of a node share.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use crate::catalog::{Catalog, Field};
use crate::time::{Expiry, Now};
use crate::version::Version;

/// The delayed flush of a node, if it has one. Changes need the lock, which nobody takes while no
/// flush is pending.
#[derive(Default)]
pub(crate) struct PendingFlush {
    /// The time when it is due, as the bits of an [`Expiry`]; 0: none is pending.
    at: AtomicU32,
    /// The version of the latest request.
    requested: AtomicU64,
    lock: Mutex<()>,
    catalog: Option<Catalog>,
}

impl PendingFlush {
    pub(crate) fn new(catalog: Option<Catalog>) -> Self {
        Self { catalog, ..Self::default() }
    }

    fn set_time(&self, at: u32) {
        self.catalog.iter().for_each(|it| it.set(Field::FlushAt, at.into()));
        self.at.store(at, Ordering::Release);
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock().expect("no thread panics while it holds the lock")
    }

    /// Replaces an earlier request. Ignores one that is not newer, because it was received twice.
    pub(crate) fn request(&self, requested: Version, at: Expiry) {
        let _guard = self.lock();
        if requested.0 > self.requested.load(Ordering::Relaxed) {
            self.set_time(at.to_bits());
            self.requested.store(requested.0, Ordering::Release);
        }
    }

    /// Cancels every request, because a new authority now controls flushes.
    pub(crate) fn forget(&self) {
        let _guard = self.lock();
        self.set_time(0);
        self.requested.store(0, Ordering::Release);
    }

    /// Cancels a request with a version up to `flushed`.
    pub(crate) fn cancel(&self, flushed: Version) {
        if self.at.load(Ordering::Relaxed) != 0 {
            let _guard = self.lock();
            if self.requested.load(Ordering::Relaxed) <= flushed.0 {
                self.set_time(0);
            }
        }
    }

    /// The version of the latest request, even if it was cancelled or executed.
    #[inline]
    pub(crate) fn requested(&self) -> Version {
        Version(self.requested.load(Ordering::Acquire))
    }

    /// The version of the pending request, and the time when it is due.
    pub(crate) fn get(&self) -> Option<(Version, Expiry)> {
        let _guard = self.lock();
        let at = self.at.load(Ordering::Relaxed);
        (at != 0).then(|| (self.requested(), Expiry::from_bits(at)))
    }

    /// Whether a flush is pending and due. Cost: one load while none is pending.
    #[inline]
    pub(crate) fn is_due(&self, now: Now) -> bool {
        let at = self.at.load(Ordering::Acquire);
        at != 0 && Expiry::from_bits(at).is_past(now)
    }

    /// Calls `flush` if the flush is still due, and completes the request.
    pub(crate) fn execute(&self, now: Now, flush: impl FnOnce()) {
        let _guard = self.lock();
        if self.is_due(now) {
            flush();
            // Release ordering: a thread that sees no pending flush also sees the new flushed
            // version.
            self.set_time(0);
        }
    }
}
