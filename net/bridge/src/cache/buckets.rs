//! Packed delete markers, which take a fixed amount of memory however many keys are deleted.
//!
//! A key belongs to one of 1,024 buckets. Each bucket is one record, which bridges update by
//! compare-and-swap. A full bucket merges its lowest versions into a floor. The floor refuses every
//! value that these markers would have refused, and can also refuse values of other keys.
//!
//! ```text
//! bucket   floor version u64, expiry u32, kinds u64, filter length u16, filter, markers
//! marker   fingerprint u64, version u64, expiry u32
//! ```

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{CacheConnection, MARKER_PREFIX, conditional};
use crate::change::{Action, Change, Condition, unix_time};
use crate::error::{Error, Result};
use crate::pipeline::WriteOutcome;

/// All bridges of a cache must agree on this number.
const BUCKETS: u64 = 1024;
/// Every delete reads and writes its whole bucket, so a large cache gets no larger ones.
const BUCKET_BYTES_MAX: u64 = 2048;
const BUCKET_BYTES_MIN: u64 = 128;
const HEAD_BYTES: usize = 22;
const MARKER_BYTES: usize = 20;
/// The low bits of a fingerprint, which depend only on the key's prefix.
const KIND_MASK: u64 = 63;
const ROUNDS_MAX: usize = 64;

/// The reason why a value must not be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The key was deleted with this version or a higher one.
    Deleted,
    /// A floor covers the value, so the key may or may not have been deleted.
    Floor,
}

#[derive(Clone, Copy)]
struct PackedMarker {
    fingerprint: u64,
    version: u64,
    expires: u32,
}

/// The highest version and the latest expiry of merged markers, and two filters for their keys.
#[derive(Default)]
struct VersionFloor {
    version: u64,
    expires: u32,
    /// One bit per hash of a prefix, so that deletes of `user:` rarely affect `product:`.
    kinds: u64,
    /// A Bloom filter of the fingerprints. Empty if no marker was merged.
    filter: Vec<u8>,
}

#[derive(Default)]
struct MarkerBucket {
    floor: VersionFloor,
    markers: Vec<PackedMarker>,
}

/// Stores a marker for each key and version until the Unix time `expires`. All buckets together
/// take about `budget` bytes.
pub(super) async fn write(
    connection: &mut CacheConnection,
    deletes: &[(&[u8], u64)],
    expires: u32,
    budget: u64,
) -> Result<()> {
    let bytes_max = (budget / BUCKETS).clamp(BUCKET_BYTES_MIN, BUCKET_BYTES_MAX) as usize;
    let mut by_bucket = BTreeMap::<_, Vec<_>>::new();
    for &(key, version) in deletes {
        let (bucket, fingerprint) = locate(key);
        by_bucket.entry(bucket).or_default().push(PackedMarker { fingerprint, version, expires });
    }
    let mut pending: BTreeMap<_, _> =
        by_bucket.into_iter().map(|(bucket, markers)| (bucket_key(bucket), markers)).collect();
    for _ in 0..ROUNDS_MAX {
        let keys: Vec<_> = pending.keys().cloned().collect();
        let (stored, now) = (connection.own_records(&keys).await?, unix_seconds());
        let mut swaps = Vec::with_capacity(keys.len());
        for ((key, markers), (unique, value)) in pending.iter().zip(stored) {
            let mut bucket = MarkerBucket::decode(&value, now).unwrap_or_default();
            bucket.insert(markers, bytes_max);
            swaps.push(Change::new(key.clone(), bucket.encode(), Condition::Unchanged(unique)));
        }
        let mut outcome = WriteOutcome::default();
        conditional::apply(connection, &swaps, &mut outcome).await?;
        if let Some(rejection) = outcome.rejected.first() {
            return Err(Error::fatal(&rejection.reason).context("cannot store delete markers"));
        }
        pending = outcome.conflicts.iter().filter_map(|key| pending.remove_entry(key)).collect();
        if pending.is_empty() {
            return Ok(());
        }
    }
    Err(Error::transient("other bridges keep changing the same delete markers"))
}

