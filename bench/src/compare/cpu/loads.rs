//! The CPU rows as data. To add one, add a line to [`LOADS`].

use std::time::Duration;

use super::sizes::ValueSizes::{self, Fixed, Range, Weighted};
use crate::error::BenchError;
use crate::protocol::Protocol;

/// A load, the flags of the servers, and the goal.
#[derive(Clone, Copy, Debug)]
pub struct CpuLoad {
    /// Name after `--cpu-rows`.
    pub name: &'static str,
    /// Name in the report, which differs from those of all other rows.
    pub report_name: &'static str,
    /// Description of the load in one line.
    pub title: &'static str,
    /// The highest allowed ratio of ringcached's CPU per request to memcached's.
    pub goal: f64,
    /// The ratio of sets to gets.
    pub sets_to_gets: (u32, u32),
    /// Connections of the client.
    pub connections: usize,
    /// Requests in flight on each connection.
    pub depth: usize,
    /// Keys in each get, in a load without sets. Every key counts as a request.
    pub keys_per_get: u32,
    /// Requests per second and connection. In a closed loop, the faster server sleeps more often
    /// and pays for the wake-ups. With a rate, all servers get the same load.
    pub rate: Option<u32>,
    /// The protocol of the servers that speak memcached's.
    pub protocol: Protocol,
    /// The highest key number.
    pub keys: u64,
    /// memtier_benchmark's options for choosing keys. Without any, all keys are equally likely.
    pub key_options: &'static str,
    /// Lengths of the values.
    pub sizes: ValueSizes,
    /// The shortest and the longest time to live of the load's sets, in seconds.
    pub ttl_seconds: Option<(u32, u32)>,
    /// Whether gets may miss, because the keys don't fit into the memory.
    pub may_miss: bool,
    /// How long the load runs before it is measured.
    pub warm_up: Duration,
    /// Whether all keys are stored before the load.
    pub is_filled: bool,
    /// Number of threads (`-t`).
    pub threads: usize,
    /// Memory limit (`-m`) in MiB.
    pub memory_mib: usize,
    /// The CPUs of the server.
    pub placement: ServerPlacement,
    /// The row with the same load and a tenth of the records.
    pub smaller: Option<&'static str>,
}

/// The CPUs that a server runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerPlacement {
    /// The server's CPU. The client has another one.
    OwnCpu,
    /// The server's CPU and the client's.
    BothCpus,
    /// Nothing is pinned, and the server gets neither `-t` nor `-m`.
    Defaults,
}

/// The rows with these names; without names, all but those with millions of records.
pub fn choose(names: &[String]) -> Result<Vec<&'static CpuLoad>, BenchError> {
    if names.is_empty() {
        return Ok(LOADS.iter().filter(|load| !load.is_slow_to_fill()).collect());
    }
    let mut chosen = Vec::new();
    for name in names {
        let before = chosen.len();
        chosen.extend(LOADS.iter().filter(|load| match name.as_str() {
            "all" => true,
            "main" => load.goal < 1.0,
            "applications" => load.warm_up == WARM_UP,
            name => load.name == name,
        }));
        if chosen.len() == before {
            let known = LOADS.iter().map(|load| load.name).collect::<Vec<_>>().join(", ");
            let text = format!("there is no CPU row {name}; the rows are {known}");
            return Err(BenchError::Usage(text));
        }
    }
    Ok(chosen)
}

impl CpuLoad {
    /// Whether a million records or more are stored before the load.
    pub fn is_slow_to_fill(&self) -> bool {
        self.is_filled && self.keys >= 1_000_000
    }
}

/// Creates a row from a name, a goal, the ratio of sets to gets, a title, and the fields that
/// differ from [`BASE`].
macro_rules! load {
    ($name:literal, $goal:literal, $ratio:expr, $title:literal $(, $field:ident: $value:expr)*) => {
        CpuLoad {
            name: $name,
            report_name: concat!("cpu/", $name),
            title: $title,
            goal: $goal,
            sets_to_gets: $ratio,
            $($field: $value,)*
            ..BASE
        }
    };
}

const SKEWED: &str = " --key-pattern G:G";
/// Gets read only the keys that were filled last, which every policy of eviction keeps.
const HOT_GETS: &str = " --key-pattern R:G --key-median 198500 --key-stddev 300";

