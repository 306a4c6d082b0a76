//! The hottest keys, prefixes and slots of all nodes together.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::CollectedReports;
use crate::report::MonitorReport;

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

impl CollectedReports {
    pub(super) fn hottest(&self, of: fn(&MonitorReport) -> Vec<(String, u64)>) -> Vec<HotRow> {
        let rows = self.answering().flat_map(|(node, report)| {
            let row = |(name, requests_per_second)| HotRow {
                name,
                node: node.clone(),
                requests_per_second,
            };
            of(report).into_iter().map(row)
        });
        let mut rows: Vec<HotRow> = rows.collect();
        rows.sort_by_key(|row| Reverse(row.requests_per_second));
        rows.truncate(HOT_ROWS);
        rows
    }

    pub(super) fn hottest_prefixes(&self) -> Vec<HotPrefix> {
        let mut sums = BTreeMap::<&str, u64>::new();
        for (name, rate) in self.answering().flat_map(|(_, report)| &report.hot.prefixes) {
            let sum = sums.entry(name).or_default();
            *sum = sum.saturating_add(*rate);
        }
        let row = |(name, requests_per_second): (&str, u64)| HotPrefix {
            name: name.to_owned(),
            requests_per_second,
        };
        let mut rows: Vec<HotPrefix> = sums.into_iter().map(row).collect();
        rows.sort_by_key(|row| Reverse(row.requests_per_second));
        rows.truncate(HOT_ROWS);
        rows
    }
}
