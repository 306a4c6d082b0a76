//! Moves the index to a table of another size, a few home buckets at a time.

use crate::hash::{KeyHash, Order};
use crate::index::bucket::BUCKET_PLACES;
use crate::index::scan::IndexEntry;
use crate::index::table::{ALL_MOVED, Stretch, Table};
use crate::index::{Index, IndexShared, Place, buckets_for, next_size, table_bytes};
use crate::limits::{
    GROW_HOMES_PER_INSERT, GROWTH_STRIDE, LOAD_PER_BUCKET, PROBE_BUCKETS, TABLES_MAX,
};
use crate::memory::CacheLine;
use crate::record::Location;
use crate::sync::Ordering;

/// Homes that move together. A key that has overflowed is read for each stretch that reaches its
/// bucket, so long stretches read nearly every key only once.
const STRETCH_HOMES_MAX: u64 = 64;

/// The result of [`Index::grow`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// The older table still has home buckets to move, or the index is not growing.
    InProgress,
    /// The older table is empty. The caller retires its remaining bytes, and calls
    /// [`Index::release`] once no reader can be in it.
    Complete {
        /// Number of the older table.
        table: u32,
        /// Its remaining bytes.
        bytes: u64,
    },
    /// A key of the next home bucket does not fit into the current table, because too many keys
    /// have its hash. Growth resumes once one of them is removed.
    Blocked,
}

impl Index {
    /// Whether the index can start to grow: it is not growing already, and another table is
    /// available.
    pub(crate) fn can_grow(&self, shared: &IndexShared) -> bool {
        !self.is_growing(shared) && (self.can_create() || !self.unused.is_empty())
    }

    fn can_create(&self) -> bool {
        (self.created as usize) < TABLES_MAX
    }

    /// Whether the index has exceeded its load factor and can grow.
    pub(crate) fn wants_growth(&self, shared: &IndexShared) -> bool {
        self.keys > shared.current().1.buckets * LOAD_PER_BUCKET && self.can_grow(shared)
    }

    /// Whether the index should move to another table of the same size, because many places in its
    /// spill tree have become free. The removals since the last move pay for this one.
    pub(crate) fn wants_compaction(&self, shared: &IndexShared) -> bool {
        // Waiting for the release of all older tables keeps compactions from using up the tables.
        self.spill_removals > self.buckets(shared)
            && self.unused.len() + 1 == self.created as usize
            && self.can_grow(shared)
    }

    /// Whether the table has lost most of its keys, unlike one that is reserved for keys to come.
    /// Call it once per turn.
    pub(crate) fn has_emptied(&mut self, shared: &IndexShared) -> bool {
        let is_filled = 4 * self.keys >= self.buckets(shared) * LOAD_PER_BUCKET;
        self.was_filled |= is_filled;
        self.was_filled && !is_filled
    }

    /// The size in buckets to which the index should shrink: enough for its keys and for those that
    /// are inserted during the move. `None` if that would not halve the index, or if it cannot move
    /// to another table.
    pub(crate) fn shrink_target(&self, shared: &IndexShared, small_bytes: u64) -> Option<u64> {
        let present = self.buckets(shared);
        let insertions = (present / GROW_HOMES_PER_INSERT).max(self.keys / 4);
        let buckets = buckets_for(self.keys + insertions, small_bytes);
        let can_move = !self.is_growing(shared) && self.can_create();
        (can_move && 2 * buckets <= present).then_some(buckets)
    }

    /// Maximum number of additional bytes that the index will need soon. Zero unless it is growing
    /// or close to its next growth.
    pub(crate) fn upcoming_bytes(&self, shared: &IndexShared, small_bytes: u64) -> u64 {
        let (_, table) = shared.current();
        let is_near = self.keys > table.buckets * (LOAD_PER_BUCKET - 1);
        let buckets = match self.is_growing(shared) {
            true => table.buckets,
            false if is_near => next_size(table.buckets, small_bytes),
            false => return 0,
        };
        (table_bytes(buckets) + 2 * table_bytes(GROWTH_STRIDE)).saturating_sub(self.bytes)
    }

    /// Starts growth to the next table size. The new table uses no memory until [`Index::grant`] is
    /// called.
    pub(crate) fn start_growth(
        &mut self,
        shared: &IndexShared,
        small_bytes: u64,
    ) -> std::io::Result<()> {
        self.start_growth_to(shared, next_size(shared.current().1.buckets, small_bytes))
    }

