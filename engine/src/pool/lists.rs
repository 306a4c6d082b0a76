//! Free memory: address space, and slabs that were not returned to the kernel.

use crate::free_space::FreeSpace;
use crate::memory::{Arena, UnusedRange};

/// The free lists, protected by the lock.
pub(super) struct FreeLists {
    slab_bytes: u64,
    pub(super) free: FreeSpace,
    /// Warm slabs.
    pub(super) slabs: Vec<u32>,
    /// The fewest warm slabs since memory was last returned to the kernel. This many have been idle
    /// since then.
    idle: usize,
}

impl FreeLists {
    /// Lists without warm memory.
    pub(super) fn new(slab_bytes: u64, free: FreeSpace) -> Self {
        Self { slab_bytes, free, slabs: Vec::new(), idle: 0 }
    }

    /// Bytes of the warm slabs.
    pub(super) fn warm(&self) -> u64 {
        self.slabs.len() as u64 * self.slab_bytes
    }

    /// Takes the warm slab that was freed last.
    pub(super) fn take_warm(&mut self) -> Option<u32> {
        let number = self.slabs.pop();
        self.idle = self.idle.min(self.slabs.len());
        number
    }

    /// Returns warm memory to the kernel until at most `bytes_max` bytes of it are left.
    pub(super) fn trim(&mut self, arena: &Arena, bytes_max: u64) {
        while self.warm() > bytes_max && self.release_one_warm(arena) {}
    }

    /// Returns the memory to the kernel that has stayed warm since the last call, except for
    /// `bytes_kept`.
    pub(super) fn release_idle(&mut self, arena: &Arena, bytes_kept: u64) {
        self.trim(arena, bytes_kept.max(self.warm() - self.idle as u64 * self.slab_bytes));
        self.idle = self.slabs.len();
    }

    /// Returns a warm slab to the kernel and to the free space. False if none is warm.
    pub(super) fn release_one_warm(&mut self, arena: &Arena) -> bool {
        let Some(number) = self.take_warm() else { return false };
        // It has no owner, and it was recycled, so no reader uses it.
        let offset = u64::from(number) * self.slab_bytes;
        arena.decommit(UnusedRange { offset, bytes: self.slab_bytes });
        self.free.put(number..number + 1);
        true
    }
}
