//! The two heaps of a shard, and the extents that wait for readers before they become holes.
//!
//! Medium records are copied into the private heap, which only the owner uses. Large ones are in
//! the shared heap, which has a lock, so that any worker can receive a value into it. A medium
//! record also takes a hole there if the private heap would have to grow. Memory then passes from
//! large records to medium ones without a page fault.

mod headroom;

use std::collections::VecDeque;

use crate::extent::DESCRIPTOR_BYTES;
use crate::hash::ShardId;
use crate::heap::{Heap, HeapKind, HeapUsage, PADDING_BYTES_MAX, Span};
use crate::limits::BEYOND_LIMIT;
use crate::memory::{page_bytes, whole_pages};
use crate::shared::Shared;
use crate::time::Seconds;
use headroom::{Headroom, Window};

/// Most bytes that one step returns to the kernel: about a millisecond.
const RELEASE_BYTES_MAX: u64 = 8 << 20;
/// Entries by which one turn shortens a sparse table.
pub(super) const SHRINK_ENTRIES: usize = 256;

/// What the owner knows about one heap without its lock.
#[derive(Default)]
struct HeapAccount {
    usage: HeapUsage,
    headroom: Headroom,
    /// Bytes that become holes when all readers have ended their turns.
    retired: u64,
    regrown: u64,
}

/// The memory of a shard's extents.
pub(crate) struct ShardHeaps {
    shard: ShardId,
    private: Heap,
    accounts: [HeapAccount; 2],
    /// Retired extents, oldest first.
    retired: VecDeque<(HeapKind, Span)>,
    /// Stamps from `Turns::retire`, each with the number of extents that it covers, and the number
    /// that have no stamp yet. One stamp per turn costs less than one per record.
    stamps: VecDeque<(u64, usize)>,
    unstamped: usize,
    /// Retired extents that were still being sent after all readers had ended their turns.
    pinned: Vec<(HeapKind, Span)>,
    /// Whether a medium record was ever pinned. Otherwise only large ones must be looked up.
    pins_medium: bool,
    /// Number of medium extents, and the bytes charged for their descriptors. Those of large
    /// records are negligible.
    medium_count: u64,
    charged: u64,
    /// Bytes of holes that count towards the overdraft instead of the memory limit.
    parked: u64,
    window: Window,
}

