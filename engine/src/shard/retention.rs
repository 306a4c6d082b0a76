//! Keeps dead records that followers of the log still need.
//!
//! Most dead records are not needed, because the log has a newer record of their key. Some have no
//! successor: touches, and records that were evicted or have expired. A dead slab with such a
//! record is held until followers have read it, up to a limit. Beyond the limit it is released, and
//! [`Shard::forgotten`] reports which positions are too old to resume from.

use std::collections::VecDeque;

use crate::index::Place;
use crate::limits::LOG_HOLD_PERCENT;
use crate::record::{Draft, ExpiryChange, Location, RecordView, TOKEN_LATE, TOKEN_RESTORED};
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::slab::{Queue, Slab, SlabId};
use crate::time::Now;
use crate::version::Version;

/// The state of a shard's log, and how far its followers have read it.
#[derive(Default)]
pub(crate) struct LogState {
    /// Number of changes that were ever logged.
    pub(crate) changes: u64,
    /// Version of the last logged change of a record in place.
    touched: Version,
    /// The latest position that was returned; followers may have it.
    pub(crate) issued: Version,
    /// All followers have read the log up to this version.
    pub(super) followed: Option<Version>,
    /// The highest version of a change that is no longer in the log.
    forgotten: Version,
    /// See [`Shard::untracked`].
    untracked: Version,
    /// Dead slabs that followers need, oldest first, and their total bytes.
    held: VecDeque<SlabId>,
    held_bytes: u64,
}

impl Shard {
    /// The current position of the shard's log: every write so far has a version at or below it,
    /// and every later one a greater version. It does not change while the log is idle.
    pub fn position(&mut self) -> Version {
        self.owner.log.issued = self.owner.clock.latest();
        self.owner.log.issued
    }

    /// Issues a position that no follower has reached yet. A follower that reaches it also has all
    /// records with older versions that this shard has received from other nodes.
    /// [`position`](Self::position) does not guarantee that.
    pub fn new_position(&mut self) -> Version {
        self.owner.clock.next(0);
        self.position()
    }

    /// The highest version that this shard has assigned or received.
    #[inline]
    pub fn latest(&self) -> Version {
        self.owner.clock.latest()
    }

    /// The version of the last touch. Touches change earlier records in place, so a follower that
    /// has read some of those records may already have part of the changes up to here.
    pub fn touched(&self) -> Version {
        self.owner.log.touched
    }

    /// Number of changes ever written to the log: values, tombstones and touches. A follower lacks
    /// at most the difference of two such counts, minus what was overwritten in between.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.owner.log.changes
    }

    /// Makes every later version of this shard greater than `version`. A node needs this when it
    /// takes over from another one, because followers still have the other node's positions.
    pub fn rise_above(&mut self, version: Version) {
        self.owner.clock.observe(version);
    }

    /// Sets the version up to which all followers have read the log: the lowest
    /// [`LogCursor::followed`](crate::LogCursor::followed) that they have acknowledged. `None`:
    /// there are no followers. Cost: a check of each held slab.
    pub fn set_followed(&mut self, followed: Option<Version>) {
        self.owner.log.followed = followed;
        self.owner.release_held(&self.shared, |slab| {
            followed.is_none_or(|followed| slab.lost_max <= followed)
        });
    }

    /// The highest version of a change that the log no longer contains, although it has no newer
    /// one of that key: a touch, a tombstone, or a value that was evicted or has expired. A
    /// follower below this version may have outdated records and needs a full copy.
    pub fn forgotten(&self) -> Version {
        self.owner.log.forgotten
    }

    /// The highest version of a write or delete of which the index has neither a record nor a
    /// tombstone. Restoring a backup from before this version can bring an outdated value back.
    pub fn untracked(&self) -> Version {
        self.owner.log.untracked
    }

    /// The version up to which all records are flushed, the same for all shards of a node.
    pub fn flushed(&self) -> Version {
        self.owner.flushed(&self.shared)
    }

    /// Applies a flush by another node that accepts writes, in all shards of this one.
    pub fn observe_flushed(&mut self, version: Version) {
        self.owner.clock.observe(version);
        self.owner.raise_flushed(&self.shared, version);
    }
}

impl Owner {
    /// Records that the log does not contain a change of this version.
    pub(crate) fn forget(&mut self, version: Version) {
        self.log.forgotten = self.log.forgotten.max(version);
    }

    /// Records that the index has no trace of a change of this version.
    #[inline]
    pub(super) fn untrack(&mut self, version: Version) {
        self.log.untracked = self.log.untracked.max(version);
    }

    /// Invalidates all positions returned so far, so that followers need a full copy.
    pub(crate) fn invalidate_positions(&mut self) {
        self.clock.next(0);
        self.forget(self.clock.latest());
        self.log.issued = Version::ZERO;
    }

