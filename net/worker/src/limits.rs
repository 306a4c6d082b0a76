//! The limits of a worker. Relations between them are checked at compile time.

use std::ops::RangeInclusive;
use std::time::Duration;

use ringcache_protocol::limits::{LINE_BYTES_MAX, UDP_DATAGRAM_BYTES_MAX, UDP_REPLY_BYTES_MAX};
use ringcache_uring::limits::{OUTPUT_BYTES_KEPT, RECEIVE_BUFFER_BYTES};

// Client connections.

/// Longest send that the kernel is expected to accept without waiting.
pub const NONBLOCKING_SEND_BYTES_MAX: usize = 16 * 1024;
/// Minimum remainder of a large value that is received directly into its record. For a smaller one
/// the switch costs more than a copy, which also computes the checksum.
pub const UPLOAD_DIRECT_BYTES_MIN: usize = 128 * 1024;
/// Incomplete requests and unsent replies of all connections may use `-m` divided by this.
pub const BUFFERS_SHARE: usize = 32;
/// Lower bound of that limit, however small `-m` is.
pub const BUFFERS_BYTES_MIN: usize = 4 << 20;

/// Bytes that the buffers of all connections may use in a node with this memory limit.
pub fn buffer_bytes_max(memory_bytes: u64) -> usize {
    BUFFERS_BYTES_MIN.max(memory_bytes as usize / BUFFERS_SHARE)
}

/// The length of each queue of one of the `workers` of such a node: its receive buffers, the long
/// replies of a turn, and the output to another node. Forwarded commands may take twice as much.
pub fn queue_bytes_max(memory_bytes: u64, workers: u16) -> usize {
    (memory_bytes as usize / 128 / usize::from(workers)).clamp(512 << 10, 4 << 20)
}

/// Stalled clients may hold this much beyond that limit, or as much again if that is more, as far
/// as the host has the memory.
pub const STALLED_RESERVE_BYTES: usize = 48 << 20;
/// Replies that are built for a socket that seems full. Their send finds out when it has room.
pub const OUTPUT_BYTES_MIN: usize = 8 * 1024;
/// A request that lacks at most this many bytes never waits for memory.
pub const MISSING_BYTES_SHORT: usize = 16 * 1024;
/// Executing commands costs more than sending their replies: one received byte counts as this many
/// sent ones, unless it belongs to a long value.
pub const RECEIVED_BYTE_WORK: usize = 8;
/// A client whose recent work is below this many sent bytes is light: it never waits for others.
pub const LIGHT_WORK_MAX: usize = 32 * 1024;
/// Minimum work charged for resuming a session, in sent bytes: a short send costs as much.
pub const RESUME_WORK_MIN: usize = 8 * 1024;
/// Work that a worker does in one turn for all heavy clients, in sent bytes: about a millisecond.
pub const TURN_WORK_MAX: usize = 512 * 1024;
/// With more heavy clients waiting, that work shrinks to [`LIGHT_WORK_MAX`].
pub const CROWD_SESSIONS: usize = 64;
/// Connections that a worker accepts in one turn on each listener: about 0.2 ms.
pub const ACCEPTS_PER_TURN: usize = 16;
/// A client makes progress when it has sent this many bytes.
pub const TRANSFERRED_BYTES_MIN: usize = 1024;
/// A transfer is slow if it takes longer than this. An upload may also wait this long for a trial
/// in the express lane.
pub const QUICK_TRANSFER_TIME: Duration = Duration::from_millis(300);
/// An upload gets a trial only when this much of it has arrived. A quick client sends that at once,
/// and it is half of the window that Linux offers to a new connection.
pub const TRIAL_BYTES_MIN: usize = 32 * 1024;
/// A client that makes no progress between two reviews is stalled. They are at least this far
/// apart.
pub const REVIEW_PAUSE: Duration = Duration::from_millis(100);
/// After this time without progress, a client may be closed if others need its memory.
pub const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Connections that are reviewed in one turn.
pub const HOLDERS_PER_TURN: usize = 64;
/// Sessions waiting for memory that are retried in one turn.
pub const STARVING_PER_TURN: usize = 4;
/// With more of them than this, each turn checks the memory of their sockets.
pub const STARVING_MANY: usize = 16;
/// Longest pause before these sessions are retried.
pub const STARVING_PAUSE: Duration = Duration::from_millis(1);
/// Empty output buffers that a worker keeps for its connections.
pub const SPARE_OUTPUTS_MAX: usize = 64;
/// A session that has stopped parsing buffers at most this many more bytes before receiving stops.
pub const HELD_BYTES_MAX: usize = 64 * 1024;
/// The same for a client with a full socket, while memory is plentiful. It may be sending a whole
/// batch before it reads.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// A client that has sent more than this in one turn is a fast sender: its receives are then
/// limited.
pub const FAST_TURN_BYTES: usize = 32 * 1024;
/// Bytes received from a fast sender per turn: about 0.3 ms of small commands.
pub const FAST_RECEIVE_BYTES: u32 = 16 * 1024;
/// The same while it sends long values, which are only copied.
pub const FAST_VALUE_RECEIVE_BYTES: u32 = 64 * 1024;
/// The first receive of a client while memory for buffers is short. It doubles each time that the
/// session has executed all of it.
pub const SCARCE_RECEIVE_BYTES: u32 = 4 * 1024;
/// Connections whose receive requests are shortened in one turn when memory for buffers gets short.
pub const SHORTENED_PER_TURN: usize = 256;
/// After this many short receives in a row, a client no longer counts as a fast sender.
pub const SHORT_RECEIVES_MAX: u8 = 4;
/// Default of `--spin-us`.
pub const SPIN_US_DEFAULT: u32 = 0;
/// Longest sleep of a worker that serves watchers, in milliseconds.
pub const WATCH_PAUSE_MILLIS: u64 = 10;

