//! Limits how much a node sends to the source of a UDP datagram, against amplification attacks.
//!
//! The source address of a datagram can be forged, and then the reply hits a third party. So a
//! reply that is not much longer than its request is always sent, and the excess of a longer one is
//! charged to the allowance of its source: a token bucket of [`UDP_BURST_BYTES`], refilled at the
//! rate of `--udp-limit`. Sources share a fixed number of buckets by their hash. So a flood from
//! many forged sources makes large replies rare for everyone, but uses no more memory.
//!
//! A bucket is one number, the time at which it will be full again, so charging it needs no lock.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use ringcache_protocol::limits::UDP_WIRE_BYTES;

use crate::limits::{UDP_ALLOWANCES, UDP_BURST_BYTES, UDP_REPLY_FACTOR};

const MICROS: u64 = 1_000_000;

/// The allowances of all sources, shared by the workers.
pub struct Allowances {
    bytes_per_second: u64,
    /// The time at which each bucket is full again, in microseconds of Unix time.
    full_at: Box<[AtomicU64]>,
    /// Seeded randomly per process, so that attackers cannot predict which sources share a bucket.
    hasher: RandomState,
}

/// Bytes that may always be sent in reply to a request of `request_bytes`. All datagrams of a reply
/// count together, and both sides include the headers on the wire.
pub fn free_bytes(request_bytes: usize) -> usize {
    (request_bytes + UDP_WIRE_BYTES) * UDP_REPLY_FACTOR
}

impl Allowances {
    /// Creates full buckets. A rate of 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        let buckets = if bytes_per_second == 0 { 0 } else { UDP_ALLOWANCES };
        Self {
            bytes_per_second,
            full_at: (0..buckets).map(|_| AtomicU64::new(0)).collect(),
            hasher: RandomState::new(),
        }
    }

    /// Charges `bytes` to the allowance of `source`. Returns false, and charges nothing, if it is
    /// not sufficient.
    pub fn take(&self, source: IpAddr, bytes: usize, now_millis: u64) -> bool {
        if self.bytes_per_second == 0 {
            return true;
        }
        let now = now_millis * 1000;
        let (cost, latest) = (self.micros(bytes as u64), now + self.micros(UDP_BURST_BYTES));
        let mut is_taken = false;
        let index = self.hasher.hash_one(network(source)) as usize % self.full_at.len();
        self.full_at[index]
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |full_at| {
                // If the clock was set back, a bucket counts as empty at worst.
                let full_at = full_at.clamp(now, latest);
                is_taken = full_at.saturating_add(cost) <= latest;
                Some(if is_taken { full_at + cost } else { full_at })
            })
            .expect("the closure always returns a value");
        is_taken
    }

    /// Time to refill `bytes`, in microseconds.
    fn micros(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(MICROS).div_ceil(self.bytes_per_second)
    }
}

/// The part of an address that identifies its owner: a whole IPv4 address, or the network half of
/// an IPv6 address.
fn network(source: IpAddr) -> u64 {
    match source {
        IpAddr::V4(v4) => u64::from(v4.to_bits()),
        IpAddr::V6(v6) => (v6.to_bits() >> 64) as u64,
    }
}

#[cfg(test)]
mod tests {
    use super::Allowances;
    use crate::limits::UDP_BURST_BYTES;
    use std::net::IpAddr;

    const NOW: u64 = 1_700_000_000_000;
    const RATE: u64 = 1 << 20;
    const FULL_AFTER_MILLIS: u64 = UDP_BURST_BYTES * 1000 / RATE + 1;

    fn source() -> IpAddr {
        "192.0.2.1".parse().unwrap()
    }

    /// Bytes that are admitted when `piece` bytes are requested repeatedly for `millis`.
    fn admitted_bytes(allowances: &Allowances, piece: usize, from: u64, millis: u64) -> usize {
        let times = (0..millis).flat_map(|at| [from + at; 100]);
        times.filter(|now| allowances.take(source(), piece, *now)).count() * piece
    }

    #[test]
    fn burst_and_rate_limit_the_bytes_sent() {
        let allowances = Allowances::new(RATE);
        let burst = UDP_BURST_BYTES as usize;
        let at_once = admitted_bytes(&allowances, 1400, NOW, 50);
        assert!((burst - 2800..burst + 50 * RATE as usize / 1000).contains(&at_once), "{at_once}");
        let later = admitted_bytes(&allowances, 1400, NOW + 50, 2000);
        let expected = 2 * RATE as usize;
        assert!((expected - 5000..expected + 5000).contains(&later), "{later}");
        assert!(!allowances.take(source(), burst, NOW + 2050), "it is empty");
        assert!(
            allowances.take(source(), burst, NOW + 2050 + FULL_AFTER_MILLIS),
            "it is full again"
        );
    }

    #[test]
    fn a_reply_larger_than_a_bucket_is_never_sent() {
        let allowances = Allowances::new(RATE);
        assert!(!allowances.take(source(), UDP_BURST_BYTES as usize + 1400, NOW));
        assert!(!allowances.take(source(), usize::MAX, NOW));
        assert!(
            allowances.take(source(), UDP_BURST_BYTES as usize, NOW),
            "a refusal takes nothing"
        );
    }

    #[test]
    fn each_source_has_a_separate_allowance() {
        let allowances = Allowances::new(RATE);
        let empty = |host: u16| {
            let source =
                IpAddr::from(std::net::Ipv6Addr::new(0x2001, 0xdb8, host, 0, 0, 0, 0, host));
            !allowances.take(source, UDP_BURST_BYTES as usize, NOW)
        };
        let shared = (0..100).filter(|host| empty(*host)).count();
        assert!(shared < 10, "{shared} of a hundred share a bucket");
        let neighbour = IpAddr::from(std::net::Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 9, 9));
        assert!(!allowances.take(neighbour, 1, NOW), "a network is one source");
    }

    #[test]
    fn without_a_rate_there_is_no_limit() {
        let allowances = Allowances::new(0);
        assert!((0..100).all(|_| allowances.take(source(), UDP_BURST_BYTES as usize, NOW)));
    }

    #[test]
    fn a_clock_set_back_blocks_no_source_for_long() {
        let allowances = Allowances::new(RATE);
        assert!(allowances.take(source(), UDP_BURST_BYTES as usize, NOW + 1_000_000));
        assert!(!allowances.take(source(), RATE as usize / 100, NOW));
        assert!(allowances.take(source(), 1, NOW + FULL_AFTER_MILLIS));
    }
}
