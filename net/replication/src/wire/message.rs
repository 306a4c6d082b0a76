//! The payloads of control frames, with their encoding: all frames of a link other than records.

use bytes::{Buf, TryGetError};
use ringcache_engine::limits::{SHARDS_MAX, SLOTS};
use ringcache_engine::{HashSeed, Slot, SlotClear, SlotSpan, Version};

use crate::guarantee::Guarantee;
use crate::history::{HistoryId, ReplicationState, ShardOffset};
use crate::wire::frame_error::FrameError;

impl From<TryGetError> for FrameError {
    fn from(_: TryGetError) -> Self {
        Self::Malformed("too short")
    }
}

/// Reads versions and ranges of slots from a payload.
pub(crate) trait Fields: Buf {
    fn version(&mut self) -> Result<Version, FrameError> {
        Ok(Version(self.try_get_u64_le()?))
    }

    /// Reads a version that will advance this node's clock, and rejects impossible ones.
    fn issued_version(&mut self) -> Result<Version, FrameError> {
        let version = self.version()?;
        version.is_possible().then_some(version).ok_or(FrameError::Malformed("invalid version"))
    }

    fn slots(&mut self) -> Result<SlotSpan, FrameError> {
        let slots =
            SlotSpan { first: Slot(self.try_get_u16_le()?), last: Slot(self.try_get_u16_le()?) };
        let is_valid = slots.first <= slots.last && usize::from(slots.last.0) < SLOTS;
        is_valid.then_some(slots).ok_or(FrameError::Malformed("invalid range of slots"))
    }

    fn end(&self) -> Result<(), FrameError> {
        if self.has_remaining() { Err(FrameError::Malformed("too long")) } else { Ok(()) }
    }
}

impl Fields for &[u8] {}

/// The first frame of a replica: its replication state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FollowRequest {
    /// The history that the replica has followed, and how far.
    pub state: ReplicationState,
    /// The ID of an interrupted full copy that the replica can resume, or zero.
    pub copy: u64,
    /// Both nodes accept writes, and each follows the other.
    pub is_peer: bool,
    /// The replica keeps its records if the primary restarted empty.
    pub refuse_empty: bool,
    /// For a subscriber: it wants only future changes.
    pub skips_copy: bool,
    /// The follower of a site wants every delete, even if a newer record has replaced it. Earlier
    /// releases ignore this.
    pub wants_replaced_deletes: bool,
    /// The follower needs only deletes. Earlier releases ignore this.
    pub needs_only_deletes: bool,
    /// The replica accepts tombstones instead of evicted values. One of an earlier release would
    /// pass them to subscribers as if nothing were missing.
    pub accepts_abridged: bool,
    /// The replica knows the frames of [`crate::wire::usage`].
    pub shares_usage: bool,
    /// The slots to import, if the request comes from another primary. `None` for a replica or
    /// peer, which follows all slots.
    pub slots: Option<SlotSpan>,
    /// For an import: the rate limit of the link. 0 means no limit.
    pub bytes_per_second: u64,
}

impl FollowRequest {
    /// Maximum length of the payload, in bytes: with the offsets of as many shards as a node may
    /// have.
    pub const BYTES_MAX: usize = 55 + 16 * SHARDS_MAX as usize;