// The clock.

/// Smallest step of the system's clock that the node follows: expiry has a resolution of one
/// second.
pub const CLOCK_STEP_MILLIS_MIN: u64 = 500;
/// How long the system's clock must stay set forward before absolute expiry times follow it.
pub const CLOCK_TRIAL_MILLIS: u64 = 60_000;

// Queues between threads.

/// Tasks that a worker executes in one turn.
pub const TASKS_PER_TURN: usize = 2;
/// Bytes of keys and values after which a mesh batch is sent before the end of the turn.
pub const MESH_BATCH_BYTES: usize = 64 * 1024;
/// Writes after which a mesh batch is sent before the end of the turn.
pub const MESH_BATCH_WRITES: usize = 256;
/// Messages that a mesh queue holds.
pub const MESH_QUEUE_MESSAGES: usize = 64;
/// A worker that has used more of a core than this in the last second does not lend its shard.
pub const BUSY_PERCENT: u32 = 80;
/// Bytes of empty batches that a worker keeps: what it can receive in one turn.
pub const MESH_SPARE_BYTES_MAX: usize = 1 << 20;

// UDP.

/// A reply that is at most this many times as long as its request is always sent. QUIC has the same
/// limit.
pub const UDP_REPLY_FACTOR: usize = 3;
/// Datagrams with a lower source port come from services, not from clients.
pub const UDP_SOURCE_PORT_MIN: u16 = 1024;
/// Burst allowance of a source, in bytes, for replies above [`UDP_REPLY_FACTOR`].
pub const UDP_BURST_BYTES: u64 = 4 << 20;
/// Number of allowance buckets, which sources share by their hash.
pub const UDP_ALLOWANCES: usize = 4096;
/// Datagrams of one worker whose commands are in flight to other workers.
pub const UDP_REQUESTS_MAX: usize = 64;
/// Unsent bytes of UDP replies of one worker; above this replies are dropped.
pub const UDP_UNSENT_BYTES_MAX: usize = 8 << 20;
/// Datagrams that the kernel is sending for one worker.
pub const UDP_SENDS_MAX: usize = 64;
/// Empty datagram buffers that a worker keeps.
pub const UDP_SPARE_BUFFERS_MAX: usize = 64;

// TLS.

