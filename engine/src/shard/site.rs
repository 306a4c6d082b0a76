//! The rules of a shard whose cluster is a site, which exchanges writes with other clusters.
//!
//! The site's number is the node number of its versions. A write of another site keeps its version,
//! which is older than the positions that followers already have. So the record also gets a
//! *stamp*: a version of this shard, stored as its CAS unique. Followers compare their position
//! with that. docs/decisions/0070-sites.md gives the reasons.

use std::sync::atomic::Ordering;

use crate::flash::Purpose;
use crate::limits::SITE_AHEAD_MILLIS_MAX;
use crate::reader::{RecordState, state};
use crate::record::{
    DEAD_MARK, Draft, RecordKind, RecordView, SourceLosses, TOKEN_DELETED, TOKEN_DISCARDED,
    TOKEN_LATE, TOKEN_REPLACED, is_delete,
};
use crate::shard::store::draft;
use crate::shard::writers::Writers;
use crate::shard::{Changed, InstallMode, InstallOutcome, Owner, Shard};
use crate::shared::{Shared, Shortage};
use crate::time::Now;
use crate::version::{STAMP_MASK, Version};
use crate::write::{Op, Outcome, Status, Write};

/// A change wins against this many renewals of the value that it replaces, even if that value comes
/// from a clock that is ahead. Each millisecond between the two adds 65,536.
const RENEWALS_PASSED: u64 = 4096;

/// The origin of a write that another site has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteOrigin {
    /// The version of the write. A delete with only a site's number as its version removes any
    /// record.
    pub version: Version,
    /// The value belongs to the first copy of the other site. It is stored even if this shard may
    /// have dropped a newer one.
    pub is_first_copy: bool,
}

impl SiteOrigin {
    /// Whether the version is only the number of a site.
    pub fn is_unordered(self) -> bool {
        self.version.0 == u64::from(self.version.node())
    }
}

impl Shard {
    /// Makes this shard part of site `number`, 1 to 63. Call this once per turn, instead of
    /// [`Shard::set_exchanged`], whose rules for touches and deletes then apply. CAS uniques omit
    /// the number, so that they still fit a double.
    pub fn set_site(&mut self, number: u8, now: Now) {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        if !owner.writers.are_sites() {
            shared.cas_mask.store(STAMP_MASK, Ordering::Relaxed);
            owner.log.clock.set_node(number);
            owner.writers = Writers::of_site(number);
        }
        owner.review_site(shared, false, now);
    }

    /// Records that the site has lost changes up to this version without a trace. Values of other
    /// sites up to it are then refused for absent keys, because a newer change may be among those.
    pub fn note_site_loss(&mut self, version: Version) {
        let untracked = &self.shared.untracked_before;
        if untracked.load(Ordering::Relaxed) < version.0 {
            untracked.fetch_max(version.0, Ordering::Relaxed);
        }
    }

    /// The number of this shard's site.
    pub fn site(&self) -> Option<u8> {
        self.owner.writers.site()
    }