impl ShardHeaps {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self {
            shard,
            private: Heap::default(),
            accounts: Default::default(),
            retired: VecDeque::new(),
            stamps: VecDeque::new(),
            unstamped: 0,
            pinned: Vec::new(),
            pins_medium: false,
            medium_count: 0,
            charged: 0,
            parked: 0,
            window: Window::default(),
        }
    }

    /// Calls `change` with a heap, and updates its account.
    #[inline]
    pub(crate) fn with<R>(
        &mut self,
        shared: &Shared,
        kind: HeapKind,
        change: impl FnOnce(&mut Heap) -> R,
    ) -> R {
        let mut guard;
        let heap = match kind {
            HeapKind::Private => &mut self.private,
            HeapKind::Shared => {
                guard = shared.shards[usize::from(self.shard.0)].shared_heap.lock();
                &mut *guard
            }
        };
        let result = change(heap);
        self.accounts[kind as usize].update(shared, heap.usage());
        result
    }

    /// Whether the heaps have no memory.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.charged + self.sum(|account| account.usage.resident) == 0
    }

    /// Bytes of holes that the shard may have beyond the memory limit. It needs none if it has no
    /// extents and writes none. Otherwise it would evict for its holes as soon as it is idle.
    pub(super) fn parked_max(&self, shared: &Shared) -> u64 {
        let has_extents = || self.sum(|account| account.usage.resident - account.usage.free) > 0;
        let is_useful =
            shared.options.evictions && (self.useful_bytes(HeapKind::Shared) > 0 || has_extents());
        if is_useful { shared.pool.parked_max() / u64::from(shared.options.shards) } else { 0 }
    }

    /// Parks as many bytes of holes as possible, but none of the `released` ones.
    pub(super) fn park(&mut self, shared: &Shared, released: u64) {
        let bytes = self.unused_bytes().saturating_sub(released).min(self.parked_max(shared));
        let bytes = bytes & !(page_bytes() - 1);
        if bytes != self.parked {
            shared.pool.park(std::mem::replace(&mut self.parked, bytes), bytes);
        }
    }

    /// Bytes that the shard could free by evicting all extents.
    #[inline]
    pub(super) fn bytes_held(&self) -> u64 {
        let resident = self.sum(|account| account.usage.resident - account.usage.lent);
        (self.charged + resident).saturating_sub(self.parked)
    }

    #[inline]
    fn sum(&self, bytes: impl Fn(&HeapAccount) -> u64) -> u64 {
        self.accounts.iter().map(bytes).sum()
    }

    #[inline]
    pub(super) fn usage(&self, kind: HeapKind) -> &HeapUsage {
        &self.accounts[kind as usize].usage
    }

    /// Whether a heap has a hole that is worth a system call.
    pub(super) fn has_long_hole(&self, shared: &Shared, kind: HeapKind) -> bool {
        self.usage(kind).longest >= shared.release_bytes_min()
    }

    /// The length that a hole needs to be useful.
    pub(super) fn useful_bytes(&self, kind: HeapKind) -> u64 {
        let [medium, large] =
            self.accounts.each_ref().map(|account| account.headroom.record_bytes());
        if kind == HeapKind::Private { medium } else { medium.max(large) }
    }

    fn set_useful(&mut self, shared: &Shared) {
        for kind in HeapKind::ALL {
            let bytes = self.useful_bytes(kind);
            self.with(shared, kind, |heap| heap.set_useful(bytes));
        }
    }

    /// Bytes of useful holes that a heap should have in a full cache. Without evictions, nothing
    /// could provide them.
    #[inline]
    pub(super) fn headroom(&self, shared: &Shared, kind: HeapKind, share: u64) -> u64 {
        let headroom = &self.accounts[kind as usize].headroom;
        if shared.options.evictions { headroom.bytes(share) } else { 0 }
    }

    #[inline]
    pub(super) fn total_headroom(&self, shared: &Shared, share: u64) -> u64 {
        HeapKind::ALL.map(|kind| self.headroom(shared, kind, share)).iter().sum()
    }

    /// Bytes of all holes and retired extents.
    pub(super) fn unused_bytes(&self) -> u64 {
        self.sum(|account| account.usage.free + account.retired)
    }

    pub(super) fn descriptor_bytes(&self) -> u64 {
        self.charged
    }

    /// Bytes that become holes when all readers have ended their turns.
    #[inline]
    pub(super) fn retired_bytes(&self) -> u64 {
        self.sum(|account| account.retired)
    }

    /// The retired bytes that still count towards the memory limit, because they are not parked.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.retired_bytes().min(self.unused_bytes().saturating_sub(self.parked))
    }

    /// Bytes that the next records can probably use. A large one has no use for the private heap.
    #[inline]
    pub(super) fn spare_bytes(&self, shared: &Shared, is_large: bool, share: u64) -> u64 {
        let [private, common] = self.accounts.each_ref().map(|it| it.usage.useful + it.retired);
        common
            + if is_large {
                private.min(self.headroom(shared, HeapKind::Private, share))
            } else {
                private
            }
    }

    /// The released bytes that the heaps have taken back since the last call.
    #[inline]
    pub(super) fn take_regrown(&mut self) -> u64 {
        self.accounts.iter_mut().map(|account| std::mem::take(&mut account.regrown)).sum()
    }

    /// Adapts the headroom to a record that is about to be written.
    #[inline]
    pub(super) fn note_write(
        &mut self,
        shared: &Shared,
        record_bytes: u64,
        share: u64,
        now: Seconds,
    ) {
        let (kind, bytes) = (kind_for(shared, record_bytes), Span::bytes_for(record_bytes));
        if self.accounts[kind as usize].headroom.note_write(bytes, share) {
            self.set_useful(shared);
        }
        if self.window.note_write(bytes, share) {
            self.end_window(shared, now);
        }
    }

    #[cold]
    fn end_window(&mut self, shared: &Shared, now: Seconds) {
        self.window = Window::starting_at(now);
        self.accounts.iter_mut().for_each(|account| account.headroom.end_window());
        self.set_useful(shared);
    }

    /// The heap that has a hole for a record.
    #[inline]
    pub(super) fn with_hole(&mut self, shared: &Shared, record_bytes: u64) -> Option<HeapKind> {
        let bytes = Span::bytes_for(record_bytes);
        if record_bytes <= shared.medium_bytes_max && self.private.has_hole(bytes) {
            return Some(HeapKind::Private);
        }
        // The longest hole may be slightly longer than the one that the account knows.
        let longest = self.usage(HeapKind::Shared).longest;
        let is_close = longest + longest / 16 >= bytes;
        (longest >= bytes + PADDING_BYTES_MAX
            || is_close && self.with(shared, HeapKind::Shared, |it| it.has_hole(bytes)))
        .then_some(HeapKind::Shared)
    }

    /// Allocates the extent of a record, unless the node would then use more than `bytes_max`.
    #[inline]
    pub(super) fn allocate(
        &mut self,
        shared: &Shared,
        record_bytes: u64,
        bytes_max: u64,
    ) -> Option<(HeapKind, Span)> {
        let is_medium = record_bytes <= shared.medium_bytes_max;
        if is_medium && !self.charge_descriptor(shared, bytes_max) {
            return None;
        }
        let kind = self.with_hole(shared, record_bytes).unwrap_or(kind_for(shared, record_bytes));
        let bytes = Span::bytes_for(record_bytes);
        let span =
            self.with(shared, kind, |heap| heap.allocate(shared.memory(), bytes, bytes_max))?;
        self.medium_count += u64::from(is_medium);
        Some((kind, span))
    }

    /// Makes sure that the descriptor of one more medium extent is charged.
    #[inline]
    fn charge_descriptor(&mut self, shared: &Shared, bytes_max: u64) -> bool {
        if (self.medium_count + 1) * DESCRIPTOR_BYTES > self.charged {
            if !shared.pool.charge(page_bytes(), bytes_max) {
                return false;
            }
            self.charged += page_bytes();
        }
        true
    }

    /// Counts an extent of a previous process, which is already in its heap.
    pub(super) fn adopt(&mut self, shared: &Shared, record_bytes: u64) {
        if record_bytes <= shared.medium_bytes_max {
            self.charge_descriptor(shared, BEYOND_LIMIT);
            self.medium_count += 1;
        }
    }

    /// Takes over the extent into which a value was received.
    pub(super) fn take_received(&mut self, shared: &Shared, span: Span) {
        self.with(shared, HeapKind::Shared, |heap| heap.take_back(&shared.pool, span));
    }

    /// Retires the extent of a record that no new lookup can find.
    #[inline]
    pub(super) fn retire(
        &mut self,
        shared: &Shared,
        (kind, span): (HeapKind, Span),
        record_bytes: u64,
    ) {
        self.medium_count -= u64::from(record_bytes <= shared.medium_bytes_max);
        self.retire_span(kind, span);
    }

    /// Frees allocated memory together with the extents that are retired in this turn.
    #[inline]
    pub(super) fn retire_span(&mut self, kind: HeapKind, span: Span) {
        self.accounts[kind as usize].retired += span.bytes;
        self.retired.push_back((kind, span));
        self.unstamped += 1;
    }

    /// Starts the wait for readers, for the extents that were retired since the last call.
    #[inline]
    pub(super) fn stamp(&mut self, shared: &Shared) {
        if self.unstamped > 0 {
            self.stamps.push_back((shared.turns.retire(), std::mem::take(&mut self.unstamped)));
        }
    }

    /// Must be called before a medium record of this shard is pinned.
    pub(crate) fn allow_medium_pins(&mut self) {
        self.pins_medium = true;
    }

    /// Turns retired extents into holes if no reader can access them any more.
    #[inline]
    pub(super) fn recycle(&mut self, shared: &Shared) {
        while let Some(&(stamp, count)) = self.stamps.front()
            && shared.turns.passed(stamp)
        {
            self.stamps.pop_front();
            (0..count).for_each(|_| self.recycle_oldest(shared));
        }
    }

    fn recycle_oldest(&mut self, shared: &Shared) {
        let (kind, span) = self.retired.pop_front().expect("a stamp counts retired extents");
        self.accounts[kind as usize].retired -= span.bytes;
        let is_large = kind == HeapKind::Shared && span.bytes > shared.medium_bytes_max;
        if (is_large || self.pins_medium) && shared.may_be_pinned(span.record_offset()) {
            self.with(shared, kind, |heap| heap.lend(&shared.pool, span));
            self.pinned.push((kind, span));
        } else {
            self.with(shared, kind, |heap| heap.free(&shared.arena, span));
        }
    }

    /// Keeps no holes for the records that were written so far, because a flush has removed them.
    #[cold]
    pub(super) fn forget_writes(&mut self, shared: &Shared, now: Seconds) {
        (0..2).for_each(|_| self.end_window(shared, now));
    }

    /// The bookkeeping of one turn. Returns whether work is left.
    #[inline]
    pub(super) fn maintain(&mut self, shared: &Shared, now: Seconds) -> bool {
        if let Some(heap) = shared.shards[usize::from(self.shard.0)].shared_heap.take_changed() {
            self.accounts[HeapKind::Shared as usize].update(shared, heap.usage());
        }
        if self.is_empty() && self.window.is_empty() && self.useful_bytes(HeapKind::Shared) == 0 {
            self.window = Window::starting_at(now);
            return false;
        }
        self.stamp(shared);
        self.recycle(shared);
        self.park(shared, 0);
        if !self.pinned.is_empty() {
            self.free_sent(shared);
        }
        let kept = self.medium_count * DESCRIPTOR_BYTES + self.medium_count.min(1) * page_bytes();
        if self.charged >= kept + page_bytes() {
            shared.pool.release_table(std::mem::replace(&mut self.charged, kept) - kept);
        }
        if self.window.is_old(now) {
            self.end_window(shared, now);
        }
        self.accounts.iter_mut().for_each(|account| account.headroom.decay(now));
        let sparse = HeapKind::ALL.into_iter().find(|kind| self.usage(*kind).has_sparse_table);
        sparse.is_some_and(|kind| {
            self.with(shared, kind, |heap| heap.shrink_table(&shared.arena, SHRINK_ENTRIES))
        })
    }

    /// Frees the extents whose values have been sent.
    fn free_sent(&mut self, shared: &Shared) {
        let mut pinned = std::mem::take(&mut self.pinned);
        let sent = pinned.extract_if(.., |(_, span)| !shared.may_be_pinned(span.record_offset()));
        for (kind, span) in sent {
            self.with(shared, kind, |heap| heap.cancel(shared.memory(), span));
        }
        self.pinned = pinned;
    }

    /// Returns up to about `bytes` of a hole to the kernel. False if no hole has a whole page.
    pub(super) fn release(&mut self, shared: &Shared, kind: HeapKind, bytes: u64) -> bool {
        let bytes = bytes.clamp(shared.release_bytes_min(), RELEASE_BYTES_MAX);
        // A rest that is too short for a record would be wasted.
        let (longest, useful) = (self.usage(kind).longest, self.useful_bytes(kind));
        let bytes = if longest < bytes + useful { longest.min(RELEASE_BYTES_MAX) } else { bytes };
        self.park(shared, whole_pages(bytes));
        let released = self.with(shared, kind, |heap| heap.release(shared.memory(), bytes));
        self.park(shared, 0);
        self.accounts[kind as usize].headroom.note_release(released, shared.share_bytes());
        released > 0
    }
}

/// The heap that grows for a record.
#[inline]
fn kind_for(shared: &Shared, record_bytes: u64) -> HeapKind {
    if record_bytes > shared.medium_bytes_max { HeapKind::Shared } else { HeapKind::Private }
}

impl HeapAccount {
    #[inline]
    fn update(&mut self, shared: &Shared, usage: HeapUsage) {
        if usage.grown != self.usage.grown {
            self.regrown +=
                self.headroom.note_growth(usage.grown - self.usage.grown, shared.share_bytes());
        }
        self.usage = usage;
    }
}
