//! What an operator must know about a restore into a node that has already served clients.

use ringcache_engine::{Shard, Version};

use super::BackupError;
use super::file::CheckedBackup;
use super::restore::{RestoreCaveats, RestoreCounts};

/// A summary of a node's flushes, untracked changes and losses, taken before and after a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct PastChanges {
    flushed: Version,
    untracked: Version,
    keys: u64,
    lost: u64,
}

impl PastChanges {
    /// The changes in one shard.
    pub fn of(shard: &Shard) -> Self {
        Self {
            flushed: shard.flushed(),
            untracked: shard.untracked(),
            keys: shard.keys(),
            lost: shard.lost(),
        }
    }

    /// The changes in two shards together.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            flushed: self.flushed.max(other.flushed),
            untracked: self.untracked.max(other.untracked),
            keys: self.keys + other.keys,
            lost: self.lost + other.lost,
        }
    }

    /// Checks that a restore can have an effect.
    ///
    /// Errors: a flush hides every record of the files.
    pub fn check_flush(self, files: &[CheckedBackup]) -> Result<(), BackupError> {
        let newest = files.iter().map(|file| file.newest).max().unwrap_or_default();
        if Version::ZERO < newest && newest < self.flushed {
            return Err(BackupError::Flushed);
        }
        Ok(())
    }

    /// Returns the ways in which the node may differ from "the backup, plus all later changes".
    /// `self` is the summary after the restore.
    pub fn caveats(
        self,
        before: Self,
        files: &[CheckedBackup],
        counts: RestoreCounts,
    ) -> RestoreCaveats {
        let taken = files.last().and_then(|file| file.backup.header()).map(|h| h.unix_millis);
        let is_untracked =
            self.untracked > Version::ZERO && Some(self.untracked.unix_millis()) >= taken;
        let mut warnings = Vec::new();
        if is_untracked && counts.applied > 0 {
            warnings.push(
                "keys that were deleted since the backup may be back, and so may old values of \
                 keys whose newer value has expired or was evicted; --log-changes makes a node \
                 remember deletes for up to an hour"
                    .to_owned(),
            );
        }
        if self.flushed > before.flushed && before.keys > 0 {
            warnings.push(
                "a flush_all in the backup, or during the restore, has deleted the records that \
                 this node had from before that flush"
                    .to_owned(),
            );
        }
        let evicted = (self.lost - before.lost).saturating_sub(counts.no_memory);
        if evicted > 0 {
            warnings.push(format!("{evicted} records were evicted during the restore: raise -m"));
        }
        if counts.no_memory > 0 {
            warnings.push(format!("{} records found no memory: raise -m", counts.no_memory));
        }
        RestoreCaveats { evicted, warnings }
    }
}
