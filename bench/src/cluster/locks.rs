//! The rows for locks.
//!
//! ```text
//! campaign -> faults                      injects faults into several clusters
//!    |------> contenders -> commands      clients that compete for locks, and record their grants
//!    '------> history                     checks the grants
//! speed ----> bench/lockload              cycles per second, beside etcd
//! ```

mod campaign;
mod commands;
mod contenders;
mod history;
mod speed;

use std::path::PathBuf;

use clap::Args;
use ringcache_test_support::fault::Fault;

use super::{ClusterSetup, fault_parser};
use crate::compare::row::Row;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[
    Row {
        name: "locks",
        title: "4 nodes in each mode, clients at all nodes compete for 8 locks during faults: \
                never two owners, and tokens grow",
        measure: campaign::measure,
    },
    Row {
        name: "lock-speed",
        title: "acquire and release: 3 nodes with semi-sync and 2 replicas, and 3 members of etcd",
        measure: speed::measure,
    },
];

/// Options of the rows `locks` and `lock-speed`.
#[derive(Args, Clone, Debug, Default)]
pub struct LockArgs {
    /// Faults of the row `locks`; by default, all
    #[arg(long, value_delimiter = ',', value_parser = fault_parser(Fault::OF_LOCKS))]
    lock_faults: Vec<Fault>,
    /// Run the row `locks` with ordinary keys, to see that it detects violations
    #[arg(long)]
    plain_keys: bool,
    /// The client of the row `lock-speed`, built from bench/lockload; by default, the one next to
    /// ringcached
    #[arg(long)]
    lockload: Option<PathBuf>,
    /// The etcd of the row `lock-speed`; by default, the one in PATH
    #[arg(long)]
    etcd: Option<PathBuf>,
}
