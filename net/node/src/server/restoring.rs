//! Restores backups at the start (`--restore`). Until the restore has finished, new connections
//! wait in the listeners' queues.

use std::fs::File;
use std::time::{Duration, Instant};

use ringcache_engine::{Engine, Shard};
use ringcache_worker::clock::Clock;

use crate::backup::BackupError;
use crate::backup::caveats::PastChanges;
use crate::backup::file::{CheckMode, CheckedBackup};
use crate::backup::restore::{RestoreDurations, check_all, into_shards, report};
use crate::config::RestoreOptions;

/// The backups of `--restore`, read completely and verified.
pub(super) struct VerifiedBackups {
    files: Vec<CheckedBackup>,
    check: Duration,
}

impl VerifiedBackups {
    /// Verifies the backups. Call this before the memory file is opened. Opening that file consumes
    /// its records, so they would be lost if a damaged backup then prevented the start.
    ///
    /// Errors: a backup is damaged or cannot be read.
    pub fn check(options: &RestoreOptions) -> Result<Self, BackupError> {
        let started = Instant::now();
        let mode = if options.salvage { CheckMode::Salvage } else { CheckMode::Strict };
        let files = check_all(&options.paths, mode, |_, _| true)?;
        for lost in files.iter().flat_map(|file| &file.losses.shown) {
            tracing::warn!("--salvage: {lost}");
        }
        Ok(Self { files, check: started.elapsed() })
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Installs the records of all backups.
    ///
    /// Errors: a file has changed since it was verified.
    pub fn install(
        &self,
        engine: &Engine,
        shards: &mut [Shard],
        (clock, flash_files): (&Clock, &[File]),
    ) -> Result<(), BackupError> {
        if self.files.is_empty() {
            return Ok(());
        }
        let past_changes = |shards: &[Shard]| {
            shards.iter().map(PastChanges::of).fold(PastChanges::default(), PastChanges::merge)
        };
        let before = past_changes(shards);
        // The flush is from the memory file. Failing here would lose the records of that file.
        if let Err(error) = before.check_flush(&self.files) {
            tracing::warn!("--restore: {error}");
            return Ok(());
        }
        let started = Instant::now();
        engine.prepare_for_bulk(true);
        let counts = into_shards(&self.files, shards, clock, flash_files)?;
        engine.prepare_for_bulk(false);
        let took = RestoreDurations { check: self.check, install: started.elapsed() };
        let caveats = past_changes(shards).caveats(before, &self.files, counts);
        report(&self.files, counts, caveats, took);
        Ok(())
    }
}
