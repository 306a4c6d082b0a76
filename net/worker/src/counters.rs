//! The counters of the workers, and their sums.
//!
//! Each worker writes only its own counters, so an increment costs a load and a store. A `stats`
//! command sums them. `stats reset` cannot clear counters of other workers, so it stores the sums
//! as a baseline that later reports subtract.

use crossbeam_utils::CachePadded;
use ringcache_engine::{Counter, Engine, ShardStats};
use ringcache_monitor::latency::LatencyHistogram;
use ringcache_monitor::statistic::{StatScope, StatUnit, Statistic};
use ringcache_protocol::counters::{CommandCounters, CommandSums};
use ringcache_protocol::wire::peek::CommandKind;

/// Defines the counters of a worker and their sums from one list of `field: unit`.
///
/// An entry of `statistics` continues with `, scope as "name" => "metric"`, and its comment is its
/// description. The name is that of the field by default, and the metric is optional.
macro_rules! counters {
    (
        others { $($(#[$attribute:meta])* $other:ident: $other_unit:ident,)* }
        statistics { $(
            $(#[doc = $doc:literal])+
            $field:ident: $unit:ident, $scope:ident $(as $name:literal)? $(=> $metric:literal)?;
        )* }
    ) => {
        counters!($($(#[$attribute])* $other: $other_unit,)* $($(#[doc = $doc])+ $field: $unit,)*);

        impl CounterSums {
            /// The counters that are statistics of Ringcache's own, each with its reader.
            pub const STATISTICS: &[(Statistic, CounterReader)] = &[$((
                Statistic {
                    name: [$($name,)? stringify!($field)][0],
                    unit: StatUnit::$unit,
                    scope: StatScope::$scope,
                    metric: [$(Some($metric),)? None][0],
                    description: concat!($($doc),+).trim_ascii(),
                },
                |sums| sums.$field,
            )),*];
        }
    };
    ($($(#[$attribute:meta])* $name:ident: $unit:ident,)*) => {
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

            /// The totals since `earlier`, and the current values of the others.
            fn since(&self, earlier: &CounterSums) -> CounterSums {
                let base = |unit: StatUnit, value| if unit.is_total() { value } else { 0 };
                CounterSums {
                    commands: self.commands.since(&earlier.commands),
                    $($name: self.$name.wrapping_sub(base(StatUnit::$unit, earlier.$name)),)*
                }
            }
        }
    };
}

/// Reads one of the sums.
pub type CounterReader = fn(&CounterSums) -> u64;

counters! {
    others {
        curr_connections: Number,
        total_connections: Total,
        rejected_connections: Total,
        bytes_read: TotalBytes,
        bytes_written: TotalBytes,
        idle_kicks: Total,
        /// TLS connections that failed after their handshake.
        ssl_proto_errors: Total,
        listen_disabled: Total,
        listen_disabled_micros: Total,
        /// 1 while no connections are accepted because of the limit.
        not_accepting: Number,
        /// Writes whose result is unknown, because replicas did not confirm them in time.
        writes_in_doubt: Total,
        /// Replication bytes that the kernel has sent without copying them.
        zero_copy_bytes: TotalBytes,
        /// The CPU time of packing.
        packing_micros: Total,
        /// Times that a client has waited for it.
        packing_waits: Total,
        /// Stores that have replaced a live value. Only a cluster counts them.
        overwrites: Total,
        /// Commands that wait for another node.
        forwards_waiting: Number,
    }
    statistics {
        /// Turns of the workers' event loops.
        turns: Total, Node => "ringcache_turns_total";
        /// Turns after which a worker had nothing to do. Few of them mean saturation.
        sleeps: Total, Node => "ringcache_sleeps_total";
        /// Polls before sleep (--spin-us).
        spins: Total, Node;
        /// Polls that found a request.
        spins_paid: Total, Node;
        /// Writes that one worker sent to another.
        mesh_writes: Total, Node;
        /// The batches of these writes.
        mesh_batches: Total, Node;
        /// Writes executed on the shard of a sleeping worker, instead of waking it.
        borrowed_writes: Total, Node;
        /// Silent clients that were closed because others needed their memory.
        silent_kicks: Total, Node => "ringcache_silent_kicks_total";
        /// Buffers that connections hold.
        held_buffers: Bytes, Node as "held_buffer_bytes";
        /// Large values that are being sent.
        held_pins: Bytes, Node as "held_value_bytes";
        /// Long requests and copies of large values that have been admitted to these buffers.
        admitted_values: Bytes, Node as "admitted_value_bytes";
        /// Buffers of values that pass the queue of slow transfers.
        express_values: Bytes, Node as "express_value_bytes";
        /// Large values that slow clients are reading.
        slow_values: Bytes, Node as "slow_value_bytes";
        /// Large values that slow clients are sending.
        slow_uploads: Bytes, Node as "slow_upload_bytes";
        /// Buffers of clients that make no progress.
        stalled_buffers: Bytes, Node as "stalled_buffer_bytes";
        /// Large values that stalled clients are sending or receiving.
        stalled_values: Bytes, Node as "stalled_value_bytes";
        /// Clients that wait for memory.
        starving: Number, Node as "starving_connections" => "ringcache_starving_connections";
        /// Datagrams with requests (-U).
        udp_requests: Total, Node;
        /// Datagrams that are too short, or cut off within a command.
        udp_malformed: Total, Node;
        /// Datagrams of a request of several datagrams, which is not answered.
        udp_fragmented: Total, Node as "udp_parted";
        /// Datagrams dropped because too many were waiting, or because they came from a port below
        /// 1024 or that of -U, where another service could take the reply for a request.
        udp_dropped: Total, Node;
        /// Replies above the limit of their source, or above 2 MiB.
        udp_limited: Total, Node;

        /// Commands sent to other nodes.
        forwarded: Total, Cluster => "ringcache_forwarded_total";
        /// Commands that had to be sent again, because a slot had moved.
        forward_retries: Total, Cluster => "ringcache_forward_retries_total";
        /// Commands that no node executed in time.
        forward_errors: Total, Cluster => "ringcache_forward_errors_total";
        /// Writes that their primary may have missed, so that this node evicts their keys.
        missed_writes: Total, Cluster => "ringcache_missed_writes_total";
        /// Such keys that are not evicted yet. They may be stale if this process ends.
        missed_keys: Number, Cluster => "ringcache_missed_keys";
        /// Commands executed for other nodes.
        relayed: Total, Cluster => "ringcache_relayed_total";
        /// Validations of other nodes' hot-key caches that this node has answered as a primary.
        copy_checks: Total, Cluster => "ringcache_copy_checks_total";
        /// Memory of the hot-key cache, which is limited by --copy-memory.
        copy_bytes: Bytes, Cluster => "ringcache_copy_bytes";
        /// Replies of other nodes that left out their value, because this node had the same bytes.
        reused_values: Total, Cluster => "ringcache_reused_values_total";
        /// Reads and checks that a node of another zone has answered.
        other_zone_reads: Total, Cluster => "ringcache_other_zone_reads_total";
        /// The length of these answers.
        other_zone_bytes: TotalBytes, Cluster => "ringcache_other_zone_bytes_total";
        /// Reads from hot-key caches that proxies have reported to this node.
        proxy_copy_reads: Total, Cluster;
        /// Reads from other zones that proxies have reported to this node.
        proxy_other_zone_reads: Total, Cluster;
        /// Locks that this node has granted.
        lock_grants: Total, Cluster;
        /// Locks that it has renewed.
        lock_renewals: Total, Cluster;
        /// Locks that it has released.
        lock_releases: Total, Cluster;
        /// Lock commands that found another owner, or none.
        lock_conflicts: Total, Cluster;
        /// Lock commands that a quiet slot refused.
        lock_quiet_refusals: Total, Cluster;
        /// Lock commands that failed for lack of a majority, or because of too many locks.
        lock_errors: Total, Cluster;
        /// Writes to locks that were refused as invalid, most often for their TTL.
        lock_invalid: Total, Cluster;
        /// Reads that wait for a lock to become free.
        lock_waiters: Number, Cluster => "ringcache_lock_waiters";

        /// Keys that were requested from the upstream.
        warm_asked: Total, Warming;
        /// Requested keys that it had.
        warm_hits: Total, Warming;
        /// Requested keys that it lacked.
        warm_misses: Total, Warming;
        /// Gets that waited for a request in flight for the same key.
        warm_coalesced: Total, Warming;
        /// Late replies. Their values are kept for the next get.
        warm_timeouts: Total, Warming;
        /// Failed connections to the upstream.
        warm_errors: Total, Warming;
        /// The fetched values.
        warm_bytes: TotalBytes, Warming;
        /// Fetched values above -I.
        warm_too_large: Total, Warming;
        /// Keys on which the servers disagree.
        warm_conflicts: Total, Warming;
    }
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
        let mut now = Self { records: engine.node_stats(), ..Self::default() };
        workers.iter().for_each(|worker| now.counters.add(worker));
        now
    }

    /// The counts since `earlier`. Gauges keep their current values.
    pub fn since(&self, earlier: &Baseline) -> Baseline {
        let counters = self.counters.since(&earlier.counters);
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
