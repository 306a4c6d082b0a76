//! Key hashes, and how their bits select a key's slot, shard and index bucket.
//!
//! ```text
//!  63          50 49                            18 17         10 9            0
//! +--------------+--------------------------------+-------------+--------------+
//! | slot (14)    | bucket order                   | shard       | rest of tag  |
//! +--------------+--------------------------------+-------------+--------------+
//! tag = slot, rest of tag
//! ```
//!
//! Slot, shard and bucket are independent: a node that owns a tenth of the slots still uses all of
//! its buckets, and the keys of each shard are spread over all buckets. The tag contains the slot,
//! so that a cursor can select the keys of a slot without reading their records
//! (docs/decisions/0001-index.md).

use std::fmt;
use std::sync::OnceLock;

use polymur_hash::PolymurHash;

use crate::limits::SLOT_BITS;

/// Low bits of the hash that are part of the tag.
const TAG_REST_BITS: u32 = 10;
/// Position of the 16 bits that determine the shard. The lowest of them have little influence.
const SHARD_SHIFT: u32 = 2;

/// A position in bucket order: the hash, rotated so that its slot bits come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Order(pub(crate) u64);

/// The secret seed of a node's hashes. An attacker who knows it can choose keys that overload one
/// part of the index.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct HashSeed(pub u128);

/// Hashes keys with a given seed.
#[derive(Clone)]
pub struct KeyHasher {
    seed: HashSeed,
    function: PolymurHash,
}

/// The hasher of this process. A process is one node, so hashes with different seeds cannot be
/// mixed up accidentally.
static OWN: OnceLock<KeyHasher> = OnceLock::new();
/// Its copy from the first key on, unless there is a slot function. So one check finds out both.
static PLAIN: OnceLock<KeyHasher> = OnceLock::new();
static SLOT_FUNCTION: OnceLock<Option<SlotFunction>> = OnceLock::new();

type SlotFunction = Box<dyn Fn(&[u8]) -> Slot + Send + Sync>;

/// The hash of a key. It uses the seed of this process, unless it came from another node.
///
/// ```
/// use ringcache_engine::KeyHash;
///
/// let hash = KeyHash::of(b"greeting");
/// println!("slot {}, shard {} of 4", hash.slot().0, hash.shard(4).0);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64);

/// A range of key hashes in bucket order, which is the same for indexes of any size. Reading one
/// range after another scans the index once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashRange {
    /// The first position of the range.
    pub first: u64,
    /// The last position of the range.
    pub last: u64,
}

/// The part of a key's hash that the index stores: a tag and a range of positions. Among hashes
/// with the same seed it matches the hash of the key, and very rarely that of another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyTrace {
    /// 24 bits of the key's hash.
    pub tag: u32,
    /// The first position at which the key can be.
    pub first: u64,
    /// The last position at which the key can be.
    pub last: u64,
}

/// A routing unit of the key space: the top 14 bits of the hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u16);

/// Consecutive slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotSpan {
    /// The first slot.
    pub first: Slot,
    /// The last slot.
    pub last: Slot,
}

/// The number of a shard: the part of a node's data that one worker writes, counted from zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u16);

impl HashSeed {
    /// Returns the seed of this process.
    pub fn own() -> Self {
        KeyHasher::own().seed
    }

    /// Sets the seed of this process. Without this call the seed is zero, which is not secret.
    ///
    /// # Panics
    ///
    /// If a key was hashed before, because its record would become unreachable.
    pub fn set_own(self) {
        let is_first = OWN.set(KeyHasher::new(self)).is_ok();
        assert!(is_first, "the seed must be set before the first key is hashed");
    }
}

impl fmt::Debug for HashSeed {
    /// Hides the seed, which must not appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HashSeed(..)")
    }
}

impl KeyHasher {
    /// Creates a hasher with this seed. Cost: about a microsecond.
    pub fn new(seed: HashSeed) -> Self {
        Self { seed, function: PolymurHash::new(seed.0) }
    }