const LOADS: &[CpuLoad] = &[
    load!("web", 0.9, (1, 9), "1 SET per 9 GETs, 60 B to 200 KB, 15,000 requests/s, -t 2",
        threads: 2, placement: ServerPlacement::BothCpus, rate: Some(300), sizes: WEB,
        keys: 60_000, key_options: SKEWED, ttl_seconds: Some((60, 3600)), warm_up: WARM_UP),
    load!("web-full", 0.9, (1, 4), "1 SET per 4 GETs, as web, in a full cache with -m 128",
        threads: 2, placement: ServerPlacement::BothCpus, rate: Some(300), sizes: WEB,
        keys: 200_000, key_options: SKEWED, ttl_seconds: Some((60, 3600)), warm_up: WARM_UP,
        memory_mib: 128, may_miss: true),
    load!("web-hot", 0.9, (1, 4), "as web-full, but every server has the keys of the GETs",
        threads: 2, placement: ServerPlacement::BothCpus, rate: Some(300), sizes: WEB,
        keys: 200_000, key_options: HOT_GETS, ttl_seconds: Some((60, 3600)), warm_up: WARM_UP,
        memory_mib: 128, may_miss: true),
    load!("sessions", 0.9, (1, 1), "1 SET per GET, 1 to 9 KB",
        sizes: Range(1_000, 9_000), keys: 50_000, ttl_seconds: Some((1440, 1440)),
        warm_up: WARM_UP),
    load!("pages", 0.9, (1, 3), "1 SET per 3 GETs, 20 to 80 KB, 20 connections",
        sizes: Range(20_000, 80_000), keys: 5_000, connections: 20, warm_up: WARM_UP),
    load!("chunks-full", 0.9, SETS, "SET 5 to 60 KB, new keys, -m 256, 20 connections",
        sizes: Range(5_000, 60_000), keys: 100_000_000, is_filled: false, memory_mib: 256,
        connections: 20, warm_up: WARM_UP),
    load!("set16k", 0.9, SETS, "SET 16 KB, depth 1",
        sizes: Fixed(16_000), keys: 15_000, warm_up: WARM_UP),
    load!("crowd", 0.9, MIXED, "1 SET per 10 GETs, 300 B, 2,000 connections, 20,000 requests/s",
        threads: 2, placement: ServerPlacement::BothCpus, rate: Some(10), sizes: Fixed(300),
        connections: 2_000, warm_up: WARM_UP),
    load!("quiet", 0.9, MIXED, "1 SET per 10 GETs, 300 B, 1,000 requests/s, -t 4 on two CPUs",
        threads: 4, placement: ServerPlacement::BothCpus, rate: Some(50), sizes: Fixed(300),
        connections: 20, warm_up: WARM_UP),
    load!("get1", 0.8, GETS, "GET 100 B, depth 1"),
    load!("get1-few", 1.0, GETS, "GET 100 B, depth 1, 2 connections", connections: 2),
    load!("get16", 0.45, GETS, "GET 100 B, depth 16", depth: 16),
    load!("set1", 0.75, SETS, "SET 100 B, depth 1"),
    load!("set16", 0.45, SETS, "SET 100 B, depth 16", depth: 16),
    load!("set16-t4", 0.65, SETS, "SET 100 B, depth 16, -t 4 on one CPU", depth: 16, threads: 4),
    load!("mixed1-t4", 0.85, MIXED, "1 SET per 10 GETs, 100 B, depth 1, -t 4 on one CPU",
        threads: 4),
    load!("set16-t2", 0.55, SETS, "SET 100 B, depth 16, -t 2 on two CPUs",
        depth: 16, threads: 2, placement: ServerPlacement::BothCpus),
    load!("paced", 0.7, MIXED, "1 SET per 10 GETs, 100 B, 25,000 requests/s", rate: Some(500)),
    load!("paced-t2", 0.75, MIXED, "1 SET per 10 GETs, 100 B, 25,000 requests/s, -t 2 on two CPUs",
        threads: 2, placement: ServerPlacement::BothCpus, rate: Some(500)),
    load!("paced4k-t2", 0.8, (1, 3), "1 SET per 3 GETs, 4 KB, 20,000 requests/s, -t 2 on two CPUs",
        threads: 2, placement: ServerPlacement::BothCpus, rate: Some(400), sizes: Fixed(4096),
        keys: 50_000),
    load!("fill16", 0.55, SETS, "SET 100 B, depth 16, new keys, -m 4096",
        depth: 16, keys: 1_000_000_000, is_filled: false, memory_mib: 4096),
    load!("evict16", 0.6, SETS, "SET 100 B, depth 16, new keys, -m 64",
        depth: 16, keys: 1_000_000_000, is_filled: false, memory_mib: 64, warm_up: FILL_TIME),
    load!("get4k", 0.9, GETS, "GET 4 KB, depth 1", sizes: Fixed(4096), keys: 50_000),
    load!("set4k", 0.9, SETS, "SET 4 KB, depth 1", sizes: Fixed(4096), keys: 50_000),
    load!("get100k", 0.95, GETS, "GET 100 KB, depth 1, 10 connections",
        connections: 10, sizes: Fixed(100_000), keys: 2_000),
    load!("set100k", 0.95, SETS, "SET 100 KB, depth 1, 10 connections",
        connections: 10, sizes: Fixed(100_000), keys: 2_000),
    load!("set1m", 0.95, SETS, "SET 1 MB, depth 1, 10 connections",
        connections: 10, sizes: Fixed(1_000_000), keys: 200),
    load!("default", 1.0, MIXED, "1 SET per 10 GETs, 100 B, depth 1, default flags, not pinned",
        placement: ServerPlacement::Defaults),
    load!("get1-binary", 1.0, GETS, "GET 100 B, depth 1, binary protocol",
        protocol: Protocol::Binary),
    load!("get16-binary", 1.0, GETS, "GET 100 B, depth 16, binary protocol",
        depth: 16, protocol: Protocol::Binary),
    load!("set16-binary", 1.0, SETS, "SET 100 B, depth 16, binary protocol",
        depth: 16, protocol: Protocol::Binary),
    load!("get1-meta", 1.0, GETS, "GET 100 B, depth 1, meta commands from ringbench",
        protocol: Protocol::Meta),
    load!("get16-meta", 1.0, GETS, "GET 100 B, depth 16, meta commands from ringbench",
        depth: 16, protocol: Protocol::Meta),
    load!("set16-meta", 1.0, SETS, "SET 100 B, depth 16, meta commands from ringbench",
        depth: 16, protocol: Protocol::Meta),
    load!("get10b", 1.0, GETS, "GET 10 B, depth 1", sizes: Fixed(10)),
    load!("set10b", 1.0, SETS, "SET 10 B, depth 1", sizes: Fixed(10)),
    load!("get1k", 1.0, GETS, "GET 1 KB, depth 1", sizes: Fixed(1024)),
    load!("set1k", 0.9, SETS, "SET 1 KB, depth 1", sizes: Fixed(1024)),
    load!("get16k", 1.0, GETS, "GET 16 KB, depth 1", sizes: Fixed(16_384), keys: 12_000),
    load!("multiget8k", 1.0, (0, 20), "GET of 20 keys of 8 KB, per key, 10 connections",
        keys_per_get: 20, connections: 10, sizes: Fixed(8_000), keys: 25_000),
    load!("get1m", 1.0, GETS, "GET 1 MB, depth 1, 10 connections",
        connections: 10, sizes: Fixed(1_000_000), keys: 200),
    load!("get16-1m", 1.0, GETS, "GET 100 B, depth 16, 1,000,000 records, -m 4096",
        depth: 16, keys: 1_000_000, memory_mib: 4096),
    load!("get16-10m", 1.0, GETS, "GET 100 B, depth 16, 10,000,000 records, -m 4096",
        depth: 16, keys: 10_000_000, memory_mib: 4096, smaller: Some("get16-1m")),
    load!("set16-1m", 1.0, SETS, "SET 100 B, depth 16, 1,000,000 records, -m 4096",
        depth: 16, keys: 1_000_000, memory_mib: 4096),
    load!("set16-10m", 1.0, SETS, "SET 100 B, depth 16, 10,000,000 records, -m 4096",
        depth: 16, keys: 10_000_000, memory_mib: 4096, smaller: Some("set16-1m")),
];

