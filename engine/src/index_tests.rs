//! Tests of the index. They are in a separate file because `tests/index_model.rs` includes the
//! index itself with loom's atomics, with which these tests could not run.

use crate::hash::{KeyHash, Order};
use crate::index::growth::Growth;
use crate::index::{Index, IndexShared, table_bytes};
use crate::limits::{
    BUCKETS_MIN, DISPLACEMENTS_MAX, GROWTH_STRIDE, PROBE_BUCKETS, SEARCH_BUCKETS, SLOT_BITS,
    TABLES_MAX,
};
use crate::record::Location;

/// Places per bucket.
const BUCKET_PLACES: u64 = 7;
/// Places for keys with one hash: in the buckets that a lookup reads, and in one leaf.
const PLACES_PER_HASH: u64 = (PROBE_BUCKETS + 1) * BUCKET_PLACES;

#[test]
fn a_bucket_remembers_its_three_newest_ghosts() {
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    index.insert(&shared, KeyHash(9), Location::from_offset(8), |_| KeyHash(9)).expect("room");
    (1..=4).for_each(|n| index.remember_ghost(&shared, KeyHash(n)));
    assert!(!index.take_ghost(&shared, KeyHash(1)), "the oldest of four is forgotten");
    for n in 2..=4 {
        assert!(shared.has_ghost(KeyHash(n)), "ghost {n}");
        assert!(index.take_ghost(&shared, KeyHash(n)), "ghost {n}");
        assert!(!index.take_ghost(&shared, KeyHash(n)), "ghost {n} was taken");
    }
    assert!(index.find(&shared, KeyHash(9), |_| true).is_some(), "ghosts do not affect keys");
}

#[test]
fn a_home_finds_a_tag_in_every_place_but_not_in_a_free_one() {
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    // Small hashes have the same home, and are their own tags.
    let find = |n| shared.prefetch_home(KeyHash(n)).find(KeyHash(n));
    let location = |n: u64| Location::from_offset(4096 - n * 8);
    for n in 1..=BUCKET_PLACES {
        assert_eq!(find(0), None, "a free place has the tag 0");
        assert_eq!(find(n), None);
        index.insert(&shared, KeyHash(n), location(n), |_| KeyHash(n)).expect("room");
        (1..=n).for_each(|n| assert_eq!(find(n), Some(location(n))));
    }
}

/// The hash of the key at a location is computed from the location.
fn hash_of(location: Location) -> KeyHash {
    KeyHash(
        location
            .to_bits()
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(17)
            .wrapping_mul(0xd6e8_feb8_6659_fd93),
    )
}

/// One step of growth, with all the memory that the index asks for.
fn grow(shared: &IndexShared, index: &mut Index, homes: u64) {
    if index.bytes_to_grant(shared).is_some() {
        index.grant(shared);
    }
    let growth = index.grow(shared, homes, false, |_| (), hash_of, |_| panic!("lost a key"));
    index.release_moved(shared);
    if let Growth::Complete { table, .. } = growth {
        index.release(shared, table);
    }
}

#[test]
fn keys_survive_growth_and_removal() {
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    let place = |n: u64| Location::from_offset(n * 8);
    for n in 1..=20_000u64 {
        let location = place(n);
        index.insert(&shared, hash_of(location), location, hash_of).expect("room");
        if index.wants_growth(&shared) {
            index.start_growth(&shared, 16 * 1024).expect("memory");
        }
        grow(&shared, &mut index, 2);
        if n % 3 == 0 {
            let removed_at = place(n / 3);
            let found = index
                .find(&shared, hash_of(removed_at), |l| l == removed_at)
                .expect("the key is in the index");
            index.remove(&shared, found);
        }
    }
    for n in 1..=20_000u64 {
        let location = place(n);
        let found = shared.find(hash_of(location), |l| (l == location).then_some(l));
        assert_eq!(found.is_some(), n > 6_666, "key {n}");
    }
    let mut visited = 0;
    let mut at = Some(Order(0));
    while let Some(from) = at {
        at = index.visit_home(&shared, from, |_| true, hash_of, |_| visited += 1);
    }
    assert_eq!(visited, index.keys());
    while index.is_growing(&shared) {
        grow(&shared, &mut index, 64);
    }
    assert_eq!(index.bytes(), table_bytes(index.buckets(&shared)), "older tables use no memory");
}

