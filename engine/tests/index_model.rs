//! A loom model of the index: a lookup finds its key in every interleaving with growth,
//! displacement and the splits of the spill tree. It runs the shipped source files with loom's
//! atomics and tables of a few buckets.

mod sync {
    pub use loom::sync::atomic::{AtomicU32, AtomicU64, Ordering};
}

/// The engine's limits, shrunk so that every interleaving can be tried.
#[allow(dead_code)]
mod limits {
    pub const BUCKETS_MIN: u64 = 2;
    pub const DISPLACEMENTS_MAX: u32 = 8;
    pub const GROW_HOMES_PER_INSERT: u64 = 4;
    pub const GROWTH_STRIDE: u64 = 1;
    pub const LEAVES_PER_STRETCH: usize = 1;
    pub const LOAD_PER_BUCKET: u64 = 6;
    pub const PROBE_BUCKETS: u64 = 2;
    pub const SEARCH_BUCKETS: u64 = 8;
    pub const SLOT_BITS: u32 = 14;
    pub const SPILL_LINES_MIN: u64 = 2;
    pub const TABLES_MAX: usize = 3;
}

#[path = "../src/hash.rs"]
#[allow(dead_code)]
mod hash;

#[allow(dead_code)]
mod memory {
    pub struct CacheLine(pub [loom::sync::atomic::AtomicU64; 8]);
    pub struct CacheLines(Vec<CacheLine>);

    impl CacheLines {
        pub fn zeroed(count: usize) -> std::io::Result<Self> {
            let line =
                |_| CacheLine(std::array::from_fn(|_| loom::sync::atomic::AtomicU64::new(0)));
            Ok(Self((0..count).map(line).collect()))
        }

        pub fn as_slice(&self) -> &[CacheLine] {
            &self.0
        }

        pub fn decommit(&self) {}

        pub fn populate(&self) {}

        /// The kernel flushes the pages from the TLB of every CPU before it returns. Release stores
        /// model this order.
        pub fn decommit_range(&self, lines: std::ops::Range<usize>) {
            let words = self.0[lines].iter().flat_map(|line| &line.0);
            words.for_each(|word| word.store(0, loom::sync::atomic::Ordering::Release));
        }
    }

    pub fn prefetch<T>(_place: *const T) {}
}

#[allow(dead_code)]
mod record {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Location(pub u64);

    impl Location {
        pub const BITS: u32 = 40;

        pub fn from_bits(bits: u64) -> Self {
            Self(bits & ((1 << Self::BITS) - 1))
        }

        pub fn from_offset(offset: u64) -> Self {
            Self(offset >> 2)
        }

        pub fn to_bits(self) -> u64 {
            self.0
        }
    }
}

#[path = "../src/index/mod.rs"]
#[allow(dead_code)]
mod index;

use hash::KeyHash;
use index::{Index, IndexShared};
use loom::sync::Arc;
use record::Location;

/// Key n has location n. The homes of odd keys are in the upper half of the order, those of even
/// keys in the lower half.
fn hash_of(location: Location) -> KeyHash {
    let half = (location.0 & 1) << (63 - limits::SLOT_BITS);
    KeyHash(half | location.0)
}

fn filled(keys: impl Iterator<Item = u64>) -> (Arc<IndexShared>, Index) {
    let shared = Arc::new(IndexShared::new(limits::BUCKETS_MIN).expect("memory"));
    let mut index = Index::new(&shared);
    for key in keys {
        index.insert(&shared, hash_of(Location(key)), Location(key), hash_of).expect("room");
    }
    (shared, index)
}

fn is_present(shared: &IndexShared, location: Location) -> bool {
    shared.find(hash_of(location), |other| (other == location).then_some(())).is_some()
}

fn bounded() -> loom::model::Builder {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(3);
    builder.max_branches = 10_000;
    builder
}

