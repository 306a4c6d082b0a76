//! The row for acknowledged writes: clients continuously set, delete, increment and touch records.
//! After each disturbance, every record must match the clients' ledgers.

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::fault::Fault;
use ringcache_test_support::writers::{OutcomeCounts, WriterPlan, Writers};

use super::ClusterSetup;
use super::guarantees::{CheckResult, CheckedClients, check, merge_results};
use crate::compare::row::{Row, RowOutcome};
use crate::error::BenchError;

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
    let (stopping, serving): (Vec<Fault>, Vec<Fault>) = setup
        .disturbances
        .iter()
        .copied()
        // The ledger has absolute expiry times, which a node with a wrong clock would misread.
        .filter(|disturbance| *disturbance != Fault::ClockStep)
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

    fn start(nodes: &Cluster, seed: u64) -> Result<Writers, BenchError> {
        Ok(Writers::start(WriterPlan::busy(WRITERS, seed), nodes.targets()))
    }

    fn check(&mut self, nodes: &Cluster) -> Result<CheckResult, BenchError> {
        let (discrepancies, report) = Writers::check(self, nodes.node(0))?;
        let OutcomeCounts { acked, in_doubt, refused, no_memory, unanswered } = report.count;
        let mut violations = [report.violations, discrepancies.violations].concat();
        let figures = [
            acked,
            in_doubt + unanswered,
            refused + no_memory,
            discrepancies.lost.len() as u64,
            violations.len() as u64,
        ];
        violations.extend(discrepancies.old.into_iter().chain(discrepancies.gone));
        violations.truncate(REPORTED_MAX);
        Ok(CheckResult { figures: figures.map(|figure| figure as f64).to_vec(), violations })
    }
}

const WRITERS: u32 = 4;
/// Maximum number of violations in a report.
const REPORTED_MAX: usize = 5;
