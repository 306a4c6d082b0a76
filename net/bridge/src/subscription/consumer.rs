//! The kinds of targets that a cache source tells apart.

use ringcache_replication::site::SendMode;

use super::SiteReading;

/// The kind of target, which decides what a flush of the source means.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Consumer {
    /// It is cleared too.
    Mirror,
    /// It ignores a clear, so it needs even the changes that a flush has removed from the cache.
    Table,
    /// A flush must not reach it.
    Site(SiteReading),
}

impl Consumer {
    /// Whether it needs changes that a flush removes from the log. The log of a site keeps deletes.
    pub(super) fn misses_flushed_changes(self) -> bool {
        match self {
            Self::Site(reading) => reading.mode != SendMode::Deletes,
            consumer => consumer == Self::Table,
        }
    }
}
