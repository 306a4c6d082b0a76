//! Keeps the system calls that change the shape of a memory file off the threads of the shards.

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use crate::engine::Engine;
use crate::memory::SpaceJob;
use crate::shared::Shared;

/// Unused pages keep their blocks up to the memory limit divided by this. They stay in the page
/// cache, where more of them would displace records in a container.
const SPARE_SHARE: u64 = 16;
const SPARE_BYTES_MIN: u64 = 32 << 20;

/// Allocates and frees the blocks of a memory file on a disk.
pub struct FileAllocator {
    shared: Arc<Shared>,
    jobs: Receiver<SpaceJob>,
}

impl FileAllocator {
    /// Takes over this work. No shard may be in use during the call, and afterwards they can wait
    /// for [`FileAllocator::run`]. `None` without a memory file, and the second time.
    pub fn of(engine: &Engine) -> Option<Self> {
        let jobs = engine.shared.arena.file.as_ref()?.delegate()?;
        Some(Self { shared: Arc::clone(&engine.shared), jobs })
    }

    /// Works until [`FileAllocator::stop`]. It must have returned before another process uses the
    /// file. It keeps no more unused blocks than the file system has `free_bytes`.
    pub fn run(self, free_bytes: impl Fn() -> u64) {
        let Self { shared, jobs } = self;
        let useful = || (shared.pool.configured() / SPARE_SHARE).max(SPARE_BYTES_MIN);
        let space = shared.arena.file.as_ref().expect("it has given the jobs");
        let touch = |offset: u64| match offset.checked_sub(shared.arena.bytes()) {
            None => shared.arena.set_tag(offset, 0),
            Some(offset) => shared.pool.catalog.iter().for_each(|it| it.touch(offset)),
        };
        space.serve(jobs, || useful().min(free_bytes()), touch);
    }

    /// Makes the records of this engine leave `bytes` of the file system free. The engine treats
    /// that limit like a full file system. Only the first call has an effect.
    pub fn leave_free(engine: &Engine, bytes: u64) {
        if let Some(space) = &engine.shared.arena.file {
            space.reserve.get_or_init(|| bytes);
        }
    }

    /// Makes the allocator of this engine free all unused blocks, and return.
    pub fn stop(engine: &Engine) {
        engine.shared.arena.file.iter().for_each(|space| space.stop());
    }
}
