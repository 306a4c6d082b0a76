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

/// Dropping this waits for the thread's end.
pub struct AllocatorThread {
    shared: Arc<WorkerShared>,
    thread: Option<JoinHandle<()>>,
}

impl AllocatorThread {
    /// Call this before the workers start. tmpfs needs none.
    pub fn start(shared: &Arc<WorkerShared>, file: &File) -> io::Result<Option<Self>> {
        let allocator = (!is_in_memory(file)).then(|| FileAllocator::of(&shared.engine));
        let Some(allocator) = allocator.flatten() else { return Ok(None) };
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
