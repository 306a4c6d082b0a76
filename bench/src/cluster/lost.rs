//! The row for acknowledged writes: clients continuously set, delete, increment and touch records.
//! After each disturbance, every record must match the clients' ledgers.

use super::ClusterSetup;
use super::disturbance::Disturbance;
use super::guarantees::{CheckResult, CheckedClients, check, merge_results};
use super::nodes::ClusterNodes;
use crate::compare::row::{Row, RowOutcome};
use crate::error::BenchError;
use crate::faults::writers::{OutcomeCounts, Writers};

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "lost",
    title: "6 nodes, 4 clients that write, semi-sync: \
            all records are compared with a ledger after each disturbance",
    measure,
}];

/// In `serve` mode, clients of a primary that was replaced can read stale values while it is cut
/// off. So the disturbances that leave such a primary are tested in `stop` mode.
fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let (stopping, serving): (Vec<Disturbance>, Vec<Disturbance>) = setup
        .disturbances
        .iter()
        .copied()
        // The ledger has absolute expiry times, which a node with a wrong clock would misread.
        .filter(|disturbance| *disturbance != Disturbance::ClockStep)
        .partition(|disturbance| disturbance.leaves_old_primary());
    let mut row_results = Vec::new();
    for (disturbances, flags) in [(serving, ""), (stopping, "--without-majority stop")] {
        if !disturbances.is_empty() {
            row_results.push(check::<Writers>(setup, &disturbances, flags)?);
        }
    }
    Ok(merge_results(setup, row_results))
}

impl CheckedClients for Writers {
    const FIGURES: &'static [&'static str] =
        &["acknowledged", "in doubt", "refused", "lost writes", "wrong replies"];
    const FORBIDDEN: &'static [&'static str] = &["lost writes", "wrong replies"];

    fn start(nodes: &ClusterNodes, seed: u64) -> Result<Writers, BenchError> {
        Ok(Writers::start_in_cluster(WRITERS, nodes.targets(), seed))
    }

    fn check(&mut self, nodes: &ClusterNodes) -> Result<CheckResult, BenchError> {
        let mut paused = self.pause();
        let discrepancies = paused.check_records(&nodes.read(self.keys())?);
        let (count, mut violations) = paused.take();
        let OutcomeCounts { acked, in_doubt, refused, unanswered } = count;
        violations.extend(discrepancies.violations);
        let figures = [
            acked,
            in_doubt + unanswered,
            refused,
            discrepancies.lost.len() as u64,
            violations.len() as u64,
        ];
        violations.extend(discrepancies.lost_histories);
        violations.truncate(REPORTED_MAX);
        Ok(CheckResult { figures: figures.map(|figure| figure as f64).to_vec(), violations })
    }
}

const WRITERS: u32 = 4;
/// Maximum number of violations in a report.
const REPORTED_MAX: usize = 5;
