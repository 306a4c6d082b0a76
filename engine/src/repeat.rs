//! Appends records to the log again, for followers that have lost or skipped them.

use crate::digest::SlotSet;
use crate::flash::Purpose;
use crate::hash::{KeyHash, KeyTrace, Order, slot_of_tag};
use crate::reader::{RecordState, state};
use crate::record::{Location, RecordView};
use crate::shard::storage::Storage;
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::slot_cursor::{SlotCursor, scan_range};
use crate::time::Now;

/// Home buckets that one step of a search for a key visits.
const HOMES_PER_STEP: usize = 4096;

impl Shard {
    /// Appends the record of a key that a follower has lost to the log again. Followers that still
    /// have the record ignore it. Does nothing if the key was deleted or evicted meanwhile. Returns
    /// false if the search is not complete; call it again with the same `trace`. Cost: that of a
    /// set, plus a scan of up to 4,096 buckets if the trace covers a wide range.
    pub fn repeat(&mut self, trace: &mut KeyTrace, now: Now) -> bool {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        let mut next = Some(Order(trace.first));
        for _ in 0..HOMES_PER_STEP {
            let Some(from) = next.filter(|from| from.0 <= trace.last) else { break };
            let view = |location| RecordView::at(&shared.arena, location);
            next = owner.storage.records.index().visit_home(
                &owner.storage.part(shared).index,
                from,
                |slot| slot == slot_of_tag(trace.tag),
                |location| view(location).hash(),
                |location| {
                    if trace.fits(view(location).hash())
                        && can_repeat(shared, &owner.storage, location, now)
                    {
                        keys.push(view(location).key().into());
                    }
                },
            );
        }
        keys.iter().for_each(|key| owner.repeat(shared, key, now));
        let left = next.filter(|next| next.0 <= trace.last);
        let to = left.map_or(trace.last, |next| next.0).checked_add(1 << 32).map(Order);
        repeat_from_flash(&mut owner.storage, (Order(trace.first), to), trace.tag);
        trace.first = left.map_or(trace.first, |next| next.0);
        left.is_none()
    }

    /// Like [`Shard::repeat`], for keys that a node with another hash seed has lost. `cursor` must
    /// come from [`SlotCursor::with_seed`] with that seed. Scans all keys of this shard, 4,096
    /// buckets per call. Returns true at the end.
    pub fn repeat_with_seed(
        &mut self,
        cursor: &mut SlotCursor,
        traces: &[KeyTrace],
        now: Now,
    ) -> bool {
        let (shard, hasher) = (&*self, cursor.hasher());
        let mut slots = SlotSet::default();
        traces.iter().for_each(|trace| slots.insert(slot_of_tag(trace.tag)));
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        cursor.walk_slots(
            shard,
            |slot| slots.has(slot),
            |view| {
                let hash = hasher.hash(view.key());
                let is_lost = traces.iter().any(|trace| trace.fits(hash));
                let is_on_flash = !view.is_in(&shard.shared.arena);
                if is_lost
                    && (is_on_flash
                        || can_repeat(&shard.shared, &shard.owner.storage, view.location(), now))
                {
                    keys.push(view.key().into());
                }
                true
            },
        );
        let (owner, shared) = (&mut self.owner, &*self.shared);
        keys.iter().for_each(|key| owner.repeat(shared, key, now));
        cursor.is_done()
    }
}

impl Owner {
    fn repeat(&mut self, shared: &Shared, key: &[u8], now: Now) {
        let hash = KeyHash::of(key);
        if let Some(place) = self.storage.records.find(shared, hash, key) {
            let view = RecordView::at(&shared.arena, place.location);
            if self.make_room(shared, view.total(), view.expiry(), now).is_err() {
                return;
            }
        }
        // Making room may have moved, demoted or evicted it.
        if let Some(place) = self.storage.records.find(shared, hash, key) {
            self.storage.append_as_new(shared, place, now);
        } else if let Some(place) = self.storage.on_flash(hash) {
            self.storage.load(place, Purpose::Repeat);
        }
    }
}

/// Whether the record is current and intact. Sending a corrupted one would not repair the
/// follower.
fn can_repeat(shared: &Shared, storage: &Storage, location: Location, now: Now) -> bool {
    storage.records.plausible_record(shared, location).is_some_and(|view| {
        matches!(
            state(view, storage.log.flushed(shared), now),
            RecordState::Alive | RecordState::Deleted
        ) && storage.values.is_sound(shared, view)
    })
}

/// Loads the records on flash in a range that may have this tag.
fn repeat_from_flash(storage: &mut Storage, range: (Order, Option<Order>), tag: u32) {
    let Some(flash) = &storage.flash else { return };
    let mut hashes = Vec::new();
    scan_range(&flash.tier, range, |entry, _| {
        hashes.extend(entry.may_have_tag(tag).then(|| entry.partial_hash()));
    });
    for hash in hashes {
        storage.on_flash(hash).into_iter().for_each(|it| storage.load(it, Purpose::Repeat));
    }
}
