//! Occupies the space for the metadata from the start. Other files may have filled the file system
//! by the time of the stop.

use std::fs;
use std::io::{self, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::files::{NEW_SUFFIX, PRIVATE_MODE, Replacement, with_suffix};

/// Enough for the positions of the most workers.
const RESERVED_BYTES: usize = 8 << 10;

/// The metadata file that the stop will write. Dropping this frees its space.
pub(super) struct ReservedMetadata {
    pub path: PathBuf,
    reserved: Option<Replacement>,
}

impl ReservedMetadata {
    /// Only warns if that fails, because there may be space at the stop.
    pub fn new(path: PathBuf) -> Self {
        let reserved = create(&path).and_then(|mut new| {
            new.file().write_all(&[0; RESERVED_BYTES])?;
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

    /// Writes the bytes, which are then either complete or absent.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let reserved = self.reserved.take().filter(Replacement::exists);
        let mut new = reserved.map_or_else(|| create(&self.path), Ok)?;
        let file = new.file();
        file.rewind()?;
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)?;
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
