//! Arbitrary metadata for a small memory file: no input causes a panic. If no checksum was forged,
//! a node starts with exactly the saved records, or with none.

#![no_main]

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use libfuzzer_sys::fuzz_target;
use ringcache_engine::{
    Engine, EngineOptions, Expiry, KeyHash, Lookup, MemoryFile, Now, Op, Reader, Shard,
    StartOutcome, Store, Write,
};

const START_MILLIS: u64 = 1_800_000_000_000;
const KEYS: u8 = 40;
const SLAB_BYTES: u64 = 4096;
/// Offsets of those parts of the metadata that `forged` has to correct.
const LENGTH_AT: usize = 16;
const CRC_AT: usize = 24;
const COVERED_FROM: usize = 28;
const SEAL_AT: usize = 84;
/// Offset of the entries in the catalog.
const ENTRIES_AT: u64 = 8 << 20;

fuzz_target!(|data: &[u8]| {
    let Some((&mode, data)) = data.split_first() else { return };
    let (file, metadata) = saved_memory();
    let options = options(1 + u16::from(mode >> 4 & 1));
    match mode % 4 {
        0 => {
            let (node, outcome) = Node::start(&options, file, data);
            assert!(!matches!(outcome, StartOutcome::Loaded(_)) || data == metadata, "{outcome:?}");
            node.check();
        }
        1 => {
            let damaged = changed(&metadata, data);
            let (node, _) = Node::start(&options, file, &damaged);
            node.check();
        }
        2 => {
            change_file(&file, data);
            let (node, _) = Node::start(&options, file, &metadata);
            node.check();
        }
        _ => {
            change_file(&file, &data[data.len() / 2..]);
            let catalog_at = u64::from_le_bytes(metadata[44..52].try_into().expect("eight bytes"));
            let (of_metadata, of_catalog) = data[..data.len() / 2].split_at(data.len() / 16);
            let forged = forged(changed(&metadata, of_metadata), &file, catalog_at, of_catalog);
            Node::start(&options, file, &forged).0.exercise();
        }
    }
});

fn options(shards: u16) -> EngineOptions {
    EngineOptions {
        memory_bytes: 1 << 20,
        shards,
        item_bytes_max: 1 << 16,
        slab_bytes: Some(SLAB_BYTES as u32),
        ..EngineOptions::default()
    }
}

fn file() -> File {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let name =
        format!("ringcache-fuzz-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let memory = Path::new("/dev/shm");
    let path = if memory.is_dir() { memory.join(name) } else { std::env::temp_dir().join(name) };
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).open(&path).expect("writable");
    std::fs::remove_file(&path).expect("the file exists");
    file
}

/// A memory file with some records, and its metadata.
fn saved_memory() -> (File, Vec<u8>) {
    let file = file();
    let (mut node, _) = Node::start(&options(1), file.try_clone().expect("a descriptor"), b"");
    for round in 0..2 {
        for key in (0..KEYS).filter(|key| round == 0 || key % 3 == 0) {
            node.set(key);
        }
    }
    for key in (0..KEYS).filter(|key| key % 5 == 0) {
        node.delete(key);
    }
    drop(node.reader);
    let metadata = node.engine.save(node.shards, node.now).expect("the file is writable");
    (file, metadata)
}

fn value(key: u8) -> Vec<u8> {
    vec![
        key;
        match key {
            7 => 30_000,
            8 | 9 => 2_000,
            _ => usize::from(key) * 9,
        }
    ]
}

/// Every three bytes of `data` change one byte.
fn changed(bytes: &[u8], data: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for change in data.chunks_exact(3) {
        let offset = usize::from(u16::from_le_bytes([change[0], change[1]])) % bytes.len();
        bytes[offset] ^= change[2];
    }
    bytes
}

