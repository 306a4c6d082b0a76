//! The index from key hashes to record locations: one writer, lock-free readers, incremental
//! growth.
//!
//! A *table* consists of *buckets*. A bucket is one cache line with seven *places*. Each place is
//! free or has an *entry*: the tag and the record's location of one key. The *home* of a key is the
//! bucket that its hash determines.
//!
//! The home is `order * buckets / 2^64`, where `order` starts with the hash bits that determine
//! neither slot nor shard. So any number of buckets is possible, and growth moves through both
//! tables in the same order. If the home is full, the key is stored in one of the next buckets. The
//! home counts these keys, so that a miss nearly always reads a single bucket (like F14's overflow
//! counts). If these buckets are full too, the home is *crowded*, and the key goes to the table's
//! spill tree (`spill.rs`). So the index accepts keys in any order, although its size depends only
//! on their number.
//!
//! Growth creates a second table and moves home buckets to it in order, a few per write and per
//! turn:
//!
//! ```text
//!                               v `moved`: the first position that is still in the older table
//! older    [.. moved, cleared ..|.. not yet moved ..]
//! current  [.. filled ..........|..... empty .......]
//! ```
//!
//! The owner copies a home's keys, then raises `moved`, then clears the old places. A reader that
//! finds nothing in the older table reads `moved` again. Places are cleared only after `moved` was
//! raised, and both use release/acquire ordering. So a reader that sees a cleared place also sees
//! the raised `moved`, and searches the current table.
//!
//! The older table's memory is released while keys move, so growth needs little more memory than
//! the difference of the two tables. When no reader can be in an older table any more, the index
//! can move to it again. docs/decisions/0001-index.md explains why the index grows by eighths.

mod bucket;
pub(crate) mod growth;
pub(crate) mod scan;
mod spill;
mod table;

use std::sync::OnceLock;

use crate::hash::{KeyHash, Order, Slot, slot_of_tag};
use crate::index::bucket::{BUCKET_PLACES, Bucket};
use crate::index::scan::IndexEntry;
use crate::index::table::{ALL_MOVED, Table};
use crate::limits::{BUCKETS_MIN, LOAD_PER_BUCKET, PROBE_BUCKETS, TABLES_MAX};
use crate::memory::{CacheLine, prefetch};
use crate::record::Location;
use crate::sync::{AtomicU64, Ordering};

/// The part of the index that readers share with the owner.
pub(crate) struct IndexShared {
    tables: Box<[OnceLock<Table>]>,
    /// Lower half: the number of the current table. Upper half: its generation, which prevents the
    /// ABA problem when a table is reused.
    current: AtomicU64,
}

impl IndexShared {
    /// Creates an empty index with `buckets` buckets, at least [`BUCKETS_MIN`].
    pub(crate) fn new(buckets: u64) -> std::io::Result<Self> {
        let tables: Box<[OnceLock<Table>]> = (0..TABLES_MAX).map(|_| OnceLock::new()).collect();
        let first = Table::zeroed(buckets, ALL_MOVED)?;
        assert!(tables[0].set(first).is_ok(), "the first table is set once");
        Ok(Self { tables, current: AtomicU64::new(0) })
    }

    /// Allocates the memory of the current table at once, before it is filled.
    pub(crate) fn populate(&self) {
        self.current().1.lines.populate();
    }

    #[inline]
    fn table(&self, number: u32) -> &Table {
        self.tables[number as usize]
            .get()
            .expect("a table is created before its number is published")
    }

    #[inline]
    fn current(&self) -> (u32, &Table) {
        let number = self.current.load(Ordering::Acquire) as u32;
        (number, self.table(number))
    }

    /// The predecessor of `table`, from which keys may still be moving.
    fn older(&self, table: &Table) -> (u32, &Table) {
        let number = table.older.load(Ordering::Relaxed);
        (number, self.table(number))
    }

    /// How often the index has switched to another table.
    fn generation(&self) -> u32 {
        (self.current.load(Ordering::Relaxed) >> 32) as u32
    }

    /// The table and home of `hash`. Only a hint, because growth may move the key at any time.
    #[inline(always)]
    fn home(&self, hash: KeyHash) -> (&Table, u64) {
        let (_, mut table) = self.current();
        if hash.order() > Order(table.moved.load(Ordering::Relaxed)) {
            table = self.older_of_reader(table);
        }
        (table, hash.order().bucket(table.buckets))
    }

