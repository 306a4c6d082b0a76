//! The row for memory: the overhead per record in a full cache, and the memory that the process
//! uses in addition to `-m`.

use super::row::{Goal, Ratio, Row, RowOutcome, RowResult, Table};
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
fn memory(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let columns = vec!["records", "overhead, bytes", "RSS over -m, MiB", "refused sets"];
    let mut row_result =
        RowResult { table: Table { columns, lines: Vec::new() }, ..RowResult::default() };
    for value_bytes in VALUES_BYTES {
        for program in [Program::Ringcached, Program::Memcached] {
            let mut launch = setup.launch();
            launch.memory_mib = MEMORY_MIB;
            let server = setup.start(program, &launch)?;
            let full = fill(&server, (MEMORY_MIB as u64) << 20, value_bytes)?;
            let excess_mib = resident_excess_mib(&full);
            let name = format!("{} {value_bytes} B", program.name());
            let figures =
                vec![full.records as f64, full.overhead_bytes, excess_mib, full.refused as f64];
            row_result.table.lines.push((name, figures));
            if program == Program::Ringcached {
                row_result.ratios.push(with_goal(
                    "overhead in bytes",
                    value_bytes,
                    full.overhead_bytes,
                    44.0,
                ));
                row_result.ratios.push(with_goal(
                    "RSS over -m in MiB",
                    value_bytes,
                    excess_mib,
                    24.0,
                ));
            }
        }
    }
    Ok(RowOutcome::Measured(row_result))
}

fn resident_excess_mib(full: &FillResult) -> f64 {
    full.resident_bytes as f64 / f64::from(1 << 20) - MEMORY_MIB as f64
}

fn with_goal(what: &str, value_bytes: usize, value: f64, most: f64) -> Ratio {
    Ratio {
        name: format!("{what}, ringcached, {value_bytes} B"),
        value,
        goal: Some(Goal::AtMost(most)),
        interval: None,
    }
}

const MEMORY_MIB: usize = 256;
const VALUES_BYTES: [usize; 4] = [10, 64, 200, 1000];
