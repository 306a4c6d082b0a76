//! The keys that a cluster treats as locks. The bridge neither copies nor changes them: a cluster
//! refuses values for them, and a delete would release the lock of any owner.

use ringcache_protocol::client::ServerStats;

/// Why a value is not written, and the remedy.
pub(crate) const RESERVED_FOR_LOCKS: &str =
    "keys with a --lock-prefix are locks, which the bridge does not copy: rename other data";

/// The `--lock-prefix` of a cluster. Other servers have none.
#[derive(Clone, Default)]
pub(crate) struct LockPrefixes(Vec<Vec<u8>>);

impl LockPrefixes {
    /// `settings` is the reply to `stats settings`.
    pub(super) fn of(settings: &ServerStats) -> Self {
        Self(settings.lock_prefixes().unwrap_or_default())
    }

    pub(crate) fn cover(&self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| key.starts_with(prefix))
    }
}
