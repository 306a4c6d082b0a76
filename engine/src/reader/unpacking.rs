//! The packed records that a reader unpacks in one turn. Their bytes are limited, because they take
//! memory until the turn ends, and other clients wait meanwhile.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use crate::hash::KeyHash;
use crate::limits::UNPACKED_BYTES_PER_TURN;
use crate::packing::Unpacker;
use crate::record::{CREDIT_MAX, RecordView};
use crate::shared::{ShardShared, Shared};

/// A record with full credit is hot if it is unpacked twice within about this many others.
const RECENT_KEYS: usize = 256;

pub(super) struct TurnUnpacker {
    unpacker: Unpacker,
    /// The values of this turn, and their bytes.
    values: Cell<u64>,
    bytes: Cell<usize>,
    waiters: RefCell<VecDeque<u64>>,
    recent: [Cell<u64>; RECENT_KEYS],
}

impl TurnUnpacker {
    pub(super) fn new(shared: &Shared) -> Box<Self> {
        Box::new(Self {
            unpacker: Unpacker::new(&shared.dictionaries),
            values: Cell::new(0),
            bytes: Cell::new(0),
            waiters: RefCell::default(),
            recent: [const { Cell::new(0) }; RECENT_KEYS],
        })
    }

    /// Unpacks a record, and tells its shard if it is hot or corrupted.
    pub(super) fn value(
        &self,
        shard: &ShardShared,
        hash: KeyHash,
        view: RecordView<'_>,
    ) -> Option<&[u8]> {
        self.values.update(|values| values + 1);
        self.bytes.update(|bytes| bytes + view.plain_total());
        let (value, recent) =
            (self.unpacker.value(view), &self.recent[hash.0 as usize % RECENT_KEYS]);
        if recent.replace(hash.0) == hash.0 && view.credit() == CREDIT_MAX || value.is_none() {
            recent.set(0);
            shard.packing.want_plain(hash);
        }
        value
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes.get() >= UNPACKED_BYTES_PER_TURN
    }

    pub(super) fn add_waiter(&self, waiter: u64) {
        self.waiters.borrow_mut().push_back(waiter);
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiters.borrow().is_empty()
    }

    pub(super) fn next_woken(&mut self) -> Option<u64> {
        if self.is_exhausted() { None } else { self.waiters.get_mut().pop_front() }
    }

    pub(super) fn end_turn(&mut self, shared: &Shared) {
        self.unpacker.end_turn();
        if self.bytes.take() > 0 {
            shared.dictionaries.reads.fetch_add(self.values.take(), Ordering::Relaxed);
        }
    }
}
