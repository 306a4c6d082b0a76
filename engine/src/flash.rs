//! The flash tier: a log on disk for records that memory evicts, and an index without keys.
//!
//! ```text
//! memory --demote--> write buffer --write--> segment --read--> read buffer --> a reply
//!    ^                                                              |
//!    +----------------------------- load ---------------------------+
//! ```
//!
//! **A key is in memory or on flash, never in both**, except within one step of its owner. So an
//! entry of the flash index is always the newest record of its key.
//!
//! Nothing here does I/O. Readers and shards return a [`FlashIo`] for each read and write, and
//! accept it again with its result. A lookup, write or walk that needs an unread record does
//! nothing but ask for it, and is repeated when it has arrived. A record that was read counts only
//! while the index still refers to its place, so a delayed read never returns an old value.
//! docs/decisions/0067-flash.md gives the reasons.

mod cleaner;
mod entry;
mod index;
mod io;
mod lateness;
mod layout;
mod lifetimes;
mod loads;
mod log;
mod mirror;
mod moves;
mod options;
mod reads;
mod saved;
mod seal;
mod segments;
mod stats;
mod tier;
mod waits;
mod walks;
mod wear;
mod writer;

use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_utils::CachePadded;

pub(crate) use entry::{Entry, FlashPlace, first_order, rank_of};
pub(crate) use io::FlashBuffer;
pub use io::FlashIo;
pub use layout::FlashLayoutError;
pub use loads::FlashRequest;
pub(crate) use loads::{Purpose, Returning};
pub(crate) use mirror::read_mirror;
pub(crate) use options::VALUE_BYTES_MIN;
pub use options::{FLASH_BLOCK_BYTES, FlashOptions, FlashSettings};
pub use saved::FlashLoadError;
pub(crate) use saved::SavedShard;
pub(crate) use segments::{Loss, Segment};
pub use stats::{FlashStats, SegmentStats};
pub(crate) use tier::{Admission, FlashTier};
pub(crate) use waits::FlashWaits;
pub use waits::UnreadRecord;
pub(crate) use walks::Walked;

use crate::hash::{KeyHash, ShardId};
use index::Directory;
use layout::Layout;
use moves::Moves;
use segments::SharedSegment;
use stats::{FlashCounters, ReadCounters};

/// The parts of the flash tier that all threads use.
pub(crate) struct FlashShared {
    pub(crate) options: FlashOptions,
    pub(crate) settings: FlashSettings,
    layout: Layout,
    shards: Box<[FlashShard]>,
    readers: Box<[CachePadded<ReadCounters>]>,
    /// Maximum bytes of the read buffers of one reader, or of one purpose of a shard.
    read_bytes: u64,
}

/// The part of a shard's flash that readers use.
struct FlashShard {
    directory: Directory,
    segments: Box<[SharedSegment]>,
    moves: CachePadded<Moves>,
    counters: CachePadded<FlashCounters>,
    /// An I/O of its owner is late.
    is_stalled: AtomicBool,
}

/// The dimensions of the engine that a flash tier is added to.
#[derive(Clone, Copy)]
pub(crate) struct EngineSize {
    pub(crate) memory_bytes: u64,
    pub(crate) item_bytes_max: u32,
    pub(crate) shards: u16,
    pub(crate) readers: usize,
}

impl FlashShared {
    pub(crate) fn new(options: &FlashOptions, size: EngineSize) -> Result<Self, FlashLayoutError> {
        let layout = Layout::new(options, size.shards, size.item_bytes_max)?;
        let share = size.memory_bytes / u64::from(size.shards);
        let shard = |_| FlashShard {
            directory: Directory::new(layout.shard_bytes(), share),
            segments: (0..layout.segments()).map(|_| SharedSegment::default()).collect(),
            moves: CachePadded::default(),
            counters: CachePadded::default(),
            is_stalled: AtomicBool::new(false),
        };
        Ok(Self {
            options: options.clone(),
            settings: FlashSettings::default(),
            shards: (0..size.shards).map(shard).collect(),
            readers: (0..size.readers).map(|_| CachePadded::default()).collect(),
            read_bytes: reads::budget(share),
            layout,
        })
    }

    fn shard(&self, id: ShardId) -> &FlashShard {
        &self.shards[usize::from(id.0)]
    }

    /// The place of a key's record, unless its segment was dropped. The caller must be within a
    /// reader's turn, or own the shard.
    pub(crate) fn find(&self, shard: ShardId, hash: KeyHash) -> Option<FlashPlace> {
        self.place_of(shard, self.shard(shard).directory.find(Entry::key_of(hash))?)
    }

    fn place_of(&self, shard: ShardId, entry: Entry) -> Option<FlashPlace> {
        let (segment, _) = self.layout.split(entry.address());
        let salt = self.shard(shard).segments[segment as usize].salt()?;
        Some(FlashPlace { shard, entry, salt })
    }

    /// Whether the index still refers to this place.
    fn is_current(&self, place: FlashPlace) -> bool {
        let entry = self.shard(place.shard).directory.find(place.entry.key());
        entry.and_then(|entry| self.place_of(place.shard, entry)) == Some(place)
    }

    fn is_stalled(&self, shard: ShardId) -> bool {
        self.shard(shard).is_stalled.load(Ordering::Relaxed)
    }

    /// Whether the record has left its write buffer.
    fn is_written(&self, place: FlashPlace) -> bool {
        let (segment, offset) = self.layout.split(place.entry.address());
        offset < self.shard(place.shard).segments[segment as usize].written()
    }

    /// Searches both tiers of a shard, although its owner may be moving the key between them.
    pub(crate) fn search<R>(&self, shard: ShardId, both: impl Fn() -> Option<R>) -> Option<R> {
        self.shard(shard).moves.search(both)
    }
}