/// Changes bytes in the slabs of the file in the same way.
fn change_file(file: &File, data: &[u8]) {
    for change in data.chunks_exact(3) {
        let word = u64::from(u16::from_le_bytes([change[0], change[1]]));
        let offset = SLAB_BYTES + word * 4 % (64 * SLAB_BYTES) + u64::from(change[2] % 4);
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).expect("the offset is within the file");
        file.write_all_at(&[byte[0] ^ change[2]], offset).expect("the offset is within the file");
    }
}

/// Turns the metadata into that of a crash, which has no checksum of the file, and changes bytes in
/// the catalog.
fn forged(mut metadata: Vec<u8>, file: &File, catalog_at: u64, data: &[u8]) -> Vec<u8> {
    metadata.truncate(SEAL_AT);
    for change in data.chunks_exact(3) {
        let offset = if change[0] < 128 {
            u64::from(change[0])
        } else {
            ENTRIES_AT + u64::from(change[0] % 8) * 256 + u64::from(change[1])
        };
        file.write_all_at(&change[2..], catalog_at + offset).expect("the file is writable");
    }
    let length = metadata.len() as u64;
    metadata[LENGTH_AT..CRC_AT].copy_from_slice(&length.to_le_bytes());
    let crc = crc32c(&metadata[COVERED_FROM..]);
    metadata[CRC_AT..COVERED_FROM].copy_from_slice(&crc.to_le_bytes());
    metadata
}

/// CRC32C, bit by bit: the inputs are small.
fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}

struct Node {
    engine: Engine,
    reader: Reader,
    shards: Vec<Shard>,
    now: Now,
}

impl Node {
    fn start(options: &EngineOptions, file: File, metadata: &[u8]) -> (Self, StartOutcome) {
        let memory = MemoryFile { file: file.into(), identity: [1; 16] };
        let now = Now::from_unix_millis(START_MILLIS);
        let (engine, shards, outcome) =
            Engine::open_in_file(options, 1, memory, Some(metadata), now)
                .expect("there is enough memory");
        let reader = engine.reader();
        (Self { engine, reader, shards, now }, outcome)
    }

    fn apply(&mut self, key: u8, op: Op<'_>) {
        let key = &[b'k', key];
        let hash = KeyHash::of(key);
        let shard = usize::from(hash.shard(self.shards.len() as u16).0);
        self.shards[shard].apply(&Write { hash, key, op }, self.now);
        self.reader.end_turn();
    }

    fn set(&mut self, key: u8) {
        self.apply(key, Op::Store(Store::set(&value(key), u32::from(key), Expiry::NEVER)));
    }

    fn delete(&mut self, key: u8) {
        self.apply(key, Op::Delete(ringcache_engine::Delete::default()));
    }

    /// Checks that all values are as they were stored.
    fn check(&self) {
        for key in 0..=u8::MAX {
            let name = &[b'k', key];
            if let Lookup::Hit(record) = self.reader.get(KeyHash::of(name), name, self.now) {
                assert!(key < KEYS && key % 5 != 0, "{key} should be gone");
                assert!(
                    record.value() == value(key) && record.flags() == u32::from(key),
                    "{key} is wrong"
                );
            }
        }
    }

    /// Reads, writes and saves. Nothing that the engine has loaded may cause a panic.
    fn exercise(mut self) {
        for round in 0..3u8 {
            for key in 0..=u8::MAX {
                let name = &[b'k', key];
                if let Lookup::Hit(record) = self.reader.get(KeyHash::of(name), name, self.now) {
                    std::hint::black_box((record.value().len(), record.cas(), record.expiry()));
                }
                self.reader.end_turn();
                if key % 4 == round {
                    self.set(key);
                }
            }
            self.now = Now::from_unix_millis(self.now.unix_millis + 2_000);
            let now = self.now;
            self.shards.iter_mut().for_each(|shard| {
                shard.maintain(now);
            });
        }
        drop(self.reader);
        self.engine.save(self.shards, self.now).expect("the file is writable");
    }
}
