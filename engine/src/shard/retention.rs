//! The part of a shard's interface that serves the followers of its log.

use crate::marks::Replacements;
use crate::record::{Draft, ExpiryChange};
use crate::shard::followers::{FollowerNeeds, GroupRole};
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::slab::Queue;
use crate::time::Now;
use crate::version::Version;

impl Shard {
    /// The current position of the shard's log: every write so far has a version at or below it,
    /// and every later one a greater version. It does not change while the log is idle.
    pub fn position(&mut self) -> Version {
        self.owner.storage.log.issued = self.owner.storage.log.clock.latest();
        self.owner.storage.log.issued
    }

    /// Issues a position that no follower has reached yet. A follower that reaches it also has all
    /// records with older versions that this shard has received from other nodes.
    /// [`position`](Self::position) does not guarantee that.
    pub fn new_position(&mut self) -> Version {
        self.owner.storage.log.clock.next(0);
        self.owner.storage.log.publish_latest(&self.shared);
        self.position()
    }

    /// The highest version that this shard has assigned or received.
    #[inline]
    pub fn latest(&self) -> Version {
        self.owner.storage.log.clock.latest()
    }

    /// The local version of the last touch, or of the last write from another site. Such a record
    /// has a lower version itself, so a follower may already have some of the changes up to here.
    pub fn touched(&self) -> Version {
        self.owner.storage.log.touched
    }

    /// Number of changes ever written to the log: values, tombstones and touches. A follower lacks
    /// at most the difference of two such counts, minus what was overwritten in between.
    #[inline]
    pub fn changes(&self) -> u64 {
        self.owner.storage.log.changes
    }

    /// Number of stores that have ever replaced a live value.
    #[inline]
    pub fn overwrites(&self) -> u64 {
        self.owner.storage.log.overwrites
    }

    /// Number of the [changes](Shard::changes) that were a plain `set` of an absent key. Losing one
    /// causes a miss, and no stale read. The first one after an eviction does not count, because
    /// followers have the evicted records until they get a change that cannot wait.
    #[inline]
    pub fn fills(&self) -> u64 {
        self.owner.storage.log.fills
    }

    /// Bytes of all records above about 1.5 KiB that were ever written to the log.
    #[inline]
    pub fn extent_bytes_written(&self) -> u64 {
        self.owner.storage.log.extent_bytes
    }

    /// Bytes of all values that were ever stored.
    #[inline]
    pub fn bytes_written(&self) -> u64 {
        self.owner.storage.census.written_exactly()
    }

    /// Makes every later version of this shard greater than `version`. A node needs this when it
    /// takes over from another one, because followers still have the other node's positions.
    pub fn rise_above(&mut self, version: Version) {
        self.owner.storage.log.clock.observe(version);
    }

    /// Says what the followers of the log need, and releases the dead records that they don't.
    pub fn set_followers(&mut self, followers: FollowerNeeds) {
        let owner = &mut self.owner;
        let may_abridge = owner.storage.flash.is_none() && !owner.storage.log.writers.are_several();
        let abridges_after = followers.abridges_after.filter(|_| may_abridge);
        let is_primary = followers.role == GroupRole::Primary;
        if is_primary != (owner.storage.log.followers.role == GroupRole::Primary) {
            self.shared.update_reserve(if is_primary { 1 } else { -1 });
        }
        if followers.role != GroupRole::Replica
            && owner.storage.log.followers.role == GroupRole::Replica
        {
            owner.pacer.reclaimer.evictor.change_replacements(&mut owner.storage.records, |all| {
                *all = Replacements::default()
            });
        }
        owner.storage.log.followers = FollowerNeeds { abridges_after, ..followers };
        if owner.storage.log.held.bytes() > 0 {
            owner.storage.log.release_excess(&self.shared, &mut owner.storage.records);
        }
    }

    /// Sets the version up to which all followers have read the log: the lowest
    /// [`LogCursor::followed`](crate::LogCursor::followed) that they have acknowledged. `None`:
    /// there are no followers.
    pub fn set_followed(&mut self, followed: Option<Version>) {
        self.set_followers(FollowerNeeds {
            followed,
            trimmed: Version::ZERO,
            ..self.owner.storage.log.followers
        });
    }

    /// Until the next [`Shard::set_followed`], records that only followers below `version` need are
    /// held in at most 1 % of the shard's memory. Such followers may then need a full copy.
    pub fn trim_log(&mut self, version: Version) {
        self.set_followers(FollowerNeeds { trimmed: version, ..self.owner.storage.log.followers });
    }

    /// Lets the log replace evicted and expired values above 1.5 KiB by tombstones, if they are
    /// newer than `after` and held records take 2 % of the shard's memory. Followers can then lag
    /// much further before they need a full copy. With `None`, the default, they get all values.
    /// This has no effect without evictions, nor with flash, peers or sites, where an evicted
    /// version can return.
    pub fn abridge_log(&mut self, after: Option<Version>) {
        self.set_followers(FollowerNeeds {
            abridges_after: after,
            ..self.owner.storage.log.followers
        });
    }

    /// The highest version of an evicted value that this shard or its primary has
    /// [replaced by a tombstone](Shard::abridge_log). A follower that needs every value cannot
    /// resume below it.
    pub fn abridged(&self) -> Version {
        self.owner.storage.log.abridged
    }

    /// Promises that all positions of followers above `max` were issued by this shard. That holds
    /// while its node is the only one that accepts writes. The default is `None`: no promise.
    ///
    /// Restored and imported records have old versions. Without the promise, the shard cannot tell
    /// which followers have read them, so it treats each of their evictions as an unread change.
    pub fn set_foreign_positions_max(&mut self, max: Option<Version>) {
        self.owner.storage.log.foreign_positions_max = max;
    }

    /// The argument of [`Shard::set_foreign_positions_max`].
    pub fn foreign_positions_max(&self) -> Option<Version> {
        self.owner.storage.log.foreign_positions_max
    }

    /// The highest version of a change that the log no longer contains, although it has no newer
    /// one of that key: a touch, a tombstone, or a value that was evicted or has expired. A
    /// follower below this version may have outdated records and needs a full copy.
    pub fn forgotten(&self) -> Version {
        self.owner.storage.log.forgotten
    }

    /// Like [`Shard::forgotten`], for a follower of a site that needs only the deletes of clients.
    pub fn forgotten_delete(&self) -> Version {
        self.owner.storage.log.forgotten_delete
    }

    /// The highest version of a write or delete of which the index has neither a record nor a
    /// tombstone. Restoring a backup from before this version can bring an outdated value back.
    pub fn untracked(&self) -> Version {
        self.owner.storage.log.untracked
    }

    /// The version up to which all records are flushed, the same for all shards of a node.
    pub fn flushed(&self) -> Version {
        self.owner.storage.log.flushed(&self.shared)
    }

    /// Applies a flush by another node that accepts writes, in all shards of this one.
    pub fn observe_flushed(&mut self, version: Version) {
        self.owner.storage.log.clock.observe(version);
        self.owner.storage.log.raise_flushed(&self.shared, version);
    }
}

impl Owner {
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
        let Some(location) = self.storage.append(shared, draft, queue, now, bytes_max) else {
            return self.storage.log.forget(needed);
        };
        self.storage.log.changes += 1;
        self.storage.records.hand_to_followers(shared, location, needed);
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
        let version = self.storage.log.clock.next(now.unix_millis);
        self.storage.log.touched = version;
        self.append_dead(
            shared,
            &Draft::touch(version, key, &change.to_bytes(), now),
            version,
            now,
        );
    }
}
