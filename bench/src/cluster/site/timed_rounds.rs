//! Repeats one fault in a cluster under writes, and reports its times and the lost writes.

use std::time::Duration;

use super::ClusterSite;
use super::healing::{SiteRoles, await_whole};
use super::key_ledger::{AllowedLosses, KeyLedger};
use crate::compare::row::{Goal, Ratio, RowResult};
use crate::error::BenchError;
use crate::progress::print_status;

/// The results of the rounds in one or more clusters.
#[derive(Default)]
pub struct TimedRounds {
    /// For each round, its times in milliseconds.
    times: Vec<Vec<f64>>,
    /// Number of acknowledged writes.
    pub acknowledged: usize,
    lost: usize,
    failed: usize,
    notes: Vec<String>,
}

impl TimedRounds {
    /// Forms the cluster, and calls `disturb` for each round. It injects the fault, repairs it, and
    /// returns its times. A violation ends the rounds. The logs are saved then, and after a time
    /// above `goal`.
    pub fn run(
        site: &mut ClusterSite,
        rounds: impl Iterator<Item = usize>,
        goal: Duration,
        disturb: impl Fn(&mut ClusterSite, &SiteRoles, usize) -> Result<Vec<Duration>, BenchError>,
    ) -> Result<TimedRounds, BenchError> {
        let mut results = TimedRounds::default();
        let outcome = site.form().and_then(|()| {
            let (mut ledger, targets) = (KeyLedger::fill(site)?, site.targets());
            for round in rounds {
                let roles = await_whole(site)?;
                let (times, writes) = ledger.write_during(&targets, WRITE_PAUSE, || {
                    std::thread::sleep(LEAD_TIME);
                    let times = disturb(site, &roles, round)?;
                    await_whole(site).map(|_| times)
                });
                let times = times?;
                let text = format!("round {}: {times:.2?}", round + 1);
                print_status(&text);
                if times.iter().any(|time| *time > goal) {
                    results.notes.push(site.save_logs(&text));
                }
                results.times.push(times.iter().map(|it| it.as_secs_f64() * 1000.0).collect());
                let target = &targets[round % targets.len()];
                let findings = ledger.check(target, &writes, &AllowedLosses::default())?;
                results.acknowledged += findings.acknowledged;
                results.lost += findings.lost.len() + findings.returned.len();
                findings.problem().map_or(Ok(()), |it| Err(BenchError::Violation(it)))?;
            }
            Ok(())
        });
        match outcome {
            Err(BenchError::Violation(problem)) => {
                results.failed += 1;
                results.notes.push(site.save_logs(&problem));
            }
            outcome => outcome?,
        }
        Ok(results)
    }

    /// Adds the rounds of another cluster.
    pub fn merge(mut self, other: TimedRounds) -> TimedRounds {
        self.times.extend(other.times);
        self.notes.extend(other.notes);
        self.acknowledged += other.acknowledged;
        self.lost += other.lost;
        self.failed += other.failed;
        self
    }

    /// One of the times of each round, in milliseconds.
    pub fn times(&self, index: usize) -> Vec<f64> {
        self.times.iter().map(|times| times[index]).collect()
    }

    /// A result without a table. `names` has a name for each time of a round.
    pub fn row_result(&self, names: &[&str], goal: Duration) -> RowResult {
        let longest = names.iter().enumerate().map(|(index, name)| Ratio {
            name: format!("longest time in seconds until {name}"),
            value: self.times(index).into_iter().fold(f64::NAN, f64::max) / 1000.0,
            goal: Some(Goal::AtMost(goal.as_secs_f64())),
            interval: None,
        });
        let forbidden = [("lost writes", self.lost), ("failed runs", self.failed)]
            .map(|(name, count)| Ratio::from((name, count as f64, Some(Goal::AtMost(0.0)))));
        RowResult {
            ratios: longest.chain(forbidden).collect(),
            notes: self.notes.clone(),
            ..RowResult::default()
        }
    }
}

/// Between two writes of the client at each node.
const WRITE_PAUSE: Duration = Duration::from_millis(10);
/// How long clients write before the fault.
const LEAD_TIME: Duration = Duration::from_millis(300);
