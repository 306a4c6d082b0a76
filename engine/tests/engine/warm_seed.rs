//! Tests of loading a memory file whose keys were hashed with another seed, or with the hash
//! function of earlier releases, so that keys move to other shards.

use std::ops::Range;

use ringcache_engine::{
    Engine, EngineOptions, Expiry, HashSeed, KeyHash, Lookup, MemoryFile, Now, Op, StartOutcome,
    Store, Write,
};

use crate::harness::START;
use crate::harness::memory::tempfile;

const KEYS: u32 = 5_000;
const SHARDS: u16 = 3;

// Fields of the metadata (engine/src/metadata.rs).
const FORMAT_AT: usize = 8;
const LENGTH: Range<usize> = 16..24;
const CHECKSUM: Range<usize> = 24..28;
const SEED: Range<usize> = 60..76;
const SHARDS_AT: usize = 84;

#[test]
fn keys_are_found_after_a_restart_under_another_seed() {
    let found = keys_after_restart(|metadata| {
        metadata[SEED.start] ^= 1;
        Some(HashSeed(HashSeed::own().0 ^ 1))
    });
    assert_eq!(found, KEYS);
}

#[test]
fn keys_are_found_in_a_file_of_the_format_without_a_seed() {
    let found = keys_after_restart(|metadata| {
        metadata[FORMAT_AT] = 2;
        drop(metadata.drain(SEED.start..SHARDS_AT));
        None
    });
    assert_eq!(found, KEYS);
}

/// Stores keys, gives each shard the records of the next one, changes the seed in the metadata, and
/// returns how many keys the next start finds. `change` modifies the metadata and returns its new
/// seed.
fn keys_after_restart(change: impl Fn(&mut Vec<u8>) -> Option<HashSeed>) -> u32 {
    let (file, now) = (tempfile(), Now::from_unix_millis(START));
    let memory = |start| MemoryFile {
        file: file.try_clone().expect("a descriptor").into(),
        identity: [start; 16],
    };
    let options = EngineOptions { shards: SHARDS, ..EngineOptions::default() };
    let (engine, mut shards, _) =
        Engine::open_in_file(&options, 1, memory(1), None, now).expect("memory");
    for key in (0..KEYS).map(u32::to_le_bytes) {
        let (hash, op) = (KeyHash::of(&key), Op::Store(Store::set(b"value", 0, Expiry::NEVER)));
        shards[usize::from(hash.shard(SHARDS).0)].apply(&Write { hash, key: &key, op }, now);
    }
    let mut metadata = engine.save(shards, now).expect("the file is writable");
    drop(engine);
    let first_shard_bytes = shard_bytes(&metadata[SHARDS_AT..]);
    metadata[SHARDS_AT..].rotate_left(first_shard_bytes);
    let seed = change(&mut metadata);
    update_checksum(&mut metadata);
    assert_eq!(Engine::seed_in(&metadata), seed);
    let (engine, _, outcome) =
        Engine::open_in_file(&options, 1, memory(2), Some(&metadata), now).expect("memory");
    assert!(matches!(outcome, StartOutcome::Loaded(_)), "{outcome:?}");
    let reader = engine.reader();
    let is_found = |key: &[u8; 4]| matches!(reader.get(KeyHash::of(key), key, now), Lookup::Hit(_));
    (0..KEYS).map(u32::to_le_bytes).filter(is_found).count() as u32
}

/// The length of the first shard's part of the metadata.
fn shard_bytes(metadata: &[u8]) -> usize {
    let number_at =
        |at: usize| u32::from_le_bytes(metadata[at..at + 4].try_into().expect("four bytes"));
    (0..number_at(44)).fold(48, |slab, _| slab + 24 + number_at(slab + 16).div_ceil(8) as usize)
}

/// Updates the length and the checksum of changed metadata.
fn update_checksum(metadata: &mut [u8]) {
    let length = metadata.len() as u64;
    metadata[LENGTH].copy_from_slice(&length.to_le_bytes());
    let checksum = crc32c::crc32c(&metadata[CHECKSUM.end..]);
    metadata[CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
}
