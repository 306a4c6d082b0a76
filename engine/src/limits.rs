//! All limits of the engine. Relations between them are checked at compile time.

/// Longest key in bytes, as in memcached.
pub const KEY_BYTES_MAX: usize = 250;
/// log2 of the number of slots.
pub const SLOT_BITS: u32 = 14;
/// Number of slots, the units by which keys are routed.
pub const SLOTS: usize = 1 << SLOT_BITS;
/// Largest value of `-I` in bytes.
pub const ITEM_BYTES_MAX: u32 = 1 << 30;
/// Maximum number of shards, and so of workers, in one node.
pub const SHARDS_MAX: u16 = 256;
/// Values that are being received may use at most `1 / INCOMING_SHARE` of the memory limit.
pub const INCOMING_SHARE: u64 = 4;
/// When [`Shard::turn_budget`](crate::Shard::turn_budget) falls below this many bytes, writes that
/// can wait are deferred to the next turn.
pub const TURN_BUDGET_LOW: u64 = 64 * 1024;
/// Digits of the longest counter, 2^64 - 1.
pub const COUNTER_DIGITS_MAX: usize = 20;

const _: () = assert!(KEY_BYTES_MAX <= u8::MAX as usize, "the key length in a record is one byte");
const _: () = assert!(SLOT_BITS <= 16, "Slot is a u16");
/// Smallest index table, in buckets.
pub const BUCKETS_MIN: u64 = 64;
/// Keys per bucket at which the index grows: 6 of 7 places.
pub const LOAD_PER_BUCKET: u64 = 6;
/// Buckets in which a key may be, starting at its home, unless it is in the spill tree.
pub const PROBE_BUCKETS: u64 = 8;
/// Buckets that an insertion searches for a free place.
pub const SEARCH_BUCKETS: u64 = 512;
/// Maximum number of keys that an insertion moves to get a free place within reach. With random
/// hashes it moves one key per 7 buckets of distance; an attacker who knew the hashes could force
/// one per bucket.
pub const DISPLACEMENTS_MAX: u32 = 128;
/// Cache lines in the first mapping for the nodes or the leaves of a spill tree; a power of two.
pub const SPILL_LINES_MIN: u64 = 1024;
/// Leaves of a spill tree that growth or a cursor reads in place of one home bucket.
pub const LEAVES_PER_STRETCH: usize = 8;
/// Home buckets that each insertion moves while the index grows, so that growth outpaces the
/// insertions.
pub const GROW_HOMES_PER_INSERT: u64 = 4;
/// Home buckets of the older table per growth step: a growing index allocates memory for this many
/// and then releases their old memory. A stride is a whole number of pages.
pub const GROWTH_STRIDE: u64 = 1024;
/// Maximum number of tables of one index, including unused ones, which become current again when
/// the index needs about their size. Tables first double and then grow by an eighth, so 128 reach
/// beyond any possible memory size. The others are for an index that shrinks to sizes in between.
pub const TABLES_MAX: usize = 512;
/// Smallest slab in bytes.
pub const SLAB_BYTES_MIN: u32 = 4 * 1024;
/// Largest slab in bytes.
pub const SLAB_BYTES_MAX: u32 = 1024 * 1024;
/// Minimum number of slabs per shard, as long as slabs are above the smallest size.
pub const SLABS_PER_SHARD: u64 = 256;
/// Minimum number of slabs per shard before slabs grow beyond the medium size. Each shard reserves
/// a fixed number of slabs, so larger slabs would reserve more memory.
pub const SLABS_PER_SHARD_MEDIUM: u64 = 2048;
/// Slabs grow up to this size in bytes before their number grows. Smaller slabs waste a larger
/// share of their memory at the end, where the next record does not fit.
pub const SLAB_BYTES_MEDIUM: u32 = 128 * 1024;
/// A longer record has an extent of its own instead of a place in a slab. For a shorter one, the 80
/// bytes that describe an extent would cost more than cleaning does.
pub(crate) const SLAB_RECORD_BYTES_MAX: u64 = 1536;
/// A longer record is always large: its value is received and sent without a copy.
pub(crate) const MEDIUM_RECORD_BYTES_MAX: u64 = 16 * 1024;
/// A log cursor copies a shorter value, because another piece in a send would cost more.
pub(crate) const IN_PLACE_VALUE_BYTES_MIN: usize = 6000;
/// Largest mapping in bytes: a location has 40 bits and counts in units of 4 bytes.
pub const ARENA_BYTES_MAX: u64 = 4 << 40;
/// If the clocks of two nodes differ by fewer seconds than this, they are treated as equal, so that
/// records have the same bytes on both nodes.
pub const CLOCK_GAP_SECONDS_MIN: i64 = 2;
/// A restored record that expires within this many seconds keeps its remaining time to live even if
/// the wall clock is changed. 30 days is the longest relative time to live that clients can
/// request.
pub const RESTORED_SECONDS_MAX: i64 = 30 * 86_400;
/// Seconds for which a tombstone is kept if it is unknown whether all peers have received it.
pub const TOMBSTONE_SECONDS: u32 = 3600;

