//! The rows for backups of a whole cluster with `ringcache-bridge`.
//!
//! - `campaign`: backups during kills and moves, compared with a `ledger` after their restore.
//! - `speed`: the time and memory of backups and restores, and their effect on gets.
//! - `tool`: runs the bridge.

mod campaign;
mod ledger;
mod speed;
mod tool;

use super::ClusterSetup;
use crate::compare::row::Row;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[
    Row {
        name: "backups",
        title: "3 primaries are backed up during writes, kills and moves, \
                and restored into 5 nodes with another secret",
        measure: campaign::measure,
    },
    Row {
        name: "backup-speed",
        title: "3 nodes, values of 1000 B: backup, restore, and gets meanwhile",
        measure: speed::measure,
    },
];
