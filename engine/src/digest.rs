//! Digests that detect differences between two copies of the data: one number per slot, which
//! depends only on the slot's records.
//!
//! Each live record is hashed to 64 bits from its key's hash, version, checksum and expiry. A
//! slot's digest is the sum of these hashes and the number of records. It does not depend on the
//! order of records or on shards, and digests of different shards can be added. For slots that
//! differ, [`Shard::slot_list`] lists the records; [`Shard::digest_keys`] checks individual keys
//! again. Checksums are recomputed from the bytes, so corrupted memory shows up as a difference.
//! Locks are left out, because each copy of one ends at another time.

use xxhash_rust::xxh3::xxh3_64;

use crate::hash::{HashSeed, KeyHash, KeyHasher, Slot};
use crate::limits::{DIGEST_BYTES, DIGEST_RECORDS, SHARDS_MAX, SLOTS};
use crate::reader::{RecordState, state};
use crate::record::{RecordKind, RecordView};
use crate::shard::Shard;
use crate::slot_cursor::{SlotCursor, VisitedRecord};
use crate::time::{Expiry, Now};
use crate::version::Version;

/// The digest of one slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotDigest {
    /// Sum of the hashes of all records, modulo 2^64.
    pub sum: u64,
    /// Number of records.
    pub records: u64,
}

/// The digests of all slots: 256 KiB.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotDigests(Box<[SlotDigest]>);

/// The fields by which the records of two nodes are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordDigest {
    /// Hash of the key.
    pub hash: KeyHash,
    /// The version, which orders the writes to a key.
    pub version: Version,
    /// CRC32C of the record's immutable bytes. If the record is corrupted, the bitwise complement,
    /// so that it differs from every intact copy.
    pub crc: u32,
    /// When the record expires.
    pub expiry: Expiry,
    /// Whether the record is a tombstone.
    pub is_tombstone: bool,
    /// Whether the record does not match its checksum.
    pub is_damaged: bool,
}

/// Which checksums of records a digest uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksums {
    /// Those in the headers. No value is read, so a corrupted one goes unnoticed.
    Stored,
    /// Those of the bytes in memory.
    Recomputed,
}

/// A point in the history of a node: one position per shard. With it, another node can determine
/// which of its own records were written before that point, even if it has a different number of
/// shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    positions: Vec<Version>,
    /// Hashes keys as that node does, which determines their shards.
    hasher: KeyHasher,
}

impl Cut {
    /// Creates a cut from the positions of all shards of the node with this hash seed.
    ///
    /// # Panics
    ///
    /// If there is no position, or more positions than a node can have shards.
    pub fn at(seed: HashSeed, positions: Vec<Version>) -> Self {
        assert!(
            (1..=usize::from(SHARDS_MAX)).contains(&positions.len()),
            "one position per shard is needed"
        );
        Self { positions, hasher: KeyHasher::new(seed) }
    }

    /// A cut after all versions.
    pub fn never() -> Self {
        Self::at(HashSeed::own(), vec![Version(u64::MAX)])
    }

    /// The positions, by shard.
    pub fn positions(&self) -> &[Version] {
        &self.positions
    }

    /// The hash seed of that node.
    pub fn seed(&self) -> HashSeed {
        self.hasher.seed()
    }

    /// The highest version of `key` that was written before the cut. `hash` is its hash under
    /// `seed`.
    fn up_to(&self, key: &[u8], hash: KeyHash, seed: HashSeed) -> Version {
        let hash = if seed == self.seed() { hash } else { self.hasher.hash(key) };
        self.positions[usize::from(hash.shard(self.positions.len() as u16).0)]
    }
}

/// A set of slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet(Box<[u64; SLOTS / 64]>);

impl Default for SlotSet {
    fn default() -> Self {
        Self(Box::new([0; SLOTS / 64]))
    }
}

impl SlotSet {
    /// Adds a slot.
    pub fn insert(&mut self, slot: Slot) {
        self.0[usize::from(slot.0) / 64] |= 1 << (slot.0 % 64);
    }

    /// Whether the set contains `slot`.
    pub fn has(&self, slot: Slot) -> bool {
        self.0[usize::from(slot.0) / 64] >> (slot.0 % 64) & 1 != 0
    }

