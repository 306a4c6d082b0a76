//! The row for a cluster that grows: latency and hit ratio over time, while a fourth node receives
//! its share of the slots.

use std::time::{Duration, Instant};

use ringcache_test_support::server::ServerAddress;
use ringcache_test_support::wait::await_condition;

use super::ClusterSetup;
use super::moves::percentile;
use super::nodes::{ClusterPlan, start_cluster};
use super::probes::{Probe, ProbeSample, latencies, probe_during};
use crate::client::{BlockingClient, unexpected_reply};
use crate::compare::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
use crate::encoder::value_key;
use crate::error::BenchError;
use crate::load::{LoadPlan, preload};
use crate::plot::{Curve, PlotKind};
use crate::random::Random;
use crate::reply::ReplyPart;
use crate::values::Sizes;
use crate::workload::Workload;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "growth",
    title: "3 nodes, 2 GiB, 5,000 GET/s: a fourth node gets its share, starting at second 3",
    measure,
}];

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let plan = ClusterPlan { flags: "-m 1024".to_string(), ..ClusterPlan::default() };
    let mut nodes = start_cluster(setup, plan)?;
    let workload = Workload { keys: KEYS, sizes: Sizes::fixed(1024), ..Workload::default() };
    let targets = nodes.targets();
    preload(&targets[0], &LoadPlan { workload, ..LoadPlan::default() })?;
    let readers =
        (0..READERS).zip(targets.iter().cycle()).map(|(seed, target)| reader(target, seed));
    let (time, mut samples) = probe_during(readers.collect::<Result<_, _>>()?, RATE, || {
        nodes.add()?;
        let is_moving =
            || nodes.nodes[0].admin.cluster().is_ok_and(|known| known["handovers"][0].is_object());
        await_condition(|| (!is_moving()).then(|| "no slots move".to_string()))?;
        let started = Instant::now();
        nodes.await_shares()?;
        let time = started..Instant::now();
        std::thread::sleep(MARGIN);
        Ok(time)
    })?;
    let shown = time.start - MARGIN..time.end + MARGIN;
    samples.retain(|sample| shown.contains(&sample.time.start));
    samples.sort_by_key(|sample| sample.time.start);
    let line = |name: &str, time: std::ops::Range<Instant>| {
        let latencies =
            latencies(samples.iter().filter(|sample| time.contains(&sample.time.start)));
        let [p50, p99, longest] = [50.0, 99.0, 100.0].map(|of| percentile(&latencies, of));
        (name.to_string(), vec![(time.end - time.start).as_secs_f64(), p50, p99, longest])
    };
    let lines = vec![
        line("before", shown.start..time.start),
        line("moving", time.clone()),
        line("after", time.end..shown.end),
    ];
    let curves = curves(&samples, shown.start);
    let lowest = curves[0].points.iter().map(|(_, percent)| *percent).fold(100.0, f64::min);
    Ok(RowOutcome::Measured(RowResult {
        table: Table { columns: vec!["seconds", "p50 ms", "p99 ms", "max ms"], lines },
        ratios: vec![Ratio::from((
            "lowest hit ratio in 200 ms, %",
            lowest,
            Some(Goal::AtLeast(99.0)),
        ))],
        curves,
        notes: nodes.failures()?,
    }))
}

/// Reads random keys, all of which were stored. An error reply ends the row.
fn reader(target: &ServerAddress, seed: u64) -> Result<Probe<'static>, BenchError> {
    let (mut client, mut random) = (BlockingClient::connect(target)?, Random::new(seed));
    Ok(Box::new(move || {
        let request = [b"get ", &value_key(random.below(KEYS))[..], b"\r\n"].concat();
        let mut is_hit = false;
        client.exchange(&request, 1, |part| match part {
            ReplyPart::Line(b"END") => Ok(true),
            ReplyPart::Line(_) => Err(unexpected_reply("get", part)),
            _ => {
                is_hit = true;
                Ok(false)
            }
        })?;
        Ok(is_hit)
    }))
}

/// The curves of the hit ratio, the median latency and the p99. `samples` must be sorted by due
/// time.
fn curves(samples: &[ProbeSample], zero: Instant) -> Vec<Curve> {
    let curve = |plot, name: &str, figure: &dyn Fn(&[ProbeSample]) -> f64| {
        let point = |window: &[ProbeSample; WINDOW]| {
            ((window[WINDOW / 2].time.start - zero).as_secs_f64(), figure(window))
        };
        Curve {
            plot,
            name: name.to_string(),
            points: samples.as_chunks().0.iter().map(point).collect(),
        }
    };
    let hits = |window: &[ProbeSample]| window.iter().filter(|sample| sample.is_success).count();
    vec![
        curve(PlotKind::HitsByTime, "hits", &|window| 100.0 * hits(window) as f64 / WINDOW as f64),
        curve(PlotKind::LatencyByTime, "median", &|window| {
            1000.0 * percentile(&latencies(window), 50.0)
        }),
        curve(PlotKind::LatencyByTime, "p99", &|window| {
            1000.0 * percentile(&latencies(window), 99.0)
        }),
    ]
}

const KEYS: u32 = 2 << 20;
const READERS: u64 = 48;
const RATE: f64 = 5_000.0;
/// Requests for one point of a curve.
const WINDOW: usize = 1000;
/// Time that the plots show before and after the move.
const MARGIN: Duration = Duration::from_secs(3);
