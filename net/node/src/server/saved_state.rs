//! Saves and loads the replication state of a node across a warm restart. The state is stored
//! before the metadata of `-e`, because it describes the same records. With it, the next start
//! resumes replication without a full copy.
//!
//! ```text
//! +------------+-------------------+----------------+---------------------
//! | u32 length | replication state | CRC32C of both | engine metadata ...
//! +------------+-------------------+----------------+---------------------
//!
//! state   history u128, hash seed u128, emptied 9 bytes, number of shards u16; then the shards
//! emptied `E`, u64 Unix milliseconds of the last start without records; ignored without the `E`
//! shard   position u64, reached u64
//! ```
//!
//! Little-endian. Before metadata of format 1, the state has no seed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Buf;
use ringcache_engine::checksum::crc32c;
use ringcache_engine::{HashSeed, Shard, Version};
use ringcache_replication::history::{HistoryId, ReplicationState, ShardOffset};
use ringcache_replication::role::Role;
use ringcache_replication::roles::Roles;
use ringcache_replication::state::LinkInfo;
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;

/// How long to wait for the replication thread to return its state. Without it, the next start
/// needs a full copy.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// The magic and the version with which metadata of format 1 starts.
pub(super) const FIRST_METADATA: &[u8] = b"RINGBOOK\x01\0\0\0";
const EMPTIED: u8 = b'E';
/// The seed of a state whose keys were hashed by an earlier function. It differs from the seed of
/// every node, so that the offsets of its shards are never applied to today's shards.
const UNSEEDED: HashSeed = HashSeed(u128::from_le_bytes(*b"XXH3 has no seed"));

/// What replication knows about the saved records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SavedState {
    pub positions: ReplicationState,
    /// See `Replication::emptied_at`.
    pub emptied_at: u64,
}

impl SavedState {
    /// `Replication::emptied_at` for a node that starts now with this state.
    pub(super) fn emptied_at_start(&self, lacks_records: bool) -> u64 {
        if lacks_records { sys::unix_millis() } else { self.emptied_at }
    }
}

/// The state after a crash, with which replication needs a full copy.
pub(super) fn without_positions(shared: &WorkerShared) -> SavedState {
    let emptied_at = shared.replication.as_ref().map_or(shared.emptied_at, |it| it.emptied_at());
    SavedState { emptied_at, ..SavedState::default() }
}

/// What a replica knows after a crash: an incomplete copy of its primary's history. With that, it
/// recognizes a primary that has restarted empty. `None` if it has followed none yet.
pub(super) fn followed(shared: &WorkerShared) -> Option<ReplicationState> {
    let replica = shared
        .replication
        .as_ref()
        .filter(|it| it.role() == Role::Replica && shared.routing.is_none());
    let Some(replication) = replica else { return Some(ReplicationState::default()) };
    let known = Some(replication.roles.query(Roles::state, Duration::from_secs(1)));
    let mut state = known
        .filter(|it| it.history != HistoryId::NONE)
        .or_else(|| replication.histories().former.clone())?;
    let applied = replication.links.all().into_iter().filter_map(|link| match link {
        LinkInfo::Receiver { counters, .. } => {
            Some(Version(counters.position.load(Ordering::Relaxed)))
        }
        _ => None,
    });
    let reached = applied.fold(state.reached(), Version::max);
    state.offsets = vec![ShardOffset { position: Version::ZERO, reached }];
    Some(state)
}

/// What the primary of a cluster knows after a crash: the history that it has written. With that,
/// it can rewind. `None` for other nodes.
pub(super) fn written(shared: &WorkerShared) -> Option<ReplicationState> {
    let replication = shared.replication.as_ref().filter(|_| shared.routing.is_some())?;
    let history = replication.histories().current;
    (replication.role() == Role::Primary).then(|| ReplicationState::of_crashed(history))
}

/// Returns the replication state after the workers have ended, or the default if it is not known
/// for certain.
pub(super) fn of(shared: &WorkerShared, shards: &[Shard]) -> SavedState {
    let Some(replication) = &shared.replication else {
        return without_positions(shared);
    };
    let positions = match replication.role() {
        Role::Primary => {
            let history = replication.histories().current;
            ReplicationState::of_own(history, shards.iter().map(Shard::latest))
        }
        Role::Replica => replication.roles.query(Roles::final_state, ANSWER_TIME_MAX),
        // Each of its peers has its own history.
        Role::Peer => ReplicationState::default(),
    };
    SavedState { positions, emptied_at: replication.emptied_at() }
}