    /// Not inlined, so that loops over keys stay short.
    #[cold]
    #[inline(never)]
    fn older_of_reader(&self, table: &Table) -> &Table {
        self.older(table).1
    }

    /// Prefetches the home of `hash`.
    #[inline(always)]
    pub(crate) fn prefetch_home(&self, hash: KeyHash) -> Home<'_> {
        let (table, home) = self.home(hash);
        Home::prefetch(table.line(home))
    }

    /// Prefetches the home of `hash` and the bucket after it, which a miss or an insertion needs
    /// about every second time.
    #[inline(always)]
    pub(crate) fn prefetch_pair(&self, hash: KeyHash) -> [Home<'_>; 2] {
        let (table, home) = self.home(hash);
        [Home::prefetch(table.line(home)), Home::prefetch(table.line(home + 1))]
    }

    /// Like [`IndexShared::prefetch_home`], for callers that don't need the bucket.
    #[inline]
    pub(crate) fn prefetch(&self, hash: KeyHash) {
        let _ = self.prefetch_home(hash);
    }

    /// Whether a key with this hash was recently evicted. May miss a key while the
    /// index grows.
    pub(crate) fn has_ghost(&self, hash: KeyHash) -> bool {
        let (table, home) = self.home(hash);
        table.bucket(home).has_ghost(hash)
    }

    /// Calls `accept` for the locations whose tag matches, until it returns a result. Reads one
    /// bucket for most keys.
    #[inline]
    pub(crate) fn find<R>(
        &self,
        hash: KeyHash,
        mut accept: impl FnMut(Location) -> Option<R>,
    ) -> Option<R> {
        loop {
            let current = self.current.load(Ordering::Acquire);
            let table = self.table(current as u32);
            let is_unmoved = || {
                let moved = table.moved.load(Ordering::Acquire);
                moved != ALL_MOVED && hash.order() >= Order(moved)
            };
            if is_unmoved() {
                let (_, older) = self.older(table);
                let home = hash.order().bucket(older.buckets);
                if let Some((found, ..)) = older.search(home, hash, &mut accept) {
                    return Some(found);
                }
                if is_unmoved() {
                    return None;
                }
            }
            if let Some((found, ..)) =
                table.search(hash.order().bucket(table.buckets), hash, &mut accept)
            {
                return Some(found);
            }
            if self.current.load(Ordering::Acquire) == current {
                return None;
            }
        }
    }
}

/// A key's home bucket, or the next one, whose prefetch is in flight.
#[derive(Clone, Copy)]
pub(crate) struct Home<'s>(Bucket<'s>);

impl<'s> Home<'s> {
    #[inline(always)]
    fn prefetch(line: &'s CacheLine) -> Self {
        prefetch(std::ptr::from_ref(line));
        Self(Bucket(line))
    }

    /// A location in this bucket whose tag matches. `None` does not mean that the key is absent: it
    /// may be in a later bucket, or the index may have grown.
    #[inline]
    pub(crate) fn find(self, hash: KeyHash) -> Option<Location> {
        self.0.any_matching(hash.tag())
    }
}

/// The place of a key's entry. Valid until the next change of the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    table: u32,
    home: u64,
    bucket: u64,
    /// Number of the place in its bucket.
    place: usize,
    pub(crate) location: Location,
}

/// The owner's part of the index. The shard passes the shared part to each call.
#[derive(Default)]
pub(crate) struct Index {
    keys: u64,
    /// Bytes of all buckets and spill trees in use.
    bytes: u64,
    /// The part of `bytes` that [`Index::take_uncharged`] has not returned yet.
    uncharged: u64,
    /// Keys that were removed from spill trees since the index last switched to another table.
    spill_removals: u64,
    /// Whether [`Index::has_emptied`] has seen the current table at least a quarter full.
    was_filled: bool,
    /// Homes of the older table for which the current one has been granted memory.
    granted: u64,
    /// Buckets of the older table whose memory has been released.
    released: u64,
    /// Number of tables that were ever created.
    created: u32,
    /// The tables that no reader uses any more. They use address space, but no memory.
    unused: Vec<u32>,
    /// The old places of the keys that growth is moving. Kept for its allocation.
    taken: Vec<Place>,
    /// Number of insertions so far.
    insertions: u64,
}

