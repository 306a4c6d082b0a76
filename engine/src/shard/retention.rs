//! Keeps dead records that followers of the log still need.
//!
//! Most dead records are not needed, because the log has a newer record of their key. Some have no
//! successor: touches, and records that were evicted or have expired. A dead slab or extent with
//! such a record is held until followers have read it, up to a limit. Beyond that it is released,
//! and [`Shard::forgotten`] reports which positions are too old to resume from.
//!
//! A few hundred long values would reach that limit. A replica needs only their keys, to remove its
//! older values, so the log can be [abridged](Shard::abridge_log).

use crate::extent::ExtentState;
use crate::home::Home;
use crate::index::Place;
use crate::marks::Replacements;
use crate::record::{
    DEAD_MARK, Draft, ExpiryChange, Location, RecordView, TOKEN_EVICTED, TOKEN_LATE, TOKEN_LOST,
    TOKEN_RESTORED, tombstone_cause,
};
use crate::shard::followers::{Fate, FollowerNeeds, GroupRole};
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::slab::Queue;
use crate::time::Now;
use crate::version::Version;

impl Shard {
    /// The current position of the shard's log: every write so far has a version at or below it,
    /// and every later one a greater version. It does not change while the log is idle.
    pub fn position(&mut self) -> Version {
        self.owner.log.issued = self.owner.log.clock.latest();
        self.owner.log.issued
    }

    /// Issues a position that no follower has reached yet. A follower that reaches it also has all
    /// records with older versions that this shard has received from other nodes.
    /// [`position`](Self::position) does not guarantee that.
    pub fn new_position(&mut self) -> Version {
        self.owner.log.clock.next(0);
        self.owner.publish_latest(&self.shared);
        self.position()
    }

    /// The highest version that this shard has assigned or received.
    #[inline]
    pub fn latest(&self) -> Version {
        self.owner.log.clock.latest()
    }

    /// The local version of the last touch, or of the last write from another site. Such a record
    /// has a lower version itself, so a follower may already have some of the changes up to here.
    pub fn touched(&self) -> Version {
        self.owner.log.touched
    }

