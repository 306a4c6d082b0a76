//! The limits of sessions and of the protocols. Relations between them are checked at compile time.

use ringcache_engine::limits::{ITEM_FIXED_BYTES, KEY_BYTES_MAX};
pub use ringcache_engine::limits::{ITEM_FLAGS_BYTES, OUTPUT_BYTES_HIGH};

/// Maximum length of a line; a longer one closes the connection. Lists of keys have no limit.
pub const LINE_BYTES_MAX: usize = 2048;
/// Minimum length of a command line, including its end.
pub const LINE_BYTES_MIN: usize = 4;
/// A longer list of keys is answered piece by piece. A shorter one only while memory is short,
/// because its client may not read before it has sent the whole line.
pub const KEY_LINE_BYTES_WHOLE: usize = 4 << 20;
/// The part of a long list of keys that is checked and executed at a time.
pub const KEY_LINE_PIECE_BYTES: usize = 16 * 1024;
/// Bytes that the reads of one batch fetch from flash at the same time.
pub const FLASH_AHEAD_BYTES_MAX: usize = 4 << 20;
/// Maximum number of spaces before a `get` that is longer than [`LINE_BYTES_MAX`].
pub const LEADING_SPACES_MAX: usize = 100;
/// Maximum number of tokens on a meta command's line.
pub const META_TOKENS_MAX: usize = 20;
/// Longest opaque of a meta command, including its flag letter.
pub const OPAQUE_BYTES_MAX: usize = 32;
/// Longest data block that a command may declare.
pub const DATA_BYTES_MAX: i32 = i32::MAX - 2;
/// Maximum length of a name and password together.
pub const AUTH_BYTES_MAX: usize = 16 * 1024;
/// Longest name of a SASL mechanism.
pub const MECHANISM_BYTES_MAX: usize = 32;
/// memcached's item header. This and the next two constants are only used to check values against
/// `-I`.
pub const ITEM_HEADER_BYTES: u64 = 48;
/// The CAS of a memcached item; absent with `-C`.
pub const ITEM_CAS_BYTES: u64 = 8;
/// The byte after the key and the two after the value of a memcached item.
pub const ITEM_ENDS_BYTES: u64 = 3;
/// Smallest value that is pinned in the engine's memory until it is sent, if possible. Copying a
/// smaller one costs less than tracking it.
pub const PINNED_VALUE_BYTES_MIN: usize = 16 * 1024;
/// Maximum number of reads in one batch; see `context/read_batch.rs`.
pub const LOOKUP_BATCH: usize = 32;
/// Writes of one session that may be in flight to other workers.
pub const SESSION_WRITES_WAITING_MAX: usize = 1024;
/// A session sends no further write while this many bytes of its keys and values are in flight.
pub const SESSION_WRITE_BYTES_WAITING_MAX: usize = 1 << 20;
/// Reads of one session that may wait for its own writes or the upstream.
pub const SESSION_READS_WAITING_MAX: usize = 64;
/// Reads of one session that may wait for other nodes.
pub const FORWARDED_READS_MAX: usize = 256;
/// Expected total length of the replies to these reads.
pub const FORWARDED_BYTES_MAX: usize = 4 << 20;
/// The assumed length of a reply that waits for a write.
pub const DEFERRED_REPLY_BYTES: usize = 4 * 1024;
/// Initial estimate of the length of a forwarded reply that has a value.
pub const FORWARDED_BYTES_INITIAL: u32 = 16 * 1024;
/// Empty queues of pending replies that a worker keeps for reuse.
pub const SPARE_BACKLOGS_MAX: usize = 64;
/// Pending replies that an empty queue keeps capacity for.
pub const BACKLOG_KEPT_REPLIES: usize = 64;
/// Bytes that each buffer of an empty queue keeps capacity for.
pub const BACKLOG_KEPT_BYTES: usize = 16 * 1024;
/// Minimum growth of the input buffer while a command is incomplete. The buffer grows as data
/// arrives, so a client cannot reserve memory by declaring a length.
pub const INPUT_STEP_BYTES: usize = 64 * 1024;
/// An input buffer keeps one part in this many free, or each receive would move all pages of a long
/// line.
pub const INPUT_SLACK_SHARE: usize = 128;
/// In all other cases the input buffer grows to a multiple of this size. Doubling would waste
/// memory when many clients have buffered input.
pub const INPUT_UNIT_BYTES: usize = 256;
/// A write of this length consists mostly of its value.
pub const LONG_WRITE_BYTES: usize = 1024;
/// Largest input buffer that a worker keeps for reuse. Longer values are received in place.
pub const SPARE_INPUT_BYTES_MAX: usize = 20 * 1024;
/// Short input buffers that a worker keeps for the commands of large values.
pub const SPARE_HEADS_MAX: usize = 64;
/// The search for long writes passes over one other command per this many bytes of input.
pub const BYTES_PER_PASSED_COMMAND: usize = 4096;
/// Smallest argument of `cache_memlimit`, in MiB.
pub const MEMORY_LIMIT_MIB_MIN: u32 = 8;
/// Largest argument of `cache_memlimit`, in MiB. A larger one was probably meant in bytes.
pub const MEMORY_LIMIT_MIB_MAX: u32 = 1_000_000_000;
/// Highest level that the `verbosity` command can set.
pub const VERBOSITY_MAX: u8 = 2;
/// Bytes of lines that one step of a dump creates.
pub const DUMP_STEP_BYTES: usize = 16 * 1024;
/// Records that one step of a dump visits.
pub const DUMP_STEP_RECORDS: u32 = 256;
/// Width of a size class of `stats sizes`, in bytes.
pub const SIZE_CLASS_BYTES: u64 = 32;
/// memcached's number of size classes; higher class numbers are invalid.
pub const CLASSES: u32 = 64;
/// Maximum number of watchers of a node, as in memcached.
pub const WATCHERS_MAX: usize = 20;
/// Default of `-o watcher_logbuf_size`: bytes of lines buffered for a watcher.
pub const WATCHER_LOG_BYTES: usize = 256 * 1024;
/// Default of `-o worker_logbuf_size`: bytes of events that a worker records in a turn.
pub const WORKER_LOG_BYTES: usize = 64 * 1024;
/// Key prefixes that a node counts.
pub const PREFIXES_MAX: usize = 1 << 14;
/// Prefixes that one step of `stats detail dump` shows: about 10 microseconds per worker.
pub const PREFIXES_PER_STEP: usize = 128;
/// Longest reply over UDP: twice the default of `-I`.
pub const UDP_REPLY_BYTES_MAX: usize = 2 << 20;
/// Longest datagram that is sent, including its header, as in memcached.
pub const UDP_DATAGRAM_BYTES_MAX: usize = 1400;
/// Bytes of the headers of a datagram: Ethernet, IPv4 and UDP.
pub const UDP_WIRE_BYTES: usize = 14 + 20 + 8;

const _: () = assert!(
    ITEM_HEADER_BYTES + ITEM_CAS_BYTES + ITEM_ENDS_BYTES == ITEM_FIXED_BYTES,
    "the session and the engine compute the same item size"
);
const _: () = assert!(LINE_BYTES_MAX > 2 * KEY_BYTES_MAX, "a command with a key fits on a line");
/// Longest value of a lock, which names its owner.
pub const LOCK_OWNER_BYTES_MAX: usize = 256;