#[test]
fn keys_survive_the_move_to_a_smaller_table() {
    const KEYS: u64 = 20_000;
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    let place = |n: u64| Location::from_offset(n * 8);
    index.start_growth_to(&shared, KEYS).expect("memory");
    while index.is_growing(&shared) {
        grow(&shared, &mut index, 64);
    }
    for n in 1..=KEYS {
        index.insert(&shared, hash_of(place(n)), place(n), hash_of).expect("room");
    }
    let buckets = index.shrink_target(&shared, 16 * 1024).expect("one bucket per key is too many");
    index.start_growth_to(&shared, buckets).expect("memory");
    while index.is_growing(&shared) {
        grow(&shared, &mut index, 100);
        let (mut visited, mut at) = (0, Some(Order(0)));
        while let Some(from) = at {
            at = index.visit_home(&shared, from, |_| true, hash_of, |_| visited += 1);
        }
        assert_eq!(visited, KEYS);
    }
    let is_present = |n: u64| {
        shared.find(hash_of(place(n)), |other| (other == place(n)).then_some(())).is_some()
    };
    assert!((1..=KEYS).all(is_present));
    assert_eq!(index.bytes(), table_bytes(buckets), "the larger table uses no memory");
}

/// Goal: a memory limit that changes every day does not use up the tables.
#[test]
fn an_index_can_grow_and_shrink_any_number_of_times() {
    const KEYS: u64 = 1_000;
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    for round in 0..2 * TABLES_MAX as u64 {
        let place = |n: u64| Location::from_offset((round * KEYS + n) * 8);
        for location in (1..=KEYS).map(place) {
            index.insert(&shared, hash_of(location), location, hash_of).expect("room");
            if index.wants_growth(&shared) {
                index.start_growth(&shared, 16 * 1024).expect("a table");
            }
            grow(&shared, &mut index, 4);
        }
        for location in (1..=KEYS).map(place) {
            let found = index.find(&shared, hash_of(location), |other| other == location);
            index.remove(&shared, found.expect("it was just inserted"));
        }
        while let Some(buckets) = index.shrink_target(&shared, 16 * 1024) {
            index.start_growth_to(&shared, buckets).expect("a table");
            while index.is_growing(&shared) {
                grow(&shared, &mut index, GROWTH_STRIDE);
            }
        }
        assert_eq!(index.bytes(), table_bytes(index.buckets(&shared)), "round {round}");
    }
}

/// For each stride of the large table, the small one is granted less than one byte.
#[test]
fn a_very_large_index_can_move_to_the_smallest_table() {
    const BUCKETS: u64 = 5_000_000;
    let shared = IndexShared::new(BUCKETS).expect("address space");
    let mut index = Index::new(&shared);
    index.start_growth_to(&shared, BUCKETS_MIN).expect("memory");
    (0..=BUCKETS / GROWTH_STRIDE).for_each(|_| grow(&shared, &mut index, GROWTH_STRIDE));
    assert!(!index.is_growing(&shared));
    assert_eq!(index.bytes(), table_bytes(BUCKETS_MIN));
}

#[test]
fn a_scan_visits_every_key_at_each_step_of_growth() {
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    let keys = 64 * 5u64;
    for n in 1..=keys {
        let location = Location::from_offset(n * 8);
        index.insert(&shared, hash_of(location), location, hash_of).expect("room");
    }
    // Growing by an eighth makes homes of the two tables overlap.
    index.start_growth(&shared, 0).expect("memory");
    index.grant(&shared);
    while index.is_growing(&shared) {
        let mut visited = 0;
        let mut at = Some(Order(0));
        while let Some(from) = at {
            at = index.visit_home(&shared, from, |_| true, hash_of, |_| visited += 1);
        }
        assert_eq!(visited, keys);
        index.grow(&shared, 1, false, |_| (), hash_of, |_| panic!("lost a key"));
    }
}

