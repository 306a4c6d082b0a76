//! `ringbench compare`: compares ringcached with memcached, the floor and Redis.
//!
//! Each file in `compare/` has a table of related rows. To add a row, add a line to a table. To add
//! a file, also add a line to [`ROW_TABLES`].
//!
//! ```text
//! requests, latency, ...    the tables of rows
//! cpu                       the rows that use memtier_benchmark
//! row, rows                 the types of a row and its result; selecting and running rows
//! setup                     starts the servers
//! slices                    short turns of the servers, and confidence intervals
//! rounds                    measures servers alternately, and computes medians
//! report                    text, JSON and Markdown
//! ```

mod capacity;
mod cpu;
pub mod fleet;
mod latency;
mod misses;
mod monitoring;
mod remote;
pub mod report;
pub mod requests;
pub mod rounds;
pub mod row;
pub mod rows;
mod scaling;
pub mod setup;
mod slices;
mod tls;
mod writes;

use std::path::{Path, PathBuf};

use clap::Args;

use crate::error::BenchError;
use cpu::CpuRowsArgs;
use row::Row;
use rows::{RowsArgs, choose, measure};
use setup::{ExtraArgs, ProgramArgs, Setup, find_program, program};

/// Options of `ringbench compare`.
#[derive(Args, Debug)]
pub struct CompareArgs {
    #[command(flatten)]
    programs: ProgramArgs,
    /// The redis-server to measure against; by default the installed one, if any
    #[arg(long)]
    redis: Option<PathBuf>,
    #[command(flatten)]
    extra: ExtraArgs,
    #[command(flatten)]
    rows: RowsArgs,
    #[command(flatten)]
    cpu: CpuRowsArgs,
    /// Folder with the traces that the row `misses` replays
    #[arg(long)]
    traces: Option<PathBuf>,
    /// Write the plots of all rows into this folder, as SVG
    #[arg(long)]
    plots: Option<PathBuf>,
}

/// Runs the command. The report is printed after all rows are measured, so a comparison that fails
/// reports nothing. Only the CPU rows also print a line each to stderr.
pub fn run(args: &CompareArgs) -> Result<(), BenchError> {
    let has_only_cpu_rows = args.cpu.has_names() && !args.rows.has_names();
    let rows = if has_only_cpu_rows { Vec::new() } else { args.rows.choose(ROW_TABLES)? };
    let redis = match &args.redis {
        Some(path) => Some(program(path)?),
        None => find_program(Path::new("redis-server")),
    };
    let traces = args.traces.as_deref().map(folder).transpose()?;
    let extra_arguments = args.extra.split();
    let setup = Setup { extra_arguments, redis, traces, ..args.rows.setup(&args.programs)? };
    let cpu_rows = args.cpu.choose(&setup, args.rows.has_names())?;
    let mut report = measure(rows, &setup)?;
    cpu_rows.measure(&setup, &mut report)?;
    if let Some(folder) = &args.plots {
        report.draw(folder)?;
    }
    args.rows.print(&report)
}

fn folder(path: &Path) -> Result<PathBuf, BenchError> {
    let missing = || BenchError::Usage(format!("there is no folder {}", path.display()));
    path.is_dir().then(|| path.to_path_buf()).ok_or_else(missing)
}

const ROW_TABLES: &[&[Row]] = &[
    requests::ROWS,
    latency::ROWS,
    remote::ROWS,
    capacity::ROWS,
    misses::ROWS,
    writes::ROWS,
    tls::ROWS,
    monitoring::ROWS,
    scaling::ROWS,
];

/// The rows with these names; without names, all rows.
pub fn chosen(names: &[String]) -> Result<Vec<&'static Row>, BenchError> {
    choose(ROW_TABLES, names)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_row_is_found_by_its_name() {
        super::rows::assert_names(super::ROW_TABLES);
    }
}