/// Maximum plaintext of one TLS record.
pub const TLS_RECORD_BYTES: usize = 16 * 1024;
/// Maximum unprocessed bytes after the handshake: less than two records of the maximum size.
pub const TLS_INCOMPLETE_BYTES_MAX: usize = 2 * (TLS_RECORD_BYTES + 2048);
/// Records after which a connection of TLS 1.2 is closed: rustls encrypts at most 2^24 with AES-GCM
/// (RFC 8446, section 5.5). TLS 1.3 renews its keys.
pub const TLS_RECORDS_MAX: u64 = (1 << 24) - (1 << 16);
/// Maximum overhead of one TLS record: header, nonce, content type and tag.
pub const TLS_RECORD_FRAME_BYTES: usize = 64;
/// Default of `-o ssl_wbuf_size`: bytes of replies that are encrypted for one send.
pub const TLS_SEND_BYTES: usize = 16 * 1024;
/// Maximum bytes from a client before its handshake is complete.
pub const HANDSHAKE_BYTES_MAX: usize = 256 * 1024;

// Replication.

/// Longest sleep while writers wait for compression.
pub const PACKING_PAUSE: Duration = Duration::from_millis(1);

/// Approximate bytes that a link sends or installs in one turn.
pub const LINK_TURN_BYTES: usize = 256 * 1024;
/// Replaces [`LINK_TURN_BYTES`] while clients are active, because their requests wait for the link.
/// The limit is [`BUSY_LINK_TURN_RECORDS`] records of mean length, clamped to this range.
pub const BUSY_LINK_TURN_BYTES: [usize; 2] = [32 * 1024, 128 * 1024];
/// Records per turn while clients are active. Up to about 1 KB, length adds little to their cost.
pub const BUSY_LINK_TURN_RECORDS: usize = 128;
/// A primary lends no shard with less memory. Borrowed writes leave up to a batch later, and a
/// small shard could evict them before that.
pub const LENT_PRIMARY_BYTES_MIN: u64 = 8 << 20;
/// A worker that yields during a copy expects its core back within this time.
pub const LINK_YIELD_TIME_MAX: Duration = Duration::from_micros(1500);
/// Otherwise it does not yield for this multiple of the time that it has lost.
pub const LINK_YIELD_BACKOFF: u32 = 10;
/// After this time without requests, links may use [`LINK_TURN_BYTES`] again.
pub const LINK_QUIET_TIME: Duration = Duration::from_millis(1);

// Clusters.

/// Forwarded commands that one worker may have in flight. One node gets at most half of them.
pub const FORWARD_REQUESTS_MAX: usize = 16 * 1024;
/// How long a forwarded command waits for a node that is silent or does not serve its slot.
pub const FORWARD_TIME_MAX: Duration = Duration::from_millis(1500);
/// How long it waits in all while a link is full.
pub const FORWARD_SLOW_TIME_MAX: Duration = Duration::from_secs(60);
/// Pause between two checks of such a command.
pub const FORWARD_OVERDUE_PAUSE: Duration = Duration::from_millis(50);
/// An owner that has commands and is silent for this time is probed by the cluster thread.
pub const FORWARD_SUSPECT_TIME: Duration = Duration::from_millis(250);
/// A node that receives a long command tells the sender so this often.
pub const FORWARD_NOTICE_PAUSE: Duration = Duration::from_millis(250);
/// Bytes of large replies that a worker requests from one node at a time.
pub const FORWARD_WINDOW_BYTES: usize = 4 << 20;
/// Replies up to this length are requested regardless of that window.
pub const FORWARD_REPLY_BYTES_SMALL: usize = 4 * 1024;
/// The expected length of the first reply from a slot.
pub const FORWARD_REPLY_BYTES_UNKNOWN: usize = 16 * 1024;
/// Large replies from other nodes that may wait for one client.
pub const FORWARD_CLIENT_BYTES_MAX: usize = 8 << 20;
/// A reply up to this length is never dropped for lack of memory.
pub const REPLY_BYTES_KEPT: usize = 1024;
/// How many of the reads that wait for memory are checked at a time.
pub const FORWARD_STARVED_CHECKS: usize = 1024;
/// Pause before a command is sent again to a node that did not serve its slot.
pub const FORWARD_RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Pause before a worker connects again to a node that it could not reach.
pub const FORWARD_REDIAL_PAUSE: Duration = Duration::from_millis(50);
/// Pause between two connections that a worker opens in advance.
pub const FORWARD_PREPARE_PAUSE: Duration = Duration::from_millis(50);
/// The number of nodes that a worker checks for a missing connection after each pause.
pub const FORWARD_PREPARE_CHECKS: usize = 64;
/// How long commands still wait for a node after one has timed out, so that it can be reconnected.
pub const FORWARD_OUTAGE_GRACE: Duration = Duration::from_millis(250);
/// Outages are forgotten when no command has failed for this time. It exceeds
/// [`FORWARD_TIME_MAX`], so that waiting for one node does not end the outage of another.
pub const FORWARD_OUTAGE_MEMORY: Duration = Duration::from_secs(2);
/// Pause between attempts to probe a node that does not reply.
pub const FORWARD_PROBE_PAUSE: Duration = Duration::from_millis(10);
/// How long a silent connection is kept if its node could execute the commands on it after those
/// on a new connection.
pub const FORWARD_UNORDERED_SILENCE_MAX: Duration = Duration::from_secs(60);
/// How far in the future the version of a flush is, in milliseconds. If the clocks of all nodes
/// differ by less, no node has newer records, and the flush succeeds at once.
pub const FLUSH_AHEAD_MILLIS: u64 = 100;
/// Commands of another node's worker that this worker executes at the same time.
pub const FORWARD_RELAYS_MAX: usize = 4096;
/// Received bytes of another node's commands that wait to be executed, above which this worker
/// receives no more of them.
pub const FORWARD_INPUT_BYTES_MAX: usize = 1 << 20;
/// Buffers for relayed commands that a worker keeps.
pub const FORWARD_SPARE_RELAYS_MAX: usize = 64;

