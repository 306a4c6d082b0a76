//! The CPU rows: server CPU per request under memtier_benchmark, relative to memcached. They have
//! their own option, `--cpu-rows`, because some have the same name as a row of `--rows`.
//!
//! ```text
//! loads       the rows, as data
//! sizes       the lengths of a row's values
//! peers       starts and fills each server, and reads its counters
//! memtier     runs the load generator for one round
//! summary     medians, ratios and goals
//! ```

mod loads;
mod memtier;
mod peers;
mod sizes;
mod summary;

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use super::report::RowReport;
use super::requests::{gets, sets};
use super::row::{MeasuredRow, RowOutcome};
use super::setup::{Setup, find_program, program};
use crate::error::BenchError;
use crate::load::{LoadPlan, measure, preload};
use crate::process::{allow_open_files, resident_bytes};
use crate::protocol::Protocol;
use loads::CpuLoad;
use peers::{PeerKind, PeerProgram, RunningPeer};
use summary::{CpuSample, CpuSeries};

/// Options for the CPU rows.
#[derive(Args, Debug)]
pub struct CpuRowsArgs {
    /// CPU rows to measure with memtier_benchmark, in this order. `applications` selects the loads
    /// like those of applications, `main` the rows with goals below 1, and `all` selects all; by
    /// default, all but those with millions of records
    #[arg(long, value_delimiter = ',')]
    cpu_rows: Vec<String>,
    /// The memtier_benchmark for the CPU rows; by default the installed one, if any
    #[arg(long)]
    memtier: Option<PathBuf>,
    /// The valkey-server for the CPU rows; by default the installed one, if any
    #[arg(long)]
    valkey: Option<PathBuf>,
    /// The pelikan-segcache for the CPU rows; by default the installed one, if any
    #[arg(long)]
    pelikan: Option<PathBuf>,
    /// In the CPU rows, also measure ringcached with `--io epoll`
    #[arg(long)]
    epoll: bool,
    /// In the CPU rows, also measure ringcached as the primary of an asynchronous replica
    #[arg(long)]
    replica: bool,
    /// In the CPU rows, also measure `ringbench floor`. With --replica, also one that relays sets
    #[arg(long)]
    floor: bool,
}

/// The selected CPU rows and their programs.
pub struct CpuRows {
    loads: Vec<&'static CpuLoad>,
    memtier: Option<PathBuf>,
    /// Ringcached is the first, and memcached the second.
    programs: Vec<PeerProgram>,
}

impl CpuRowsArgs {
    /// Whether the command line names CPU rows.
    pub fn has_names(&self) -> bool {
        !self.cpu_rows.is_empty()
    }

    /// Selects the rows and finds the programs. If the command line names only other rows, the
    /// selection is empty. A missing memtier_benchmark is an error if a named row needs it.
    pub fn choose(&self, setup: &Setup, has_other_names: bool) -> Result<CpuRows, BenchError> {
        let is_wanted = self.has_names() || !has_other_names;
        let loads = if is_wanted { loads::choose(&self.cpu_rows)? } else { Vec::new() };
        let memtier = given_or_installed(self.memtier.as_deref(), "memtier_benchmark")?;
        let needs_memtier = loads.iter().any(|load| load.protocol != Protocol::Meta);
        if memtier.is_none() && needs_memtier && self.has_names() {
            return Err(BenchError::Usage(NO_MEMTIER.to_string()));
        }
        let programs = [
            (PeerKind::Ringcached, Some(setup.ringcached.clone())),
            (PeerKind::Memcached, Some(setup.memcached.clone())),
            (PeerKind::RingcachedEpoll, self.epoll.then(|| setup.ringcached.clone())),
            (PeerKind::RingcachedPrimary, self.replica.then(|| setup.ringcached.clone())),
            (PeerKind::Floor, self.floor.then(|| setup.own.clone())),
            (PeerKind::FloorRelay, (self.floor && self.replica).then(|| setup.own.clone())),
            (PeerKind::Valkey, given_or_installed(self.valkey.as_deref(), "valkey-server")?),
            (PeerKind::Pelikan, given_or_installed(self.pelikan.as_deref(), "pelikan-segcache")?),
        ];
        let found = |(kind, path): (_, Option<_>)| Some(PeerProgram { kind, path: path? });
        Ok(CpuRows { loads, memtier, programs: programs.into_iter().filter_map(found).collect() })
    }
}