    /// Starts to move to a table with at least `buckets` buckets, which can also be a smaller one.
    pub(crate) fn start_growth_to(
        &mut self,
        shared: &IndexShared,
        buckets: u64,
    ) -> std::io::Result<()> {
        let number = match self.take_unused(shared, buckets) {
            Some(number) => number,
            None => self.create(shared, buckets)?,
        };
        let next = shared.table(number);
        next.older.store(shared.current().0, Ordering::Relaxed);
        next.moved.store(0, Ordering::Relaxed);
        (self.granted, self.released, self.spill_removals) = (0, 0, 0);
        self.was_filled = false;
        let generation = u64::from(shared.generation()) + 1;
        shared.current.store(generation << 32 | u64::from(number), Ordering::Release);
        Ok(())
    }

    fn create(&mut self, shared: &IndexShared, buckets: u64) -> std::io::Result<u32> {
        let place =
            shared.tables.get(self.created as usize).ok_or(std::io::ErrorKind::OutOfMemory)?;
        assert!(
            place.set(Table::zeroed(buckets, ALL_MOVED)?).is_ok(),
            "each table is created once"
        );
        self.created += 1;
        Ok(self.created - 1)
    }

    /// Takes the smallest unused table with at least `buckets` buckets. It may be an eighth larger,
    /// or any size if no more tables can be created.
    fn take_unused(&mut self, shared: &IndexShared, buckets: u64) -> Option<u32> {
        let most = if self.can_create() { buckets + buckets / 8 } else { u64::MAX };
        let sizes = self.unused.iter().map(|&number| shared.table(number).buckets).enumerate();
        let fitting = sizes.filter(|&(_, size)| (buckets..=most).contains(&size));
        let (at, _) = fitting.min_by_key(|&(_, size)| size)?;
        Some(self.unused.swap_remove(at))
    }

    /// Bytes that a growing index must be granted before it can continue; `None` if it can. Zero if
    /// the index moves to a much smaller table.
    pub(crate) fn bytes_to_grant(&self, shared: &IndexShared) -> Option<u64> {
        let (_, table) = shared.current();
        if self.moving_home(shared)? != self.granted {
            return None;
        }
        let older = shared.older(table).1.buckets;
        let bytes_for = |homes: u64| table_bytes(table.buckets) * homes.min(older) / older;
        Some(bytes_for(self.granted + GROWTH_STRIDE) - bytes_for(self.granted))
    }

    /// The first home of the older table that still has keys to move; `None` if the index is not
    /// growing.
    fn moving_home(&self, shared: &IndexShared) -> Option<u64> {
        let (_, table) = shared.current();
        let moved = table.moved.load(Ordering::Relaxed);
        (moved != ALL_MOVED).then(|| Order(moved).bucket(shared.older(table).1.buckets))
    }

    /// Records that the caller has reserved the bytes that [`Index::bytes_to_grant`] asked for.
    pub(crate) fn grant(&mut self, shared: &IndexShared) {
        self.bytes += self.bytes_to_grant(shared).unwrap_or(0);
        self.granted += GROWTH_STRIDE;
    }

    /// Releases the memory of buckets in the older table whose keys have all moved, a few pages at
    /// a time. Returns the number of bytes. Readers that still use these buckets see zeros, which
    /// look like cleared places.
    pub(crate) fn release_moved(&mut self, shared: &IndexShared) -> u64 {
        let (_, table) = shared.current();
        if self.moving_home(shared).is_none_or(|home| home < self.released + GROWTH_STRIDE) {
            return 0;
        }
        let emptied = self.released..self.released + GROWTH_STRIDE;
        self.released = emptied.end;
        shared.older(table).1.lines.decommit_range(emptied.start as usize..emptied.end as usize);
        let bytes = GROWTH_STRIDE * size_of::<CacheLine>() as u64;
        self.bytes -= bytes;
        bytes
    }