    /// Encodes the payload.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(55 + 16 * self.state.offsets.len());
        bytes.extend_from_slice(&self.state.history.0.to_le_bytes());
        bytes.extend_from_slice(&self.state.seed.0.to_le_bytes());
        bytes.extend_from_slice(&self.copy.to_le_bytes());
        let flags = [
            self.is_peer,
            self.refuse_empty,
            self.slots.is_some(),
            self.skips_copy,
            self.wants_replaced_deletes,
            self.accepts_abridged,
            self.shares_usage,
            self.needs_only_deletes,
        ];
        bytes.push((0..).zip(flags).map(|(bit, is_set)| u8::from(is_set) << bit).sum());
        bytes.extend_from_slice(&(self.state.offsets.len() as u16).to_le_bytes());
        for offset in &self.state.offsets {
            bytes.extend_from_slice(&offset.position.0.to_le_bytes());
            bytes.extend_from_slice(&offset.reached.0.to_le_bytes());
        }
        if let Some(slots) = self.slots {
            push_slots(slots, &mut bytes);
            bytes.extend_from_slice(&self.bytes_per_second.to_le_bytes());
        }
        bytes
    }

    /// Decodes a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let (history, seed) =
            (HistoryId(fields.try_get_u128_le()?), HashSeed(fields.try_get_u128_le()?));
        let copy = fields.try_get_u64_le()?;
        let flags = fields.try_get_u8()?;
        let shards = fields.try_get_u16_le()?;
        if shards > SHARDS_MAX {
            return Err(FrameError::Malformed("too many shards"));
        }
        let mut offset =
            || Ok(ShardOffset { position: fields.version()?, reached: fields.version()? });
        let offsets = (0..shards).map(|_| offset()).collect::<Result<_, FrameError>>()?;
        let has_slots = flags & 4 != 0;
        let slots = if has_slots { Some(fields.slots()?) } else { None };
        let bytes_per_second = if has_slots { fields.try_get_u64_le()? } else { 0 };
        fields.end()?;
        let state = ReplicationState { history, offsets, seed };
        let (is_peer, refuse_empty, skips_copy) = (flags & 1 != 0, flags & 2 != 0, flags & 8 != 0);
        let wants_replaced_deletes = flags & 16 != 0;
        Ok(Self {
            state,
            copy,
            is_peer,
            refuse_empty,
            skips_copy,
            wants_replaced_deletes,
            accepts_abridged: flags & 32 != 0,
            shares_usage: flags & 64 != 0,
            needs_only_deletes: flags & 128 != 0,
            slots,
            bytes_per_second,
        })
    }
}

fn push_slots(slots: SlotSpan, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&slots.first.0.to_le_bytes());
    bytes.extend_from_slice(&slots.last.0.to_le_bytes());
}

/// Length of a request to clear slots, in bytes.
pub const CLEAR_BYTES: usize = 12;

/// Encodes a request to clear slots.
pub fn clear_to_bytes(clear: SlotClear) -> Vec<u8> {
    let mut bytes = clear.version.0.to_le_bytes().to_vec();
    push_slots(clear.slots, &mut bytes);
    bytes
}

/// Decodes a request to clear slots.
pub fn parse_clear(payload: &[u8]) -> Result<SlotClear, FrameError> {
    let mut fields = payload;
    let clear = SlotClear { version: fields.issued_version()?, slots: fields.slots()? };
    fields.end()?;
    Ok(clear)
}

/// The primary's answer to [`FollowRequest`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Welcome {
    /// The history of all positions on this link.
    pub history: HistoryId,
    /// The ID of the full copy that follows. Zero if only changes after the replica's position
    /// follow.
    pub copy: u64,
    /// The link resumes an interrupted full copy.
    pub resumes: bool,
    /// Both ends know the frames of [`crate::wire::usage`].
    pub shares_usage: bool,
    /// All records of this shard up to this version were flushed.
    pub flushed: Version,
    /// The number of keys in this shard, so that the replica can prepare its index.
    pub keys: u64,
    /// The primary's [`Shard::lost`](ringcache_engine::Shard::lost).
    pub lost: u64,
    /// The primary's guarantee for writes. The replica uses it when it is promoted.
    pub guarantee: Guarantee,
    /// The hash seed of the primary, which decides the shard of each key.
    pub seed: HashSeed,
}

impl Welcome {
    /// Length of the payload, in bytes.
    pub const BYTES: usize = 73;

