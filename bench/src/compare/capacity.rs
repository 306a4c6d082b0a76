//! The row for capacity: how many records of one size fit into a gibibyte of `-m`.

use super::row::{Goal, Row, RowOutcome, RowResult};
use super::setup::{Launch, Program, Setup};
use crate::error::BenchError;
use crate::fill::fill;

/// The rows that this module measures.
pub const ROWS: &[Row] = &[Row {
    name: "capacity",
    title: "a full -m 1024 with keys of 20 B, and values of 100 B or 1000 B: records",
    measure: capacity,
}];

const MEMORY_MIB: usize = 1024;

/// One round is enough, because the requests and their order are fixed.
fn capacity(setup: &Setup) -> Result<RowOutcome, BenchError> {
    let launch = Launch { memory_mib: MEMORY_MIB, ..setup.launch() };
    let mut result = RowResult::default();
    result.table.columns = vec!["records", "resident MiB"];
    for value_bytes in [100, 1000] {
        let mut records = Vec::new();
        for program in [Program::Ringcached, Program::Memcached] {
            let server = setup.start(program, &launch)?;
            let full = fill(&server, (MEMORY_MIB as u64) << 20, value_bytes)?;
            let figures = vec![full.records as f64, (full.resident_bytes >> 20) as f64];
            result.table.lines.push((format!("{value_bytes} B, {}", program.name()), figures));
            records.push(full.records as f64);
        }
        let name = format!("records of {value_bytes} B, ringcached/memcached");
        result.ratios.push((&*name, records[0] / records[1], Some(Goal::AtLeast(1.0))).into());
    }
    Ok(RowOutcome::Measured(result))
}
