//! Writes parts of a file with direct I/O, on a glommio executor. A backup then does not fill the
//! page cache, which counts towards the memory limit of a container.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, Sender};

use glommio::io::{DmaFile, OpenOptions};
use glommio::{ExecutorJoinHandle, Placement};

use crate::threads;

/// The files of a disk that glommio reads. It panics if one is missing.
const DISK_FILES: [&str; 9] = [
    "queue/rotational",
    "queue/minimum_io_size",
    "queue/optimal_io_size",
    "queue/logical_block_size",
    "queue/physical_block_size",
    "queue/max_sectors_kb",
    "queue/max_segment_size",
    "queue/write_cache",
    "slaves",
];

/// A part of a file. Its offset and length are multiples of every block size.
pub struct Extent {
    pub offset: u64,
    pub bytes: Vec<u8>,
}

/// A thread that writes one extent at a time. Dropping this waits until it has closed the file.
pub struct DirectWriter {
    extents: Option<Sender<Extent>>,
    results: Receiver<Result<Extent, Extent>>,
    thread: Option<ExecutorJoinHandle<()>>,
}

impl DirectWriter {
    /// Starts the thread. Returns `None` if the file is not on a local disk, or if the system
    /// refuses the thread, its rings or direct I/O.
    pub fn start(file: &File) -> Option<Self> {
        if !is_on_disk(file) || threads::check_room(2).is_err() {
            return None;
        }
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let ((extents, queued), (done, results)) = (mpsc::channel(), mpsc::channel());
        let (opened, is_open) = mpsc::channel();
        let write = async move || {
            let Ok(file) = OpenOptions::new().write(true).dma_open(path).await else { return };
            let _ = opened.send(());
            // The executor has no other task, so it may block between two writes.
            for extent in queued {
                let _ = done.send(write_extent(&file, extent).await);
            }
            let _ = file.close().await;
        };
        let thread = threads::executor("backup", Placement::Unbound).spawn(write).ok()?;
        let writer = Self { extents: Some(extents), results, thread: Some(thread) };
        is_open.recv().is_ok().then_some(writer)
    }

    /// Starts to write an extent. Call [`DirectWriter::wait`] before the next one.
    pub fn write(&self, extent: Extent) {
        let sent = self.extents.as_ref().is_some_and(|extents| extents.send(extent).is_ok());
        assert!(sent, "the thread runs until this is dropped");
    }

    /// Waits for the extent, and returns it as an error unless all of it was written.
    pub fn wait(&self) -> Result<Extent, Extent> {
        self.results.recv().expect("the thread returns every extent")
    }
}

impl Drop for DirectWriter {
    fn drop(&mut self) {
        self.extents = None;
        self.thread.take().map(ExecutorJoinHandle::join);
    }
}

async fn write_extent(file: &DmaFile, extent: Extent) -> Result<Extent, Extent> {
    let mut buffer = file.alloc_dma_buffer(extent.bytes.len());
    buffer.as_bytes_mut().copy_from_slice(&extent.bytes);
    match file.write_at(buffer, extent.offset).await {
        Ok(written) if written == extent.bytes.len() => Ok(extent),
        _ => Err(extent),
    }
}

/// Whether the file is on a block device that glommio can examine. It looks at the first device
/// with the same major number.
fn is_on_disk(file: &File) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    let disk = format!("/sys/dev/block/{}:0", libc::major(metadata.dev()));
    DISK_FILES.iter().all(|name| File::open(Path::new(&disk).join(name)).is_ok())
        && fs::read_to_string(Path::new(&disk).join("queue/write_cache"))
            .is_ok_and(|mode| matches!(mode.trim_end(), "write back" | "write through"))
}
