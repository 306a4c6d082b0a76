//! The results of loading a memory file.

use super::format::ReadableFormats;
use crate::record::RecordError;

/// The result of loading saved memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadSummary {
    /// Number of records loaded.
    pub records: u64,
    /// Bytes of these records.
    pub bytes: u64,
    /// Saved records that have expired since.
    pub expired: u64,
    /// Saved records for which there was no space. This happens only if `-t` or `-m` has changed.
    pub lost: u64,
}

impl LoadSummary {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            records: self.records + other.records,
            bytes: self.bytes + other.bytes,
            expired: self.expired + other.expired,
            lost: self.lost + other.lost,
        }
    }
}

/// Why saved memory can't be loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadRefusal {
    /// The metadata has an unknown format.
    #[error("its metadata has an unknown format; this version reads {}", ReadableFormats)]
    UnknownFormat,
    /// The metadata has an unsupported format version.
    #[error(
        "its metadata has format {format}.{record_format}, but this version reads {}",
        ReadableFormats
    )]
    Format {
        /// Format version of the metadata.
        format: u32,
        /// Format version of the records.
        record_format: u32,
    },
    /// The metadata is truncated or corrupted.
    #[error("its metadata is truncated or corrupted")]
    Corrupted,
    /// The metadata belongs to another file, or to another state of this one.
    #[error("its metadata belongs to another memory file")]
    Identity,
    /// Two values in the metadata contradict each other.
    #[error("inconsistent metadata: {0}")]
    Inconsistent(&'static str),
    /// The system can't map the size that the file needs.
    #[error("cannot map its {0} bytes")]
    Mapping(u64),
    /// The slab has changed since the metadata was written.
    #[error("slab {slab} has changed since the server stopped")]
    Slab {
        /// Number of the slab.
        slab: u32,
    },
    /// The slab is unchanged but contains an invalid record.
    #[error("invalid record in slab {slab}: {reason}")]
    Record {
        /// Number of the slab.
        slab: u32,
        /// Why the record is invalid.
        reason: RecordError,
    },
}
