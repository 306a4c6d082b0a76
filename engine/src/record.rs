//! The record format: the same bytes in memory, on replication links and in files.
//!
//! ```text
//! 0         8        12       16      20    24    25     26     27     28
//! +---------+--------+--------+-------+-----+-----+------+------+------+- - - +- - - +-----+-----+
//! | version | expiry | access | value | crc | key | kind | token| mark | flags| cas  | key |value|
//! |         | (a)    | (a)    | len   |     | len |      | (a)  | (a)  | 4 (o)| 8 (o)|     |     |
//! +---------+--------+--------+-------+-----+-----+------+------+------+- - - +- - - +-----+-----+
//! ```
//!
//! Integers are little-endian. Records are aligned and padded to 4 bytes. (a): changed in place
//! through atomics; all other fields never change after publication and are covered by the CRC32C.
//! (o): present only if its bit in `kind` is set.
//!
//! docs/internals/formats.md describes the bits of `access`, `token` and `kind`. `mark` and five
//! bits of `token` are local metadata: how the record was installed, and why it was removed.
#![allow(unsafe_code)]

mod access;
mod content;
mod dead;
mod draft;
mod expiry_change;
mod head;
mod integrity;
mod lock;
mod packed;
mod received;
mod site;
mod token;
mod unix_time;
mod wire;

use std::sync::atomic::Ordering;

use crate::hash::KeyHash;
use crate::memory::{Arena, Reservation};
use crate::time::{Expiry, Seconds};
use crate::version::Version;

pub(crate) use access::*;
pub use content::RecordContent;
pub(crate) use dead::*;
pub(crate) use draft::{Draft, ReceivedExtent, Shape};
pub(crate) use expiry_change::ExpiryChange;
pub use head::RecordHead;
pub(crate) use integrity::PartialChecksum;
pub(crate) use lock::{TOKEN_LOCK, TOKEN_ON_WIRE, continue_lock, is_flushed};
pub(crate) use packed::PackedHead;
pub(crate) use received::{
    ParsedRecord, has_valid_checksum, length_in_header, parse, parse_stored, parse_without_checksum,
};
pub use received::{RecordError, record_bytes, tombstone_of};
pub use site::{SiteRecord, SourceLosses};
pub(crate) use token::*;
pub use unix_time::{head_to_unix_time, records_to_unix_time};

/// Size of the header: the bytes before the optional fields.
pub(crate) const HEADER_BYTES: usize = 28;
/// Alignment of records in bytes.
pub(crate) const RECORD_ALIGN: usize = 4;

const EXPIRY_AT: u64 = 8;
const ACCESS_AT: u64 = 12;
const VALUE_LEN_AT: u64 = 16;
const CRC_AT: u64 = 20;
const SHAPE_AT: u64 = 24;
const TOKEN_AT: u64 = 26;
const MARK_AT: u64 = 27;

const HAS_FLAGS: u8 = 1 << 4;
const HAS_CAS: u8 = 1 << 5;
const IS_PACKED: u8 = 1 << 6;
const KIND_MASK: u8 = 0x0f;

const _: () = assert!(SHAPE_AT as usize + 4 == HEADER_BYTES);

/// The type of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    /// A key and its value.
    Value = 0,
    /// The key was deleted.
    Tombstone = 1,
    /// The key's expiry was changed. The value names the version and both expiry times.
    Touch = 2,
    /// Everything up to the version in the value is deleted. The record has no key.
    Flush = 3,
}

impl RecordKind {
    fn of(byte: u8) -> Option<Self> {
        Some(match byte & KIND_MASK {
            0 => RecordKind::Value,
            1 => RecordKind::Tombstone,
            2 => RecordKind::Touch,
            3 => RecordKind::Flush,
            _ => return None,
        })
    }
}

/// Flags, key and value of a record.
#[derive(Clone, Copy, Debug)]
pub struct RecordParts<'r> {
    /// The client flags.
    pub flags: u32,
    /// The key.
    pub key: &'r [u8],
    /// The value.
    pub value: &'r [u8],
}

/// The place of a published record in the arena, in units of 4 bytes; 40 bits, never zero.
///
/// A `Location` proves to [`RecordView::at`] that a record was published. It is created only by the
/// owner, for a record in its log, and by a bucket, from a word that the owner stored. A reader
/// must drop it before its turn ends, and an owner before it retires the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Location(u64);