// Writes that a primary may have missed.

/// The keys that a worker holds for them take as much memory as its forwarded commands may, but at
/// least this much. Beyond that, whole groups are evicted.
pub const MISSED_BYTES_MIN: usize = 4 << 20;
/// The memory of such a key in addition to its bytes.
pub const MISSED_ENTRY_BYTES: usize = 128;
/// Evictions of such keys that a worker has in flight.
pub const EVICTIONS_MAX: usize = 256;
/// Pause after one has failed, or while no primary can be reached.
pub const EVICTION_PAUSE: Duration = Duration::from_millis(20);
/// How long a proxy remembers an acknowledged write: longer than it takes to learn of a failover.
pub const RECENT_WRITE_TIME: Duration = Duration::from_secs(3);
/// The memory of a worker for the newest of these writes: about 10,000 of them.
pub const RECENT_WRITE_BYTES_MAX: usize = 1 << 20;
/// The memory of a worker for the writes that newer ones have pushed out of
/// [`RECENT_WRITE_BYTES_MAX`]. Each group has an equal share of it.
pub const DISPLACED_WRITE_BYTES_MAX: usize = 1 << 20;
/// The record of such a write may seem this much older, because another clock has dated it.
pub const RECENT_CLOCK_SLACK: Duration = Duration::from_millis(100);
/// How often a primary must say that the record of such a write seems stale before it is evicted.
/// A delay in transit of more than [`RECENT_CLOCK_SLACK`] makes any record seem so.
pub const STALE_ANSWERS_MIN: u8 = 2;
/// The longest step of the coarse clock that dates records: a tick of a kernel with 100 Hz.
pub const COARSE_CLOCK_TICK: Duration = Duration::from_millis(10);
/// A worker has a turn in every second, so after this time without one it has been paused.
pub const TURN_GAP_MAX: Duration = Duration::from_millis(1500);
/// A connection that is accepted within this time after a pause may be from before it.
pub const BACKLOG_TIME: Duration = Duration::from_secs(1);
/// A proxy that restarts waits for this time for clients that are within a command or a reply. All
/// other clients wait meanwhile.
pub const LEAVING_TIME: Duration = Duration::from_millis(300);
/// A listed node that stops waits for this time for the last commands of its clients.
pub const PARTING_TIME: Duration = Duration::from_secs(1);
/// It does not wait for a client that has been silent for longer than this.
pub const PARTING_IDLE_SECONDS: u32 = 1;

// Reads from copies and replicas.

