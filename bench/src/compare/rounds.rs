//! Measures servers in alternating slices, so that noise on the machine affects
//! all of them, and computes the medians.

use ringcache_test_support::server::Server;

use super::row::{Goal, Ratio, Table};
use super::setup::{Launch, Program, Setup};
use super::slices::{SLICE_TIME, estimate, turns};
use crate::error::BenchError;
use crate::figures::LoadResult;
use crate::load::{LoadPlan, measure, preload};
use crate::plot::{Curve, PlotKind};

/// A running server and its load.
pub struct Contender {
    /// Name in the report.
    pub name: String,
    /// The process, which is killed when dropped.
    pub server: Server,
    /// The load.
    pub plan: LoadPlan,
}

impl Contender {
    /// Starts `program` and stores the keys of `plan`.
    pub fn start(
        setup: &Setup,
        program: Program,
        launch: &Launch,
        plan: &LoadPlan,
    ) -> Result<Contender, BenchError> {
        let server = setup.start(program, launch)?;
        preload(server.address(), plan)?;
        Ok(Contender { name: program.name().to_string(), server, plan: plan.clone() })
    }
}

/// All rounds of one contender.
#[derive(Clone, Debug)]
pub struct ContenderResult {
    /// Name in the report.
    pub name: String,
    /// One run per slice or round.
    pub runs: Vec<LoadResult>,
}

/// Measures all contenders in slices, each for `rounds` times the duration of its plan.
pub fn measure_alternately(
    contenders: &[Contender],
    rounds: u32,
) -> Result<Vec<ContenderResult>, BenchError> {
    let mut results: Vec<ContenderResult> =
        contenders.iter().map(|contender| ContenderResult::new(&contender.name)).collect();
    for at in turns(contenders.len(), contenders[0].plan.duration * rounds) {
        let Contender { server, plan, .. } = &contenders[at];
        let mut plan = LoadPlan { duration: SLICE_TIME, ..plan.clone() };
        plan.workload.seed += (results[at].runs.len() as u64) << 32;
        results[at].runs.push(measure(server.address(), &plan, Some(server.pid()))?);
    }
    Ok(results)
}

/// A figure of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Figure {
    /// Requests per second.
    Throughput,
    /// Server CPU time per key, in microseconds.
    Cpu,
    /// The part of [`Figure::Cpu`] in user mode.
    UserCpu,
    /// The part of [`Figure::Cpu`] in the kernel.
    SystemCpu,
    /// Median latency in microseconds.
    P50,
    /// 99th percentile of the latency in microseconds.
    P99,
    /// 99.9th percentile of the latency in microseconds.
    P999,
    /// Misses: the sum of all rounds, not the median.
    Misses,
    /// Error replies: the sum of all rounds.
    Errors,
}

impl Figure {
    /// Title of the column.
    pub fn title(self) -> &'static str {
        match self {
            Figure::Throughput => "requests/s",
            Figure::Cpu => "CPU us/key",
            Figure::UserCpu => "user us",
            Figure::SystemCpu => "system us",
            Figure::P50 => "p50 us",
            Figure::P99 => "p99 us",
            Figure::P999 => "p99.9 us",
            Figure::Misses => "misses",
            Figure::Errors => "errors",
        }
    }

    /// First part of a ratio's name.
    pub fn name(self) -> &'static str {
        match self {
            Figure::Throughput => "throughput",
            Figure::Cpu => "CPU per key",
            Figure::P50 => "p50",
            Figure::P99 => "p99",
            Figure::P999 => "p99.9",
            other => other.title(),
        }
    }

    fn of(self, run: &LoadResult) -> f64 {
        let share = || run.server.expect("the server's process is known").per(run.figures.keys);
        match self {
            Figure::Throughput => run.rate(),
            Figure::Cpu => share().total_us,
            Figure::UserCpu => share().user_us,
            Figure::SystemCpu => share().system_us,
            Figure::P50 => run.percentile_us(50.0),
            Figure::P99 => run.percentile_us(99.0),
            Figure::P999 => run.percentile_us(99.9),
            Figure::Misses => run.figures.misses as f64,
            Figure::Errors => run.figures.errors as f64,
        }
    }
}

impl ContenderResult {
    /// A contender without rounds.
    pub fn new(name: &str) -> ContenderResult {
        ContenderResult { name: name.to_string(), runs: Vec::new() }
    }

    /// The median of all rounds, or their sum for counts.
    pub fn figure(&self, figure: Figure) -> f64 {
        let figures = self.runs.iter().map(|run| figure.of(run));
        match figure {
            Figure::Misses | Figure::Errors => figures.sum(),
            _ => median(figures.collect()),
        }
    }

    /// The ratio of this contender's `figure` to that of `other`.
    pub fn ratio(&self, other: &ContenderResult, figure: Figure, goal: Option<Goal>) -> Ratio {
        let slices = self.runs.iter().zip(&other.runs);
        let ratios = slices.map(|(run, other)| figure.of(run) / figure.of(other)).collect();
        let ratio =
            estimate(format!("{}, {}/{}", figure.name(), self.name, other.name), ratios, goal);
        // A few long rounds have no interval.
        let is_sliced = self.runs.iter().all(|run| run.seconds < 1.0);
        Ratio { interval: ratio.interval.filter(|_| is_sliced), ..ratio }
    }

    /// The median ratio of each round to the same round of `other`. If the machine becomes slower
    /// from round to round, that affects both.
    pub fn ratio_to(&self, other: &ContenderResult, figure: Figure) -> f64 {
        self.ratio(other, figure, None).value
    }

    /// Latency percentiles of all rounds together.
    pub fn latency_curve(&self) -> Curve {
        let mut runs = self.runs.iter();
        let mut all = runs.next().expect("there is at least one round").figures.clone();
        runs.for_each(|run| all.add(&run.figures));
        Curve {
            plot: PlotKind::LatencyByPercentile,
            name: self.name.clone(),
            points: all.percentiles_us(),
        }
    }
}

/// One line per contender. Columns of counts are omitted if all counts are zero.
pub fn table(results: &[ContenderResult], figures: &[Figure]) -> Table {
    let mut figures = figures.to_vec();
    for count in [Figure::Misses, Figure::Errors] {
        if results.iter().any(|result| result.figure(count) > 0.0) {
            figures.push(count);
        }
    }
    let columns = figures.iter().map(|figure| figure.title()).collect();
    let line = |result: &ContenderResult| {
        (result.name.clone(), figures.iter().map(|figure| result.figure(*figure)).collect())
    };
    Table { columns, lines: results.iter().map(line).collect() }
}

/// The ratio of the first contender's `figure` to that of each other one, with its goal.
pub fn ratios(
    results: &[ContenderResult],
    figure: Figure,
    goals: &[(Program, Goal)],
) -> Vec<Ratio> {
    let [first, others @ ..] = results else { return Vec::new() };
    let goal = |other: &ContenderResult| {
        goals.iter().find(|(program, _)| program.name() == other.name).map(|(_, goal)| *goal)
    };
    others.iter().map(|other| first.ratio(other, figure, goal(other))).collect()
}

/// The median. For an even number of figures, it is the mean of the middle two.
pub fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    if figures.len() % 2 == 1 {
        figures[middle]
    } else {
        (figures[middle - 1] + figures[middle]) / 2.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(vec![5.0]), 5.0);
    }
}
