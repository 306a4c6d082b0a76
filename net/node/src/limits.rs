//! The limits of the command line, and of the threads that are not workers.

use std::time::Duration;

use ringcache_engine::limits::ITEM_BYTES_MAX;

// The process.

/// Threads of a node in addition to two per worker: signals, a handshake, replication, operators.
pub const OTHER_THREADS_MAX: usize = 8;
/// Default of `-t`, unless this process may use fewer cores.
pub const WORKERS_DEFAULT: u16 = 4;
/// Longest `--spin-us`. With a longer one a worker would hardly ever sleep.
pub const SPIN_US_MAX: u32 = 10_000;
/// Memory that glommio's executor registers for its own file operations: the minimum.
pub const EXECUTOR_BYTES: usize = 64 * 1024;
/// glommio 0.9 sleeps without running a task if this time passes just before it picks one. Its
/// default of 100 ms can pass on a busy machine.
pub const EXECUTOR_PREEMPT_TIME: Duration = Duration::from_secs(24 * 3600);
/// Depth of glommio's own rings, which only its timers and files use.
pub const EXECUTOR_RING_DEPTH: usize = 32;
/// File descriptors of the process in addition to connections and workers: listeners, standard
/// streams and others.
pub const DESCRIPTORS_RESERVED: u64 = 24;
/// The part of [`DESCRIPTORS_RESERVED`] without which a node cannot start.
pub const DESCRIPTORS_AT_START: u64 = 12;
/// Most entries that are preallocated in the kernel's table of open files; they take 512 KiB.
pub const RESERVED_FILES_MAX: u64 = 64 * 1024;
/// File descriptors of one worker: its own ring, its eventfd, and glommio's rings and eventfds.
pub const DESCRIPTORS_PER_WORKER: u64 = 8;
/// Smallest `-I`, as in memcached.
pub const ITEM_BYTES_MIN: u32 = 1024;
/// Size of a memory file's metadata that is always accepted. Large files may have up to 1/64 of
/// their size.
pub const METADATA_BYTES_MIN: u64 = 16 << 20;
/// Largest `-m`: less than a process can map on any 64-bit Linux.
pub const MEMORY_BYTES_MAX: u64 = 64 << 40;
/// Smallest part of `-m` per worker: a few slabs and a small index.
pub const WORKER_MEMORY_BYTES_MIN: u64 = 256 * 1024;
/// More workers than this cause a warning, as in memcached.
pub const WORKERS_ADVISED_MAX: u16 = 64;

// UDP.

/// Default of `--udp-limit`, in bytes per second.
pub const UDP_BYTES_PER_SECOND_DEFAULT: u64 = 1 << 20;
/// Largest `--udp-limit`, in KiB.
pub const UDP_LIMIT_KIB_MAX: u64 = 1 << 30;

// Users.

/// Longest line of a user file, without its newline.
pub const USER_LINE_BYTES_MAX: usize = 255;
/// Most users in a user file.
pub const USERS_MAX: usize = 1024;
/// Doubtful lines of a user file that are logged.
pub const USER_DOUBTS_SHOWN_MAX: usize = 16;
/// Largest user file.
pub const USER_FILE_BYTES_MAX: u64 = 1 << 20;

// TLS.

/// Largest effective `-o ssl_wbuf_size`, in KiB: every busy connection may need as much.
pub const TLS_SEND_KIBIBYTES_MAX: usize = 16 * 1024;
/// Largest file of certificates or a key.
pub const TLS_FILE_BYTES_MAX: u64 = 8 << 20;
/// Timeout of a handshake, in seconds.
pub const HANDSHAKE_SECONDS_MAX: u64 = 10;
/// Concurrent handshakes; above this the oldest is closed.
pub const HANDSHAKES_MAX: usize = 4096;
/// Threads for handshakes. Below this number, there is one for every two workers.
pub const HANDSHAKE_THREADS_MAX: usize = 32;

// Backups.

/// Bytes of records that a worker returns for a backup in one step.
pub const BACKUP_STEP_BYTES: usize = 64 * 1024;
/// Bytes of a backup that are written at once.
pub const BACKUP_EXTENT_BYTES: usize = 1 << 20;
/// Bytes of a backup that may be in the page cache before they are synced.
pub const BACKUP_UNSYNCED_BYTES_MAX: u64 = 64 << 20;
/// Parts of backups that a node sends at a time. Other commands get the remaining connections.
pub const BACKUP_PARTS_MAX: usize = ADMIN_CLIENTS_MAX / 2;
/// Pieces into which a backup may divide the keys.
pub const BACKUP_PIECES_MAX: u32 = 1 << 20;
/// Threads that check a backup.
pub const BACKUP_CHECK_THREADS_MAX: usize = 4;
/// Files of one restore: a full backup and its incremental ones.
pub const RESTORE_FILES_MAX: usize = 1024;
/// Bytes of records that a serving worker installs in one step.
pub const RESTORE_STEP_BYTES: usize = 64 * 1024;
/// How often a worker without a batch checks during a restore at the start whether others need its
/// memory, and how often a restore into a running node checks whether replicas have caught up.
pub const RESTORE_PAUSE: Duration = Duration::from_millis(1);
/// Batches that may be queued for a worker during a restore at the start.
pub const RESTORE_BATCHES_AHEAD: usize = 8;

