//! How many bytes a client's socket takes without waiting.

use std::os::fd::BorrowedFd;

use ringcache_uring::sys;

use crate::limits::{NONBLOCKING_SEND_BYTES_MAX, REVIEW_PAUSE};

/// What a new socket is assumed to take, and one that takes only what it can transmit.
const ASSUMED_BYTES: usize = 2 * NONBLOCKING_SEND_BYTES_MAX;
/// The kernel's headers take about one part in this many of a send buffer.
const HEADERS_SHARE: usize = 32;

/// An estimate of the free part of a socket's send buffer. That part only grows between two sends,
/// so the kernel is asked again only when half of it has been used.
pub struct SocketRoom {
    free: usize,
    /// The estimate is renewed when `free` is below this.
    renew_below: usize,
    /// The bytes in the send buffer at the last measurement.
    unacknowledged: usize,
    /// The kernel takes only the replies that it can transmit: see `socket_memory`.
    is_limited: bool,
    /// The time of the last [`SocketRoom::poll`], and the pause after it, in milliseconds.
    polled: (u64, u64),
}

impl Default for SocketRoom {
    fn default() -> Self {
        let (free, renew_below) = (ASSUMED_BYTES, ASSUMED_BYTES / 2);
        Self { free, renew_below, unacknowledged: 0, is_limited: false, polled: (0, 0) }
    }
}

impl SocketRoom {
    #[inline]
    pub fn free(&self) -> usize {
        self.free
    }

    /// The bytes that had not reached the client at the last measurement.
    pub fn unacknowledged(&self) -> usize {
        self.unacknowledged
    }

    #[inline]
    pub fn note_sent(&mut self, bytes: usize) {
        (self.free, self.polled.1) = (self.free.saturating_sub(bytes), 0);
    }

    /// Makes the next [`SocketRoom::renew`] ask the kernel.
    pub fn invalidate(&mut self) {
        self.renew_below = usize::MAX;
    }

    #[inline]
    pub fn renew(&mut self, socket: BorrowedFd<'_>) {
        if self.free < self.renew_below {
            self.measure(socket);
        }
    }

    /// Measures for a client that waits, at growing intervals until the next send.
    pub fn poll(&mut self, socket: BorrowedFd<'_>, now_millis: u64) {
        let (at, pause) = self.polled;
        if now_millis.abs_diff(at) >= pause {
            self.measure(socket);
            self.polled = (now_millis, (2 * pause + 1).min(REVIEW_PAUSE.as_millis() as u64));
        }
    }

    /// Asks the kernel, with two system calls. Returns whether the contents of the send buffer have
    /// changed since the last time.
    #[cold]
    pub fn measure(&mut self, socket: BorrowedFd<'_>) -> bool {
        let used = sys::unacknowledged_bytes(socket).unwrap_or(0);
        let size = sys::send_buffer_bytes(socket).unwrap_or(ASSUMED_BYTES);
        let free = (size - size / HEADERS_SHARE).saturating_sub(used);
        self.free = if self.is_limited { free.min(ASSUMED_BYTES) } else { free };
        self.renew_below = self.free / 2 + 1;
        std::mem::replace(&mut self.unacknowledged, used) != used
    }

    /// Sets whether the kernel takes only the replies that it can transmit.
    #[inline]
    pub fn set_limited(&mut self, socket: BorrowedFd<'_>, is_limited: bool) {
        const UNSENT_BYTES: u16 = 4 * 1024;
        if self.is_limited != is_limited {
            self.is_limited = is_limited;
            // It fails for a Unix socket, whose buffer is small.
            let _ = sys::limit_unsent(socket, if is_limited { UNSENT_BYTES } else { 0 });
            self.invalidate();
        }
    }
}
