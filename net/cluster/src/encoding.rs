//! Encodes and decodes topologies, the messages between nodes, and voter files.
//!
//! All numbers are little-endian. A message, and each half of a voter file, is a **frame**: the
//! length of its payload, a checksum, and the payload, which begins with the version of its format.
//! Every list and text has a limit, so untrusted input is safe to decode. There is one encoding for
//! each value in each format. [`Writer`] and [`Reader`] hide the differences between the formats.

mod large;
mod message;
mod moves;
mod topology;
mod voter_file;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub use message::{Envelope, MESSAGE_HEAD_BYTES, REFUSAL_BYTES};
pub use moves::move_message_bytes;
pub use voter_file::{VOTER_FILE_BYTES, VOTER_FILE_BYTES_MAX, VoterFile, VoterFileWrite};

use bytes::{Buf, TryGetError};
use topology::no_group;

use crate::format::{self, FormatMismatch, FormatRange, OptionalFields};
use crate::ids::{Address, GroupId};
use crate::topology::limits::{ADDRESS_BYTES_MAX, SLOTS, entries_max};
use crate::topology::{SlotRange, Topology};

/// Bytes of a frame before its payload: the length of the payload and its checksum (CRC-32C).
pub const FRAME_HEADER_BYTES: usize = 8;

/// Why a message or a voter file cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A topology or a message has the format of another version of Ringcache.
    #[error("it has cluster {}", .0.explain("this node"))]
    Format(FormatMismatch),
    /// A voter file belongs to another version of Ringcache.
    #[error("it has voter file {}", .0.explain("this node"))]
    VoterFile(FormatMismatch),
    /// The bytes end early, are followed by others, or exceed a limit.
    #[error("the data is truncated or too long")]
    Size,
    /// The bytes have changed since they were written.
    #[error("checksum mismatch")]
    Checksum,
    /// A field has a value that no valid data has.
    #[error("invalid data: {0}")]
    Invalid(&'static str),
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Size
    }
}

/// Returns the length and the checksum of a payload.
fn read_header(header: &[u8; FRAME_HEADER_BYTES]) -> (usize, u32) {
    let [a, b, c, d, checksum @ ..] = *header;
    (u32::from_le_bytes([a, b, c, d]) as usize, u32::from_le_bytes(checksum))
}

/// Returns the payload of a complete frame. `bytes` may continue after it.
fn open_frame(bytes: &[u8], payload_bytes_max: usize) -> Result<&[u8], DecodeError> {
    let (header, rest) = bytes.split_first_chunk().ok_or(DecodeError::Size)?;
    let (length, checksum) = read_header(header);
    let payload =
        rest.get(..length).filter(|_| length <= payload_bytes_max).ok_or(DecodeError::Size)?;
    if crc_fast::crc32_iscsi(payload) == checksum {
        Ok(payload)
    } else {
        Err(DecodeError::Checksum)
    }
}

/// Enough for the usual heartbeat.
const HEARTBEAT_BYTES: usize = 1000;

#[derive(Default)]
struct Writer {
    bytes: Vec<u8>,
    format: u16,
    /// The offsets of the pieces that can change on their own. `None`: they are not recorded.
    cuts: Option<Vec<usize>>,
}

impl Writer {
    /// Begins a frame. [`Writer::into_frame`] completes it.
    fn frame(format: u16) -> Self {
        let mut bytes = Vec::with_capacity(HEARTBEAT_BYTES);
        bytes.resize(FRAME_HEADER_BYTES, 0);
        Self { bytes, format, cuts: None }
    }

    fn cut(&mut self) -> &mut Self {
        self.cuts.iter_mut().for_each(|cuts| cuts.push(self.bytes.len()));
        self
    }

    fn into_frame(mut self) -> Vec<u8> {
        let (header, payload) = self.bytes.split_at_mut(FRAME_HEADER_BYTES);
        header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        header[4..].copy_from_slice(&crc_fast::crc32_iscsi(payload).to_le_bytes());
        self.bytes
    }

    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.bytes.push(value);
        self
    }

    pub fn flag(&mut self, value: bool) -> &mut Self {
        self.u8(value.into())
    }

    pub fn u16(&mut self, value: u16) -> &mut Self {
        self.bytes.extend(value.to_le_bytes());
        self
    }

    fn u32(&mut self, value: u32) -> &mut Self {
        self.bytes.extend(value.to_le_bytes());
        self
    }

    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.bytes.extend(value.to_le_bytes());
        self
    }

    pub fn duration(&mut self, value: Duration) -> &mut Self {
        self.u64(u64::try_from(value.as_millis()).unwrap_or(u64::MAX))
    }

    pub fn address(&mut self, value: &str) -> &mut Self {
        self.u16(value.len() as u16);
        self.bytes.extend(value.as_bytes());
        self
    }

    pub fn list<'a, T: 'a>(
        &mut self,
        items: impl IntoIterator<Item = &'a T>,
        write: impl Fn(&mut Self, &T),
    ) -> &mut Self {
        let items: Vec<&T> = items.into_iter().collect();
        self.small(items.len() as u16);
        items.into_iter().for_each(|item| write(self, item));
        self
    }

    /// Writes a count or an id: 8 bits in format 2, later 16.
    pub fn small(&mut self, value: u16) -> &mut Self {
        if self.format < format::WIDE { self.u8(value as u8) } else { self.u16(value) }
    }

    /// Writes the length of all fields, then the tag, the length and the value of each.
    pub fn fields<Owner>(&mut self, fields: &OptionalFields<Owner>) -> &mut Self {
        if self.format >= format::WIDE {
            self.u16(fields.bytes() as u16);
            for (tag, value) in fields.iter() {
                self.u16(tag).u16(value.len() as u16).bytes.extend(value);
            }
        }
        self
    }

    fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(&mut Self, T)) -> &mut Self {
        self.flag(value.is_some());
        if let Some(value) = value {
            write(self, value);
        }
        self
    }

    fn topology(&mut self, topology: &Topology) -> &mut Self {
        self.blob(&topology.encode())
    }

    fn blob(&mut self, bytes: &[u8]) -> &mut Self {
        self.u32(bytes.len() as u32).bytes.extend(bytes);
        self
    }

    fn owner(&mut self, owner: Option<GroupId>) -> &mut Self {
        self.small(owner.map_or(no_group(self.format), |group| group.0))
    }
}