impl Location {
    pub(crate) const BITS: u32 = 40;

    /// Converts the byte offset of a published record.
    #[inline]
    pub(crate) fn from_offset(offset: u64) -> Self {
        debug_assert!(offset != 0 && offset.is_multiple_of(RECORD_ALIGN as u64));
        debug_assert!(offset < crate::limits::ARENA_BYTES_MAX);
        Self(offset / RECORD_ALIGN as u64)
    }

    /// Reads the location from a non-empty index word.
    #[inline]
    pub(crate) fn from_bits(bits: u64) -> Self {
        Self(bits & ((1 << Self::BITS) - 1))
    }

    /// The location as the low bits of an index word.
    #[inline]
    pub(crate) fn to_bits(self) -> u64 {
        self.0
    }

    /// Byte offset in the arena.
    #[inline]
    pub(crate) fn offset(self) -> u64 {
        self.0 * RECORD_ALIGN as u64
    }
}

/// Writes a record into reserved memory. Readers find it once its location is stored in a bucket.
#[inline(always)]
pub(crate) fn publish(arena: &Arena, mut reservation: Reservation, draft: &Draft<'_>) -> Location {
    match draft.received {
        Some(extent) => {
            reservation.bytes = HEADER_BYTES;
            draft.fill_header_of(extent, arena.unfilled(&mut reservation));
        }
        None => draft.fill(arena.unfilled(&mut reservation)),
    }
    Location::from_offset(reservation.offset)
}

/// The same as [`Shape::key_at`]: the bit of each optional field is four times its length.
#[inline(always)]
fn key_offset(kind: u8) -> usize {
    HEADER_BYTES + usize::from(kind & (HAS_FLAGS | HAS_CAS)) / 4
}

/// Compares two keys word by word. For short keys, a call to a general comparison costs more.
#[inline]
fn is_same(one: &[u8], other: &[u8]) -> bool {
    if one.len() != other.len() {
        return false;
    }
    let (words, _) = one.as_chunks::<8>();
    let (other_words, _) = other.as_chunks::<8>();
    match (one.last_chunk::<8>(), other.last_chunk::<8>()) {
        // The last eight bytes overlap the words before them.
        (Some(last), Some(other_last)) => last == other_last && words.iter().eq(other_words),
        _ => one.iter().eq(other),
    }
}

/// A published record in the arena.
#[derive(Clone, Copy)]
pub(crate) struct RecordView<'a> {
    arena: &'a Arena,
    offset: u64,
}

impl<'a> RecordView<'a> {
    /// The record at `location`. [`Location`] explains why this is safe.
    #[inline]
    pub(crate) fn at(arena: &'a Arena, location: Location) -> Self {
        Self { arena, offset: location.offset() }
    }

    #[inline]
    pub(crate) fn location(self) -> Location {
        Location::from_offset(self.offset)
    }

    /// Whether the record is in `arena`, and not in a buffer of the flash tier.
    #[inline]
    pub(crate) fn is_in(self, arena: &Arena) -> bool {
        std::ptr::eq(self.arena, arena)
    }

    #[inline]
    fn load32(self, at: u64) -> u32 {
        // SAFETY: the location was published (3), so a whole header lies there (1), 4-aligned (2).
        unsafe { self.arena.word32(self.offset + at) }.load(Ordering::Relaxed)
    }