    /// Number of changes ever written to the log: values, tombstones and touches. A follower lacks
    /// at most the difference of two such counts, minus what was overwritten in between.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.owner.log.changes
    }

    /// Bytes of all records above about 1.5 KiB that were ever written to the log.
    #[inline]
    pub fn extent_bytes_written(&self) -> u64 {
        self.owner.log.extent_bytes
    }

    /// Bytes of all values that were ever stored.
    #[inline]
    pub fn bytes_written(&self) -> u64 {
        self.owner.census.written_exactly()
    }

    /// Makes every later version of this shard greater than `version`. A node needs this when it
    /// takes over from another one, because followers still have the other node's positions.
    pub fn rise_above(&mut self, version: Version) {
        self.owner.log.clock.observe(version);
    }

    /// Says what the followers of the log need, and releases the dead records that they don't.
    pub fn set_followers(&mut self, followers: FollowerNeeds) {
        let owner = &mut self.owner;
        let may_abridge = owner.flash.is_none() && !owner.writers.are_several();
        let abridges_after = followers.abridges_after.filter(|_| may_abridge);
        let is_primary = followers.role == GroupRole::Primary;
        if is_primary != (owner.log.followers.role == GroupRole::Primary) {
            self.shared.update_reserve(if is_primary { 1 } else { -1 });
        }
        if followers.role != GroupRole::Replica && owner.log.followers.role == GroupRole::Replica {
            owner.reclaimer.evictor.change_replacements(|all| *all = Replacements::default());
        }
        owner.log.followers = FollowerNeeds { abridges_after, ..followers };
        if owner.log.held.bytes() > 0 {
            owner.release_excess(&self.shared);
        }
    }

    /// Sets the version up to which all followers have read the log: the lowest
    /// [`LogCursor::followed`](crate::LogCursor::followed) that they have acknowledged. `None`:
    /// there are no followers.
    pub fn set_followed(&mut self, followed: Option<Version>) {
        self.set_followers(FollowerNeeds {
            followed,
            trimmed: Version::ZERO,
            ..self.owner.log.followers
        });
    }

    /// Until the next [`Shard::set_followed`], records that only followers below `version` need are
    /// held in at most 1 % of the shard's memory. Such followers may then need a full copy.
    pub fn trim_log(&mut self, version: Version) {
        self.set_followers(FollowerNeeds { trimmed: version, ..self.owner.log.followers });
    }

    /// Lets the log replace evicted and expired values above 1.5 KiB by tombstones, if they are
    /// newer than `after` and held records take 2 % of the shard's memory. Followers can then lag
    /// much further before they need a full copy. With `None`, the default, they get all values.
    /// This has no effect without evictions, nor with flash, peers or sites, where an evicted
    /// version can return.
    pub fn abridge_log(&mut self, after: Option<Version>) {
        self.set_followers(FollowerNeeds { abridges_after: after, ..self.owner.log.followers });
    }

    /// The highest version of an evicted value that this shard or its primary has
    /// [replaced by a tombstone](Shard::abridge_log). A follower that needs every value cannot
    /// resume below it.
    pub fn abridged(&self) -> Version {
        self.owner.log.abridged
    }

    /// Promises that all positions of followers above `max` were issued by this shard. That holds
    /// while its node is the only one that accepts writes. The default is `None`: no promise.
    ///
    /// Restored and imported records have old versions. Without the promise, the shard cannot tell
    /// which followers have read them, so it treats each of their evictions as an unread change.
    pub fn set_foreign_positions_max(&mut self, max: Option<Version>) {
        self.owner.log.foreign_positions_max = max;
    }

    /// The highest version of a change that the log no longer contains, although it has no newer
    /// one of that key: a touch, a tombstone, or a value that was evicted or has expired. A
    /// follower below this version may have outdated records and needs a full copy.
    pub fn forgotten(&self) -> Version {
        self.owner.log.forgotten
    }

    /// Like [`Shard::forgotten`], for a follower of a site that needs only the deletes of clients.
    pub fn forgotten_delete(&self) -> Version {
        self.owner.log.forgotten_delete
    }

    /// The highest version of a write or delete of which the index has neither a record nor a
    /// tombstone. Restoring a backup from before this version can bring an outdated value back.
    pub fn untracked(&self) -> Version {
        self.owner.log.untracked
    }

    /// The version up to which all records are flushed, the same for all shards of a node.
    pub fn flushed(&self) -> Version {
        self.owner.log.flushed(&self.shared)
    }

    /// Applies a flush by another node that accepts writes, in all shards of this one.
    pub fn observe_flushed(&mut self, version: Version) {
        self.owner.log.clock.observe(version);
        self.owner.log.raise_flushed(&self.shared, version);
    }
}

impl Owner {
    /// Counts a tombstone that another node has sent, if it replaces an evicted value.
    pub(super) fn note_received_tombstone(&mut self, shared: &Shared, tombstone: &Draft<'_>) {
        if tombstone_cause(tombstone.token) != TOKEN_EVICTED {
            return;
        }
        self.part(shared).counters.evicted_by_peers.add(1);
        if !self.writers.are_several() {
            self.log.abridged = self.log.abridged.max(tombstone.version);
        }
    }

    /// Appends a record that only followers of the log need. It is dead from the start and has no
    /// successor. Followers below `needed` lack it.
    pub(crate) fn append_dead(
        &mut self,
        shared: &Shared,
        draft: &Draft<'_>,
        needed: Version,
        now: Now,
    ) {
        let has_room = self.make_room(shared, draft.shape().total(), draft.expiry, now).is_ok();
        let (queue, bytes_max) = match (has_room, shared.options.evictions) {
            (true, _) => (Queue::Small, shared.limit_for_writes()),
            // The open slab may have space although there is no memory for another one.
            (false, true) => (Queue::Small, 0),
            // Without evictions the node can stay full, so the log borrows from the overdraft. New
            // values never go to `Moved`, so they cannot keep a borrowed slab in use.
            (false, false) => (Queue::Moved, shared.pool.hard_limit_for_large()),
        };
        let Some(location) = self.append(shared, draft, queue, now, bytes_max) else {
            return self.log.forget(needed);
        };
        self.log.changes += 1;
        self.hand_to_followers(shared, location, needed);
    }

