//! Decides which changes of a site go to another one (docs/sites.md). The bridge carries them.

use ringcache_engine::{RecordContent, Version};

/// The `send` setting of a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendMode {
    /// A client's delete removes whatever the other site has.
    Deletes,
    /// Every change is sent, and the newest wins.
    Values,
    /// Every change removes older values.
    Invalidations,
}

/// The effect of a change at another site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteAction {
    /// Replaces an older record with the value.
    Store,
    /// Deletes an older record, because a client has deleted the key.
    Delete,
    /// Removes an older record, for any other reason.
    Invalidate,
    /// Deletes any record. The other site may have filled the key from a database that lags, so
    /// even a newer value can be wrong.
    DeleteAny,
}

/// A change that other sites need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteChange {
    /// Its effect.
    pub action: SiteAction,
    /// Its version, with the number of the site where a client has made it.
    pub version: Version,
    /// A bit for each site that is known to have it.
    pub visited: u64,
}

/// The rules of one pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteRules {
    /// The number of the site that sends.
    pub site: u8,
    /// What it sends.
    pub mode: SendMode,
    /// Whether it passes on the changes of other sites.
    pub relays: bool,
}

impl SiteRules {
    /// The change for a record of this site's log. `visited` is that of its
    /// [`SiteRecord`](ringcache_engine::SiteRecord).
    pub fn select(
        &self,
        version: Version,
        content: &RecordContent<'_>,
        visited: u64,
    ) -> Option<SiteChange> {
        let version = with_site(version, self.site);
        if version.node() != self.site && !self.relays {
            return None;
        }
        let action = match (self.mode, content) {
            (_, RecordContent::Touched | RecordContent::Flushed(_)) => return None,
            (SendMode::Deletes, RecordContent::Deleted) => SiteAction::DeleteAny,
            (SendMode::Deletes, _) => return None,
            (_, RecordContent::Deleted) => SiteAction::Delete,
            (SendMode::Values, RecordContent::Value { .. }) => SiteAction::Store,
            _ => SiteAction::Invalidate,
        };
        let visited = visited | 1 << version.node() | 1 << self.site;
        Some(SiteChange { action, version, visited })
    }
}

impl SiteChange {
    /// Whether the site with this number lacks the change. Each site gives a
    /// [`SiteAction::DeleteAny`] a new version, so only this check ends it in a circle of relays.
    pub fn is_for(&self, site: u8) -> bool {
        self.visited >> site & 1 == 0
    }

    /// The argument of the flag `V`.
    pub fn sent_version(&self) -> Version {
        match self.action {
            SiteAction::DeleteAny => Version(self.version.node().into()),
            SiteAction::Store | SiteAction::Delete | SiteAction::Invalidate => self.version,
        }
    }
}

/// A version of `site` as other sites know it. Those from before it had its number have none.
pub fn with_site(version: Version, site: u8) -> Version {
    if version.node() == 0 { Version(version.0 | u64::from(site)) } else { version }
}