    /// Returns the hasher of this process. Cost: one load and one branch.
    #[inline]
    pub fn own() -> &'static Self {
        OWN.get_or_init(|| Self::new(HashSeed::default()))
    }

    /// Returns the seed.
    pub fn seed(&self) -> HashSeed {
        self.seed
    }

    /// Hashes `key`.
    pub fn hash(&self, key: &[u8]) -> KeyHash {
        let seeded = self.seeded(key);
        let Some(slot_of) = SLOT_FUNCTION.get_or_init(|| None) else { return seeded };
        KeyHash(u64::from(slot_of(key).0) << (64 - SLOT_BITS) | seeded.0 & u64::MAX >> SLOT_BITS)
    }

    /// The slot that `key` has without a [slot function](KeyHasher::set_slot_function).
    pub fn seeded_slot(&self, key: &[u8]) -> Slot {
        self.seeded(key).slot()
    }

    fn seeded(&self, key: &[u8]) -> KeyHash {
        KeyHash(self.function.hash(key))
    }

    /// Lets `slot_of` choose the slot of each key, in all hashers of this process. The shard and
    /// the bucket still depend on the seed. Saved files do not name the function, so open only
    /// those that were written with the same one.
    ///
    /// # Panics
    ///
    /// If a key was hashed before, because its record would become unreachable.
    pub fn set_slot_function(slot_of: impl Fn(&[u8]) -> Slot + Send + Sync + 'static) {
        let is_first = SLOT_FUNCTION.set(Some(Box::new(slot_of))).is_ok();
        assert!(is_first, "the slot function must be set before the first key is hashed");
    }
}

impl PartialEq for KeyHasher {
    fn eq(&self, other: &Self) -> bool {
        self.seed == other.seed
    }
}

impl Eq for KeyHasher {}

impl fmt::Debug for KeyHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyHasher").field(&self.seed).finish()
    }
}

impl KeyHash {
    /// Hashes `key`. Cost: about 7 ns for 20 bytes.
    #[inline(never)]
    pub fn of(key: &[u8]) -> Self {
        PLAIN.get().map_or_else(|| Self::of_any(key), |plain| plain.seeded(key))
    }

    #[cold]
    #[inline(never)]
    fn of_any(key: &[u8]) -> Self {
        if SLOT_FUNCTION.get_or_init(|| None).is_none() {
            PLAIN.get_or_init(|| KeyHasher::own().clone());
        }
        KeyHasher::own().hash(key)
    }

    /// The slot that owns the key.
    #[inline]
    pub fn slot(self) -> Slot {
        Slot((self.0 >> (64 - SLOT_BITS)) as u16)
    }

    /// The shard that holds the key on a node with `shards` shards.
    #[inline]
    pub fn shard(self, shards: u16) -> ShardId {
        let part = self.0 >> SHARD_SHIFT & 0xffff;
        ShardId(((part * u64::from(shards)) >> 16) as u16)
    }

    /// The 24 bits of the hash that the index stores: the slot, and ten more bits to distinguish
    /// keys in a bucket.
    #[inline]
    pub(crate) fn tag(self) -> u32 {
        (u32::from(self.slot().0) << TAG_REST_BITS) | (self.0 & ((1 << TAG_REST_BITS) - 1)) as u32
    }

    /// The key's position in bucket order.
    #[inline]
    pub(crate) fn order(self) -> Order {
        Order(self.0.rotate_left(SLOT_BITS))
    }
}

impl SlotSpan {
    /// All slots.
    pub const ALL: SlotSpan =
        SlotSpan { first: Slot(0), last: Slot(((1_u32 << SLOT_BITS) - 1) as u16) };

    /// Whether `slot` is one of these slots.
    #[inline]
    pub fn has(self, slot: Slot) -> bool {
        (self.first..=self.last).contains(&slot)
    }

    /// Whether all slots of `other` are among these.
    pub fn covers(self, other: SlotSpan) -> bool {
        self.has(other.first) && self.has(other.last)
    }
}

impl HashRange {
    /// All keys.
    pub const WHOLE: HashRange = HashRange { first: 0, last: u64::MAX };

    /// Divides all keys into `count` ranges of equal size, at least one.
    pub fn parts(count: u32) -> impl Iterator<Item = HashRange> {
        let count = count.max(1);
        (0..count).map(move |number| Self::part(number, count))
    }