#[test]
fn a_key_is_found_while_its_bucket_moves_to_a_larger_table() {
    bounded().check(|| {
        let (shared, mut index) = filled([2, 3].into_iter());
        let reader = Arc::clone(&shared);
        let thread = loom::thread::spawn(move || {
            assert!(is_present(&reader, Location(3)), "lost while growing");
        });
        index.start_growth(&shared, u64::MAX).expect("memory");
        for _ in 0..2 {
            index.grant(&shared);
            index.grow(&shared, 1, false, |_| (), hash_of, |_| panic!("no room"));
            index.release_moved(&shared);
        }
        thread.join().expect("the reader does not panic");
        assert!(is_present(&shared, Location(2)) && is_present(&shared, Location(3)));
    });
}

#[test]
fn a_key_is_found_while_it_is_displaced() {
    bounded().check(|| {
        // Seven keys fill the first bucket and seven the second. One more key of the first bucket
        // displaces another one.
        let keys = (1..=7).map(|n| 2 * n).chain((1..=7).map(|n| 2 * n + 1));
        let (shared, mut index) = filled(keys);
        let reader = Arc::clone(&shared);
        let thread = loom::thread::spawn(move || {
            assert!(is_present(&reader, Location(3)), "lost while it moved to the next bucket");
        });
        index
            .insert(&shared, hash_of(Location(100)), Location(100), hash_of)
            .expect("a key can be displaced");
        thread.join().expect("the reader does not panic");
        assert!(is_present(&shared, Location(100)) && is_present(&shared, Location(3)));
    });
}

/// Keys below 100 fill the two buckets of the first home. Key 100 + n is at n/32 of the order, so
/// the first sixteen of these have that home too.
fn spilling_hash_of(location: Location) -> KeyHash {
    let position = location.0.saturating_sub(100) << (59 - limits::SLOT_BITS);
    KeyHash(position | location.0)
}

/// An index whose first home is crowded, with these keys in the spill tree.
fn crowded(spilled: impl Iterator<Item = u64>) -> (Arc<IndexShared>, Index) {
    let (shared, mut index) = filled(std::iter::empty());
    for location in (1..=14).chain(spilled).map(Location) {
        index
            .insert(&shared, spilling_hash_of(location), location, spilling_hash_of)
            .expect("room");
    }
    assert!(index.take_uncharged() > 0, "the spill tree is in use");
    (shared, index)
}

fn is_spilled_present(shared: &IndexShared, location: Location) -> bool {
    shared.find(spilling_hash_of(location), |other| (other == location).then_some(())).is_some()
}

#[test]
fn a_key_is_found_while_its_leaf_is_split() {
    bounded().check(|| {
        let (shared, mut index) = crowded(102..=108);
        let reader = Arc::clone(&shared);
        let thread = loom::thread::spawn(move || {
            assert!(is_spilled_present(&reader, Location(108)), "lost during the split");
        });
        index
            .insert(&shared, spilling_hash_of(Location(101)), Location(101), spilling_hash_of)
            .expect("the leaf can be split");
        thread.join().expect("the reader does not panic");
        assert!(index.take_uncharged() > 0, "the tree has a new leaf");
        assert!((101..=108).all(|key| is_spilled_present(&shared, Location(key))));
    });
}

#[test]
fn a_spilled_key_is_found_while_it_moves_to_a_larger_table() {
    let mut builder = bounded();
    builder.preemption_bound = Some(1);
    builder.check(|| {
        let (shared, mut index) = crowded([112].into_iter());
        // The home stays crowded, and fewer keys mean fewer interleavings.
        for location in (1..=14).map(Location) {
            let place = index.find(&shared, spilling_hash_of(location), |other| other == location);
            index.remove(&shared, place.expect("it was inserted"));
        }
        let reader = Arc::clone(&shared);
        let thread = loom::thread::spawn(move || {
            assert!(is_spilled_present(&reader, Location(112)), "lost while growing");
        });
        index.start_growth(&shared, u64::MAX).expect("memory");
        index.grant(&shared);
        index.grow(&shared, 1, false, |_| (), spilling_hash_of, |_| panic!("no room"));
        index.release_moved(&shared);
        thread.join().expect("the reader does not panic");
        assert!(is_spilled_present(&shared, Location(112)));
    });
}