    /// Removes a key, and logs a tombstone of its version instead of holding its value.
    #[inline(never)]
    pub(super) fn remove_abridged(&mut self, shared: &Shared, place: Place, cause: u8, now: Now) {
        let view = RecordView::at(&shared.arena, place.location);
        let version = view.version();
        let tombstone = Draft {
            token: cause | TOKEN_LOST,
            mark: DEAD_MARK,
            ..Draft::tombstone(version, view.key(), now)
        };
        let bytes_max = shared.pool.hard_limit();
        // The tombstone gets a new checksum, which would hide a corrupted version.
        if view.is_intact()
            && let Some(location) = self.append(shared, &tombstone, Queue::Small, now, bytes_max)
        {
            self.hand_to_followers(shared, location, version);
            // Of an expired value, every follower gets only a tombstone anyway.
            if cause == TOKEN_EVICTED {
                self.log.abridged = self.log.abridged.max(version);
            }
            self.log.untrack(version);
            self.drop_record(shared, place);
        } else {
            self.remove_key(shared, place);
        }
    }

    /// Counts a record that was just appended as dead. Followers below `needed` lack it.
    fn hand_to_followers(&mut self, shared: &Shared, location: Location, needed: Version) {
        let Home::Slab(id) = self.records.home_of(shared, location) else {
            unreachable!("touches and tombstones are small")
        };
        let slab = self.records.slabs.get_mut(id);
        slab.records -= 1;
        slab.live -= RecordView::at(&shared.arena, location).total() as u64;
        self.keep_until(shared, RecordView::at(&shared.arena, location), needed);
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
        let version = self.log.clock.next(now.unix_millis);
        self.log.touched = version;
        self.append_dead(
            shared,
            &Draft::touch(version, key, &change.to_bytes(), now),
            version,
            now,
        );
    }

    /// Records that a record was removed without a successor.
    pub(super) fn log_removal(&mut self, shared: &Shared, location: Location) {
        let view = RecordView::at(&shared.arena, location);
        if view.token() & TOKEN_RESTORED == 0 {
            self.log.untrack(view.version());
        }
        self.keep_for_followers(shared, location);
    }

    /// Keeps a record that leaves memory in the log, until its followers have read it.
    #[inline]
    pub(super) fn keep_for_followers(&mut self, shared: &Shared, location: Location) {
        let view = RecordView::at(&shared.arena, location);
        if !shared.options.log_changes || view.is_flushed(self.log.flushed(shared)) {
            return;
        }
        view.add_token(TOKEN_LOST);
        let (home, token) = (self.records.home_of(shared, location), view.token());
        let needed = match self.log.foreign_positions_max.filter(|_| token & TOKEN_LATE != 0) {
            Some(foreign) => {
                self.log.clock.above(self.late_at(home).max(view.version()).max(foreign))
            }
            None => self.log.needed_until(view.version(), view.explicit_cas(), token),
        };
        // A full copy has no removed records, except for the deletes of a site.
        if self.writers.are_sites() && !view.is_delete() {
            self.log.dropped.0 = self.log.dropped.0.max(needed);
        }
        self.keep_until(shared, view, needed);
        if let Some(head) = view.packed_head() {
            self.records.packed.keep_for_followers(head, needed);
        }
    }

    /// The latest version when a late record was last added to `home`. A follower has that record
    /// if it has a higher position of this shard.
    pub(crate) fn late_at(&self, home: Home) -> Version {
        match home {
            Home::Slab(id) => self.records.slabs.get(id).late_at,
            Home::Extent(id) => self.records.extents.get(id).late_at,
        }
    }

