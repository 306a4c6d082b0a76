//! The rows in which only the files of a used cache can keep its records during an upgrade.

use std::path::Path;
use std::process::Command;

use ringcache_test_support::process::Signal;
use ringcache_test_support::server::{Directory, Server};

use super::UpgradeSetup;
use super::traffic::{Survival, UsedCache};
use crate::child::campaign_node;
use crate::cluster::nodes::{ClusterPlan, start_cluster};
use crate::compare::row::{Goal, Ratio, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::progress::print_status;

const MEMORY_MIB: u64 = 12;
const FLASH_MIB: u64 = 24;
/// How much more a cache holds with `--compress`.
const COMPRESSION_FACTOR: u64 = 3;
const TURNOVERS: u64 = 3;
const KEPT_MIN: f64 = 0.995;
const EMPTYING_PASSES_MAX: u32 = 20;

/// The features of a single node, and how its earlier version ends.
#[derive(Clone, Copy)]
struct NodeCase {
    compresses: bool,
    has_flash: bool,
    is_killed: bool,
}

impl NodeCase {
    fn all() -> impl Iterator<Item = Self> {
        (0..8).map(|bits| Self {
            compresses: bits & 4 != 0,
            has_flash: bits & 2 != 0,
            is_killed: bits & 1 != 0,
        })
    }

    fn name(self) -> String {
        let end = if self.is_killed { "kill" } else { "stop" };
        let compression = if self.compresses { ", compressed" } else { "" };
        let flash = if self.has_flash { ", flash" } else { "" };
        format!("{end}{compression}{flash}")
    }

    /// Whether the program with this help text has the flags.
    fn is_possible(self, help: &str) -> bool {
        let needs = [
            (self.compresses, "--compress "),
            (self.has_flash, "--flash-"),
            (self.is_killed, "--keep "),
        ];
        needs.iter().all(|(is_needed, flag)| !is_needed || help.contains(flag))
    }

    /// After a kill, a memory file of 0.5.0 is only recovered from a tmpfs.
    fn flags(self, tmpfs: &Directory) -> String {
        let mut flags = format!("-t 2 -m {MEMORY_MIB} -e {}/memory", tmpfs.path().display());
        if self.compresses {
            flags += " --compress";
        }
        if self.has_flash {
            flags += &format!(" --flash-wait-ms 10000 -o ext_path={{node}}.flash:{FLASH_MIB}m");
        }
        if self.is_killed {
            flags += " --keep always";
        }
        flags
    }

    fn cache_bytes(self) -> u64 {
        let mib = MEMORY_MIB + if self.has_flash { FLASH_MIB } else { 0 };
        (mib << 20) * if self.compresses { COMPRESSION_FACTOR } else { 1 }
    }
}

/// The row `files`: single nodes with each combination of the features that both versions have.
pub fn single_nodes(setup: &UpgradeSetup) -> Result<RowOutcome, BenchError> {
    let program = &setup.earlier.ringcached;
    let help = Command::new(program).arg("--help").output();
    let help = help.map_err(|source| BenchError::Start { path: program.clone(), source })?;
    let help = String::from_utf8_lossy(&help.stdout);
    let mut cases = Vec::new();
    for case in NodeCase::all().filter(|case| case.is_possible(&help)) {
        print_status(&case.name());
        cases.push((case.name(), upgrade_node(setup, case)?));
    }
    Ok(outcome(cases))
}

fn upgrade_node(setup: &UpgradeSetup, case: NodeCase) -> Result<Survival, BenchError> {
    let tmpfs = Directory::inside(Path::new("/dev/shm"))?;
    let directory = Directory::try_create()?;
    let launch = campaign_node(&setup.earlier.ringcached, &directory, &case.flags(&tmpfs))?;
    let mut node = Server::try_start(launch.with_durable_state())?;
    let mut cache = UsedCache::new(case.cache_bytes(), setup.earlier.seed);
    cache.run(&node, TURNOVERS)?;
    if node.stat_number("evictions") == 0 && !case.has_flash {
        return Err(BenchError::Failed(format!("{}: the cache is not full", case.name())));
    }
    if case.is_killed && case.has_flash {
        empty_write_buffers(&cache, &node)?;
    }
    let before = cache.read_all(&node)?;
    if !case.is_killed {
        node.stop_with(Signal::USR1)?;
    }
    node.launch.program.clone_from(&setup.newer);
    node.try_restart()?;
    Ok(Survival::between(&before, &cache.read_all(&node)?))
}

/// A kill loses the write buffers of flash, whichever version starts next. A read moves its record
/// from there to memory, but that can displace other records into the buffers.
fn empty_write_buffers(cache: &UsedCache, node: &Server) -> Result<(), BenchError> {
    let reply = node.ask("extstore recache_rate 0");
    if reply != "OK" {
        return Err(BenchError::UnexpectedReply { request: "extstore", reply });
    }
    for _ in 0..EMPTYING_PASSES_MAX {
        let written = node.stat_number("extstore_objects_written");
        cache.read_all(node)?;
        if node.stat_number("extstore_objects_written") == written {
            break;
        }
    }
    Ok(())
}

/// The row `unreplicated`: three nodes with memory files are upgraded one after the other.
pub fn cluster_without_replicas(setup: &UpgradeSetup) -> Result<RowOutcome, BenchError> {
    let flags = format!("--replicas 0 -t 2 -m {MEMORY_MIB} -e {{node}}.memory");
    let mut nodes = start_cluster(&setup.earlier, ClusterPlan { flags, ..ClusterPlan::default() })?;
    let count = nodes.nodes.len();
    let mut cache = UsedCache::new((count as u64 * MEMORY_MIB) << 20, setup.earlier.seed);
    cache.run(nodes.node(0), TURNOVERS)?;
    let before = cache.read_all(nodes.node(0))?;
    for index in 0..count {
        let node = &mut nodes.nodes[index];
        node.stop_with(Signal::USR1)?;
        node.launch.program.clone_from(&setup.newer);
        node.try_restart()?;
        nodes.await_healthy()?;
    }
    let after = cache.read_all(nodes.node(0))?;
    Ok(outcome(vec![("rolling".to_owned(), Survival::between(&before, &after))]))
}

fn outcome(cases: Vec<(String, Survival)>) -> RowOutcome {
    let mut lines = Vec::new();
    let mut stale_values = 0;
    let mut lossy_cases = 0;
    for (name, Survival { before, kept, stale }) in cases {
        let share = kept as f64 / before as f64;
        stale_values += stale;
        lossy_cases += usize::from(!Goal::AtLeast(KEPT_MIN).is_met(share));
        lines.push((name, vec![before as f64, kept as f64, 100.0 * share, stale as f64]));
    }
    let forbidden = |(name, count)| Ratio::from((name, count as f64, Some(Goal::AtMost(0.0))));
    let counts = [("stale values", stale_values), ("cases that keep below 99.5 %", lossy_cases)];
    RowOutcome::Measured(RowResult {
        table: Table { columns: vec!["records", "kept", "kept %", "stale values"], lines },
        ratios: counts.map(forbidden).into(),
        ..RowResult::default()
    })
}
