//! A record that a lookup or a cursor has found.

use std::sync::Arc;

use super::PinnedValue;
use crate::aging::ticks_of;
use crate::hash::Slot;
use crate::packing::CompressionTrial;
use crate::record::{
    ACCESS_FETCHED, CREDIT_OF_ONE_READ, RecordParts, RecordView, TOKEN_STALE, TOKEN_TAKEN,
    with_age, with_credit, with_idle_seconds,
};
use crate::shared::Shared;
use crate::time::{Expiry, Seconds};
use crate::version::Version;

/// A live record, valid until the reader's turn ends.
#[derive(Clone, Copy)]
pub struct RecordRef<'r> {
    shared: &'r Arc<Shared>,
    view: RecordView<'r>,
    /// For a packed record, it is in a buffer.
    value: &'r [u8],
}

/// State of a record's win token, which selects the client that recaches a stale record (meta flags
/// `W`, `Z`, `X`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// Whether the record is marked as stale.
    pub stale: bool,
    /// Whether a client holds the token.
    pub taken: bool,
}

impl<'r> RecordRef<'r> {
    #[inline(always)]
    pub(crate) fn new(shared: &'r Arc<Shared>, view: RecordView<'r>) -> Self {
        Self::with_value(shared, view, view.value())
    }

    #[inline(always)]
    pub(crate) fn with_value(
        shared: &'r Arc<Shared>,
        view: RecordView<'r>,
        value: &'r [u8],
    ) -> Self {
        Self { shared, view, value }
    }

