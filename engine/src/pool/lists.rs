//! Free memory: address space, and memory that was not returned to the kernel.

use std::collections::VecDeque;

use crate::pool::FreeSpace;

/// A free run whose first `resident` bytes, whole pages, are still in memory.
#[derive(Clone, Copy)]
pub(super) struct WarmRun {
    pub(super) number: u32,
    pub(super) slabs: u32,
    pub(super) resident: u64,
}

/// The free lists, protected by the lock.
pub(super) struct FreeLists {
    pub(super) free: FreeSpace,
    /// Warm slabs.
    pub(super) slabs: Vec<u32>,
    /// Warm runs, oldest first.
    pub(super) runs: VecDeque<WarmRun>,
    /// Total bytes of warm memory.
    pub(super) warm: u64,
    /// The minimum of `warm` since memory was last returned to the kernel. This many bytes have
    /// been idle since then.
    pub(super) warm_min: u64,
}

impl FreeLists {
    /// Lists without warm memory.
    pub(super) fn new(free: FreeSpace) -> Self {
        Self { free, slabs: Vec::new(), runs: VecDeque::new(), warm: 0, warm_min: 0 }
    }

    /// Takes the warm run of exactly `slabs` slabs that was freed last.
    pub(super) fn take_warm_run(&mut self, slabs: u32) -> Option<WarmRun> {
        let at = self.runs.iter().rposition(|run| run.slabs == slabs)?;
        let run = self.runs.remove(at)?;
        self.use_warm(run.resident);
        Some(run)
    }

    /// Updates the counters after warm memory was allocated or returned to the kernel.
    pub(super) fn use_warm(&mut self, bytes: u64) {
        self.warm -= bytes;
        self.warm_min = self.warm_min.min(self.warm);
    }
}
