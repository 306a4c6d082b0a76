//! The results of `keys`, `locks`, `explain-miss`, `hot` and `cluster hot`.

use ringcache_engine::{KeyHistory, Now, RecordRef, RemovalCause, RemovalReason};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::key_text::escape;
use crate::report::ReadOrigins;

/// A live record without its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedKey {
    /// The key, as [`escape`] returns it.
    pub key: String,
    /// Length of the value.
    pub value_bytes: usize,
    /// Time until it expires; `None`: never.
    pub ttl_seconds: Option<u32>,
    /// Time since its last access.
    pub idle_seconds: u32,
    /// Whether it is on flash. Reads from there do not update `idle_seconds`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub on_flash: bool,
    /// Only in a list of locks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock: Option<ListedLock>,
    /// The fields of a newer version.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

/// The value and the CAS unique of a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedLock {
    /// The value, as [`escape`] returns it.
    pub owner: String,
    /// The fencing token.
    pub token: u64,
    /// The fields of a newer version.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

impl ListedKey {
    /// Describes a record at the time `now`.
    pub fn of(record: &RecordRef<'_>, now: Now) -> Self {
        Self {
            key: escape(record.key()),
            value_bytes: record.value().len(),
            ttl_seconds: record.expiry().left(now),
            idle_seconds: record.idle_seconds(now.seconds),
            on_flash: record.is_on_flash(),
            lock: None,
            others: Map::new(),
        }
    }

    /// Describes a lock at the time `now`; `None` for other records.
    pub fn of_lock(record: &RecordRef<'_>, now: Now) -> Option<Self> {
        record.is_lock().then(|| Self {
            lock: Some(ListedLock {
                owner: escape(record.value()),
                token: record.cas(),
                others: Map::new(),
            }),
            ..Self::of(record, now)
        })
    }
}

/// The result of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingEnd {
    /// Number of keys that were sent.
    pub listed: u64,
    /// Whether more keys match than the limit allows.
    pub has_more: bool,
}

/// The result of `explain-miss`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissExplanation {
    /// The key, as [`escape`] returns it.
    pub key: String,
    /// Whether the key is present, or why it is missing.
    #[serde(flatten)]
    pub state: KeyState,
    /// The details of a state that has several possible reasons.
    pub reason: Option<MissReason>,
    /// The key's slot, in a cluster.
    pub slot: Option<u16>,
    /// The node that has answered, if it is not the one that was asked.
    pub node: Option<String>,
    /// Time since the answering node started. It has no record of earlier removals.
    pub uptime_seconds: u32,
}

/// A [`KeyHistory`] for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those of `KeyHistory` and `RemovalCause`")]
pub enum KeyState {
    Present {
        record: ListedKey,
    },
    Deleted {
        seconds_ago: Option<u32>,
    },
    Expired {
        seconds_ago: Option<u32>,
    },
    Evicted {
        seconds_ago: Option<u32>,
    },
    Flushed {
        seconds_ago: Option<u32>,
    },
    NeverSeen,
    Unknown {
        remembered: usize,
    },
    /// A state of a newer version.
    #[serde(other)]
    Other,
}

impl KeyState {
    /// Describes a key at the time `now`.
    pub fn of(history: KeyHistory<'_>, now: Now) -> Self {
        match history {
            KeyHistory::Present(record) => Self::Present { record: ListedKey::of(&record, now) },
            KeyHistory::Removed { cause, at } => {
                let seconds_ago = at.map(|at| now.wall.0.saturating_sub(at.0));
                match cause {
                    RemovalCause::Deleted => Self::Deleted { seconds_ago },
                    RemovalCause::Expired => Self::Expired { seconds_ago },
                    RemovalCause::Evicted => Self::Evicted { seconds_ago },
                    RemovalCause::Flushed => Self::Flushed { seconds_ago },
                }
            }
            KeyHistory::NeverSeen => Self::NeverSeen,
            KeyHistory::Unknown { remembered } => Self::Unknown { remembered },
        }
    }
}

