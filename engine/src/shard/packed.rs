//! Counts the packed records of a shard, and holds their dictionaries for as long as a live record,
//! a segment on flash, a follower of the log or a reader may need them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::limits::DICTIONARIES_MAX;
use crate::packing::{Dictionary, PackingStatus};
use crate::record::{Draft, PackedHead, RecordView, Shape};
use crate::shared::Shared;
use crate::slab::{SETTLED, Slab};
use crate::version::Version;

#[derive(Default)]
pub(crate) struct PackedLedger {
    /// By the number of the dictionary; empty until one is used.
    uses: Vec<DictionaryUse>,
    /// A bit for each retired dictionary that live records have.
    pub(super) retired: u64,
    /// The packer has passed the log before this sequence.
    pub(super) passed: u64,
}

#[derive(Default)]
struct DictionaryUse {
    dictionary: Option<Arc<Dictionary>>,
    records: u64,
    /// Followers below this version need one of its dead records.
    lost: Version,
    /// The stamp of `Turns::retire` since which nothing has needed it.
    unused_since: Option<u64>,
}

fn saved_bytes(shape: Shape, head: PackedHead) -> u64 {
    Shape { value_len: head.plain_len, ..shape }.total().saturating_sub(shape.total()) as u64
}

impl PackedLedger {
    fn used(&mut self, number: usize) -> &mut DictionaryUse {
        self.uses.resize_with(DICTIONARIES_MAX, DictionaryUse::default);
        self.uses[number].unused_since = None;
        &mut self.uses[number]
    }

    /// Whether a record has a retired dictionary.
    #[inline]
    pub(super) fn is_retired(&self, view: RecordView<'_>) -> bool {
        self.retired != 0
            && view.packed_head().is_some_and(|head| self.retired >> head.dictionary & 1 != 0)
    }

    /// Call this before a record with the dictionary is added.
    pub(super) fn hold(&mut self, dictionary: &Arc<Dictionary>) {
        self.used(dictionary.number).dictionary.get_or_insert_with(|| Arc::clone(dictionary));
    }

    pub(super) fn add(&mut self, status: &PackingStatus, draft: &Draft<'_>) {
        let head = PackedHead::read(draft.value[0]);
        self.used(head.dictionary).records += 1;
        status.records.add(1);
        status.saved_bytes.add(saved_bytes(draft.shape(), head));
    }

    /// The record may be corrupted.
    #[cold]
    pub(super) fn remove(&mut self, status: &PackingStatus, view: RecordView<'_>) {
        let Some(head) = view.packed_head() else { return };
        let used = self.used(head.dictionary);
        used.records = used.records.saturating_sub(1);
        status.records.lower(1);
        status.saved_bytes.lower(saved_bytes(view.shape(), head));
    }

    /// Notes a dead record that followers below `needed` lack.
    #[cold]
    pub(super) fn keep_for_followers(&mut self, head: PackedHead, needed: Version) {
        let used = self.used(head.dictionary);
        used.lost = used.lost.max(needed);
    }

    /// Releases the dictionaries that nothing needs. `on_flash` has a bit for those of flash.
    /// Returns the version up to which the log's dead records are no longer readable.
    pub(super) fn review(
        &mut self,
        shared: &Shared,
        is_followed: impl Fn(Version) -> bool,
        on_flash: u64,
    ) -> Version {
        let mut lost = Version::ZERO;
        shared.dictionaries.make_room(|number| {
            self.uses.get(number).filter(|_| on_flash >> number & 1 == 0).map(|it| it.records)
        });
        self.retired = 0;
        for (number, used) in self.uses.iter_mut().enumerate() {
            let Some(dictionary) = &used.dictionary else { continue };
            self.retired |= u64::from(used.records > 0 && dictionary.is_retired()) << number;
            if used.records > 0 || on_flash >> number & 1 != 0 || is_followed(used.lost) {
                used.unused_since = None;
            } else if shared
                .turns
                .passed(*used.unused_since.get_or_insert_with(|| shared.turns.retire()))
            {
                lost = lost.max(std::mem::take(used).lost);
                shared.dictionaries.releases.fetch_add(1, Ordering::Relaxed);
            }
        }
        lost
    }

    /// The first class of the slabs to which a record of `slab` is copied.
    pub(super) fn first_class(&self, slab: &Slab, view: RecordView<'_>) -> usize {
        let is_passed = slab.sequence < self.passed
            || slab.class >= SETTLED
            || self.passed > 0 && view.is_packed();
        if is_passed { SETTLED } else { 0 }
    }
}
