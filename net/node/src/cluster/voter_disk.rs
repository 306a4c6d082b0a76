//! The voter file on disk. A thread writes it, because `fdatasync` can take long and no heartbeat
//! may wait for it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use ringcache_cluster::{
    DecodeError, VOTER_FILE_BYTES, VoterFile, VoterFileWrite, VoterState, VoterWrite,
};

use super::latest::Latest;
use crate::files::{self, PrivateFileError};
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
    halves: VoterFile,
    path: PathBuf,
}

impl VoterDisk {
    /// Opens or creates the voter file in `directory`, and returns the state in it.
    ///
    /// Errors: the file belongs to another user or process; it is damaged or has a newer format.
    pub fn open(directory: &Path) -> Result<(Self, Option<VoterState>), VoterDiskError> {
        // A daemon changes its working directory.
        let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        let path = directory.join("voter");
        let (file, content) = read(&directory, &path)
            .map_err(|source| VoterDiskError::File { path: path.clone(), source })?;
        match VoterFile::read(&content) {
            Ok((halves, state)) => Ok((Self { file, halves, path }, state)),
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
        let VoterFileWrite { at, bytes } = self.halves.next_write(state);
        self.file.write_all_at(&bytes, at)?;
        self.file.sync_data()?;
        self.halves.confirm();
        Ok(())
    }
}

/// Opens, locks and reads the file. A new one gets its final length, so that a full disk does not
/// stop a voter later.
fn read(directory: &Path, path: &Path) -> Result<(File, Vec<u8>), PrivateFileError> {
    if !directory.is_dir() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let file = files::open_private(path)?;
    files::lock(&file)?;
    if file.metadata()?.len() < VOTER_FILE_BYTES as u64 {
        // Either it is new, or its creation was interrupted before anybody learned of the voter.
        file.write_all_at(&vec![0; VOTER_FILE_BYTES], 0)?;
        file.sync_all()?;
        fs::File::open(directory)?.sync_all()?;
    }
    let mut content = Vec::with_capacity(VOTER_FILE_BYTES);
    (&file).take(VOTER_FILE_BYTES as u64).read_to_end(&mut content)?;
    Ok((file, content))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::sync::mpsc;

    use ringcache_cluster::{Ballot, NodeId, VoterId, VoterState, VoterWrite};

    use super::{VoterDisk, VoterDiskError};
    use crate::files::PrivateFileError;

    #[test]
    fn a_voter_file_keeps_its_newest_state_for_one_process() {
        let directory =
            std::env::temp_dir().join(format!("ringcache-voter-{}", std::process::id()));
        let (disk, state) =
            VoterDisk::open(&directory.join("new")).expect("the directory is writable");
        assert_eq!(state, None);
        let second = VoterDisk::open(&directory.join("new"));
        let is_locked =
            matches!(second, Err(VoterDiskError::File { source: PrivateFileError::Locked, .. }));
        assert!(is_locked, "two processes share a vote");

        let (confirm, confirmed) = mpsc::channel();
        let writes = disk
            .start(move |number| confirm.send(number).is_ok() && number < 3)
            .expect("it starts");
        let state = |counter| VoterState {
            id: VoterId(7),
            committed: None,
            promised: Ballot { counter, node: NodeId(1) },
            accepted: None,
        };
        for number in 1..=3 {
            writes.put(VoterWrite { number, state: state(number) });
            assert_eq!(confirmed.recv(), Ok(number));
        }
        assert!(confirmed.recv().is_err(), "the thread has ended and closed the file");
        let (_, found) = VoterDisk::open(&directory.join("new")).expect("nobody uses it any more");
        assert_eq!(found, Some(state(3)));

        fs::create_dir(directory.join("linked")).expect("the directory is writable");
        symlink("/dev/null", directory.join("linked/voter")).expect("the directory is writable");
        let linked = VoterDisk::open(&directory.join("linked"));
        assert!(matches!(linked, Err(VoterDiskError::File { source: PrivateFileError::Link, .. })));
        fs::remove_dir_all(&directory).expect("it was created above");
    }
}
