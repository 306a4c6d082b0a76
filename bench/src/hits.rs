//! `ringbench hits`: replays traces as a cache-aside client (get, and set after a miss) at equal
//! `-m`, and compares miss ratios.
//!
//! ```text
//! server        replays a list of requests against ringcached and memcached
//! in_process    replays it against the engine in this process, and against ideal caches
//! sizing        compares the estimates of `ringctl memory` with real runs
//! ideal         simulated LRU and S3-FIFO caches
//! ```

mod ideal;
mod in_process;
pub mod server;
mod sizing;

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};

use crate::error::BenchError;
use crate::process::pin_thread;
use crate::report;
use crate::servers::{ServerKind, ServersArgs};
use crate::trace::patterns::{PATTERNS, Pattern};
use crate::trace::{Replay, TraceAction};
use crate::twitter::TwitterCluster;
use ideal::{Lru, S3Fifo};

/// Options of `ringbench hits`.
#[derive(Args, Debug)]
pub struct HitsArgs {
    /// Trace files: .u32.gz (key numbers) or .u32size.gz (key number, value bytes)
    #[arg(required_unless_present_any = ["clusters", "patterns"])]
    traces: Vec<PathBuf>,
    /// Access patterns that are difficult for eviction; `all` for all of them
    #[arg(long, value_delimiter = ',')]
    patterns: Vec<String>,
    /// Mean length of a pattern's values in bytes
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    value_bytes: u32,
    /// Generated requests of these Twitter clusters
    #[arg(long, value_delimiter = ',')]
    clusters: Vec<u32>,
    /// Number of keys of a generated cluster
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Number of requests to replay
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    requests: u32,
    /// Total size of the values of a trace without sizes, in megabytes
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    footprint: u64,
    /// Memory of the caches in megabytes (-m)
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "64,128",
        value_parser = clap::value_parser!(u64).range(1..=1 << 20)
    )]
    memory: Vec<u64>,
    /// Threads of the servers (-t), or shards inside this process
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// How many times faster than recorded the requests of a cluster or a peak are replayed; times
    /// to live shrink accordingly, but not below three seconds
    #[arg(long, default_value_t = 20.0)]
    speed: f64,
    /// Replay inside this process: against the engine without a server, and against ideal caches
    /// with an overhead of 44 bytes per record
    #[arg(long)]
    inside: bool,
    /// Compare the hit ratios that `ringctl memory` estimates for other sizes with real runs
    #[arg(long, conflicts_with_all = ["inside", "patterns"])]
    sizing: bool,
    #[command(flatten)]
    servers: ServersArgs,
    /// CPU of the client
    #[arg(long, default_value_t = 1)]
    client_cpu: usize,
    /// Report as JSON
    #[arg(long)]
    json: bool,
}

/// The results of a replay, and the state of the cache at its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayResult {
    /// Gets.
    pub gets: u64,
    /// Gets that found no value.
    pub misses: u64,
    /// Reads: gets whose record is not stored again after a miss.
    pub reads: u64,
    /// Reads that found no value.
    pub read_misses: u64,
    /// Writes that the cache refused.
    pub refused: u64,
    /// Keys in the cache.
    pub records: u64,
    /// Resident memory of the server's process; 0 with `--inside`.
    pub resident_bytes: u64,
}

/// One cache's result at one size.
struct CacheResult {
    name: &'static str,
    result: ReplayResult,
}

/// The results of all caches for one replay and one memory size.
struct Row {
    replay: String,
    memory_megabytes: u64,
    caches: Vec<CacheResult>,
}

/// Runs the command.
pub fn run(args: &HitsArgs) -> Result<(), BenchError> {
    if !(args.speed > 0.0 && args.speed <= SPEED_MAX) {
        return Err(BenchError::Usage(format!("--speed must be above 0 and at most {SPEED_MAX}")));
    }
    let mut rows = Vec::new();
    let replays = load_all(args)?;
    if args.sizing {
        return sizing::run(args, &replays);
    }
    let patterns = find_patterns(&args.patterns)?;
    let pattern_rows = measure_patterns(args, &patterns)?;
    for replay in replays {
        if !args.json {
            report::print(&headline(&replay))?;
        }
        for memory in &args.memory {
            let row = measure(args, &replay, *memory)?;
            if !args.json {
                report::print(&row.text())?;
            }
            rows.push(row);
        }
    }
    if args.json {
        let rows: Vec<Value> = pattern_rows.iter().chain(&rows).map(Row::json).collect();
        return report::print(&format!("{:#}", json!({"rows": rows})));
    }
    if rows.is_empty() { Ok(()) } else { report::print(&summary(&rows)) }
}

