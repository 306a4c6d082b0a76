//! The replies of the `stats` commands.
//!
//! Names and order are memcached's; `docs/reference/stats.md` says which of them have another
//! meaning here.

mod classes;
mod conns;
mod continuity;
pub mod declared;
mod flash;
mod general;
mod replication;
mod settings;

use std::fmt::Display;
use std::io::Write;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringcache_engine::{CompressionStats, FlashStats, LockUsage, Now, ShardStats};
use ringcache_protocol::fetch::FetchableShards;
use ringcache_protocol::observe::WatchCounts;
use ringcache_protocol::tuning::Tuning;
use ringcache_uring::sys;
use ringcache_worker::counters::{Baseline, CounterSums};
use ringcache_worker::routes::Routes;
use ringcache_worker::shared::WorkerShared;

use crate::certificates::validity::{self, Validity};
use crate::certificates::{Tls, TlsCounts};
use crate::config::Config;
use crate::decisions::StartDecisions;
use flash::FlashSnapshot;
pub use replication::lag_millis;

/// The source of the replies to `stats`. It only reads the node's counters.
pub struct NodeStats {
    /// `stats settings` reports all of it.
    config: Config,
    decisions: StartDecisions,
    shared: Arc<WorkerShared>,
    tls: Arc<Tls>,
    verbosity: AtomicU8,
    started_unix_millis: u64,
    /// Counter values at the last `stats reset`.
    baseline: Mutex<(Baseline, FlashStats)>,
}

impl NodeStats {
    /// Creates the statistics of a node that has just started.
    pub fn new(
        config: Config,
        decisions: StartDecisions,
        shared: Arc<WorkerShared>,
        tls: Arc<Tls>,
    ) -> Self {
        let verbosity = AtomicU8::new(config.process.verbosity);
        let started_unix_millis = sys::unix_millis();
        Self {
            config,
            decisions,
            shared,
            tls,
            verbosity,
            started_unix_millis,
            baseline: Mutex::default(),
        }
    }

    /// Appends the complete reply of `stats <what>` to `out`. `what` is the rest of the command
    /// line; unknown words after the first are ignored. Returns false, and leaves `out` unchanged,
    /// if there are no such statistics.
    ///
    /// Costs one pass over the counters of every worker and shard, and one system call.
    pub fn report(&self, now: Now, what: &[u8], out: &mut Vec<u8>) -> bool {
        let mut words = what.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
        let write: fn(&Snapshot, &mut Lines) = match words.next().unwrap_or_default() {
            b"" => general::write,
            b"settings" => settings::write,
            b"items" => classes::write_items,
            b"slabs" => classes::write_slabs,
            b"conns" => {
                conns::write(&self.shared.clients.lines(now.seconds.0), &mut Lines { out });
                out.extend_from_slice(b"END\r\n");
                return true;
            }
            b"replication" => {
                replication::write(&self.shared, &mut Lines { out });
                out.extend_from_slice(b"END\r\n");
                return true;
            }
            b"extstore" => {
                flash::write_segments(&self.shared.engine, &mut Lines { out });
                out.extend_from_slice(b"END\r\n");
                return true;
            }
            _ => return false,
        };
        write(&Snapshot::take(self, now), &mut Lines { out });
        out.extend_from_slice(b"END\r\n");
        true
    }

    /// Sets the counters to zero: stores their sums as the baseline of later reports.
    pub fn reset(&self) {
        let latest = Baseline::take(&self.shared.workers, &self.shared.engine);
        let flash = self.shared.engine.flash_stats().unwrap_or_default();
        *self.baseline.lock().expect("no thread panics while it holds the lock") = (latest, flash);
        self.tls.reset();
    }

    /// Sets the log verbosity that `stats settings` reports.
    pub fn set_verbosity(&self, level: u8) {
        self.verbosity.store(level, Ordering::Relaxed);
    }
}

