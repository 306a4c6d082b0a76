//! Saves the segments and the index of a shard for the next process, and loads them.
//!
//! ```text
//! shard     segments 4 | bytes of a segment 4 | used segments 4 | segments | entries 8 | entries
//! segment   number 4 | salt 4 | written 4 | class 4 | expiry 16 | sequence 8 | filled 8 | added 8
//!           | lowest version 8 | highest version 8
//! entry     rank 4 | word 8
//! ```
//!
//! Integers are little-endian. The caller protects the bytes with a checksum.

use std::io::{self, Write};

use bytes::{Buf, TryGetError};

use super::entry::Entry;
use super::index::FlashIndex;
use super::segments::{Segment, SegmentState};
use super::tier::FlashTier;
use super::writer::CLASSES;
use crate::catalog::Catalog;
use crate::expiry::ExpirySpan;
use crate::flash::mirror::{ENTRY_BYTES, Mirror, SEGMENT_BYTES};
use crate::marks::{CopyMark, Marks};
use crate::turn::Turns;
use crate::version::Version;

/// Why the saved index of a flash tier cannot be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FlashLoadError {
    /// The number of shards or their segments differ.
    #[error("the number of workers or the size of the segments has changed")]
    OtherLayout,
    /// The bytes are not those of [`Engine::save_flash`](crate::Engine::save_flash).
    #[error("the saved index is malformed")]
    Malformed,
}

impl From<TryGetError> for FlashLoadError {
    fn from(_: TryGetError) -> Self {
        Self::Malformed
    }
}

/// The saved bytes of a shard, which fit the layout of this tier.
pub(crate) struct SavedShard<'b> {
    segments: Vec<SavedSegment>,
    entries: &'b [[u8; ENTRY_BYTES]],
}

struct SavedSegment {
    number: u32,
    salt: u32,
    written: u32,
    sequence: u64,
    filled: u64,
    added: u64,
    segment: Segment,
}

impl SavedSegment {
    fn read(fields: &mut &[u8]) -> Result<Self, FlashLoadError> {
        let mut word = || fields.try_get_u32_le();
        let (number, salt, written, class) = (word()?, word()?, word()?, word()? as usize);
        let expiry = [word()?, word()?, word()?, word()?];
        let mut long = || fields.try_get_u64_le();
        let (sequence, filled, added) = (long()?, long()?, long()?);
        let segment = Segment {
            expiry: ExpirySpan::from_words(expiry),
            version_min: Version(long()?),
            version_max: Version(long()?),
            marks: Marks::only(CopyMark(0)),
            ..Segment::new(SegmentState::Closed, class.min(CLASSES - 1))
        };
        Ok(Self { number, salt, written, sequence, filled, added, segment })
    }
}

impl<'b> SavedShard<'b> {
    pub(crate) fn read(fields: &mut &'b [u8], tier: &FlashTier) -> Result<Self, FlashLoadError> {
        let layout = &tier.log.flash.layout;
        if (fields.try_get_u32_le()?, fields.try_get_u32_le()?)
            != (layout.segments(), layout.segment_bytes())
        {
            return Err(FlashLoadError::OtherLayout);
        }
        let used = fields.try_get_u32_le()? as usize;
        let listed =
            &mut fields.split_off(..used * SEGMENT_BYTES).ok_or(FlashLoadError::Malformed)?;
        let segments: Vec<_> =
            (0..used).map(|_| SavedSegment::read(listed)).collect::<Result<_, _>>()?;
        let is_valid = |saved: &SavedSegment| {
            saved.number < layout.segments()
                && saved.written <= layout.segment_bytes()
                && saved.salt != 0
        };
        if !segments.iter().all(is_valid) || !segments.is_sorted_by(|a, b| a.number < b.number) {
            return Err(FlashLoadError::Malformed);
        }
        let bytes = usize::try_from(fields.try_get_u64_le()?)
            .unwrap_or(usize::MAX)
            .saturating_mul(ENTRY_BYTES);
        let entries = fields.split_off(..bytes).ok_or(FlashLoadError::Malformed)?;
        Ok(Self { segments, entries: entries.as_chunks().0 })
    }

    /// Fills a tier that is empty. Its records may need any of these `dictionaries`.
    pub(crate) fn load(&self, tier: &mut FlashTier, dictionaries: u64, turns: &Turns) {
        let log = &mut tier.log;
        for saved in &self.segments {
            log.segments.begin(
                saved.number,
                Segment { dictionaries, ..saved.segment },
                saved.salt,
                saved.sequence,
            );
            let shared = log.segments.shared(saved.number);
            shared.set_written(saved.written);
            shared.filled.set(saved.filled);
            shared.added.set(saved.added);
        }
        log.segments.update_free();
        let directory = &log.flash.shard(log.shard).directory;
        for bytes in self.entries {
            let entry = Entry::from_bytes(bytes);
            let (segment, offset) = log.flash.layout.split(entry.address());
            if (segment as usize) < log.segments.count()
                && offset < log.segments.shared(segment).written()
                && entry.has_length_up_to(log.flash.layout.segment_bytes())
                && FlashIndex::has_room(directory, entry.key())
                && directory.find(entry.key()).is_none()
            {
                log.index.insert(directory, entry, turns);
                log.index.recycle(directory, turns);
                log.segments.add_entry(entry);
            }
        }
    }
}

impl FlashTier {
    /// Copies the index into the memory file, and keeps that copy up to date.
    pub(crate) fn start_mirror(&mut self, catalog: Catalog) -> io::Result<()> {
        let (segments, mut mirror) =
            (&self.log.segments, Mirror::create(catalog, &self.log.flash.layout)?);
        let mut next = Some(0);
        while let Some(from) = next {
            next = self.scan(from, |entry, _| mirror.add(segments.number_of(entry), entry));
        }
        for (number, _) in segments.readable() {
            mirror.sort(number);
            mirror.describe(number, segments.saved(number));
        }
        self.log.segments.mirror = Some(mirror);
        Ok(())
    }

    /// Writes the bytes for [`SavedShard::read`]. Records that are not on the disk are left out.
    pub(crate) fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        let (segments, layout) = (&self.log.segments, &self.log.flash.layout);
        let mut bytes = Vec::new();
        let head = [layout.segments(), layout.segment_bytes(), segments.readable().count() as u32];
        bytes.extend(head.map(u32::to_le_bytes).as_flattened());
        for (number, _) in segments.readable() {
            bytes.extend(segments.saved(number).map(u64::to_le_bytes).as_flattened());
        }
        bytes.extend(self.records().to_le_bytes());
        let mut next = Some(0);
        while let Some(from) = next {
            next = self.scan(from, |entry, _| {
                bytes.extend(entry.rank.to_le_bytes());
                bytes.extend(entry.word.to_le_bytes());
            });
            out.write_all(&bytes)?;
            bytes.clear();
        }
        Ok(())
    }
}
