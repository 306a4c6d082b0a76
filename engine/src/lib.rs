//! The storage engine of a Ringcache node: shards, records, index, eviction and expiry.
//!
//! The engine has no sockets, threads or clocks, and does not know the memcached protocol. Every
//! call takes bytes and the current time and returns plain values. A [`Shard`] is the single writer
//! of its part of the data; a [`Reader`] reads all shards without locks. `docs/ARCHITECTURE.md`
//! gives the overview, and `docs/memory.md` describes the memory layout.
//!
//! The modules are in layers. Each uses only modules that are listed before it:
//!
//! ```text
//! limits sync stats time expiry hash version turn  limits, counters, and plain values
//! memory pool                                      raw memory, and the memory limit
//! record slab index metadata                       where a record is, and which bytes it has
//! shared                                           the state that all workers use
//! reader send_buffer incoming                      reading values, sending them, and receiving them
//! write marks                                      the operations on a key, and the marks of copies
//! shard                                            the only writer of a part of the data
//! log export digest repeat copy clear              records for other nodes and for files
//! engine warm                                      opens the memory of a node, also after a restart
//! ```

pub mod hash;
pub mod limits;
pub mod send_buffer;
pub mod time;
pub mod turn;
pub mod version;
pub mod write;

mod clear;
mod copy;
mod digest;
mod engine;
mod expiry;
mod export;
mod incoming;
mod index;
#[cfg(test)]
mod index_tests;
mod log;
mod marks;
mod memory;
mod metadata;
mod pool;
mod reader;
mod record;
mod repeat;
mod shard;
mod shared;
mod slab;
mod stats;
mod sync;
mod warm;

pub use clear::ClearCursor;
pub use copy::{Authority, SweepCursor};
pub use digest::{Cut, RecordDigest, SlotDigest, SlotDigests, SlotSet};
pub use engine::{Engine, OpenError};
pub use export::SlotCursor;
pub use hash::{HashRange, HashSeed, KeyHash, KeyHasher, KeyTrace, ShardId, Slot, SlotSpan};
pub use incoming::IncomingRecord;
pub use log::{LargeRecord, LogCursor, LogStep};
pub use marks::{CopyMark, Part};
pub use metadata::{LoadRefusal, Loaded};
pub use reader::{
    Candidate, Lookup, Miss, PinnedValue, PrefetchedBucket, Reader, RecordRef, SleepingReader,
    Token,
};
pub use record::{
    RecordContent, RecordError, RecordHead, RecordKind, RecordParts, date_head, date_records,
    record_bytes, tombstone_of,
};
pub use shard::{
    BackupTimes, ClockGap, Damaged, Evicted, InstallMode, Installed, KeyHistory, LostRecord,
    Receive, RemovalCause, ScrubCursor, Scrubbed, Shard, SlotClear,
};
pub use shared::EngineOptions;
pub use stats::{Counter, EvictionAges, ShardStats};
pub use time::{Expiry, Now, OncePerSecond, STEADY_EPOCH_SECONDS, Seconds, WALL_SECONDS_MIN};
pub use version::Version;
pub use warm::{MemoryFile, SaveError, StartOutcome};
pub use write::{Arithmetic, Delete, Op, Outcome, Status, Store, StoreMode, Write, WriteRefusal};
