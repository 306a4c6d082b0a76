//! One table of the index: search, insertion, and displacement of keys where buckets are full.
//!
//! A table has [`PROBE_BUCKETS`] extra buckets at its end, for keys that overflow from the last
//! homes. The leaves of its spill tree have the bucket numbers after these.

use std::sync::OnceLock;

use crate::hash::{KeyHash, Order};
use crate::index::bucket::{BUCKET_PLACES, Bucket};
use crate::index::spill::SpillTree;
use crate::index::{IndexFull, Place};
use crate::limits::{DISPLACEMENTS_MAX, LEAVES_PER_STRETCH, PROBE_BUCKETS, SEARCH_BUCKETS};
use crate::memory::{CacheLine, CacheLines};
use crate::record::Location;
use crate::sync::{AtomicU32, AtomicU64};

/// Value of `Table::moved` when there is no older table.
pub(super) const ALL_MOVED: u64 = u64::MAX;

pub(super) struct Table {
    pub(super) lines: CacheLines,
    pub(super) buckets: u64,
    /// The first position whose keys have not moved from the older table to this one.
    pub(super) moved: AtomicU64,
    /// Number of the older table.
    pub(super) older: AtomicU32,
    spill: OnceLock<Box<SpillTree>>,
}

/// The unit in which growth and cursors walk a table: the positions of consecutive homes, or of a
/// part of a crowded home.
#[derive(Clone, Copy)]
pub(super) struct Stretch {
    pub(super) home: u64,
    pub(super) last_home: u64,
    first: Order,
    last: Order,
    pub(super) ends_home: bool,
}

impl Stretch {
    #[inline]
    pub(super) fn has(self, hash: KeyHash) -> bool {
        (self.first..=self.last).contains(&hash.order())
    }

    /// The start of the next stretch; `None` at the end of the table.
    pub(super) fn next(self) -> Option<Order> {
        self.last.0.checked_add(1).map(Order)
    }
}

impl Table {
    pub(super) fn zeroed(buckets: u64, moved: u64) -> std::io::Result<Self> {
        let lines = CacheLines::zeroed((buckets + PROBE_BUCKETS) as usize)?;
        let (moved, older) = (AtomicU64::new(moved), AtomicU32::new(0));
        Ok(Self { lines, buckets, moved, older, spill: OnceLock::new() })
    }

    #[inline]
    pub(super) fn line(&self, number: u64) -> &CacheLine {
        &self.lines.as_slice()[number as usize]
    }

