//! Backups: writes the records of a running node to a file, and restores them on nodes with any
//! number of workers.
//!
//! - `format`: encodes and decodes the file format; from `net/backup`.
//! - `walk`: copies the records into a backup.
//! - `take`: creates a backup file; `replace`, `output` and `direct` get it to the disk.
//! - `file`: checks a backup.
//! - `restore`: restores its records.
//! - `caveats`: what a restore cannot do in a node with later changes.

pub mod caveats;
mod direct;
pub mod file;
mod output;
mod replace;
pub mod restore;
pub mod take;
pub mod walk;

use std::path::{Path, PathBuf};

pub use ringcache_backup::{BackupSummary, BackupWriter, Damage, FileFault, format};
use ringcache_worker::tasks::Stopped;

/// How far a backup or a restore has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupProgress {
    /// Bytes that were checked, written or installed.
    pub done_bytes: u64,
    /// Expected total of `done_bytes`, or 0 if unknown.
    pub total_bytes: u64,
    /// Records that were written or installed.
    pub records: u64,
}

/// Why a backup or a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A file cannot be used.
    #[error("{}: {fault}", path.display())]
    File {
        /// The path as given.
        path: PathBuf,
        /// The problem with the file.
        fault: FileFault,
    },
    /// Records cannot be written.
    #[error(transparent)]
    Records(FileFault),
    /// The node does not have all records that the backup should contain, for this reason.
    #[error("nothing was backed up: {0}")]
    Incomplete(String),
    /// The disk has failed to return this many records.
    #[error(
        "{0} records could not be read from flash, and were removed: check the disk; another \
         backup will be without them"
    )]
    Unreadable(u64),
    /// Another backup is running.
    #[error("another backup is running")]
    Busy,
    /// The log does not contain all changes since the requested position.
    #[error("{0}: take a full backup")]
    NotInLog(&'static str),
    /// The node has been flushed since the backup.
    #[error(
        "nothing was restored: a flush_all after the backup has deleted all its records. To get \
         them back, restore into a new node: one without this node's memory file and peers"
    )]
    Flushed,
    /// The node is stopping.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// The operator has disconnected.
    #[error("cancelled: the operator has disconnected")]
    Cancelled,
}

impl BackupError {
    fn at(path: &Path) -> impl Fn(FileFault) -> Self {
        move |fault| Self::File { path: path.to_owned(), fault }
    }
}
