//! The wire format of forwarded commands and their replies.
//!
//! ```text
//! [payload bytes, 4][number, 8][epoch, 8][slot, 2][kind, 2][checksum, 4][payload]
//! ```
//!
//! Numbers are little-endian. The checksum (CRC-32C) protects the header, so that no client gets
//! another client's reply. The payload is a client's command or the reply to it, which memcached's
//! protocol does not protect either. The payload of a flush starts with the version up to which all
//! nodes delete their records.

use ringcache_engine::checksum::crc32c;
use ringcache_engine::limits::{ITEM_BYTES_MAX, SLOTS};
use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Slot, Version};

/// Length of a header.
pub const HEADER_BYTES: usize = 28;
/// No command of a client has this number, so a reply with it only shows that the link works.
pub const PROBE_NUMBER: u64 = u64::MAX;
/// Nor has this one. A reply with it says that heavy writers must wait for the sender's compression
/// if its payload is the byte 1, and otherwise that they may continue. Earlier releases ignore it.
pub const PACE_NUMBER: u64 = u64::MAX - 1;
/// A node that knows [`ForwardKind::Request`] greets with this number in the place of a worker.
pub const TERMS_REVISION: u16 = 1;
/// One that also accepts the rewind of a former primary greets with this number.
pub const REWIND_REVISION: u16 = 2;
/// The bytes of a payload in addition to its value.
const LINE_BYTES_MAX: u32 = 64 * 1024;
const PAYLOAD_BYTES_MAX: u32 = ITEM_BYTES_MAX + LINE_BYTES_MAX;
/// The limit of a reader that expects no values: enough for any topology.
const DEFAULT_BYTES_MAX: u32 = 8 << 20;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardKind {
    /// A command for a key in this slot.
    Command(Slot),
    /// The reply to a command.
    Reply,
    /// The reply to a failed write whose change the replicas may lack. The payload cannot say so
    /// if the client has asked for no reply. Earlier releases take it for a [`ForwardKind::Reply`].
    UnconfirmedReply,
    /// The node does not serve the command's slot, and has not executed it. If it has refused a
    /// flush because of newer records, the payload is their latest version.
    NotServed,
    /// A flush, for the primary that serves this slot: see [`parse_flush`].
    Flush(Slot),
    /// The check of a copy of a key in this slot, or its answer. This kind and the later ones need
    /// cluster format 4, and `payloads.rs` has their payloads.
    Check(Slot),
    /// A read for a replica of this slot, or its reply. An empty reply means: ask the primary.
    ReplicaRead(Slot),
    /// A replica asks for the positions of its primary's log, or gets them.
    Positions,
    /// A proxy asks for the topology, or gets it.
    Routes,
    /// A request for a key in this slot that begins with its terms: see `terms.rs`. This kind and
    /// the next one are only for nodes that greet with [`TERMS_REVISION`].
    Request(Slot),
    /// The value that a replica has, however old. Empty if the sender has no use for it.
    Value,
}