    /// Executes a set or a delete of another site, and advances [`Shard::latest`] even if nothing
    /// changes. A delete with `invalidate` is logged as discarded, not as deleted. One that is
    /// [unordered](SiteOrigin::is_unordered) keeps its `explicit_cas` for
    /// [`SiteRecord::visited`](crate::SiteRecord::visited).
    ///
    /// | status | meaning |
    /// |---|---|
    /// | `Stored`, `Deleted`, `NotFound` | the write was applied |
    /// | `Exists` | the key has this version or a newer one |
    /// | `NotStored` | a newer value may have been evicted or flushed, so the key stays absent |
    /// | `NoMemory` | the value was not stored, and the older one is removed |
    pub fn apply_from_site(&mut self, write: &Write<'_>, origin: SiteOrigin, now: Now) -> Outcome {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        // The other shards of a node learn their site one turn later at most.
        if !owner.writers.are_sites() {
            return Outcome::bare(Status::TryAgain);
        }
        owner.log.observe_flush(shared, now);
        owner.log.clock.observe(origin.version.advanced(RENEWALS_PASSED, 0));
        owner.log.touched = owner.log.clock.next(now.unix_millis);
        let Some(draft) = site_draft(write, origin, owner.log.touched, now) else {
            return Outcome::bare(Status::NotStored);
        };
        owner.review_site(shared, draft.kind == RecordKind::Value, now);
        let changed = self.change(
            || Some(write.hash),
            |owner, _, place| owner.must_compare(place, &draft, InstallMode::default(), now),
            |owner, shared| owner.install_from_site(shared, write, &draft, origin, now),
            |status| *status != Status::TryAgain,
        );
        match changed {
            Changed::InMemory(Status::Stored) | Changed::OnFlash(Status::Stored) => {
                draft.outcome(STAMP_MASK)
            }
            Changed::OnFlash(Status::NotFound) => Outcome::bare(Status::Deleted),
            Changed::InMemory(status) | Changed::OnFlash(status) => Outcome::bare(status),
            Changed::Unread(place) => {
                self.owner.load(place, Purpose::Command);
                let is_stalled = self.owner.is_flash_stalled();
                if is_stalled { Outcome::STALLED } else { Outcome::bare(Status::TryAgain) }
            }
        }
    }
}

/// The record for a write of another site, which is logged at `position`.
fn site_draft<'w>(
    write: &Write<'w>,
    origin: SiteOrigin,
    position: Version,
    now: Now,
) -> Option<Draft<'w>> {
    let (version, stamp) = (origin.version, position.0 & STAMP_MASK);
    Some(match write.op {
        Op::Store(store) => {
            Draft { version, explicit_cas: Some(stamp), ..draft(write, &store, now) }
        }
        Op::Delete(delete) if origin.is_unordered() => Draft {
            // No stamp has the lowest bit, and no site has the number 0.
            explicit_cas: delete.explicit_cas.map(|visited| visited | 1),
            ..Draft::tombstone(Version(stamp | version.0), write.key, now)
        },
        Op::Delete(delete) => Draft {
            token: if delete.invalidate { TOKEN_DISCARDED } else { TOKEN_DELETED },
            explicit_cas: Some(stamp),
            ..Draft::tombstone(version, write.key, now)
        },
        _ => return None,
    })
}

/// Whether the record of another site replaces the present one. An eviction has the version of its
/// value, so it never removes that value elsewhere, and the value may return.
fn wins(draft: &Draft<'_>, present: RecordView<'_>) -> bool {
    let returns = draft.kind == RecordKind::Value && present.kind() == RecordKind::Tombstone;
    draft.version > present.version()
        || draft.version == present.version() && returns && !present.is_delete()
}

impl Owner {
    fn review_site(&mut self, shared: &Shared, has_received_value: bool, now: Now) {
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
        self.log.clock.observe(version);
        self.log.touched = self.log.clock.next(now.unix_millis);
        Draft { version, explicit_cas: Some(self.log.touched.0 & STAMP_MASK), ..draft }
    }

