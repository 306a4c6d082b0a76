//! The reports that a node has collected from all nodes of its cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use super::hot::{HOT_ROWS, HotPrefix, HotRow};
use crate::events::Event;
use crate::history::ChartPeriod;
use crate::report::{MonitorReport, add_event, second};

/// Nodes whose reports are kept: all that are shown, and as many that have left the cluster.
const NODES_MAX: usize = 2 * super::SHOWN_NODES_MAX;
/// A smaller difference between two clocks may be the delay of a report, and is not corrected.
const CLOCK_TOLERANCE_MILLIS: u64 = 2500;
/// Each report overlaps the previous one by this time, so that delays cause no gaps.
const OVERLAP_SECONDS: u32 = 4;

/// The reports of all nodes by address, including this one. The history of a failed node is kept
/// for an hour. All times are Unix milliseconds of this node's clock.
#[derive(Default)]
pub struct CollectedReports(pub(super) BTreeMap<String, MergedReport>);

/// All reports of one node, merged.
#[derive(Default)]
pub(super) struct MergedReport {
    /// Its times are converted to this node's clock.
    pub report: MonitorReport,
    /// Why the last request has failed.
    pub error: Option<String>,
    /// Seconds to add to the node's times.
    shift: i32,
}

impl CollectedReports {
    /// How many seconds the next report of a node must cover.
    pub fn missing_seconds(&self, address: &str, millis: u64) -> u32 {
        let latest = self.0.get(address).and_then(|node| node.report.history.latest());
        latest
            .map_or(u32::MAX, |latest| second(millis).saturating_sub(latest.time) + OVERLAP_SECONDS)
    }

    /// Adds the report of a node, or the reason why there is none.
    pub fn add(&mut self, address: &str, report: Result<MonitorReport, String>, millis: u64) {
        let node = self.0.entry(address.to_owned()).or_default();
        node.error = report.map(|report| node.merge(report, millis)).err();
        node.report.millis = millis;
        let oldest = self.0.values().map(|node| node.report.millis).min().unwrap_or(millis);
        if self.0.len() > NODES_MAX || second(millis - oldest) > ChartPeriod::Hour.seconds() {
            self.0.retain(|_, node| node.report.millis != oldest);
        }
    }

    /// Notes that a node is down or was removed. Its history remains for an hour.
    pub fn retire(&mut self, address: &str) {
        if let Some(node) = self.0.get_mut(address) {
            node.error = Some("it was down a moment ago".to_owned());
        }
    }

    /// Removes the history of a node whose reports are no longer collected.
    pub fn forget(&mut self, address: &str) {
        self.0.remove(address);
    }

    /// The nodes whose last request has succeeded.
    pub(super) fn answering(&self) -> impl Iterator<Item = (&String, &MonitorReport)> {
        let nodes = self.0.iter().filter(|(_, node)| node.error.is_none());
        nodes.map(|(address, node)| (address, &node.report))
    }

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

impl MergedReport {
    fn merge(&mut self, new: MonitorReport, millis: u64) {
        if self.convert(new.millis).abs_diff(millis) > CLOCK_TOLERANCE_MILLIS {
            self.shift = ((millis as f64 - new.millis as f64) / 1000.0).round() as i32;
        }
        let mut old = std::mem::take(&mut self.report);
        old.history.append(new.history, self.shift);
        self.report = MonitorReport {
            history: old.history,
            own_events: self.merge_events(old.own_events, new.own_events),
            cluster_events: self.merge_events(old.cluster_events, new.cluster_events),
            ..new
        };
    }

    fn merge_events(&self, mut events: VecDeque<Event>, new: VecDeque<Event>) -> VecDeque<Event> {
        for event in new {
            let millis = self.convert(event.millis);
            if events.back().is_none_or(|last| last.millis < millis) {
                add_event(&mut events, millis, event.notice);
            }
        }
        events
    }

    fn convert(&self, millis: u64) -> u64 {
        millis.saturating_add_signed(i64::from(self.shift) * 1000)
    }
}