    /// Number of slots in the set.
    pub fn len(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The set as words of 64 slots each. The first slot is the lowest bit of the first word.
    pub fn words(&self) -> &[u64; SLOTS / 64] {
        &self.0
    }

    /// Creates a set from the result of [`SlotSet::words`].
    pub fn from_words(words: [u64; SLOTS / 64]) -> Self {
        Self(Box::new(words))
    }
}

impl Default for SlotDigests {
    fn default() -> Self {
        Self(vec![SlotDigest::default(); SLOTS].into_boxed_slice())
    }
}

impl SlotDigests {
    /// Adds a record.
    pub fn add(&mut self, record: &RecordDigest) {
        self.add_slot(record.hash.slot(), SlotDigest { sum: record.mix(), records: 1 });
    }

    /// Adds the digest of a slot: from another shard, or received over a link.
    pub fn add_slot(&mut self, slot: Slot, digest: SlotDigest) {
        let sum = &mut self.0[usize::from(slot.0)];
        sum.sum = sum.sum.wrapping_add(digest.sum);
        sum.records += digest.records;
    }

    /// Adds the digests of another shard.
    pub fn merge(&mut self, other: &Self) {
        other.iter().for_each(|(slot, digest)| self.add_slot(slot, digest));
    }

    /// Total number of records. It saturates, because another node may send any numbers.
    pub fn records(&self) -> u64 {
        self.0.iter().fold(0, |sum, digest| sum.saturating_add(digest.records))
    }

    /// All slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (Slot, SlotDigest)> {
        self.0.iter().enumerate().map(|(slot, digest)| (Slot(slot as u16), *digest))
    }

    /// The slots whose digests differ.
    pub fn differing(&self, other: &Self) -> Vec<Slot> {
        let pairs = self.iter().zip(&other.0);
        pairs.filter(|((_, digest), other)| digest != *other).map(|((slot, _), _)| slot).collect()
    }
}

impl FromIterator<SlotDigest> for SlotDigests {
    /// Collects one digest per slot, starting at slot 0. Missing slots are empty.
    fn from_iter<I: IntoIterator<Item = SlotDigest>>(digests: I) -> Self {
        let mut all = Self::default();
        all.0.iter_mut().zip(digests).for_each(|(own, digest)| *own = digest);
        all
    }
}

impl RecordDigest {
    fn of(
        shard: &Shard,
        VisitedRecord { view, hash, upcoming }: VisitedRecord<'_>,
        checksums: Checksums,
    ) -> Self {
        let is_damaged = checksums == Checksums::Recomputed
            && match view.is_packed() {
                true => shard
                    .owner
                    .storage
                    .values
                    .with_value(&shard.shared, view, |value| value.is_none()),
                false => !view.is_intact_prefetching(upcoming),
            };
        Self {
            hash,
            version: view.version(),
            crc: if is_damaged { !view.plain_crc() } else { view.plain_crc() },
            expiry: view.expiry(),
            is_tombstone: view.kind() == RecordKind::Tombstone,
            is_damaged,
        }
    }

    fn mix(&self) -> u64 {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.hash.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.version.0.to_le_bytes());
        // One store, because the hash reads both fields with one load.
        let last = u64::from(self.crc) | u64::from(self.expiry.to_bits()) << 32;
        bytes[16..].copy_from_slice(&last.to_le_bytes());
        xxh3_64(&bytes)
    }
}

impl Shard {
    /// Adds the live records written before `cut` in the cursor's slots, about 2,048 records or 256
    /// KiB per call. Returns true at the end. A key that exists throughout the scan is counted
    /// exactly once, however long the scan takes. Cost: a checksum of each record.
    pub fn digest_step(
        &self,
        cursor: &mut SlotCursor,
        digests: &mut SlotDigests,
        cut: &Cut,
        now: Now,
    ) -> bool {
        self.digest_step_with(cursor, digests, cut, Checksums::Recomputed, now)
    }