/// The index has no place for a key: too many keys have the same hash, or no address space is left.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct IndexFull;

impl Index {
    /// The owner's part of an empty index.
    pub(crate) fn new(shared: &IndexShared) -> Self {
        let bytes = table_bytes(shared.current().1.buckets);
        Self { bytes, created: 1, ..Self::default() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn buckets(&self, shared: &IndexShared) -> u64 {
        shared.current().1.buckets
    }

    pub(crate) fn is_growing(&self, shared: &IndexShared) -> bool {
        shared.current().1.moved.load(Ordering::Relaxed) != ALL_MOVED
    }

    /// The table and home bucket in which a key of this order is stored at present.
    #[inline(always)]
    fn home<'s>(&self, shared: &'s IndexShared, order: Order) -> (u32, &'s Table, u64) {
        let (number, table) = shared.current();
        let moved = table.moved.load(Ordering::Relaxed);
        if moved != ALL_MOVED && order >= Order(moved) {
            let (number, older) = shared.older(table);
            return (number, older, order.bucket(older.buckets));
        }
        (number, table, order.bucket(table.buckets))
    }

    /// Finds the entry with a matching tag for whose location `accept` returns true.
    #[inline(always)]
    pub(crate) fn find(
        &self,
        shared: &IndexShared,
        hash: KeyHash,
        mut accept: impl FnMut(Location) -> bool,
    ) -> Option<Place> {
        let (table_number, table, home) = self.home(shared, hash.order());
        let mut recognise = |location| accept(location).then_some(location);
        let (location, bucket, place) = table.search(home, hash, &mut recognise)?;
        Some(Place { table: table_number, home, bucket, place, location })
    }

    /// Adds a key that is not in the index. `read` returns the hash of the key at a location. The
    /// caller must then run a few steps of `grow`.
    #[inline(always)]
    pub(crate) fn insert(
        &mut self,
        shared: &IndexShared,
        hash: KeyHash,
        location: Location,
        read: impl Fn(Location) -> KeyHash,
    ) -> Result<(), IndexFull> {
        let (_, table, _) = self.home(shared, hash.order());
        self.place(table, hash, location, &read)?;
        self.keys += 1;
        self.insertions += 1;
        Ok(())
    }

    pub(crate) fn insertions(&self) -> u64 {
        self.insertions
    }

    #[inline(always)]
    fn place(
        &mut self,
        table: &Table,
        hash: KeyHash,
        location: Location,
        read: &impl Fn(Location) -> KeyHash,
    ) -> Result<(), IndexFull> {
        if table.insert_near(hash, location) || table.insert_displacing(hash, location, read) {
            return Ok(());
        }
        self.spill(table, hash, location, read)
    }

    #[cold]
    fn spill(
        &mut self,
        table: &Table,
        hash: KeyHash,
        location: Location,
        read: &impl Fn(Location) -> KeyHash,
    ) -> Result<(), IndexFull> {
        let before = table.spill_bytes();
        let result = table.insert_spilled(hash, location, read);
        let added = table.spill_bytes() - before;
        self.bytes += added;
        self.uncharged += added;
        result
    }

    /// Returns the bytes by which spill trees have grown since the last call. They grow without a
    /// grant, because their keys are already stored.
    pub(crate) fn take_uncharged(&mut self) -> u64 {
        std::mem::take(&mut self.uncharged)
    }

    /// The entries in the home bucket of `hash`.
    pub(crate) fn neighbours<'s>(
        &self,
        shared: &'s IndexShared,
        hash: KeyHash,
    ) -> impl Iterator<Item = IndexEntry> + use<'s> {
        let (number, table, home) = self.home(shared, hash.order());
        IndexEntry::all_of(number, table, home)
    }

    /// Points an existing key to its newer record. Readers see either the old or the new one.
    #[inline(always)]
    pub(crate) fn replace(&mut self, shared: &IndexShared, place: Place, location: Location) {
        shared.table(place.table).bucket_or_leaf(place.bucket).replace(place.place, location);
    }

    /// Removes a key.
    pub(crate) fn remove(&mut self, shared: &IndexShared, place: Place) {
        let table = shared.table(place.table);
        table.remove(place.home, place.bucket, place.place);
        self.spill_removals += u64::from(table.is_leaf(place.bucket));
        self.keys -= 1;
    }

    /// Remembers that a key with this hash was evicted.
    #[inline(always)]
    pub(crate) fn remember_ghost(&self, shared: &IndexShared, hash: KeyHash) {
        let (_, table, home) = self.home(shared, hash.order());
        table.bucket(home).push_ghost(hash);
    }

    /// Like [`IndexShared::has_ghost`], but also removes the ghost.
    #[inline(always)]
    pub(crate) fn take_ghost(&self, shared: &IndexShared, hash: KeyHash) -> bool {
        let (_, table, home) = self.home(shared, hash.order());
        table.bucket(home).take_ghost(hash)
    }

    /// Visits the keys from `from` to the end of its home for whose slots `accepts` returns true.
    /// A crowded home takes several calls. Returns the next position, or `None` at the end. A
    /// cursor that keeps only this value stays valid while the index grows.
    pub(crate) fn visit_home(
        &self,
        shared: &IndexShared,
        from: Order,
        accepts: impl Fn(Slot) -> bool,
        read: impl Fn(Location) -> KeyHash,
        mut visit: impl FnMut(Location),
    ) -> Option<Order> {
        let (table_number, table, _) = self.home(shared, from);
        let stretch = table.stretch(from, 1);
        table.holders(stretch).for_each(|number| {
            let bucket = table.bucket_or_leaf(number);
            let entries = (0..BUCKET_PLACES).filter_map(|place| bucket.tagged(place));
            for (_, location) in entries.filter(|&(tag, _)| accepts(slot_of_tag(tag))) {
                if stretch.has(read(location)) {
                    visit(location);
                }
            }
        });
        let boundary = self.first_unmoved(shared, table_number);
        stretch.next().into_iter().chain(boundary).min()
    }

    /// Like [`Index::visit_home`] for up to `homes` homes, but reads no record. So `found` also
    /// gets some keys that are before `from`, or at or after the returned position.
    pub(crate) fn collect_homes(
        &self,
        shared: &IndexShared,
        (from, homes): (Order, u64),
        accepts: impl Fn(Slot) -> bool,
        found: &mut Vec<Location>,
    ) -> Option<Order> {
        let (table_number, table, _) = self.home(shared, from);
        let stretch = table.stretch(from, homes);
        found.clear();
        table.holders(stretch).for_each(|number| {
            table.bucket_or_leaf(number).select(|tag| accepts(slot_of_tag(tag)), found);
        });
        let boundary = self.first_unmoved(shared, table_number);
        stretch.next().into_iter().chain(boundary).min()
    }

    /// The first position that is still in the older table. `None` unless the index is growing and
    /// `table_number` is the current table. A home of the current table may extend beyond this
    /// position.
    fn first_unmoved(&self, shared: &IndexShared, table_number: u32) -> Option<Order> {
        let (number, table) = shared.current();
        let moved = table.moved.load(Ordering::Relaxed);
        (table_number == number && moved != ALL_MOVED).then_some(Order(moved))
    }

    /// Number of keys, including those of expired records that have not been removed yet.
    pub(crate) fn keys(&self) -> u64 {
        self.keys
    }
}

/// Size of a table in bytes.
pub(crate) fn table_bytes(buckets: u64) -> u64 {
    (buckets + PROBE_BUCKETS) * size_of::<CacheLine>() as u64
}

/// Buckets of the smallest table size with room for `keys` keys.
pub(crate) fn buckets_for(keys: u64, small_bytes: u64) -> u64 {
    let sizes =
        std::iter::successors(Some(BUCKETS_MIN), |&buckets| Some(next_size(buckets, small_bytes)));
    sizes
        .into_iter()
        .find(|buckets| buckets * LOAD_PER_BUCKET >= keys)
        .expect("table sizes are unlimited")
}

/// The next table size. Small tables double; large ones grow by an eighth, so that little of their
/// memory is unused.
fn next_size(buckets: u64, small_bytes: u64) -> u64 {
    if table_bytes(buckets) < small_bytes { buckets * 2 } else { buckets + buckets / 8 }
}
