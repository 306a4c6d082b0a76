//! The records that only followers of a site receive, and the fields that other sites need.

use crate::record::received::{RecordError, parse_without_checksum};
use crate::record::{Draft, RecordKind, RecordView};
use crate::time::{Expiry, Now};
use crate::version::Version;

/// The client flags of a tombstone that a follower must log, but not install.
const REPLACED_FLAGS: u32 = 1;

/// The client flags of [`SourceLosses`] that include no delete.
const VALUES_FLAGS: u32 = 1;

/// What the source of a full copy has lost. The copy begins and ends with one such record for its
/// values and one for its deletes. Nodes of 0.4.0 send one for both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceLosses {
    /// A key that the copy lacks may have had a write or delete up to this version.
    pub untracked: Version,
    /// The copy has every change above this version, or a newer one of its key.
    pub forgotten: Version,
}

/// The meaning of a serialized record for other sites, beyond its
/// [`RecordContent`](crate::RecordContent).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SiteRecord {
    /// Set if the record is no change.
    pub losses: Option<SourceLosses>,
    /// For an unordered delete of another site: a bit for each site that has passed it on.
    pub visited: u64,
}

impl SiteRecord {
    /// Reads the record at the start of `bytes`, without verifying its checksum.
    ///
    /// Errors: those of [`RecordHead::read`](crate::RecordHead::read).
    pub fn read(bytes: &[u8]) -> Result<Self, RecordError> {
        let draft = parse_without_checksum(bytes)?.draft;
        let visited =
            draft.explicit_cas.filter(|it| draft.kind == RecordKind::Tombstone && it & 1 == 1);
        Ok(Self { losses: SourceLosses::of(&draft), visited: visited.unwrap_or(0) & !1 })
    }
}

impl SourceLosses {
    pub(crate) fn of(draft: &Draft<'_>) -> Option<Self> {
        let (RecordKind::Flush, ([untracked, forgotten], [])) =
            (draft.kind, draft.value[0].as_chunks())
        else {
            return None;
        };
        let [untracked, forgotten] = [untracked, forgotten].map(|it| u64::from_le_bytes(*it));
        Some(Self { untracked: Version(untracked), forgotten: Version(forgotten) })
    }

    /// Appends the record in wire format.
    pub(crate) fn append_to(self, has_deletes: bool, out: &mut Vec<u8>) {
        let value = [self.untracked, self.forgotten].map(|version| version.0.to_le_bytes());
        let flags = if has_deletes { 0 } else { VALUES_FLAGS };
        Draft { flags, ..Draft::flush(Version::ZERO, Expiry::NEVER, value.as_flattened()) }
            .append_to(out);
    }
}

impl Draft<'_> {
    /// Whether these [`SourceLosses`] may include deletes.
    pub(crate) fn has_lost_deletes(&self) -> bool {
        self.flags != VALUES_FLAGS
    }

    /// Whether this comes from [`RecordView::copy_replaced_to`].
    #[inline]
    pub(crate) fn is_replaced_delete(&self) -> bool {
        self.kind == RecordKind::Tombstone && self.flags == REPLACED_FLAGS
    }
}

impl RecordView<'_> {
    /// Appends a delete that is no longer the latest record of its key.
    pub(crate) fn copy_replaced_to(self, now: Now, out: &mut Vec<u8>) {
        let tombstone = Draft::tombstone(self.version(), self.key(), now);
        Draft { flags: REPLACED_FLAGS, explicit_cas: self.explicit_cas(), ..tombstone }
            .append_to(out);
    }
}
