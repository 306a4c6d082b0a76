//! The row for memory: the overhead per record in a full cache, and the memory that the process
//! uses in addition to `-m`.

use super::row::{Finding, Goal, Outcome, Ratio, Row, Table};
use super::setup::{Program, Setup};
use crate::error::BenchError;
use crate::fill::{FillResult, fill};

/// The rows that this module measures.
pub const ROWS: &[Row] = &[Row {
    name: "memory",
    title: "records of 20-byte keys and 10, 64, 200 and 1000 B that a full cache of -m 256 holds",
    measure: memory,
}];

/// The results do not depend on time, so each cache is filled only once.
fn memory(setup: &Setup) -> Result<Outcome, BenchError> {
    let columns = vec!["records", "overhead, bytes", "RSS over -m, MiB", "refused sets"];
    let mut finding = Finding { table: Table { columns, lines: Vec::new() }, ..Finding::default() };
    for value_bytes in VALUES_BYTES {
        for program in [Program::Ringcached, Program::Memcached] {
            let mut launch = setup.launch();
            launch.memory_mib = MEMORY_MIB;
            let server = setup.start(program, &launch)?;
            let full = fill(&server, (MEMORY_MIB as u64) << 20, value_bytes)?;
            let beside_mib = resident_beside_mib(&full);
            let name = format!("{} {value_bytes} B", program.name());
            let figures =
                vec![full.records as f64, full.overhead_bytes, beside_mib, full.refused as f64];
            finding.table.lines.push((name, figures));
            if program == Program::Ringcached {
                finding.ratios.push(judged(
                    "overhead in bytes",
                    value_bytes,
                    full.overhead_bytes,
                    44.0,
                ));
                finding.ratios.push(judged("RSS over -m in MiB", value_bytes, beside_mib, 24.0));
            }
        }
    }
    Ok(Outcome::Found(finding))
}

fn resident_beside_mib(full: &FillResult) -> f64 {
    full.resident_bytes as f64 / f64::from(1 << 20) - MEMORY_MIB as f64
}

fn judged(what: &str, value_bytes: usize, value: f64, most: f64) -> Ratio {
    Ratio {
        name: format!("{what}, ringcached, {value_bytes} B"),
        value,
        goal: Some(Goal::AtMost(most)),
    }
}

const MEMORY_MIB: usize = 256;
const VALUES_BYTES: [usize; 4] = [10, 64, 200, 1000];
