//! Finds slabs whose memory can be reclaimed without evicting a record.

use crate::slab::{Slab, SlabId, SlabState, Slabs};
use crate::time::{Now, Seconds};
use crate::version::Version;

/// Slabs that one search for expired ones checks.
const SWEEP_SLABS: usize = 64;
/// A slab is sparse if cleaning frees this percentage of it.
const SPARSE_PERCENT: u64 = 32;
/// An allowance for open slabs, whose unfilled parts cleaning cannot free.
const SPARE_SLABS: u64 = 8;
/// Calls that [`SlabSearch::most_overdue`] skips after it has returned a slab.
const PROBE_PAUSE: u8 = 3;

/// The progress of the searches in the slab table.
#[derive(Default)]
pub(super) struct SlabSearch {
    expired_at: usize,
    /// The second in which the current search for expired slabs began.
    began: Seconds,
    /// The flushed version at the start of that search.
    flushed: Version,
    /// The flushed version at the start of the last complete search.
    swept: Version,
    /// Calls that `most_overdue` still skips in the second `probed_at`.
    probe_pause: u8,
    probed_at: Seconds,
}

impl SlabSearch {
    /// Finds and seals a slab in which all or about half of the records have expired. Scans the
    /// slabs in steps: at once after a flush by any shard, and otherwise once per second of the
    /// coarse clock if any record has expired.
    pub fn next_expired(
        &mut self,
        slabs: &mut Slabs,
        flushed: Version,
        now: Now,
    ) -> Option<SlabId> {
        if self.flushed != flushed || self.began != now.seconds && self.expired_at >= slabs.len() {
            let is_overdue = |(_, slab): (_, &Slab)| slab.expiry.overdue_seconds(now).is_some();
            let is_due = self.swept != flushed
                || slabs.most_overdue(now).is_some()
                || slabs.all_open().any(is_overdue);
            let first = if is_due { 0 } else { usize::MAX - SWEEP_SLABS };
            (self.began, self.flushed, self.expired_at) = (now.seconds, flushed, first);
        }
        let end = slabs.len().min(self.expired_at + SWEEP_SLABS);
        while self.expired_at < end {
            self.expired_at += 1;
            let Some((id, slab)) = slabs.at(self.expired_at - 1) else { continue };
            let has_expired = slab.version_max <= flushed || slab.expiry.is_past(now);
            if slab.filled == 0 || !(has_expired || slab.expiry.is_worth_sweeping(now)) {
                continue;
            }
            if slab.state == SlabState::Open {
                let (queue, class) = (slab.queue, slab.class);
                slabs.seal(queue, class);
            }
            return Some(id);
        }
        if self.expired_at >= slabs.len() {
            self.swept = flushed;
        }
        None
    }

    /// The latest flushed version for which [`SlabSearch::next_expired`] has checked every slab.
    pub fn swept(&self) -> Version {
        self.swept
    }

    /// Finds the slab with the record that expired first, for a shard that would otherwise evict or
    /// refuse a write. Only a sweep shows how many of its records have expired, so the search then
    /// pauses, until [`SlabSearch::resume_probes`] reports that sweeps pay off.
    pub fn most_overdue(&mut self, slabs: &Slabs, now: Now) -> Option<SlabId> {
        if self.probe_pause > 0 && self.probed_at == now.seconds {
            self.probe_pause -= 1;
            return None;
        }
        let found = slabs.most_overdue(now);
        self.probe_pause = if found.is_some() { PROBE_PAUSE } else { 0 };
        self.probed_at = now.seconds;
        found
    }

    /// Ends the pause of [`SlabSearch::most_overdue`].
    pub fn resume_probes(&mut self) {
        self.probe_pause = 0;
    }

    /// Finds a sparse slab while less than three quarters of the memory of all slabs is alive. So a
    /// shard returns unused memory even if there is no shortage, and cleaning copies at most about
    /// twice what it frees.
    pub fn next_sparse(slabs: &Slabs, live_bytes: u64) -> Option<SlabId> {
        let bytes_max = live_bytes + live_bytes / 3 + SPARE_SLABS * slabs.slab_bytes();
        let sparsest = (slabs.committed() > bytes_max).then(|| slabs.sparsest())??;
        (sparsest.1 >= SPARSE_PERCENT).then_some(sparsest.0)
    }
}
