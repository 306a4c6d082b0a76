//! Frames: the wire format of a link after its handshake.
//!
//! ```text
//!  0          4      5       6        8            16            20           24
//! +----------+------+-------+--------+------------+-------------+------------+- - - - - - +
//! | payload  | kind | flags | zero   | sequence   | CRC32C of   | CRC32C of  | payload    |
//! | bytes u32| u8   | u8    | u16    | u64        | payload u32 | 0 .. 20    |            |
//! +----------+------+-------+--------+------------+-------------+------------+- - - - - - +
//! ```
//!
//! Integers are little-endian. A damaged header ends the link, because the start of the next frame
//! is unknown. A damaged payload is requested again (`Nack`).

use ringcache_engine::checksum::crc32c;
use ringcache_engine::limits::ITEM_BYTES_MAX;

use crate::limits::{LINK_LARGE_SLACK_BYTES, LINK_PAYLOAD_BYTES_MAX};
pub use crate::wire::frame_error::FrameError;
use crate::wire::message::{Ack, CLEAR_BYTES, FollowRequest, RelayRequest, Welcome};

/// Length of the header, in bytes.
pub const HEADER_BYTES: usize = 24;

/// The kind of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// From the replica: its replication state, as the first frame
    /// ([`crate::wire::message::FollowRequest`]).
    Follow = 1,
    /// From the primary: how the link continues ([`crate::wire::message::Welcome`]).
    Welcome = 2,
    /// From either end: why the link ends ([`crate::wire::message::Refuse`]).
    Refuse = 3,
    /// From the primary: a position and a batch of records.
    Records = 4,
    /// From the primary: one large record. It is preceded by the version up to which it may have
    /// been changed in place, and by the length of its head.
    Large = 5,
    /// From the replica: the applied sequence and position ([`crate::wire::message::Ack`]).
    Ack = 6,
    /// From the replica: the payload of the frame with this sequence was damaged. The primary must
    /// send it again, with everything after it.
    Nack = 7,
    /// From either end: a heartbeat. The other end returns the payload.
    Ping = 8,
    /// From either end: the answer to a ping.
    Pong = 9,
    /// In a comparison: a request ([`crate::verify::messages::VerifyRequest`]).
    VerifyRequest = 10,
    /// In a comparison: a part of a reply ([`crate::verify::messages::VerifyReply`]).
    VerifyReply = 11,
    /// From a peer: a request for writes of other nodes ([`crate::wire::message::RelayRequest`]).
    Relay = 12,
    /// From the primary: the replica must remove all records of some slots
    /// ([`crate::wire::message::parse_clear`]).
    Clear = 13,
    /// From the primary: its evictions and reads ([`crate::wire::usage`]).
    Usage = 14,
    /// From the replica: its reads, and the records that it lacks.
    UsageReply = 15,
    /// In a rewind: a request or its confirmation ([`crate::rewind::RewindRequest`]).
    Rewind = 16,
}

impl FrameKind {
    /// All kinds.
    pub const ALL: [FrameKind; 16] = [
        FrameKind::Follow,
        FrameKind::Welcome,
        FrameKind::Refuse,
        FrameKind::Records,
        FrameKind::Large,
        FrameKind::Ack,
        FrameKind::Nack,
        FrameKind::Ping,
        FrameKind::Pong,
        FrameKind::VerifyRequest,
        FrameKind::VerifyReply,
        FrameKind::Relay,
        FrameKind::Clear,
        FrameKind::Usage,
        FrameKind::UsageReply,
        FrameKind::Rewind,
    ];