/// Returns for each key and version whether a packed marker refuses it.
pub(super) async fn find(
    connection: &mut CacheConnection,
    values: &[(&[u8], u64)],
) -> Result<Vec<Option<Refusal>>> {
    let places: Vec<_> = values.iter().map(|(key, _)| locate(key)).collect();
    let mut buckets: BTreeMap<_, _> = places.iter().map(|(bucket, _)| (*bucket, None)).collect();
    let keys: Vec<_> = buckets.keys().copied().map(bucket_key).collect();
    let (stored, now) = (connection.own_records(&keys).await?, unix_seconds());
    for (bucket, (_, value)) in buckets.values_mut().zip(stored) {
        *bucket = MarkerBucket::decode(&value, now);
    }
    let refusals = places.iter().zip(values).map(|((bucket, fingerprint), (_, version))| {
        buckets[bucket].as_ref()?.refusal(*fingerprint, *version)
    });
    Ok(refusals.collect())
}

/// Returns the bucket and the fingerprint of a key.
fn locate(key: &[u8]) -> (u64, u64) {
    let before_digits = key.split(u8::is_ascii_digit).next().unwrap_or_default();
    let separator = before_digits.iter().rposition(u8::is_ascii_punctuation);
    let (kind, hash) = (xxh3_64(&key[..separator.unwrap_or(0)]), xxh3_128(key));
    ((hash >> 64) as u64 % BUCKETS, (hash as u64 & !KIND_MASK) | (kind & KIND_MASK))
}

fn bucket_key(bucket: u64) -> Bytes {
    [MARKER_PREFIX, b"bucket:", itoa::Buffer::new().format(bucket).as_bytes()].concat().into()
}

fn unix_seconds() -> u32 {
    u32::try_from(unix_time().as_secs()).unwrap_or(u32::MAX)
}

impl MarkerBucket {
    /// Leaves out what has expired before `now`. Returns `None` if `bytes` are not a bucket.
    fn decode(mut bytes: &[u8], now: u32) -> Option<Self> {
        let mut head = bytes.split_off(..HEAD_BYTES)?;
        let (version, expires, kinds) = (head.get_u64_le(), head.get_u32_le(), head.get_u64_le());
        let filter = bytes.split_off(..usize::from(head.get_u16_le()))?;
        let floor = match expires >= now {
            true => VersionFloor { version, expires, kinds, filter: filter.to_vec() },
            false => VersionFloor::default(),
        };
        let (markers, _) = bytes.as_chunks::<MARKER_BYTES>();
        let markers = markers.iter().map(|marker| &marker[..]).map(|mut marker| PackedMarker {
            fingerprint: marker.get_u64_le(),
            version: marker.get_u64_le(),
            expires: marker.get_u32_le(),
        });
        Some(Self { floor, markers: markers.filter(|marker| marker.expires >= now).collect() })
    }

    fn encode(&self) -> Action {
        let Self { floor, markers } = self;
        let mut value =
            Vec::with_capacity(HEAD_BYTES + floor.filter.len() + markers.len() * MARKER_BYTES);
        value.put_u64_le(floor.version);
        value.put_u32_le(floor.expires);
        value.put_u64_le(floor.kinds);
        value.put_u16_le(floor.filter.len() as u16);
        value.put_slice(&floor.filter);
        for marker in markers {
            value.put_u64_le(marker.fingerprint);
            value.put_u64_le(marker.version);
            value.put_u32_le(marker.expires);
        }
        let expires = markers.iter().map(|marker| marker.expires).fold(floor.expires, u32::max);
        Action::Set { value: value.into(), flags: 0, expires }
    }

    /// Adds markers, and merges the lowest versions until the bucket has at most `bytes_max`.
    fn insert(&mut self, markers: &[PackedMarker], bytes_max: usize) {
        for new in markers {
            match self.markers.iter_mut().find(|old| old.fingerprint == new.fingerprint) {
                Some(old) => {
                    old.version = old.version.max(new.version);
                    old.expires = old.expires.max(new.expires);
                }
                None => self.markers.push(*new),
            }
        }
        self.markers.sort_by_key(|marker| std::cmp::Reverse(marker.version));
        while HEAD_BYTES + self.floor.filter.len() + self.markers.len() * MARKER_BYTES > bytes_max
            && let Some(lowest) = self.markers.pop()
        {
            self.floor.merge(lowest, bytes_max / 4 * 3);
        }
    }

