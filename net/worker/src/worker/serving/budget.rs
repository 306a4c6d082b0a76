//! The rules for the memory that all connections of a node hold together. Decision 0030 has the
//! reasons.
//!
//! Clients that make progress share the *limit*, and take turns at it. What stalled clients hold
//! counts against a separate *reserve*, so that they keep nobody waiting. Quick uploads pass slow
//! ones in the *express lane*, whose memory a slow client loses again.

use std::ops::Add;

use ringcache_engine::limits::OUTPUT_BYTES_HIGH;
use ringcache_protocol::limits::FORWARDED_BYTES_MAX;
use ringcache_uring::driver::Outgoing;

use crate::limits::{OUTPUT_BYTES_MIN, STALLED_RESERVE_BYTES, buffer_bytes_max};

/// Enough for the short replies to a pipeline of writes.
const AHEAD_BYTES_MIN: usize = 1024;
/// See [`ClientBudget::step`].
const STEP_BYTES_MAX: usize = 256 << 10;

/// Memory that a connection holds, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeldMemory {
    /// Unfinished requests and unsent replies.
    pub buffers: usize,
    /// Large values that are being sent, which the engine counts and limits.
    pub pinned: usize,
}

impl HeldMemory {
    /// The memory of unsent replies.
    pub fn of(outgoing: &Outgoing) -> Self {
        Self { buffers: outgoing.output.bytes.capacity(), pinned: outgoing.output.pinned_bytes() }
    }
}

impl Add for HeldMemory {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { buffers: self.buffers + other.buffers, pinned: self.pinned + other.pinned }
    }
}

/// Whether a client could stall while it holds a large value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// It has not received its earlier replies.
    Behind,
    Unknown,
    /// Its socket has the whole request or the end of the input, or room for the whole reply.
    Certain,
}

/// The limits of a node and its use of them, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientBudget {
    limit: usize,
    reserve: usize,
    /// Values that can be admitted although each exceeds the limit.
    oversize: usize,
    pub buffers: usize,
    /// The part of `buffers` that has passed [`ClientBudget::admits`].
    pub admitted: usize,
    /// The part of `buffers` that has passed [`ClientBudget::admits_express`].
    pub express: usize,
    pub stalled_buffers: usize,
    pub stalled_values: usize,
    pub slow_values: usize,
    pub slow_uploads: usize,
}

impl ClientBudget {
    /// The unused budget of a node with this `-m`, whose host has `spare_bytes` left.
    pub fn new(memory_bytes: u64, spare_bytes: usize, oversize: usize) -> Self {
        let limit = buffer_bytes_max(memory_bytes);
        let reserve = spare_bytes.min(STALLED_RESERVE_BYTES.max(limit));
        Self { limit, reserve, oversize, ..Self::default() }
    }

    /// The buffers that each of `workers` may keep from the others.
    pub fn step(&self, workers: usize) -> usize {
        (self.limit / (8 * workers)).min(STEP_BYTES_MAX)
    }

    /// Whether connections may buffer more than their sockets take.
    #[inline]
    pub fn is_plentiful(&self) -> bool {
        self.buffers <= self.limit / 2
    }

    #[inline]
    pub fn is_short(&self) -> bool {
        self.buffers > self.limit
    }

    /// Whether slow or stalled clients hold large values. Only then is the express lane open: among
    /// quick clients, it would take memory and save no time.
    pub fn has_slow_clients(&self) -> bool {
        self.stalled_values + self.slow_values + self.slow_uploads > 0
    }

    /// Whether most of the reserve is free.
    pub fn has_leeway(&self) -> bool {
        self.buffers <= self.limit + self.reserve / 3
    }

    /// If the reserve is used up: the size to which closing clients must bring the buffers.
    pub fn shed_to(&self) -> Option<usize> {
        (self.buffers > self.ceiling()).then(|| self.ceiling() - self.reserve / 16)
    }

    fn ceiling(&self) -> usize {
        self.limit + self.reserve + self.oversize
    }

    /// The replies that may be built for a socket with `free_bytes`.
    #[inline]
    pub fn output_bytes(&self, free_bytes: usize) -> usize {
        self.share(free_bytes).clamp(OUTPUT_BYTES_MIN, OUTPUT_BYTES_HIGH)
    }