    fn of(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Maximum length of the payload, in bytes.
    fn payload_bytes_max(self) -> u32 {
        match self {
            FrameKind::Follow => FollowRequest::BYTES_MAX as u32,
            FrameKind::Welcome => Welcome::BYTES as u32,
            FrameKind::Ack => Ack::BYTES as u32,
            FrameKind::Relay => RelayRequest::BYTES as u32,
            FrameKind::Clear => CLEAR_BYTES as u32,
            FrameKind::Nack => 0,
            FrameKind::Refuse => 1,
            FrameKind::Ping | FrameKind::Pong => 8,
            FrameKind::Records
            | FrameKind::VerifyRequest
            | FrameKind::Usage
            | FrameKind::UsageReply
            | FrameKind::Rewind
            | FrameKind::VerifyReply => LINK_PAYLOAD_BYTES_MAX,
            FrameKind::Large => ITEM_BYTES_MAX + LINK_LARGE_SLACK_BYTES,
        }
    }

    /// Whether a damaged frame of this kind can be requested again.
    pub fn is_repeatable(self) -> bool {
        matches!(self, FrameKind::Records | FrameKind::Large | FrameKind::Clear | FrameKind::Usage)
    }
}

/// The records are one LZ4 block, after their uncompressed length.
pub const FLAG_LZ4: u8 = 1;
/// The first frame after a `Nack`. It has the sequence of the damaged frame.
pub const FLAG_REWOUND: u8 = 2;
/// The full copy is complete after this frame.
pub const FLAG_COPY_END: u8 = 4;
/// More records follow. The number before the records is not a position, but the version up to
/// which they may include changes in place.
pub const FLAG_IN_PART: u8 = 8;
const FLAGS_KNOWN: u8 = FLAG_LZ4 | FLAG_REWOUND | FLAG_COPY_END | FLAG_IN_PART;

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// Length of the payload.
    pub payload_bytes: u32,
    /// The kind of the frame.
    pub kind: FrameKind,
    /// The `FLAG_...` bits.
    pub flags: u8,
    /// For records and clears: counts their frames on this link, starting at 1. For a `Ping`: the
    /// number of frames before it ([`crate::wire::liveness`]). For a `Nack`: the sequence of the
    /// damaged frame. For an `Ack`: 1 while the replica's compression is behind, which earlier
    /// releases ignore. Otherwise zero.
    pub sequence: u64,
    /// CRC32C of the payload. For a `Large` only of the part before the value, because the record
    /// has its own checksum.
    pub payload_crc: u32,
}

impl FrameHeader {
    /// Length of the whole frame, in bytes.
    pub fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.payload_bytes as usize
    }

    /// Encodes the header.
    pub fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&self.payload_bytes.to_le_bytes());
        bytes[4] = self.kind as u8;
        bytes[5] = self.flags;
        bytes[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.payload_crc.to_le_bytes());
        let crc = crc32c(&bytes[..20]);
        bytes[20..24].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes and checks a header.
    ///
    /// Errors: the checksum does not match, the kind or a flag is unknown, or the payload is too
    /// long.
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let word =
            |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        if crc32c(&bytes[..20]) != word(20) {
            return Err(FrameError::Header);
        }
        let kind = FrameKind::of(bytes[4]).ok_or(FrameError::Kind(bytes[4]))?;
        if bytes[5] & !FLAGS_KNOWN != 0 || bytes[6..8] != [0, 0] {
            return Err(FrameError::Kind(bytes[4]));
        }
        let payload_bytes = word(0);
        if payload_bytes > kind.payload_bytes_max() {
            return Err(FrameError::Long(payload_bytes));
        }
        let sequence = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
        Ok(Self { payload_bytes, kind, flags: bytes[5], sequence, payload_crc: word(16) })
    }
}

/// Appends a frame.
pub fn push(out: &mut Vec<u8>, kind: FrameKind, flags: u8, sequence: u64, payload: &[u8]) {
    push_parts(out, kind, flags, sequence, &[payload]);
}

/// Appends a frame whose payload consists of several parts.
pub fn push_parts(out: &mut Vec<u8>, kind: FrameKind, flags: u8, sequence: u64, parts: &[&[u8]]) {
    let start = open(out);
    parts.iter().for_each(|part| out.extend_from_slice(part));
    seal(out, start, kind, flags, sequence);
}

/// Starts a frame by reserving space for its header. Append the payload, then pass the returned
/// offset to [`seal`].
pub fn open(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.resize(start + HEADER_BYTES, 0);
    start
}

/// Completes the frame that was started at `start` by writing its header. Returns the length of the
/// frame.
pub fn seal(out: &mut [u8], start: usize, kind: FrameKind, flags: u8, sequence: u64) -> usize {
    let payload = &out[start + HEADER_BYTES..];
    let measured = (payload.len(), crc32c(payload));
    seal_measured(&mut out[start..], kind, flags, sequence, measured)
}

/// Like [`seal`], for a `frame` whose payload includes pinned values. The last argument is the
/// length and the checksum of the payload.
pub fn seal_measured(
    frame: &mut [u8],
    kind: FrameKind,
    flags: u8,
    sequence: u64,
    (payload_bytes, payload_crc): (usize, u32),
) -> usize {
    let payload_bytes = u32::try_from(payload_bytes).expect("the length of a payload is limited");
    let header = FrameHeader { payload_bytes, kind, flags, sequence, payload_crc };
    frame[..HEADER_BYTES].copy_from_slice(&header.to_bytes());
    header.frame_bytes()
}

/// Whether `bytes` begin with a complete frame of `kind`.
///
/// Errors: the bytes are not a frame, or one of another kind.
pub fn begins_with(bytes: &[u8], kind: FrameKind) -> Result<bool, FrameError> {
    let Some(head) = bytes.first_chunk() else { return Ok(false) };
    let header = FrameHeader::parse(head)?;
    if header.kind != kind {
        return Err(FrameError::Malformed("wrong kind for the first frame"));
    }
    Ok(bytes.len() >= header.frame_bytes())
}