    /// Like [`Shard::digest_step`], with a choice of checksums. Cost with stored ones: a header and
    /// a key for each record.
    pub fn digest_step_with(
        &self,
        cursor: &mut SlotCursor,
        digests: &mut SlotDigests,
        cut: &Cut,
        checksums: Checksums,
        now: Now,
    ) -> bool {
        let seed = cursor.hasher().seed();
        let add = |record: VisitedRecord<'_>, record_state| {
            let VisitedRecord { view, hash, .. } = record;
            if record_state == RecordState::Alive
                && self.owner.storage.log.clock.logged_at(view.version(), view.explicit_cas())
                    <= cut.up_to(view.key(), hash, seed)
            {
                digests.add(&RecordDigest::of(self, record, checksums));
            }
        };
        self.digest(cursor, |_| true, checksums, add, now)
    }

    /// Appends the live records and tombstones of `slots` to `out`. Limits, result and cost are
    /// those of [`Shard::digest_step`].
    pub fn slot_list(
        &self,
        cursor: &mut SlotCursor,
        slots: &SlotSet,
        now: Now,
        out: &mut Vec<RecordDigest>,
    ) -> bool {
        self.digest(
            cursor,
            |slot| slots.has(slot),
            Checksums::Recomputed,
            |record, record_state| {
                if matches!(record_state, RecordState::Alive | RecordState::Deleted) {
                    out.push(RecordDigest::of(self, record, Checksums::Recomputed));
                }
            },
            now,
        )
    }

    /// Appends the live records and tombstones of the keys with these hashes to `out`, and returns
    /// how many hashes were processed: up to 2,048, or fewer once 256 KiB of records were read,
    /// or at a record that has yet to be read from flash.
    /// Cost: a lookup per hash, and a checksum of each record.
    pub fn digest_keys(&self, hashes: &[KeyHash], now: Now, out: &mut Vec<RecordDigest>) -> usize {
        let (storage, shared) = (&self.owner.storage, &*self.shared);
        let index = &storage.part(shared).index;
        let mut bytes = 0;
        for (done, hash) in hashes.iter().enumerate().take(DIGEST_RECORDS) {
            if bytes >= DIGEST_BYTES {
                return done;
            }
            let has_hash = |location| {
                storage
                    .records
                    .plausible_record(shared, location)
                    .is_some_and(|view| view.hash() == *hash)
            };
            let view = match (
                storage.records.index().find(index, *hash, has_hash),
                storage.on_flash(*hash),
            ) {
                (Some(place), _) => RecordView::at(&shared.arena, place.location),
                (None, None) => continue,
                (None, Some(_)) => {
                    match storage.flash.as_ref().and_then(|it| it.read_for_walk(&hashes[done..])) {
                        Some(view) => view,
                        None => return done,
                    }
                }
            };
            if matches!(state(view, self.flushed(), now), RecordState::Alive | RecordState::Deleted)
                && !view.is_lock()
            {
                let record = VisitedRecord { view, hash: *hash, upcoming: &[] };
                out.push(RecordDigest::of(self, record, Checksums::Recomputed));
                bytes += view.plain_total();
            }
        }
        hashes.len().min(DIGEST_RECORDS)
    }

    fn digest(
        &self,
        cursor: &mut SlotCursor,
        accepts: impl Fn(Slot) -> bool,
        checksums: Checksums,
        mut take: impl FnMut(VisitedRecord<'_>, RecordState),
        now: Now,
    ) -> bool {
        let flushed = self.flushed();
        let (mut records, mut bytes) = (0, 0);
        let reads_values = checksums == Checksums::Recomputed;
        cursor.walk_batches(self, (accepts, |_| true), reads_values, |record| {
            let view = record.view;
            // A record with impossible lengths is skipped, as if it were missing.
            let is_plausible = !view.is_in(&self.shared.arena)
                || self
                    .owner
                    .storage
                    .records
                    .plausible_record(&self.shared, view.location())
                    .is_some();
            if is_plausible && !view.is_lock() {
                take(record, state(view, flushed, now));
                bytes += if reads_values { view.plain_total() } else { 0 };
            }
            records += 1;
            records < DIGEST_RECORDS && bytes < DIGEST_BYTES
        });
        cursor.is_done()
    }
}
