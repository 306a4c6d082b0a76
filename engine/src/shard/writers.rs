//! Which nodes accept writes to a shard's keys, and what the shard must do differently for them.

use crate::limits::SITE_TOMBSTONE_SECONDS;
use crate::record::RecordView;
use crate::time::{Now, Seconds};
use crate::version::Version;

/// The nodes that accept writes.
pub(crate) enum Writers {
    /// This node, or its primary.
    One,
    /// All writes of the peers up to `exchanged` have arrived.
    Peers {
        exchanged: Version,
    },
    Sites(SiteState),
}

/// The site of a shard.
pub(crate) struct SiteState {
    number: u8,
    /// Whether other sites send values. Only those need the tombstones of evicted records.
    receives_values: bool,
    /// Records above this version leave a tombstone when they expire or are evicted. Without one,
    /// `Shard::untracked` rises, and older values of all absent keys are refused.
    tombstones_above: Version,
    /// The second in which that version was last updated.
    reviewed: Seconds,
}

impl Writers {
    pub(super) fn of_site(number: u8) -> Self {
        let (tombstones_above, reviewed) = (Version(u64::MAX), Seconds(0));
        Self::Sites(SiteState { number, receives_values: false, tombstones_above, reviewed })
    }

    /// Whether versions must order all changes. A touch then rewrites its record, and each delete
    /// gets a new tombstone.
    #[inline]
    pub(crate) fn are_several(&self) -> bool {
        !matches!(self, Self::One)
    }

    #[inline]
    pub(crate) fn are_peers(&self) -> bool {
        matches!(self, Self::Peers { .. })
    }

    #[inline]
    pub(crate) fn are_sites(&self) -> bool {
        matches!(self, Self::Sites(_))
    }

    pub(super) fn site(&self) -> Option<u8> {
        if let Self::Sites(site) = self { Some(site.number) } else { None }
    }

    /// Whether an older record of this key may still arrive from another writer. Its eviction or
    /// expiry must then leave a tombstone.
    #[inline]
    pub(super) fn may_restore(&self, view: RecordView<'_>) -> bool {
        match self {
            Self::One => false,
            Self::Peers { exchanged: above }
            | Self::Sites(SiteState { tombstones_above: above, .. }) => {
                view.version() > *above && !view.is_lock()
            }
        }
    }

    /// Updates which records of a site leave tombstones.
    pub(super) fn review(
        &mut self,
        has_received_value: bool,
        has_evicted: impl FnOnce() -> bool,
        now: Now,
    ) {
        let Self::Sites(site) = self else { return };
        if site.reviewed != now.seconds || has_received_value && !site.receives_values {
            site.receives_values |= has_received_value;
            site.reviewed = now.seconds;
            site.tombstones_above = match (site.receives_values, has_evicted()) {
                (false, _) => Version(u64::MAX),
                (true, false) => Version::ZERO,
                (true, true) => Version::last_of(now.minus(SITE_TOMBSTONE_SECONDS).unix_millis),
            };
        }
    }
}
