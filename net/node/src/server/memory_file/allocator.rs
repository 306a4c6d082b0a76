//! The thread that allocates and frees the blocks of a memory file on a disk.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use ringcache_engine::FileAllocator;
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;

use super::mount::is_in_memory;

/// systemd refuses to reload if `/run` has less than 16 MiB free.
const RESERVE_BYTES_MAX: u64 = 20 << 20;

/// The bytes that a node leaves free in a tmpfs, which others may share. One that only just holds
/// this node is its own.
fn reserve_of(total_bytes: u64, memory_bytes: u64) -> u64 {
    let file_bytes = memory_bytes + (memory_bytes / 8).min(1 << 30) + (8 << 20);
    total_bytes.saturating_sub(file_bytes).min(total_bytes / 8).min(RESERVE_BYTES_MAX)
}

/// Dropping this waits for the thread's end.
pub struct AllocatorThread {
    shared: Arc<WorkerShared>,
    thread: Option<JoinHandle<()>>,
}

impl AllocatorThread {
    /// Call this before the workers start. tmpfs needs none.
    pub fn start(shared: &Arc<WorkerShared>, file: &File) -> io::Result<Option<Self>> {
        if is_in_memory(file) {
            let total = sys::total_bytes(file.as_fd())?;
            if let reserve @ 1.. = reserve_of(total, shared.engine.memory_limit()) {
                FileAllocator::leave_free(&shared.engine, reserve);
            }
            return Ok(None);
        }
        let Some(allocator) = FileAllocator::of(&shared.engine) else { return Ok(None) };
        let file = file.try_clone()?;
        let free = move || sys::free_bytes(file.as_fd()).ok().flatten().unwrap_or(u64::MAX);
        let thread =
            thread::Builder::new().name("allocator".into()).spawn(move || allocator.run(free))?;
        Ok(Some(Self { shared: Arc::clone(shared), thread: Some(thread) }))
    }
}

impl Drop for AllocatorThread {
    fn drop(&mut self) {
        FileAllocator::stop(&self.shared.engine);
        _ = self.thread.take().map(JoinHandle::join);
    }
}