/// Encodes the state with its length and checksum.
pub(super) fn to_bytes(state: SavedState) -> Vec<u8> {
    let state = encode(&state);
    let mut bytes = (state.len() as u32).to_le_bytes().to_vec();
    bytes.extend_from_slice(&state);
    bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
    bytes
}

/// Splits the file into the replication state and the engine metadata. A state that is missing or
/// written by an incompatible version is replaced by the default: the records are still used, and
/// replication starts with a full copy.
pub(super) fn split(bytes: &[u8]) -> (SavedState, &[u8]) {
    read(bytes).unwrap_or_else(|| (SavedState::default(), bytes))
}

fn read(bytes: &[u8]) -> Option<(SavedState, &[u8])> {
    let length = u32::from_le_bytes(*bytes.first_chunk()?) as usize;
    let (head, rest) = bytes.split_at_checked(length.checked_add(4)?)?;
    let (checksum, metadata) = rest.split_first_chunk()?;
    let is_intact = crc32c(head) == u32::from_le_bytes(*checksum);
    let state = || decode(&head[4..], !metadata.starts_with(FIRST_METADATA)).unwrap_or_default();
    is_intact.then(|| (state(), metadata))
}

fn encode(SavedState { positions: state, emptied_at }: &SavedState) -> Vec<u8> {
    let mut bytes = [state.history.0.to_le_bytes(), state.seed.0.to_le_bytes()].concat();
    bytes.push(EMPTIED);
    bytes.extend_from_slice(&emptied_at.to_le_bytes());
    bytes.extend_from_slice(&(state.offsets.len() as u16).to_le_bytes());
    for offset in &state.offsets {
        bytes.extend_from_slice(&offset.position.0.to_le_bytes());
        bytes.extend_from_slice(&offset.reached.0.to_le_bytes());
    }
    bytes
}

/// The length does not tell whether there is a seed, because a shard has 16 bytes too.
fn decode(mut bytes: &[u8], has_seed: bool) -> Option<SavedState> {
    let history = HistoryId(bytes.try_get_u128_le().ok()?);
    let seed = if has_seed { HashSeed(bytes.try_get_u128_le().ok()?) } else { UNSEEDED };
    let (mark, millis) = (bytes.try_get_u8().ok()?, bytes.try_get_u64_le().ok()?);
    let emptied_at = if mark == EMPTIED { millis } else { 0 };
    let shards = bytes.try_get_u16_le().ok()?;
    let mut version = || bytes.try_get_u64_le().ok().map(Version);
    let offsets =
        (0..shards).map(|_| Some(ShardOffset { position: version()?, reached: version()? }));
    let offsets = offsets.collect::<Option<_>>()?;
    let positions = ReplicationState { history, offsets, seed };
    bytes.is_empty().then_some(SavedState { positions, emptied_at })
}

#[cfg(test)]
mod tests {
    use ringcache_engine::Version;
    use ringcache_replication::history::{HistoryId, ReplicationState};

    use super::{SavedState, split, to_bytes};

    #[test]
    fn the_saved_state_is_followed_by_the_metadata() {
        let positions = ReplicationState::of_own(HistoryId(7), [Version(5), Version(6)]);
        let state = SavedState { positions, emptied_at: 4 };
        let saved = to_bytes(state.clone());
        let bytes = [&saved[..], b"metadata"].concat();
        assert_eq!(split(&bytes), (state, &b"metadata"[..]));
        for at in 0..saved.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(split(&damaged), (SavedState::default(), &damaged[..]), "byte {at}");
            assert_eq!(split(&bytes[..at]), (SavedState::default(), &bytes[..at]));
        }
    }

    #[test]
    fn metadata_after_the_state_of_an_earlier_version_is_found() {
        let state = [&4u32.to_le_bytes()[..], b"1234"].concat();
        let checksum = super::crc32c(&state).to_le_bytes();
        let bytes = [&state[..], &checksum, b"metadata"].concat();
        assert_eq!(split(&bytes), (SavedState::default(), &b"metadata"[..]));
    }
}
