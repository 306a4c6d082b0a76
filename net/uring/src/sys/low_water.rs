//! The number of bytes that a TCP connection collects before it wakes its reader (`SO_RCVLOWAT`).

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::LazyLock;

use super::{kernel_release, kernel_version, sockets};

/// A precaution: a kernel that waited for the mark with a full receive window would stall a client.
static IS_RELIABLE: LazyLock<bool> =
    LazyLock::new(|| kernel_version(&kernel_release()) >= Some((6, 1)));

/// Makes a connection readable only when it has `bytes`, has ended, or cannot buffer more. Lowering
/// the mark reports the bytes that are already there. A receive that does not wait ignores it.
///
/// Errors: the kernel is too old, or the socket is broken.
pub fn set_low_water(socket: BorrowedFd<'_>, bytes: u32) -> io::Result<()> {
    if !*IS_RELIABLE {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
    sockets::set_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes)
}
