//! The protocol of a comparison: one node sends requests, the other replies.
//!
//! The payload of a frame is a byte for the kind of request or reply, followed by its fields in
//! little-endian order.

use bytes::Buf;
use ringcache_engine::limits::{SHARDS_MAX, SLOTS};
use ringcache_engine::{
    Checksums, Expiry, HashRange, HashSeed, KeyHash, KeyTrace, RecordDigest, Seconds, SlotDigest,
    SlotSet, SlotSpan, Version,
};

use super::NodePosition;
use crate::limits::{REPLICAS_MAX, VERIFY_KEYS_PER_FRAME};
use crate::role::Role;
use crate::wire::frame::FrameError;
use crate::wire::message::Fields;

/// A request from the node that runs the comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VerifyRequest {
    /// Requests the state of the node.
    Position,
    /// Requests the digests of the records before these positions. The positions and the hash seed
    /// are those of the primary.
    Digests(HashSeed, Vec<Version>),
    /// Requests the records in these slots whose hashes are in this range.
    List(SlotSet, HashRange),
    /// Requests the records of these keys.
    ReadKeys(Vec<KeyHash>),
    /// Requests that the records of these keys are sent to all followers again. The seed is that of
    /// the node that has lost them.
    Resend(HashSeed, Vec<KeyTrace>),
    /// Like `Digests`, for slots that move. Only nodes of a cluster that announce it read this.
    DigestsOf(SlotSpan, Checksums, HashSeed, Vec<Version>),
}

/// One frame of the reply to a [`VerifyRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VerifyReply {
    /// The state of the node. The only part.
    Position(NodePosition),
    /// The node is still working on the reply.
    Working,
    /// The digests of all slots. The last part.
    Digests(Vec<SlotDigest>),
    /// Some records. More parts follow.
    Records(Vec<RecordDigest>),
    /// The end of the records.
    Done,
    /// There are too many records for one list. The only part.
    TooMany,
    /// The reason for a failure. The last part.
    Failed(String),
}

const TOMBSTONE: u8 = 1;
const DAMAGED: u8 = 2;

impl VerifyRequest {
    /// Encodes the payload.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            VerifyRequest::Position => vec![1],
            VerifyRequest::Digests(seed, positions) => {
                let mut bytes = vec![2];
                bytes.extend_from_slice(&seed.0.to_le_bytes());
                put_versions(positions, &mut bytes);
                bytes
            }
            VerifyRequest::DigestsOf(slots, checksums, seed, positions) => {
                let mut bytes = vec![6, u8::from(*checksums == Checksums::Recomputed)];
                bytes.extend([slots.first, slots.last].iter().flat_map(|it| it.0.to_le_bytes()));
                bytes.extend_from_slice(&seed.0.to_le_bytes());
                put_versions(positions, &mut bytes);
                bytes
            }
            VerifyRequest::List(slots, HashRange { first, last }) => {
                let mut bytes = vec![3];
                let words = slots.words().iter().chain([first, last]);
                words.for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
                bytes
            }
            VerifyRequest::ReadKeys(hashes) => {
                let mut bytes = vec![4];
                bytes.extend_from_slice(&(hashes.len() as u32).to_le_bytes());
                hashes.iter().for_each(|hash| bytes.extend_from_slice(&hash.0.to_le_bytes()));
                bytes
            }
            VerifyRequest::Resend(seed, traces) => {
                let mut bytes = vec![5];
                bytes.extend_from_slice(&seed.0.to_le_bytes());
                bytes.extend_from_slice(&(traces.len() as u32).to_le_bytes());
                for KeyTrace { tag, first, last } in traces {
                    bytes.extend_from_slice(&tag.to_le_bytes());
                    bytes.extend_from_slice(&first.to_le_bytes());
                    bytes.extend_from_slice(&last.to_le_bytes());
                }
                bytes
            }
        }
    }

    /// Decodes a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let request = match fields.try_get_u8()? {
            1 => VerifyRequest::Position,
            2 => VerifyRequest::Digests(
                HashSeed(fields.try_get_u128_le()?),
                take_versions(&mut fields)?,
            ),
            3 => {
                let mut words = [0; SLOTS / 64];
                for word in &mut words {
                    *word = fields.try_get_u64_le()?;
                }
                VerifyRequest::List(
                    SlotSet::from_words(words),
                    HashRange { first: fields.try_get_u64_le()?, last: fields.try_get_u64_le()? },
                )
            }
            4 => {
                let count = bounded(fields.try_get_u32_le()?)?;
                VerifyRequest::ReadKeys(
                    (0..count)
                        .map(|_| fields.try_get_u64_le().map(KeyHash))
                        .collect::<Result<_, _>>()?,
                )
            }
            5 => {
                let (seed, count) =
                    (HashSeed(fields.try_get_u128_le()?), bounded(fields.try_get_u32_le()?)?);
                VerifyRequest::Resend(
                    seed,
                    (0..count).map(|_| take_trace(&mut fields)).collect::<Result<_, _>>()?,
                )
            }
            6 => {
                let checksums = if fields.try_get_u8()? == 0 {
                    Checksums::Stored
                } else {
                    Checksums::Recomputed
                };
                let (slots, seed) = (fields.slots()?, HashSeed(fields.try_get_u128_le()?));
                VerifyRequest::DigestsOf(slots, checksums, seed, take_versions(&mut fields)?)
            }
            _ => return Err(FrameError::Malformed("an unknown request")),
        };
        fields.end()?;
        Ok(request)
    }
}