    /// The version up to which followers need a slab or an extent, even when its records are dead.
    pub(super) fn lost(&self, home: Home) -> Version {
        match home {
            Home::Slab(id) => self.records.slabs.get(id).lost_max,
            Home::Extent(id) => self.records.extents.get(id).lost,
        }
    }

    /// The version up to which followers need the deletes in a slab. Extents hold no deletes.
    pub(super) fn lost_delete(&self, home: Home) -> Version {
        match home {
            Home::Slab(id) => self.records.slabs.get(id).lost_delete_max,
            Home::Extent(_) => Version::ZERO,
        }
    }

    /// Notes that followers below `needed` lack a dead record.
    #[inline]
    pub(super) fn keep_until(&mut self, shared: &Shared, view: RecordView<'_>, needed: Version) {
        let lost = match self.records.home_of(shared, view.location()) {
            Home::Slab(id) => {
                let slab = self.records.slabs.get_mut(id);
                if view.is_delete() {
                    slab.lost_delete_max = slab.lost_delete_max.max(needed);
                }
                &mut slab.lost_max
            }
            Home::Extent(id) => &mut self.records.extents.get_mut(id).lost,
        };
        *lost = needed.max(*lost);
    }

    /// Retires a dead slab or extent, or holds it if followers need it. Releases the oldest held
    /// ones if they exceed their limit.
    pub(super) fn hold_or_retire(&mut self, shared: &Shared, home: Home) {
        let lost = self.lost(home);
        if self.log.followers.have_read(lost) {
            return self.retire(shared, home);
        }
        let bytes = match home {
            Home::Slab(id) => {
                self.records.slabs.hold(id);
                shared.slab_bytes
            }
            Home::Extent(id) => {
                self.records.extents.set_aside(id, ExtentState::Held);
                self.records.extents.get(id).span().bytes
            }
        };
        self.log.held.add(lost, home, bytes);
        self.release_excess(shared);
    }

    /// Releases held records beyond their limit. Call it after each addition, or a write would go
    /// on evicting because its evictions free no memory.
    fn release_excess(&mut self, shared: &Shared) {
        let (share, followers) = (shared.share_bytes(), self.log.followers);
        self.release_held(shared, |lost, held| {
            followers.fate(lost, false, (held, share)) == Fate::Drop
        });
    }

    /// Releases the oldest held slabs and extents until at most `bytes_kept` bytes remain held.
    /// Returns whether it has released any.
    pub(super) fn release_beyond(&mut self, shared: &Shared, bytes_kept: u64) -> bool {
        let before = self.log.held.bytes();
        self.release_held(shared, |_, held_bytes| held_bytes > bytes_kept);
        self.log.held.bytes() < before
    }

    /// Releases the oldest while `is_due` accepts its version and the bytes that are held.
    fn release_held(&mut self, shared: &Shared, is_due: impl Fn(Version, u64) -> bool) {
        while let Some(home) = self.log.held.take_oldest(&is_due) {
            self.retire(shared, home);
        }
    }

    /// Retires a held slab or extent although followers need it.
    pub(super) fn force_retire(&mut self, shared: &Shared, home: Home) {
        self.log.held.remove(home);
        self.retire(shared, home);
    }

    /// Replaces a record with a copy that is new to all followers of the log. Returns false if
    /// there is no memory.
    pub(crate) fn append_as_new(&mut self, shared: &Shared, place: Place, now: Now) -> bool {
        let view = RecordView::at(&shared.arena, place.location);
        let queue = self.records.queue_of(shared, place.location);
        let token = view.token() | if shared.options.log_changes { TOKEN_LATE } else { 0 };
        let draft = Draft { token, ..view.exact_draft() };
        self.append_again(shared, place, &draft, (queue, 0, shared.pool.hard_limit()), now)
    }
}
