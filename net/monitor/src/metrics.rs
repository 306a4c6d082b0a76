//! The text of `/metrics`. `metrics/table.txt` lists the counters and gauges that no
//! [`Statistic`] declares.

use std::collections::HashMap;
use std::fmt::{self, Write};
use std::sync::LazyLock;

use crate::statistic::Statistic;

/// The two text formats that Prometheus reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsFormat {
    /// Prometheus text format 0.0.4.
    Prometheus,
    /// OpenMetrics 1.0.0.
    OpenMetrics,
}

impl MetricsFormat {
    /// The format that an `Accept` header prefers.
    pub fn accepted(header: &str) -> Self {
        let quality = |media_type: &str| {
            let offers = header.split(',').filter(|offer| offer.trim().starts_with(media_type));
            let qualities = offers.map(|offer| {
                offer.split(';').find_map(|part| part.trim().strip_prefix("q=")?.parse().ok())
            });
            qualities.map(|quality| quality.unwrap_or(1.0)).fold(0.0, f32::max)
        };
        match quality("application/openmetrics-text") > quality("text/plain") {
            true => Self::OpenMetrics,
            false => Self::Prometheus,
        }
    }

    /// The value of the `Content-Type` header.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// The values of metrics, by their source names in the second column of `metrics/table.txt`.
#[derive(Debug, Default)]
pub struct MetricSources<'s>(HashMap<&'s str, f64>);

impl<'s> MetricSources<'s> {
    /// Reads replies to `stats` commands. If a name appears twice, the first value counts.
    pub fn of_stats(replies: &'s str) -> Self {
        let lines =
            replies.lines().rev().filter_map(|line| line.strip_prefix("STAT ")?.split_once(' '));
        let number = |text: &str| match text {
            "yes" => Some(1.0),
            "no" => Some(0.0),
            _ => text.parse().ok(),
        };
        Self(lines.filter_map(|(name, value)| Some((name, number(value)?))).collect())
    }

    /// The value with this name.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.0.get(name).copied()
    }

    /// Adds a value that `stats` does not have.
    pub fn set(&mut self, name: &'s str, value: f64) {
        self.0.insert(name, value);
    }
}

/// A line of the table.
struct Row {
    name: &'static str,
    /// The name with its labels.
    series: &'static str,
    source: &'static str,
    help: &'static str,
}

static TABLE: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let lines = include_str!("metrics/table.txt").lines();
    let rows = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let mut columns = line.split('|').map(str::trim);
        let [series, source, help] = [(); 3].map(|()| columns.next().unwrap_or_default());
        Row { name: series.split('{').next().unwrap_or(series), series, source, help }
    });
    rows.collect()
});

/// The body of a response under construction. Labels and help texts are written unchanged, so they
/// must not come from users.
pub struct MetricsText {
    format: MetricsFormat,
    text: String,
}

impl MetricsText {
    /// Writes all metrics of the table for which `sources` has a value.
    pub fn new(format: MetricsFormat, sources: &MetricSources<'_>) -> Self {
        let mut metrics = Self { format, text: String::new() };
        for rows in TABLE.chunk_by(|one, next| one.name == next.name) {
            let values = rows.iter().filter_map(|row| Some((row, sources.get(row.source)?)));
            for (at, (row, value)) in values.enumerate() {
                if at == 0 {
                    metrics.describe(row.name, kind_of(row.name), rows[0].help);
                }
                metrics.line(format_args!("{} {value}", row.series));
            }
        }
        metrics
    }

    /// Writes the metric of a statistic, if it has one and `sources` has its value.
    pub fn statistic(&mut self, statistic: &Statistic, sources: &MetricSources<'_>) {
        let Some(name) = statistic.metric else { return };
        if let Some(value) = sources.get(&[Statistic::PREFIX, statistic.name].concat()) {
            self.describe(name, kind_of(name), statistic.description);
            self.line(format_args!("{name} {value}"));
        }
    }

    /// Writes a gauge of 1, whose information is in its labels.
    pub fn info(&mut self, name: &str, help: &str, labels: &str) {
        self.describe(name, "gauge", help);
        self.line(format_args!("{name}{{{labels}}} 1"));
    }

