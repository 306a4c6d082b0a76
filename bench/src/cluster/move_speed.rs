//! Rows for the speed of a slot move: compared with Valkey and with a plain TCP copy, with and
//! without validation, and under writes at full speed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::ClusterSetup;
use super::moves::percentile;
use super::probes::{latencies, probe_during};
use super::slot_pairs::{RingcachePair, SlotPair, ValkeyPair};
use crate::compare::rounds::median;
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::encoder::KEY_BYTES;
use crate::error::BenchError;
use crate::load::{LoadPlan, measure};
use crate::mix::{Mix, Operation};
use crate::process::{peak_resident_bytes, prefault_memory, resident_bytes};
use crate::replicate::tcp_copy;
use crate::values::Sizes;
use crate::workload::Workload;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[
    Row {
        name: "move100",
        title: "2 nodes, 2,000,000 values of 100 B: half of the slots move, \
                without and with 2,000 writes/s to them",
        measure: |setup| speed(setup, 2_000_000, 100),
    },
    Row {
        name: "move1000",
        title: "2 nodes, 500,000 values of 1000 B: half of the slots move, \
                without and with 2,000 writes/s to them",
        measure: |setup| speed(setup, 500_000, 1000),
    },
    Row {
        name: "move-validation100",
        title: "as move100, with and without the validation of moves",
        measure: |setup| validation(setup, 2_000_000, 100),
    },
    Row {
        name: "move-validation1000",
        title: "as move1000, with and without the validation of moves",
        measure: |setup| validation(setup, 500_000, 1000),
    },
    Row {
        name: "move-storm",
        title: "2 nodes, 200,000 values of 100 B: half of the slots move under SETs at full speed, \
                50 connections, depth 16",
        measure: storm,
    },
];

/// The measurements of one system: Ringcache or Valkey.
struct MoveSeries {
    name: &'static str,
    /// Durations of the moves without and with writers.
    seconds: [Vec<f64>; 2],
    /// Latencies of the writes during moves, in nanoseconds.
    latencies: Vec<u64>,
    errors: usize,
    /// Growth of the source's resident memory during the first move.
    extra_bytes: Option<u64>,
}

impl MoveSeries {
    fn new(name: &'static str) -> Self {
        Self { name, seconds: Default::default(), latencies: vec![], errors: 0, extra_bytes: None }
    }

    fn move_once(
        &mut self,
        pair: &dyn SlotPair,
        (node, writers): (usize, usize),
        value: &str,
    ) -> Result<(), BenchError> {
        let probes = (0..writers).map(|writer| pair.writer(writer * 50, value));
        prefault_memory(PREFAULT_BYTES)?;
        let before = resident_bytes(pair.first_pid())?;
        let (time, samples) = probe_during(probes.collect::<Result<_, _>>()?, RATE, || {
            std::thread::sleep(WARM_UP);
            let started = Instant::now();
            pair.move_to(node)?;
            let time = started..Instant::now();
            std::thread::sleep(CLEAN_UP);
            Ok(time)
        })?;
        let peak = peak_resident_bytes(pair.first_pid())?;
        self.extra_bytes.get_or_insert(peak.saturating_sub(before));
        self.seconds[usize::from(writers > 0)].push((time.end - time.start).as_secs_f64());
        self.errors += samples.iter().filter(|sample| !sample.is_success).count();
        self.latencies
            .extend(latencies(samples.iter().filter(|sample| time.contains(&sample.time.start))));
        self.latencies.sort_unstable();
        Ok(())
    }

    /// The figures in the order of [`COLUMNS`].
    fn figures(&self, megabytes: f64) -> [f64; 5] {
        let [idle, loaded] = self.seconds.clone().map(|seconds| megabytes / median(seconds));
        let [p99, longest] = [99.0, 100.0].map(|of| percentile(&self.latencies, of));
        [idle, loaded, p99, longest, self.errors as f64]
    }
}

