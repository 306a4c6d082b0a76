//! `ringbench replicate`: the cost of replication for a primary, the speed of a full copy, and the
//! amount of data sent. It runs real servers over loopback. As in `compare`, each row has a goal.
//!
//! ```text
//! cost, copying, storm, resync, window    the tables of rows
//! nodes                                   starts primaries and replicas
//! ```

mod copying;
mod cost;
mod nodes;
mod resync;
mod storm;
mod window;

use clap::Args;

use crate::compare::row::Row;
use crate::compare::rows::{RowsArgs, measure};
use crate::compare::setup::ProgramArgs;
use crate::error::BenchError;
pub use copying::tcp_copy;

/// Options of `ringbench replicate`.
#[derive(Args, Debug)]
pub struct ReplicateArgs {
    #[command(flatten)]
    programs: ProgramArgs,
    #[command(flatten)]
    rows: RowsArgs,
}

/// Runs the command. Nothing is printed before every row is measured.
pub fn run(args: &ReplicateArgs) -> Result<(), BenchError> {
    let rows = args.rows.choose(ROW_TABLES)?;
    let report = measure(rows, &args.rows.setup(&args.programs)?)?;
    args.rows.print(&report)
}

const ROW_TABLES: &[&[Row]] = &[cost::ROWS, copying::ROWS, resync::ROWS, storm::ROWS, window::ROWS];

#[cfg(test)]
mod tests {
    #[test]
    fn every_row_is_found_by_its_name() {
        crate::compare::rows::assert_names(super::ROW_TABLES);
    }
}
