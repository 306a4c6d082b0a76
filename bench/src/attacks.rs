//! `ringbench attacks`: the effect of hostile clients on a server's memory and on its other
//! clients.
//!
//! ```text
//! attacks -> rows: the attacks as data -> siege   servers, each attack at three sizes of `-m`
//!                                          |-> attackers   many connections, one thread
//!                                          '-> bystander   one honest client at a fixed rate
//! ```

mod attackers;
mod bystander;
mod measurement;
mod rows;

use clap::Args;

use crate::compare::row::Row;
use crate::compare::rows::{RowsArgs, measure};
use crate::compare::setup::Site;
use crate::error::BenchError;

/// Options of `ringbench attacks`.
#[derive(Args, Debug)]
pub struct AttacksArgs {
    #[command(flatten)]
    site: Site,
    #[command(flatten)]
    rows: RowsArgs,
}

/// Runs the command. Each attack lasts `--seconds` per server, size and round.
pub fn run(args: &AttacksArgs) -> Result<(), BenchError> {
    let rows = args.rows.choose(FAMILIES)?;
    let report = measure(rows, &args.rows.setup(&args.site)?)?;
    args.rows.print(&report)
}

const FAMILIES: &[&[Row]] = &[rows::ROWS];

#[cfg(test)]
mod tests {
    #[test]
    fn every_attack_is_found_by_its_name() {
        crate::compare::rows::assert_names(super::FAMILIES);
    }
}
