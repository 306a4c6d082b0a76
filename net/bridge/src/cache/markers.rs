//! Delete markers: records that keep the version of a deleted key, so that an older value cannot
//! restore it. They are stored in the cache, so they also apply to the writes of other bridges.
//!
//! A delete writes its marker first. A versioned write looks for the marker before and after it
//! stores the value. So if the two overlap, one of them removes the value.

use bytes::Bytes;

use super::conditional;
use super::connection::CacheConnection;
use crate::change::{Action, Change, Condition, expires_after, version_now};
use crate::error::Result;
use crate::pipeline::WriteOutcome;

/// The prefix of all keys that the bridge uses for itself.
pub(crate) const MARKER_PREFIX: &[u8] = b"~bridge:";
/// The key that stores the highest version of any marker. A write with a higher version can skip
/// the lookup of its own marker.
const LATEST_KEY: Bytes = Bytes::from_static(b"~bridge:latest");

/// Writes markers that last `seconds` for the versioned deletes among `changes`.
pub(super) async fn write(
    connection: &mut CacheConnection,
    changes: &[&Change],
    seconds: u32,
) -> Result<()> {
    let (now, expires) = (version_now(), expires_after(seconds));
    let marker = |key, version, expires| {
        let empty = Action::Set { value: Bytes::new(), flags: 0, expires };
        Change::new(key, empty, Condition::Version(version))
    };
    let mut markers = Vec::new();
    for change in changes.iter().filter(|change| change.action == Action::Delete) {
        let version = change.version().or((change.condition == Condition::Newest).then_some(now));
        markers.extend(version.map(|version| marker(marker_key(&change.key), version, expires)));
    }
    let latest = markers.iter().filter_map(Change::version).max();
    markers.extend(latest.map(|version| marker(LATEST_KEY, version, 0)));
    conditional::apply(connection, &markers, &mut WriteOutcome::default()).await
}

/// Returns the indexes of the versioned values in `changes` that are not newer than the marker of
/// their key.
pub(super) async fn find_deleted(
    connection: &mut CacheConnection,
    changes: &[&Change],
) -> Result<Vec<usize>> {
    let is_candidate =
        |change: &Change| change.version().is_some() && change.action != Action::Delete;
    let mut candidates: Vec<_> =
        (0..changes.len()).filter(|at| is_candidate(changes[*at])).collect();
    if candidates.is_empty() {
        return Ok(candidates);
    }
    let latest = connection.cas_uniques(&[LATEST_KEY]).await?[0];
    candidates.retain(|at| changes[*at].version() <= latest);
    let keys: Vec<_> = candidates.iter().map(|at| marker_key(&changes[*at].key)).collect();
    let mut deleted_at = connection.cas_uniques(&keys).await?.into_iter();
    candidates.retain(|at| changes[*at].version() <= deleted_at.next().flatten());
    Ok(candidates)
}

/// The key of a marker. It contains a hash, because `key` may already have the maximum length.
fn marker_key(key: &[u8]) -> Bytes {
    let hash = format!("{:032x}", xxhash_rust::xxh3::xxh3_128(key));
    [MARKER_PREFIX, hash.as_bytes()].concat().into()
}