impl CpuRows {
    /// Measures the rows and adds them to `report`. Prints a line to stderr after each of them.
    pub fn measure(&self, setup: &Setup, report: &mut RowReport) -> Result<(), BenchError> {
        if !self.loads.is_empty() {
            let peers = self.programs.iter().filter(|program| program.kind.is_optional());
            let paths = peers.map(|program| &program.path).chain(&self.memtier);
            report.servers.extend(paths.map(|path| version(path)));
        }
        let mut measured: Vec<(&str, Vec<CpuSeries>)> = Vec::new();
        for load in &self.loads {
            let outcome = if self.memtier.is_none() && load.protocol != Protocol::Meta {
                RowOutcome::Skipped(NO_MEMTIER.to_string())
            } else {
                let series = self.measure_rounds(setup, load)?;
                eprintln!("{}", summary::line(load, &series));
                let mut result = summary::result(load, &series);
                let smaller = measured.iter().find(|(name, _)| Some(*name) == load.smaller);
                result.ratios.extend(smaller.map(|(_, smaller)| summary::growth(smaller, &series)));
                measured.push((load.name, series));
                RowOutcome::Measured(result)
            };
            report.rows.push(MeasuredRow { name: load.report_name, title: load.title, outcome });
        }
        Ok(())
    }

    fn measure_rounds(&self, setup: &Setup, load: &CpuLoad) -> Result<Vec<CpuSeries>, BenchError> {
        // The servers and memtier_benchmark inherit this limit.
        allow_open_files(2 * load.connections as u64 + 256)?;
        let mut all: Vec<_> =
            self.programs.iter().map(|program| CpuSeries::new(program.kind)).collect();
        let mut kept: Vec<Option<RunningPeer>> = all.iter().map(|_| None).collect();
        for _ in 0..setup.rounds {
            for ((program, series), kept) in self.programs.iter().zip(&mut all).zip(&mut kept) {
                if !program.kind.speaks(load.protocol) {
                    series.reason = Some("it lacks this protocol".to_string());
                    continue;
                }
                if program.kind.is_optional() && series.has_only_failed() {
                    continue;
                }
                let mut sample = None;
                for _ in 0..ATTEMPTS {
                    match self.measure_once(setup, load, program, kept) {
                        Ok(measured) => {
                            sample = Some(measured);
                            break;
                        }
                        Err(error @ BenchError::InvalidRound(_)) => series.discard(&error),
                        Err(error) if program.kind.is_optional() => series.discard(&error),
                        Err(error) => return Err(error),
                    }
                }
                series.rounds.push(sample);
            }
        }
        Ok(all)
    }

    /// Every round has a new server, unless that takes seconds. Then it stays in `kept`.
    fn measure_once(
        &self,
        setup: &Setup,
        load: &CpuLoad,
        program: &PeerProgram,
        kept: &mut Option<RunningPeer>,
    ) -> Result<CpuSample, BenchError> {
        if load.protocol == Protocol::Meta {
            return measure_meta(setup, load, &program.start(setup, load)?);
        }
        let peer = match kept.take() {
            Some(peer) => peer,
            None => program.start(setup, load).and_then(|peer| peer.fill(load).map(|()| peer))?,
        };
        let path = self.memtier.as_ref().expect("the row is skipped without it");
        let sample = memtier::measure(path, setup, load, &peer)?;
        // Pelikan touches all of its memory when it starts.
        let is_slow_to_start = load.is_filled && program.kind == PeerKind::Pelikan;
        *kept = (is_slow_to_start || load.is_slow_to_fill()).then_some(peer);
        Ok(sample)
    }
}

/// Uses our own load generator, because memtier_benchmark can't send meta commands.
fn measure_meta(
    setup: &Setup,
    load: &CpuLoad,
    peer: &RunningPeer,
) -> Result<CpuSample, BenchError> {
    let base = if load.sets_to_gets.0 == 0 { gets(setup) } else { sets(setup) };
    let mut plan = LoadPlan { depth: load.depth, connections: load.connections, ..base };
    plan.workload.protocol = Protocol::Meta;
    preload(peer.server.address(), &plan)?;
    let run = measure(peer.server.address(), &plan, Some(peer.server.pid()))?;
    let (cpu, figures) = (run.server.expect("the server's process is known"), &run.figures);
    let counts = peers::RequestCounts {
        requests: figures.requests,
        misses: figures.misses,
        refused: figures.errors,
    };
    CpuSample::checked(counts, cpu.total_ns, run.seconds, resident_bytes(peer.server.pid())?)
}

fn given_or_installed(path: Option<&Path>, name: &str) -> Result<Option<PathBuf>, BenchError> {
    path.map_or_else(|| Ok(find_program(Path::new(name))), |path| program(path).map(Some))
}

/// The first line of `--version` without the details of the build; without one, the path.
fn version(path: &Path) -> String {
    let output = Command::new(path).arg("--version").output().map(|output| output.stdout);
    let text = String::from_utf8_lossy(&output.unwrap_or_default()).into_owned();
    let line = text.lines().next().and_then(|line| line.split(" sha=").next());
    line.map_or_else(|| path.display().to_string(), str::to_string)
}

const NO_MEMTIER: &str = "memtier_benchmark is not installed; pass its path with --memtier";
/// A full memcached sometimes refuses a set, so an invalid round is repeated once.
const ATTEMPTS: usize = 2;
