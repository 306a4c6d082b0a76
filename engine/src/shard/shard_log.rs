//! The versions of a shard's log, and the dead records that its followers still need.
//!
//! Most dead records are not needed, because the log has a newer record of their key. Some have no
//! successor: touches, and records that were evicted or have expired. A dead slab or extent with
//! such a record is held until followers have read it, up to a limit. Beyond that it is released,
//! and `Shard::forgotten` reports which positions are too old to resume from.
//!
//! A few hundred long values would reach that limit. A replica needs only their keys, to remove its
//! older values, so the log can be abridged (`Shard::abridge_log`).

use std::sync::atomic::Ordering;

use crate::extent::ExtentState;
use crate::hash::{ShardId, SlotSpan};
use crate::home::Home;
use crate::limits::{SITE_AHEAD_MILLIS_MAX, SLAB_RECORD_BYTES_MAX};
use crate::marks::SourceShard;
use crate::record::{
    Draft, Location, RecordKind, RecordView, SourceLosses, TOKEN_EVICTED, TOKEN_LATE, TOKEN_LOST,
    TOKEN_REPLACED, TOKEN_RESTORED, TOKEN_SENT, tombstone_cause,
};
use crate::shard::SlotClear;
use crate::shard::clears::Clears;
use crate::shard::confirmed::Confirmations;
use crate::shard::followers::{Fate, FollowerNeeds};
use crate::shard::held::HeldParts;
use crate::shard::records::Records;
use crate::shard::writers::Writers;
use crate::shared::Shared;
use crate::time::Now;
use crate::version::{STAMP_MASK, Version, VersionClock};