    #[inline]
    pub(super) fn bucket(&self, number: u64) -> Bucket<'_> {
        Bucket(self.line(number))
    }

    /// Like [`Table::bucket`], for a number that may be that of a leaf.
    #[inline]
    pub(super) fn bucket_or_leaf(&self, number: u64) -> Bucket<'_> {
        self.lines.as_slice().get(number as usize).map_or_else(|| self.leaf(number), Bucket)
    }

    #[cold]
    fn leaf(&self, number: u64) -> Bucket<'_> {
        self.tree().leaf(number - self.first_leaf())
    }

    fn tree(&self) -> &SpillTree {
        self.spill.get().expect("the tree is created before a home is marked as crowded")
    }

    #[inline]
    fn first_leaf(&self) -> u64 {
        self.lines.as_slice().len() as u64
    }

    #[inline]
    pub(super) fn is_leaf(&self, number: u64) -> bool {
        number >= self.first_leaf()
    }

    /// Number of buckets and leaves.
    pub(super) fn len(&self) -> u64 {
        self.first_leaf() + self.spill.get().map_or(0, |tree| tree.leaf_count())
    }

    /// Bytes of the spill tree.
    pub(super) fn spill_bytes(&self) -> u64 {
        self.spill.get().map_or(0, |tree| tree.bytes())
    }

    /// The first and last position of the keys that can be in a bucket or leaf.
    pub(super) fn positions(&self, number: u64) -> (Order, Order) {
        if self.is_leaf(number) {
            return self.tree().range(number - self.first_leaf()).into_inner();
        }
        let home = (number + 1).saturating_sub(PROBE_BUCKETS).min(self.buckets - 1);
        (Order::first_of(home, self.buckets).unwrap_or(Order(0)), self.last_of(number))
    }

    fn last_of(&self, home: u64) -> Order {
        Order(Order::first_of(home + 1, self.buckets).map_or(u64::MAX, |next| next.0 - 1))
    }

    /// The stretch that starts at `first`. It has up to `homes` homes, of which none is crowded, or
    /// a part of a crowded one.
    #[inline]
    pub(super) fn stretch(&self, first: Order, homes: u64) -> Stretch {
        let home = first.bucket(self.buckets);
        let is_crowded = |number: &u64| self.bucket(*number).is_crowded();
        let limit = self.buckets.min(home + homes);
        let after = (home..limit).find(is_crowded).unwrap_or(limit);
        let last_home = after.saturating_sub(1).max(home);
        let end = self.last_of(last_home);
        let last = if after == home { self.end_of_leaves(first, end) } else { end };
        Stretch { home, last_home, first, last, ends_home: last == end }
    }

    /// The end of the leaves of one stretch, but not beyond `end`.
    #[cold]
    fn end_of_leaves(&self, first: Order, end: Order) -> Order {
        let last = self.tree().leaves(first, end).nth(LEAVES_PER_STRETCH - 1);
        last.map_or(end, |leaf| end.min(*self.tree().range(leaf).end()))
    }

    /// The numbers of the buckets and leaves that contain the keys of a stretch, among others.
    #[inline]
    pub(super) fn holders(&self, stretch: Stretch) -> impl Iterator<Item = u64> {
        let Stretch { home, last_home, first, last, .. } = stretch;
        let buckets = std::iter::successors(Some(home), move |&number| {
            let has_more = number < last_home || self.bucket(number).overflow_count() != 0;
            Some(number + 1).filter(|&next| has_more && next < last_home + PROBE_BUCKETS)
        });
        let leaves = self.bucket(home).is_crowded().then(|| self.tree().leaves(first, last));
        buckets.chain(leaves.into_iter().flatten().map(|leaf| leaf + self.first_leaf()))
    }

    /// Calls `accept` for the locations that match `hash`, whose home is `home`, until it returns a
    /// result. Also returns the numbers of the bucket and the place.
    #[inline(always)]
    pub(super) fn search<R>(
        &self,
        home: u64,
        hash: KeyHash,
        accept: &mut impl FnMut(Location) -> Option<R>,
    ) -> Option<(R, u64, usize)> {
        for number in home..home + PROBE_BUCKETS {
            let bucket = self.bucket(number);
            if let Some((found, place)) = bucket.search(hash.tag(), accept) {
                return Some((found, number, place));
            }
            if bucket.overflow_count() == 0 {
                break;
            }
        }
        if self.bucket(home).is_crowded() { self.search_spilled(hash, accept) } else { None }
    }

    #[cold]
    #[inline(never)]
    fn search_spilled<R>(
        &self,
        hash: KeyHash,
        accept: &mut impl FnMut(Location) -> Option<R>,
    ) -> Option<(R, u64, usize)> {
        let (found, leaf, place) = self.tree().search(hash, accept)?;
        Some((found, leaf + self.first_leaf(), place))
    }

    /// Stores a location in the first free place that readers search for this hash. Returns false
    /// if there is none. Of a crowded home only its own bucket is tried.
    #[inline(always)]
    pub(super) fn insert_near(&self, hash: KeyHash, location: Location) -> bool {
        let home = hash.order().bucket(self.buckets);
        for number in home..home + PROBE_BUCKETS {
            if let Some(place) = self.bucket(number).free_place() {
                self.store(home, number, place, hash, location);
                return true;
            }
            if self.bucket(home).is_crowded() {
                break;
            }
        }
        false
    }

    #[inline(always)]
    fn store(&self, home: u64, number: u64, place: usize, hash: KeyHash, location: Location) {
        (home..number).for_each(|passed| self.bucket(passed).increment_overflow());
        self.bucket(number).store(place, hash.tag(), location);
    }

    /// Stores a location for which [`Table::insert_near`] found no place. Moves keys towards the
    /// next free place until one within reach is free (hopscotch hashing, Herlihy et al., DISC'08).
    /// `read` returns the hash of the key at a location. Returns false if that frees no place.
    pub(super) fn insert_displacing(
        &self,
        hash: KeyHash,
        location: Location,
        read: &impl Fn(Location) -> KeyHash,
    ) -> bool {
        let home = hash.order().bucket(self.buckets);
        // Next to a crowded home, keys are too dense for displacement to succeed.
        let is_crowded = |number| self.bucket(number).is_crowded();
        if (home.saturating_sub(PROBE_BUCKETS)..=home).rev().any(is_crowded) {
            return false;
        }
        let end = (home + SEARCH_BUCKETS).min(self.first_leaf());
        let mut free = (home..end)
            .take_while(|&number| !is_crowded(number))
            .find_map(|number| Some((number, self.bucket(number).free_place()?)));
        for _ in 0..=DISPLACEMENTS_MAX {
            let Some((number, place)) = free else { return false };
            if number < home + PROBE_BUCKETS {
                self.store(home, number, place, hash, location);
                return true;
            }
            free = self.free_earlier(number, place, read);
        }
        false
    }

    /// Stores a location in the spill tree, and marks its home as crowded.
    ///
    /// Errors: those of [`SpillTree::insert`].
    pub(super) fn insert_spilled(
        &self,
        hash: KeyHash,
        location: Location,
        read: &impl Fn(Location) -> KeyHash,
    ) -> Result<(), IndexFull> {
        self.spill.get_or_init(Box::default).insert(hash, location, read)?;
        self.bucket(hash.order().bucket(self.buckets)).set_crowded();
        Ok(())
    }

    /// Moves a key from one of the buckets before `number` to the free place, and returns the place
    /// that this frees. Readers search buckets in ascending order, so they see the key in one place
    /// or the other.
    fn free_earlier(
        &self,
        number: u64,
        place: usize,
        read: &impl Fn(Location) -> KeyHash,
    ) -> Option<(u64, usize)> {
        for earlier in number + 1 - PROBE_BUCKETS..number {
            for from in 0..BUCKET_PLACES {
                let Some((tag, location)) = self.bucket(earlier).tagged(from) else { continue };
                let hash = read(location);
                // A corrupted key stays in place, because its home is unknown.
                if hash.tag() != tag || hash.order().bucket(self.buckets) + PROBE_BUCKETS <= number
                {
                    continue;
                }
                self.store(earlier, number, place, hash, location);
                self.bucket(earlier).clear(from);
                return Some((earlier, from));
            }
        }
        None
    }

    /// Undoes the insertion of the keys that are at these places of the older table.
    pub(super) fn undo_inserts(&self, taken: &[Place], read: &impl Fn(Location) -> KeyHash) {
        for &Place { location, .. } in taken {
            let hash = read(location);
            let home = hash.order().bucket(self.buckets);
            let found = self.search(home, hash, &mut |other| (other == location).then_some(()));
            let ((), number, place) = found.expect("the key was inserted just before");
            self.remove(home, number, place);
        }
    }

    /// Clears the place of a key with this home.
    #[inline]
    pub(super) fn remove(&self, home: u64, number: u64, place: usize) {
        self.bucket_or_leaf(number).clear(place);
        if !self.is_leaf(number) {
            (home..number).for_each(|passed| self.bucket(passed).decrement_overflow());
        }
    }

    /// Empties the table and releases its memory. No reader may be in it.
    pub(super) fn clear(&self) {
        self.lines.decommit();
        self.spill.get().into_iter().for_each(|tree| tree.clear());
    }
}
