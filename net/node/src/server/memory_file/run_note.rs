//! The note in the first page of a memory file. It says how its last process has ended, and takes
//! the place of `FILE.meta` after a crash.
//!
//! ```text
//! from byte 512   1 after a panic | CRC32C u32 | JSON, and spaces up to byte 4,096
//! ```
//!
//! One `pwrite` within a page replaces it, so a kill leaves the old note or the new one.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::OnceLock;

use ringcache_engine::checksum::crc32c;
use ringcache_worker::clock::{Clock, boot_id};
use serde::{Deserialize, Serialize};

use super::mount::MountIdentity;

const PANIC_AT: u64 = 512;
const TEXT_BYTES: usize = 4096 - PANIC_AT as usize - 5;
/// After this many runs in a row that have crashed soon after their recovery, the records count as
/// the cause.
const RELAPSES_MAX: u32 = 3;

static OWN_FILE: OnceLock<File> = OnceLock::new();

/// Keeps the next start from recovering the records of this process, which may be inconsistent.
pub fn note_panic() {
    _ = OWN_FILE.get().map(|file| file.write_all_at(&[1], PANIC_AT));
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunPhase {
    /// Only `FILE.meta` can keep the records.
    #[default]
    Closed,
    Loading,
    Running,
    #[serde(skip)]
    Panicked,
}

/// Why the records of a crashed process are not recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unrecoverable {
    #[error("the last process has ended while it loaded them")]
    Loading,
    #[error("the last process has ended with a panic")]
    Panicked,
    #[error("the machine has restarted without a graceful stop, or hides its boot id")]
    Rebooted,
    #[error("the file is a copy that was made without a graceful stop, or has a new mount")]
    Copied,
    #[error("its file system may have been mounted again, so the file may lack the last changes")]
    Remounted,
    #[error("{RELAPSES_MAX} processes in a row have crashed soon after recovering them")]
    Relapsed,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunNote {
    pub phase: RunPhase,
    /// The Unix time in milliseconds under which the state folder lists these records.
    pub at: u64,
    /// The file of that list, if it is durable.
    pub listed_in: Option<PathBuf>,
    /// The device and the inode.
    pub file: (u64, u64),
    #[serde(default)]
    pub mount: MountIdentity,
    /// The bytes of a `SavedStop`, at most a second old.
    pub stop: Vec<u8>,
    /// The number of recoveries since a process has last run for a while.
    pub recoveries: u32,
    /// The first flash file, and the header of its index.
    pub flash: Option<(PathBuf, Vec<u8>)>,
}

/// The device and the inode of a file.
pub fn file_id(file: &File) -> (u64, u64) {
    file.metadata().map(|it| (it.dev(), it.ino())).unwrap_or_default()
}

impl RunNote {
    pub fn read(file: &File) -> Option<Self> {
        let mut bytes = [0; 5 + TEXT_BYTES];
        file.read_exact_at(&mut bytes, PANIC_AT).ok()?;
        let text = Some(&bytes[5..]).filter(|text| crc32c(text).to_le_bytes() == bytes[1..5])?;
        let note: Self = serde_json::from_slice(text).ok()?;
        Some(if bytes[0] == 0 { note } else { Self { phase: RunPhase::Panicked, ..note } })
    }

    pub fn write(&self, file: &File) -> io::Result<()> {
        let mut text = serde_json::to_vec(self)?;
        if text.len() > TEXT_BYTES {
            return Err(io::Error::other(
                "the paths of the state folder and of flash are too long",
            ));
        }
        text.resize(TEXT_BYTES, b' ');
        file.write_all_at(&[&crc32c(&text).to_le_bytes(), &text[..]].concat(), PANIC_AT + 1)
    }

    /// Replaces the note of the last process, before its records are changed.
    pub fn begin(file: &File) -> io::Result<()> {
        let mount = MountIdentity::of(file);
        Self { phase: RunPhase::Loading, mount, ..Self::default() }.write(file)?;
        _ = OWN_FILE.set(file.try_clone()?);
        file.write_all_at(&[0], PANIC_AT)
    }

    /// Whether there are records to recover from `file`.
    pub fn check(&self, file: &File) -> Result<bool, Unrecoverable> {
        match self.phase {
            RunPhase::Closed => Ok(false),
            RunPhase::Loading if self.mount.has_kept(file) => Err(Unrecoverable::Loading),
            // The later notes may not have reached the disk.
            RunPhase::Loading => Err(Unrecoverable::Remounted),
            RunPhase::Panicked => Err(Unrecoverable::Panicked),
            _ if boot_id() == 0 || Clock::uptime_since(&self.stop).is_none() => {
                Err(Unrecoverable::Rebooted)
            }
            _ if self.file != file_id(file) => Err(Unrecoverable::Copied),
            _ if self.recoveries >= RELAPSES_MAX => Err(Unrecoverable::Relapsed),
            _ if !self.mount.has_kept(file) => Err(Unrecoverable::Remounted),
            RunPhase::Running => Ok(true),
        }
    }
}