/// The state of a shard's log, and how far its followers have read it.
pub(crate) struct ShardLog {
    pub(super) id: ShardId,
    pub(crate) clock: VersionClock,
    pub(crate) writers: Writers,
    pub(super) flushes: FlushRules,
    /// The slots that were cleared, for followers.
    pub(crate) clears: Clears,
    /// Number of changes that were ever logged.
    pub(crate) changes: u64,
    /// See `Shard::overwrites`.
    pub(super) overwrites: u64,
    /// See `Shard::fills`.
    pub(super) fills: u64,
    /// Whether a record was evicted since the last plain `set` of an absent key.
    pub(super) has_evicted: bool,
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

/// The settings by which other nodes control this shard's flushes.
#[derive(Default)]
pub(super) struct FlushRules {
    /// The primary executes delayed flushes, not this node.
    pub(super) is_replica: bool,
    /// The version of the next flush, if it was agreed with other nodes.
    pub(super) agreed: Option<Version>,
}

impl ShardLog {
    pub(super) fn new(shared: &Shared, id: ShardId) -> Self {
        Self {
            id,
            clock: VersionClock::new(shared.options.node, id, shared.options.shards),
            writers: Writers::One,
            flushes: FlushRules::default(),
            clears: Clears::default(),
            changes: 0,
            overwrites: 0,
            fills: 0,
            has_evicted: false,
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

    /// Records that a record was removed without a successor.
    pub(super) fn log_removal(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        location: Location,
    ) {
        let view = RecordView::at(&shared.arena, location);
        if view.token() & TOKEN_RESTORED == 0 {
            self.untrack(view.version());
        }
        self.keep_for_followers(shared, records, location);
    }

    /// Keeps a record that leaves memory in the log, until its followers have read it.
    #[inline]
    pub(super) fn keep_for_followers(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        location: Location,
    ) {
        let view = RecordView::at(&shared.arena, location);
        if !shared.options.log_changes || view.is_flushed(self.flushed(shared)) {
            return;
        }
        view.add_token(TOKEN_LOST);
        let (home, token) = (records.home_of(shared, location), view.token());
        let needed = match self.foreign_positions_max.filter(|_| token & TOKEN_LATE != 0) {
            Some(foreign) => {
                self.clock.above(records.late_at(home).max(view.version()).max(foreign))
            }
            None => self.needed_until(view.version(), view.explicit_cas(), token),
        };
        // A full copy has no removed records, except for the deletes of a site.
        if self.writers.are_sites() && !view.is_delete() {
            self.dropped.0 = self.dropped.0.max(needed);
        }
        records.keep_until(shared, view, needed);
        if let Some(head) = view.packed_head() {
            records.packed.keep_for_followers(head, needed);
        }
    }

    /// Retires a dead slab or extent, or holds it if followers need it. Releases the oldest held
    /// ones if they exceed their limit.
    pub(super) fn hold_or_retire(&mut self, shared: &Shared, records: &mut Records, home: Home) {
        let lost = records.lost(home);
        if self.followers.have_read(lost) {
            return self.retire(shared, records, home);
        }
        let bytes = match home {
            Home::Slab(id) => {
                records.slabs.hold(id);
                shared.slab_bytes
            }
            Home::Extent(id) => {
                records.extents.set_aside(id, ExtentState::Held);
                records.extents.get(id).span().bytes
            }
        };
        self.held.add(lost, home, bytes);
        self.release_excess(shared, records);
    }

    /// Releases held records beyond their limit. Call it after each addition, or a write would go
    /// on evicting because its evictions free no memory.
    pub(super) fn release_excess(&mut self, shared: &Shared, records: &mut Records) {
        let (share, followers) = (shared.share_bytes(), self.followers);
        self.release_held(shared, records, |lost, held| {
            followers.fate(lost, false, (held, share)) == Fate::Drop
        });
    }

    /// Releases the oldest held slabs and extents until at most `bytes_kept` bytes remain held.
    /// Returns whether it has released any.
    pub(super) fn release_beyond(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        bytes_kept: u64,
    ) -> bool {
        let before = self.held.bytes();
        self.release_held(shared, records, |_, held_bytes| held_bytes > bytes_kept);
        self.held.bytes() < before
    }

    /// Releases the oldest while `is_due` accepts its version and the bytes that are held.
    fn release_held(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        is_due: impl Fn(Version, u64) -> bool,
    ) {
        while let Some(home) = self.held.take_oldest(&is_due) {
            self.retire(shared, records, home);
        }
    }

    /// Retires a held slab or extent although followers need it.
    pub(super) fn force_retire(&mut self, shared: &Shared, records: &mut Records, home: Home) {
        self.held.remove(home);
        self.retire(shared, records, home);
    }

    /// Takes a slab or an extent without live records out of the log.
    pub(super) fn retire(&mut self, shared: &Shared, records: &mut Records, home: Home) {
        self.forget_both(records.lost(home), records.lost_delete(home));
        records.retire(shared, home);
    }

    /// Keeps a tombstone in the log although it is about to be replaced or removed: other sites
    /// need every delete.
    #[inline(never)]
    pub(super) fn keep_delete(
        &mut self,
        shared: &Shared,
        records: &mut Records,
        tombstone: RecordView<'_>,
    ) {
        if tombstone.is_delete() {
            tombstone.add_token(TOKEN_REPLACED);
            let needed =
                self.needed_until(tombstone.version(), tombstone.explicit_cas(), tombstone.token());
            records.keep_until(shared, tombstone, needed);
        }
    }

    /// The token with which a record of `home` moves to the end of the log.
    #[inline(always)]
    pub(super) fn token_of_copy(&self, records: &Records, home: Home, view: RecordView<'_>) -> u8 {
        let confirmed = &self.confirmations;
        let is_sent =
            !confirmed.is_empty() && confirmed.include(records.log_order().get(home), view);
        view.token() & !TOKEN_LATE | if is_sent { TOKEN_SENT } else { 0 }
    }

    /// Records that all records of `part` in some slots have been removed. `version` is that of the
    /// clear in the log that this node follows, if it follows one.
    pub(crate) fn note_cleared(
        &mut self,
        records: &mut Records,
        slots: SlotSpan,
        part: SourceShard,
        version: Option<Version>,
    ) {
        let version = version.unwrap_or_else(|| self.clock.next(0));
        self.clock.observe(version);
        let clear = SlotClear { slots, version };
        records.vacancies.close();
        let followed = self.followers.followed.unwrap_or(version);

        if !self.clears.add(clear, part, records.log_order(), followed) {
            self.invalidate_positions();
        }
    }

    /// Counts a tombstone that another node has sent, if it replaces an evicted value.
    pub(super) fn note_received_tombstone(&mut self, shared: &Shared, tombstone: &Draft<'_>) {
        if tombstone_cause(tombstone.token) != TOKEN_EVICTED {
            return;
        }
        shared.shards[usize::from(self.id.0)].counters.evicted_by_peers.add(1);
        if !self.writers.are_several() {
            self.abridged = self.abridged.max(tombstone.version);
        }
    }

    pub(super) fn review_site(&mut self, shared: &Shared, has_received_value: bool, now: Now) {
        self.writers.review(has_received_value, || shared.has_lost_records(self.id), now);
    }

    /// The record that replaces `touched` after a touch. Its version directly follows the former
    /// one, so it undoes no write or delete that another site has made since.
    pub(super) fn renewal<'d>(
        &mut self,
        draft: Draft<'d>,
        touched: Version,
        site: u8,
        now: Now,
    ) -> Draft<'d> {
        let version = touched.advanced(1, site);
        self.clock.observe(version);
        self.touched = self.clock.next(now.unix_millis);
        Draft { version, explicit_cas: Some(self.touched.0 & STAMP_MASK), ..draft }
    }