/// Goal: a key that has no place in the next table is not lost if evictions are disabled. Method:
/// 77 keys with two hashes have the same bucket in a table that is an eighth larger. The first hash
/// fills the buckets and a leaf.
#[test]
fn a_crowded_bucket_stops_growth_until_a_key_is_removed() {
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    let larger = BUCKETS_MIN + BUCKETS_MIN / 8;
    let (first, second) = (PLACES_PER_HASH, 2 * BUCKET_PLACES);
    let hash_at = |location: Location| {
        let key = location.to_bits() * 4 / 8;
        // Bucket 2 of the larger table begins in bucket 1 of the smaller one, and ends in bucket 2.
        let Order(start) = Order::first_of(2, larger).expect("a bucket");
        let part = u64::MAX / larger / 8;
        KeyHash((start + part * if key <= first { 1 } else { 5 }).rotate_right(SLOT_BITS))
    };
    let location = |key: u64| Location::from_offset(key * 8);
    for key in 1..=first + second {
        index.insert(&shared, hash_at(location(key)), location(key), hash_at).expect("room");
    }
    let is_present = |key: u64| {
        let is_key = |other| (other == location(key)).then_some(());
        shared.find(hash_at(location(key)), is_key).is_some()
    };
    index.start_growth(&shared, 0).expect("memory");
    index.grant(&shared);
    let grow = |index: &mut Index| {
        index.grow(&shared, u64::MAX / 2, true, |_| (), hash_at, |_| panic!("lost a key"))
    };
    for removed in first + 1..=first + BUCKET_PLACES {
        assert_eq!(grow(&mut index), Growth::Blocked);
        assert_eq!(grow(&mut index), Growth::Blocked);
        assert!((1..=first).chain(removed..=first + second).all(is_present), "after {removed}");
        let removed_at = location(removed);
        let place = index
            .find(&shared, hash_at(removed_at), |other| other == removed_at)
            .expect("the key is in the index");
        index.remove(&shared, place);
    }
    assert!(matches!(grow(&mut index), Growth::Complete { .. }));
    let last_removed = first + BUCKET_PLACES;
    assert!((1..=first).chain(last_removed + 1..=first + second).all(is_present));
    assert!(!is_present(last_removed));
}

/// Goal: keys with equal hashes fill the buckets and the leaf that a lookup reads, and no others.
#[test]
fn equal_hashes_fill_a_few_buckets() {
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    let insert = |index: &mut Index, key: u64| {
        index.insert(&shared, KeyHash(9), Location::from_offset(key * 8), |_| KeyHash(9))
    };
    let places = PLACES_PER_HASH;
    assert!((1..=places).all(|key| insert(&mut index, key).is_ok()));
    assert!((1..=100).all(|key| insert(&mut index, places + key).is_err()));
    assert_eq!(
        (index.keys(), index.neighbours(&shared, KeyHash(9)).count() as u64),
        (places, BUCKET_PLACES)
    );
    assert_eq!(index.bytes(), table_bytes(BUCKETS_MIN) + 2 * 64, "the root and one leaf");
}

/// Goal: an insertion reads a bounded number of records. Method: the next free place is far away,
/// and every key before it can move by only one bucket.
#[test]
fn an_insertion_moves_few_keys_wherever_the_free_place_is() {
    const BUCKETS: u64 = 2 * SEARCH_BUCKETS;
    let shared = IndexShared::new(BUCKETS).expect("memory");
    let mut index = Index::new(&shared);
    let hash_of_home = |home| {
        let Order(place) = Order::first_of(home, BUCKETS).expect("a bucket");
        KeyHash(place.rotate_right(SLOT_BITS))
    };
    let home = |bucket: u64| bucket.saturating_sub(PROBE_BUCKETS - 2);
    let hash_at =
        |location: Location| hash_of_home(home((location.to_bits() * 4 / 8 - 1) / BUCKET_PLACES));
    for key in 0..(SEARCH_BUCKETS - 1) * BUCKET_PLACES {
        let location = Location::from_offset((key + 1) * 8);
        assert_eq!(hash_at(location), hash_of_home(home(key / BUCKET_PLACES)));
        index.insert(&shared, hash_at(location), location, hash_at).expect("room");
    }
    let reads = std::cell::Cell::new(0);
    let read = |location| {
        reads.set(reads.get() + 1);
        hash_at(location)
    };
    index.insert(&shared, hash_of_home(0), Location::from_offset(8_000_000), read).expect("room");
    assert!(index.take_uncharged() > 0, "the key is in the spill tree");
    let most = (u64::from(DISPLACEMENTS_MAX) + 1) * PROBE_BUCKETS * BUCKET_PLACES;
    assert!((1_000..most).contains(&reads.get()), "{} of at most {most} records", reads.get());
}