    /// Appends a record that only followers of the log need. It is dead from the start and has no
    /// successor.
    pub(crate) fn append_dead(&mut self, shared: &Shared, draft: &Draft<'_>, now: Now) {
        let has_room = self.make_room(shared, draft.shape().total(), draft.expiry, now).is_ok();
        // The open slab may have space although there is no memory for another one.
        let bytes_max = if has_room { shared.limit_for_writes() } else { 0 };
        let Some(location) = self.append(shared, draft, Queue::Small, now, bytes_max) else {
            return self.forget(draft.version);
        };
        self.log.changes += 1;
        let id = self.slab_of(shared, location);
        let slab = self.slabs.get_mut(id);
        slab.records -= 1;
        slab.live -= draft.shape().total() as u64;
        slab.lost_max = slab.lost_max.max(draft.version);
    }

    /// Logs a change that a touch has made in place.
    pub(crate) fn log_touch(
        &mut self,
        shared: &Shared,
        key: &[u8],
        change: ExpiryChange,
        now: Now,
    ) {
        if !shared.options.log_changes {
            return;
        }
        self.log.touched = self.clock.next(now.unix_millis);
        self.append_dead(
            shared,
            &Draft::touch(self.log.touched, key, &change.to_bytes(), now),
            now,
        );
    }

    /// Records that a record was removed without a successor.
    pub(super) fn log_removal(&mut self, shared: &Shared, location: Location) {
        let view = RecordView::at(&shared.arena, location);
        if view.token() & TOKEN_RESTORED == 0 {
            self.untrack(view.version());
        }
        self.keep_for_followers(shared, location);
    }

    /// Keeps a record that leaves memory in the log, until its followers have read it.
    #[inline]
    pub(super) fn keep_for_followers(&mut self, shared: &Shared, location: Location) {
        let view = RecordView::at(&shared.arena, location);
        let version = view.version();
        if !shared.options.log_changes || view.is_flushed(self.flushed(shared)) {
            return;
        }
        view.set_lost();
        // A late record has an old version, so only a new position proves that a follower has read
        // it.
        let version = if view.token() & TOKEN_LATE != 0 { self.clock.next(0) } else { version };
        let id = self.slab_of(shared, location);
        let slab = self.slabs.get_mut(id);
        slab.lost_max = slab.lost_max.max(version);
    }

    /// Whether followers still need a dead slab.
    pub(super) fn is_needed(&self, id: SlabId) -> bool {
        self.log.followed.is_some_and(|followed| self.slabs.get(id).lost_max > followed)
    }

    /// Holds a dead slab for followers. Releases the oldest ones if they exceed their limit.
    pub(super) fn hold(&mut self, shared: &Shared, id: SlabId) {
        self.log.held_bytes += self.slabs.get(id).cost(shared.slab_bytes);
        self.slabs.hold(id);
        self.log.held.push_back(id);
        while self.log.held_bytes > shared.share_bytes() * LOG_HOLD_PERCENT / 100 {
            let oldest =
                self.log.held.pop_front().expect("held bytes belong to a slab in the list");
            self.release(shared, oldest);
        }
    }

    /// Releases all held slabs because their memory is needed. Returns false if there were none.
    pub(super) fn release_all(&mut self, shared: &Shared) -> bool {
        let is_held = !self.log.held.is_empty();
        self.release_held(shared, |_| true);
        is_held
    }

    fn release_held(&mut self, shared: &Shared, is_released: impl Fn(&Slab) -> bool) {
        if self.log.held.is_empty() {
            return;
        }
        for id in std::mem::take(&mut self.log.held) {
            if is_released(self.slabs.get(id)) {
                self.release(shared, id);
            } else {
                self.log.held.push_back(id);
            }
        }
    }

    /// Retires a dead slab even if followers need it.
    pub(super) fn force_retire(&mut self, shared: &Shared, id: SlabId) {
        match self.log.held.iter().position(|held| *held == id) {
            Some(at) => {
                self.log.held.remove(at);
                self.release(shared, id);
            }
            None => self.retire(shared, id),
        }
    }

    fn release(&mut self, shared: &Shared, id: SlabId) {
        self.log.held_bytes -= self.slabs.get(id).cost(shared.slab_bytes);
        self.retire(shared, id);
    }

    /// Replaces a record with a copy that is new to all followers of the log. Returns false if
    /// there is no memory.
    pub(crate) fn append_as_new(&mut self, shared: &Shared, place: Place, now: Now) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let queue = self.slabs.get(self.slab_of(shared, place.location)).queue.base();
        let token = view.token() | if shared.options.log_changes { TOKEN_LATE } else { 0 };
        let draft = Draft { token, ..view.draft() };
        self.append_again(shared, place, &draft, queue, now)
    }
}
