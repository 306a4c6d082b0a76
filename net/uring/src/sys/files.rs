//! System calls for files and descriptors.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use memmap2::Mmap;
use rustix::fs::{Advice, AtFlags, FallocateFlags, IFlags, Mode, OFlags, StatxFlags};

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

/// The size of the file system of `file`; 0 if it has no limit.
pub fn total_bytes(file: BorrowedFd<'_>) -> io::Result<u64> {
    let sizes = rustix::fs::fstatvfs(file)?;
    Ok(sizes.f_blocks.saturating_mul(sizes.f_frsize))
}

/// The type of a file's file system, if it is known to be local. statfs(2) lists the numbers.
pub fn file_system(file: &File) -> Option<&'static str> {
    Some(match rustix::fs::fstatfs(file).ok()?.f_type as u32 {
        0x0102_1994 => "tmpfs",
        0xef53 => "ext4",
        0x5846_5342 => "xfs",
        0x9123_683e => "btrfs",
        0xf2f5_2010 => "f2fs",
        0x2fc1_2fc1 => "zfs",
        0xca45_1a4e => "bcachefs",
        0x794c_7630 => "overlay",
        _ => return None,
    })
}

/// The number of a file's mount, which the kernel never uses again. `None` before Linux 6.8.
pub fn unique_mount_id(file: &File) -> Option<u64> {
    const STATX_MNT_ID_UNIQUE: u32 = 0x4000;
    // SAFETY: all-zero is a valid statx.
    let mut status: rustix::fs::Statx = unsafe { std::mem::zeroed() };
    let (file, flags) = (file.as_raw_fd(), libc::AT_EMPTY_PATH);
    // SAFETY: the path ends with a zero, and `status` is writable. rustix drops this bit of a mask.
    let result = unsafe {
        libc::syscall(
            libc::SYS_statx,
            file,
            c"".as_ptr(),
            flags,
            STATX_MNT_ID_UNIQUE,
            &raw mut status,
        )
    };
    (result == 0 && status.stx_mask & STATX_MNT_ID_UNIQUE != 0).then_some(status.stx_mnt_id)
}

/// Whether any process has a file open or mapped for writing. `file` is open only for reading.
/// Only the owner and root can tell, and only on a local file system.
pub fn has_writer(file: &File) -> bool {
    const F_SETSIG: i32 = 10;
    // SAFETY: these commands take no pointer.
    let set = |what, to: i32| super::checked(unsafe { libc::fcntl(file.as_raw_fd(), what, to) });
    // A process that opens the file during the lease causes a signal, by default a fatal one.
    let leased = set(F_SETSIG, libc::SIGURG).and_then(|_| set(libc::F_SETLEASE, libc::F_RDLCK));
    _ = set(libc::F_SETLEASE, libc::F_UNLCK);
    file_system(file).is_some() && leased.is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock)
}

/// Reports once that the kernel has failed to write pages of a file. It waits for no disk.
pub fn writeback_error(file: &File) -> Option<io::Error> {
    let (file, beyond_end) = (file.as_raw_fd(), 1 << 60);
    // SAFETY: the call takes no pointer.
    let result =
        unsafe { libc::sync_file_range(file, beyond_end, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE) };
    super::checked(result)
        .err()
        .filter(|it| matches!(it.raw_os_error(), Some(libc::EIO | libc::ENOSPC)))
}

/// Errors: this process cannot write to the file or folder.
pub fn check_writable(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
}

/// Errors: the file system of `folder` cannot free a part of a file. The trial uses a file without
/// a name, and passes if the folder allows none.
pub fn check_holes(folder: &File) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let Ok(file) = rustix::fs::openat(folder, ".", flags, Mode::empty()) else { return Ok(()) };
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match rustix::fs::fallocate(file, punch, 0, 1) {
        Err(rustix::io::Errno::OPNOTSUPP) => {
            Err(io::Error::other("its file system lacks fallocate: use tmpfs, ext4 or XFS"))
        }
        _ => Ok(()),
    }
}

/// Reserves disk space for the first `bytes` of a file, and leaves its length and contents.
pub fn reserve_space(file: &File, bytes: u64) -> io::Result<()> {
    // XFS and ZFS need as much free space as a call covers, even for blocks that the file has.
    const STEP_BYTES: u64 = 16 << 20;
    let metadata = file.metadata()?;
    let has_holes = metadata.blocks() * 512 < metadata.len();
    let (first, step) = if has_holes { (0, STEP_BYTES) } else { (metadata.len(), bytes) };
    (first..bytes).step_by(step.max(1) as usize).try_for_each(|at| {
        let length = step.min(bytes - at);
        let allocate = || rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, at, length);
        Ok(rustix::io::retry_on_intr(allocate)?)
    })
}

