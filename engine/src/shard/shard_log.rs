//! The versions of a shard's log: its clock, its flushes and clears, and what it has lost.

use std::sync::atomic::Ordering;

use crate::hash::ShardId;
use crate::limits::SLAB_RECORD_BYTES_MAX;
use crate::record::{RecordView, TOKEN_LATE, TOKEN_RESTORED};
use crate::shard::clears::Clears;
use crate::shard::confirmed::Confirmations;
use crate::shard::flush::FlushRules;
use crate::shard::followers::{Fate, FollowerNeeds};
use crate::shard::held::HeldParts;
use crate::shared::Shared;
use crate::version::{Version, VersionClock};

/// The state of a shard's log, and how far its followers have read it.
pub(crate) struct ShardLog {
    pub(super) id: ShardId,
    pub(crate) clock: VersionClock,
    pub(super) flushes: FlushRules,
    /// The slots that were cleared, for followers.
    pub(crate) clears: Clears,
    /// Number of changes that were ever logged.
    pub(crate) changes: u64,
    /// Version of the last logged change that no record's version shows.
    pub(super) touched: Version,
    /// See `Shard::set_foreign_positions_max`.
    pub(super) foreign_positions_max: Option<Version>,
    /// The latest position that was returned; followers may have it.
    pub(crate) issued: Version,
    pub(super) followers: FollowerNeeds,
    /// The highest version of a change that is no longer in the log.
    pub(super) forgotten: Version,
    /// See `Shard::forgotten_delete`.
    pub(super) forgotten_delete: Version,
    /// The same two versions, for a follower of a site that reads a full copy.
    pub(crate) dropped: (Version, Version),
    /// See `Shard::abridged`.
    pub(super) abridged: Version,
    /// See `Shard::extent_bytes_written`.
    pub(super) extent_bytes: u64,
    /// See `Shard::untracked`.
    pub(super) untracked: Version,
    pub(super) held: HeldParts,
    pub(crate) confirmations: Confirmations,
}

impl ShardLog {
    pub(super) fn new(shared: &Shared, id: ShardId) -> Self {
        Self {
            id,
            clock: VersionClock::new(shared.options.node, id, shared.options.shards),
            flushes: FlushRules::default(),
            clears: Clears::default(),
            changes: 0,
            touched: Version::ZERO,
            foreign_positions_max: None,
            issued: Version::ZERO,
            followers: FollowerNeeds::default(),
            forgotten: Version::ZERO,
            forgotten_delete: Version::ZERO,
            dropped: (Version::ZERO, Version::ZERO),
            abridged: Version::ZERO,
            extent_bytes: 0,
            untracked: Version::ZERO,
            held: HeldParts::default(),
            confirmations: Confirmations::default(),
        }
    }

    /// Records that the log does not contain a change of this version.
    pub(crate) fn forget(&mut self, version: Version) {
        self.forget_both(version, version);
    }

    /// Records that the log has dropped changes up to `version`, and deletes up to `delete`.
    pub(super) fn forget_both(&mut self, version: Version, delete: Version) {
        self.forgotten = self.forgotten.max(version);
        self.forgotten_delete = self.forgotten_delete.max(delete);
        self.dropped = (self.dropped.0.max(version), self.dropped.1.max(delete));
    }

    /// Records that the index has no trace of a change of this version.
    #[inline]
    pub(super) fn untrack(&mut self, version: Version) {
        self.untracked = self.untracked.max(version);
    }

    /// Invalidates all positions returned so far, so that followers need a full copy.
    pub(crate) fn invalidate_positions(&mut self) {
        self.clock.next(0);
        self.forget(self.clock.latest());
        self.issued = Version::ZERO;
    }

    /// The position from which on a follower has a record with these fields.
    #[inline]
    pub(super) fn needed_until(
        &mut self,
        version: Version,
        cas: Option<u64>,
        token: u8,
    ) -> Version {
        // A late record has an old version, so only a new position proves that a follower has read
        // it.
        if token & TOKEN_LATE != 0 {
            self.clock.next(0)
        } else {
            self.clock.logged_at(version, cas)
        }
    }

    pub(crate) fn flushed(&self, shared: &Shared) -> Version {
        Version(shared.shards[usize::from(self.id.0)].flushed.load(Ordering::Relaxed))
    }

    /// Whether a tombstone should take the place of this evicted or expired record in the log.
    #[inline]
    pub(super) fn abridges(&self, shared: &Shared, view: RecordView<'_>) -> bool {
        if self.followers.abridges_after.is_none() {
            return false;
        }
        let bytes = view.total() as u64;
        let is_abridgeable = bytes > SLAB_RECORD_BYTES_MAX
            && view.token() & (TOKEN_LATE | TOKEN_RESTORED) == 0
            && !view.is_lock()
            && shared.options.evictions;
        let held = (self.held.bytes() + bytes, shared.share_bytes());
        self.followers.fate(view.version(), is_abridgeable, held) == Fate::Tombstone
    }

    /// [`TOKEN_LATE`] if followers of this shard, or of a source at `known`, may be past a record
    /// that is being installed; otherwise zero. A late record also advances the clock, so that the
    /// positions of followers show their progress through such records.
    #[inline]
    pub(super) fn late_token(&mut self, logged_at: Version, known: Version) -> u8 {
        if logged_at > self.issued.max(known) {
            return 0;
        }
        if self.foreign_positions_max.is_some() {
            self.clock.above(self.issued);
        }
        TOKEN_LATE
    }
}
