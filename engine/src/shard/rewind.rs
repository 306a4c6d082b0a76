//! The changes with which a replaced primary and its successor come to agree on a key again.

use crate::hash::KeyHash;
use crate::record::{Draft, ExpiryChange, RecordError, RecordKind, TOKEN_DISCARDED};
use crate::shard::{InstallOutcome, Shard};
use crate::time::{Expiry, Now};
use crate::version::Version;

impl Shard {
    /// Evicts a key whose write with this version the shard has missed, unless the key has a newer
    /// record. Followers get the tombstone. Cost and errors are those of [`Shard::install`].
    pub fn evict_missed(
        &mut self,
        key: &[u8],
        version: Version,
        now: Now,
    ) -> Result<InstallOutcome, RecordError> {
        let mut tombstone = Vec::new();
        Draft { token: TOKEN_DISCARDED, ..Draft::tombstone(version, key, now) }
            .append_to(&mut tombstone);
        self.install(&tombstone, now).map(|(outcome, _)| outcome)
    }

    /// Lets all followers get the value of a key again, if it is in memory.
    pub fn resend(&mut self, key: &[u8], now: Now) {
        let found = self.owner.storage.records.record_of(&self.shared, KeyHash::of(key), key);
        let Some(view) = found.filter(|view| view.kind() == RecordKind::Value) else { return };
        // A follower may have dropped a record that had expired, so such a touch brings the record.
        let change =
            ExpiryChange { version: view.version(), before: Expiry::PAST, expiry: view.expiry() };
        self.owner.log_touch(&self.shared, key, change, now);
    }

    /// Removes the record of a key from memory and leaves no tombstone, so that an older record can
    /// be installed. Followers do not learn of it.
    pub fn withdraw(&mut self, key: &[u8]) {
        let storage = &mut self.owner.storage;
        if let Some(place) = storage.records.find(&self.shared, KeyHash::of(key), key) {
            storage.drop_record(&self.shared, place);
            storage.publish_items(&self.shared);
        }
    }
}