    fn install_from_site(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        draft: &Draft<'_>,
        origin: SiteOrigin,
        now: Now,
    ) -> Status {
        let (is_value, flushed) = (draft.kind == RecordKind::Value, self.log.flushed(shared));
        let found = self.records.find(shared, write.hash, write.key);
        let present = found.map(|place| RecordView::at(&shared.arena, place.location));
        if present.is_some_and(|present| !wins(draft, present)) {
            return Status::Exists;
        }
        if draft.version <= flushed {
            return if is_value { Status::NotStored } else { Status::NotFound };
        }
        let is_tracked = present.is_some_and(|present| present.kind() == RecordKind::Value)
            || self.on_flash(write.hash).is_some()
            || draft.version > self.untracked_with_sources(shared);
        let status = match present {
            _ if is_value && !is_tracked && !origin.is_first_copy => Status::NotStored,
            _ if is_value => {
                let room = self.make_room(shared, draft.shape().total(), draft.expiry, now);
                match room.and_then(|()| self.put(shared, write.hash, draft, now)) {
                    Ok(_) => return Status::Stored,
                    Err(Shortage::Temporary) => return Status::TryAgain,
                    Err(shortage) => self.fail(shared, shortage).status,
                }
            }
            Some(present) if state(present, flushed, now) == RecordState::Alive => Status::Deleted,
            _ => Status::NotFound,
        };
        // A value that is not stored needs a tombstone too, because replicas may have an older one.
        let token = if is_value { TOKEN_DISCARDED } else { draft.token };
        let tombstone = Draft {
            token,
            explicit_cas: draft.explicit_cas,
            ..Draft::tombstone(draft.version, write.key, now)
        };
        match self.replace(shared, write.hash, &tombstone, found, now) {
            InstallOutcome::TryAgain => Status::TryAgain,
            _ => status,
        }
    }

    /// After a full copy, followers need one too. At a site they still get every change, because
    /// a copy has the deletes, and says which changes its source has dropped.
    pub(crate) fn note_full_copy(&mut self) {
        let dropped = self.log.dropped;
        self.log.invalidate_positions();
        if self.writers.are_sites() {
            self.log.dropped = dropped;
        }
    }

    /// Appends the records that say what a full copy of this shard lacks.
    pub(crate) fn append_losses(
        &self,
        shared: &Shared,
        needs_only_deletes: bool,
        out: &mut Vec<u8>,
    ) {
        let (untracked, (changes, deletes)) =
            (self.untracked_with_sources(shared), self.log.dropped);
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
        self.log.untracked.max(Version(shared.untracked_before.load(Ordering::Relaxed)))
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
        let latest = self.log.clock.latest().max(known).unix_millis().max(now.unix_millis);
        let limit = Version::last_of(latest + 2 * SITE_AHEAD_MILLIS_MAX);
        if self.writers.are_sites()
            && let Some(stamp) = draft.version.stamp(draft.explicit_cas, limit)
        {
            self.log.clock.observe(stamp);
            self.review_site(shared, draft.kind == RecordKind::Value, now);
        }
        self.log.clock.logged_at(draft.version, draft.explicit_cas)
    }

    /// Keeps a tombstone in the log although it is about to be replaced or removed: other sites
    /// need every delete.
    #[inline(never)]
    pub(super) fn keep_delete(&mut self, shared: &Shared, tombstone: RecordView<'_>) {
        if tombstone.is_delete() {
            tombstone.add_token(TOKEN_REPLACED);
            let needed = self.log.needed_until(
                tombstone.version(),
                tombstone.explicit_cas(),
                tombstone.token(),
            );
            self.keep_until(shared, tombstone, needed);
        }
    }

    /// Logs a delete that has no effect in this shard, for other sites. Followers of the node that
    /// has sent it may have everything up to `known`.
    #[cold]
    pub(super) fn log_delete(
        &mut self,
        shared: &Shared,
        delete: &Draft<'_>,
        known: Version,
        now: Now,
    ) -> InstallOutcome {
        if !is_delete(delete.kind, delete.token) {
            return InstallOutcome::Older;
        }
        self.log.clock.observe(delete.version);
        let is_late = self.observe_stamp(shared, delete, known, now) <= self.log.issued.max(known);
        let dead = Draft {
            token: TOKEN_REPLACED | if is_late { TOKEN_LATE } else { 0 },
            mark: DEAD_MARK,
            explicit_cas: delete.explicit_cas,
            ..Draft::tombstone(delete.version, delete.key, now)
        };
        if self.make_room(shared, dead.shape().total(), dead.expiry, now)
            == Err(Shortage::Temporary)
        {
            return InstallOutcome::TryAgain;
        }
        let needed = self.log.needed_until(dead.version, dead.explicit_cas, dead.token);
        self.append_dead(shared, &dead, needed, now);
        InstallOutcome::Older
    }
}