    /// Encodes the payload.
    pub fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(Self::BYTES);
        bytes.extend_from_slice(&self.history.0.to_le_bytes());
        bytes.extend_from_slice(&self.copy.to_le_bytes());
        bytes.push(u8::from(self.resumes) | u8::from(self.shares_usage) << 1);
        bytes.extend_from_slice(&self.flushed.0.to_le_bytes());
        bytes.extend_from_slice(&self.keys.to_le_bytes());
        bytes.extend_from_slice(&self.lost.to_le_bytes());
        bytes.extend_from_slice(&self.guarantee.to_bits().to_le_bytes());
        bytes.extend_from_slice(&self.seed.0.to_le_bytes());
        bytes
    }

    /// Decodes a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let (history, copy, flags) =
            (HistoryId(fields.try_get_u128_le()?), fields.try_get_u64_le()?, fields.try_get_u8()?);
        let welcome = Self {
            history,
            copy,
            resumes: flags & 1 != 0,
            shares_usage: flags & 2 != 0,
            flushed: fields.issued_version()?,
            keys: fields.try_get_u64_le()?,
            lost: fields.try_get_u64_le()?,
            guarantee: Guarantee::from_bits(fields.try_get_u64_le()?),
            seed: HashSeed(fields.try_get_u128_le()?),
        };
        fields.end()?;
        Ok(welcome)
    }
}

/// The acknowledgement of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// All frames up to this sequence have been applied.
    pub sequence: u64,
    /// All records up to this position have been applied. Zero during a full copy.
    pub position: Version,
}

impl Ack {
    /// Length of the payload, in bytes.
    pub const BYTES: usize = 16;

    /// Encodes the payload.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[8..].copy_from_slice(&self.position.0.to_le_bytes());
        bytes
    }

    /// Decodes a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let ack = Self { sequence: fields.try_get_u64_le()?, position: fields.version()? };
        fields.end()?;
        Ok(ack)
    }
}

/// A request for writes that a node can't get from the nodes that made them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RelayRequest {
    /// Bit N is set if the writes of node number N are missing. Zero means no request.
    pub origins: u64,
    /// The requesting node has all of these writes up to this version.
    pub after: Version,
    /// The number of the requesting node. It lacks only those of its own writes that it made before
    /// its last start.
    pub own: u8,
}

impl RelayRequest {
    /// Length of the payload, in bytes.
    pub const BYTES: usize = 17;

    /// Encodes the request as a frame's payload.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.origins.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.after.0.to_le_bytes());
        bytes[16] = self.own;
        bytes
    }

    /// Decodes a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let relay_request = Self {
            origins: fields.try_get_u64_le()?,
            after: fields.version()?,
            own: fields.try_get_u8()?,
        };
        fields.end()?;
        Ok(relay_request)
    }
}

/// Why a node refuses or closes a link. The other node logs this text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[repr(u8)]
pub enum Refuse {
    /// The node is a replica, so it has no log to send.
    #[error("the node is a replica itself")]
    NotPrimary = 1,
    /// The node has reached its limit of replicas.
    #[error("the node has reached its limit of replicas")]
    TooMany = 2,
    /// One node is a peer, the other is not.
    #[error("the nodes do not agree on who accepts writes")]
    Roles = 3,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopping = 4,
    /// The node restarted empty, and its replica keeps its records.
    #[error("the node restarted empty, and its replica keeps its records")]
    Empty = 5,
    /// The replica is shutting down.
    #[error("the replica is shutting down")]
    Leaving = 6,
    /// The replica may be promoted at any time, but it would be incomplete during a full copy.
    #[error("a replica that needs a full copy must first leave the in-sync set")]
    InSync = 7,
    /// An unknown reason, perhaps from a newer version.
    #[error("unknown reason: the other node may run a newer version")]
    Other = 255,
}