/// The default of `--copy-memory` is `-m` divided by this.
pub const COPY_SHARE: u64 = 64;
/// Lower bound of that default for each worker: a value of 1 MiB must fit.
pub const COPY_WORKER_BYTES_MIN: u64 = 2 << 20;
/// A key whose value has this length gets a copy at its second read.
pub const COPY_LARGE_BYTES: usize = 1024;
/// Any key gets one at this number of reads within [`COPY_HOT_TIME`]: 100 in a second.
pub const COPY_HOT_READS: u16 = 25;
/// See [`COPY_HOT_READS`].
pub const COPY_HOT_TIME: Duration = Duration::from_millis(250);
/// After this time without a read, a copy lapses if it is small or a near replica has its key.
pub const COPY_IDLE_TIME: Duration = Duration::from_secs(1);
/// Checks of one small copy in flight. Each check of a large one could bring the whole value.
pub const COPY_CHECKS_MAX: usize = 4;
/// A read goes to the primary if its replica is silent for this time, or for `read-wait`.
pub const REPLICA_WAIT_MAX: Duration = Duration::from_millis(100);
/// Keys share this number of times of their last write.
pub const WRITE_TIMES: usize = 1 << 18;

// The upstream of `--warm-from`.

/// Default of `--warm-timeout-ms`.
pub const WARM_TIMEOUT_DEFAULT: Duration = Duration::from_millis(100);
/// Keys that a worker fetches concurrently from its upstream.
pub const WARM_FETCHES_MAX: usize = 1024;
/// Reads of sessions that wait for these keys.
pub const WARM_WAITING_MAX: usize = 1 << 16;
/// Replies that a server may have buffered while a fetch waits for another server.
pub const WARM_AHEAD_BYTES_MAX: usize = 256 * 1024;
/// Longest line from an upstream: a key, and space for flags that were not requested.
pub const WARM_LINE_BYTES_MAX: usize = 2048;
/// Time to live, in seconds, of a value whose upstream does not report one.
pub const WARM_DEFAULT_TTL_SECONDS: u32 = 60;
/// Time without a reply after which the connection to an upstream is closed. It gets no requests
/// meanwhile.
pub const WARM_SILENCE_MAX: Duration = Duration::from_secs(1);
/// First pause before reconnecting to the upstream; it doubles each time.
pub const WARM_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest such pause. A connection that lasted longer than this resets the pause.
pub const WARM_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Bytes of a shard's memory per byte of the Bloom filter of keys that clients have written.
pub const WARM_WRITTEN_SHARE: u64 = 64;
/// Smallest such filter.
pub const WARM_WRITTEN_BYTES_MIN: u64 = 64 * 1024;
/// Largest such filter.
pub const WARM_WRITTEN_BYTES_MAX: u64 = 64 << 20;

// Sampled requests.

/// Requests that a node samples per second, divided among its workers.
pub const NODE_SAMPLES_PER_SECOND: usize = 4096;
/// Bounds of one worker's share of them.
pub const WORKER_SAMPLES_PER_SECOND: RangeInclusive<usize> = 256..=1024;
/// The time that a report of hot keys covers.
pub const HOT_WINDOW_SECONDS: usize = 5;

const _: () = assert!(
    OUTPUT_BYTES_KEPT >= TLS_SEND_BYTES + TLS_RECORD_FRAME_BYTES,
    "an encrypted send fits into a reused buffer"
);
const _: () = assert!(
    UDP_REPLY_BYTES_MAX < UDP_UNSENT_BYTES_MAX && UDP_REPLY_BYTES_MAX < UDP_BURST_BYTES as usize
);
const _: () = assert!(
    UDP_DATAGRAM_BYTES_MAX == ringcache_uring::limits::UDP_DATAGRAM_BYTES_MAX,
    "the ring's buffers have the size of the largest datagram"
);
const _: () = assert!(LINE_BYTES_MAX < RECEIVE_BUFFER_BYTES, "a whole line fits a receive buffer");
const _: () = assert!(MESH_QUEUE_MESSAGES.is_power_of_two(), "queue positions are masked");
/// How long `mg` with `Lwait` waits for a lock at most. It is below [`FORWARD_TIME_MAX`].
pub const LOCK_WAIT_TIME: Duration = Duration::from_secs(1);
/// The next waiter is woken if a lock is still free this long after the previous one was.
pub const LOCK_HEAD_START: Duration = Duration::from_millis(20);
/// Sessions of one worker that wait for locks; further ones are answered at once. It is below
/// [`FORWARD_RELAYS_MAX`], so that they never block the other commands of a node.
pub const LOCK_WAITERS_MAX: u64 = 2048;
