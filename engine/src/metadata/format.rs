//! The versions of a memory file and its metadata, and how the earlier ones differ.
//!
//! Format 4 has no extents. Records of up to `sqrt(slab * page)` bytes are in slabs. A longer one
//! has a run (form 2): it starts [`RUN_MARGIN`] bytes into slabs of its own, and is loaded as an
//! extent.
//!
//! Format 1 differs from format 4 as follows:
//!
//! - Its header has no seed and no count of lost records. Lists of the free space follow it: 26
//!   lists of slab numbers (count u32, numbers u32), then one of ranges (count u32, 2 x u32 each).
//! - Keys were hashed by another function, so all records are installed again.
//! - A large record starts at the first byte of its run.
//! - The time of a record's last access is Unix time. So are all expiry times, which need no
//!   conversion.
//! - The label of the file has version 1.

use std::fmt;

use bytes::Buf;

use super::{Identity, LoadRefusal};
use crate::memory::LABEL_BYTES;
use crate::time::Now;

pub(super) const MAGIC: [u8; 8] = *b"RINGBOOK";
const LABEL_MAGIC: [u8; 8] = *b"RINGMEMO";
/// Version of the memory file's format.
const FILE_FORMAT: u32 = 2;
const FIRST_FILE_FORMAT: u32 = 1;
/// Version of the record's format (docs/internals/formats.md).
pub(super) const RECORD_FORMAT: u32 = 1;
/// Offset of a large record of format 4 in its run.
const RUN_MARGIN: u64 = 64;
/// Format 1 lists warm slabs, cold slabs, and 24 classes of runs.
const FIRST_FREE_LISTS: usize = 26;
/// The bits of a record's access word that contain the time, in all formats.
const ACCESS_SECONDS_MASK: u32 = (1 << 27) - 1;

/// Version of the metadata format. No checksum covers it, so any two versions differ in two bits: a
/// single bit flip cannot turn one into another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    First = 1,
    /// Like format 4 without the seed and the count of lost records. No release wrote it.
    WithoutSeed = 2,
    WithRuns = 4,
    WithExtents = 8,
    /// The file has a catalog, and may have packed records.
    Current = 16,
}

/// A memory file or its metadata has a format that this release can't read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnsupportedFormat {
    /// The memory file has this version.
    #[error(
        "it has format {0}, but this version reads formats {FIRST_FILE_FORMAT} to {FILE_FORMAT}"
    )]
    File(u32),
    /// The metadata is refused with [`LoadRefusal::Format`] or [`LoadRefusal::UnknownFormat`].
    #[error(transparent)]
    Metadata(LoadRefusal),
}

/// Names the released formats of the metadata in error messages.
pub(super) struct ReadableFormats;

impl fmt::Display for ReadableFormats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, runs, extents, current] =
            [Format::First, Format::WithRuns, Format::WithExtents, Format::Current]
                .map(|format| format!("{}.{RECORD_FORMAT}", format as u32));
        write!(f, "formats {first}, {runs}, {extents} and {current}")
    }
}

impl Format {
    /// Reads the magic and the versions with which all metadata starts.
    pub(super) fn decode(decoder: &mut &[u8]) -> Result<Self, LoadRefusal> {
        if decoder.split_off(..MAGIC.len()) != Some(&MAGIC) {
            return Err(LoadRefusal::UnknownFormat);
        }
        let (format, record_format) = (decoder.try_get_u32_le()?, decoder.try_get_u32_le()?);
        [Self::First, Self::WithoutSeed, Self::WithRuns, Self::WithExtents, Self::Current]
            .into_iter()
            .find(|known| *known as u32 == format && record_format == RECORD_FORMAT)
            .ok_or(LoadRefusal::Format { format, record_format })
    }

    /// Offset of a large record in its run.
    pub(super) fn run_margin(self) -> Result<u64, LoadRefusal> {
        match self {
            Self::First => Ok(0),
            // It was written with and without a margin.
            Self::WithoutSeed => {
                Err(LoadRefusal::Format { format: self as u32, record_format: RECORD_FORMAT })
            }
            Self::WithRuns => Ok(RUN_MARGIN),
            Self::WithExtents | Self::Current => {
                Err(LoadRefusal::Inconsistent("the form of a slab"))
            }
        }
    }

    /// Converts the access word of a saved record to the steady clock.
    pub(crate) fn access(self, saved: u32, now: Now) -> u32 {
        if self != Self::First {
            return saved;
        }
        let seconds = saved.wrapping_sub(now.wall.0).wrapping_add(now.seconds.0);
        saved & !ACCESS_SECONDS_MASK | seconds & ACCESS_SECONDS_MASK
    }

    /// The label of a memory file whose metadata has this format.
    pub(super) fn label(self, identity: Identity) -> [u8; LABEL_BYTES] {
        let version = if self == Self::First { FIRST_FILE_FORMAT } else { FILE_FORMAT };
        let mut label = [0; LABEL_BYTES];
        label[..8].copy_from_slice(&LABEL_MAGIC);
        label[8..12].copy_from_slice(&version.to_le_bytes());
        label[12..28].copy_from_slice(&identity);
        label
    }
}

/// The label of the memory file with this identity.
pub(crate) fn label(identity: Identity) -> [u8; LABEL_BYTES] {
    Format::Current.label(identity)
}

/// The identity in a label.
pub(crate) fn identity_of(label: &[u8; LABEL_BYTES]) -> Identity {
    label[12..28].try_into().expect("sixteen bytes")
}

/// Skips the lists of format 1. The free space follows from the slabs that are in use.
pub(super) fn skip_free_space(decoder: &mut &[u8]) -> Result<(), LoadRefusal> {
    for entry_bytes in [4; FIRST_FREE_LISTS].into_iter().chain([8]) {
        let bytes = (decoder.try_get_u32_le()? as usize).saturating_mul(entry_bytes);
        decoder.split_off(..bytes).ok_or(LoadRefusal::Corrupted)?;
    }
    Ok(())
}

/// Implements [`Engine::check_formats`](crate::Engine::check_formats).
pub(crate) fn check_formats(file: &[u8], metadata: Option<&[u8]>) -> Result<(), UnsupportedFormat> {
    let metadata = metadata.filter(|metadata| !MAGIC.starts_with(metadata));
    match metadata.map(|mut metadata| Format::decode(&mut metadata)) {
        None | Some(Ok(_) | Err(LoadRefusal::Corrupted)) => {}
        Some(Err(refusal)) => return Err(UnsupportedFormat::Metadata(refusal)),
    }
    match file.strip_prefix(&LABEL_MAGIC).map(|mut rest| rest.try_get_u32_le()) {
        Some(Ok(version)) if !(FIRST_FILE_FORMAT..=FILE_FORMAT).contains(&version) => {
            Err(UnsupportedFormat::File(version))
        }
        _ => Ok(()),
    }
}
