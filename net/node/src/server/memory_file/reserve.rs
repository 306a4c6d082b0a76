//! Occupies the space for the metadata from the start. Without metadata all records are lost, and
//! other files may have filled the file system by the time of the stop.

use std::fs;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ringcache_engine::EngineOptions;

use crate::budget::MemoryBudget;
use crate::files::{NEW_SUFFIX, PRIVATE_MODE, Replacement, with_suffix};

/// Room for a worker's descriptions of slabs, and for its part of the replication state.
const SHARD_BYTES: u64 = 64 << 10;
/// Room for dictionaries: a share of the memory, up to a limit.
const DICTIONARIES_SHARE: u64 = 64;
const DICTIONARIES_BYTES_MAX: u64 = 4 << 20;

/// The metadata file that the stop will write. Dropping this frees its space.
pub(super) struct ReservedMetadata {
    pub path: PathBuf,
    reserved: Option<Replacement>,
}

impl ReservedMetadata {
    /// Only warns if that fails, because there may be space at the stop.
    pub fn new(path: PathBuf, options: &EngineOptions) -> Self {
        let memory = options.memory_bytes;
        let bytes = MemoryBudget::metadata_bytes(memory)
            + (memory / DICTIONARIES_SHARE).min(DICTIONARIES_BYTES_MAX)
            + u64::from(options.shards) * SHARD_BYTES;
        let reserved = create(&path).and_then(|mut new| {
            io::copy(&mut io::repeat(0).take(bytes), new.file())?;
            Ok(new)
        });
        if let Err(error) = &reserved {
            tracing::warn!(
                metadata = %path.display(),
                %error,
                "cannot reserve space for the metadata: a stop may fail to save the records"
            );
        }
        Self { path, reserved: reserved.ok() }
    }

    /// Frees the space.
    pub fn release(&mut self) {
        self.reserved = None;
    }

    /// Writes the parts, which are then either complete or absent.
    pub fn write(&mut self, parts: [&[u8]; 2]) -> io::Result<()> {
        let reserved = self.reserved.take().filter(Replacement::exists);
        let mut new = reserved.map_or_else(|| create(&self.path), Ok)?;
        let file = new.file();
        file.rewind()?;
        parts.iter().try_for_each(|part| file.write_all(part))?;
        let length = file.stream_position()?;
        file.set_len(length)?;
        new.commit()
    }
}

fn create(path: &Path) -> io::Result<Replacement> {
    Replacement::create(path, NEW_SUFFIX, PRIVATE_MODE)
}

/// The blocks of the metadata at `path`, or of the reserve of a killed process. A start frees them.
pub(super) fn blocks_left_at(path: &Path) -> u64 {
    let paths = [path.to_owned(), with_suffix(path, NEW_SUFFIX)];
    paths.iter().flat_map(fs::symlink_metadata).map(|file| file.blocks()).sum()
}