    fn refusal(&self, fingerprint: u64, version: u64) -> Option<Refusal> {
        let own = self.markers.iter().find(|marker| marker.fingerprint == fingerprint);
        if own.is_some_and(|marker| version <= marker.version) {
            return Some(Refusal::Deleted);
        }
        self.floor.covers(fingerprint, version).then_some(Refusal::Floor)
    }
}

impl VersionFloor {
    /// `filter_bytes` matters only for the first marker, because a filter cannot be resized.
    fn merge(&mut self, marker: PackedMarker, filter_bytes: usize) {
        if self.filter.is_empty() {
            self.filter = vec![0; filter_bytes];
        }
        self.version = self.version.max(marker.version);
        self.expires = self.expires.max(marker.expires);
        self.kinds |= 1 << (marker.fingerprint & KIND_MASK);
        for (byte, bit) in self.filter_bits(marker.fingerprint) {
            self.filter[byte] |= bit;
        }
    }

    fn covers(&self, fingerprint: u64, version: u64) -> bool {
        !self.filter.is_empty()
            && version <= self.version
            && self.kinds & (1 << (fingerprint & KIND_MASK)) != 0
            && self.filter_bits(fingerprint).iter().all(|(byte, bit)| self.filter[*byte] & bit != 0)
    }

    fn filter_bits(&self, fingerprint: u64) -> [(usize, u8); 3] {
        [7, 26, 45].map(|shift| {
            let position = (fingerprint >> shift) as usize & ((1 << 19) - 1);
            (position / 8 % self.filter.len(), 1 << (position % 8))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprint(prefix: &str, id: u64) -> u64 {
        locate(format!("{prefix}:{id}").as_bytes()).1
    }

    /// A bucket after the deletes of `user:N` with version N, by bridges with different budgets.
    fn stored_after(versions: impl Iterator<Item = u64>) -> Bytes {
        let mut stored = Bytes::new();
        for version in versions {
            let mut bucket = MarkerBucket::decode(&stored, 1).unwrap_or_default();
            let marker =
                PackedMarker { fingerprint: fingerprint("user", version), version, expires: 9 };
            bucket.insert(&[marker], if version % 50 == 0 { 128 } else { 1024 });
            let Action::Set { value, expires: 9, .. } = bucket.encode() else { panic!("expiry") };
            assert!(value.len() <= 1024);
            stored = value;
        }
        stored
    }

    #[test]
    fn a_full_bucket_refuses_all_that_its_markers_did_until_they_expire() {
        let stored = stored_after((1..=2000).map(|at| at * 7 % 2003));
        let [bucket, expired] = [9, 10].map(|now| MarkerBucket::decode(&stored, now).unwrap());
        for version in (1..=2000).map(|at| at * 7 % 2003) {
            assert!(bucket.refusal(fingerprint("user", version), version).is_some());
            assert_eq!(bucket.refusal(fingerprint("user", version), 2003), None);
            assert_eq!(bucket.refusal(fingerprint("product", version), 1), None);
            assert_eq!(expired.refusal(fingerprint("user", version), 1), None);
        }
    }

    #[test]
    fn a_floor_spares_recent_versions_and_most_other_keys() {
        let bucket = MarkerBucket::decode(&stored_after(51..100), 1).unwrap();
        assert!(bucket.floor.filter.is_empty());
        let bucket = MarkerBucket::decode(&stored_after((1..300).map(|at| at * 2 + 1)), 1).unwrap();
        let refused = |version| {
            (1000..2000).filter_map(|id| bucket.refusal(fingerprint("user", id), version)).count()
        };
        assert!(refused(590) == 0 && refused(1) < 10, "{}", refused(1));
    }
}
