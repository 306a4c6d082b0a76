//! The memory file of a running node.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use ringcache_cluster::Claim;
use ringcache_engine::Shard;
use ringcache_worker::shared::WorkerShared;

use super::allocator::AllocatorThread;
use super::reserve::ReservedMetadata;
use super::run_note::RunNote;
use super::saved_stop::SavedStop;
use crate::files;
use crate::server::saved_state;

/// Holds the lock on the memory file while the process runs, and writes the metadata at a graceful
/// stop.
pub(in crate::server) struct OpenMemoryFile {
    /// The absolute path.
    pub path: PathBuf,
    pub(super) metadata: ReservedMetadata,
    /// The open file, which holds the lock.
    pub file: File,
    /// See [`RunNote::recoveries`].
    pub recoveries: u32,
    pub allocator: Option<AllocatorThread>,
}

impl Drop for OpenMemoryFile {
    /// Unlocks the file once the workers have ended, so that the next process can open it before
    /// this one has released all of its memory.
    fn drop(&mut self) {
        self.allocator = None;
        // The next process reserves its space under the same name.
        self.metadata.release();
        if let Err(error) = self.file.unlock() {
            tracing::warn!(
                %error,
                "cannot unlock the memory file: it stays locked until this process ends"
            );
        }
    }
}

impl OpenMemoryFile {
    /// Saves the records for the next start. On failure it logs an error, and the next start
    /// recovers them as after a crash.
    pub(in crate::server) fn save(
        &mut self,
        shared: &WorkerShared,
        (stop_clock, claim): (Vec<u8>, Option<Claim>),
        shards: Vec<Shard>,
    ) -> io::Result<()> {
        self.allocator = None;
        let now = shared.clock.now();
        let replication = saved_state::of(shared, &shards);
        let saved = shared.engine.save(shards, now).map_err(io::Error::other);
        let saved = saved.inspect_err(|_| abandon(&self.path, &self.file)).and_then(|engine| {
            files::check_at(&self.path, &self.file)?;
            self.metadata.write(
                &SavedStop { clock: &stop_clock, replication, claim, engine: &engine }.to_bytes(),
            )
        });
        match &saved {
            Ok(()) => {
                tracing::info!(
                    metadata = %self.metadata.path.display(),
                    "saved the records for the next start"
                )
            }
            Err(error) => {
                tracing::error!(
                    metadata = %self.metadata.path.display(),
                    %error,
                    "cannot save the records: for the next start, this stop is a crash"
                )
            }
        }
        saved
    }
}

/// Keeps the next start from recovering a file after its disk has lost a write. The kernel does not
/// repeat that write, and may replace the page with the old one at any time. The note can be lost
/// in the same way, so the file is removed too.
pub(in crate::server) fn abandon(path: &Path, file: &File) {
    _ = RunNote::default().write(file);
    _ = files::is_at(path, file).then(|| files::remove(path));
}