/// In a full cache that receives values of other sites, an evicted record leaves a tombstone if it
/// is younger than this.
pub const SITE_TOMBSTONE_SECONDS: u32 = 60;

/// How far the version of another site's write may be ahead of this node's clock.
pub const SITE_AHEAD_MILLIS_MAX: u64 = 3_600_000;
/// Share of a shard's memory, in percent, that tombstones of evicted and expired records may use
/// while nodes are absent. The estimate assumes that all tombstones are as long as the latest one.
/// Tombstones beyond this share that no peer needs are removed before any record is evicted.
pub const TOMBSTONE_PERCENT: u64 = 10;
/// Share of a shard's memory, in percent, that dead slabs may use while log readers still need
/// them.
pub const LOG_HOLD_PERCENT: u64 = 10;
/// Like [`LOG_HOLD_PERCENT`], for records in a trimmed log that no known follower needs.
pub(crate) const LOG_TRIMMED_PERCENT: u64 = 1;
/// Once held records take this percentage, an abridged log keeps only the keys of evicted values.
pub(crate) const LOG_VALUES_PERCENT: u64 = 2;
/// Minimum number of slab bytes that one step of a log cursor scans, even if it finds few records.
pub const SCAN_BYTES_MIN: u64 = 1 << 20;
/// Like [`SCAN_BYTES_MIN`], for a cursor over a range of slots, which finds few records in each
/// part of the log: about 50 microseconds.
pub const SCAN_BYTES_OF_SLOTS: u64 = 256 * 1024;
/// Maximum number of cleared slot ranges that a shard remembers for followers of its log.
pub const CLEARS_MAX: usize = 256;
/// A touch is sent without its record only if the record had at least this many seconds left before
/// the touch. Otherwise a delayed replica might already have removed the record, so the whole
/// record is sent.
pub const TOUCH_ALONE_SECONDS: u32 = 60;
/// Maximum number of records per step of a digest.
pub const DIGEST_RECORDS: usize = 2048;
/// Maximum number of bytes per step of a digest that are checksummed; a single record may exceed
/// it.
pub const DIGEST_BYTES: usize = 256 * 1024;
/// Records per step when marks are cleared before a mark is reused.
pub const MARKS_PER_STEP: usize = 2048;
/// Number of removed keys after which a step of a sweep ends.
pub const SWEEP_KEYS: usize = 256;
/// Maximum number of evicted records that a shard remembers until the caller collects them.
pub const EVICTED_MAX: usize = 1024;
/// A shard's removal history has one 8-byte entry per this many bytes of its initial memory limit.
pub const BYTES_PER_REMOVAL: u64 = 4096;
/// Minimum number of entries in a shard's removal history.
pub const REMOVALS_MIN: u64 = 1 << 12;
/// Maximum number of entries in a shard's removal history. A worker searches all of them in one
/// turn.
pub const REMOVALS_MAX: u64 = 1 << 18;
/// Maximum number of corruption reports that a shard remembers until the caller collects them.
pub const DAMAGED_MAX: usize = 16 * 1024;
/// Corrupted slabs that one pass over the index can clean up.
pub const DAMAGED_SLABS_PER_PASS: usize = 16;

