//! The memory file of a simulated node. As with `-e`, it survives a graceful restart.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};

use ringcache_engine::{Engine, EngineOptions, MemoryFile, Now, Shard, StartOutcome};
use ringcache_replication::history::ReplicationState;

/// The state that a node saves when it stops gracefully.
pub struct SavedNode {
    pub memory: File,
    pub metadata: Vec<u8>,
    pub state: ReplicationState,
}

/// Opens an engine on a new file, or on the file and metadata of a stopped engine.
pub fn open(
    options: &EngineOptions,
    saved: Option<&SavedNode>,
    identity: u128,
    now: Now,
) -> (File, Engine, Vec<Shard>) {
    let memory =
        saved.map_or_else(unlinked_file, |saved| saved.memory.try_clone().expect("a descriptor"));
    let file = memory.try_clone().expect("a descriptor").into();
    let mapped = MemoryFile { file, identity: identity.to_le_bytes() };
    let metadata = saved.map(|saved| saved.metadata.as_slice());
    let (engine, shards, outcome) =
        Engine::open_in_file(options, 1, mapped, metadata, now).expect("memory in a file");
    let is_expected = matches!(outcome, StartOutcome::Loaded(_)) == saved.is_some();
    assert!(is_expected, "unexpected start outcome: {outcome:?}");
    (memory, engine, shards)
}

fn unlinked_file() -> File {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let name = format!(
        "ringcache-simulation-{}-{}",
        std::process::id(),
        COUNT.fetch_add(1, Ordering::Relaxed)
    );
    // A file in /dev/shm needs no disk I/O.
    let shared = std::path::Path::new("/dev/shm");
    let folder = if shared.is_dir() { shared.to_owned() } else { std::env::temp_dir() };
    let path = folder.join(name);
    let file = File::options().read(true).write(true).create_new(true).open(&path).expect("a file");
    std::fs::remove_file(&path).expect("the file can be removed");
    file
}