/// Finds the patterns with these names. Fails if a name is unknown.
fn find_patterns(names: &[String]) -> Result<Vec<Pattern>, BenchError> {
    if names == ["all"] {
        return Ok(PATTERNS.to_vec());
    }
    let find = |name: &String| {
        Pattern::find(name)
            .ok_or_else(|| BenchError::Usage(format!("there is no access pattern {name}")))
    };
    names.iter().map(find).collect()
}

fn measure_patterns(args: &HitsArgs, patterns: &[Pattern]) -> Result<Vec<Row>, BenchError> {
    let mut rows = Vec::new();
    for memory in &args.memory {
        for (at, pattern) in patterns.iter().enumerate() {
            let replay = Replay::from_pattern(*pattern, memory * MEGABYTE, args.value_bytes);
            let row = measure(args, &replay, *memory)?;
            if !args.json && at == 0 {
                report::print(&row.pattern_headline())?;
            }
            if !args.json {
                report::print(&row.pattern_text())?;
            }
            rows.push(row);
        }
    }
    Ok(rows)
}

fn measure(args: &HitsArgs, replay: &Replay, memory: u64) -> Result<Row, BenchError> {
    let caches = if args.inside {
        replay_in_process(args, replay, memory)
    } else {
        replay_on_servers(args, replay, memory)
    }?;
    Ok(Row { replay: replay.name.clone(), memory_megabytes: memory, caches })
}

/// Loads all requests before the first measurement, so that a missing file is an error immediately.
fn load_all(args: &HitsArgs) -> Result<Vec<Replay>, BenchError> {
    let count = args.requests as usize;
    let mut replays = Vec::new();
    for path in &args.traces {
        replays.push(Replay::from_file(path, count, args.footprint * MEGABYTE)?);
    }
    for number in &args.clusters {
        let cluster = TwitterCluster::find(*number).map_err(BenchError::Usage)?;
        replays.push(Replay::from_cluster(cluster, args.keys, count));
    }
    Ok(replays)
}

fn replay_in_process(
    args: &HitsArgs,
    replay: &Replay,
    megabytes: u64,
) -> Result<Vec<CacheResult>, BenchError> {
    let bytes = megabytes * MEGABYTE;
    Ok(vec![
        CacheResult {
            name: "engine",
            result: in_process::replay_engine(replay, bytes, args.threads)?,
        },
        CacheResult {
            name: "ideal LRU",
            result: in_process::replay_ideal(replay, Lru::new(bytes)),
        },
        CacheResult {
            name: "ideal S3-FIFO",
            result: in_process::replay_ideal(replay, S3Fifo::new(bytes)),
        },
    ])
}

fn replay_on_servers(
    args: &HitsArgs,
    replay: &Replay,
    megabytes: u64,
) -> Result<Vec<CacheResult>, BenchError> {
    pin_thread(&[args.client_cpu])?;
    let measure = |kind: ServerKind| {
        let server = args.servers.start(kind, args.threads, megabytes)?;
        Ok(CacheResult { name: kind.name(), result: server::replay(&server, replay, args.speed)? })
    };
    ServerKind::BOTH.into_iter().map(measure).collect()
}

impl ReplayResult {
    /// Counts a get or a read. Returns true if the record must be stored after a miss.
    fn count(&mut self, action: TraceAction, is_found: bool) -> bool {
        let is_read = action == TraceAction::Read;
        let (all, missed) = if is_read {
            (&mut self.reads, &mut self.read_misses)
        } else {
            (&mut self.gets, &mut self.misses)
        };
        *all += 1;
        *missed += u64::from(!is_found);
        !is_found && !is_read
    }