    /// After a full copy, followers need one too. At a site they still get every change, because
    /// a copy has the deletes, and says which changes its source has dropped.
    pub(crate) fn note_full_copy(&mut self) {
        let dropped = self.dropped;
        self.invalidate_positions();
        if self.writers.are_sites() {
            self.dropped = dropped;
        }
    }

    /// Appends the records that say what a full copy of this shard lacks.
    pub(crate) fn append_losses(
        &self,
        shared: &Shared,
        needs_only_deletes: bool,
        out: &mut Vec<u8>,
    ) {
        let (untracked, (changes, deletes)) = (self.untracked_with_sources(shared), self.dropped);
        for (has_deletes, own) in [(false, changes), (true, deletes)] {
            if has_deletes || !needs_only_deletes {
                let before =
                    shared.dropped_before[usize::from(has_deletes)].load(Ordering::Relaxed);
                SourceLosses { untracked, forgotten: own.max(Version(before)) }
                    .append_to(has_deletes, out);
            }
        }
    }

    /// Like [`Shard::untracked`], including the nodes and processes that this node's records have
    /// come from.
    pub(crate) fn untracked_with_sources(&self, shared: &Shared) -> Version {
        self.untracked.max(Version(shared.untracked_before.load(Ordering::Relaxed)))
    }

    /// Advances the clock beyond the stamp of a record from another node. Returns the stamp, or the
    /// version if the record has none.
    #[inline(never)]
    pub(super) fn observe_stamp(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        known: Version,
        now: Now,
    ) -> Version {
        // A client may have chosen any CAS unique, which must not carry the clock far ahead.
        let latest = self.clock.latest().max(known).unix_millis().max(now.unix_millis);
        let limit = Version::last_of(latest + 2 * SITE_AHEAD_MILLIS_MAX);
        if self.writers.are_sites()
            && let Some(stamp) = draft.version.stamp(draft.explicit_cas, limit)
        {
            self.clock.observe(stamp);
            self.review_site(shared, draft.kind == RecordKind::Value, now);
        }
        self.clock.logged_at(draft.version, draft.explicit_cas)
    }

    /// Must be called before the result of a write is returned: see [`ShardLog::flush`].
    #[inline]
    pub(crate) fn publish_latest(&self, shared: &Shared) {
        shared.shards[usize::from(self.id.0)]
            .latest
            .store(self.clock.latest().0, Ordering::Release);
    }
}
