//! Measures how far a shard's packer is behind the writes, and decides who pays for that
//! (docs/decisions/0074-compression.md).
//!
//! | beyond the plain window | free memory | consequence |
//! |---|---|---|
//! | anything | below the target | the packer works |
//! | a stride | below 7/8 of it | the old records of copies, moves and restores wait |
//! | 1/64 of the shard | below 3/4 of it | heavy writers wait, for a bounded time |
//! | 1/32, or more in a small shard | none | the packer evicts unread plain records |

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::window::WriteWindow;
use super::{GroupRole, Storage};
use crate::limits::{PLAIN_SHARE, packing_target};
use crate::shared::Shared;
use crate::time::Seconds;

/// A node that receives a packed cache must hold no less than its source, although its dictionary
/// differs. So its plain window is shorter by this factor.
const RECEIVER_FACTOR: u64 = 4;
const PRESSING_SHARE: u64 = 64;
const FAR_SHARE: u64 = 32;
/// Writers can have about this much on its way when they begin to wait.
const IN_FLIGHT_BYTES: u64 = 4 << 20;
/// A lowered limit waits for this many passes of the packer at most. Heavy writers wait after the
/// first one, or they could overwrite records as fast as these are packed.
const SETTLING_PASSES_MAX: u32 = 4;

/// The ripe records of a shard, as of its last turn.
#[derive(Default)]
pub(super) struct PackingBacklog {
    window: WriteWindow,
    /// The bytes of records that have entered the window again.
    pub rewritten: u64,
    /// The cursor may advance up to this sequence.
    pub ripe_end: u64,
    pub is_full: bool,
    /// The packer is far behind, and the memory is nearly used up.
    pub is_critical: bool,
    /// That has cost packed records, so each further plain byte would evict several.
    pub sheds: bool,
    /// The last count of such records, and the second up to which it has consequences.
    losses: (u64, Seconds),
    /// The passes that have begun under a new limit, and the end of the last one.
    settling: (u32, u64),
}

/// The bytes that a shard can write before the node must evict. Holes are of no use to slabs, so
/// they count only as far as the pool has room too.
fn free_bytes(storage: &Storage, shared: &Shared) -> u64 {
    let (heaps, share) = (&storage.records.heaps, shared.share_bytes());
    let left = shared.pool.left().saturating_sub(shared.wanted_bytes());
    (left + heaps.spare_bytes(shared, false, share))
        .saturating_sub(heaps.total_headroom(shared, share))
        .min(2 * left)
}

/// Other workers read these flags, so only changes are written.
fn publish(flag: &AtomicBool, value: bool) {
    if flag.load(Relaxed) != value {
        flag.store(value, Relaxed);
    }
}

impl PackingBacklog {
    fn written(&self, storage: &Storage) -> u64 {
        storage.census.written + self.rewritten
    }

    /// Whether an old record must wait, because it would evict one that can be packed instead, or
    /// because only the next [`PackingBacklog::observe`] can tell that.
    #[inline(never)]
    pub fn delays_install(&self, storage: &Storage, shared: &Shared, bytes: usize) -> bool {
        // A long value also raises the headroom of its heap.
        let free = free_bytes(storage, shared).saturating_sub(2 * bytes as u64);
        let target = packing_target(shared.pool.configured());
        free < target
            && shared.plain_prefixes.get().is_some()
            && self.window.is_outdated(self.written(storage), shared.final_share_bytes())
            || free < target / 8 * 7
                && shared.shards.iter().any(|shard| shard.packing.is_behind.load(Relaxed))
    }

    /// Updates the state for a packer at `cursor`. One that gains nothing lets `idle_strides`
    /// pass between its rounds.
    pub fn observe(
        &mut self,
        (storage, shared): (&Storage, &Shared),
        cursor: u64,
        idle_strides: u64,
        now: Seconds,
    ) {
        let (status, limit) = (&storage.part(shared).packing, shared.pool.configured());
        let (share, target) = (shared.final_share_bytes(), packing_target(limit));
        let far = (share / FAR_SHARE).max(IN_FLIGHT_BYTES.min(share / 4));
        let (log_end, written) = (storage.records.slabs.next_sequence(), self.written(storage));
        self.window.observe(log_end, written, share, 2 * share / PLAIN_SHARE + far);
        let receives = storage.log.followers.role == GroupRole::Replica
            || storage.census.copied_until > cursor;
        let plain = share / PLAIN_SHARE / if receives { RECEIVER_FACTOR } else { 1 };
        let (stride, free) = (WriteWindow::stride(share), free_bytes(storage, shared));
        let slack = (idle_strides * stride).min(plain / 2);
        self.is_full = free < target || shared.pool.is_falling();
        let lags = |bytes| self.is_full && cursor < self.window.end_before(plain + slack + bytes);
        let (starts, gains) = (lags(0), idle_strides == 0);
        let is_behind = starts && lags(stride);
        let is_late = is_behind && lags(if gains { share / PRESSING_SHARE } else { far });
        let is_pressing = is_late && (free < target / 4 * 3 || self.settling.0 > 1);
        let is_far_behind = is_behind && gains && lags(far);
        if starts || !self.is_full {
            self.ripe_end = if starts { self.window.end_before(plain) } else { 0 };
        }
        if self.losses.0 != status.packed_evictions.value() {
            self.losses = (status.packed_evictions.value(), Seconds(now.0 + 1));
        }
        self.is_critical = is_far_behind && free < target / 4;
        self.sheds = self.is_critical && now <= self.losses.1 && storage.flash.is_none();
        if status.settled_limit.value() != limit {
            let is_settled = self.settle(is_late, cursor);
            status.settled_limit.set(if is_settled { limit } else { 0 });
        }
        publish(&status.is_behind, is_behind);
        status.set_pressing(is_pressing);
        publish(&status.is_far_behind, is_far_behind);
    }

    /// Returns whether a new limit may now evict.
    fn settle(&mut self, is_late: bool, cursor: u64) -> bool {
        if cursor >= self.settling.1 {
            self.settling = (self.settling.0 + 1, self.ripe_end);
        }
        let is_settled = !is_late || self.settling.0 > SETTLING_PASSES_MAX;
        if is_settled {
            self.settling = (0, 0);
        }
        is_settled
    }
}