    /// Flags, key and value. Cheaper than three separate calls.
    #[inline]
    pub fn parts(&self) -> RecordParts<'r> {
        self.view.parts_with(self.value)
    }

    /// The key.
    #[inline]
    pub fn key(&self) -> &'r [u8] {
        self.view.key()
    }

    /// The value.
    #[inline]
    pub fn value(&self) -> &'r [u8] {
        self.value
    }

    /// The length of the value, also after [`Reader::get_metadata`](crate::Reader::get_metadata).
    #[inline]
    pub fn value_bytes(&self) -> usize {
        if self.value.is_empty() { self.view.plain_len() } else { self.value.len() }
    }

    /// The client flags.
    #[inline]
    pub fn flags(&self) -> u32 {
        self.view.flags()
    }

    /// The CAS unique: the version, or the value that a client set with meta `E`.
    #[inline]
    pub fn cas(&self) -> u64 {
        self.shared.cas_of(self.view)
    }

    /// The version and the checksum. A touch changes neither.
    pub fn identity(&self) -> (Version, u32) {
        (self.view.version(), self.view.plain_crc())
    }

    /// When the record expires.
    #[inline]
    pub fn expiry(&self) -> Expiry {
        self.view.expiry()
    }

    /// Whether the record has been fetched since it was stored (meta `h`).
    #[inline]
    pub fn fetched(&self) -> bool {
        self.view.fetched()
    }

    /// Seconds since the last access (meta `l`). Above 18 hours, it may be 17 minutes too high.
    #[inline]
    pub fn idle_seconds(&self, now: Seconds) -> u32 {
        self.view.idle_seconds(now)
    }

    /// Records an access: sets the fetched bit and the access time, and raises the eviction credit.
    /// Cost: one relaxed store, or none if nothing changes.
    #[inline]
    pub fn mark_access(&self, now: Seconds) {
        self.view.mark_access(self.shared.clock.hit_stamp(), now);
    }

    /// Gives a copy from another cache the age of its original, unless it has been read here. It is
    /// then evicted as if newer records had filled the memory `turnovers` times.
    pub fn backdate(&self, turnovers: f64, idle_seconds: u32, was_read: bool, now: Seconds) {
        let (before, clock) = (self.view.access(), &self.shared.clock);
        if before & ACCESS_FETCHED != 0 {
            return;
        }
        let read = with_credit(before, CREDIT_OF_ONE_READ) | ACCESS_FETCHED;
        let aged =
            with_age(if was_read { read } else { before }, ticks_of(turnovers), clock.tick());
        self.view.update_access(before, with_idle_seconds(aged, idle_seconds, now));
        clock.excuse(self.view.total() as u64, self.shared.pool.limit());
    }

    /// State of the win token.
    #[inline]
    pub fn token(&self) -> Token {
        let token = self.view.token();
        Token { stale: token & TOKEN_STALE != 0, taken: token & TOKEN_TAKEN != 0 }
    }

    /// Takes the win token. Returns true for exactly one caller among all workers until the token
    /// is freed.
    #[inline]
    pub fn take_token(&self) -> bool {
        self.view.take_token()
    }

    /// Whether the record is a lock. Its value is then the owner, and its CAS unique the token.
    pub fn is_lock(&self) -> bool {
        self.view.is_lock()
    }

    /// Bytes of the plain record, including the header.
    pub fn footprint(&self) -> usize {
        self.view.plain_total()
    }

    /// The bytes by which the record is shorter than its footprint, because it is packed.
    pub fn saved_bytes(&self) -> usize {
        self.footprint().saturating_sub(self.view.total())
    }

    /// Like [`CompressionTrial::add`], also for a record that is packed or has a plain prefix.
    pub fn sample_into(&self, trial: &mut CompressionTrial, weight: u64) {
        trial.add_view(self.view, self.shared.is_excepted(self.key()), weight as f64);
    }

    /// Whether the record is large enough to be [pinned](RecordRef::pin), and is plain and in
    /// memory.
    pub fn is_large(&self) -> bool {
        self.view.total() as u64 > self.shared.medium_bytes_max
            && !self.is_copy()
            && self.shared.is_in_heap(self.view.location().offset())
    }

    /// Whether this is the copy of a record on flash.
    pub fn is_on_flash(&self) -> bool {
        !self.view.is_in(&self.shared.arena)
    }

    /// Whether the record matches its CRC32C. Cost: one pass over the value.
    pub fn is_intact(&self) -> bool {
        self.view.is_intact()
    }

    /// The slot of the record's key.
    pub fn slot(&self) -> Slot {
        self.view.hash().slot()
    }

    /// Keeps the value's memory from being reused until the returned [`PinnedValue`] is dropped,
    /// even after the turn. `None` means that the caller must copy the value. Only large records
    /// can be pinned, and at most a [quarter](crate::limits::PINNED_SHARE) of the node's memory.
    /// A large value that is packed or on flash is copied, and counts towards that limit.
    pub fn pin(&self) -> Option<PinnedValue> {
        match self.is_pin_limit_reached() {
            true => None,
            false if self.is_large_copy() => {
                Some(PinnedValue::of_value(self.shared, self.value().into()))
            }
            false => self.pin_always(),
        }
    }

    fn is_large_copy(&self) -> bool {
        self.is_copy() && self.footprint() as u64 > self.shared.medium_bytes_max
    }

    fn is_copy(&self) -> bool {
        self.is_on_flash() || self.view.is_packed()
    }

    /// Whether the value is large enough to be pinned but the limit for pinned memory is reached.
    /// Cost: up to four loads.
    pub fn is_pin_limit_reached(&self) -> bool {
        if self.view.is_packed() {
            return self.is_large_copy() && self.shared.lacks_copy_room(self.footprint() as u64);
        }
        let needs_room =
            || self.is_large() && !self.shared.is_pinned(self.view.location().offset());
        self.shared.lacks_pin_room(self.view.total() as u64)
            && (self.is_large_copy() || needs_room())
    }

    /// Like [`RecordRef::pin`], without the limit and also for records on flash. For the few values
    /// that replication links send.
    pub(crate) fn pin_or_copy(&self) -> Option<PinnedValue> {
        match self.view.total() as u64 > self.shared.medium_bytes_max {
            true if self.is_on_flash() => PinnedValue::copy_of(&self.view.exact_draft()),
            _ => self.pin_always(),
        }
    }

    fn pin_always(&self) -> Option<PinnedValue> {
        self.is_large().then(|| PinnedValue::of_extent(self.shared, self.view))
    }
}
