//! Memory that the shard no longer uses, but that readers on other threads may still access.

use std::collections::VecDeque;

use crate::pool::SlabNumber;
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
    /// Runs that were still pinned after all readers had ended their turns.
    pinned: Vec<(SlabNumber, u64)>,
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
        self.retired.pinned.retain(|&(number, bytes)| {
            let is_pinned = shared.is_pinned(number);
            if !is_pinned {
                shared.pool.release_run(bytes);
                shared.pool.recycle_run(&shared.arena, number, bytes);
            }
            is_pinned
        });
    }

    fn recycle_slab(&mut self, shared: &Shared, id: SlabId) {
        let slab = self.slabs.remove(id);
        if !slab.is_run() {
            shared.pool.recycle_slab(&shared.arena, slab.number);
        } else if shared.is_pinned(slab.number) {
            shared.pool.hold_run(slab.run_bytes);
            self.retired.pinned.push((slab.number, slab.run_bytes));
        } else {
            shared.pool.recycle_run(&shared.arena, slab.number, slab.run_bytes);
        }
    }
}
