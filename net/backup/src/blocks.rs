//! The checks that a backup must pass: of the order of its blocks, of each block, and of its end.

use std::borrow::Cow;

use ringcache_engine::{Expiry, RecordError, RecordHead, RecordKind, Version};

use crate::Damage;
use crate::format::{BackupHeader, BackupTotals, BlockHead, Closing, HEAD_BYTES};

/// Checks that block heads belong to one file, and that none is missing or repeated.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sequence {
    /// Unknown at first if the header is damaged.
    identity: Option<u64>,
    expected: u32,
}

impl Sequence {
    pub fn after(header: &BackupHeader) -> Self {
        Self { identity: Some(header.identity), expected: 0 }
    }

    /// Decodes the head at the start of `bytes`, whatever its number.
    pub fn any_head(&self, bytes: &[u8]) -> Result<BlockHead, Damage> {
        BlockHead::decode(bytes.get(..HEAD_BYTES).ok_or(Damage::Short)?)
            .filter(|head| self.identity.is_none_or(|identity| head.identity == identity))
            .ok_or(Damage::Head)
    }

    /// Decodes the head of the next block.
    pub fn next_head(&self, bytes: &[u8]) -> Result<BlockHead, Damage> {
        let (head, expected) = (self.any_head(bytes)?, self.expected);
        let found = head.number;
        if found == expected { Ok(head) } else { Err(Damage::Number { found, expected }) }
    }

    pub fn pass(&mut self, head: &BlockHead) {
        *self = Self { identity: Some(head.identity), expected: head.number.wrapping_add(1) };
    }
}

/// What the records of intact blocks add up to.
#[derive(Clone, Copy, Debug, Default)]
pub struct BlockSummary {
    /// Totals over the records.
    pub totals: BackupTotals,
    /// The highest version.
    pub newest: Version,
    /// The version and expiry of the last flush. The expiry is [`Expiry::NEVER`] if the flush was
    /// executed.
    flush: Option<(Version, Expiry)>,
}

impl BlockSummary {
    /// Checks a block down to each record: checksum, lengths, count and versions. Also returns the
    /// decompressed records. `read` is [`RecordHead::verify`], or [`RecordHead::read`] if the
    /// caller checks the checksum of each record later.
    pub fn check<'a>(
        head: &BlockHead,
        payload: &'a [u8],
        read: impl Fn(&[u8]) -> Result<RecordHead<'_>, RecordError>,
    ) -> Result<(Self, Cow<'a, [u8]>), Damage> {
        head.verify(payload)?;
        let (records, mut summary) = (head.unpack(payload)?, Self::default());
        let mut rest = &*records;
        while !rest.is_empty() {
            let record = read(rest).map_err(Damage::Record)?;
            if !record.version.is_possible() {
                return Err(Damage::Record(RecordError::Version(record.version.0)));
            }
            if record.kind == RecordKind::Flush {
                summary.note_flush(record.version, record.expiry);
            }
            summary.totals.count_head(&record);
            summary.newest = summary.newest.max(record.version);
            rest = &rest[record.total..];
        }
        let (found, stated) = (summary.totals.records as u32, head.records);
        if found == stated { Ok((summary, records)) } else { Err(Damage::Count { found, stated }) }
    }

    /// Adds the summary of other blocks.
    pub fn add(&mut self, other: &Self) {
        self.totals.add(&other.totals);
        self.newest = self.newest.max(other.newest);
        if let Some((version, expiry)) = other.flush {
            self.note_flush(version, expiry);
        }
    }

    /// The Unix time of the last flush, if it is a delayed one that was still pending.
    pub fn pending_flush(&self) -> Option<Expiry> {
        self.flush.map(|(_, expiry)| expiry).filter(|expiry| *expiry != Expiry::NEVER)
    }

    fn note_flush(&mut self, version: Version, expiry: Expiry) {
        if self.flush.is_none_or(|(last, _)| version > last) {
            self.flush = Some((version, expiry));
        }
    }
}

/// Checks and decodes the closing block of a file from a node with `shards` shards.
pub(crate) fn closing(head: &BlockHead, payload: &[u8], shards: usize) -> Result<Closing, Damage> {
    head.verify(payload)?;
    Closing::decode(payload, shards).ok_or(Damage::Sums)
}
