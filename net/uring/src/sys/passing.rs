//! Passing descriptors to a service manager, and getting them back (sd_listen_fds(3)).
#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, process};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// The kernel's `SCM_MAX_FD`.
pub const PASSED_DESCRIPTORS_MAX: usize = 253;
const FIRST_INHERITED: RawFd = 3;

/// Sends a message over a connected Unix socket, with up to [`PASSED_DESCRIPTORS_MAX`] descriptors.
pub fn send_with_descriptors(
    socket: BorrowedFd<'_>,
    message: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PASSED_DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    sendmsg(socket, &[IoSlice::new(message)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Returns the descriptors of the next message of a Unix socket, without waiting for one.
pub fn receive_descriptors(socket: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PASSED_DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [], &mut control, RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC)?;
    let rights = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok(rights.flatten().collect())
}

/// The descriptors that the service manager has passed to this process under `name`. Only the first
/// call returns any.
pub fn take_inherited(name: &str) -> Vec<OwnedFd> {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    let is_for_this_process = env::var("LISTEN_PID") == Ok(process::id().to_string());
    if !is_for_this_process || IS_TAKEN.swap(true, Ordering::Relaxed) {
        return Vec::new();
    }
    let names = env::var("LISTEN_FDNAMES").unwrap_or_default();
    let numbers = (FIRST_INHERITED..).zip(names.split(':')).filter(|(_, found)| *found == name);
    let take = |(number, _)| {
        // SAFETY: the service manager has opened the descriptor for this process, and nothing else
        // in it uses inherited ones.
        let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
        _ = fcntl_setfd(&descriptor, FdFlags::CLOEXEC);
        descriptor
    };
    numbers.map(take).collect()
}