    /// Writes histograms with the same upper `bounds`.
    pub fn histograms(&mut self, name: &str, help: &str, bounds: &[f64], all: &[HistogramSeries]) {
        self.describe(name, "histogram", help);
        let bounds: Vec<String> = bounds.iter().map(|bound| format_bound(*bound)).collect();
        for HistogramSeries { label, counts, sum } in all {
            let before = label.as_ref().map(|label| format!("{label},")).unwrap_or_default();
            let mut total = 0;
            for (at, count) in counts.iter().enumerate() {
                total += count;
                let bound = bounds.get(at).map_or("+Inf", String::as_str);
                self.line(format_args!("{name}_bucket{{{before}le=\"{bound}\"}} {total}"));
            }
            let labels = label.as_ref().map(|label| format!("{{{label}}}")).unwrap_or_default();
            self.line(format_args!("{name}_sum{labels} {sum}\n{name}_count{labels} {total}"));
        }
    }

    /// Returns the complete body.
    pub fn finish(mut self) -> String {
        if self.format == MetricsFormat::OpenMetrics {
            self.text.push_str("# EOF\n");
        }
        self.text
    }

    fn describe(&mut self, name: &str, kind: &str, help: &str) {
        let family = match self.format {
            MetricsFormat::OpenMetrics => name.trim_end_matches("_total"),
            MetricsFormat::Prometheus => name,
        };
        self.line(format_args!("# HELP {family} {help}\n# TYPE {family} {kind}"));
    }

    fn line(&mut self, line: fmt::Arguments<'_>) {
        writeln!(self.text, "{line}").expect("writing to a String cannot fail");
    }
}

fn kind_of(name: &str) -> &'static str {
    if name.ends_with("_total") { "counter" } else { "gauge" }
}

/// Formats a bucket bound in the canonical form of OpenMetrics. Valid for bounds from 1e-9 to below
/// 1e6.
fn format_bound(bound: f64) -> String {
    format!("{bound:?}").replace("e-", "e-0")
}

/// One histogram of a metric.
pub struct HistogramSeries {
    /// `name="value"`, if the metric has several histograms.
    pub label: Option<String>,
    /// The count of each bucket, not cumulative. The last bucket has no upper bound.
    pub counts: Vec<u64>,
    /// The sum of all values.
    pub sum: f64,
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::MetricsFormat::{OpenMetrics, Prometheus};
    use super::*;

    #[test]
    fn each_metric_is_described_once() {
        let mut families = HashSet::new();
        for rows in TABLE.chunk_by(|one, next| one.name == next.name) {
            assert!(families.insert(rows[0].name.trim_end_matches("_total")), "{}", rows[0].name);
            assert!(rows[0].help.ends_with('.') && !rows[0].help.contains(['"', '\\']));
        }
    }

    #[test]
    fn the_preferred_format_is_chosen() {
        for (header, format) in [
            ("*/*", Prometheus),
            ("application/openmetrics-text;version=1.0.0,text/plain;q=0.5", OpenMetrics),
            ("text/plain;q=0.9, application/openmetrics-text; q=0.1", Prometheus),
        ] {
            assert_eq!(MetricsFormat::accepted(header), format, "{header}");
        }
    }

    #[test]
    fn openmetrics_has_families_and_cumulative_buckets() {
        let sources = MetricSources::of_stats("STAT evictions 3\r\nEND\r\nSTAT evictions yes\r\n");
        let mut metrics = MetricsText::new(OpenMetrics, &sources);
        let series = HistogramSeries { label: None, counts: vec![1, 0, 2], sum: 7.5 };
        metrics.histograms("h", "Help.", &[0.00002, 1.0], &[series]);
        let text = metrics.finish();
        let expected = [
            "# TYPE memcached_items_evicted counter",
            "memcached_items_evicted_total 3",
            "# TYPE h histogram",
            r#"h_bucket{le="2e-05"} 1"#,
            r#"h_bucket{le="1.0"} 1"#,
            r#"h_bucket{le="+Inf"} 3"#,
            "h_sum 7.5",
            "h_count 3",
            "# EOF",
        ];
        assert!(text.lines().filter(|line| !line.starts_with("# HELP")).eq(expected), "{text}");
    }
}
