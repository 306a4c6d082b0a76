//! The state of a node's backups: whether one is running, the last result, and the position from
//! which the next incremental one continues.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ringcache_engine::Version;
use ringcache_monitor::admin::BackupResult;

use crate::identity;

/// The backup state that the backup thread and the workers share.
pub struct Backups {
    /// Identifies the history of this cache. Positions are only valid within one history.
    history: AtomicU64,
    is_busy: AtomicBool,
    /// For each shard, the position from which the next incremental backup continues; 0 if there is
    /// none.
    followed: Box<[AtomicU64]>,
    /// The result of the last backup, for `status`.
    last: Mutex<Option<BackupResult>>,
}

impl Backups {
    /// Creates the state of a newly started node with `shards` shards.
    pub fn new(shards: u16) -> Self {
        Self {
            history: AtomicU64::new(identity::random_word()),
            is_busy: AtomicBool::new(false),
            followed: (0..shards).map(|_| AtomicU64::new(0)).collect(),
            last: Mutex::new(None),
        }
    }

    /// Returns the identifier of this cache's history.
    pub fn history(&self) -> u64 {
        self.history.load(Ordering::Acquire)
    }

    /// Starts a new history after all records were replaced, for example by those of another node.
    /// Earlier backups can then no longer be continued.
    pub fn renew_history(&self) {
        self.history.store(identity::random_word(), Ordering::Release);
    }

    /// Returns the position from which a shard's log must be kept for the next incremental backup.
    /// Other users of the log must call
    /// [`Shard::set_followed`](ringcache_engine::Shard::set_followed) with the lower of this
    /// position and their own.
    pub fn followed(&self, shard: u16) -> Option<Version> {
        let version = self.followed[usize::from(shard)].load(Ordering::Acquire);
        (version != 0).then_some(Version(version))
    }

    /// Sets the position from which the next incremental backup of a shard continues.
    pub fn follow(&self, shard: u16, position: Version) {
        self.followed[usize::from(shard)].store(position.0, Ordering::Release);
    }

    /// Reserves the right to take a backup. Returns `None` while another one is running.
    pub fn begin(&self) -> Option<BackupPermit<'_>> {
        (!self.is_busy.swap(true, Ordering::Acquire)).then_some(BackupPermit(self))
    }

    /// Returns the result of the last backup.
    pub fn last(&self) -> Option<BackupResult> {
        self.last.lock().expect("no thread panics while it holds the lock").clone()
    }
}

/// The exclusive right to take a backup, released on drop.
pub struct BackupPermit<'a>(&'a Backups);

impl BackupPermit<'_> {
    /// Stores the result of the backup for [`Backups::last`].
    pub fn note(&self, result: &BackupResult) {
        *self.0.last.lock().expect("no thread panics while it holds the lock") =
            Some(result.clone());
    }
}

impl Drop for BackupPermit<'_> {
    fn drop(&mut self) {
        self.0.is_busy.store(false, Ordering::Release);
    }
}
