//! System calls for files and descriptors.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;

use memmap2::Mmap;
use rustix::fs::Mode;

/// Sets the umask and returns the previous one.
pub fn set_umask(mask: u32) -> u32 {
    rustix::process::umask(Mode::from_raw_mode(mask)).as_raw_mode()
}

/// Makes the kernel's table of open files large enough for `count` of them. If a process with
/// several threads enlarges it later, the thread that opens the file stalls for 10 to 20 ms. Best
/// effort.
pub fn reserve_files(count: u64) {
    let Ok(highest) = i32::try_from(count.saturating_sub(1)) else { return };
    drop(rustix::io::fcntl_dupfd_cloexec(io::stderr(), highest));
}

/// Free bytes in the file system of `file`; `None` if the file system has no size limit.
pub fn free_bytes(file: BorrowedFd<'_>) -> io::Result<Option<u64>> {
    let sizes = rustix::fs::fstatvfs(file)?;
    Ok((sizes.f_blocks != 0).then(|| sizes.f_bavail.saturating_mul(sizes.f_frsize)))
}

/// Maps a file for reading.
pub fn map_file(file: &File) -> io::Result<Mmap> {
    // SAFETY: nothing changes the bytes while they are mapped: Ringcache writes its files under
    // another name and renames them. If another process changes the file, wrong bytes are read,
    // which are checked where it matters; if it truncates the file, SIGBUS ends this process.
    unsafe { Mmap::map(file) }
}

/// Makes writes beyond the file size limit (`RLIMIT_FSIZE`) fail instead of killing the process.
pub fn ignore_file_size_signal() {
    // SAFETY: ignoring a signal installs no code that could run.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}
