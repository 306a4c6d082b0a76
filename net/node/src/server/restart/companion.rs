//! `FILE.with` next to a memory file: the flash file that has the other records of its stop. With
//! it, a start knows what it lacks, even if its flags name another flash file or none.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::files::{self, NEW_SUFFIX, PRIVATE_MODE, Replacement};

const SUFFIX: &str = ".with";
const BYTES_MAX: u64 = 64 << 10;

/// The contents of the file, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::server) struct Companion {
    /// The Unix time of the stop in milliseconds.
    pub stop: u64,
    /// The first flash file.
    pub path: PathBuf,
    /// The records on flash.
    pub records: u64,
    /// Whether all of them have reached the disk.
    pub is_complete: bool,
}

impl Companion {
    /// `None` if that stop had no flash, or was one of a release without this file.
    pub fn read(memory: &Path, stop: u64) -> Option<Self> {
        let bytes = files::read(&files::with_suffix(memory, SUFFIX), BYTES_MAX).ok()?;
        serde_json::from_slice(&bytes).ok().filter(|it: &Self| it.stop == stop)
    }

    pub fn write(&self, memory: &Path) -> io::Result<()> {
        let path = files::with_suffix(memory, SUFFIX);
        let mut new = Replacement::create(&path, NEW_SUFFIX, PRIVATE_MODE)?;
        new.file().write_all(&serde_json::to_vec(self)?)?;
        new.commit()
    }

    /// Best effort: one that stays belongs to no later stop.
    pub fn remove(memory: &Path) {
        _ = files::remove(&files::with_suffix(memory, SUFFIX));
    }
}