    /// Misses per get.
    pub fn miss_ratio(&self) -> f64 {
        self.misses as f64 / self.gets.max(1) as f64
    }
}

impl Row {
    /// The ratio of the first cache's misses to the second's.
    fn ratio(&self) -> f64 {
        let missed = |cache: &CacheResult| cache.result.misses + cache.result.read_misses;
        missed(&self.caches[0]) as f64 / missed(&self.caches[1]).max(1) as f64
    }

    fn pattern_headline(&self) -> String {
        let names =
            self.caches.iter().map(|cache| format!("{:>15}", cache.name)).collect::<String>();
        format!(
            "-m {:<15}{names}   hits in percent: reads/gets of the hot set",
            self.memory_megabytes
        )
    }

    /// The hit ratios of reads and gets in percent, one column per cache.
    fn pattern_text(&self) -> String {
        let found = |missed: u64, of: u64| match of {
            0 => "-".to_string(),
            _ => format!("{:.1}", 100.0 - 100.0 * missed as f64 / of as f64),
        };
        let column = |CacheResult { result, .. }: &CacheResult| {
            format!(
                "{:>9}/{:<5}",
                found(result.read_misses, result.reads),
                found(result.misses, result.gets)
            )
        };
        format!("{:<18}{}", self.replay, self.caches.iter().map(column).collect::<String>())
    }

    fn bytes_per_record(&self, result: &ReplayResult) -> f64 {
        (self.memory_megabytes * MEGABYTE) as f64 / result.records.max(1) as f64
    }

    fn text(&self) -> String {
        let mut lines = Vec::new();
        for cache in &self.caches {
            let result = &cache.result;
            let mut line = format!(
                "  -m {:<6}{:<15}{:>10.4}{:>12}{:>12.1}",
                self.memory_megabytes,
                cache.name,
                result.miss_ratio(),
                result.records,
                self.bytes_per_record(result)
            );
            if result.resident_bytes > 0 {
                line.push_str(&format!(
                    "{:>10.1} MiB",
                    result.resident_bytes as f64 / MEGABYTE as f64
                ));
            }
            if result.refused > 0 {
                line.push_str(&format!("  {} refused", result.refused));
            }
            lines.push(line);
        }
        lines.push(format!("            ratio          {:>10.3}", self.ratio()));
        lines.join("\n")
    }

    fn json(&self) -> Value {
        let mut report = json!({
            "replay": self.replay, "memory_megabytes": self.memory_megabytes, "ratio": self.ratio(),
        });
        for cache in &self.caches {
            let result = &cache.result;
            report[cache.name] = json!({
                "miss_ratio": result.miss_ratio(),
                "gets": result.gets,
                "misses": result.misses,
                "reads": result.reads,
                "reads_lost": result.read_misses,
                "refused": result.refused,
                "records": result.records,
                "memory_bytes_per_record": self.bytes_per_record(result),
                "resident_bytes": result.resident_bytes,
            });
        }
        report
    }
}

fn headline(replay: &Replay) -> String {
    let (keys, bytes) = replay.footprint();
    let megabytes = bytes as f64 / MEGABYTE as f64;
    let title = format!(
        "{}: {} requests, {keys} keys, {megabytes:.0} MB of values",
        replay.name,
        replay.requests.len()
    );
    format!(
        "{title}\n           {:<15}{:>12}{:>12}{:>12}",
        "", "miss ratio", "records", "bytes each"
    )
}

fn summary(rows: &[Row]) -> String {
    let ratios: Vec<f64> = rows.iter().map(Row::ratio).collect();
    let mean = ratios.iter().sum::<f64>() / ratios.len().max(1) as f64;
    let (first, second) = (rows[0].caches[0].name, rows[0].caches[1].name);
    let worst = ratios.iter().copied().fold(0.0, f64::max);
    format!(
        "{first}/{second}, misses: {mean:.3} on average, {worst:.3} at worst, {} rows",
        rows.len()
    )
}

const MEGABYTE: u64 = 1 << 20;
const SPEED_MAX: f64 = 1e6;
