//! The descriptor of a memory file, which the caller has opened. The engine knows no paths.

use std::io;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};

/// Reads without a mapping, where a hole on a full file system would raise SIGBUS.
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

    /// The free bytes of its file system.
    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        let mut sizes = MaybeUninit::<libc::statvfs>::uninit();
        // SAFETY: `sizes` is writable for its size.
        checked(unsafe { libc::fstatvfs(self.0.as_raw_fd(), sizes.as_mut_ptr()) }.into())?;
        // SAFETY: the call has succeeded, so it has filled `sizes`.
        let sizes = unsafe { sizes.assume_init() };
        Ok(sizes.f_bavail.saturating_mul(sizes.f_frsize))
    }

    pub(super) fn allocate(&self, bytes: Range<u64>) -> io::Result<()> {
        self.change_blocks(0, bytes)
    }

    /// Turns bytes to zeros, also in a mapping. Nobody may use them.
    pub(super) fn punch(&self, bytes: Range<u64>) -> io::Result<()> {
        self.change_blocks(libc::FALLOC_FL_PUNCH_HOLE, bytes)
    }

    fn change_blocks(&self, mode: i32, bytes: Range<u64>) -> io::Result<()> {
        let (file, mode) = (self.0.as_raw_fd(), mode | libc::FALLOC_FL_KEEP_SIZE);
        let (offset, length) = (bytes.start.cast_signed(), (bytes.end - bytes.start).cast_signed());
        loop {
            // SAFETY: the call takes no pointer, and holes are punched only under clause 5.
            match checked(unsafe { libc::fallocate(file, mode, offset, length) }.into()) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    return Err(io::Error::new(error.kind(), "its file system lacks fallocate"));
                }
                result => return result.map(drop),
            }
        }
    }
}
