//! One table of the index: search, insertion, and displacement of keys where buckets are full.
//!
//! A table has [`PROBE_BUCKETS`] extra buckets at its end, for keys that overflow from the last
//! homes.

use crate::hash::KeyHash;
use crate::index::bucket::{BUCKET_PLACES, Bucket};
use crate::limits::{DISPLACEMENTS_MAX, PROBE_BUCKETS, SEARCH_BUCKETS};
use crate::memory::{CacheLine, CacheLines};
use crate::record::Location;
use crate::sync::{AtomicU32, AtomicU64};

/// Value of `Table::moved` when there is no older table.
pub(super) const ALL_MOVED: u64 = u64::MAX;

pub(super) struct Table {
    pub(super) lines: CacheLines,
    pub(super) buckets: u64,
    /// First home bucket of the older table that has not moved to this one.
    pub(super) moved: AtomicU64,
    /// Number of the older table.
    pub(super) older: AtomicU32,
}

impl Table {
    pub(super) fn zeroed(buckets: u64, moved: u64) -> std::io::Result<Self> {
        let lines = CacheLines::zeroed((buckets + PROBE_BUCKETS) as usize)?;
        Ok(Self { lines, buckets, moved: AtomicU64::new(moved), older: AtomicU32::new(0) })
    }

    #[inline]
    pub(super) fn line(&self, number: u64) -> &CacheLine {
        &self.lines.as_slice()[number as usize]
    }

    #[inline]
    pub(super) fn bucket(&self, number: u64) -> Bucket<'_> {
        Bucket(self.line(number))
    }

    /// Calls `accept` for the locations that match this home and tag until it returns a result.
    /// Also returns the numbers of the bucket and the place.
    #[inline]
    pub(super) fn search<R>(
        &self,
        home: u64,
        tag: u32,
        accept: &mut impl FnMut(Location) -> Option<R>,
    ) -> Option<(R, u64, usize)> {
        for number in home..home + PROBE_BUCKETS {
            let bucket = self.bucket(number);
            let mut fitting = bucket.matching(tag);
            while fitting != 0 {
                let place = fitting.trailing_zeros() as usize;
                // Read again, because the owner may have stored another location since.
                if let Some(location) = bucket.location_if(place, tag)
                    && let Some(found) = accept(location)
                {
                    return Some((found, number, place));
                }
                fitting &= fitting - 1;
            }
            if bucket.overflow_count() == 0 {
                return None;
            }
        }
        None
    }

    /// Stores a location in the first free place at or after its home. If readers would not search
    /// that far, moves keys in between towards the free place until one within reach is free
    /// (hopscotch hashing, Herlihy et al., DISC'08). `read` returns the hash of the key at a
    /// location. Returns false if there is no place.
    pub(super) fn insert(
        &self,
        hash: KeyHash,
        location: Location,
        read: &impl Fn(Location) -> KeyHash,
    ) -> bool {
        let home = hash.order().bucket(self.buckets);
        let end = (home + SEARCH_BUCKETS).min(self.buckets + PROBE_BUCKETS);
        let mut free =
            (home..end).find_map(|number| Some((number, self.bucket(number).free_place()?)));
        for _ in 0..=DISPLACEMENTS_MAX {
            let Some((number, place)) = free else { return false };
            if number < home + PROBE_BUCKETS {
                (home..number).for_each(|passed| self.bucket(passed).increment_overflow());
                self.bucket(number).store(place, hash.tag(), location);
                return true;
            }
            free = self.free_earlier(number, place, read);
        }
        false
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
                (earlier..number).for_each(|passed| self.bucket(passed).increment_overflow());
                self.bucket(number).store(place, hash.tag(), location);
                self.bucket(earlier).clear(from);
                return Some((earlier, from));
            }
        }
        None
    }

    /// Undoes the insertion of the keys that are at these buckets and places of `older`.
    pub(super) fn undo_inserts(
        &self,
        older: &Table,
        taken: &[(u64, usize)],
        read: &impl Fn(Location) -> KeyHash,
    ) {
        for (tag, location) in
            taken.iter().filter_map(|&(number, place)| older.bucket(number).tagged(place))
        {
            let home = read(location).order().bucket(self.buckets);
            let found = self.search(home, tag, &mut |other| (other == location).then_some(()));
            let ((), number, place) = found.expect("the key was inserted just before");
            self.remove(home, number, place);
        }
    }

    /// Clears the place of a key with this home.
    pub(super) fn remove(&self, home: u64, number: u64, place: usize) {
        self.bucket(number).clear(place);
        for passed in home..number {
            self.bucket(passed).decrement_overflow();
        }
    }
}
