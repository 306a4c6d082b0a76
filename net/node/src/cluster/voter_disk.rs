//! The voter file on disk. A thread writes it, because `fdatasync` can take long and no heartbeat
//! may wait for it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use ringcache_cluster::{
    DecodeError, FormatRange, VOTER_FILE_BYTES, VOTER_FILE_BYTES_MAX, VoterFile, VoterFileWrite,
    VoterState, VoterWrite,
};

use super::latest::Latest;
use crate::files::{self, PrivateFileError, Replacement};
use crate::threads;

/// Pause after a failed write, for example on a full disk.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Why a voter file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum VoterDiskError {
    /// The directory or the file cannot be opened.
    #[error("{path}: {source}: choose another directory with --cluster-dir", path = path.display())]
    File {
        /// The path.
        path: PathBuf,
        /// The problem with it.
        source: PrivateFileError,
    },
    /// Another version has written the file. Removing it would not help: the node could not read
    /// the messages of its cluster either.
    #[error("{path}: {source}", path = path.display())]
    Version {
        /// The path.
        path: PathBuf,
        /// Both versions, and the upgrade step.
        source: DecodeError,
    },
    /// The file has no valid state. A node that has lost its file gets a new one.
    #[error(
        "{path}: {source}: remove the file, and this node joins its cluster as a new voter",
        path = path.display()
    )]
    Content {
        /// The path.
        path: PathBuf,
        /// Why it cannot be read.
        source: DecodeError,
    },
}

/// An open voter file, locked against other processes.
pub struct VoterDisk {
    file: File,
    /// The file that had the name before. It stays locked for a process that has just opened it.
    replaced: Option<File>,
    halves: VoterFile,
    path: PathBuf,
}

impl VoterDisk {
    /// Opens or creates the voter file in `directory`, and returns the state in it.
    ///
    /// Errors: the file belongs to another user or process; it is damaged, or needs a format
    /// outside of `formats`. Such a file is not changed.
    pub fn open(
        directory: &Path,
        formats: FormatRange,
    ) -> Result<(Self, Option<VoterState>), VoterDiskError> {
        // A daemon changes its working directory.
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        let path = directory.join("voter");
        let unusable = |source| VoterDiskError::File { path: path.clone(), source };
        let (file, content) = read(&directory, &path).map_err(unusable)?;
        match VoterFile::read(&content, formats) {
            Ok((halves, state)) => {
                complete(&file, &path, content.len()).map_err(|error| unusable(error.into()))?;
                Ok((Self { file, replaced: None, halves, path }, state))
            }
            Err(source @ (DecodeError::Format(_) | DecodeError::VoterFile(_))) => {
                Err(VoterDiskError::Version { path, source })
            }
            Err(source) => Err(VoterDiskError::Content { path, source }),
        }
    }

    /// Starts the thread that writes the file, and returns its inbox. `confirm` gets the number of
    /// each write that is on disk, and returns false when the thread must end.
    pub fn start(
        mut self,
        confirm: impl Fn(u64) -> bool + Send + 'static,
    ) -> io::Result<Arc<Latest<VoterWrite>>> {
        let writes = Arc::new(Latest::default());
        let inbox = Arc::clone(&writes);
        let run = move || while confirm(self.write_newest(&inbox)) {};
        threads::spawn("voter", run)?;
        Ok(writes)
    }

    /// Waits for a write, completes it or a newer one, and returns its number.
    fn write_newest(&mut self, inbox: &Latest<VoterWrite>) -> u64 {
        let mut write: VoterWrite = inbox.take();
        let mut has_failed = false;
        while let Err(error) = self.write(&write.state) {
            if !std::mem::replace(&mut has_failed, true) {
                tracing::error!(
                    file = %self.path.display(),
                    "cannot write the voter file, so this node cannot vote: {error}"
                );
            }
            thread::sleep(RETRY_PAUSE);
            write = inbox.take_within(Duration::ZERO).unwrap_or(write);
        }
        if has_failed {
            tracing::info!(file = %self.path.display(), "the voter file can be written again");
        }
        write.number
    }

    fn write(&mut self, state: &VoterState) -> io::Result<()> {
        match self.halves.next_write(state) {
            VoterFileWrite::Half { at, bytes } => {
                self.file.write_all_at(&bytes, at)?;
                self.file.sync_data()?;
            }
            VoterFileWrite::Replace(bytes) => self.replace(&bytes)?,
        }
        self.halves.confirm();
        Ok(())
    }

    fn replace(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut new = Replacement::create(&self.path, files::NEW_SUFFIX, files::PRIVATE_MODE)?;
        new.file().write_all(bytes)?;
        // Before the rename, so that the name never leads to an unlocked file.
        let file = new.file().try_clone()?;
        file.try_lock()?;
        new.commit()?;
        self.replaced = Some(std::mem::replace(&mut self.file, file));
        Ok(())
    }
}

/// Opens, locks and reads the file. A new one is empty.
fn read(directory: &Path, path: &Path) -> Result<(File, Vec<u8>), PrivateFileError> {
    if !directory.is_dir() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let file = files::open_private(path)?;
    files::lock(&file)?;
    if file.metadata()?.ino() != fs::metadata(path)?.ino() {
        // The process that had the lock has replaced the file meanwhile.
        return Err(PrivateFileError::Locked);
    }
    let mut content = Vec::with_capacity(VOTER_FILE_BYTES);
    (&file).take(VOTER_FILE_BYTES_MAX as u64).read_to_end(&mut content)?;
    Ok((file, content))
}

/// Completes what a crash may have interrupted: the creation of the file, or its replacement.
fn complete(file: &File, path: &Path, length: usize) -> io::Result<()> {
    if length < VOTER_FILE_BYTES {
        // The final length, so that a full disk does not stop a voter later.
        file.write_all_at(&vec![0; VOTER_FILE_BYTES], 0)?;
    }
    files::remove(&files::with_suffix(path, files::NEW_SUFFIX))?;
    file.sync_all()?;
    files::sync_directory(path)
}

#[cfg(test)]
mod tests;