impl Refuse {
    /// Decodes a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let code = fields.try_get_u8()?;
        fields.end()?;
        use Refuse::{Empty, InSync, Leaving, NotPrimary, Roles, Stopping, TooMany};
        let known = [NotPrimary, TooMany, Roles, Stopping, Empty, Leaving, InSync];
        Ok(known.into_iter().find(|known| *known as u8 == code).unwrap_or(Refuse::Other))
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::{HashSeed, Slot, SlotClear, SlotSpan, Version};

    use super::{
        Ack, CLEAR_BYTES, FollowRequest, Guarantee, Refuse, Welcome, clear_to_bytes, parse_clear,
    };
    use crate::guarantee::AckMode;
    use crate::history::{HistoryId, ReplicationState, ShardOffset};

    #[test]
    fn only_messages_of_the_exact_length_are_accepted() {
        let offsets = vec![
            ShardOffset::up_to(Version(5)),
            ShardOffset { position: Version(9), reached: Version(11) },
        ];
        let state =
            ReplicationState { history: HistoryId(7 << 90), offsets, seed: HashSeed(5 << 100) };
        let slots = SlotSpan { first: Slot(7), last: Slot(16383) };
        let clear = SlotClear { slots, version: Version(5) };
        let clear_bytes = clear_to_bytes(clear);
        assert_eq!((parse_clear(&clear_bytes), clear_bytes.len()), (Ok(clear), CLEAR_BYTES));
        let follow = FollowRequest {
            state,
            copy: 3,
            is_peer: false,
            skips_copy: true,
            wants_replaced_deletes: true,
            needs_only_deletes: true,
            accepts_abridged: true,
            shares_usage: true,
            refuse_empty: true,
            slots: Some(slots),
            bytes_per_second: 1 << 40,
        };
        let guarantee = Guarantee { ack_mode: AckMode::AtLeast(2), ..Guarantee::default() };
        let (history, seed, flushed) = (HistoryId(1), HashSeed(1 << 127), Version(8));
        let welcome = Welcome {
            history,
            copy: 9,
            resumes: true,
            shares_usage: true,
            flushed,
            keys: 5,
            lost: 6,
            guarantee,
            seed,
        };
        let ack = Ack { sequence: 1 << 40, position: Version(6) };
        let (follow_bytes, welcome_bytes, ack_bytes) =
            (follow.to_bytes(), welcome.to_bytes(), ack.to_bytes());
        assert_eq!(FollowRequest::parse(&follow_bytes), Ok(follow));
        assert_eq!(Welcome::parse(&welcome_bytes), Ok(welcome));
        assert_eq!(Ack::parse(&ack_bytes), Ok(ack));
        assert_eq!(welcome_bytes.len(), Welcome::BYTES);
        let longest =
            vec![ShardOffset::default(); usize::from(ringcache_engine::limits::SHARDS_MAX)];
        let state = ReplicationState { offsets: longest, ..ReplicationState::default() };
        let longest = FollowRequest { state, slots: Some(slots), ..FollowRequest::default() };
        assert_eq!(longest.to_bytes().len(), FollowRequest::BYTES_MAX);
        let is_refused = |bytes: &[u8], refused: fn(&[u8]) -> bool| {
            (0..bytes.len()).for_each(|length| assert!(refused(&bytes[..length])));
            assert!(refused(&[bytes, &[0]].concat()));
        };
        is_refused(&follow_bytes, |bytes| FollowRequest::parse(bytes).is_err());
        is_refused(&welcome_bytes, |bytes| Welcome::parse(bytes).is_err());
        is_refused(&ack_bytes, |bytes| Ack::parse(bytes).is_err());
        is_refused(&clear_bytes, |bytes| parse_clear(bytes).is_err());
        assert!(parse_clear(&[0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 64]).is_err(), "no such slot");
        assert_eq!(Refuse::parse(&[2]), Ok(Refuse::TooMany));
        assert_eq!(Refuse::parse(&[77]), Ok(Refuse::Other));
    }
}
