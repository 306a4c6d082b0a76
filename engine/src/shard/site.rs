//! The rules of a shard whose cluster is a site, which exchanges writes with other clusters.
//!
//! The site's number is the node number of its versions. A write of another site keeps its version,
//! which is older than the positions that followers already have. So the record also gets a
//! *stamp*: a version of this shard, stored as its CAS unique. Followers compare their position
//! with that. docs/decisions/0070-sites.md gives the reasons.

use std::sync::atomic::Ordering;

use crate::flash::Purpose;
use crate::reader::{RecordState, state};
use crate::record::{
    DEAD_MARK, Draft, RecordKind, RecordView, TOKEN_DELETED, TOKEN_DISCARDED, TOKEN_LATE,
    TOKEN_REPLACED, is_delete,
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
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        if !storage.log.writers.are_sites() {
            shared.cas_mask.store(STAMP_MASK, Ordering::Relaxed);
            storage.log.clock.set_node(number);
            storage.log.writers = Writers::of_site(number);
        }
        storage.log.review_site(shared, false, now);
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
        self.owner.storage.log.writers.site()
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
        if !owner.storage.log.writers.are_sites() {
            return Outcome::bare(Status::TryAgain);
        }
        owner.storage.log.observe_flush(shared, now);
        owner.storage.log.clock.observe(origin.version.advanced(RENEWALS_PASSED, 0));
        owner.storage.log.touched = owner.storage.log.clock.next(now.unix_millis);
        let Some(draft) = site_draft(write, origin, owner.storage.log.touched, now) else {
            return Outcome::bare(Status::NotStored);
        };
        owner.storage.log.review_site(shared, draft.kind == RecordKind::Value, now);
        let changed = self.change(
            || Some(write.hash),
            |flash, _, place| flash.must_compare(place, &draft, InstallMode::default(), now),
            |owner, shared| owner.install_from_site(shared, write, &draft, origin, now),
            |status| *status != Status::TryAgain,
        );
        match changed {
            Changed::InMemory(Status::Stored) | Changed::OnFlash(Status::Stored) => {
                Outcome::stored(&draft, STAMP_MASK)
            }
            Changed::OnFlash(Status::NotFound) => Outcome::bare(Status::Deleted),
            Changed::InMemory(status) | Changed::OnFlash(status) => Outcome::bare(status),
            Changed::Unread(place) => {
                self.owner.storage.load(place, Purpose::Command);
                let is_stalled = self.owner.storage.is_flash_stalled();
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
    fn install_from_site(
        &mut self,
        shared: &Shared,
        write: &Write<'_>,
        draft: &Draft<'_>,
        origin: SiteOrigin,
        now: Now,
    ) -> Status {
        let (is_value, flushed) =
            (draft.kind == RecordKind::Value, self.storage.log.flushed(shared));
        let found = self.storage.records.find(shared, write.hash, write.key);
        let present = found.map(|place| RecordView::at(&shared.arena, place.location));
        if present.is_some_and(|present| !wins(draft, present)) {
            return Status::Exists;
        }
        if draft.version <= flushed {
            return if is_value { Status::NotStored } else { Status::NotFound };
        }
        let is_tracked = present.is_some_and(|present| present.kind() == RecordKind::Value)
            || self.storage.on_flash(write.hash).is_some()
            || draft.version > self.storage.log.untracked_with_sources(shared);
        let status = match present {
            _ if is_value && !is_tracked && !origin.is_first_copy => Status::NotStored,
            _ if is_value => {
                let room = self.make_room(shared, draft.shape().total(), draft.expiry, now);
                match room.and_then(|()| self.storage.put(shared, write.hash, draft, now)) {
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
        self.storage.log.clock.observe(delete.version);
        let is_late = self.storage.log.observe_stamp(shared, delete, known, now)
            <= self.storage.log.issued.max(known);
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
        let needed = self.storage.log.needed_until(dead.version, dead.explicit_cas, dead.token);
        self.append_dead(shared, &dead, needed, now);
        InstallOutcome::Older
    }
}
