//! Nodes with a memory file that a test can corrupt.

use std::fs::File;
use std::os::unix::fs::FileExt;

use ringcache_engine::{Engine, EngineOptions, MemoryFile, Now};

use super::{Node, START};

/// A node, and the file that contains its memory.
pub fn in_file(memory_bytes: u64) -> (Node, File) {
    let file = tempfile();
    let memory =
        MemoryFile { file: file.try_clone().expect("a descriptor").into(), identity: [7; 16] };
    let options = EngineOptions {
        memory_bytes,
        slab_bytes: Some(4096),
        node: 1,
        log_changes: true,
        ..EngineOptions::default()
    };
    let now = Now::from_unix_millis(START);
    let (engine, shards, _) = Engine::open_in_file(&options, 1, memory, None, now).expect("memory");
    (Node { reader: engine.reader(), engine, shards, now }, file)
}

/// Offsets of all records of `key` without client flags in the file, including dead ones.
pub fn record_offsets(file: &File, key: &[u8]) -> Vec<u64> {
    let mut bytes = vec![0; file.metadata().expect("its length").len().min(2 << 20) as usize];
    let read = file.read_at(&mut bytes, 0).expect("readable");
    let is_record = |at: &usize| {
        bytes[*at + 28..].starts_with(key)
            && usize::from(bytes[*at + 24]) == key.len()
            && bytes[*at + 25] == 0
    };
    (4096..read - 28 - key.len()).step_by(4).filter(is_record).map(|at| at as u64).collect()
}

/// Whether the record at `start` is complete. Newer records may have overwritten all but its
/// header.
pub fn is_intact(file: &File, start: u64) -> bool {
    let mut header = [0; 28];
    file.read_exact_at(&mut header, start).expect("readable");
    let value_bytes = u32::from_le_bytes(header[16..20].try_into().expect("four bytes"));
    let mut rest = vec![0; usize::from(header[24]) + value_bytes.min(1 << 20) as usize];
    let covered = |rest: &[u8]| [&header[..8], &header[16..20], &header[24..26], rest].concat();
    file.read_exact_at(&mut rest, start + 28).is_ok()
        && crc32c::crc32c(&covered(&rest)).to_le_bytes() == header[20..24]
}

/// Flips a bit of the file.
pub fn flip(file: &File, at: u64, bit: u64) {
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("readable");
    file.write_all_at(&[byte[0] ^ 1 << bit], at).expect("writable");
}

/// A temporary file that is already unlinked.
pub fn tempfile() -> File {
    let path = std::env::temp_dir().join(format!(
        "ringcache-memory-{}-{:?}",
        std::process::id(),
        std::thread::current().id()
    ));
    let file = File::options().read(true).write(true).create_new(true).open(&path).expect("a file");
    std::fs::remove_file(&path).expect("the file was created above");
    file
}

/// The offset of the catalog in the file of this metadata (engine/src/catalog.rs).
pub fn catalog_at(metadata: &[u8]) -> u64 {
    u64::from_le_bytes(metadata[44..52].try_into().expect("eight bytes"))
}
