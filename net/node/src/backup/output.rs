//! Gets the bytes of a backup to the disk: with direct I/O where that works, and otherwise through
//! the page cache.

use std::io::{self, Write};
use std::mem;
use std::os::unix::fs::FileExt;

use ringcache_uring::driver::IoInterface;

use super::direct::{DirectWriter, Extent};
use crate::files::Replacement;
use crate::limits::{BACKUP_EXTENT_BYTES, BACKUP_UNSYNCED_BYTES_MAX};

/// A new file that is written from start to end. Dropping it before [`BackupOutput::commit`]
/// removes the file.
pub struct BackupOutput {
    /// Exists while it is writing an extent.
    direct: Option<DirectWriter>,
    /// Whether to try direct I/O when the first extent is full.
    tries_direct: bool,
    file: Replacement,
    filling: Extent,
    unsynced_bytes: u64,
}

impl BackupOutput {
    /// Direct I/O needs io_uring.
    pub fn new(file: Replacement, interface: IoInterface) -> Self {
        Self {
            direct: None,
            tries_direct: interface == IoInterface::Uring,
            file,
            filling: Extent { offset: 0, bytes: Vec::new() },
            unsynced_bytes: 0,
        }
    }

    /// The length of the file, including what is not written yet.
    pub fn bytes(&self) -> u64 {
        self.filling.offset + self.filling.bytes.len() as u64
    }

    /// Writes the rest, syncs the file and renames it to its final path.
    pub fn commit(mut self) -> io::Result<()> {
        self.finish_direct_write()?;
        self.direct = None;
        self.file.file().write_all_at(&self.filling.bytes, self.filling.offset)?;
        self.file.commit()
    }

    /// Starts to write the full extent, and begins the next one.
    fn pass_on(&mut self) -> io::Result<()> {
        let next = Extent { offset: self.bytes(), bytes: self.finish_direct_write()? };
        let mut full = mem::replace(&mut self.filling, next);
        if mem::take(&mut self.tries_direct) {
            self.direct = DirectWriter::start(self.file.file());
        }
        if let Some(direct) = &self.direct {
            direct.write(full);
            return Ok(());
        }
        self.write_buffered(&full)?;
        full.bytes.clear();
        self.filling.bytes = full.bytes;
        Ok(())
    }

    /// Waits for the direct write in flight, and returns an empty buffer. After a failure, all
    /// writes go through the page cache: they either work, or fail with the real cause.
    fn finish_direct_write(&mut self) -> io::Result<Vec<u8>> {
        let mut extent = match self.direct.as_ref().map(DirectWriter::wait) {
            None => return Ok(Vec::new()),
            Some(Ok(written)) => written,
            Some(Err(unwritten)) => {
                self.direct = None;
                self.write_buffered(&unwritten)?;
                unwritten
            }
        };
        extent.bytes.clear();
        Ok(extent.bytes)
    }

    fn write_buffered(&mut self, extent: &Extent) -> io::Result<()> {
        self.file.file().write_all_at(&extent.bytes, extent.offset)?;
        self.unsynced_bytes += extent.bytes.len() as u64;
        if self.unsynced_bytes >= BACKUP_UNSYNCED_BYTES_MAX {
            // Bounds the dirty data in the page cache, so that the final sync is short.
            self.file.file().sync_data()?;
            self.unsynced_bytes = 0;
        }
        Ok(())
    }
}

impl Write for BackupOutput {
    /// An error can be that of earlier bytes.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = BACKUP_EXTENT_BYTES - self.filling.bytes.len();
        let fitting = &bytes[..bytes.len().min(room)];
        self.filling.bytes.extend_from_slice(fitting);
        if fitting.len() == room {
            self.pass_on()?;
        }
        Ok(fitting.len())
    }

    /// Direct I/O needs whole extents, so only [`BackupOutput::commit`] writes the rest.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Method: the build's folder is usually on a disk, and `/dev/shm` never is.
    #[test]
    fn files_of_any_length_are_written_whole() {
        let pattern: Vec<u8> =
            (0..3 * BACKUP_EXTENT_BYTES + 77).map(|at| (at % 251) as u8).collect();
        let program = std::env::current_exe().unwrap();
        for folder in [program.parent().unwrap(), Path::new("/dev/shm")] {
            let path = folder.join(format!("ringcache-output-{}", std::process::id()));
            for interface in [IoInterface::Uring, IoInterface::Epoll] {
                for length in [0, 5, BACKUP_EXTENT_BYTES, pattern.len()] {
                    let file = Replacement::create(&path, ".new", 0o600).unwrap();
                    let mut output = BackupOutput::new(file, interface);
                    pattern[..length]
                        .chunks(70_001)
                        .for_each(|part| output.write_all(part).unwrap());
                    assert_eq!(output.bytes(), length as u64);
                    output.commit().unwrap();
                    assert!(fs::read(&path).unwrap() == pattern[..length], "{path:?}, {length}");
                }
            }
            fs::remove_file(path).unwrap();
        }
    }
}