/// Goal: hashes that differ only in their last bits are all stored and found, by lookups, cursors
/// and scans, at every step of growth.
#[test]
fn neighbouring_hashes_are_all_kept() {
    const KEYS: u64 = 600;
    for start in [0, 1 << 63, u64::MAX / 3, u64::MAX - KEYS] {
        let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
        let mut index = Index::new(&shared);
        let location = |key: u64| Location::from_offset(key * 4);
        let hash_at = |at: Location| KeyHash((start + at.to_bits()).rotate_right(SLOT_BITS));
        for at in (1..=KEYS).map(location) {
            index.insert(&shared, hash_at(at), at, hash_at).expect("the hashes differ");
        }
        index.start_growth(&shared, 0).expect("memory");
        index.grant(&shared);
        while index.is_growing(&shared) {
            index.grow(&shared, 1, false, |_| (), hash_at, |_| panic!("lost a key"));
            let find = |at| shared.find(hash_at(at), |other| (other == at).then_some(()));
            assert!((1..=KEYS).map(location).all(|at| find(at).is_some()));
            let (mut visited, mut next) = (Vec::new(), Some(Order(0)));
            while let Some(from) = next {
                next = index.visit_home(
                    &shared,
                    from,
                    |_| true,
                    hash_at,
                    |at| visited.push(at.to_bits()),
                );
            }
            visited.sort_unstable();
            assert!(visited.into_iter().eq(1..=KEYS), "each key once");
            let (mut scan, mut entries) = (index.start_scan(&shared), Vec::new());
            while !index.scan_step(&shared, &mut scan, |_| true, &mut entries) {}
            assert_eq!(entries.len() as u64, KEYS);
            assert!(
                entries.iter().all(|one| index.trace(&shared, one).fits(hash_at(one.location)))
            );
        }
    }
}

/// Goal: loading takes linear time in any order. Method: counts the records that the index reads,
/// which is what its time depends on.
#[test]
fn no_order_of_keys_costs_much_more_than_a_random_one() {
    let reads_for = |keys: &[Location]| {
        let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
        let (mut index, reads) = (Index::new(&shared), std::cell::Cell::new(0u64));
        let read = |location| {
            reads.set(reads.get() + 1);
            hash_of(location)
        };
        for &location in keys {
            index.insert(&shared, hash_of(location), location, read).expect("room");
            if index.wants_growth(&shared) {
                index.start_growth(&shared, 16 * 1024).expect("memory");
            }
            if index.bytes_to_grant(&shared).is_some() {
                index.grant(&shared);
            }
            index.grow(&shared, 4, false, |_| (), read, |_| panic!("lost a key"));
        }
        reads.get()
    };
    for count in [20_000, 200_000] {
        let mut keys: Vec<Location> = (1..=count).map(|n| Location::from_offset(n * 8)).collect();
        let random = reads_for(&keys);
        keys.sort_by_key(|&location| hash_of(location).order());
        let ascending = reads_for(&keys);
        keys.reverse();
        let descending = reads_for(&keys);
        let mut blocks: Vec<&[Location]> = keys.chunks(1000).collect();
        blocks.sort_by_key(|block| block[0].to_bits());
        for reads in [ascending, descending, reads_for(&blocks.concat())] {
            assert!(reads < 3 * random, "{count} keys: {reads} reads, {random} in random order");
        }
    }
}

/// Goal: growth reports a spilled key that is corrupted, and keeps all others.
#[test]
fn a_corrupted_key_in_the_spill_tree_is_reported() {
    let shared = IndexShared::new(BUCKETS_MIN).expect("memory");
    let mut index = Index::new(&shared);
    let hash_at = |at: Location| KeyHash(at.to_bits() << 20 | 1);
    for at in (1..=200).map(|key| Location::from_offset(key * 4)) {
        index.insert(&shared, hash_at(at), at, hash_at).expect("room");
    }
    let corrupted = Location::from_offset(150 * 4);
    let read = |at| if at == corrupted { KeyHash(u64::MAX) } else { hash_at(at) };
    index.start_growth(&shared, 0).expect("memory");
    index.grant(&shared);
    let mut lost = Vec::new();
    index.grow(&shared, u64::MAX, true, |_| (), read, |entry| lost.push(entry));
    assert!(!index.is_growing(&shared));
    assert_eq!(lost.iter().map(|entry| entry.location).collect::<Vec<_>>(), [corrupted]);
    assert!(index.trace(&shared, &lost[0]).fits(hash_at(corrupted)));
}