/// Measures moves from the command until the target serves the slots. Only the bytes of keys and
/// values count for the speed.
fn speed(setup: &ClusterSetup, keys: u32, value_bytes: usize) -> Result<RowOutcome, BenchError> {
    let workload = Workload { keys, sizes: Sizes::fixed(value_bytes), ..Workload::default() };
    let mut pairs: Vec<Box<dyn SlotPair>> =
        vec![Box::new(RingcachePair::start(setup, workload.clone())?)];
    let mut systems = vec![MoveSeries::new("ringcached")];
    if let Some(valkey) = &setup.valkey {
        pairs.push(Box::new(ValkeyPair::start(valkey, workload)?));
        systems.push(MoveSeries::new("valkey"));
    }
    let (bytes, value) = (keys as usize / 2 * (KEY_BYTES + value_bytes), "x".repeat(value_bytes));
    let mut plain = [Vec::new(), Vec::new()];
    for _ in 0..setup.runs.div_ceil(4) {
        for moving in MOVES {
            let mut all = systems.iter_mut().zip(&pairs);
            all.try_for_each(|(system, pair)| system.move_once(&**pair, moving, &value))?;
        }
        for keeps_data in [false, true] {
            prefault_memory(PREFAULT_BYTES)?;
            plain[usize::from(keeps_data)].push(tcp_copy([0, 1], bytes, keeps_data)?);
        }
    }
    let megabytes = bytes as f64 / 1e6;
    Ok(RowOutcome::Measured(row_result(
        &systems,
        megabytes,
        plain.map(|seconds| megabytes / median(seconds)),
    )))
}

fn row_result(systems: &[MoveSeries], megabytes: f64, [reused, fresh]: [f64; 2]) -> RowResult {
    let (least, most) = (|goal| Some(Goal::AtLeast(goal)), |goal| Some(Goal::AtMost(goal)));
    let [idle, loaded, p99, longest, errors] = systems[0].figures(megabytes);
    let extra = systems[0].extra_bytes.unwrap_or(0) as f64 / f64::from(1 << 20);
    let mut ratios = vec![
        ("speed/plain TCP copy", idle / reused, least(0.7)),
        ("speed with writers/plain TCP copy", loaded / reused, least(0.5)),
        ("extra memory of the source, MiB", extra, most(8.0)),
        ("error replies", errors, most(0.0)),
    ];
    let mut notes = vec![format!(
        "plain TCP copy: {reused:.0} MB/s into one buffer, {fresh:.0} MB/s into new memory"
    )];
    match systems.get(1).map(|valkey| valkey.figures(megabytes)) {
        Some(valkey) => ratios.extend([
            ("speed, ringcached/valkey", idle / valkey[0], least(5.0)),
            ("speed with writers, ringcached/valkey", loaded / valkey[1], least(4.0)),
            ("p99 of writes, ringcached/valkey", p99 / valkey[2], most(0.05)),
            ("longest write, ringcached/valkey", longest / valkey[3], most(0.05)),
        ]),
        None => notes
            .push("skipped: Valkey is not installed; name its server with --valkey".to_string()),
    }
    RowResult {
        table: table(systems, megabytes),
        ratios: ratios.into_iter().map(Ratio::from).collect(),
        notes,
        ..RowResult::default()
    }
}

