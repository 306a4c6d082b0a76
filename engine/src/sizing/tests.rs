//! Tests of the miniature caches. `tests/sizing.rs` compares them with real engines.

use super::*;
use crate::time::Seconds;

const NOW: Now = Now::from_unix_millis(1_800_000_000_000);
const BYTES: u32 = 1000;

/// A model in which the node itself has room for `records` sampled records.
fn model(records: u64) -> SizingModel {
    let mut model = SizingModel::default();
    model.begin_period(records * u64::from(BYTES * KeySample::LARGEST.weight()), NOW);
    model
}

/// The hashes of keys in the largest sample.
fn hashes(count: usize) -> Vec<KeyHash> {
    let all = (0_u64..).map(|number| KeyHash::of(&number.to_le_bytes()));
    all.filter(|hash| KeySample::LARGEST.has(*hash)).take(count).collect()
}

fn replay(model: &mut SizingModel, hashes: &[KeyHash], kind: AccessKind) {
    hashes.iter().for_each(|&hash| model.replay(KeyAccess { hash, kind }, NOW));
}

const SIZE: RecordSize = RecordSize { bytes: BYTES, expiry: Expiry::NEVER };
const SET: AccessKind = AccessKind::Store(SIZE, StoreMode::Set);

#[test]
fn smaller_caches_miss_what_they_have_evicted() {
    let (mut model, keys) = (model(400), hashes(400));
    replay(&mut model, &keys, SET);
    replay(&mut model, &keys[150..155], AccessKind::Hit(SIZE));
    assert_eq!(model.take_extra_misses(), [80.0, 80.0, 0.0, 0.0, 0.0]);
    replay(&mut model, &keys[150..155], AccessKind::Hit(SIZE));
    assert_eq!(model.take_extra_misses(), [0.0; 5], "their clients have stored the keys again");
}

#[test]
fn larger_caches_have_no_deleted_expired_or_flushed_keys() {
    let keys = hashes(400);
    let saved_after = |change: &dyn Fn(&mut SizingModel)| {
        let mut model = model(200);
        replay(&mut model, &keys, SET);
        change(&mut model);
        replay(&mut model, &keys[..10], AccessKind::Miss);
        model.take_extra_misses()[OWN + 1]
    };
    assert_eq!(saved_after(&|_| ()), -160.0);
    assert_eq!(saved_after(&|model| replay(model, &keys, AccessKind::Delete)), 0.0);
    let past = AccessKind::Touch(Expiry::at(Seconds(NOW.seconds.0 - 1)));
    assert_eq!(saved_after(&|model| replay(model, &keys, past)), 0.0);
    assert_eq!(saved_after(&SizingModel::clear), 0.0);
}

#[test]
fn records_from_other_nodes_cause_no_misses() {
    let mut model = model(400);
    replay(&mut model, &hashes(400), AccessKind::Hit(SIZE));
    assert_eq!((model.take_extra_misses(), model.keys()), (vec![0.0; 5], 400));
}

#[test]
fn many_keys_shrink_the_sample() {
    let mut model = model(1 << 30);
    replay(&mut model, &hashes(5 * KEYS_MAX), SET);
    assert_eq!(model.sample().weight(), 8 * KeySample::LARGEST.weight());
    assert!((KEYS_MAX / 2..=KEYS_MAX).contains(&model.keys()), "{}", model.keys());
}

/// Tickets have 16 bits, and each overwrite leaves an outdated entry in a queue.
#[test]
fn overwrites_and_changing_sizes_keep_the_sums_right() {
    let (mut model, keys) = (model(400), hashes(400));
    for round in 0..400 {
        let size = RecordSize { bytes: 1 + round * 37 % (2 * BYTES), ..SIZE };
        let mode = [StoreMode::Set, StoreMode::Add, StoreMode::Replace][round as usize % 3];
        replay(&mut model, &keys, AccessKind::Store(size, mode));
        replay(&mut model, &keys[..round as usize], AccessKind::Hit(size));
    }
    replay(&mut model, &keys, AccessKind::Delete);
    model.take_extra_misses();
    replay(&mut model, &keys[..100], SET);
    replay(&mut model, &keys[..100], AccessKind::Hit(SIZE));
    assert_eq!(model.take_extra_misses(), [0.0; 5], "even the smallest cache is empty again");
}

/// Each sample may find its old records where the walk is not.
#[test]
fn evictions_end_with_any_mix_of_sizes() {
    for seed in 0..40_u64 {
        let (mut model, keys) = (model(300 + 20 * seed), hashes(2000));
        for step in 0..10_000 {
            let dice = KeyHash::of(&(seed << 32 | step).to_le_bytes()).0;
            let hash = keys[((step / 4 + dice % (1 << ((dice >> 32) % 12))) % 2000) as usize];
            let size = RecordSize { bytes: 100 << (hash.0 >> 50).trailing_ones().min(9), ..SIZE };
            replay(&mut model, &[hash], AccessKind::Hit(size));
        }
        assert!(model.take_extra_misses()[0] > 0.0, "seed {seed}");
    }
}
