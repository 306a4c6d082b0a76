//! Free memory: address space, and memory that was not returned to the kernel.

use std::collections::VecDeque;

use crate::memory::{Arena, UnusedRange};
use crate::pool::FreeSpace;

/// Maximum number of warm runs; the oldest is released first.
const WARM_RUNS_MAX: usize = 64;

/// A free run whose first `resident` bytes, whole pages, are still in memory.
#[derive(Clone, Copy)]
pub(super) struct WarmRun {
    pub(super) number: u32,
    pub(super) slabs: u32,
    pub(super) resident: u64,
}

/// The free lists, protected by the lock.
pub(super) struct FreeLists {
    slab_bytes: u64,
    pub(super) free: FreeSpace,
    /// Warm slabs.
    pub(super) slabs: Vec<u32>,
    /// Warm runs, oldest first.
    pub(super) runs: VecDeque<WarmRun>,
    /// Total bytes of warm memory.
    pub(super) warm: u64,
    /// The minimum of `warm` since memory was last returned to the kernel. This many bytes have
    /// been idle since then.
    warm_min: u64,
}

impl FreeLists {
    /// Lists without warm memory.
    pub(super) fn new(slab_bytes: u64, free: FreeSpace) -> Self {
        Self { slab_bytes, free, slabs: Vec::new(), runs: VecDeque::new(), warm: 0, warm_min: 0 }
    }

    /// Takes the warm run of exactly `slabs` slabs that was freed last.
    pub(super) fn take_warm_run(&mut self, slabs: u32) -> Option<WarmRun> {
        let at = self.runs.iter().rposition(|run| run.slabs == slabs)?;
        let run = self.runs.remove(at)?;
        self.use_warm(run.resident);
        Some(run)
    }

    /// Adds a slab that no reader uses any more.
    pub(super) fn put_warm_slab(&mut self, number: u32) {
        self.slabs.push(number);
        self.warm += self.slab_bytes;
    }

    /// Adds a run that no reader uses any more.
    pub(super) fn put_warm_run(&mut self, arena: &Arena, run: WarmRun) {
        self.runs.push_back(run);
        self.warm += run.resident;
        if self.runs.len() > WARM_RUNS_MAX {
            self.release_one_warm(arena);
        }
    }

    /// Returns warm memory to the kernel until at most `bytes_max` bytes of it are left.
    pub(super) fn trim(&mut self, arena: &Arena, bytes_max: u64) {
        while self.warm > bytes_max && self.release_one_warm(arena) {}
    }

    /// Returns the memory to the kernel that has stayed warm since the last call.
    pub(super) fn release_idle(&mut self, arena: &Arena) {
        self.trim(arena, self.warm - self.warm_min);
        self.warm_min = self.warm;
    }

    /// Returns the memory of the oldest warm run, or else of a warm slab, to the kernel. False if
    /// nothing is warm.
    pub(super) fn release_one_warm(&mut self, arena: &Arena) -> bool {
        let oldest = self.runs.pop_front();
        let slab = |number| WarmRun { number, slabs: 1, resident: self.slab_bytes };
        let Some(run) = oldest.or_else(|| self.slabs.pop().map(slab)) else { return false };
        self.use_warm(run.resident);
        self.release(arena, run);
        true
    }

    /// Returns a run to the kernel and to the free space. It was taken from the warm memory, so it
    /// has no owner, and it was recycled, so no reader uses it.
    pub(super) fn release(&mut self, arena: &Arena, run: WarmRun) {
        let offset = u64::from(run.number) * self.slab_bytes;
        arena.decommit(UnusedRange { offset, bytes: run.resident });
        self.free.put(run.number..run.number + run.slabs);
    }

    /// Updates the counters after warm memory was allocated or returned to the kernel.
    pub(super) fn use_warm(&mut self, bytes: u64) {
        self.warm -= bytes;
        self.warm_min = self.warm_min.min(self.warm);
    }
}