/// A [`RemovalReason`] for operators, if it says more than the [`KeyState`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names are those of `RemovalReason`")]
pub enum MissReason {
    Delete,
    Discarded,
    NotInCopy,
    SlotCleared,
    MemoryLimit,
    NoSpace,
    EvictedSomewhere,
    NoRoom,
    EqualHashes,
    Corrupted,
    FlashFull,
    FlashFailed,
    /// A reason of a later release.
    #[serde(other)]
    Other,
}

impl MissReason {
    /// Returns `None` for an expiry or a flush.
    pub fn of(reason: RemovalReason) -> Option<Self> {
        Some(match reason {
            RemovalReason::Expired | RemovalReason::Flushed => return None,
            RemovalReason::Deleted => Self::Delete,
            RemovalReason::Discarded => Self::Discarded,
            RemovalReason::NotInCopy => Self::NotInCopy,
            RemovalReason::SlotCleared => Self::SlotCleared,
            RemovalReason::MemoryLimit => Self::MemoryLimit,
            RemovalReason::NoSpace => Self::NoSpace,
            RemovalReason::EvictedSomewhere => Self::EvictedSomewhere,
            RemovalReason::NoRoom => Self::NoRoom,
            RemovalReason::EqualHashes => Self::EqualHashes,
            RemovalReason::Corrupted => Self::Corrupted,
            RemovalReason::FlashFull => Self::FlashFull,
            RemovalReason::FlashFailed => Self::FlashFailed,
            _ => Self::Other,
        })
    }
}

/// The hottest keys, prefixes and slots: the result of the admin command `hot`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HotReport {
    /// The time that the report covers.
    pub seconds: f64,
    /// All requests, including those of keys that are not listed.
    pub requests_per_second: f64,
    /// The bytes of their keys and values.
    pub bytes_per_second: f64,
    /// Single keys.
    pub keys: HotRanking,
    /// Keys by their [prefix](crate::prefixes::PrefixRule::fitted).
    pub prefixes: HotRanking,
    /// Keys by their slot.
    pub slots: HotRanking,
    /// In a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<ReadOrigins>,
}

/// The result of `cluster hot`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterHotReport {
    /// The busiest slots of all nodes.
    pub slots: Vec<ClusterHotEntry>,
    /// Their busiest keys.
    pub keys: Vec<ClusterHotEntry>,
    /// Where their reads come from; `None` from older nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reads: Option<ReadOrigins>,
    /// The nodes that have not answered, with the reasons.
    pub errors: Vec<String>,
}

/// A busy slot or key of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterHotEntry {
    /// The number of the slot, in the list of slots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<String>,
    /// The key as [`escape`] returns it, in the list of keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The node that answers these requests.
    pub node: String,
    /// Its reads and writes.
    pub requests_per_second: u64,
    /// The size of their keys and values.
    pub bytes_per_second: u64,
    /// The size of a slot's records.
    pub memory_bytes: Option<u64>,
    /// Its share of the cluster's load.
    pub percent: f64,
    /// Whether it alone exceeds the average load of a node, so that no move can balance it.
    pub is_too_hot: bool,
}

/// The hottest entries by two measures, each in descending order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HotRanking {
    /// By requests per second.
    pub by_requests: Vec<HotEntry>,
    /// By bytes per second.
    pub by_bytes: Vec<HotEntry>,
}

/// The estimated traffic of a key, a prefix or a slot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HotEntry {
    /// The key or prefix as [`escape`] returns it, or the number of the slot.
    pub name: String,
    /// `None` for a prefix.
    pub slot: Option<u16>,
    /// Reads and writes.
    pub requests_per_second: f64,
    /// The writes among the requests.
    pub writes_per_second: f64,
    /// Bytes of keys and values.
    pub bytes_per_second: f64,
    /// Standard error of the requests, as a fraction of them. 0 if every request was sampled.
    pub relative_error: f64,
    /// For a slot, if it was measured: the size of its records.
    pub memory_bytes: Option<u64>,
}
