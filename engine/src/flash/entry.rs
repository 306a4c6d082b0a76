//! An entry of the flash index: 55 bits of a key's hash, and where its record is.
//!
//! ```text
//! rank   the first 32 bits of the key's position in bucket order
//!
//!  63     50 49         41    40    39           8 7        0
//! +---------+-------------+---------+-------------+----------+
//! | slot 14 | more hash 9 | fetched | address 32  | length 8 |
//! +---------+-------------+---------+-------------+----------+
//! ```
//!
//! The length is a small float, rounded up by at most an eighth. It is never zero.

use crate::hash::{KeyHash, Order, ShardId, Slot};
use crate::limits::SLOT_BITS;

const TAG_SHIFT: u32 = 41;
const TAG_BITS: u32 = 64 - TAG_SHIFT;
const REST_BITS: u32 = TAG_BITS - SLOT_BITS;
/// The only bit that readers change.
pub(super) const FETCHED: u64 = 1 << 40;

#[derive(Clone, Copy, Debug, Eq)]
pub(crate) struct Entry {
    pub(super) rank: u32,
    pub(super) word: u64,
}

/// The part of a hash that an entry has: its rank, then its tag. An index has one entry per key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryKey(pub(super) u64);

/// One record on flash. The salt distinguishes it from later ones at the same address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlashPlace {
    pub(crate) shard: ShardId,
    pub(crate) entry: Entry,
    pub(super) salt: u32,
}

impl FlashPlace {
    /// Tells this place from the other ones that its key has had.
    pub(crate) fn tag(self) -> u32 {
        self.entry.address() ^ self.salt.wrapping_mul(0x9e37_79b9)
    }
}

/// The rank of a position in bucket order.
pub(crate) fn rank_of(order: Order) -> u32 {
    (order.0 >> 32) as u32
}

/// The first position in bucket order with this rank.
pub(crate) fn first_order(rank: u32) -> Order {
    Order(u64::from(rank) << 32)
}

impl EntryKey {
    pub(crate) fn rank(self) -> u32 {
        (self.0 >> TAG_BITS).min(u32::MAX.into()) as u32
    }

    /// Whether the word of an entry with this key's rank belongs to this key.
    #[inline]
    pub(super) fn matches(self, word: u64) -> bool {
        word != 0 && (word ^ self.0 << TAG_SHIFT) >> TAG_SHIFT == 0
    }
}

impl Entry {
    pub(super) fn from_bytes(bytes: &[u8; 12]) -> Self {
        let [a, b, c, d, word @ ..] = *bytes;
        Self { rank: u32::from_le_bytes([a, b, c, d]), word: u64::from_le_bytes(word) }
    }

    pub(super) fn new(key: EntryKey, address: u32, bytes: u32) -> Self {
        let word = key.0 << TAG_SHIFT | u64::from(address) << 8 | u64::from(length_code(bytes));
        Self { rank: key.rank(), word }
    }

    pub(crate) fn key_of(hash: KeyHash) -> EntryKey {
        let tag = u64::from(hash.slot().0) << REST_BITS | hash.0 & ((1 << REST_BITS) - 1);
        EntryKey(u64::from(rank_of(hash.order())) << TAG_BITS | tag)
    }

    pub(crate) fn key(self) -> EntryKey {
        EntryKey(u64::from(self.rank) << TAG_BITS | self.word >> TAG_SHIFT)
    }

    pub(crate) fn rank(self) -> u32 {
        self.rank
    }

    pub(crate) fn slot(self) -> Slot {
        Slot((self.word >> (64 - SLOT_BITS)) as u16)
    }

    /// The key's hash, with zeros for the bits that the entry lacks. These include the shard.
    pub(crate) fn partial_hash(self) -> KeyHash {
        let rest = self.word >> TAG_SHIFT & ((1 << REST_BITS) - 1);
        let order = first_order(self.rank).0 | rest << SLOT_BITS | u64::from(self.slot().0);
        KeyHash(order.rotate_right(SLOT_BITS))
    }

    /// Whether its key may have this tag of the index in memory, which has one more bit.
    pub(crate) fn may_have_tag(self, tag: u32) -> bool {
        self.partial_hash().tag() == tag & !(1 << REST_BITS)
    }

    pub(super) fn address(self) -> u32 {
        (self.word >> 8) as u32
    }

    /// At least the bytes that the record occupies.
    pub(crate) fn bytes(self) -> u32 {
        let code = self.word as u8 - 1;
        (8 + u32::from(code & 7)) << (code >> 3)
    }

    /// Whether a client has fetched the record from flash.
    pub(crate) fn is_fetched(self) -> bool {
        self.word & FETCHED != 0
    }

    /// Whether the length of an entry from a file is valid.
    pub(super) fn has_length_up_to(self, bytes: u32) -> bool {
        (1..=length_code(bytes)).contains(&(self.word as u8))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.rank == other.rank && (self.word ^ other.word) & !FETCHED == 0
    }
}

fn length_code(bytes: u32) -> u8 {
    let exponent = bytes.max(8).ilog2() - 3;
    // A mantissa of 16 carries into the exponent.
    (exponent * 8 + bytes.max(8).div_ceil(1 << exponent) - 8 + 1) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_keeps_its_fields_and_rounds_the_length_up_by_an_eighth_at_most() {
        let lengths = (32..5000).chain((13..31).flat_map(|n| [(1 << n) - 1, 1 << n, (1 << n) + 1]));
        for bytes in lengths {
            let hash = KeyHash::of(&u32::to_le_bytes(bytes));
            let entry = Entry::new(Entry::key_of(hash), !bytes, bytes);
            assert!((bytes..=bytes + bytes / 8).contains(&entry.bytes()), "{bytes}");
            assert_eq!((entry.address(), entry.slot()), (!bytes, hash.slot()));
            assert_eq!(Entry::key_of(entry.partial_hash()), Entry::key_of(hash));
            assert!(entry.key().matches(entry.word | FETCHED));
        }
    }
}