struct Reader<'a> {
    rest: &'a [u8],
    /// The format of the bytes.
    format: u16,
    /// The formats that the topologies in them may have.
    formats: FormatRange,
}

impl<'a> Reader<'a> {
    /// A reader for numbers that are the same in all formats.
    fn new(rest: &'a [u8]) -> Self {
        Self { rest, format: format::FIRST, formats: FormatRange::RELEASED }
    }

    /// Reads the format at the start of `bytes`.
    fn in_format(bytes: &'a [u8], formats: FormatRange) -> Result<Self, DecodeError> {
        let mut input = Self::new(bytes);
        let format = formats.check(input.u16()?).map_err(DecodeError::Format)?;
        Ok(Self { format, formats, ..input })
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        self.rest.split_off(..length).ok_or(DecodeError::Size)
    }

    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.rest.try_get_u8()?)
    }

    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        Ok(self.rest.try_get_u16_le()?)
    }

    fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(self.rest.try_get_u32_le()?)
    }

    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(self.rest.try_get_u64_le()?)
    }

    pub fn small(&mut self) -> Result<u16, DecodeError> {
        if self.format < format::WIDE { self.u8().map(u16::from) } else { self.u16() }
    }

    pub fn fields<Owner>(&mut self) -> Result<OptionalFields<Owner>, DecodeError> {
        let length = if self.format < format::WIDE { 0 } else { self.u16()? };
        let (mut input, mut fields) = (Self::new(self.take(length.into())?), BTreeMap::new());
        while !input.rest.is_empty() {
            let (tag, length) = (input.u16()?, input.u16()?);
            if fields.last_key_value().is_some_and(|(last, _)| *last >= tag) {
                return Err(DecodeError::Invalid("optional fields are not in order"));
            }
            fields.insert(tag, input.take(length.into())?.to_vec());
        }
        Ok(OptionalFields::from_decoded(fields))
    }

    pub fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Invalid("a flag is neither 0 nor 1")),
        }
    }

    /// Reads an enum without fields. `variants` are in the order of their declaration.
    pub fn one_of<T: Copy, const N: usize>(&mut self, variants: [T; N]) -> Result<T, DecodeError> {
        variants
            .get(usize::from(self.u8()?))
            .copied()
            .ok_or(DecodeError::Invalid("unknown variant"))
    }

    pub fn duration(&mut self) -> Result<Duration, DecodeError> {
        self.u64().map(Duration::from_millis)
    }

    pub fn address(&mut self) -> Result<Address, DecodeError> {
        let length = usize::from(self.u16()?);
        if length > ADDRESS_BYTES_MAX {
            return Err(DecodeError::Size);
        }
        let address = std::str::from_utf8(self.take(length)?);
        address.map(Address::from).map_err(|_| DecodeError::Invalid("an address is not text"))
    }

    pub fn list<T>(
        &mut self,
        count_max: usize,
        read: impl Fn(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = usize::from(self.small()?);
        if count > count_max {
            return Err(DecodeError::Size);
        }
        (0..count).map(|_| read(self)).collect()
    }

    pub fn set<T: Ord>(
        &mut self,
        count_max: usize,
        read: impl Fn(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<BTreeSet<T>, DecodeError> {
        let items = self.list(count_max, read)?;
        let is_ascending = items.is_sorted_by(|a, b| a < b);
        is_ascending
            .then(|| items.into_iter().collect())
            .ok_or(DecodeError::Invalid("a set is not in order"))
    }

    fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        self.flag()?.then(|| read(self)).transpose()
    }

    fn topology(&mut self) -> Result<Arc<Topology>, DecodeError> {
        Topology::decode(self.blob()?, self.formats).map(Arc::new)
    }

    fn blob(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.u32()?;
        self.take(length as usize)
    }

    fn entries_max(&self) -> usize {
        entries_max(self.format)
    }

    /// Checks that nothing follows.
    fn end(&self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Size) }
    }

    fn owner(&mut self) -> Result<Option<GroupId>, DecodeError> {
        self.small().map(|group| (group != no_group(self.format)).then_some(GroupId(group)))
    }

    fn range(&mut self) -> Result<SlotRange, DecodeError> {
        let range = SlotRange { first: self.u16()?, count: self.u16()? };
        let is_valid = range.count > 0 && range.first < SLOTS && range.count <= SLOTS - range.first;
        is_valid
            .then_some(range)
            .ok_or(DecodeError::Invalid("a range of slots exceeds the key space"))
    }
}

#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod tests;
