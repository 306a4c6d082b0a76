//! The CPU rows: server CPU per request under memtier_benchmark, relative to memcached. They have
//! their own option, `--cpu-rows`, because some have the same name as a row of `--rows`.
//!
//! ```text
//! loads       the rows, as data
//! sizes       the lengths of a row's values
//! peers       starts and fills each server, and reads its counters
//! memtier     runs the load generator in slices
//! summary     medians, ratios and goals
//! ```

mod loads;
mod memtier;
mod peers;
mod sizes;
mod summary;

use memtier::SlicedLoad;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use super::report::RowReport;
use super::requests::{gets, sets};
use super::row::{MeasuredRow, RowOutcome};
use super::setup::{Setup, find_program, program};
use super::slices::{SLICE_TIME, turns};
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
    /// The pogocache for the CPU rows; by default the installed one, if any
    #[arg(long)]
    pogocache: Option<PathBuf>,
    /// In the CPU rows, also measure ringcached with `--io epoll`
    #[arg(long)]
    epoll: bool,
    /// In the CPU rows, also measure ringcached as the primary of an asynchronous replica. Valkey
    /// gets one too
    #[arg(long)]
    replica: bool,
    /// In the CPU rows, also measure `ringbench floor`. With --replica, also one that relays sets
    #[arg(long)]
    floor: bool,
    /// In the CPU rows, also measure this ringcached: another build, or the same to see the noise
    #[arg(long)]
    twin: Option<PathBuf>,
    /// In the CPU rows, also measure this nutcracker before memcached, and `--proxy` before a node
    #[arg(long)]
    twemproxy: Option<PathBuf>,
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
        let valkey = given_or_installed(self.valkey.as_deref(), "valkey-server")?;
        let programs = [
            (PeerKind::Ringcached, Some(setup.ringcached.clone())),
            (PeerKind::Memcached, Some(setup.memcached.clone())),
            (PeerKind::RingcachedEpoll, self.epoll.then(|| setup.ringcached.clone())),
            (PeerKind::RingcachedPrimary, self.replica.then(|| setup.ringcached.clone())),
            (PeerKind::Floor, self.floor.then(|| setup.own.clone())),
            (PeerKind::FloorRelay, (self.floor && self.replica).then(|| setup.own.clone())),
            (PeerKind::Twin, self.twin.as_deref().map(program).transpose()?),
            (PeerKind::RingcachedProxy, self.twemproxy.as_ref().map(|_| setup.ringcached.clone())),
            (PeerKind::Twemproxy, self.twemproxy.as_deref().map(program).transpose()?),
            (if self.replica { PeerKind::ValkeyPrimary } else { PeerKind::Valkey }, valkey),
            (PeerKind::Pogocache, given_or_installed(self.pogocache.as_deref(), "pogocache")?),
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

    /// Each round has new servers, because the place of their memory affects their speed.
    fn measure_rounds(&self, setup: &Setup, load: &CpuLoad) -> Result<Vec<CpuSeries>, BenchError> {
        // The servers and memtier_benchmark inherit this limit.
        allow_open_files(2 * load.connections as u64 + 256)?;
        let mut all: Vec<_> =
            self.programs.iter().map(|program| CpuSeries::new(program.kind)).collect();
        for _ in 0..setup.rounds {
            let prepared = self
                .programs
                .iter()
                .zip(&mut all)
                .map(|(it, series)| series.tolerate(self.prepare(setup, load, it)));
            let mut running = prepared.collect::<Result<Vec<_>, _>>()?;
            for at in turns(running.len(), setup.duration) {
                let sample = match &mut running[at] {
                    Some((Some(generator), peer)) => {
                        all[at].tolerate(generator.measure(load, peer))?
                    }
                    Some((None, peer)) => {
                        let sample = measure_meta(setup, load, peer, all[at].slices.len());
                        all[at].tolerate(sample)?
                    }
                    None => None,
                };
                all[at].slices.push(sample);
            }
        }
        Ok(all)
    }

    fn prepare(
        &self,
        setup: &Setup,
        load: &CpuLoad,
        program: &PeerProgram,
    ) -> Result<(Option<SlicedLoad>, RunningPeer), BenchError> {
        if !program.kind.speaks(load.protocol) {
            return Err(BenchError::InvalidRound("it lacks this protocol".to_string()));
        }
        let peer = program.start(setup, load)?;
        if load.protocol == Protocol::Meta {
            preload(peer.server.address(), &meta_plan(setup, load))?;
            return Ok((None, peer));
        }
        peer.fill(load)?;
        let path = self.memtier.as_ref().expect("the row is skipped without it");
        Ok((Some(SlicedLoad::start(path, setup, load, &peer)?), peer))
    }
}

/// Uses our own load generator, because memtier_benchmark can't send meta commands.
fn meta_plan(setup: &Setup, load: &CpuLoad) -> LoadPlan {
    let base = if load.sets_to_gets.0 == 0 { gets(setup) } else { sets(setup) };
    let mut plan =
        LoadPlan { depth: load.depth, connections: load.connections, duration: SLICE_TIME, ..base };
    plan.workload.protocol = Protocol::Meta;
    plan
}

fn measure_meta(
    setup: &Setup,
    load: &CpuLoad,
    peer: &RunningPeer,
    slice: usize,
) -> Result<CpuSample, BenchError> {
    let mut plan = meta_plan(setup, load);
    plan.workload.seed += (slice as u64) << 32;
    let run = measure(peer.server.address(), &plan, Some(peer.server.pid()))?;
    let (cpu, figures) = (run.server.expect("the server's process is known"), &run.figures);
    let counts = peers::RequestCounts {
        requests: figures.requests,
        misses: figures.misses,
        refused: figures.errors,
    };
    CpuSample::checked(
        counts,
        false,
        (cpu.total_ns, run.seconds),
        resident_bytes(peer.server.pid())?,
    )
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
