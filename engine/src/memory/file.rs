//! The descriptor of a memory file, which the caller has opened. The engine knows no paths.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// Reads and writes without a mapping, where a hole on a full file system would raise SIGBUS.
pub(crate) struct BackingFile(pub OwnedFd);

fn checked(result: i64) -> io::Result<u64> {
    u64::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Calls `step` with the bytes that are done, until these are `length`.
fn complete(length: usize, mut step: impl FnMut(usize) -> isize) -> io::Result<()> {
    let mut done = 0;
    while done < length {
        match checked(step(done) as i64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => done += count as usize,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

impl BackingFile {
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    pub(crate) fn bytes(&self) -> io::Result<u64> {
        // SAFETY: the call takes no pointer.
        checked(unsafe { libc::lseek(self.0.as_raw_fd(), 0, libc::SEEK_END) })
    }

    pub(crate) fn set_len(&self, bytes: u64) -> io::Result<()> {
        // SAFETY: the call takes no pointer.
        checked(unsafe { libc::ftruncate(self.0.as_raw_fd(), bytes as i64) }.into()).map(drop)
    }

    pub(crate) fn sync_data(&self) -> io::Result<()> {
        // SAFETY: the call takes no pointer.
        checked(unsafe { libc::fdatasync(self.0.as_raw_fd()) }.into()).map(drop)
    }

    pub(crate) fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        complete(bytes.len(), |done| {
            let (rest, at) = (&mut bytes[done..], (offset + done as u64) as i64);
            // SAFETY: `rest` is writable for its length.
            unsafe { libc::pread(self.0.as_raw_fd(), rest.as_mut_ptr().cast(), rest.len(), at) }
        })
    }

    pub(crate) fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        complete(bytes.len(), |done| {
            let (rest, at) = (&bytes[done..], (offset + done as u64) as i64);
            // SAFETY: `rest` is readable for its length.
            unsafe { libc::pwrite(self.0.as_raw_fd(), rest.as_ptr().cast(), rest.len(), at) }
        })
    }
}