/// Returns the version up to which all nodes delete their records, and the client's command.
pub fn parse_flush(payload: &[u8]) -> Result<(Version, &[u8]), InvalidFrame> {
    let (version, command) = payload.split_first_chunk().ok_or(InvalidFrame)?;
    let version = Version(u64::from_le_bytes(*version));
    if version.is_possible() { Ok((version, command)) } else { Err(InvalidFrame) }
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardHeader {
    /// The type of the payload.
    pub kind: ForwardKind,
    /// Identifies the command. Its reply has the same number.
    pub number: u64,
    /// Epoch of the topology that the sender has applied.
    pub epoch: u64,
    /// Length of the payload.
    pub payload_bytes: u32,
}

/// The bytes are not a valid frame, so the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid frame of a forwarded command, or a reply of more than half of -m")]
pub struct InvalidFrame;

impl ForwardHeader {
    /// The header of a frame without a payload.
    pub fn new(kind: ForwardKind, number: u64, epoch: u64) -> Self {
        Self { kind, number, epoch, payload_bytes: 0 }
    }

    /// Encodes the header.
    pub fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let (kind, slot) = match self.kind {
            ForwardKind::Command(slot) => (0_u16, slot.0),
            ForwardKind::Reply => (1, 0),
            ForwardKind::UnconfirmedReply => (1, 1),
            ForwardKind::NotServed => (2, 0),
            ForwardKind::Flush(slot) => (3, slot.0),
            ForwardKind::Check(slot) => (4, slot.0),
            ForwardKind::ReplicaRead(slot) => (5, slot.0),
            ForwardKind::Positions => (6, 0),
            ForwardKind::Routes => (7, 0),
            ForwardKind::Request(slot) => (8, slot.0),
            ForwardKind::Value => (9, 0),
        };
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&self.payload_bytes.to_le_bytes());
        bytes[4..12].copy_from_slice(&self.number.to_le_bytes());
        bytes[12..20].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[20..22].copy_from_slice(&slot.to_le_bytes());
        bytes[22..24].copy_from_slice(&kind.to_le_bytes());
        let checksum = crc32c(&bytes[..24]);
        bytes[24..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Appends a frame with this payload, whatever `payload_bytes` says.
    #[inline]
    pub fn push(self, payload: &[&[u8]], output: &mut SendBuffer) {
        let payload_bytes = payload.iter().map(|part| part.len() as u32).sum();
        output.push(&Self { payload_bytes, ..self }.to_bytes());
        payload.iter().for_each(|part| output.push(part));
    }

    fn read(bytes: &[u8; HEADER_BYTES]) -> Result<Self, InvalidFrame> {
        let [b0, b1, b2, b3, n0, n1, n2, n3, n4, n5, n6, n7, rest @ ..] = *bytes;
        let [e0, e1, e2, e3, e4, e5, e6, e7, s0, s1, k0, k1, checksum @ ..] = rest;
        let slot = u16::from_le_bytes([s0, s1]);
        let kind = match u16::from_le_bytes([k0, k1]) {
            0 if usize::from(slot) < SLOTS => ForwardKind::Command(Slot(slot)),
            1 if slot == 1 => ForwardKind::UnconfirmedReply,
            1 => ForwardKind::Reply,
            2 => ForwardKind::NotServed,
            3 if usize::from(slot) < SLOTS => ForwardKind::Flush(Slot(slot)),
            4 if usize::from(slot) < SLOTS => ForwardKind::Check(Slot(slot)),
            5 if usize::from(slot) < SLOTS => ForwardKind::ReplicaRead(Slot(slot)),
            6 => ForwardKind::Positions,
            7 => ForwardKind::Routes,
            8 if usize::from(slot) < SLOTS => ForwardKind::Request(Slot(slot)),
            9 => ForwardKind::Value,
            _ => return Err(InvalidFrame),
        };
        let payload_bytes = u32::from_le_bytes([b0, b1, b2, b3]);
        let is_valid =
            crc32c(&bytes[..24]).to_le_bytes() == checksum && payload_bytes <= PAYLOAD_BYTES_MAX;
        let header = Self {
            kind,
            number: u64::from_le_bytes([n0, n1, n2, n3, n4, n5, n6, n7]),
            epoch: u64::from_le_bytes([e0, e1, e2, e3, e4, e5, e6, e7]),
            payload_bytes,
        };
        is_valid.then_some(header).ok_or(InvalidFrame)
    }
}

/// Splits received bytes into frames.
pub struct ForwardReader {
    buffer: Vec<u8>,
    /// Bytes at the front of `buffer` that have been consumed.
    taken: usize,
    payload_bytes_max: u32,
    /// Bytes of a truncated command that have yet to arrive.
    skipped: usize,
}

impl Default for ForwardReader {
    fn default() -> Self {
        Self::for_values(DEFAULT_BYTES_MAX)
    }
}

impl ForwardReader {
    /// A reader for values of up to `bytes_max`. A longer command is truncated, which suffices to
    /// refuse it as too large. Any other longer frame is invalid.
    pub fn for_values(bytes_max: u32) -> Self {
        Self {
            buffer: Vec::new(),
            taken: 0,
            payload_bytes_max: bytes_max + LINE_BYTES_MAX,
            skipped: 0,
        }
    }

    /// The header of the next frame and the length of its payload, if that is complete.
    #[inline]
    fn front(&self) -> Result<Option<(ForwardHeader, usize)>, InvalidFrame> {
        let Some((header, rest)) = self.buffer[self.taken..].split_first_chunk() else {
            return Ok(None);
        };
        let header = ForwardHeader::read(header)?;
        let bytes = header.payload_bytes.min(self.payload_bytes_max);
        if bytes < header.payload_bytes
            && !matches!(header.kind, ForwardKind::Command(_) | ForwardKind::Request(_))
        {
            return Err(InvalidFrame);
        }
        Ok((rest.len() >= bytes as usize).then_some((header, bytes as usize)))
    }

    /// Accepts received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        if 2 * self.taken >= self.buffer.len() {
            self.buffer.drain(..self.taken);
            self.taken = 0;
        }
        let skipped = self.skipped.min(bytes.len());
        self.skipped -= skipped;
        self.buffer.extend_from_slice(&bytes[skipped..]);
    }

    /// Returns the next complete frame.
    ///
    /// Errors: the bytes are not a valid frame.
    pub fn next_frame(&mut self) -> Result<Option<(ForwardHeader, &[u8])>, InvalidFrame> {
        let Some((header, bytes)) = self.front()? else { return Ok(None) };
        let start = self.taken + HEADER_BYTES;
        let end = start + header.payload_bytes as usize;
        self.taken = end.min(self.buffer.len());
        self.skipped = end - self.taken;
        Ok(Some((header, &self.buffer[start..start + bytes])))
    }

    /// The payloads of the complete frames that [`ForwardReader::next_frame`] will return. Their
    /// headers are not verified yet, so use them only as hints.
    pub fn upcoming(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.buffer[self.taken..];
        std::iter::from_fn(move || {
            let length = rest.split_off(..HEADER_BYTES)?.first_chunk()?;
            rest.split_off(..u32::from_le_bytes(*length) as usize)
        })
    }

    /// Whether a frame has begun to arrive, or waits to be consumed.
    pub fn is_receiving(&self) -> bool {
        self.waiting_bytes() + self.skipped > 0
    }

    /// Number of buffered bytes that have not been consumed yet.
    pub fn waiting_bytes(&self) -> usize {
        self.buffer.len() - self.taken
    }

    /// Whether [`ForwardReader::next_frame`] would return a frame or an error.
    pub fn has_frame(&self) -> bool {
        self.front() != Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::Slot;

    use super::{ForwardHeader, ForwardKind, ForwardReader, HEADER_BYTES, InvalidFrame};

    #[test]
    fn frames_survive_any_fragments() {
        let kinds = [
            ForwardKind::Command(Slot(16383)),
            ForwardKind::Reply,
            ForwardKind::UnconfirmedReply,
            ForwardKind::NotServed,
            ForwardKind::Flush(Slot(1)),
            ForwardKind::Check(Slot(2)),
            ForwardKind::ReplicaRead(Slot(3)),
            ForwardKind::Positions,
            ForwardKind::Routes,
        ];
        let header = |number: u32| ForwardHeader {
            kind: kinds[number as usize % kinds.len()],
            number: u64::MAX - u64::from(number),
            epoch: u64::MAX - u64::from(number),
            payload_bytes: number % 7,
        };
        let payload = |number: u32| vec![number as u8; number as usize % 7];
        let stream: Vec<u8> = (0..50)
            .flat_map(|number| [&header(number).to_bytes()[..], &payload(number)].concat())
            .collect();
        for fragment in [1, 5, 24, 100, stream.len()] {
            let (mut reader, mut number) = (ForwardReader::default(), 0);
            for bytes in stream.chunks(fragment) {
                reader.push(bytes);
                while reader.has_frame() {
                    let (found, bytes) = reader.next_frame().expect("valid").expect("complete");
                    assert_eq!((found, bytes), (header(number), &payload(number)[..]));
                    number += 1;
                }
                assert_eq!(reader.next_frame(), Ok(None));
            }
            assert_eq!((number, reader.waiting_bytes()), (50, 0));
        }
    }

    /// Goal: a corrupted header never leads to a reply for the wrong client.
    #[test]
    fn damaged_headers_are_refused() {
        let header =
            ForwardHeader { kind: ForwardKind::Reply, number: 7, epoch: 9, payload_bytes: 0 };
        for bit in 0..8 * HEADER_BYTES {
            let mut bytes = header.to_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let mut reader = ForwardReader::default();
            reader.push(&bytes);
            assert_eq!(reader.next_frame(), Err(InvalidFrame), "bit {bit}");
        }
    }

    #[test]
    fn slots_that_do_not_exist_are_refused() {
        let kind = ForwardKind::Command(Slot(16384));
        let mut reader = ForwardReader::default();
        let header = ForwardHeader { kind, number: 1, epoch: 1, payload_bytes: 0 };
        reader.push(&header.to_bytes());
        assert_eq!(reader.next_frame(), Err(InvalidFrame));
    }
}
