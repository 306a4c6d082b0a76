//! Memory that the shard no longer uses, but that readers on other threads may still access.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use crate::shard::Owner;
use crate::shared::Shared;
use crate::slab::SlabId;

pub(super) enum RetiredBlock {
    Slab(SlabId),
    OlderTable { table: u32, bytes: u64 },
}

/// Memory that can be reused after every reader has ended its turn.
#[derive(Default)]
pub(super) struct RetiredMemory {
    /// Retired memory with its stamp from `Turns::retire`, oldest first.
    waiting: VecDeque<(u64, RetiredBlock)>,
}

impl RetiredMemory {
    /// Adds memory that was unpublished, so that no new lookup can find it.
    pub fn push(&mut self, shared: &Shared, memory: RetiredBlock) {
        self.waiting.push_back((shared.turns.retire(), memory));
    }

    /// Whether no memory waits for the end of a turn.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl Owner {
    /// Releases retired memory that no reader can access any more.
    pub(super) fn recycle(&mut self, shared: &Shared) {
        self.recycle_blocks(shared);
        self.heaps.stamp(shared);
        self.heaps.recycle(shared);
    }

    /// Like [`Owner::recycle`], without extents.
    pub(super) fn recycle_blocks(&mut self, shared: &Shared) {
        while let Some((stamp, _)) = self.retired.waiting.front()
            && shared.turns.passed(*stamp)
        {
            match self.retired.waiting.pop_front().expect("checked above").1 {
                RetiredBlock::Slab(id) => self.recycle_slab(shared, id),
                RetiredBlock::OlderTable { table, bytes } => {
                    self.index.release(&self.part(shared).index, table);
                    shared.pool.recycle_table(bytes);
                }
            }
        }
    }

    fn recycle_slab(&mut self, shared: &Shared, id: SlabId) {
        let slab = self.slabs.remove(id);
        shared.slab_ids.as_slice()[slab.number.0 as usize].store(0, Ordering::Relaxed);
        shared.pool.recycle_slab(&shared.arena, slab.number);
    }
}