    #[inline]
    fn store32(self, at: u64, word: u32) {
        // SAFETY: as for `load32`; only the two mutable words are ever stored to.
        unsafe { self.arena.word32(self.offset + at) }.store(word, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn version(self) -> Version {
        Version(u64::from_le_bytes(self.bytes(0, 8).try_into().expect("eight bytes")))
    }

    #[inline]
    pub(crate) fn expiry(self) -> Expiry {
        Expiry::from_bits(self.load32(EXPIRY_AT))
    }

    /// Must be called only by the owner.
    #[inline]
    pub(crate) fn set_expiry(self, expiry: Expiry) {
        self.store32(EXPIRY_AT, expiry.to_bits());
    }

    #[inline]
    pub(crate) fn access(self) -> u32 {
        self.load32(ACCESS_AT)
    }

    /// For a record that no reader can find.
    pub(crate) fn set_access(self, access: u32) {
        self.store32(ACCESS_AT, access);
    }

    /// Changes the access word, unless a reader has changed it since it was `before`.
    #[inline]
    pub(crate) fn update_access(self, before: u32, after: u32) {
        if before != after {
            // SAFETY: as for `store32`.
            let word = unsafe { self.arena.word32(self.offset + ACCESS_AT) };
            _ = word.compare_exchange(before, after, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(crate) fn fetched(self) -> bool {
        self.access() & ACCESS_FETCHED != 0
    }

    /// For the copy of a record on flash, whose entry has this bit.
    pub(crate) fn set_fetched(self) {
        self.set_access(self.access() | ACCESS_FETCHED);
    }

    #[inline]
    pub(crate) fn credit(self) -> u32 {
        credit_of(self.access())
    }

    #[inline]
    pub(crate) fn idle_seconds(self, now: Seconds) -> u32 {
        idle_seconds(self.access(), now)
    }

    /// Counts an access at the `stamp` of the node's clock. If two readers race, one increment may
    /// be lost, which is harmless.
    #[inline]
    pub(crate) fn mark_access(self, stamp: u32, now: Seconds) {
        if let Some(latest) = accessed(self.access(), stamp, now) {
            self.store32(ACCESS_AT, latest);
        }
    }

    /// Counts an access that did not fetch the value: an `add` that found the key.
    pub(crate) fn mark_found(self, stamp: u32, now: Seconds) {
        self.mark_access(stamp & (self.access() | !ACCESS_FETCHED), now);
    }

    /// The token without [`TOKEN_SENT`], which no copy of the record may inherit.
    #[inline]
    pub(crate) fn token(self) -> u8 {
        self.stored_token() & !TOKEN_SENT
    }

    #[inline]
    pub(crate) fn is_sent(self) -> bool {
        self.stored_token() & TOKEN_SENT != 0
    }

    #[inline]
    fn stored_token(self) -> u8 {
        // SAFETY: clauses 1 and 3 hold for a published location.
        unsafe { self.arena.byte(self.offset + TOKEN_AT) }.load(Ordering::Relaxed)
    }

    /// Takes the win token. True for the one caller that changed it from free to taken.
    #[inline]
    pub(crate) fn take_token(self) -> bool {
        // SAFETY: clauses 1 and 3 hold for a published location.
        let token = unsafe { self.arena.byte(self.offset + TOKEN_AT) };
        token.load(Ordering::Relaxed) & TOKEN_TAKEN == 0
            && token.fetch_or(TOKEN_TAKEN, Ordering::AcqRel) & TOKEN_TAKEN == 0
    }

    /// Clears the restored bit after a client has changed the expiry.
    pub(crate) fn clear_restored(self) {
        // SAFETY: clauses 1 and 3 hold for a published location.
        unsafe { self.arena.byte(self.offset + TOKEN_AT) }
            .fetch_and(!TOKEN_RESTORED, Ordering::Relaxed);
    }

    /// Sets local bits of the token. Must be called only by the owner.
    pub(crate) fn add_token(self, bits: u8) {
        // SAFETY: clauses 1 and 3 hold for a published location.
        unsafe { self.arena.byte(self.offset + TOKEN_AT) }.fetch_or(bits, Ordering::Relaxed);
    }

    /// The mark of the full copy in which the record was last received; zero for none.
    pub(crate) fn mark(self) -> u8 {
        // SAFETY: clauses 1 and 3 hold for a published location.
        unsafe { self.arena.byte(self.offset + MARK_AT) }.load(Ordering::Relaxed)
    }

    /// Must be called only by the owner.
    pub(crate) fn set_mark(self, mark: u8) {
        // SAFETY: clauses 1 and 3 hold for a published location.
        unsafe { self.arena.byte(self.offset + MARK_AT) }.store(mark, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn shape(self) -> Shape {
        let [key_len, kind] = self.key_len_and_kind();
        self.shape_of(key_len, kind)
    }

    #[inline]
    fn shape_of(self, key_len: u8, kind: u8) -> Shape {
        Shape {
            key_len: usize::from(key_len),
            value_len: self.load32(VALUE_LEN_AT) as usize,
            has_flags: kind & HAS_FLAGS != 0,
            has_cas: kind & HAS_CAS != 0,
        }
    }

    /// Only known kinds are published. An unknown one is corrupted; reads skip it like a flush.
    #[inline]
    pub(crate) fn kind(self) -> RecordKind {
        RecordKind::of(self.key_len_and_kind()[1]).unwrap_or(RecordKind::Flush)
    }

    /// The two immutable bytes before the token, which is accessed separately.
    #[inline]
    fn key_len_and_kind(self) -> [u8; 2] {
        self.bytes(SHAPE_AT as usize, 2).try_into().expect("two bytes")
    }

    #[inline]
    fn bytes(self, at: usize, len: usize) -> &'a [u8] {
        // SAFETY: callers stay inside the record (1) and avoid its mutable words (3).
        unsafe { self.arena.published(self.offset + at as u64, len) }
    }

    #[inline]
    pub(crate) fn flags(self) -> u32 {
        if !self.shape().has_flags {
            return 0;
        }
        u32::from_le_bytes(self.bytes(HEADER_BYTES, 4).try_into().expect("four bytes"))
    }

    /// The CAS unique: the one that was set, or the bits of the version under `mask`.
    #[inline]
    pub(crate) fn cas(self, mask: impl FnOnce() -> u64) -> u64 {
        let shape = self.shape();
        if !shape.has_cas {
            return self.version().0 & mask();
        }
        u64::from_le_bytes(self.bytes(shape.key_at() - 8, 8).try_into().expect("eight bytes"))
    }

    #[inline]
    pub(crate) fn explicit_cas(self) -> Option<u64> {
        self.shape().has_cas.then(|| self.cas(|| 0))
    }

    #[inline]
    pub(crate) fn key(self) -> &'a [u8] {
        let [key_len, kind] = self.key_len_and_kind();
        self.bytes(key_offset(kind), key_len.into())
    }

    #[inline]
    pub(crate) fn has_key(self, key: &[u8]) -> bool {
        is_same(self.key(), key)
    }

    #[inline]
    pub(crate) fn stored_value(self) -> &'a [u8] {
        let shape = self.shape();
        self.bytes(shape.key_at() + shape.key_len, shape.value_len)
    }

    /// The value of a record that is not packed. Any other needs an `Unpacker`.
    #[inline(always)]
    pub(crate) fn value(self) -> &'a [u8] {
        debug_assert!(!self.is_packed(), "the caller must unpack it");
        self.stored_value()
    }

    /// Like [`RecordView::value`], if `is_plausible` accepts its length.
    #[inline(always)]
    pub(crate) fn value_if(self, is_plausible: impl FnOnce(u64) -> bool) -> Option<&'a [u8]> {
        let ([key_len, kind], len) = (self.key_len_and_kind(), self.stored_len());
        is_plausible(len).then(|| self.bytes(key_offset(kind) + usize::from(key_len), len as usize))
    }

    /// Flags and key, with this `value`.
    #[inline(always)]
    pub(crate) fn parts_with(self, value: &'a [u8]) -> RecordParts<'a> {
        let [key_len, kind] = self.key_len_and_kind();
        let flags = if kind & HAS_FLAGS != 0 { self.flags() } else { 0 };
        RecordParts { flags, key: self.bytes(key_offset(kind), key_len.into()), value }
    }

    #[inline]
    pub(crate) fn stored_len(self) -> u64 {
        u64::from(self.load32(VALUE_LEN_AT))
    }

    #[inline]
    pub(crate) fn total(self) -> usize {
        self.shape().total()
    }

    #[inline]
    pub(crate) fn hash(self) -> KeyHash {
        KeyHash::of(self.key())
    }

    /// The checksum stored in the header.
    pub(crate) fn crc(self) -> u32 {
        self.load32(CRC_AT)
    }

    /// A draft that creates an identical record elsewhere.
    pub(crate) fn draft(self) -> Draft<'a> {
        Draft {
            version: self.version(),
            expiry: self.expiry(),
            access: self.access(),
            token: self.token(),
            mark: self.mark(),
            age: None,
            kind: self.kind(),
            flags: self.flags(),
            explicit_cas: self.explicit_cas(),
            crc: None,
            key: self.key(),
            value: [self.stored_value(), &[]],
            is_packed: self.is_packed(),
            received: None,
        }
    }

    /// Like [`RecordView::draft`], with the record's checksum: a new one would hide corruption.
    pub(crate) fn exact_draft(self) -> Draft<'a> {
        Draft { crc: Some(self.crc()), ..self.draft() }
    }
}

#[cfg(test)]
mod tests;
