//! Decides for one connection whether the kernel sends from our memory instead of copying it.
//!
//! A zero-copy send completes twice: when the socket has accepted the bytes, and when the other end
//! has acknowledged them. Until then the memory must not change, so the connection continues with
//! another buffer. The second completion also reports whether the kernel had to copy anyway, as it
//! does on loopback and for some network cards. That costs more than a plain send.

use std::cell::{Cell, RefCell};

use super::Outgoing;
use crate::limits::{SEND_PIECES_MAX, ZERO_COPY_BYTES, ZERO_COPY_SENDS_MAX};

/// Number of plain sends between a refused zero-copy send and the next attempt. By then, locked
/// memory may be available again.
const PAUSE_SENDS: u32 = 1000;

/// The zero-copy state of a connection, which its sends in flight share.
#[derive(Default)]
pub struct ZeroCopy {
    is_disabled: Cell<bool>,
    /// Remaining plain sends before the next zero-copy attempt.
    pause: Cell<u32>,
    /// Sends whose memory the kernel still uses.
    pinned: Cell<usize>,
    saved_bytes: Cell<u64>,
    #[expect(clippy::vec_box, reason = "the boxes themselves are reused")]
    spare: RefCell<Vec<Box<Outgoing>>>,
}

impl ZeroCopy {
    /// Whether the kernel still uses the memory of a send. Close such a connection with a reset:
    /// otherwise the memory stays in use for as long as the kernel retransmits.
    pub fn has_pinned(&self) -> bool {
        self.pinned.get() > 0
    }

    /// Number of bytes that were sent without a copy since the last call.
    pub fn take_saved_bytes(&self) -> u64 {
        self.saved_bytes.take()
    }

    /// Whether to send these bytes without a copy. Call it once per send.
    pub(super) fn should_use(&self, outgoing: &Outgoing) -> bool {
        !self.is_disabled.get()
            && self.pause.replace(self.pause.get().saturating_sub(1)) == 0
            && ZERO_COPY_BYTES.contains(&outgoing.unsent_bytes())
            && self.pinned.get() < ZERO_COPY_SENDS_MAX
            && outgoing.pieces().nth(SEND_PIECES_MAX).is_none()
    }

    /// Handles the first completion, and returns the buffer and the result for the connection. The
    /// buffer holds a copy of the unsent bytes. If the kernel refused the send, because it is too
    /// old or locked memory is exhausted, the result is `EAGAIN` and the retry is a plain send.
    pub(super) fn handle_sent(
        &self,
        sent: &mut Outgoing,
        result: Result<usize, i32>,
    ) -> (Box<Outgoing>, Result<usize, i32>) {
        self.pinned.set(self.pinned.get() + 1);
        sent.advance(result.unwrap_or(0));
        let mut rest = self.spare.borrow_mut().pop().unwrap_or_default();
        sent.pieces().for_each(|piece| rest.output.push(piece));
        if let Err(libc::EINVAL | libc::EOPNOTSUPP | libc::ENOMEM | libc::ENOBUFS | libc::EFAULT) =
            result
        {
            self.pause.set(PAUSE_SENDS);
            return (rest, Err(libc::EAGAIN));
        }
        (rest, result)
    }

    /// Handles the second completion: the kernel no longer uses the buffer.
    pub(super) fn handle_released(&self, mut sent: Box<Outgoing>, was_copied: bool) {
        self.pinned.set(self.pinned.get() - 1);
        if was_copied {
            self.is_disabled.set(true);
            return self.spare.borrow_mut().clear();
        }
        self.saved_bytes
            .set(self.saved_bytes.get() + (sent.output.len() - sent.unsent_bytes()) as u64);
        sent.reuse();
        self.spare.borrow_mut().push(sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outgoing(bytes: usize) -> Box<Outgoing> {
        let mut outgoing = Box::<Outgoing>::default();
        outgoing.output.bytes.extend((0..bytes).map(|at| at as u8));
        outgoing
    }

    #[test]
    fn pinned_buffers_are_limited_and_reused() {
        let (state, mut pinned) = (ZeroCopy::default(), vec![]);
        assert!(!state.should_use(&outgoing(1000)));
        while state.should_use(&outgoing(20_000)) {
            let mut sent = outgoing(20_000);
            assert_eq!(state.handle_sent(&mut sent, Ok(20_000)).0.unsent_bytes(), 0);
            pinned.push(sent);
        }
        assert_eq!(pinned.len(), ZERO_COPY_SENDS_MAX);
        state.handle_released(pinned.remove(0), false);
        assert!(state.should_use(&outgoing(20_000)));
        let (rest, _) = state.handle_sent(&mut outgoing(20_000), Ok(19_998));
        assert!(rest.output.bytes == [30, 31] && rest.output.bytes.capacity() >= 20_000);
        state.handle_released(pinned.remove(0), true);
        assert!(!state.should_use(&outgoing(20_000)));
        assert_eq!(state.take_saved_bytes(), 20_000);
    }
}
