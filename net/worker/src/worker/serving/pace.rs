//! Decides how many bytes a connection may receive at once.

use ringcache_uring::limits::UPLOAD_HEAD_BYTES;

use crate::limits::{
    FAST_RECEIVE_BYTES, FAST_TURN_BYTES, FAST_VALUE_RECEIVE_BYTES, RECEIVED_BYTE_WORK,
    SCARCE_RECEIVE_BYTES, SHORT_RECEIVES_MAX,
};

/// How a client has been sending lately.
#[derive(Default)]
pub struct ReceivePace {
    /// The last command had a large value, so the next one probably has one too.
    had_upload: bool,
    /// The client has sent more than [`FAST_TURN_BYTES`] in one turn, and more is waiting. Each
    /// receive is then limited to [`FAST_RECEIVE_BYTES`], so that other clients are not delayed.
    sends_fast: bool,
    /// Its last receive had hardly anything but long values.
    sends_values: bool,
    /// The byte limit of the active receive request, if it is single-shot. `None`: the request is
    /// multishot and runs until it is canceled.
    limit: Option<u32>,
    /// While `sends_fast`: consecutive receives that returned less than half of their limit.
    short_receives: u8,
    /// How often [`SCARCE_RECEIVE_BYTES`] has doubled.
    doublings: u8,
    /// The turn of the last receive, and the bytes received in it.
    received_in: (u32, usize),
}

impl ReceivePace {
    /// Records that a large value is received directly into its record. `is_long`: that is
    /// worth a receive of its own.
    pub fn start_upload(&mut self, is_long: bool) {
        (self.had_upload, self.limit) = (self.had_upload || is_long, None);
    }

    /// Chooses the byte limit of a receive into the shared buffers; `None` for a multishot one.
    pub fn next_limit(&mut self, lacks_buffers: bool) -> Option<u32> {
        self.limit = if std::mem::take(&mut self.had_upload) {
            Some(UPLOAD_HEAD_BYTES)
        } else {
            let most =
                if self.sends_values { FAST_VALUE_RECEIVE_BYTES } else { FAST_RECEIVE_BYTES };
            let earned = lacks_buffers.then(|| most.min(SCARCE_RECEIVE_BYTES << self.doublings));
            earned.or(self.sends_fast.then_some(most))
        };
        self.limit
    }

    /// Chooses a limit for the next receive that takes at most `bytes`.
    pub fn limit_to(&mut self, bytes: usize) -> u32 {
        *self.limit.insert(bytes.min(FAST_RECEIVE_BYTES as usize) as u32)
    }

    /// Call it after each receive. Only a client whose input piles up keeps short receives.
    #[inline]
    pub fn note_executed(&mut self, bytes: usize, piles_up: bool) {
        const DOUBLINGS_MAX: u8 = (FAST_VALUE_RECEIVE_BYTES / SCARCE_RECEIVE_BYTES).ilog2() as u8;
        if let Some(limit) = self.limit {
            let doublings = self.doublings + u8::from(bytes == limit as usize);
            self.doublings = if piles_up { 0 } else { doublings.min(DOUBLINGS_MAX) };
        }
    }

    /// Whether the multishot receive must be replaced by one with a byte limit, because the client
    /// sends fast or because memory for buffers is short.
    #[inline]
    pub fn needs_limit(&self, lacks_buffers: bool) -> bool {
        (self.sends_fast || lacks_buffers) && self.limit.is_none()
    }

    /// Counts received bytes, of which `value_bytes` belong to long values, and updates
    /// `sends_fast`. Clearing it takes `SHORT_RECEIVES_MAX` consecutive short receives, because a
    /// single one may only have reached the end of a buffer.
    #[inline]
    pub fn note_received(&mut self, turn: u32, bytes: usize, value_bytes: usize) {
        self.sends_values = value_bytes >= bytes - bytes / 8;
        if let Some(most) = self.limit {
            let is_short = bytes < most as usize / 2;
            self.short_receives = if is_short { self.short_receives.saturating_add(1) } else { 0 };
            self.sends_fast &= self.short_receives < SHORT_RECEIVES_MAX;
            return;
        }
        let value_bytes = value_bytes.min(bytes);
        let bytes = bytes - value_bytes + value_bytes / RECEIVED_BYTE_WORK;
        let before = if self.received_in.0 == turn { self.received_in.1 } else { 0 };
        self.received_in = (turn, before + bytes);
        if before + bytes > FAST_TURN_BYTES {
            (self.sends_fast, self.short_receives) = (true, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_long_value_does_not_begin_the_fast_mode() {
        let mut pace = ReceivePace::default();
        pace.note_received(1, 100_000, 100_000);
        assert!(!pace.needs_limit(false));
        pace.note_received(1, 200_000, 200_000);
        assert!(pace.needs_limit(false));
    }

    #[test]
    fn a_fast_sender_gets_long_receives_only_for_values() {
        let mut pace = ReceivePace::default();
        pace.note_received(1, 300_000, 299_000);
        assert_eq!(pace.next_limit(true), Some(SCARCE_RECEIVE_BYTES));
        assert_eq!(pace.next_limit(false), Some(FAST_VALUE_RECEIVE_BYTES));
        pace.note_received(2, 60_000, 30_000);
        assert_eq!(pace.next_limit(false), Some(FAST_RECEIVE_BYTES));
    }

    #[test]
    fn short_memory_slows_only_a_client_whose_input_piles_up() {
        let mut pace = ReceivePace::default();
        for _ in 0..10 {
            let limit = pace.next_limit(true).unwrap();
            pace.note_executed(limit as usize, false);
        }
        assert_eq!(pace.next_limit(true), Some(FAST_RECEIVE_BYTES));
        pace.note_executed(1, true);
        assert_eq!(pace.next_limit(true), Some(SCARCE_RECEIVE_BYTES));
    }

    #[test]
    fn several_short_receives_end_the_fast_mode() {
        let mut pace = ReceivePace::default();
        pace.note_received(1, FAST_TURN_BYTES, 0);
        pace.note_received(2, FAST_TURN_BYTES, 0);
        assert!(!pace.needs_limit(false), "these were different turns");
        assert!(pace.needs_limit(true), "memory is short");
        pace.note_received(2, 1, 0);
        assert!(pace.needs_limit(false));
        assert_eq!(pace.next_limit(false), Some(FAST_RECEIVE_BYTES));
        for turn in 1..=u32::from(SHORT_RECEIVES_MAX) {
            assert!(pace.sends_fast && !pace.needs_limit(false));
            pace.note_received(2 + turn, 1, 0);
        }
        assert!(!pace.sends_fast);
        (0..300).for_each(|turn| pace.note_received(turn, 1, 0));
    }
}
