//! Counts the forwarded reads of a worker in a small table, to find the keys that deserve a copy.

use ringcache_cluster::Time;
use ringcache_engine::KeyHash;

use crate::limits::{COPY_HOT_READS, COPY_HOT_TIME, COPY_LARGE_BYTES};

/// Memory of the copies for each place in the table, and the bounds of its length.
const COPY_BYTES_PER_PLACE: usize = 4096;
const PLACES: [usize; 2] = [1 << 12, 1 << 18];

/// Each place counts one key. A read of another key lowers that count, and takes the place at zero.
pub(super) struct Heat {
    places: Box<[Place]>,
    /// The length of all large replies so far, in KiB. It wraps around.
    volume: u32,
    /// The memory of the copies, in KiB.
    room: u32,
}

#[derive(Clone, Copy, Default)]
struct Place {
    tag: u32,
    /// The reads since `counted_from`, a time in milliseconds that wraps around.
    reads: u16,
    counted_from: u32,
    /// [`Heat::volume`] at the last read.
    volume: u32,
}

/// What a copy would save.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyReason {
    Bytes,
    Requests,
}

impl Heat {
    pub fn new(copy_bytes: usize) -> Self {
        let places = (copy_bytes / COPY_BYTES_PER_PLACE).next_power_of_two();
        let places = vec![Place::default(); places.clamp(PLACES[0], PLACES[1])].into();
        Self { places, volume: 0, room: u32::try_from(copy_bytes >> 10).unwrap_or(u32::MAX) }
    }

    fn place(&mut self, hash: KeyHash) -> &mut Place {
        let mask = self.places.len() - 1;
        &mut self.places[(hash.0 >> 32) as usize & mask]
    }

    /// Counts a read, and returns the reason for a copy of its key. `bytes` is the expected length
    /// of the value.
    #[inline]
    pub fn count(&mut self, hash: KeyHash, bytes: usize, now: Time) -> Option<CopyReason> {
        self.volume = self.volume.wrapping_add((bytes >> 10) as u32);
        let (tag, volume, room) = (hash.0 as u32, self.volume, self.room);
        let (millis, place) = (now.as_millis() as u32, self.place(hash));
        if millis.wrapping_sub(place.counted_from) > COPY_HOT_TIME.as_millis() as u32 {
            (place.reads, place.counted_from) = (0, millis);
        }
        if place.tag != tag {
            place.reads = place.reads.saturating_sub(1);
            if place.reads == 0 {
                *place = Place { tag, reads: 1, counted_from: millis, volume };
            }
            return None;
        }
        // Otherwise the copy would be evicted before its next read.
        let would_stay = volume.wrapping_sub(std::mem::replace(&mut place.volume, volume)) <= room;
        place.reads = place.reads.saturating_add(1);
        let is_large = bytes >= COPY_LARGE_BYTES && would_stay;
        (place.reads >= COPY_HOT_READS)
            .then_some(CopyReason::Requests)
            .or(is_large.then_some(CopyReason::Bytes))
    }

    /// Counts the reads of a key from zero.
    pub fn reset(&mut self, hash: KeyHash) {
        self.place(hash).reads = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The first of 100 reads that asks for a copy. `others` keys are read before each.
    fn first_copy(bytes: usize, pause_millis: u64, others: u64) -> Option<u64> {
        let (mut heat, mut other) = (Heat::new(2 << 20), 1_u64);
        (1..=100).find(|read| {
            let now = Duration::from_millis(read * pause_millis);
            for _ in 0..others {
                other += 1;
                let hash = KeyHash(other.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                assert!(heat.count(hash, bytes, now).is_none(), "one read is no reason for a copy");
            }
            heat.count(KeyHash(1), bytes, now).is_some()
        })
    }

    #[test]
    fn a_key_gets_a_copy_for_its_rate_or_for_a_large_value_that_would_stay() {
        assert_eq!([first_copy(100, 9, 0), first_copy(100, 11, 0)], [Some(25), None]);
        assert!(first_copy(100, 1, 1000).is_some(), "cold keys do not displace it");
        assert_eq!(first_copy(100_000, 5000, 19), Some(2));
        assert_eq!(first_copy(100_000, 5000, 21), None);
    }
}
