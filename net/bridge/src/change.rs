//! The data that flows through a pipeline: changes of keys, and batches of them. Every source
//! produces these types, and every target accepts them.

use std::fmt::Display;
use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use murmur2::{KAFKA_SEED, murmur2};
use ringcache_engine::Version;
use serde_json::Value;

/// The maximum number of changes and rejections in a batch.
pub(crate) const BATCH_CHANGES_MAX: usize = 4096;
/// The size of keys and values at which a batch is full. The last change may exceed it.
pub(crate) const BATCH_BYTES_MAX: usize = 4 << 20;
/// The cause of a value that repeats the one with its version, with another expiry.
pub(crate) const TOUCHED: &str = "touched";
/// The cause of a delete by a client.
pub(crate) const DELETED: &str = "deleted";
/// The causes of an existing value that is copied to another site, at the first start or later.
pub(crate) const FIRST_COPY: &str = "first copy";
pub(crate) const COPIED: &str = "copied";
/// Longer keys are truncated in messages.
const KEY_BYTES_SHOWN_MAX: usize = 80;

/// A change of one key, or of all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) key: Bytes,
    pub(crate) action: Action,
    pub(crate) condition: Condition,
    /// Why a cache made this change, such as `expired` or `evicted`.
    pub(crate) cause: Option<&'static str>,
    /// Limits a clear to some of the keys with its prefix.
    pub(crate) share: Option<KeyShare>,
    /// For another site: a bit for each site that has the change.
    pub(crate) visited: u64,
}

/// The keys that the Java client of Kafka sends to one partition of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyShare {
    pub(crate) partition: u32,
    pub(crate) partitions: NonZeroU32,
}

impl KeyShare {
    pub(crate) fn contains(self, key: &[u8]) -> bool {
        (murmur2(key, KAFKA_SEED) & 0x7fff_ffff) % self.partitions == self.partition
    }
}

/// The operation that a change performs on its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Stores a value. `expires` is a Unix time in seconds, or 0 for never.
    Set {
        value: Bytes,
        flags: u32,
        expires: u32,
    },
    Delete,
    /// Deletes all keys that begin with the change's key.
    Clear,
}

/// The condition under which a target applies a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Always,
    /// Like `Always`, but a delete is remembered with the version [`version_now`], so that no older
    /// version restores the key.
    Newest,
    IfAbsent,
    /// Only if the target has seen no change of the key with this version or a higher one.
    Version(u64),
    /// Only if the key still has this CAS unique or, with `None`, is still absent. Otherwise the
    /// key is deleted and reported as a conflict.
    Unchanged(Option<u64>),
}

impl Change {
    pub(crate) fn new(key: impl Into<Bytes>, action: Action, condition: Condition) -> Self {
        Self { key: key.into(), action, condition, cause: None, share: None, visited: 0 }
    }

    /// Returns a delete for a key whose source data has just changed.
    pub(crate) fn invalidation(key: Bytes) -> Self {
        Self::new(key, Action::Delete, Condition::Newest)
    }

    /// Returns a delete that only drops a cached value. A table ignores it.
    pub(crate) fn discard(key: impl Into<Bytes>) -> Self {
        Self { cause: Some("discarded"), ..Self::new(key, Action::Delete, Condition::Always) }
    }

    /// Returns a discard if this change may have replaced a newer value: it is a set without a
    /// version.
    pub(crate) fn retraction(&self) -> Option<Self> {
        let is_unordered = matches!(self.action, Action::Set { .. }) && self.version().is_none();
        is_unordered.then(|| Self::discard(self.key.clone()))
    }

    pub(crate) fn version(&self) -> Option<u64> {
        match self.condition {
            Condition::Version(version) => Some(version),
            _ => None,
        }
    }

    /// Whether this clear deletes `key`.
    pub(crate) fn clears(&self, key: &[u8]) -> bool {
        key.starts_with(&self.key) && self.share.is_none_or(|share| share.contains(key))
    }

    /// Whether this change wins against a value with its own version.
    pub(crate) fn wins_ties(&self) -> bool {
        self.action == Action::Delete || self.cause == Some(TOUCHED)
    }

    /// The size of the key plus the value, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match &self.action {
            Action::Set { value, .. } => self.key.len() + value.len(),
            Action::Delete | Action::Clear => self.key.len(),
        }
    }
}

/// A row, line, message or change that cannot be used. The pipeline's `on_error` setting decides
/// whether it stops the bridge.
#[derive(Debug)]
pub(crate) struct Rejection {
    /// Identifies the input in messages: a key, a line number or an offset.
    pub(crate) origin: String,
    pub(crate) reason: String,
    pub(crate) key: Option<Bytes>,
}

impl Rejection {
    /// Returns the rejection of a change of `key`.
    pub(crate) fn key(key: &[u8], reason: impl Display) -> Self {
        let shown = key[..key.len().min(KEY_BYTES_SHOWN_MAX)].escape_ascii();
        let key = Some(Bytes::copy_from_slice(key));
        Self { origin: format!("key {shown}"), reason: reason.to_string(), key }
    }
}

/// Changes that are written and committed together, in the order of their source.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) changes: Vec<Change>,
    pub(crate) rejected: Vec<Rejection>,
    /// Where the source resumes once the target has this batch. `None` keeps the last position.
    pub(crate) position: Option<Value>,
    /// The size of the changes that were added with [`Batch::push`].
    pub(crate) bytes: usize,
}

impl Batch {
    pub(crate) fn push(&mut self, change: Change) {
        self.bytes += change.bytes();
        self.changes.push(change);
    }

    /// Adds a change, or a rejection if `change` is an error. `origin` describes the rejected
    /// input.
    pub(crate) fn add(&mut self, change: Result<Change, String>, origin: impl FnOnce() -> String) {
        match change {
            Ok(change) => self.push(change),
            Err(reason) => self.rejected.push(Rejection { origin: origin(), reason, key: None }),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.changes.len() + self.rejected.len() >= BATCH_CHANGES_MAX
            || self.bytes >= BATCH_BYTES_MAX
    }
}

/// The wall clock, as the time since the Unix epoch.
pub(crate) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the Unix time `ttl` seconds from now. A `ttl` of 0 means no expiry, and returns 0.
pub(crate) fn expires_after(ttl: u32) -> u32 {
    match ttl {
        0 => 0,
        _ => u32::try_from(unix_time().as_secs() + u64::from(ttl)).unwrap_or(u32::MAX),
    }
}

/// Returns a version above all that nodes issued before this millisecond, and below all later ones.
/// This assumes that the nodes' clocks agree with this machine's.
pub(crate) fn version_now() -> u64 {
    Version::last_of((unix_time().as_millis() as u64).saturating_sub(1)).0
}