/// All values that a report prints, independent of the node, so that reports can be tested without
/// one.
struct Snapshot<'n> {
    config: &'n Config,
    decisions: &'n StartDecisions,
    counters: CounterSums,
    records: ShardStats,
    locks: LockUsage,
    flash: Option<FlashSnapshot>,
    compression: CompressionStats,
    memory_limit: u64,
    /// Set while the file system of `-e` or the address space holds less than that.
    restricted_limit: Option<u64>,
    verbosity: u8,
    tuning: Tuning,
    crawl_running: bool,
    crawl_starts: u64,
    counts_prefixes: bool,
    watch: WatchCounts,
    tls: TlsCounts,
    certificate: Option<Validity>,
    /// Number of shards that read from the upstream; `None`: there is no upstream.
    warm_open: Option<usize>,
    /// The routes of a node in a cluster.
    routes: Option<Arc<Routes>>,
    losses: continuity::LossMarks,
    unix_seconds: u32,
    uptime_seconds: u32,
    cpu_user: Duration,
    cpu_system: Duration,
}

impl<'n> Snapshot<'n> {
    fn take(stats: &'n NodeStats, now: Now) -> Self {
        let (baseline, flash) =
            stats.baseline.lock().expect("no thread panics while it holds the lock").clone();
        let Baseline { counters, records } =
            Baseline::take(&stats.shared.workers, &stats.shared.engine).since(&baseline);
        let tuning = stats.shared.sessions.tuning().clone();
        let (cpu_user, cpu_system) = sys::cpu_times();
        let routes = stats.shared.routing.as_ref().map(|routing| routing.routes());
        Self {
            config: &stats.config,
            decisions: &stats.decisions,
            counters,
            records,
            locks: stats.shared.engine.lock_usage(),
            compression: stats.shared.engine.compression_stats(),
            flash: stats
                .shared
                .engine
                .flash_stats()
                .map(|latest| FlashSnapshot { latest, baseline: flash }),
            memory_limit: stats.shared.engine.memory_limit(),
            restricted_limit: stats.shared.engine.restricted_limit(),
            verbosity: stats.verbosity.load(Ordering::Relaxed),
            tuning,
            crawl_running: stats.shared.sessions.crawls.is_running(),
            crawl_starts: stats.shared.sessions.crawls.starts(),
            counts_prefixes: stats.shared.sessions.observers.counts_prefixes(),
            watch: stats.shared.sessions.observers.watch_counts(),
            tls: stats.tls.counts(),
            certificate: validity::first_to_expire(),
            warm_open: stats
                .shared
                .sessions
                .fetchable
                .as_ref()
                .map(FetchableShards::count)
                .or(stats.decisions.ignores_upstream.then_some(0)),
            losses: continuity::LossMarks::of(
                &stats.shared,
                routes.as_deref(),
                stats.started_unix_millis,
            ),
            routes,
            unix_seconds: now.wall.0,
            uptime_seconds: now.seconds.0.saturating_sub(stats.shared.started.0),
            cpu_user,
            cpu_system,
        }
    }
}

/// The reply under construction.
struct Lines<'o> {
    out: &'o mut Vec<u8>,
}

impl Lines<'_> {
    /// Appends `STAT <name> <value>`.
    fn line(&mut self, name: &str, value: impl Display) {
        write!(self.out, "STAT {name} {value}\r\n").expect("writing to a Vec cannot fail");
    }

    /// Appends a line with the value 0 for each name: features of memcached that have no equivalent
    /// here.
    fn zeros(&mut self, names: &[&str]) {
        for name in names {
            self.line(name, 0);
        }
    }

    /// Appends `STAT <prefix><name> <value>`.
    fn class_line(&mut self, prefix: &str, name: &str, value: u64) {
        write!(self.out, "STAT {prefix}{name} {value}\r\n").expect("writing to a Vec cannot fail");
    }
}

/// Formats a boolean as memcached does.
fn yes_no(on: bool) -> &'static str {
    if on { "yes" } else { "no" }
}

#[cfg(test)]
mod tests;
