//! `ringbench attacks`: the effect of hostile clients on a server's memory and on its other
//! clients.
//!
//! ```text
//! rows           the attacks, as data
//! measurement    runs one attack on both servers, at three sizes of `-m`
//! attackers      the hostile connections, driven by one thread
//! bystander      one well-behaved client at a fixed rate
//! ```

mod attackers;
mod bystander;
mod measurement;
mod rows;

use clap::Args;

use crate::compare::row::Row;
use crate::compare::rows::{RowsArgs, measure};
use crate::compare::setup::{ExtraArgs, ProgramArgs, Setup};
use crate::error::BenchError;

/// Options of `ringbench attacks`.
#[derive(Args, Debug)]
pub struct AttacksArgs {
    #[command(flatten)]
    programs: ProgramArgs,
    #[command(flatten)]
    extra: ExtraArgs,
    #[command(flatten)]
    rows: RowsArgs,
}

/// Runs the command. Each attack lasts `--seconds` per server, size and round.
pub fn run(args: &AttacksArgs) -> Result<(), BenchError> {
    let rows = args.rows.choose(ROW_TABLES)?;
    let setup = Setup { extra_arguments: args.extra.split(), ..args.rows.setup(&args.programs)? };
    let report = measure(rows, &setup)?;
    args.rows.print(&report)
}

const ROW_TABLES: &[&[Row]] = &[rows::ROWS];

#[cfg(test)]
mod tests {
    #[test]
    fn every_attack_is_found_by_its_name() {
        crate::compare::rows::assert_names(super::ROW_TABLES);
    }
}