impl VerifyReply {
    /// Encodes the payload.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self {
            VerifyReply::Position(position) => position_bytes(position),
            VerifyReply::Working => vec![2],
            VerifyReply::Digests(digests) => {
                let mut bytes = vec![3];
                for SlotDigest { sum, records } in digests {
                    bytes.extend_from_slice(&sum.to_le_bytes());
                    bytes.extend_from_slice(&records.to_le_bytes());
                }
                bytes
            }
            VerifyReply::Records(records) => {
                let mut bytes = vec![4];
                bytes.extend_from_slice(&(records.len() as u32).to_le_bytes());
                records.iter().for_each(|record| put_record(record, &mut bytes));
                bytes
            }
            VerifyReply::Done => vec![5],
            VerifyReply::Failed(reason) => [&[6], reason.as_bytes()].concat(),
            VerifyReply::TooMany => vec![7],
        }
    }

    /// Decodes a payload.
    pub fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let reply = match fields.try_get_u8()? {
            1 => VerifyReply::Position(take_position(&mut fields)?),
            2 => VerifyReply::Working,
            3 => {
                let digest = |_| {
                    Ok(SlotDigest {
                        sum: fields.try_get_u64_le()?,
                        records: fields.try_get_u64_le()?,
                    })
                };
                VerifyReply::Digests((0..SLOTS).map(digest).collect::<Result<_, FrameError>>()?)
            }
            4 => {
                let count = bounded(fields.try_get_u32_le()?)?;
                VerifyReply::Records(
                    (0..count).map(|_| take_record(&mut fields)).collect::<Result<_, _>>()?,
                )
            }
            5 => VerifyReply::Done,
            6 => return Ok(VerifyReply::Failed(String::from_utf8_lossy(fields).into_owned())),
            7 => VerifyReply::TooMany,
            _ => return Err(FrameError::Malformed("an unknown reply")),
        };
        fields.end()?;
        Ok(reply)
    }
}

fn bounded(count: u32) -> Result<usize, FrameError> {
    let count = count as usize;
    (count <= VERIFY_KEYS_PER_FRAME)
        .then_some(count)
        .ok_or(FrameError::Malformed("too many entries"))
}

fn put_versions(versions: &[Version], bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&(versions.len() as u16).to_le_bytes());
    versions.iter().for_each(|version| bytes.extend_from_slice(&version.0.to_le_bytes()));
}

fn take_versions(fields: &mut &[u8]) -> Result<Vec<Version>, FrameError> {
    let count = fields.try_get_u16_le()?;
    if count == 0 || count > SHARDS_MAX {
        return Err(FrameError::Malformed("invalid number of shards"));
    }
    (0..count).map(|_| fields.version()).collect()
}

fn position_bytes(position: &NodePosition) -> Vec<u8> {
    let mut bytes = vec![1];
    bytes.extend_from_slice(&position.node.to_le_bytes());
    bytes.push(position.role as u8);
    put_versions(&position.positions, &mut bytes);
    bytes.extend_from_slice(&(position.follows.len() as u16).to_le_bytes());
    for (node, applied) in &position.follows {
        bytes.extend_from_slice(&node.to_le_bytes());
        put_versions(applied, &mut bytes);
    }
    bytes.extend_from_slice(&position.flushed.0.to_le_bytes());
    bytes.extend_from_slice(&position.seconds.0.to_le_bytes());
    bytes.extend_from_slice(&position.wall.0.to_le_bytes());
    bytes.extend_from_slice(&position.lost.to_le_bytes());
    bytes.extend_from_slice(&position.records.to_le_bytes());
    bytes.extend_from_slice(&position.seed.0.to_le_bytes());
    bytes
}

fn take_position(fields: &mut &[u8]) -> Result<NodePosition, FrameError> {
    let (node, role) = (fields.try_get_u128_le()?, Role::of(fields.try_get_u8()?));
    let positions = take_versions(fields)?;
    let followed = fields.try_get_u16_le()?;
    if usize::from(followed) > REPLICAS_MAX {
        return Err(FrameError::Malformed("too many followed nodes"));
    }
    let source = |_| Ok((fields.try_get_u128_le()?, take_versions(fields)?));
    let follows = (0..followed).map(source).collect::<Result<_, FrameError>>()?;
    Ok(NodePosition {
        node,
        role,
        positions,
        follows,
        flushed: fields.version()?,
        seconds: Seconds(fields.try_get_u32_le()?),
        wall: Seconds(fields.try_get_u32_le()?),
        lost: fields.try_get_u64_le()?,
        records: fields.try_get_u64_le()?,
        seed: HashSeed(fields.try_get_u128_le()?),
    })
}

