//! Compares a backup with copying its bytes, a restore with storing its records, and the latency of
//! gets with and without a backup. Each figure is the median of alternating rounds.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use ringcache_test_support::cluster::Cluster;

use super::tool::{BackupTool, ToolCost};
use crate::cluster::ClusterSetup;
use crate::cluster::nodes::{ClusterPlan, start_cluster};
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::load::{self, LoadPlan, preload};
use crate::progress::print_status;
use crate::values::Sizes;
use crate::workload::Workload;

const VALUE_BYTES: usize = 1000;
const GETS_PER_SECOND: f64 = 5000.0;
const ROUNDS: u32 = 3;
const COLUMNS: [&str; 10] = [
    "copy s",
    "backup s",
    "uncompressed s",
    "load s",
    "restore s",
    "p99 us",
    "p99 us in backup",
    "backup MiB",
    "verify MiB",
    "restore MiB",
];

type Figures = [f64; COLUMNS.len()];

pub(super) fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    BackupTool::with(setup, |tool| {
        let sizes = [setup.backup_mb.div_ceil(10), setup.backup_mb];
        let (small, large) =
            (measure_size(setup, tool, sizes[0])?, measure_size(setup, tool, sizes[1])?);
        let [copy, backup, uncompressed, load, restore, p99, p99_during, ..] = large;
        let peak = |[.., backup, verify, restore]: Figures| backup.max(verify).max(restore);
        let ratios = [
            ("speed, backup/copy", copy / backup, Goal::AtLeast(0.5)),
            ("speed, uncompressed backup/copy", copy / uncompressed, Goal::AtLeast(0.5)),
            ("p99 of gets, with/without a backup", p99_during / p99, Goal::AtMost(2.0)),
            ("speed, restore/load", load / restore, Goal::AtLeast(1.0)),
            ("MiB of the tool", peak(small), Goal::AtMost(256.0)),
            ("MiB of the tool, ten times the data", peak(large), Goal::AtMost(256.0)),
        ];
        let ratios = ratios.map(|(name, value, goal)| Ratio::from((name, value, Some(goal))));
        let lines =
            sizes.iter().zip([small, large]).map(|(mb, it)| (format!("{mb} MB"), it.into()));
        let table = Table { columns: COLUMNS.into(), lines: lines.collect() };
        Ok(RowOutcome::Measured(RowResult { table, ratios: ratios.into(), ..RowResult::default() }))
    })
}

fn measure_size(setup: &ClusterSetup, tool: &BackupTool, mb: u32) -> Result<Figures, BenchError> {
    let keys = mb * (1_000_000 / VALUE_BYTES as u32);
    // Verified values are random, so that compression does not flatter the backup.
    let workload =
        Workload { keys, sizes: Sizes::fixed(VALUE_BYTES), verify: true, ..Workload::default() };
    let plain = Workload { verify: false, ..workload.clone() };
    let plain = LoadPlan { workload: plain, ..LoadPlan::default() };
    let gets = LoadPlan { workload, rate: Some(GETS_PER_SECOND), ..LoadPlan::default() };
    let flags = format!("--replicas 0 --balance off -m {}", mb.max(64));
    let plan = ClusterPlan { flags, has_ports: true, ..ClusterPlan::default() };
    let source = start_cluster(setup, plan.clone())?;
    preload(source.nodes[0].address(), &gets)?;
    let back_up = |flags: &[&str]| {
        tool.remove_backup();
        tool.back_up(&source, flags)?.finish()
    };
    let mut rounds = Vec::new();
    for round in 1..=setup.chosen_runs.unwrap_or(ROUNDS) {
        let p99 = p99_us(&source, &gets)?;
        let p99_during = while_repeating(|| back_up(&[]), || p99_us(&source, &gets))?;
        let uncompressed = back_up(&["--no-compress"])?;
        let copy = copy_seconds(&tool.saved(), &tool.path("copy"))
            .map_err(BenchError::os_error("cannot copy the backup"))?;
        let (backup, verify) = (back_up(&[])?, tool.verify()?);
        let load = {
            let (target, started) = (tool.start_target(setup, plan.clone())?, Instant::now());
            preload(target.nodes[0].address(), &plain)?;
            started.elapsed().as_secs_f64()
        };
        let restore = tool.restore(&tool.start_target(setup, plan.clone())?)?;
        rounds.push([
            copy,
            backup.seconds,
            uncompressed.seconds,
            load,
            restore.seconds,
            p99,
            p99_during,
            backup.peak_mib.max(uncompressed.peak_mib),
            verify.peak_mib,
            restore.peak_mib,
        ]);
        print_status(&format!("{mb} MB: round {round}"));
    }
    Ok(std::array::from_fn(|at| median(rounds.iter().map(|round| round[at]).collect::<Vec<_>>())))
}

fn p99_us(nodes: &Cluster, gets: &LoadPlan) -> Result<f64, BenchError> {
    let result = load::measure(nodes.nodes[0].address(), gets, None)?;
    result.check().map(|()| result.percentile_us(99.0))
}

/// Calls `measure` while another thread takes one backup after another.
fn while_repeating(
    back_up: impl Fn() -> Result<ToolCost, BenchError> + Send,
    measure: impl FnOnce() -> Result<f64, BenchError>,
) -> Result<f64, BenchError> {
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        let backups = scope.spawn(move || {
            while !is_done.load(Ordering::Relaxed) {
                back_up()?;
            }
            Ok(())
        });
        let measured = measure();
        is_done.store(true, Ordering::Relaxed);
        backups.join().expect("the thread does not panic").and(measured)
    })
}

/// The time to copy all files in `folder`, which are in the page cache, into one file on the disk.
fn copy_seconds(folder: &Path, copy: &Path) -> io::Result<f64> {
    let (started, mut output) = (Instant::now(), File::create(copy)?);
    append_all(folder, &mut output, &mut vec![0; 1 << 20])?;
    output.sync_all()?;
    let seconds = started.elapsed().as_secs_f64();
    fs::remove_file(copy).map(|()| seconds)
}

/// Does not use `io::copy`, with which a file system may share the blocks instead of writing them.
fn append_all(path: &Path, output: &mut File, buffer: &mut [u8]) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?
            .try_for_each(|entry| append_all(&entry?.path(), output, buffer));
    }
    let mut input = File::open(path)?;
    loop {
        match input.read(buffer)? {
            0 => return Ok(()),
            count => output.write_all(&buffer[..count])?,
        }
    }
}