// Commands of operators.

/// Longest request on the admin socket, without its newline.
pub const ADMIN_LINE_BYTES_MAX: usize = 64 * 1024;
/// Concurrent connections to the admin socket.
pub const ADMIN_CLIENTS_MAX: usize = 16;
/// Idle timeout of a connection to the admin socket, in seconds.
pub const ADMIN_IDLE_SECONDS: u64 = 60;
/// Shortest time between two progress lines of a command, in milliseconds.
pub const ADMIN_PROGRESS_MILLIS: u64 = 100;
/// Records that a worker checks in one step of `ringctl keys`.
pub const KEYS_STEP_RECORDS: usize = 256;
/// How long another node may be silent during `ringctl keys` or `ringctl explain-miss`.
pub const MEMBER_SILENCE_MAX: Duration = Duration::from_secs(30);

// The search for corrupted records.

/// Bytes that a worker checks in one step of the search for corrupted records: about 10
/// microseconds.
pub const SCRUB_STEP_BYTES: u64 = 64 * 1024;
/// Shortest pause between two such steps.
pub const SCRUB_PAUSE_MIN: Duration = Duration::from_micros(200);
/// Longest pause between two such steps.
pub const SCRUB_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How often the node checks whether corrupted records were found.
pub const SCRUB_COLLECT_INTERVAL: Duration = Duration::from_secs(1);
/// Default of `--scrub-seconds`, the maximum duration of one search through all memory.
pub const SCRUB_SECONDS_DEFAULT: u32 = 24 * 3600;
/// Longest `--scrub-seconds`: a year.
pub const SCRUB_SECONDS_MAX: u32 = 366 * 24 * 3600;
/// Corrupted records that may wait to be fetched again from the primary.
pub const SCRUB_LOST_MAX: usize = 64 * 1024;
/// Corrupted records that are logged individually.
pub const SCRUB_LINES_MAX: usize = 16;

// Replication.

/// Largest `--replication-window`, in MiB.
pub const LINK_WINDOW_MIB_MAX: usize = 1024;
/// Timeout for connecting to another node.
pub const LINK_DIAL_TIME: Duration = Duration::from_secs(3);
/// Timeout of the greeting between nodes.
pub const LINK_GREETING_TIME: Duration = Duration::from_secs(5);
/// Concurrent handshakes with other nodes; above this the oldest is closed.
pub const LINK_GREETINGS_MAX: usize = 64;
/// Minimum number of file descriptors for the replication port, in addition to those of clients.
pub const LINK_DESCRIPTORS_MIN: u64 = 32;
/// Concurrent comparisons that other nodes may run with this node.
pub const VERIFY_PEERS_MAX: usize = 4;
/// Timeout for a silent node during a comparison.
pub const VERIFY_SILENCE: Duration = Duration::from_secs(20);

// Clusters.

/// Timeout for connecting to another node of a cluster. After a broken network has recovered, the
/// kernel would otherwise wait for up to 2 seconds before it tries again.
pub const CLUSTER_DIAL_TIME: Duration = Duration::from_secs(1);
/// How long another node of a cluster may leave data unacknowledged before the connection ends.
pub const CLUSTER_ACKNOWLEDGE_TIME: Duration = Duration::from_millis(1500);
/// How long a primary that receives slots waits for a reply of the one that has them.
pub const MOVE_REPLY_TIME_MAX: Duration = Duration::from_secs(2);
/// How long the primary that has the slots waits for the next request.
pub const MOVE_SILENCE_MAX: Duration = Duration::from_secs(10);

// The upstream of `--warm-from`.

/// Longest `--warm-timeout-ms`.
pub const WARM_TIMEOUT_MILLIS_MAX: u64 = 60_000;
/// The limit in a cluster, where a forwarded get must be answered before its proxy times out.
pub const WARM_CLUSTER_TIMEOUT_MILLIS_MAX: u64 = 1_000;
/// Timeout for connecting to the upstream, and for its reply to the first request.
pub const WARM_DIAL_TIME: Duration = Duration::from_secs(1);

const _: () = assert!(
    ITEM_BYTES_MAX as u64 <= MEMORY_BYTES_MAX / 2,
    "the largest item fits half of the memory"
);
