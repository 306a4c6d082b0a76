//! Finds slabs whose memory can be reclaimed without evicting a record.

use crate::slab::{SlabId, SlabState, Slabs};
use crate::time::{Now, Seconds};
use crate::version::Version;

/// Slabs that one search for expired or sparse ones checks.
const SWEEP_SLABS: usize = 64;
/// A slab is sparse if less than `1 / SPARSE_SHARE` of its bytes are live.
const SPARSE_SHARE: u64 = 4;
/// Calls that [`SlabSearch::most_overdue`] skips after it has returned a slab.
const PROBE_PAUSE: u8 = 3;

/// The progress of the searches in the slab table.
#[derive(Default)]
pub(super) struct SlabSearch {
    expired_at: usize,
    sparse_at: usize,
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
    /// Finds and seals a slab in which all or about half of the records have expired. Scans all
    /// slabs once per second of the coarse clock, because nothing expires in between, and at once
    /// after a flush by any shard.
    pub fn next_expired(
        &mut self,
        slabs: &mut Slabs,
        flushed: Version,
        now: Now,
    ) -> Option<SlabId> {
        if self.flushed != flushed || self.began != now.seconds && self.expired_at >= slabs.len() {
            (self.began, self.flushed, self.expired_at) = (now.seconds, flushed, 0);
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
    /// pauses, until [`SlabSearch::resume_probes`] reports that sweeps pay off. Checks all slabs.
    pub fn most_overdue(&mut self, slabs: &Slabs, now: Now) -> Option<SlabId> {
        if self.probe_pause > 0 && self.probed_at == now.seconds {
            self.probe_pause -= 1;
            return None;
        }
        let sealed = slabs.iter().filter(|(_, slab)| slab.state == SlabState::Sealed);
        let overdue = sealed.filter_map(|(id, slab)| Some((id, slab.expiry.overdue_seconds(now)?)));
        let found = overdue.max_by_key(|&(_, seconds)| seconds).map(|(id, _)| id);
        // If nothing has expired, that is unlikely to change within this second.
        self.probe_pause = if found.is_some() { PROBE_PAUSE } else { u8::MAX };
        self.probed_at = now.seconds;
        found
    }

    /// Ends the pause of [`SlabSearch::most_overdue`].
    pub fn resume_probes(&mut self) {
        self.probe_pause = 0;
    }

    /// Finds a sparse slab while less than half of the shard's memory is alive. So a shard returns
    /// unused memory even if there is no shortage, and cleaning copies at most a third of what it
    /// frees.
    pub fn next_sparse(&mut self, slabs: &Slabs, live_bytes: u64) -> Option<SlabId> {
        if slabs.committed() <= 2 * live_bytes {
            return None;
        }
        (0..slabs.len().min(SWEEP_SLABS)).find_map(|_| {
            self.sparse_at = (self.sparse_at + 1) % slabs.len();
            let (id, slab) = slabs.at(self.sparse_at)?;
            let is_sparse = slab.live * SPARSE_SHARE < slab.filled;
            (slab.state == SlabState::Sealed && !slab.is_run() && is_sparse).then_some(id)
        })
    }
}

/// Returns the oldest slab with tombstones if all tombstones together exceed `bytes_max`. Resets
/// the slab's count, because the caller removes them. Checks all slabs.
pub(super) fn take_oldest_tombstones(slabs: &mut Slabs, bytes_max: u64) -> Option<SlabId> {
    let sealed = || slabs.iter().filter(|(_, slab)| slab.state == SlabState::Sealed);
    if sealed().map(|(_, slab)| slab.tombstone_bytes.min(slab.live)).sum::<u64>() <= bytes_max {
        return None;
    }
    let with_tombstones = sealed().filter(|(_, slab)| slab.tombstone_bytes > 0);
    let (id, _) = with_tombstones.min_by_key(|(_, slab)| slab.age)?;
    slabs.get_mut(id).tombstone_bytes = 0;
    Some(id)
}
