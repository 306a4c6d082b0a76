//! Reads that include the flash tier.

use std::io;
use std::sync::atomic::Ordering;

use super::{Lookup, Miss, Reader, RecordRef, RecordState, state};
use crate::flash::{FlashIo, FlashPlace, FlashRequest, FlashWaits, UnreadRecord};
use crate::hash::KeyHash;
use crate::record::RecordView;
use crate::time::Now;
use crate::version::Version;

/// The tier that has a key.
enum Tier<'r> {
    Memory(RecordView<'r>),
    Flash(FlashPlace),
}

impl Reader {
    /// Whether the engine has a flash tier. [`Reader::get`] and [`Reader::compare`] then miss the
    /// records on flash: repeat a miss with [`Reader::get_with_flash`].
    #[inline]
    pub fn has_flash(&self) -> bool {
        self.flash.is_some()
    }

    fn locate(&self, hash: KeyHash, key: &[u8]) -> Option<Tier<'_>> {
        let Some(FlashWaits { flash, .. }) = self.flash.as_deref() else {
            return self.find(hash, key).map(Tier::Memory);
        };
        let shard = hash.shard(self.shards());
        flash.search(shard, || match self.find(hash, key) {
            Some(view) => Some(Tier::Memory(view)),
            None => flash.find(shard, hash).map(Tier::Flash),
        })
    }

    /// Looks up a key in both tiers. A hit on flash is a copy, so taking its win token has no
    /// effect: `changes` tells whether the caller would do that.
    ///
    /// While the disk has stalled, a record that has not been read is a miss, although it stays.
    ///
    /// Errors: the record is on flash, and this reader has not read it, or `changes` has returned
    /// true; or it is packed, and this turn [has unpacked enough](Reader::has_unpacked_enough).
    /// Repeat the lookup after [`Reader::await_flash`].
    pub fn get_with_flash(
        &self,
        hash: KeyHash,
        key: &[u8],
        now: Now,
        changes: impl FnOnce(&RecordRef<'_>) -> bool,
    ) -> Result<Lookup<'_>, UnreadRecord> {
        let later = UnreadRecord { place: None, needs_load: false };
        let must_wait = |view: RecordView<'_>| view.is_packed() && self.has_unpacked_enough();
        let place = match self.locate(hash, key) {
            None => return Ok(Lookup::Miss(Miss::Absent)),
            Some(Tier::Memory(view)) if !self.shared.has_plausible_length(view) => {
                return Ok(Lookup::Miss(Miss::Absent));
            }
            Some(Tier::Memory(view)) if must_wait(view) => return Err(later),
            Some(Tier::Memory(view)) => return Ok(self.classify_checked(hash, view, now)),
            Some(Tier::Flash(place)) => place,
        };
        let waits = self.flash.as_deref().expect("it has found the record");
        let unread = |needs_load| {
            if !waits.is_stalled(place) {
                return Err(UnreadRecord { place: Some(place), needs_load });
            }
            waits.count_late_miss();
            Ok(Lookup::Miss(Miss::Absent))
        };
        let Some(view) = waits.record(place) else { return unread(false) };
        if !view.has_key(key) {
            return Ok(Lookup::Miss(Miss::Absent));
        }
        if must_wait(view) {
            return Err(later);
        }
        let found = self.classify_checked(hash, view, now);
        if let Lookup::Hit(record) = &found {
            if changes(record) {
                return unread(true);
            }
            waits.count_hit();
        }
        Ok(found)
    }

    /// Whether either tier has a record of the key. One on flash may have expired.
    pub fn contains(&self, hash: KeyHash, key: &[u8], now: Now) -> bool {
        self.locate(hash, key).is_some_and(|tier| match tier {
            Tier::Memory(view) => self.is_alive(hash, view, now),
            Tier::Flash(_) => true,
        })
    }

    fn is_alive(&self, hash: KeyHash, view: RecordView<'_>, now: Now) -> bool {
        let flushed = Version(self.shard(hash).flushed.load(Ordering::Acquire));
        state(view, flushed, now) == RecordState::Alive && self.shared.has_plausible_length(view)
    }

    /// Whether the key has a packed record whose value could not be [pinned](RecordRef::pin) now.
    /// It should then not be unpacked yet.
    pub fn lacks_room_to_unpack(&self, hash: KeyHash, key: &[u8], now: Now) -> bool {
        self.has_pinned()
            && self.find(hash, key).is_some_and(|view| {
                view.is_packed()
                    && self.is_alive(hash, view, now)
                    && RecordRef::with_value(&self.shared, view, &[]).is_pin_limit_reached()
            })
    }

    /// The length of the key's record once it is unpacked, or its length on flash. It reads no
    /// value, and does not check whether the record is alive.
    pub fn record_bytes(&self, hash: KeyHash, key: &[u8]) -> Option<usize> {
        let in_memory = self.find(hash, key).map(|view| view.plain_total());
        in_memory.or_else(|| Some(self.on_flash(hash)?.bytes()))
    }

    /// The record that a key with this hash has on flash, for [`Reader::await_flash`].
    pub fn on_flash(&self, hash: KeyHash) -> Option<UnreadRecord> {
        let place = self.flash.as_ref()?.flash.find(hash.shard(self.shards()), hash)?;
        Some(UnreadRecord { place: Some(place), needs_load: false })
    }

    /// Whether the value of a record could not be [pinned](RecordRef::pin) after the reads that
    /// this reader has asked for. It should then not be read yet.
    pub fn is_pin_limit_near(&self, record: UnreadRecord) -> bool {
        let expected = self.flash.as_ref().map_or(0, |waits| waits.expected_bytes());
        let bytes = record.bytes() as u64;
        bytes > self.shared.medium_bytes_max && self.shared.lacks_copy_room(expected + bytes)
    }

    /// Asks for a record, and for those that the caller will need `next`, as far as they find
    /// room. [`Reader::next_woken`] returns `waiter` once, when the lookups can be repeated.
    pub fn await_flash(
        &self,
        waiter: u64,
        record: UnreadRecord,
        next: impl IntoIterator<Item = UnreadRecord>,
    ) {
        if record.place.is_none() {
            return self.await_turn(waiter);
        }
        let waits = self.flash.as_deref().expect("it has found the record");
        waits.wish(waiter, record, false);
        next.into_iter().for_each(|record| waits.wish(waiter, record, true));
    }

    /// Makes [`Reader::next_woken`] return `waiter` after the next [`Reader::wake_shard_waiters`].
    /// For a write that has to [wait for flash](crate::Shard::waits_for_flash).
    pub fn await_shard(&self, waiter: u64) {
        self.flash.iter().for_each(|waits| waits.block(waiter));
    }

    /// Call this after [`Shard::take_flash_progress`](crate::Shard::take_flash_progress) of the
    /// same worker's shard.
    pub fn wake_shard_waiters(&mut self) {
        self.flash.iter_mut().for_each(|waits| waits.unblock_all());
    }

    /// Frees the records from flash that lookups have returned, and starts the reads of
    /// [`Reader::await_flash`]. Call this at the end of each turn, before its replies are sent.
    /// Returns whether [`Reader::next_woken`] may have a waiter.
    pub fn poll_flash(&mut self, now: Now) -> bool {
        self.flash.as_mut().is_some_and(|waits| {
            waits.poll(now.seconds);
            waits.has_woken()
        })
    }

    /// The next read that this reader needs.
    pub fn next_flash_io(&mut self) -> Option<FlashIo> {
        self.flash.as_mut()?.next_io()
    }

    /// Accepts a read of [`Reader::next_flash_io`] with the number of bytes that it has read.
    pub fn finish_flash_io(&mut self, io: FlashIo, result: &io::Result<usize>) {
        let waits = self.flash.as_mut().expect("only a flash tier has I/O");
        waits.finish_io(io, result.as_ref().ok().copied());
    }

    /// The next request of this reader to the owner of a record.
    pub fn next_flash_request(&mut self) -> Option<FlashRequest> {
        self.flash.as_mut()?.next_request()
    }

    /// Accepts a request of [`Reader::next_flash_request`] that is done.
    pub fn finish_flash_request(&mut self, request: FlashRequest) {
        self.flash.iter_mut().for_each(|waits| waits.finish_request(&request));
    }

    /// A waiter of [`Reader::await_flash`] that can repeat its lookups. Take all of them before the
    /// next [`Reader::poll_flash`], which may forget their records.
    #[inline]
    pub fn next_woken(&mut self) -> Option<u64> {
        let of_flash = self.flash.as_mut().and_then(|waits| waits.next_woken());
        of_flash.or_else(|| self.unpacker.get_mut()?.next_woken())
    }
}