/// A received frame.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'b> {
    /// The decoded header.
    pub header: FrameHeader,
    /// The payload. If its record is too large, only the part before the value.
    pub payload: &'b [u8],
    /// Whether the checksum matches. Only false for kinds that can be requested again.
    pub is_intact: bool,
}

impl Frame<'_> {
    /// Whether the value of its record is longer than the receiver accepts.
    pub fn is_too_large(&self) -> bool {
        self.payload.len() < self.header.payload_bytes as usize
    }
}

/// Splits received bytes into frames.
#[derive(Default)]
pub struct FrameReader {
    buffer: Vec<u8>,
    consumed: usize,
    /// Bytes still to arrive that belong to a frame which was already removed. They are skipped.
    to_skip: usize,
}

impl FrameReader {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        let to_skip = self.to_skip.min(bytes.len());
        self.to_skip -= to_skip;
        let bytes = &bytes[to_skip..];
        if self.consumed == self.buffer.len() {
            self.buffer.clear();
            self.consumed = 0;
        } else if self.consumed > self.buffer.len() / 2 {
            self.buffer.drain(..self.consumed);
            self.consumed = 0;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// The bytes that have not been processed, starting with the next frame.
    pub fn waiting(&self) -> &[u8] {
        &self.buffer[self.consumed..]
    }

    /// Number of bytes that have not been processed.
    pub fn len(&self) -> usize {
        self.buffer.len() - self.consumed
    }

    /// Whether all bytes have been processed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the next frame if it is complete, without removing it: call [`FrameReader::advance`]
    /// for that. If a value is longer than `value_bytes_max`, the frame is returned without it as
    /// soon as the part before it has arrived.
    pub fn front(&self, value_bytes_max: u32) -> Result<Option<Frame<'_>>, FrameError> {
        let waiting = self.waiting();
        let Some(head) = waiting.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
        let header = FrameHeader::parse(head)?;
        let is_large = header.kind == FrameKind::Large;
        let is_too_large = is_large
            && header.payload_bytes > value_bytes_max.saturating_add(LINK_LARGE_SLACK_BYTES);
        let arrived = &waiting[HEADER_BYTES..header.frame_bytes().min(waiting.len())];
        let whole = (arrived.len() == header.payload_bytes as usize).then_some(arrived);
        let head = if is_large { large_head(arrived)? } else { whole };
        if whole.is_some() && head.is_none() {
            return Err(FrameError::Malformed("a large record without a head"));
        }
        let (Some(payload), Some(checked)) = (if is_too_large { head } else { whole }, head) else {
            return Ok(None);
        };
        let is_intact = crc32c(checked) == header.payload_crc;
        if !is_intact && !header.kind.is_repeatable() {
            return Err(FrameError::Payload);
        }
        Ok(Some(Frame { header, payload, is_intact }))
    }

    /// Whether the next frame is complete or invalid.
    pub fn has_frame(&self) -> bool {
        let head = self.waiting().first_chunk::<HEADER_BYTES>();
        head.is_some_and(|head| {
            FrameHeader::parse(head).is_ok_and(|header| self.len() >= header.frame_bytes())
        })
    }

    /// Removes the next frame, whose length is `frame_bytes`. If a part has not arrived yet, it is
    /// skipped when it does.
    pub fn advance(&mut self, frame_bytes: usize) {
        assert!(self.to_skip == 0, "the previous frame has arrived completely");
        self.to_skip = frame_bytes.saturating_sub(self.len());
        self.consumed = self.buffer.len().min(self.consumed + frame_bytes);
        if self.consumed == self.buffer.len() {
            self.buffer.clear();
            self.buffer.shrink_to(LINK_PAYLOAD_BYTES_MAX as usize);
            self.consumed = 0;
        }
    }
}

/// Maximum length of a large record's payload before the value, including the record's header and
/// key.
const LARGE_HEAD_MAX: usize = LARGE_RECORD_AT + 512;

/// The part of a large record's payload that the frame's checksum covers, if it has arrived.
fn large_head(payload: &[u8]) -> Result<Option<&[u8]>, FrameError> {
    let Some(length) = payload.get(8..).and_then(|rest| rest.first_chunk::<4>()) else {
        return Ok(None);
    };
    let end = (u32::from_le_bytes(*length) as usize).saturating_add(LARGE_RECORD_AT);
    if end > LARGE_HEAD_MAX {
        return Err(FrameError::Malformed("a large record without a head"));
    }
    Ok(payload.get(..end))
}

/// Offset of the record in the payload of a `Large`.
pub const LARGE_RECORD_AT: usize = 12;

#[cfg(test)]
mod tests;