/// Asks the file system to overwrite a file's blocks instead of writing copies, which btrfs does
/// only for a file that is still empty. Returns false if it will write copies.
pub fn overwrite_in_place(file: &File) -> bool {
    let kind = file_system(file);
    if kind != Some("btrfs") {
        return !matches!(kind, Some("zfs" | "bcachefs"));
    }
    let flags = || rustix::fs::ioctl_getflags(file).unwrap_or(IFlags::empty());
    // It ignores the flag without an error if the file has contents.
    _ = rustix::fs::ioctl_setflags(file, (flags() - IFlags::COMPRESSED) | IFlags::NOCOW);
    flags().contains(IFlags::NOCOW)
}

/// Takes or releases the kind of lock that `fcntl` sets, which `flock` does not see. It belongs to
/// the open file, so a daemon inherits it.
///
/// Errors: `WouldBlock` if another process has such a lock.
pub fn lock_contents(file: BorrowedFd<'_>, is_locked: bool) -> io::Result<()> {
    // SAFETY: all-zero is a valid flock: the whole file, and no process.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = if is_locked { libc::F_WRLCK } else { libc::F_UNLCK } as libc::c_short;
    // SAFETY: the kernel reads the lock during the call.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) };
    match io::Error::last_os_error() {
        _ if result == 0 => Ok(()),
        error if error.raw_os_error() == Some(libc::EINVAL) => {
            Err(io::Error::other("the kernel or the file system lacks locks of F_OFD_SETLK"))
        }
        error => Err(error),
    }
}

/// Makes reads and writes of a file bypass the page cache, and returns the alignment that they
/// need. It is `alignment_max` if the kernel does not tell.
///
/// Errors: the file system has no direct I/O, or needs a larger alignment.
pub fn use_direct_io(file: BorrowedFd<'_>, alignment_max: u32) -> io::Result<u32> {
    let status = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok();
    let known = status.filter(|status| status.stx_mask & StatxFlags::DIOALIGN.bits() != 0);
    let alignment = known.map_or(alignment_max, |status| status.stx_dio_offset_align);
    if !alignment.is_power_of_two() || alignment > alignment_max {
        return Err(io::ErrorKind::Unsupported.into());
    }
    rustix::fs::fcntl_setfl(file, OFlags::DIRECT)?;
    Ok(alignment)
}

/// Makes reads and writes of a file use the page cache, without reading ahead. Like
/// [`use_direct_io`], this clears `O_NONBLOCK`, with which a ring would not wait for the disk.
pub fn use_page_cache(file: BorrowedFd<'_>) -> io::Result<()> {
    rustix::fs::fcntl_setfl(file, OFlags::empty())?;
    // Only a hint.
    _ = rustix::fs::fadvise(file, 0, None, Advice::Random);
    Ok(())
}

/// Maps a file for reading.
pub fn map_file(file: &File) -> io::Result<Mmap> {
    // SAFETY: nothing changes the bytes that are read: Ringcache writes its files under another
    // name and renames them, and writes an index into a flash file only at its stop.
    // If another process changes the file, wrong bytes are read,
    // which are checked where it matters; if it truncates the file, SIGBUS ends this process.
    unsafe { Mmap::map(file) }
}

/// Makes the process name the cause and exit with `CODE` if the kernel cannot provide a page of a
/// mapped file. Any other SIGBUS, as for defective memory, still kills it.
pub fn exit_if_mapping_fails<const CODE: i32>() {
    extern "C" fn handle<const CODE: i32>(signal: i32, info: &libc::siginfo_t, _context: usize) {
        const TEXT: &[u8] = b"ERROR the file of -e or --restore was truncated, or its disk has \
                              failed: exiting\n";
        let mut log = libc::pollfd { fd: 2, events: libc::POLLOUT, revents: 0 };
        // SAFETY: signal-safety(7) lists these calls, and both pointers are valid.
        unsafe {
            if info.si_code != libc::BUS_ADRERR {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
                return;
            }
            // A log that nobody reads must not keep the process alive.
            if libc::poll(&raw mut log, 1, 500) == 1 {
                libc::write(log.fd, TEXT.as_ptr().cast(), TEXT.len());
            }
            libc::_exit(CODE);
        }
    }
    // SAFETY: all-zero is a valid sigaction, and the handler has the signature of `SA_SIGINFO`.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle::<CODE> as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO;
        libc::sigaction(libc::SIGBUS, &raw const action, std::ptr::null_mut());
    }
}

/// Makes writes beyond the file size limit (`RLIMIT_FSIZE`) fail instead of killing the process.
pub fn ignore_file_size_signal() {
    // SAFETY: ignoring a signal installs no code that could run.
    unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
}
