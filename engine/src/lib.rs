//! The storage engine of a Ringcache node: shards, records, index, eviction and expiry.
//!
//! The engine uses no sockets or clocks, and does not know the memcached protocol. It starts
//! threads only to save or load a memory file. Every call takes bytes and the current time and
//! returns plain values. A [`Shard`] is the single writer of its part of the data; a [`Reader`]
//! reads all shards without locks. `docs/internals/architecture.md` gives the overview, and
//! `docs/internals/engine.md` describes the memory layout.
//!
//! Start with [`Engine::open`]; `examples/embedded.rs` is a complete program. In this crate, a
//! *follower* is any consumer of a shard's log, such as a replica or a backup, and the *owner* of a
//! shard is the thread that writes it.
//!
//! **The hash seed belongs to the process, and is zero unless you set it.** All engines of a
//! process share it. Anyone who knows it can choose keys that collide and evict each other, so call
//! [`HashSeed::set_own`] with a random value before the first key is hashed.
//!
//! Public items stay available in later releases.
//!
//! The modules are in layers. Each uses only modules that are listed before it:
//!
//! ```text
//! limits sync stats time expiry hash version turn  limits, counters, and plain values
//! free_space memory checksum lock                  raw memory; CRC32C; the expiry of locks
//! catalog pool table heap                          the limit of the memory, and its allocators
//! record slab extent home index metadata           record format and record locations
//! marks aging horizon                              the marks of full copies; what may be evicted
//! packing                                          zstd, and its dictionaries
//! flash                                            the log on disk and its index, without I/O
//! pending_flush shared                             the state that all workers use
//! reader send_buffer incoming large_record         reading, sending and receiving values
//! write                                            write operations
//! shard                                            the only writer of a part of the data
//! slot_cursor log digest repeat copy clear         records for other nodes and for files
//! large_cursor sizing                              samples that show how the memory is used
//! engine warm tiered compression                   opening a node's memory and flash, and restarts
//! deprecated                                       the names of earlier releases
//! ```
//!
//! # Upgrading from 0.1.0
//!
//! Renamed items have deprecated aliases. These changes have none:
//!
//! - `Now` has `wall`, and `seconds` is a steady clock. Use `Now::from_unix_millis`.
//! - `Expiry::is_past` and `Expiry::left` take `Now` instead of `Seconds`.
//! - `Shard::fill` takes `now` as its second argument.
//! - `Cut::at` and `SourceShard` (`Part`) need a seed, as the first argument and as the field
//!   `seed`: `HashSeed::own()`.
//! - `Authority` has `lost`: `Shard::lost` of the source.
//! - `Store` and `Delete` have `incoming` (`None`) and `is_discard` (`false`).
//! - `Status` and `InstallOutcome` (`Installed`) have `TryAgain`: repeat the call in the next turn.
//! - `RecordError::Ahead` is `RecordError::Version`. A version from a clock that is ahead is valid.
//! - Instead of the patterns `Beginning::Adopted`, `Refusal::Contradiction`,
//!   `Installed::ElsewhereHere` and `KeepError::Read`, match `Loaded`, `Inconsistent`, `WrongShard`
//!   and `ReaderActive`.
//! - For `use Kind::*` and the like, import from the enum's new name.
//! - `KeyHash::of` has a seed per process: do not store hashes or slots.

pub mod checksum;
pub mod hash;
pub mod limits;
pub mod send_buffer;
pub mod time;
pub mod turn;
pub mod version;
pub mod write;

mod aging;
mod catalog;
mod clear;
mod compression;
mod copy;
mod deprecated;
mod digest;
mod engine;
mod expiry;
mod extent;
mod flash;
mod free_space;
mod heap;
mod home;
mod horizon;
mod incoming;
mod index;
#[cfg(test)]
mod index_tests;
mod large_cursor;
mod large_record;
mod lock;
mod log;
mod marks;
mod memory;
mod metadata;
mod packing;
mod pending_flush;
mod pool;
mod reader;
mod record;
mod repeat;
mod shard;
mod shared;
mod sizing;
mod slab;
mod slot_cursor;
mod stats;
mod sync;
mod table;
mod tiered;
mod warm;

pub use clear::ClearCursor;
pub use compression::CompressionStats;
pub use copy::{Authority, SweepCursor};
#[allow(deprecated)]
pub use deprecated::*;
pub use digest::{Checksums, Cut, RecordDigest, SlotDigest, SlotDigests, SlotSet};
pub use engine::{Engine, OpenError};
pub use flash::{
    FLASH_BLOCK_BYTES, FlashIo, FlashLayoutError, FlashLoadError, FlashOptions, FlashRequest,
    FlashSettings, FlashStats, SegmentStats, UnreadRecord,
};
pub use hash::{HashRange, HashSeed, KeyHash, KeyHasher, KeyTrace, ShardId, Slot, SlotSpan};
pub use incoming::IncomingRecord;
pub use large_cursor::LargeRecordCursor;
pub use large_record::LargeRecord;
pub use lock::{LockUsage, lock_expiry};
pub use log::{LogCursor, LogStep};
pub use marks::{CopyMark, SourceShard};
pub use metadata::{LoadRefusal, LoadSummary, UnsupportedFormat};
pub use packing::{CompressionTrial, DictionaryTrainer, TrialOutcome};
pub use reader::{
    Candidate, Lookup, Miss, PinnedValue, PrefetchedBucket, Reader, RecordRef, SleepingReader,
    Token,
};
pub use record::{
    RecordContent, RecordError, RecordHead, RecordKind, RecordParts, SiteRecord, SourceLosses,
    head_to_unix_time, record_bytes, records_to_unix_time, tombstone_of,
};
pub use shard::{
    BackupTimes, ClockGap, CorruptionReport, EvictedRecord, FollowerNeeds, GroupRole, InstallMode,
    InstallOutcome, KeyHistory, LostRecord, ReadNote, Receive, RemovalCause, RemovalReason,
    ScrubCursor, ScrubProgress, Shard, SiteOrigin, SlotClear, UsageCursor, UsageNotes,
};
pub use shared::EngineOptions;
pub use sizing::{KeyAccess, KeySample, SizingModel};
pub use slot_cursor::SlotCursor;
pub use stats::{Counter, EvictionAges, ShardStats};
pub use time::{Expiry, Now, OncePerSecond, STEADY_EPOCH_SECONDS, Seconds, WALL_SECONDS_MIN};
pub use version::Version;
pub use warm::{FileAllocator, LoadOptions, MemoryFile, SaveError, StartOutcome};
pub use write::{
    Arithmetic, Delete, Op, Outcome, Status, Store, StoreMode, Write, WriteRefusal, small_cas,
};
