//! The payloads by which a group evicts as one. Each list begins with its length (u16).
//!
//! ```text
//! from the primary   evicted keys (hash u64), read records (hash u64, worth u8)
//! from a replica     seed u128, -m u64, credit found u32, records that it lacks, its own reads
//! ```

use bytes::Buf;
use ringcache_engine::{HashSeed, KeyHash, ReadNote, UsageNotes};

use crate::limits::USAGE_NOTES_MAX;
use crate::wire::frame::FrameError;
use crate::wire::message::Fields;

/// What a replica has found for the reads of its primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// The credit of the records that it has.
    pub found: u32,
    /// The records that it lacks.
    pub lacking: Vec<ReadNote>,
}

impl Coverage {
    /// Counts a read of the primary. A full list stops both counts, which keeps their ratio.
    pub(crate) fn count(&mut self, note: ReadNote, is_found: bool) {
        match is_found {
            _ if self.lacking.len() >= USAGE_NOTES_MAX => {}
            true => self.found = self.found.saturating_add(note.credit()),
            false => self.lacking.push(note),
        }
    }

    pub(crate) fn add(&mut self, other: &Self) {
        if self.lacking.len() + other.lacking.len() <= USAGE_NOTES_MAX {
            self.found = self.found.saturating_add(other.found);
            self.lacking.extend(&other.lacking);
        }
    }
}

/// The frame of a replica. Its first one tells the primary how to hash keys for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UsageReply {
    pub(crate) seed: HashSeed,
    pub(crate) memory_bytes: u64,
    pub(crate) coverage: Coverage,
    pub(crate) read: Vec<ReadNote>,
}

impl UsageReply {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.seed.0.to_le_bytes().to_vec();
        bytes.extend_from_slice(&self.memory_bytes.to_le_bytes());
        bytes.extend_from_slice(&self.coverage.found.to_le_bytes());
        push_reads(&self.coverage.lacking, &mut bytes);
        push_reads(&self.read, &mut bytes);
        bytes
    }

    pub(crate) fn parse(payload: &[u8]) -> Result<Self, FrameError> {
        let mut fields = payload;
        let (seed, memory_bytes, found) = (
            HashSeed(fields.try_get_u128_le()?),
            fields.try_get_u64_le()?,
            fields.try_get_u32_le()?,
        );
        let lacking = reads(&mut fields)?.collect::<Result<_, _>>()?;
        let read = reads(&mut fields)?.collect::<Result<_, _>>()?;
        fields.end()?;
        Ok(Self { seed, memory_bytes, coverage: Coverage { found, lacking }, read })
    }
}

/// Moves the notes of a primary to the end of `bytes`.
pub(crate) fn push_notes(notes: &mut UsageNotes, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&(notes.evicted.len() as u16).to_le_bytes());
    notes.evicted.drain(..).for_each(|hash| bytes.extend_from_slice(&hash.0.to_le_bytes()));
    push_reads(&notes.read, bytes);
    notes.read.clear();
}

/// Appends the notes of a primary to the list of their shard.
pub(crate) fn parse_notes(payload: &[u8], by_shard: &mut [UsageNotes]) -> Result<(), FrameError> {
    let (mut fields, shards) = (payload, by_shard.len() as u16);
    for _ in 0..fields.try_get_u16_le()? {
        let hash = KeyHash(fields.try_get_u64_le()?);
        by_shard[usize::from(hash.shard(shards).0)].evicted.push(hash);
    }
    for note in reads(&mut fields)? {
        let note = note?;
        by_shard[usize::from(note.hash.shard(shards).0)].read.push(note);
    }
    fields.end()
}

fn push_reads(notes: &[ReadNote], bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&(notes.len() as u16).to_le_bytes());
    for note in notes {
        bytes.extend_from_slice(&note.hash.0.to_le_bytes());
        bytes.push(note.worth);
    }
}

fn reads(
    fields: &mut &[u8],
) -> Result<impl Iterator<Item = Result<ReadNote, FrameError>>, FrameError> {
    Ok((0..fields.try_get_u16_le()?).map(|_| {
        Ok(ReadNote { hash: KeyHash(fields.try_get_u64_le()?), worth: fields.try_get_u8()? })
    }))
}
