//! Delete markers: records that keep the version of a deleted key, so that an older value cannot
//! restore it. They are stored in the cache, so they also apply to the writes of other bridges.
//!
//! A delete writes its marker first. A versioned write looks for the marker before and after it
//! stores the value. So if the two overlap, one of them removes the value.
//!
//! A marker is a record of its own while a budget lasts, which all bridges count in the cache.
//! Further markers are packed into [`buckets`].

use bytes::Bytes;

use super::buckets::{self, Refusal};
use super::conditional;
use super::connection::CacheConnection;
use crate::change::{Action, Change, Condition, expires_after, version_now};
use crate::error::Result;
use crate::pipeline::WriteOutcome;

/// The prefix of all keys that the bridge uses for itself.
pub(crate) const MARKER_PREFIX: &[u8] = b"~bridge:";
/// The key that stores the highest version of any single marker. A write with a higher version can
/// skip the lookup of its own marker.
const LATEST_KEY: Bytes = Bytes::from_static(b"~bridge:latest");
/// Like [`LATEST_KEY`], for packed markers.
const LATEST_PACKED_KEY: Bytes = Bytes::from_static(b"~bridge:packed");
/// The memory of a single marker, including its entry in the index.
const MARKER_BYTES: u64 = 100;
/// The single markers of one period get this part of a node's memory. A period is as long as a
/// marker lasts, so those of two periods exist at a time.
const SINGLE_SHARE: u64 = 128;
/// The buckets get this part of a node's memory. With the default of 64 MiB they fit into one slab
/// page, which may be all that a full memcached has for their size.
const PACKED_SHARE: u64 = 80;

/// Writes the markers of one pipeline.
pub(super) struct MarkerWriter {
    pipeline: String,
    /// How long a marker lasts. 0: none is written.
    seconds: u32,
    cache_bytes: u64,
    is_packing: bool,
}

impl MarkerWriter {
    pub(super) fn new(pipeline: &str, seconds: u32, cache_bytes: u64) -> Self {
        Self { pipeline: pipeline.to_owned(), seconds, cache_bytes, is_packing: false }
    }

    /// Whether [`Self::write`] stores a marker for `change`.
    pub(super) fn remembers(&self, change: &Change) -> bool {
        self.seconds > 0
            && matches!(change.action, Action::Delete)
            && matches!(change.condition, Condition::Version(_) | Condition::Newest)
    }

    /// Writes markers for the versioned deletes among `changes`, whose keys may repeat.
    pub(super) async fn write(
        &mut self,
        connection: &mut CacheConnection,
        changes: &[Change],
    ) -> Result<()> {
        let now = version_now();
        let deletes = changes.iter().filter(|change| self.remembers(change));
        let mut deletes: Vec<_> =
            deletes.map(|change| (&change.key[..], change.version().unwrap_or(now))).collect();
        if deletes.is_empty() {
            return Ok(());
        }
        deletes.sort_unstable_by(|one, other| other.cmp(one));
        deletes.dedup_by_key(|(key, _)| *key);
        let expires = expires_after(self.seconds);
        let (single, packed) = deletes.split_at(self.reserve(connection, deletes.len()).await?);
        if !packed.is_empty() {
            buckets::write(connection, packed, expires, self.cache_bytes / PACKED_SHARE).await?;
        }
        let marker = |key, version, expires| {
            let empty = Action::Set { value: Bytes::new(), flags: 0, expires };
            Change::new(key, empty, Condition::Version(version))
        };
        let mut markers: Vec<_> =
            single.iter().map(|(key, at)| marker(marker_key(key), *at, expires)).collect();
        for (key, deletes) in [(LATEST_KEY, single), (LATEST_PACKED_KEY, packed)] {
            let latest = deletes.iter().map(|(_, version)| *version).max();
            markers.extend(latest.map(|version| marker(key, version, 0)));
        }
        conditional::apply(connection, &markers, &mut WriteOutcome::default()).await
    }

    /// Returns how many of `wanted` single markers the budget of this period still allows.
    async fn reserve(&mut self, connection: &mut CacheConnection, wanted: usize) -> Result<usize> {
        let Self { pipeline, seconds, .. } = &*self;
        let counter = [MARKER_PREFIX, format!("count:{seconds}").as_bytes()].concat();
        let count = connection.increment(&counter, wanted as u64, expires_after(*seconds)).await?;
        let budget = self.cache_bytes / SINGLE_SHARE / MARKER_BYTES;
        let excess = count.saturating_sub(budget).min(wanted as u64) as usize;
        if excess > 0 && !self.is_packing {
            tracing::warn!(
                "{pipeline}: more than {budget} deletes within {seconds} s: further delete markers \
                 are packed to bound their memory, and may also refuse old versions of other keys"
            );
        }
        self.is_packing = excess > 0;
        Ok(wanted - excess)
    }
}

/// Returns the indexes of the versioned values in `changes` that a marker refuses, in ascending
/// order. Cost: one round trip if there is a versioned value, and up to two more for old versions.
pub(super) async fn find_refused(
    connection: &mut CacheConnection,
    changes: &[&Change],
) -> Result<Vec<(usize, Refusal)>> {
    let values_up_to = |latest: Option<u64>| {
        changes.iter().enumerate().filter_map(move |(at, change)| {
            let version = change.version().filter(|version| Some(*version) <= latest)?;
            matches!(change.action, Action::Set { .. }).then_some((at, (&change.key[..], version)))
        })
    };
    if values_up_to(Some(u64::MAX)).next().is_none() {
        return Ok(Vec::new());
    }
    let latest = connection.cas_uniques(&[LATEST_KEY, LATEST_PACKED_KEY]).await?;
    let keys: Vec<_> = values_up_to(latest[0]).map(|(_, (key, _))| marker_key(key)).collect();
    let single = values_up_to(latest[0]).zip(connection.cas_uniques(&keys).await?);
    let mut refused: Vec<_> = single
        .filter(|((_, (_, version)), deleted_at)| Some(*version) <= *deleted_at)
        .map(|((at, _), _)| (at, Refusal::Deleted))
        .collect();
    let (indexes, values): (Vec<_>, Vec<_>) = values_up_to(latest[1]).unzip();
    let packed = indexes.into_iter().zip(buckets::find(connection, &values).await?);
    refused.extend(packed.filter_map(|(at, refusal)| Some((at, refusal?))));
    // The sort is stable, so a single marker takes precedence over a floor.
    refused.sort_by_key(|(at, _)| *at);
    refused.dedup_by_key(|(at, _)| *at);
    Ok(refused)
}

/// The key of a marker. It contains a hash, because `key` may already have the maximum length.
fn marker_key(key: &[u8]) -> Bytes {
    let hash = format!("{:032x}", xxhash_rust::xxh3::xxh3_128(key));
    [MARKER_PREFIX, hash.as_bytes()].concat().into()
}
