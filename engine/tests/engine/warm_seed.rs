//! Tests of loading a memory file whose keys were hashed with another seed, or with the hash
//! function of earlier releases, so that keys move to other shards.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use ringcache_engine::{
    Engine, EngineOptions, Expiry, HashSeed, KeyHash, Lookup, MemoryFile, Now, Op, StartOutcome,
    Store, Version, Write,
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
    let options =
        EngineOptions { shards: SHARDS, slab_bytes: Some(128 << 10), ..EngineOptions::default() };
    let (engine, mut shards, _) =
        Engine::open_in_file(&options, 1, memory(1), None, now).expect("memory");
    for key in (0..KEYS).map(u32::to_le_bytes) {
        let (hash, op) = (KeyHash::of(&key), Op::Store(Store::set(b"value", 0, Expiry::NEVER)));
        shards[usize::from(hash.shard(SHARDS).0)].apply(&Write { hash, key: &key, op }, now);
    }
    let slab_bytes = engine.slab_bytes();
    let saved = engine.save(shards, now).expect("the file is writable");
    drop(engine);
    let mut metadata = rotated_in_format_8(&file, &saved, slab_bytes);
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

/// Describes the first three slabs, each as that of the wrong shard.
fn rotated_in_format_8(file: &File, saved: &[u8], slab_bytes: u64) -> Vec<u8> {
    const RECORD_BYTES: usize = 40;
    let mut shards = vec![Vec::new(); SHARDS.into()];
    for number in 1..=u32::from(SHARDS) {
        let mut slab = vec![0; slab_bytes as usize];
        file.read_exact_at(&mut slab, u64::from(number) * slab_bytes).unwrap();
        let records = slab.chunks(RECORD_BYTES).take_while(|it| it[24] != 0).count();
        let (filled, shard) = (records * RECORD_BYTES, KeyHash::of(&slab[28..32]).shard(SHARDS).0);
        let out = &mut shards[usize::from((shard + 1) % SHARDS)];
        out.extend(Version::last_of(START + 1000).0.to_le_bytes());
        out.resize(44, 0);
        out.extend(
            [1, number, 0, filled as u32, 0, records as u32, crc32c::crc32c(&slab[..filled])]
                .map(u32::to_le_bytes)
                .concat(),
        );
        out.extend(
            (0..records).step_by(8).map(|first| u8::MAX >> (first + 8).saturating_sub(records)),
        );
    }
    let mut metadata = [&saved[..SHARDS_AT], &shards.concat()].concat();
    metadata[FORMAT_AT] = 8;
    metadata
}

/// Updates the length and the checksum of changed metadata.
fn update_checksum(metadata: &mut [u8]) {
    let length = metadata.len() as u64;
    metadata[LENGTH].copy_from_slice(&length.to_le_bytes());
    let checksum = crc32c::crc32c(&metadata[CHECKSUM.end..]);
    metadata[CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
}
