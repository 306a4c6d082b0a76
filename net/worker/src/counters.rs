//! The counters of the workers, and their sums.
//!
//! Each worker writes only its own counters, so an increment costs a load and a store. A `stats`
//! command sums them. `stats reset` cannot clear counters of other workers, so it stores the sums
//! as a baseline that later reports subtract.

use crossbeam_utils::CachePadded;
use ringcache_engine::{Counter, Engine, ShardId, ShardStats};
use ringcache_monitor::latency::LatencyHistogram;
use ringcache_protocol::counters::{CommandCounters, CommandSums};
use ringcache_protocol::wire::peek::CommandKind;

/// Defines the counters of a worker and their sums from one list of names.
macro_rules! counters {
    ($($(#[$attribute:meta])* $name:ident,)*) => {
        /// Counters of one worker, named as memcached names them.
        #[derive(Debug, Default)]
        #[expect(missing_docs, reason = "docs/reference/stats.md explains these `stats` names")]
        pub struct Counters {
            /// Counters of the worker's sessions.
            pub commands: CommandCounters,
            /// Latencies by [`CommandKind`].
            pub latency: [LatencyHistogram; CommandKind::ALL.len()],
            $($(#[$attribute])* pub $name: Counter,)*
        }

        /// The counters of all workers, summed.
        #[derive(Clone, Debug, Default)]
        #[expect(missing_docs, reason = "as for `Counters`")]
        pub struct CounterSums {
            /// Counters of all sessions.
            pub commands: CommandSums,
            $(pub $name: u64,)*
        }

        impl CounterSums {
            fn add(&mut self, worker: &Counters) {
                self.commands.add(&worker.commands);
                $(self.$name = self.$name.wrapping_add(worker.$name.value());)*
            }

            /// The difference from `earlier`.
            fn since(&self, earlier: &CounterSums) -> CounterSums {
                CounterSums {
                    commands: self.commands.since(&earlier.commands),
                    $($name: self.$name.wrapping_sub(earlier.$name),)*
                }
            }
        }
    };
}

counters! {
    curr_connections,
    total_connections,
    rejected_connections,
    bytes_read,
    bytes_written,
    idle_kicks,
    /// TLS connections that failed after their handshake.
    ssl_proto_errors,
    /// Connections closed because they held memory that others needed.
    silent_kicks,
    /// Memory that connections use now: buffers, and values that are being sent; and the number of
    /// sessions that wait for memory.
    held_buffers,
    held_pins,
    starving,
    listen_disabled,
    listen_disabled_micros,
    /// 1 while no connections are accepted because of the limit.
    not_accepting,
    /// Datagrams: requests, and those that are malformed, fragmented, dropped for lack of space or
    /// over the allowance of their source.
    udp_requests,
    udp_malformed,
    udp_fragmented,
    udp_dropped,
    udp_limited,
    /// Turns of the event loop, and those that slept.
    turns,
    sleeps,
    /// Busy polls before sleep, and those that found work.
    spins,
    spins_paid,
    /// Writes whose result is unknown, because replicas did not confirm them in time.
    writes_in_doubt,
    /// Replication bytes that the kernel has sent without copying them.
    zero_copy_bytes,
    /// Writes sent to other workers, and their batches.
    mesh_writes,
    /// Writes to the shard of a sleeping worker.
    borrowed_writes,
    mesh_batches,
    /// Commands sent to other nodes of the cluster, those that were sent again, and those that
    /// failed; and commands executed for other nodes.
    forwarded,
    forward_retries,
    forward_errors,
    relayed,
    /// Reads from the upstream: requested keys, hits, misses, sessions that joined another one's
    /// request, timeouts, failed connections, bytes of values, values that are too large to
    /// store, and keys for which the servers have different values.
    warm_asked,
    warm_hits,
    warm_misses,
    warm_coalesced,
    warm_timeouts,
    warm_errors,
    warm_bytes,
    warm_too_large,
    warm_conflicts,
    /// Lock commands that this worker has executed: those that succeeded; those that found another
    /// owner or none; those that a quiet slot refused; and those that failed with an error.
    lock_grants,
    lock_renewals,
    lock_releases,
    lock_conflicts,
    lock_quiet_refusals,
    lock_errors,
    /// Sessions of this worker that wait for a lock now.
    lock_waiters,
}

/// A worker's counters on their own cache lines.
pub type WorkerStats = CachePadded<Counters>;

/// All counters of a node at one moment. `stats reset` stores them.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    /// Counters of all workers.
    pub counters: CounterSums,
    /// Statistics of all shards.
    pub records: ShardStats,
}

impl Baseline {
    /// Sums the counters of all workers and of their shards.
    pub fn take(workers: &[WorkerStats], engine: &Engine) -> Self {
        let mut now = Self::default();
        for (shard, worker) in (0..).zip(workers) {
            now.counters.add(worker);
            now.records = now.records.merge(&engine.stats(ShardId(shard)));
        }
        now
    }

    /// The counts since `earlier`. Gauges keep their current values.
    pub fn since(&self, earlier: &Baseline) -> Baseline {
        let mut counters = self.counters.since(&earlier.counters);
        counters.curr_connections = self.counters.curr_connections;
        counters.not_accepting = self.counters.not_accepting;
        counters.held_buffers = self.counters.held_buffers;
        counters.held_pins = self.counters.held_pins;
        counters.lock_waiters = self.counters.lock_waiters;
        counters.starving = self.counters.starving;
        Baseline { counters, records: self.records.since(&earlier.records) }
    }
}

#[cfg(test)]
mod tests {
    use ringcache_engine::ShardStats;

    use super::{Baseline, CounterSums, Counters};

    #[test]
    fn sums_include_every_worker() {
        let workers = [Counters::default(), Counters::default()];
        workers[0].commands.cmd_get.add(1);
        workers[1].commands.cmd_get.add(2);
        workers[1].curr_connections.add(5);
        workers[1].curr_connections.sub(1);
        let mut sums = CounterSums::default();
        workers.iter().for_each(|worker| sums.add(worker));
        assert_eq!((sums.commands.cmd_get, sums.curr_connections), (3, 4));
    }

    #[test]
    fn a_reset_clears_counts_but_not_states() {
        let mut before = Baseline::default();
        before.counters.commands.cmd_set = 10;
        before.counters.curr_connections = 3;
        before.records = ShardStats {
            items: 4,
            bytes: 400,
            total_items: 10,
            evictions: 6,
            ..ShardStats::default()
        };
        let mut latest = before.clone();
        latest.counters.commands.cmd_set = 12;
        latest.counters.curr_connections = 2;
        latest.records.items = 5;
        latest.records.total_items = 12;
        let since = latest.since(&before);
        assert_eq!((since.counters.commands.cmd_set, since.counters.curr_connections), (2, 2));
        let records = since.records;
        assert_eq!(
            (records.items, records.bytes, records.total_items, records.evictions),
            (5, 400, 2, 0)
        );
    }

    /// Goal: the totals include every field of the engine's statistics. Method: every field has a
    /// nonzero value.
    #[test]
    fn two_shards_add_up_in_every_field() {
        let one = ShardStats {
            items: 1,
            bytes: 2,
            total_items: 3,
            evictions: 4,
            evicted_unfetched: 5,
            reclaimed: 6,
            expired_unfetched: 7,
            too_large: 8,
            no_memory: 9,
            slabs_used: 10,
            committed_bytes: 11,
            index_bytes: 12,
            index_buckets: 13,
            index_growing: 14,
            slabs_cleaned: 15,
            records_moved: 16,
            evicted_idle_seconds: 17,
            tombstones: 18,
            damaged: 19,
            damaged_slabs: 20,
            scrubbed_bytes: 21,
            scrub_passes: 22,
            evicted_by_peers: 24,
            lost_before_start: 25,
            crowded: 23,
        };
        assert_eq!(one.merge(&ShardStats::default()), one);
        assert_eq!(ShardStats::default().merge(&one), one);
        assert_eq!(one.merge(&one).records_moved, 32);
        assert_eq!(one.merge(&one).evicted_idle_seconds, 17);
    }
}