const BASE: CpuLoad = CpuLoad {
    name: "",
    report_name: "",
    title: "",
    goal: 1.0,
    sets_to_gets: GETS,
    keys_per_get: 1,
    connections: 50,
    depth: 1,
    rate: None,
    protocol: Protocol::Text,
    keys: 100_000,
    key_options: "",
    sizes: Fixed(100),
    ttl_seconds: None,
    may_miss: false,
    warm_up: Duration::ZERO,
    is_filled: true,
    threads: 1,
    memory_mib: 1024,
    placement: ServerPlacement::OwnCpu,
    smaller: None,
};
const WEB: ValueSizes =
    Weighted(&[(60, 40), (300, 30), (1_500, 15), (6_000, 10), (30_000, 4), (200_000, 1)]);
/// Long enough to overwrite or evict most values, so that the memory's steady state is measured.
const WARM_UP: Duration = Duration::from_secs(2);
/// Long enough to fill 64 MB with small records.
const FILL_TIME: Duration = Duration::from_secs(5);
const GETS: (u32, u32) = (0, 1);
const SETS: (u32, u32) = (1, 0);
const MIXED: (u32, u32) = (1, 10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_selected_by_name_and_by_group() {
        let count = |name: &str| choose(&[name.to_string()]).map(|loads| loads.len()).ok();
        assert!(LOADS.iter().all(|load| count(load.name) == Some(1)));
        assert_eq!((count("main"), count("all"), count("get2")), (Some(27), Some(45), None));
        assert_eq!(count("applications"), Some(9));
        assert_eq!(choose(&[]).unwrap().len(), 41);
    }
}
