//! Decides whether a turn must run a shard's maintenance.
//!
//! A worker without requests runs it only once per second, and when another one lacks memory. Reads
//! create no work for it, and a few short writes create little. So such turns can skip it too.

use crate::shard::Shard;
use crate::shard::save::note_turn;
use crate::time::{Now, Seconds};
use crate::version::Version;

/// The writes that may pass without maintenance, as if they had come in one turn.
const WRITES_MAX: u32 = 16;

/// The state of a shard at its last maintenance.
#[derive(Default)]
pub(super) struct Upkeep {
    pub is_done: bool,
    pub second: Seconds,
    pub flushed: Version,
    pub bytes_held: u64,
    /// The writes since then.
    pub writes: u32,
    /// The writes and the version that the memory file's catalog covers.
    pub noted: (u32, Version),
}

impl Shard {
    /// Like [`Shard::maintain`], but only if the shard may have work. Call that one after any
    /// change other than a write or an install.
    #[inline]
    pub fn maintain_if_due(&mut self, now: Now) -> bool {
        if self.has_shared_work(now) || self.have_writes_left_work() {
            return self.maintain(now);
        }
        let state = (self.upkeep.writes, self.owner.storage.log.clock.latest());
        if state != self.upkeep.noted {
            self.upkeep.noted = state;
            note_turn(&self.shared, &self.owner.storage, self.packer.is_some(), now);
        }
        false
    }

    /// Whether the time, other shards or the last maintenance have left work.
    #[inline]
    fn has_shared_work(&self, now: Now) -> bool {
        let (shared, upkeep) = (&*self.shared, &self.upkeep);
        let must_evict = || self.is_memory_short() || upkeep.bytes_held > shared.share_bytes();
        !upkeep.is_done
            || upkeep.second != now.seconds
            || upkeep.flushed != self.owner.storage.log.flushed(shared)
            || shared.pending_flush.is_due(now)
            || shared.pool.is_falling()
            || shared.is_short() && (!shared.options.evictions || must_evict())
            || self.is_packing_due(self.id())
    }

    #[inline]
    fn have_writes_left_work(&self) -> bool {
        let storage = &self.owner.storage;
        self.upkeep.writes >= WRITES_MAX
            || self.upkeep.bytes_held != storage.bytes_held()
            || self.owner.pacer.has_made_room()
            || !storage.records.retired.is_empty()
            || storage.records.heaps.retired_bytes() > 0
    }
}
