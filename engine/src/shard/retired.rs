//! Memory that the shard no longer uses, but that readers on other threads may still access.

use std::collections::VecDeque;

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

    /// Removes the oldest block if no reader can access it any more.
    #[inline]
    pub fn take_passed(&mut self, shared: &Shared) -> Option<RetiredBlock> {
        self.waiting.front().filter(|(stamp, _)| shared.turns.passed(*stamp))?;
        self.waiting.pop_front().map(|(_, block)| block)
    }

    /// Whether no memory waits for the end of a turn.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}
