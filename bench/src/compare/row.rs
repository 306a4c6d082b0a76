//! A row is one named benchmark: a title, and a function that measures and returns a [`RowResult`].
//! Only `compare/report.rs` formats results.

use super::setup::Setup;
use crate::error::BenchError;
use crate::plot::Curve;

/// One row of a report: a load and its goals. `S` is the environment in which it is measured.
pub struct Row<S = Setup> {
    /// Name on the command line and in JSON.
    pub name: &'static str,
    /// Description of the load in one line.
    pub title: &'static str,
    /// Starts the servers, measures and stops them. Call it only from the main thread (see
    /// `start_server`).
    pub measure: fn(&S) -> Result<RowOutcome, BenchError>,
}

/// A row with its outcome.
pub struct MeasuredRow {
    /// Name on the command line and in JSON.
    pub name: &'static str,
    /// Description of the load in one line.
    pub title: &'static str,
    /// The results, or the reason why the row was skipped.
    pub outcome: RowOutcome,
}

/// The outcome of a row.
#[derive(Clone, Debug)]
pub enum RowOutcome {
    /// The row was measured.
    Measured(RowResult),
    /// The row can't be measured on this machine or with these options, for this reason.
    Skipped(String),
}

/// The results of a row.
#[derive(Clone, Debug, Default)]
pub struct RowResult {
    /// Figures of each server.
    pub table: Table,
    /// Ratios of Ringcached to the other servers. Those with a goal come first.
    pub ratios: Vec<Ratio>,
    /// Curves for the plots.
    pub curves: Vec<Curve>,
    /// Remarks for the reader, such as that a server is not installed.
    pub notes: Vec<String>,
}

/// One line per server or case, one figure per column.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// Names of the figures with their units.
    pub columns: Vec<&'static str>,
    /// The name of each line, and one figure per column.
    pub lines: Vec<(String, Vec<f64>)>,
}

/// A number that is compared with a goal. Usually it is a figure of one server divided by the same
/// figure of another one.
#[derive(Clone, Debug, PartialEq)]
pub struct Ratio {
    /// A name that is the same in every run, such as `CPU per key, ringcached/memcached`.
    pub name: String,
    /// The measured value, usually a quotient of medians.
    pub value: f64,
    /// The goal, if there is one.
    pub goal: Option<Goal>,
    /// The 95 % confidence interval, if the servers were measured in slices.
    pub interval: Option<[f64; 2]>,
}

impl From<(&str, f64, Option<Goal>)> for Ratio {
    fn from((name, value, goal): (&str, f64, Option<Goal>)) -> Ratio {
        Ratio { name: name.to_string(), value, goal, interval: None }
    }
}

/// The goal for a ratio.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// The ratio must not exceed this.
    AtMost(f64),
    /// The ratio must not be below this.
    AtLeast(f64),
}

impl Goal {
    /// Whether `value` meets the goal. NaN never does.
    pub fn is_met(self, value: f64) -> bool {
        match self {
            Goal::AtMost(most) => value <= most,
            Goal::AtLeast(least) => value >= least,
        }
    }
}

impl Ratio {
    /// Whether the goal is met; `None` without a goal, or if the measurement cannot tell.
    pub fn is_met(&self) -> Option<bool> {
        let goal = self.goal.filter(|_| !self.is_noisy())?;
        let [low, high] = self.interval.unwrap_or([self.value; 2]).map(|end| goal.is_met(end));
        (low == high).then_some(low)
    }

    /// Whether the interval is wider than a fifth of the value.
    pub fn is_noisy(&self) -> bool {
        self.interval.is_some_and(|[low, high]| high - low > self.value / 5.0)
    }

    /// The value with its interval.
    pub fn figure(&self) -> String {
        let interval = self.interval.map(|[low, high]| format!(" [{low:.2}, {high:.2}]"));
        let remark = if self.is_noisy() { " too noisy" } else { "" };
        format!("{:.2}{}{remark}", self.value, interval.unwrap_or_default())
    }
}

impl RowResult {
    /// Ratios whose goal is not met.
    pub fn missed_goals(&self) -> impl Iterator<Item = &Ratio> {
        self.ratios.iter().filter(|ratio| ratio.is_met() == Some(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goals_include_their_bound_and_refuse_nan() {
        assert!(Goal::AtMost(0.5).is_met(0.5) && !Goal::AtMost(0.5).is_met(0.51));
        assert!(Goal::AtLeast(2.0).is_met(2.0) && !Goal::AtLeast(2.0).is_met(1.99));
        assert!(!Goal::AtMost(1.0).is_met(f64::NAN) && !Goal::AtLeast(1.0).is_met(f64::NAN));
    }
}
