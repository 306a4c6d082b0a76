//! The hottest keys, prefixes and slots of all nodes together.

use serde::{Deserialize, Serialize};

/// Rows in the lists of hot keys, prefixes and slots.
pub const HOT_ROWS: usize = 8;
/// Prefixes that a node reports. One that is hot in the sum may rank lower at some nodes.
pub const REPORTED_PREFIXES: usize = 4 * HOT_ROWS;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HotRow {
    pub name: String,
    pub node: String,
    pub requests_per_second: u64,
}

/// A prefix with the sum of its requests at all nodes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HotPrefix {
    pub name: String,
    pub requests_per_second: u64,
}