    /// The replies that may be under way for such a socket.
    #[inline]
    pub fn ahead_bytes(&self, free_bytes: usize) -> usize {
        if self.is_plentiful() {
            FORWARDED_BYTES_MAX
        } else {
            self.share(free_bytes).max(AHEAD_BYTES_MIN)
        }
    }

    /// Each client gets a quarter of what the others have left, so there is always room for one
    /// more.
    #[inline]
    fn share(&self, free_bytes: usize) -> usize {
        let left = (self.limit + self.stalled_buffers).saturating_sub(self.buffers);
        free_bytes.min(left / 4)
    }

    /// Whether a long request, or a large value that the engine has refused, gets a buffer.
    pub fn admits(&self, bytes: usize, readiness: Readiness) -> bool {
        let room = self.limit + self.stalled_values.min(self.reserve / 3);
        self.fits(self.admitted, room, bytes, readiness)
    }

    /// Like [`ClientBudget::admits`], for the express lane. A trial gets no client closed.
    pub fn admits_express(&self, bytes: usize, readiness: Readiness) -> bool {
        let is_harmless = self.buffers + self.express + bytes <= self.ceiling();
        self.fits(self.express, self.limit, bytes, readiness)
            && (is_harmless || readiness == Readiness::Certain)
    }

    /// A value that may stall leaves room for smaller ones, and for those that cannot stall.
    fn fits(&self, used: usize, room: usize, bytes: usize, readiness: Readiness) -> bool {
        let quarter = self.limit / 4;
        match readiness {
            Readiness::Behind => false,
            Readiness::Unknown => used <= quarter || used + bytes + bytes.min(quarter) <= room,
            Readiness::Certain => used <= room,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: usize = 1_000_000;

    fn budget(spare_bytes: usize) -> ClientBudget {
        ClientBudget::new(64 << 20, spare_bytes, 1 << 20)
    }

    #[test]
    fn stalled_values_leave_room_for_smaller_ones_and_get_nobody_closed() {
        for spare_bytes in [2 << 20, 20 << 20, usize::MAX] {
            let mut budget = budget(spare_bytes);
            while budget.admits(MB, Readiness::Unknown) {
                budget.admitted += MB;
                (budget.buffers, budget.stalled_values) = (budget.admitted, budget.admitted);
                assert_eq!(budget.shed_to(), None);
            }
            assert!(budget.admits(MB / 2, Readiness::Unknown));
            assert!(budget.admits(MB, Readiness::Certain));
            assert!(!budget.admits(1, Readiness::Behind));
        }
    }

    #[test]
    fn the_express_lane_is_bounded_and_independent_of_slow_uploads() {
        let mut budget = ClientBudget { admitted: 30 * MB, buffers: 30 * MB, ..budget(usize::MAX) };
        assert!(!budget.admits(1, Readiness::Certain));
        while budget.admits_express(MB, Readiness::Unknown) {
            budget.express += MB;
        }
        assert_eq!(budget.express, 3 * MB);
        assert!(budget.admits_express(MB / 2, Readiness::Unknown));
        assert!(budget.admits_express(MB, Readiness::Certain));
    }

    #[test]
    fn only_active_clients_shorten_the_replies_of_others() {
        let active = ClientBudget { buffers: 30 * MB, ..budget(usize::MAX) };
        assert_eq!(active.output_bytes(MB), OUTPUT_BYTES_MIN);
        let stalled = ClientBudget { stalled_buffers: 30 * MB, ..active };
        assert_eq!(stalled.output_bytes(MB), OUTPUT_BYTES_HIGH);
        assert_eq!(stalled.output_bytes(50_000), 50_000);
    }

    #[test]
    fn the_reserve_is_bounded_on_any_host_and_fits_a_small_one() {
        let sheds = |buffers, spare| ClientBudget { buffers, ..budget(spare) }.shed_to().is_some();
        assert!(sheds(8 * MB, 2 * MB) && !sheds(50 * MB, usize::MAX) && sheds(60 * MB, usize::MAX));
    }
}
