//! Runs one attack on both servers at three sizes of `-m`, and compares the results with the goals.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::attackers::Attack;
use super::bystander::{BystanderResult, run_bystander};
use crate::client::{BlockingClient, append_set};
use crate::compare::row::{Goal, Ratio, RowOutcome, RowResult, Table};
use crate::compare::setup::{Launch, Program, Setup};
use crate::error::BenchError;
use crate::load::OTHER_FILES;
use crate::process::{allow_open_files, peak_resident_bytes, pin_thread};
use crate::reply::ReplyPart;

/// Records that are stored before an attack.
#[derive(Clone, Copy)]
pub struct StoredRecords {
    /// Number of records. Their keys are `value0`, `value1` and so on.
    pub records: usize,
    /// Length of each value.
    pub value_bytes: usize,
}

/// The figures of one server in one round.
struct Round {
    peak_mib: f64,
    p50_us: f64,
    p99_us: f64,
    failures: f64,
    closed: f64,
}

/// Measures an attack: ringcached and memcached in turn, at each size.
pub fn measure(
    setup: &Setup,
    attack: &Attack,
    stored: StoredRecords,
) -> Result<RowOutcome, BenchError> {
    allow_open_files(attack.connections as u64 + OTHER_FILES)?;
    let columns = vec!["peak MiB", "p50 us", "p99 us", "failures", "closed"];
    let mut row_result =
        RowResult { table: Table { columns, lines: Vec::new() }, ..RowResult::default() };
    for memory_mib in SIZES_MIB {
        let mut rounds = [Vec::new(), Vec::new()];
        for _ in 0..setup.rounds {
            for (program, rounds) in PROGRAMS.into_iter().zip(&mut rounds) {
                rounds.push(round(setup, program, memory_mib, attack, stored)?);
            }
        }
        let [ours, theirs] = rounds.map(|rounds| median(&rounds));
        row_result.ratios.extend(goal_ratios(memory_mib, &ours, &theirs));
        for (program, round) in PROGRAMS.into_iter().zip([ours, theirs]) {
            row_result
                .table
                .lines
                .push((format!("{} {memory_mib}", program.name()), round.figures()));
        }
    }
    Ok(RowOutcome::Measured(row_result))
}

fn goal_ratios(memory_mib: usize, ours: &Round, theirs: &Round) -> [Ratio; 3] {
    let allowed_mib = (memory_mib as f64 + BEYOND_LIMIT_MIB).max(theirs.peak_mib);
    let ratio = |name: &str, value, goal| Ratio {
        name: format!("{name}, -m {memory_mib}"),
        value,
        goal: Some(Goal::AtMost(goal)),
        interval: None,
    };
    [
        ratio("peak resident memory, measured/allowed", ours.peak_mib / allowed_mib, 1.0),
        ratio("bystander's p99, ringcached/memcached", ours.p99_us / theirs.p99_us, 2.0),
        ratio(
            "bystander's failures beyond memcached's",
            (ours.failures - theirs.failures).max(0.0),
            0.0,
        ),
    ]
}

fn round(
    setup: &Setup,
    program: Program,
    memory_mib: usize,
    attack: &Attack,
    stored: StoredRecords,
) -> Result<Round, BenchError> {
    let connections = ["-c".to_string(), (attack.connections as u64 + OTHER_FILES).to_string()];
    let launch = Launch { memory_mib, server_arguments: connections.to_vec(), ..setup.launch() };
    let server = setup.start(program, &launch)?;
    let target = server.address();
    prepare(&mut BlockingClient::connect(target)?, stored)?;
    let should_stop = AtomicBool::new(false);
    let on_client_cpu = || pin_thread(&[setup.client_cpu]);
    let (bystander, closed) = std::thread::scope(|scope| {
        let bystander_thread =
            scope.spawn(|| on_client_cpu().and_then(|()| run_bystander(target, &should_stop)));
        // The bystander connects first, so that it does not wait in the accept queue.
        std::thread::sleep(HEAD_START);
        let attack_thread =
            scope.spawn(|| on_client_cpu().and_then(|()| attack.run(target, &should_stop)));
        std::thread::sleep(setup.duration);
        should_stop.store(true, Ordering::Relaxed);
        let bystander = bystander_thread.join().expect("the thread does not panic")?;
        Ok::<_, BenchError>((bystander, attack_thread.join().expect("the thread does not panic")?))
    })?;
    let BystanderResult { latency_us, failures } = bystander;
    Ok(Round {
        peak_mib: peak_resident_bytes(server.pid())? as f64 / f64::from(1 << 20),
        p50_us: latency_us.value_at_quantile(0.5) as f64,
        p99_us: latency_us.value_at_quantile(0.99) as f64,
        failures: failures as f64,
        closed: closed as f64,
    })
}

fn prepare(client: &mut BlockingClient, stored: StoredRecords) -> Result<(), BenchError> {
    let value = vec![b'x'; stored.value_bytes];
    for number in 0..stored.records {
        let mut request = Vec::new();
        append_set(&mut request, format!("value{number}").as_bytes(), 0, &value);
        client.exchange(&request, 1, |part| Ok(matches!(part, ReplyPart::Line(_))))?;
    }
    Ok(())
}

impl Round {
    fn figures(&self) -> Vec<f64> {
        vec![self.peak_mib, self.p50_us, self.p99_us, self.failures, self.closed]
    }
}

/// Computes the median of each figure separately.
fn median(rounds: &[Round]) -> Round {
    let of = |figure: fn(&Round) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(figure).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Round {
        peak_mib: of(|round| round.peak_mib),
        p50_us: of(|round| round.p50_us),
        p99_us: of(|round| round.p99_us),
        failures: of(|round| round.failures),
        closed: of(|round| round.closed),
    }
}

const PROGRAMS: [Program; 2] = [Program::Ringcached, Program::Memcached];
const HEAD_START: Duration = Duration::from_millis(100);
const SIZES_MIB: [usize; 3] = [64, 256, 1024];
/// Memory that a node may use in addition to `-m`, whatever its clients do.
const BEYOND_LIMIT_MIB: f64 = 64.0;

#[cfg(test)]
mod tests {
    use super::*;

    fn round(peak_mib: f64, p99_us: f64, failures: f64) -> Round {
        Round { peak_mib, p50_us: 1.0, p99_us, failures, closed: 0.0 }
    }

    #[test]
    fn the_memory_goal_is_the_larger_of_limit_and_memcached() {
        let met = |ours, theirs| {
            goal_ratios(64, &ours, &theirs).map(|ratio| ratio.is_met() == Some(true))
        };
        assert_eq!(met(round(128.0, 20.0, 0.0), round(70.0, 10.0, 0.0)), [true; 3]);
        assert_eq!(met(round(129.0, 21.0, 1.0), round(70.0, 10.0, 0.0)), [false; 3]);
        assert_eq!(met(round(200.0, 10.0, 1.0), round(200.0, 10.0, 2.0)), [true; 3]);
    }

    #[test]
    fn the_median_is_taken_per_figure() {
        let middle = median(&[round(1.0, 9.0, 0.0), round(2.0, 8.0, 5.0), round(3.0, 7.0, 1.0)]);
        assert_eq!((middle.peak_mib, middle.p99_us, middle.failures), (2.0, 8.0, 1.0));
    }
}
