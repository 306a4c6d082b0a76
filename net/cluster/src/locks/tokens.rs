//! Fencing tokens: a generation from the topology, and a count within it.
//!
//! ```text
//! token   generation (30 bits) | count (23)
//! ```
//!
//! Every change of a slot's primary raises the generation, and the voters store it, so tokens grow
//! without a clock. A new generation is also at least the clock's, for the case that the stored one
//! is lost. Tokens stay below 2^53, which clients that keep numbers as doubles can tell apart.

use crate::topology::Topology;

const COUNT_BITS: u32 = 23;
const COUNT_MAX: u64 = (1 << COUNT_BITS) - 1;
/// From this count, a node asks for the next generation.
const COUNT_SCARCE: u64 = COUNT_MAX / 4 * 3;
const TOKEN_END: u64 = 1 << f64::MANTISSA_DIGITS;
/// The highest `lock-floor`. It leaves 67 million generations, and a clock reaches it in 2057.
pub const FLOOR_MAX: u64 = TOKEN_END - TOKEN_END / 16;
/// Unix time of 2026-01-01T00:00:00Z.
const FIRST_SECOND: u64 = 1_767_225_600;

/// The floor for a cluster that switches locks on at this Unix time: one generation per second.
/// Its tokens are then above those of an earlier cluster whose voter files are lost.
pub fn floor_at(unix_seconds: u64) -> u64 {
    unix_seconds.saturating_sub(FIRST_SECOND).clamp(1, FLOOR_MAX >> COUNT_BITS) << COUNT_BITS
}

/// The generation of the tokens that nodes with this topology grant.
pub(crate) fn generation(topology: &Topology) -> u64 {
    let above_floor = generation_above(topology.settings.fields.lock_floor());
    topology.fields.lock_generation().max(above_floor).min(TOKEN_END >> COUNT_BITS)
}

/// The first generation whose tokens are all above this one.
pub(crate) fn generation_above(token: u64) -> u64 {
    (token >> COUNT_BITS) + 1
}

/// The source of tokens for one shard. A key belongs to one shard, so shards need not agree.
#[derive(Debug, Default)]
pub struct TokenCounter {
    generation: u64,
    count: u64,
}

impl TokenCounter {
    /// The token of the next grant. Returns `None` if the generation has none left, or is older
    /// than that of an earlier call.
    pub fn peek(&mut self, generation: u64) -> Option<u64> {
        if generation > self.generation {
            *self = Self { generation, count: 0 };
        }
        let token = generation << COUNT_BITS | (self.count + 1);
        (generation == self.generation && self.count < COUNT_MAX && token < TOKEN_END)
            .then_some(token)
    }

    /// Records that the token of [`TokenCounter::peek`] was granted.
    pub fn advance(&mut self) {
        self.count += 1;
    }

    /// The present generation, if few of its tokens are left. Pass it to
    /// [`ClusterNode::report_scarce_tokens`](crate::ClusterNode::report_scarce_tokens).
    pub fn scarce_generation(&self) -> Option<u64> {
        (self.count >= COUNT_SCARCE).then_some(self.generation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_grow_and_end_with_their_generation() {
        let mut counter = TokenCounter { generation: 7, count: COUNT_MAX - 1 };
        let last = counter.peek(7).expect("one is left");
        assert_eq!(counter.scarce_generation(), Some(7));
        counter.advance();
        assert_eq!(counter.peek(7), None);
        assert!(counter.peek(8) > Some(last));
        assert_eq!((counter.peek(7), counter.scarce_generation()), (None, None));
    }

    #[test]
    fn a_double_holds_every_token_whatever_the_clock_says() {
        for unix_seconds in [0, FIRST_SECOND + 1000, 4_102_444_800, u64::MAX] {
            let floor = floor_at(unix_seconds);
            let token = TokenCounter::default().peek((floor >> COUNT_BITS) + 1_000_000);
            assert!(token.is_some_and(|token| token > floor && token as f64 as u64 == token));
        }
        assert_eq!(TokenCounter::default().peek(TOKEN_END >> COUNT_BITS), None);
    }
}
