//! All limits of replication. Relations between them are checked at compile time.

use std::time::Duration;

/// Largest payload of a replication frame in bytes, unless it contains a large record.
pub const LINK_PAYLOAD_BYTES_MAX: u32 = 1 << 20;
/// Bytes that the frame of a large record may have in addition to the largest value.
pub const LINK_LARGE_SLACK_BYTES: u32 = 1024;
/// Approximate bytes of records in one replication frame.
pub const LINK_BATCH_BYTES: usize = 128 * 1024;
/// Time between two acknowledgements if no reply waits for them. The primary collects its writes
/// meanwhile.
pub const LINK_ACK_INTERVAL: Duration = Duration::from_millis(4);
/// How long a cluster's primary may hold back the `set` of an absent key.
pub const LINK_FILL_DELAY: Duration = Duration::from_millis(50);
/// How often a replica repeats its acknowledgement while a long frame arrives.
pub const LINK_ACK_REPEAT_INTERVAL: Duration = Duration::from_millis(100);
/// This many bytes are acknowledged at once, so that the smallest window of 1 MiB stays open.
pub const LINK_ACK_BYTES: usize = 512 * 1024;
/// Bytes of collected writes that a link may send in one turn. In pieces, they would cost a send
/// each.
pub const LINK_COLLECTED_BYTES: usize = LINK_ACK_BYTES;
/// This many bytes of records above 1.5 KiB leave without waiting for an acknowledgement.
pub const LINK_EARLY_BYTES: u64 = 192 * 1024;
/// Consecutive corrupted batches after which a link is closed.
pub const LINK_NACKS_MAX: u32 = 16;
/// While a frame is incomplete, this number of bytes, or the rest of the frame, must arrive within
/// `--replication-timeout-ms`.
pub const LINK_TRICKLE_BYTES: usize = 1024;
/// Heartbeats from the primary after which a replica stops waiting for a corrupted batch that it
/// requested again. The primary sends four heartbeats per link timeout.
pub const LINK_REWIND_PINGS_MAX: u32 = 8;

/// Received bytes of a link that may wait to be applied, in a node whose memory allows values of
/// `value_bytes_max`. Above this receiving stops, except for the rest of a large record.
pub fn link_waiting_bytes_max(value_bytes_max: u32) -> usize {
    (value_bytes_max as usize / 256).clamp(512 << 10, 4 << 20)
}

/// The window of a link that moves slots is the normal window divided by this. A larger one would
/// delay the clients of the target, and the fence would last longer.
pub const MOVE_WINDOW_DIVISOR: usize = 8;
/// An import waits while a link to a replica has more than this many unread bytes in the log.
pub const IMPORT_LEAD_BYTES: u64 = 1 << 20;
/// After this time, a waiting import runs for one turn, so that no replica can stop a move.
pub const IMPORT_WAIT_TIME_MAX: Duration = Duration::from_millis(100);
/// Read records that a replica collects for one frame. Further ones are dropped.
pub const USAGE_NOTES_MAX: usize = 16 * 1024;
/// Maximum number of replicas of a node.
pub const REPLICAS_MAX: usize = 64;
/// A new subscriber is refused if replicas and subscribers together would exceed this number.
pub const SUBSCRIBERS_MAX: usize = REPLICAS_MAX / 2;
/// After this time without a connection to a peer, a node asks the others for that peer's writes.
pub const LINK_PEER_ABSENT_TIME: Duration = Duration::from_secs(10);
/// Largest `--node-number`: versions have six bits for it.
pub const NODE_NUMBER_MAX: u8 = 63;
/// First pause before a link reconnects; it doubles each time.
pub const LINK_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause before a link reconnects.
pub const LINK_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long a promotion waits for the links to close.
pub const LINK_PROMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time for which the log of a disconnected replica, and an interrupted copy, are kept.
pub const LINK_RETENTION_TIME: Duration = Duration::from_secs(60);
/// Maximum number of interrupted full copies that a shard keeps for resumption.
pub const SUSPENDED_COPIES_MAX: usize = 4;
/// How long a comparison waits for the replica to catch up with the primary.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for one reply during a comparison: enough for checksums of 1 TiB of records at 1
/// GiB per second.
pub const VERIFY_ANSWER_TIME_MAX: Duration = Duration::from_secs(3600);
/// How often a node reports that it is still working on a reply.
pub const VERIFY_WORKING_EVERY: Duration = Duration::from_secs(1);
/// Approximate number of records in one list of a comparison.
pub const VERIFY_LIST_RECORDS: u64 = 256 * 1024;
/// Maximum number of records in a list, including tombstones; a longer one is split in two.
pub const VERIFY_LIST_RECORDS_MAX: usize = 4 * VERIFY_LIST_RECORDS as usize;
/// Maximum number of lists for live records.
pub const VERIFY_LISTS_MAX: u32 = 1 << 17;
/// A comparison may request four lists per planned range of hashes, plus this number. Ranges with
/// many tombstones need extra lists, because they are split.
pub const VERIFY_LISTS_SPARE: u32 = 4096;
/// Reads of a key before it is reported as changing.
pub const VERIFY_READS_MAX: usize = 8;
/// Reads in which a key of a moving slot must differ. With fewer, a key whose clients alternate
/// between two states could appear to differ by chance.
pub const VERIFY_MOVE_READS: usize = 32;
/// Times to live above this count as equal in a move. Between nodes whose clocks differ, those of
/// decades are shortened.
pub const VERIFY_MOVE_TTL_SECONDS_MAX: u32 = 365 * 86_400;
/// Pause between the first two reads; it doubles each time.
pub const VERIFY_PAUSE_MIN: Duration = Duration::from_millis(2);
/// Longest pause between two reads of a key.
pub const VERIFY_PAUSE_MAX: Duration = Duration::from_millis(200);
/// Maximum number of differences that a report lists individually.
pub const VERIFY_SHOWN_MAX: usize = 32;
/// Tolerance for expiry, in seconds: a record that expires within this time may already be missing
/// on the other node.
pub const VERIFY_CLOCK_SECONDS: u32 = 2;
/// Tolerance for the remaining time to live, in seconds, if the clocks of two nodes differ by more
/// than `VERIFY_CLOCK_SECONDS`. Each link measures the clock difference separately, in whole
/// seconds.
pub const VERIFY_TTL_SECONDS: u32 = 5;
/// Keys in one request and records in one reply, limited by the size of a frame.
pub const VERIFY_KEYS_PER_FRAME: usize = 16 * 1024;
/// Maximum number of keys in one request to resend records. The other node must find all of them
/// before the timeout.
pub const VERIFY_TRACES_PER_FRAME: usize = 1024;
/// Records whose index buckets are prefetched ahead of their installation.
pub const INSTALL_PREFETCH_RECORDS: usize = 8;

const _: () = assert!(VERIFY_KEYS_PER_FRAME * 32 < LINK_PAYLOAD_BYTES_MAX as usize);
/// How long a replica's report counts that its compression is behind. One that hangs slows no
/// writer for longer.
pub const LINK_BEHIND_TIME: Duration = Duration::from_millis(400);
/// Bytes of changes that a rewind reads in one turn.
pub const REWIND_STEP_BYTES: usize = 128 * 1024;
/// Writes without a confirmation that a shard remembers. A rewind evicts the keys of further ones.
pub const UNCONFIRMED_WRITES_MAX: usize = 1 << 16;