/// Measures the same moves between the same nodes with `verify-moves` on and off, alternately.
fn validation(
    setup: &ClusterSetup,
    keys: u32,
    value_bytes: usize,
) -> Result<RowOutcome, BenchError> {
    let workload = Workload { keys, sizes: Sizes::fixed(value_bytes), ..Workload::default() };
    let pair = RingcachePair::start(setup, workload)?;
    let mut series = [MoveSeries::new("validated"), MoveSeries::new("not validated")];
    let value = "x".repeat(value_bytes);
    // The first moves also pay for the target's new memory.
    [1, 0].into_iter().try_for_each(|node| pair.move_to(node))?;
    std::thread::sleep(CLEAN_UP);
    for _ in 0..setup.runs.div_ceil(2) {
        for (series, setting) in series.iter_mut().zip(["on", "off"]) {
            pair.nodes.nodes[0].admin.set("verify-moves", setting)?;
            MOVES.iter().try_for_each(|moving| series.move_once(&pair, *moving, &value))?;
        }
    }
    let megabytes = (keys as usize / 2 * (KEY_BYTES + value_bytes)) as f64 / 1e6;
    let [on, off] = series.each_ref().map(|series| series.figures(megabytes));
    let ratios = [
        ("time, validated/not validated", off[0] / on[0], Some(Goal::AtMost(1.3))),
        ("time with writers, validated/not validated", off[1] / on[1], Some(Goal::AtMost(1.3))),
        ("p99 of writes, validated/not validated", on[2] / off[2], None),
        ("error replies", on[4] + off[4], Some(Goal::AtMost(0.0))),
    ];
    Ok(RowOutcome::Measured(RowResult {
        table: table(&series, megabytes),
        ratios: ratios.map(Ratio::from).into(),
        ..RowResult::default()
    }))
}

fn table(all: &[MoveSeries], megabytes: f64) -> Table {
    let lines = all.iter().map(|it| (it.name.to_string(), it.figures(megabytes).to_vec()));
    Table { columns: COLUMNS.to_vec(), lines: lines.collect() }
}

fn storm(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let workload =
        Workload { keys: 200_000, mix: Mix::only(Operation::Set), ..Workload::default() };
    let pair = RingcachePair::start(setup, workload.clone())?;
    let plan = LoadPlan { workload, depth: 16, ..LoadPlan::default() };
    let (target, is_done) = (pair.nodes.nodes[0].address(), AtomicBool::new(false));
    let write = || (!is_done.load(Ordering::Relaxed)).then(|| measure(target, &plan, None));
    let mut notes = Vec::new();
    let (seconds, loads) = std::thread::scope(|scope| {
        let writers = scope.spawn(|| std::iter::from_fn(write).collect::<Result<Vec<_>, _>>());
        std::thread::sleep(CLEAN_UP);
        let moves = (1..=setup.runs as usize).map_while(|run| {
            let started = Instant::now();
            let moved = pair.move_to(run % 2);
            moved
                .map_err(|error| notes.push(format!("move {run}: {error}")))
                .ok()
                .map(|()| started.elapsed().as_secs_f64())
        });
        let seconds: Vec<f64> = moves.collect();
        is_done.store(true, Ordering::Relaxed);
        writers.join().expect("the load does not panic").map(|loads| (seconds, loads))
    })?;
    let errors = loads.iter().map(|load| load.figures.errors as f64).sum();
    let ratios = [
        ("completed moves", seconds.len() as f64, Some(Goal::AtLeast(setup.runs.into()))),
        ("error replies", errors, Some(Goal::AtMost(0.0))),
    ];
    let longest = seconds.iter().copied().fold(0.0, f64::max);
    let mean = seconds.iter().sum::<f64>() / seconds.len() as f64;
    let figures = vec![median(loads.iter().map(|load| load.rate()).collect()), mean, longest];
    let table = Table {
        columns: vec!["SET/s", "mean s", "longest s"],
        lines: vec![("ringcached".to_string(), figures)],
    };
    Ok(RowOutcome::Measured(RowResult {
        table,
        ratios: ratios.map(Ratio::from).into(),
        notes,
        ..RowResult::default()
    }))
}

const COLUMNS: [&str; 5] = ["MB/s", "MB/s with writers", "p99 ms", "max ms", "errors"];
const WRITERS: usize = 32;
/// The moves of one round, each with its target and the number of writers.
const MOVES: [(usize, usize); 4] = [(1, 0), (0, 0), (1, WRITERS), (0, WRITERS)];
/// Writes per second of all writers together.
const RATE: f64 = 2_000.0;
const WARM_UP: Duration = Duration::from_millis(50);
/// Time for the source to remove the records that have moved.
const CLEAN_UP: Duration = Duration::from_secs(1);
const PREFAULT_BYTES: usize = 512 << 20;