/// Memory in use, memory that waits for readers to end their turns, and warm memory may together
/// exceed `-m` by `1 / OVERDRAFT_SHARE` of it, or by four slabs per worker if that is more.
pub const OVERDRAFT_SHARE: u64 = 32;
/// Lower bound in bytes for that share of `-m`: room for a few values of the default `-I`.
pub const OVERDRAFT_BYTES_MIN: u64 = 4 << 20;
/// Upper bound in bytes for that share of `-m`.
pub const OVERDRAFT_BYTES: u64 = 24 << 20;
/// Sends may pin at most `1 / PINNED_SHARE` of the memory limit; further values are copied.
/// [Slow sends](crate::Engine::set_slow_sends) can double that.
pub const PINNED_SHARE: u64 = 4;
/// Most free memory in bytes that a node keeps for its next writes instead of returning it to the
/// kernel.
pub const WARM_BYTES_MAX: u64 = 24 << 20;

/// The bytes by which an engine with this memory limit may exceed it, unless four slabs per shard
/// are more.
pub fn overdraft(memory_bytes: u64) -> u64 {
    (memory_bytes / OVERDRAFT_SHARE).clamp(OVERDRAFT_BYTES_MIN, OVERDRAFT_BYTES)
}

/// The bytes of pinned values that may be outside the memory limit: those from flash and from other
/// nodes.
pub fn pinned_copies_max(memory_bytes: u64) -> u64 {
    (memory_bytes / 32).max(16 << 20).min(memory_bytes / PINNED_SHARE)
}

const _: () = assert!(SLAB_BYTES_MIN.is_power_of_two() && SLAB_BYTES_MAX.is_power_of_two());
/// Bytes that memcached adds to key and value when it compares an item with `-I`: header 48, CAS 8,
/// the key's terminating zero, and the value's line end.
pub const ITEM_FIXED_BYTES: u64 = 48 + 8 + 1 + 2;
/// Bytes that memcached adds for non-zero client flags.
pub const ITEM_FLAGS_BYTES: u64 = 4;
/// A session stops parsing while it has this many bytes of unsent replies.
pub const OUTPUT_BYTES_HIGH: usize = 256 * 1024;

#[allow(deprecated)]
pub use crate::deprecated::former_limits::*;
/// Percentage of the memory that locks may take.
pub const LOCK_PERCENT: u64 = 1;
/// The bound of an allocation that may exceed the memory limit and its overdraft.
pub(crate) const BEYOND_LIMIT: u64 = u64::MAX;

/// A shorter value is not packed, because it would gain too little.
pub(crate) const PACKED_VALUE_BYTES_MIN: usize = 64;
/// A longer value is not packed, because other clients would wait too long while it is unpacked.
pub const PACKED_VALUE_BYTES_MAX: usize = 4 << 20;
/// The numbers of dictionaries, including zero for none: one for each bit of a mask.
pub(crate) const DICTIONARIES_MAX: usize = u64::BITS as usize;
/// The newest `1 / PLAIN_SHARE` of a shard's memory is not packed.
pub(crate) const PLAIN_SHARE: u64 = 16;
/// Plain bytes after which a turn of a reader, or a step of a cursor, unpacks no further value.
pub(crate) const UNPACKED_BYTES_PER_TURN: usize = 128 * 1024;
/// The share of the index per record, for estimates.
pub(crate) const INDEX_BYTES_PER_KEY: usize = 11;

/// The free memory below which a node with this limit packs. A small node needs a larger part, for
/// the writes that arrive while a worker does not run.
pub(crate) fn packing_target(memory_bytes: u64) -> u64 {
    (memory_bytes / 8).max((memory_bytes / 4).min(32 << 20))
}
