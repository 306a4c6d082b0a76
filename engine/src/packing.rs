//! Compresses values with zstd, and keeps the node's dictionaries
//! (docs/decisions/0074-compression.md). `shard/packer.rs` chooses the records.
//!
//! - `codec`: packs one value.
//! - `sample`: the values from which a dictionary is trained.
//! - `renewal`: decides when the node needs a new dictionary.
//! - `dictionaries`: what shards, readers and the trainer share.
//! - `unpacker`: the only way to the value of a packed record.
//! - `trial`: what packing would gain, and why records stay plain.

mod codec;
mod dictionaries;
mod renewal;
mod sample;
mod trial;
mod unpacker;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crossbeam_utils::CachePadded;

use crate::hash::KeyHash;
use crate::record::RecordView;
use crate::stats::Counter;
pub(crate) use codec::{Compressor, Dictionary, Encoder, FRAME_BYTES, PackStep, is_promising};
pub(crate) use dictionaries::Dictionaries;
pub use dictionaries::DictionaryTrainer;
pub(crate) use trial::full_gain;
pub use trial::{CompressionTrial, TrialOutcome};
pub(crate) use unpacker::Unpacker;

/// Keys that wait to be unpacked by one shard.
const WANTED_MAX: usize = 256;

/// What other threads know about the packed records of a shard. The flags are only hints.
#[derive(Default)]
pub(crate) struct PackingStatus {
    /// The shard has records to pack or to unpack.
    pub(crate) is_due: AtomicBool,
    /// It can still free a good amount of memory by packing.
    pub(crate) is_behind: AtomicBool,
    /// It is so far behind, or memory is so short, that heavy writers must wait.
    pub(crate) is_pressing: AtomicBool,
    /// It is further behind than waiting writers let it get, so its evictions are avoidable.
    pub(crate) is_far_behind: AtomicBool,
    /// Those evictions, and the ones of packed records among them.
    pub(crate) evictions: Counter,
    pub(crate) packed_evictions: Counter,
    /// The memory limit under which it has last caught up.
    pub(crate) settled_limit: Counter,
    pub(crate) records: Counter,
    /// The bytes that they would take more if they were plain.
    pub(crate) saved_bytes: Counter,
    /// The bytes of all values that were ever passed to zstd.
    pub(crate) input_bytes: Counter,
    wanted: Mutex<Vec<KeyHash>>,
    wanted_count: AtomicU64,
    pub(crate) node: Arc<CachePadded<NodePacking>>,
}

/// A summary of all shards, so that no turn must read each status.
#[derive(Default)]
pub(crate) struct NodePacking {
    /// The number of shards with [`PackingStatus::is_pressing`].
    pub(crate) pressing: AtomicU64,
    /// Whether a shard has become due since a worker last looked.
    pub(crate) has_news: AtomicBool,
}

impl PackingStatus {
    pub(crate) fn of(node: &Arc<CachePadded<NodePacking>>) -> Self {
        Self { node: Arc::clone(node), ..Self::default() }
    }

    pub(crate) fn set_due(&self, is_due: bool) {
        if self.is_due.load(Ordering::Relaxed) != is_due {
            self.is_due.store(is_due, Ordering::Relaxed);
            self.node.has_news.fetch_or(is_due, Ordering::Release);
        }
    }

    /// Only the thread that has the shard may call this.
    pub(crate) fn set_pressing(&self, is_pressing: bool) {
        if self.is_pressing.load(Ordering::Relaxed) != is_pressing {
            self.is_pressing.store(is_pressing, Ordering::Relaxed);
            self.node.pressing.fetch_add(if is_pressing { 1 } else { u64::MAX }, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(crate) fn note_eviction(&self, view: RecordView<'_>) {
        if self.is_far_behind.load(Ordering::Relaxed) {
            self.evictions.add(1);
            self.packed_evictions.add(view.is_packed().into());
        }
    }

    /// Asks the owner to unpack a record that is hot, seems corrupted, or has a retired dictionary.
    /// Never waits, and returns false if the request is dropped.
    pub(crate) fn want_plain(&self, hash: KeyHash) -> bool {
        let Some(mut wanted) = self.wanted.try_lock().ok().filter(|it| it.len() < WANTED_MAX)
        else {
            return false;
        };
        wanted.push(hash);
        self.wanted_count.store(wanted.len() as u64, Ordering::Relaxed);
        self.set_due(true);
        true
    }

    pub(crate) fn has_wanted(&self) -> bool {
        self.wanted_count.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn next_wanted(&self) -> Option<KeyHash> {
        let mut wanted = self.wanted.try_lock().ok()?;
        self.wanted_count.store(wanted.len().saturating_sub(1) as u64, Ordering::Relaxed);
        wanted.pop()
    }
}
