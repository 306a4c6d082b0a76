//! Encodes and decodes the messages between the two primaries of a move. Their bytes are the same
//! in all formats.
//!
//! ```text
//! [kind, 2][number of words, 2][CRC32C of everything else, 4][words of 8 bytes]
//! ```

use super::{DecodeError, FRAME_HEADER_BYTES, Reader, Writer};
use crate::duties::{MoveReply, MoveRequest};
use crate::format;
use crate::topology::HandoverToken;

const UNKNOWN: DecodeError = DecodeError::Invalid("unknown message about a hand-over");

/// The length of the whole message that begins with `header`: at most 512 KiB.
pub fn move_message_bytes(header: &[u8; FRAME_HEADER_BYTES]) -> usize {
    FRAME_HEADER_BYTES + 8 * usize::from(u16::from_le_bytes([header[2], header[3]]))
}

impl MoveRequest {
    /// Returns the bytes of the request.
    pub fn encode(self) -> Vec<u8> {
        let (kind, token) = match self {
            Self::Begin(token) => (0, token),
            Self::Fence(token) => (1, token),
            Self::CatchUp(token) => (2, token),
        };
        encode(kind, &[token.number, token.source_term, token.target_term])
    }

    /// Errors: the message is truncated, corrupted or of an unknown kind.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (kind, words) = decode(bytes)?;
        let [number, source_term, target_term] = words[..] else { return Err(UNKNOWN) };
        let token = HandoverToken { number, source_term, target_term };
        let kinds = [Self::Begin, Self::Fence, Self::CatchUp];
        kinds.get(usize::from(kind)).map(|request| request(token)).ok_or(UNKNOWN)
    }
}

impl MoveReply {
    /// Returns the bytes of the reply.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Unknown => encode(0, &[]),
            Self::Serving { flushed, bytes, keys } => encode(1, &[*flushed, *bytes, *keys]),
            Self::Fenced { flushed, positions } => {
                encode(2, &[&[*flushed], &positions[..]].concat())
            }
        }
    }

    /// Errors: the message is truncated, corrupted or of an unknown kind.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (kind, words) = decode(bytes)?;
        match (kind, &words[..]) {
            (0, []) => Ok(Self::Unknown),
            (1, &[flushed, bytes, keys]) => Ok(Self::Serving { flushed, bytes, keys }),
            (2, &[flushed, ref positions @ ..]) => {
                Ok(Self::Fenced { flushed, positions: positions.to_vec() })
            }
            _ => Err(UNKNOWN),
        }
    }
}

fn encode(kind: u16, words: &[u64]) -> Vec<u8> {
    let mut out = Writer { format: format::FIRST, ..Writer::default() };
    out.u16(kind).u16(words.len() as u16).u16(0).u16(0);
    words.iter().for_each(|word| _ = out.u64(*word));
    let checksum = crc_fast::crc32_iscsi(&out.bytes);
    out.bytes[4..FRAME_HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    out.bytes
}

fn decode(bytes: &[u8]) -> Result<(u16, Vec<u64>), DecodeError> {
    let mut input = Reader::new(bytes);
    let (kind, count, _checksum) = (input.u16()?, input.u16()?, input.take(4)?);
    let words = (0..count).map(|_| input.u64()).collect::<Result<Vec<_>, _>>()?;
    input.end()?;
    (encode(kind, &words) == bytes).then_some((kind, words)).ok_or(DecodeError::Checksum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_read_as_they_were_written() {
        let token = HandoverToken { number: u64::MAX, source_term: 2, target_term: 3 };
        for request in
            [MoveRequest::Begin, MoveRequest::Fence, MoveRequest::CatchUp].map(|it| it(token))
        {
            assert_eq!(MoveRequest::decode(&request.encode()), Ok(request));
        }
        let fenced = MoveReply::Fenced { flushed: 7, positions: vec![8, 1 << 60] };
        let bytes = fenced.encode();
        for reply in [MoveReply::Unknown, MoveReply::Serving { flushed: 7, bytes: 9, keys: 4 }] {
            assert_eq!(MoveReply::decode(&reply.encode()), Ok(reply));
        }
        assert_eq!(MoveReply::decode(&bytes), Ok(fenced));
        assert_eq!(move_message_bytes(bytes.first_chunk().unwrap()), bytes.len());
        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(MoveReply::decode(&damaged).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn the_released_layout_is_kept() {
        let token = HandoverToken { number: 1, source_term: 2, target_term: 3 };
        let mut expected = vec![1, 0, 3, 0, 0, 0, 0, 0];
        expected.extend([1_u64, 2, 3].iter().flat_map(|word| word.to_le_bytes()));
        let checksum = crc_fast::crc32_iscsi(&expected);
        expected[4..8].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(MoveRequest::Fence(token).encode(), expected);
    }
}
