//! The memory budget: the most that a node with given flags can take. `-m auto`, `--memory-needed`,
//! the warning at the start and `ringctl status` use it. The chart has the same sum in
//! `_memory.tpl`, and a test compares the two.

use ringcache_engine::limits::{PACKED_VALUE_BYTES_MAX, overdraft, pinned_copies_max};
use ringcache_worker::limits::{WARM_WRITTEN_SHARE, buffer_bytes_max, queue_bytes_max};

/// The program, and the threads that are not workers.
const PROGRAM_BYTES: u64 = 8 << 20;
/// A worker's stack, rings, samples and writes to other workers.
const WORKER_BYTES: u64 = 1 << 20;
/// A connection without data, in the kernel and in the node.
const CONNECTION_BYTES: u64 = 4 << 10;
/// What the kernel buffers for a client that stalls in the middle of a transfer.
const STALLED_BYTES: u64 = 128 << 10;
/// The keys and the state of an encrypted one.
const TLS_BYTES: u64 = 8 << 10;
/// With compression: a worker's buffers for the longest value, and a training.
const CODEC_BUFFERS: u64 = 3;
const USUAL_ITEM_BYTES: u64 = 1 << 20;
const TRAINING_BYTES: u64 = 4 << 20;
/// Page tables, tables of slabs, and the history of removed and read keys take `-m` divided by
/// this.
const TABLES_SHARE: u64 = 64;

/// The catalog of `-e` takes 1 / 128 of the addresses that were ever used. They can be twice `-m`.
const CATALOG_SHARE: u64 = 60;

/// The flags, other than `-m`, that decide how much memory a node takes.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryBudget {
    /// `-t`.
    pub workers: u16,
    /// `-c`.
    pub connections: u32,
    /// `-I`.
    pub item_bytes: u64,
    /// `-Z`.
    pub has_tls: bool,
    /// Whether it has replication links.
    pub replicates: bool,
    /// Whether it is a member or a proxy of a cluster.
    pub forwards: bool,
    /// `--copy-memory` of a member. A proxy keeps its copies and replies within `-m`.
    pub copy_bytes: Option<u64>,
    /// `-e`.
    pub has_file: bool,
    /// `--compress`.
    pub compresses: bool,
    /// `--warm-from`.
    pub warms: bool,
    /// With flash: each worker's write buffers.
    pub flash_write_bytes: Option<u64>,
    /// With UDP: each worker's unsent replies.
    pub udp_bytes: u64,
}

impl MemoryBudget {
    /// The bytes that a node with this `-m` needs in all, rounded up to megabytes.
    pub fn total(&self, memory_bytes: u64) -> u64 {
        let when = |applies: bool, bytes: u64| if applies { bytes } else { 0 };
        let workers = u64::from(self.workers);
        let queue = queue_bytes_max(memory_bytes, self.workers) as u64;
        // Links buffer a value whole.
        let link = queue.max(self.item_bytes);
        // Gets, writes and copies each have their read buffers.
        let flash_reads = 3 * (memory_bytes / workers / 8).min(16 << 20);
        let of_worker = WORKER_BYTES
            + 2 * queue
            + self.udp_bytes
            + when(self.replicates, 2 * link)
            + when(self.forwards, 3 * link)
            + self.flash_write_bytes.map_or(0, |writes| writes + flash_reads);
        let has_copied_replies =
            self.copy_bytes.is_some() || self.flash_write_bytes.is_some() || self.compresses;
        let bytes = memory_bytes
            + overdraft(memory_bytes)
            + memory_bytes / TABLES_SHARE
            + PROGRAM_BYTES
            + workers * of_worker
            + u64::from(self.connections) * (CONNECTION_BYTES + when(self.has_tls, TLS_BYTES))
            + buffer_bytes_max(memory_bytes) as u64
            + Self::socket_bytes(memory_bytes)
            + self.copy_bytes.unwrap_or(0)
            + when(has_copied_replies, pinned_copies_max(memory_bytes))
            + when(self.compresses, TRAINING_BYTES + workers * CODEC_BUFFERS * USUAL_ITEM_BYTES)
            + self.long_codec_bytes()
            + when(self.has_file, memory_bytes / CATALOG_SHARE)
            + when(self.warms, memory_bytes / WARM_WRITTEN_SHARE);
        bytes.next_multiple_of(1 << 20)
    }

    /// Whether `-m auto` may choose this `-m`. Room for stalled clients may lower it to 80 % of a
    /// large limit, and to half of a small one.
    pub fn fits(&self, memory_bytes: u64, limit: u64) -> bool {
        let least = (limit - (limit / 5).max((limit / 2).min(204 << 20))).next_multiple_of(1 << 20);
        let stalled = if memory_bytes > least { self.stalled_bytes() } else { 0 };
        self.total(memory_bytes) + stalled <= limit
    }

    /// The largest `-m` that [fits](Self::fits), or zero.
    pub fn largest_within(&self, limit: u64) -> u64 {
        let bits = (20..48).rev().map(|bit| 1 << bit);
        bits.fold(0, |bytes, bit| if self.fits(bytes + bit, limit) { bytes + bit } else { bytes })
    }

    /// The most that records and their index can take of `limit` in a node without clients.
    pub fn idle_room(&self, limit: u64) -> u64 {
        let tables = limit / TABLES_SHARE + limit / CATALOG_SHARE;
        limit.saturating_sub(PROGRAM_BYTES + u64::from(self.workers) * WORKER_BYTES + tables)
    }

    /// The part of the total that only the compression of values above 1 MiB takes.
    pub fn long_codec_bytes(&self) -> u64 {
        let longest = self.item_bytes.clamp(USUAL_ITEM_BYTES, PACKED_VALUE_BYTES_MAX as u64);
        let workers = if self.compresses { self.workers.into() } else { 0 };
        workers * CODEC_BUFFERS * (longest - USUAL_ITEM_BYTES).next_multiple_of(1 << 20)
    }

    /// What sockets take in addition to the total if all clients stall at once.
    pub fn stalled_bytes(&self) -> u64 {
        u64::from(self.connections) * STALLED_BYTES
    }

    /// The part of the total for the kernel's socket buffers.
    pub fn socket_bytes(memory_bytes: u64) -> u64 {
        buffer_bytes_max(memory_bytes) as u64
    }
}