fn take_trace(fields: &mut &[u8]) -> Result<KeyTrace, FrameError> {
    Ok(KeyTrace {
        tag: fields.try_get_u32_le()?,
        first: fields.try_get_u64_le()?,
        last: fields.try_get_u64_le()?,
    })
}

fn put_record(record: &RecordDigest, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&record.hash.0.to_le_bytes());
    bytes.extend_from_slice(&record.version.0.to_le_bytes());
    bytes.extend_from_slice(&record.crc.to_le_bytes());
    bytes.extend_from_slice(&record.expiry.to_bits().to_le_bytes());
    let tombstone = if record.is_tombstone { TOMBSTONE } else { 0 };
    bytes.push(tombstone | if record.is_damaged { DAMAGED } else { 0 });
}

fn take_record(fields: &mut &[u8]) -> Result<RecordDigest, FrameError> {
    let (hash, version) = (KeyHash(fields.try_get_u64_le()?), fields.version()?);
    let (crc, expiry, flags) = (
        fields.try_get_u32_le()?,
        Expiry::from_bits(fields.try_get_u32_le()?),
        fields.try_get_u8()?,
    );
    let (is_tombstone, is_damaged) = (flags & TOMBSTONE != 0, flags & DAMAGED != 0);
    Ok(RecordDigest { hash, version, crc, expiry, is_tombstone, is_damaged })
}

#[cfg(test)]
mod tests {
    use ringcache_engine::limits::SLOTS;
    use ringcache_engine::{
        Checksums, Expiry, HashRange, HashSeed, KeyHash, KeyTrace, RecordDigest, Seconds, Slot,
        SlotDigest, SlotSet, SlotSpan, Version,
    };

    use super::{Role, VerifyReply, VerifyRequest};
    use crate::verify::NodePosition;

    #[test]
    fn only_requests_of_the_exact_length_are_accepted() {
        let digests_of = |first, last| {
            let slots = SlotSpan { first: Slot(first), last: Slot(last) };
            VerifyRequest::DigestsOf(slots, Checksums::Stored, HashSeed(8), vec![Version(5)])
        };
        for invalid in [digests_of(4, 3), digests_of(0, 16_384)] {
            assert!(VerifyRequest::parse(&invalid.to_bytes()).is_err());
        }
        let mut slots = SlotSet::default();
        [0, 63, 64, 16_383].into_iter().for_each(|slot| slots.insert(Slot(slot)));
        for request in [
            VerifyRequest::Position,
            digests_of(3, 16_383),
            VerifyRequest::Digests(HashSeed(8), vec![Version(5), Version(u64::MAX)]),
            VerifyRequest::List(slots, HashRange { first: 1, last: 1 << 63 }),
            VerifyRequest::ReadKeys(vec![KeyHash(1), KeyHash(u64::MAX)]),
            VerifyRequest::Resend(
                HashSeed(9 << 90),
                vec![KeyTrace { tag: 1, first: 2, last: u64::MAX }],
            ),
        ] {
            let bytes = request.to_bytes();
            assert_eq!(VerifyRequest::parse(&bytes), Ok(request));
            assert!((0..bytes.len()).all(|length| VerifyRequest::parse(&bytes[..length]).is_err()));
            assert!(VerifyRequest::parse(&[&bytes[..], &[0]].concat()).is_err());
        }
        assert!(
            VerifyRequest::parse(&[9]).is_err() && VerifyRequest::parse(&[2, 0, 0]).is_err(),
            "an unknown kind, or zero shards"
        );
    }

    #[test]
    fn only_replies_of_the_exact_length_are_accepted() {
        let position = NodePosition {
            node: 1 << 100,
            role: Role::Replica,
            positions: vec![Version(3)],
            follows: vec![(7, vec![Version(1), Version(0)])],
            flushed: Version(2),
            seconds: Seconds(9),
            wall: Seconds(8),
            lost: 4,
            records: 1 << 40,
            seed: HashSeed(1 << 99),
        };
        let record = RecordDigest {
            hash: KeyHash(11),
            version: Version(12),
            crc: 13,
            expiry: Expiry::at(Seconds(14)),
            is_tombstone: true,
            is_damaged: false,
        };
        let records =
            vec![record, RecordDigest { is_tombstone: false, is_damaged: true, ..record }];
        let digests = vec![SlotDigest { sum: u64::MAX, records: 2 }; SLOTS];
        for reply in [
            VerifyReply::Position(position),
            VerifyReply::Working,
            VerifyReply::Records(records),
            VerifyReply::Done,
            VerifyReply::TooMany,
        ] {
            let bytes = reply.to_bytes();
            assert_eq!(VerifyReply::parse(&bytes), Ok(reply));
            assert!((0..bytes.len()).all(|length| VerifyReply::parse(&bytes[..length]).is_err()));
            assert!(VerifyReply::parse(&[&bytes[..], &[0]].concat()).is_err());
        }
        for reply in [VerifyReply::Digests(digests), VerifyReply::Failed("no".to_owned())] {
            assert_eq!(VerifyReply::parse(&reply.to_bytes()), Ok(reply));
        }
    }
}
