//! Writes parts of a file with direct I/O, on a glommio executor. A backup then does not fill the
//! page cache, which counts towards the memory limit of a container.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::{self, Receiver, Sender};

use glommio::Placement;
use glommio::io::{DmaFile, OpenOptions};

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

/// Free descriptors that glommio needs to start an executor and to open a file. It panics if they
/// run out while it examines the disk.
const DESCRIPTORS_MIN: usize = 8;

/// The queue of the one executor, which the first large backup starts. It never ends, because
/// glommio leaks a descriptor with each executor.
static JOBS: LazyLock<Sender<Job>> = LazyLock::new(|| {
    let (jobs, queued) = mpsc::channel::<Job>();
    // The executor has no other task, so it may block while it waits for work.
    let serve = async move || {
        for job in queued {
            job.run().await;
        }
    };
    // If it does not start, the queue is closed, and backups go through the page cache.
    if threads::check_room(2).is_ok() {
        let _ = threads::executor("backup", Placement::Unbound).spawn(serve);
    }
    jobs
});

/// A part of a file. Its offset and length are multiples of every block size.
pub struct Extent {
    pub offset: u64,
    pub bytes: Vec<u8>,
}

/// Writes one extent at a time. Dropping it waits until the executor has closed the file.
pub struct DirectWriter {
    extents: Option<Sender<Extent>>,
    results: Receiver<Result<Extent, Extent>>,
}

/// The executor's end of a [`DirectWriter`].
struct Job {
    path: PathBuf,
    opened: Sender<()>,
    extents: Receiver<Extent>,
    results: Sender<Result<Extent, Extent>>,
}

impl Job {
    async fn run(self) {
        let Ok(file) = OpenOptions::new().write(true).dma_open(&self.path).await else { return };
        let _ = self.opened.send(());
        for extent in &self.extents {
            let _ = self.results.send(write_extent(&file, extent).await);
        }
        let _ = file.close().await;
    }
}

impl DirectWriter {
    /// Returns `None` if the file is not on a local disk, or if the system refuses the executor or
    /// direct I/O.
    pub fn start(file: &File) -> Option<Self> {
        let spare: Result<Vec<_>, _> = (0..DESCRIPTORS_MIN).map(|_| file.try_clone()).collect();
        if spare.map(drop).is_err() || !is_on_disk(file) {
            return None;
        }
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let ((extents, queued), (done, results)) = (mpsc::channel(), mpsc::channel());
        let (opened, is_open) = mpsc::channel();
        JOBS.send(Job { path, opened, extents: queued, results: done }).ok()?;
        is_open.recv().ok().map(|()| Self { extents: Some(extents), results })
    }

    /// Starts to write an extent. Call [`DirectWriter::wait`] before the next one.
    pub fn write(&self, extent: Extent) {
        let sent = self.extents.as_ref().is_some_and(|extents| extents.send(extent).is_ok());
        assert!(sent, "the job runs until this is dropped");
    }

    /// Waits for the extent, and returns it as an error unless all of it was written.
    pub fn wait(&self) -> Result<Extent, Extent> {
        self.results.recv().expect("the job returns every extent")
    }
}

impl Drop for DirectWriter {
    fn drop(&mut self) {
        self.extents = None;
        self.results.iter().for_each(drop);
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