    /// One of the ranges of [`HashRange::parts`]. Panics unless `number` is below `count`.
    pub fn part(number: u32, count: u32) -> HashRange {
        let first = |number| Order::first_of(number, count.into()).map(|order| order.0);
        HashRange {
            first: first(number.into()).expect("`number` is below `count`"),
            last: first(u64::from(number) + 1).map_or(u64::MAX, |next| next - 1),
        }
    }

    /// Divides the range into two halves; `None` if it contains a single hash.
    pub fn halves(self) -> Option<[HashRange; 2]> {
        let middle = self.first + (self.last - self.first) / 2;
        (self.first < self.last).then_some([
            HashRange { last: middle, ..self },
            HashRange { first: middle + 1, ..self },
        ])
    }

    /// Whether the range contains the key with this hash.
    pub fn has(self, hash: KeyHash) -> bool {
        (self.first..=self.last).contains(&hash.order().0)
    }
}

impl KeyTrace {
    /// The trace of a key whose full hash is known.
    pub fn of(hash: KeyHash) -> Self {
        let Order(place) = hash.order();
        Self { tag: hash.tag(), first: place, last: place }
    }

    /// Whether the trace matches this hash.
    pub fn fits(self, hash: KeyHash) -> bool {
        hash.tag() == self.tag && (self.first..=self.last).contains(&hash.order().0)
    }
}

impl Order {
    /// The bucket at this position in an index with `buckets` buckets.
    #[inline]
    pub(crate) fn bucket(self, buckets: u64) -> u64 {
        ((u128::from(self.0) * u128::from(buckets)) >> 64) as u64
    }

    /// The first position of a bucket; `None` beyond the last bucket.
    pub(crate) fn first_of(bucket: u64, buckets: u64) -> Option<Self> {
        let scaled = u128::from(bucket) << 64;
        (bucket < buckets).then(|| Self(scaled.div_ceil(u128::from(buckets)) as u64))
    }
}

/// Extracts the slot from a tag.
#[inline]
pub(crate) fn slot_of_tag(tag: u32) -> Slot {
    Slot((tag >> TAG_REST_BITS) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_of_returns_the_start_of_a_bucket() {
        for buckets in [64u64, 65, 80, 1000, 12_345_677] {
            for bucket in [1, 2, 63, buckets / 2, buckets - 1] {
                let first = Order::first_of(bucket, buckets).expect("inside");
                assert_eq!(first.bucket(buckets), bucket);
                assert_eq!(Order(first.0 - 1).bucket(buckets), bucket - 1);
            }
            assert!(Order::first_of(buckets, buckets).is_none());
        }
    }

    #[test]
    fn parts_and_halves_cover_every_hash_once() {
        for count in [1, 2, 3, 7, 1000] {
            let parts: Vec<HashRange> = HashRange::parts(count).collect();
            assert_eq!((parts[0].first, parts[parts.len() - 1].last), (0, u64::MAX));
            assert!(parts.windows(2).all(|pair| pair[0].last + 1 == pair[1].first));
        }
        let mut range = HashRange::WHOLE;
        for depth in 0..64 {
            let [low, high] = range.halves().unwrap_or_else(|| panic!("at depth {depth}"));
            assert_eq!((low.first, low.last + 1, high.last), (range.first, high.first, range.last));
            range = if depth % 2 == 0 { low } else { high };
        }
        assert_eq!(range.halves(), None);
    }

    #[test]
    fn shards_and_slots_get_equal_parts() {
        let mut shards = [0u32; 3];
        let mut halves = [0u32; 2];
        for key in 0..30_000u32 {
            let hash = KeyHash::of(&key.to_le_bytes());
            shards[usize::from(hash.shard(3).0)] += 1;
            halves[usize::from(hash.slot().0 >> 13)] += 1;
            assert_eq!(slot_of_tag(hash.tag()), hash.slot());
        }
        assert!(shards.iter().all(|count| (9_500..10_500).contains(count)), "{shards:?}");
        assert!(halves.iter().all(|count| (14_500..15_500).contains(count)), "{halves:?}");
    }
}
