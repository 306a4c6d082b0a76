//! The histories of nodes, added up for charts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::CollectedReports;
use crate::history::{ChartPeriod, Sample};
use crate::latency::quantile;

/// Computes a figure. `None`: it is not defined, like the hit ratio without reads.
type Formula = fn(&Sample) -> Option<f32>;

/// The figures that charts and tables show. Counts are per second.
const FIGURES: [(&str, Formula); 16] = [
    ("reads", |sample| Some(sample.hits + sample.misses)),
    ("writes", |sample| Some(sample.writes)),
    ("hit_ratio", |sample| Some(sample.hits / (sample.hits + sample.misses))),
    ("copy_reads", |sample| Some(sample.copy_reads)),
    ("replica_reads", |sample| Some(sample.replica_reads)),
    ("forwarded", |sample| Some(sample.forwarded)),
    ("other_zone_reads", |sample| Some(sample.other_zone_reads)),
    ("p50_us", |sample| quantile(&sample.latency, 0.5)),
    ("p99_us", |sample| quantile(&sample.latency, 0.99)),
    ("p999_us", |sample| quantile(&sample.latency, 0.999)),
    ("evictions", |sample| Some(sample.evictions)),
    ("errors", |sample| Some(sample.errors)),
    ("cores", |sample| Some(sample.cores)),
    ("memory_bytes", |sample| Some(sample.memory_bytes)),
    ("limit_bytes", |sample| Some(sample.limit_bytes)),
    ("lag_us", |sample| Some(sample.lag_millis * 1000.0)),
];

/// Computes a figure, without digits that would only make the response longer.
fn compute(formula: Formula, sample: &Sample) -> Option<f64> {
    let value = f64::from(formula(sample).filter(|value| value.is_finite())?);
    Some(if value < 10.0 { (value * 1000.0).round() / 1000.0 } else { value.round() })
}

/// The defined figures of a sample, by name.
pub(super) fn figures(sample: &Sample) -> BTreeMap<String, f64> {
    let defined = FIGURES
        .iter()
        .filter_map(|(name, formula)| Some(((*name).to_owned(), compute(*formula, sample)?)));
    defined.collect()
}

/// Which charts an overview contains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ChartQuery {
    /// The period.
    pub period: ChartPeriod,
    /// The address of one node. By default, all nodes together.
    pub node: Option<String>,
    /// Only samples after this Unix time, for a reader that has the earlier ones.
    pub after: u32,
}

/// The values of each figure over time.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Charts {
    /// Length of the period.
    pub seconds: u32,
    /// Seconds between two samples.
    pub step: u32,
    /// Unix times, ascending.
    pub times: Vec<u32>,
    /// By the name of the figure, one value for each time.
    pub values: BTreeMap<String, Vec<Option<f64>>>,
}

impl CollectedReports {
    /// The last step that all answering nodes have reported. Later sums would be too low.
    pub(super) fn complete_until(&self, period: ChartPeriod) -> Option<u32> {
        let latest = self.answering().filter_map(|(_, report)| report.history.of(period).back());
        latest.map(|sample| sample.time).min()
    }

    pub(super) fn charts(&self, query: &ChartQuery) -> Charts {
        let period = query.period;
        let end = self.complete_until(period).unwrap_or(0);
        let is_wanted = |address| query.node.as_ref().is_none_or(|node| node == address);
        let mut sums = BTreeMap::<u32, Sample>::new();
        // Each node has dropped the samples that are too old by its own latest one.
        let newest = self.0.values().filter_map(|node| node.report.history.of(period).back());
        let after = newest
            .map(|sample| sample.time.saturating_sub(period.seconds()))
            .fold(query.after, u32::max);
        for (_, node) in self.0.iter().filter(|(address, _)| is_wanted(*address)) {
            let samples = node.report.history.of(period).iter().rev();
            for sample in
                samples.take_while(|sample| sample.time > after).filter(|sample| sample.time <= end)
            {
                sums.entry(sample.time).or_default().add(sample, 1.0);
            }
        }
        let column = |formula| sums.values().map(|sum| compute(formula, sum)).collect();
        Charts {
            seconds: period.seconds(),
            step: period.step(),
            times: sums.keys().copied().collect(),
            values: FIGURES.map(|(name, formula)| (name.to_owned(), column(formula))).into(),
        }
    }
}