    /// Moves up to `homes` home buckets to the current table, or fewer if more memory must be
    /// granted (`bytes_to_grant`). `prefetch` prefetches the record at a location; `read` then
    /// returns the hash of its key. A crowded home moves in parts, each of which counts as a home.
    ///
    /// `lost` receives two kinds of entries: keys that do not fit into the current table, unless
    /// `must_keep_all` is set, and entries whose key is corrupted. The latter are still in the
    /// index and must be removed; one call may report them more than once.
    pub(crate) fn grow(
        &mut self,
        shared: &IndexShared,
        homes: u64,
        must_keep_all: bool,
        prefetch: impl Fn(Location),
        read: impl Fn(Location) -> KeyHash,
        mut lost: impl FnMut(IndexEntry),
    ) -> Growth {
        let (_, table) = shared.current();
        let mut from = Order(table.moved.load(Ordering::Relaxed));
        if from == Order(ALL_MOVED) {
            return Growth::InProgress;
        }
        let (older_number, older) = shared.older(table);
        let mut homes_left = homes;
        while homes_left > 0 {
            let granted = self.granted.saturating_sub(from.bucket(older.buckets));
            if granted == 0 {
                break;
            }
            let stretch = older.stretch(from, homes_left.min(granted).min(STRETCH_HOMES_MAX));
            homes_left -= stretch.last_home + 1 - stretch.home;
            if !self.copy_stretch(shared, stretch, must_keep_all, &prefetch, &read, &mut lost) {
                table.undo_inserts(&self.taken, &read);
                return Growth::Blocked;
            }
            for home in stretch.home..=stretch.last_home {
                let first = from.max(Order::first_of(home, older.buckets).unwrap_or(from));
                older.bucket(home).copy_ghosts(table.bucket(first.bucket(table.buckets)));
            }
            table.moved.store(stretch.next().map_or(ALL_MOVED, |next| next.0), Ordering::Release);
            self.clear_stretch(shared, stretch, &mut lost);
            let Some(next) = stretch.next() else {
                let released = self.released * size_of::<CacheLine>() as u64;
                let bytes = table_bytes(older.buckets) - released + older.spill_bytes();
                self.bytes -= bytes;
                return Growth::Complete { table: older_number, bytes };
            };
            from = next;
        }
        Growth::InProgress
    }

    /// Copies the keys of a stretch to the current table, and notes their old places in `taken`.
    /// Returns false if `must_keep_all` and there is no place for one of them.
    #[inline]
    fn copy_stretch(
        &mut self,
        shared: &IndexShared,
        stretch: Stretch,
        must_keep_all: bool,
        prefetch: &impl Fn(Location),
        read: &impl Fn(Location) -> KeyHash,
        lost: &mut impl FnMut(IndexEntry),
    ) -> bool {
        let (_, table) = shared.current();
        let (older_number, older) = shared.older(table);
        self.taken.clear();
        for number in older.holders(stretch) {
            if !older.is_leaf(number + PROBE_BUCKETS) {
                let ahead = older.bucket(number + PROBE_BUCKETS);
                (0..BUCKET_PLACES).filter_map(|place| ahead.location(place)).for_each(prefetch);
            }
            for entry in IndexEntry::all_of(older_number, older, number) {
                let IndexEntry { bucket, place, tag, location, .. } = entry;
                let hash = read(location);
                if hash.tag() != tag && older.is_leaf(number) {
                    lost(entry);
                }
                if hash.tag() != tag || !stretch.has(hash) {
                    continue;
                }
                if self.place(table, hash, location, read).is_err() {
                    if must_keep_all {
                        return false;
                    }
                    self.keys -= 1;
                    lost(entry);
                }
                let home = hash.order().bucket(older.buckets);
                self.taken.push(Place { table: older_number, home, bucket, place, location });
            }
        }
        true
    }

    /// Clears the old places of a stretch that has moved. Entries that stay in a bucket after all
    /// its keys have moved are corrupted, and go to `lost`.
    #[inline]
    fn clear_stretch(
        &self,
        shared: &IndexShared,
        stretch: Stretch,
        lost: &mut impl FnMut(IndexEntry),
    ) {
        let (older_number, older) = shared.older(shared.current().1);
        for taken in &self.taken {
            older.remove(taken.home, taken.bucket, taken.place);
        }
        // After the last home, the buckets after it are empty too.
        let emptied =
            if stretch.next().is_none() { PROBE_BUCKETS } else { u64::from(stretch.ends_home) };
        (stretch.home..stretch.last_home + emptied)
            .flat_map(|number| IndexEntry::all_of(older_number, older, number))
            .for_each(lost);
    }

    /// Releases the memory of an older table, which no reader may use any more. The table is reused
    /// when the index next needs one of about its size.
    pub(crate) fn release(&mut self, shared: &IndexShared, table: u32) {
        shared.table(table).clear();
        self.unused.push(table);
    }
}
