//! Formats the results of rows: text for a terminal, JSON for programs and plots, Markdown for
//! `docs/benchmarks.md`. A row is one named benchmark (`row.rs`).
//!
//! Only `RowReport::draw` writes files: the plots, as SVG.

use std::path::Path;

use serde_json::{Value, json};

use super::row::{Goal, MeasuredRow, Ratio, RowOutcome, RowResult};
use crate::error::BenchError;
use crate::plot::{Curve, PlotKind};

/// The results of all rows of a command.
pub struct RowReport {
    /// Name and version of each server.
    pub servers: Vec<String>,
    /// The rows, in the requested order.
    pub rows: Vec<MeasuredRow>,
}

impl RowReport {
    /// A block per row and a summary of all goals.
    pub fn text(&self) -> String {
        let mut blocks = vec![self.servers.join("; ")];
        blocks.extend(self.rows.iter().map(row_text));
        blocks.push(self.summary());
        blocks.join("\n\n")
    }

    /// One document with everything, curves included.
    pub fn json(&self) -> Value {
        let rows: Vec<Value> = self.rows.iter().map(row_json).collect();
        json!({"servers": self.servers, "rows": rows})
    }

    /// One table with all ratios and their goals, then one table per row.
    pub fn markdown(&self) -> String {
        let mut lines = vec![
            self.servers.join("; "),
            String::new(),
            "| row | ratio | measured | goal | |".to_string(),
            "|---|---|---|---|---|".to_string(),
        ];
        for row in &self.rows {
            match &row.outcome {
                RowOutcome::Skipped(reason) => {
                    lines.push(format!("| {} | skipped: {reason} | | | |", row.name))
                }
                RowOutcome::Measured(row_result) => lines.extend(
                    row_result
                        .ratios
                        .iter()
                        .map(|ratio| format!("| {} | {} |", row.name, ratio_cells(ratio))),
                ),
            }
        }
        for row in &self.rows {
            if let RowOutcome::Measured(row_result) = &row.outcome {
                lines.push(format!("\n`{}`: {}\n", row.name, row.title));
                lines.extend(table_markdown(row_result));
                lines.extend(row_result.notes.iter().map(|note| format!("\n{note}")));
            }
        }
        lines.join("\n")
    }

    /// Writes one SVG file per row and plot into `folder`, such as `depth1-latency.svg`.
    pub fn draw(&self, folder: &Path) -> Result<(), BenchError> {
        std::fs::create_dir_all(folder)
            .map_err(BenchError::os_error("cannot create the folder for plots"))?;
        for row in &self.rows {
            let RowOutcome::Measured(row_result) = &row.outcome else { continue };
            for plot in [
                PlotKind::LatencyByPercentile,
                PlotKind::ThroughputByDepth,
                PlotKind::LatencyByTime,
                PlotKind::HitsByTime,
            ] {
                let curves: Vec<Curve> =
                    row_result.curves.iter().filter(|curve| curve.plot == plot).cloned().collect();
                if !curves.is_empty() {
                    let path = folder.join(format!("{}-{}.svg", row.name, plot.file_name()));
                    crate::plot::write(&path, row.title, &curves)?;
                }
            }
        }
        Ok(())
    }

    fn summary(&self) -> String {
        let found = self.rows.iter().filter_map(|row| match &row.outcome {
            RowOutcome::Measured(row_result) => Some((row, row_result)),
            RowOutcome::Skipped(_) => None,
        });
        let (mut goals, mut missed) = (0, Vec::new());
        for (row, row_result) in found {
            goals += row_result.ratios.iter().filter(|ratio| ratio.goal.is_some()).count();
            missed.extend(
                row_result
                    .ratios
                    .iter()
                    .filter(|ratio| ratio.goal.is_some() && ratio.is_met() != Some(true))
                    .map(|ratio| format!("  {}: {}", row.name, ratio_text(ratio))),
            );
        }
        let mut lines = vec![format!("{} of {goals} goals met", goals - missed.len())];
        lines.extend((!missed.is_empty()).then(|| "lost, or without a verdict:".to_owned()));
        lines.extend(missed);
        lines.join("\n")
    }
}

fn row_text(row: &MeasuredRow) -> String {
    let mut lines = vec![format!("{}: {}", row.name, row.title)];
    match &row.outcome {
        RowOutcome::Skipped(reason) => lines.push(format!("  skipped: {reason}")),
        RowOutcome::Measured(row_result) => {
            let widths: Vec<usize> = row_result
                .table
                .columns
                .iter()
                .map(|title| title.len().max(FIGURE_WIDTH) + 2)
                .collect();
            let names = row_result.table.lines.iter().map(|(name, _)| name.len());
            let name_width = names.fold(NAME_WIDTH, usize::max);
            let mut head = format!("  {:<name_width$}", "");
            for (title, width) in row_result.table.columns.iter().zip(&widths) {
                head.push_str(&format!("{title:>width$}"));
            }
            lines.push(head);
            for (name, figures) in &row_result.table.lines {
                let mut line = format!("  {name:<name_width$}");
                for (figure, width) in figures.iter().zip(&widths) {
                    line.push_str(&format!("{:>width$}", figure_text(*figure)));
                }
                lines.push(line);
            }
            lines.extend(row_result.ratios.iter().map(|ratio| format!("  {}", ratio_text(ratio))));
            lines.extend(row_result.notes.iter().map(|note| format!("  {note}")));
        }
    }
    lines.join("\n")
}

fn ratio_text(ratio: &Ratio) -> String {
    let (name, value) = (&ratio.name, ratio.figure());
    match (ratio.goal, ratio.is_met()) {
        (Some(goal), Some(met)) => {
            format!("{name}: {value} (goal {}: {})", goal_text(goal), verdict(met))
        }
        (Some(goal), None) => format!("{name}: {value} (goal {}: no verdict)", goal_text(goal)),
        (None, _) => format!("{name}: {value}"),
    }
}

fn ratio_cells(ratio: &Ratio) -> String {
    let goal = ratio.goal.map(goal_text).unwrap_or_default();
    let met = ratio.is_met().map(verdict).unwrap_or_default();
    format!("{} | {} | {goal} | {met}", ratio.name, ratio.figure())
}

fn table_markdown(row_result: &RowResult) -> Vec<String> {
    let mut lines = vec![
        format!("| | {} |", row_result.table.columns.join(" | ")),
        format!("|---|{}", "---|".repeat(row_result.table.columns.len())),
    ];
    for (name, figures) in &row_result.table.lines {
        let cells: Vec<String> = figures.iter().map(|figure| figure_text(*figure)).collect();
        lines.push(format!("| {name} | {} |", cells.join(" | ")));
    }
    lines
}

fn row_json(row: &MeasuredRow) -> Value {
    let row_result = match &row.outcome {
        RowOutcome::Skipped(reason) => {
            return json!({"row": row.name, "title": row.title, "skipped": reason});
        }
        RowOutcome::Measured(row_result) => row_result,
    };
    let table: Vec<Value> = row_result
        .table
        .lines
        .iter()
        .map(|(name, figures)| {
            let mut line = json!({"name": name});
            for (title, figure) in row_result.table.columns.iter().zip(figures) {
                line[*title] = json!(figure);
            }
            line
        })
        .collect();
    let ratios: Vec<Value> = row_result.ratios.iter().map(ratio_json).collect();
    let curves: Vec<Value> = row_result
        .curves
        .iter()
        .map(|curve| json!({"plot": curve.plot.name(), "name": curve.name, "points": curve.points}))
        .collect();
    json!({
        "row": row.name,
        "title": row.title,
        "figures": table,
        "ratios": ratios,
        "curves": curves,
        "notes": row_result.notes,
    })
}

fn ratio_json(ratio: &Ratio) -> Value {
    let mut report = json!({"name": ratio.name, "value": ratio.value});
    match ratio.goal {
        Some(Goal::AtMost(most)) => report["at_most"] = json!(most),
        Some(Goal::AtLeast(least)) => report["at_least"] = json!(least),
        None => {}
    }
    if let Some(interval) = ratio.interval {
        report["interval"] = json!(interval);
    }
    if let Some(met) = ratio.is_met() {
        report["met"] = json!(met);
    }
    report
}

fn goal_text(goal: Goal) -> String {
    match goal {
        Goal::AtMost(most) => format!("<= {most}"),
        Goal::AtLeast(least) => format!(">= {least}"),
    }
}

fn verdict(met: bool) -> &'static str {
    if met { "met" } else { "LOST" }
}

/// Formats a figure with fewer decimals the larger it is. A missing one (NaN) is a dash.
fn figure_text(figure: f64) -> String {
    match figure.abs() {
        size if size.is_nan() => "-".to_string(),
        size if size >= 1000.0 || size == 0.0 => format!("{figure:.0}"),
        size if size >= 10.0 => format!("{figure:.1}"),
        _ => format!("{figure:.3}"),
    }
}

const NAME_WIDTH: usize = 16;
const FIGURE_WIDTH: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::row::Table;

    fn report() -> RowReport {
        let ratio =
            |name: &str, value, goal| Ratio { name: name.to_string(), value, goal, interval: None };
        let row_result = RowResult {
            table: Table {
                columns: vec!["requests/s", "CPU us/key"],
                lines: vec![("ringcached".to_string(), vec![220_615.4, 4.4049])],
            },
            ratios: vec![
                ratio("CPU", 0.74, Some(Goal::AtMost(0.85))),
                ratio("throughput", 1.9, Some(Goal::AtLeast(2.0))),
                ratio("p99", 0.5, None),
            ],
            curves: Vec::new(),
            notes: vec!["a note".to_string()],
        };
        let outcomes = [RowOutcome::Measured(row_result), RowOutcome::Skipped("why".to_string())];
        let rows = outcomes.map(|outcome| MeasuredRow { name: "depth1", title: "GET", outcome });
        let rows = rows.into();
        RowReport { servers: vec!["ringcached 1".to_string(), "memcached 2".to_string()], rows }
    }

    #[test]
    fn every_ratio_is_shown_with_its_goal_and_result() {
        let text = report().text();
        for expected in [
            "ringcached 1; memcached 2",
            "220615",
            "4.405",
            "CPU: 0.74 (goal <= 0.85: met)",
            "throughput: 1.90 (goal >= 2: LOST)",
            "p99: 0.50",
            "a note",
            "skipped: why",
            "1 of 2 goals met",
        ] {
            assert!(text.contains(expected), "{expected} is not in\n{text}");
        }
    }

    #[test]
    fn a_noisy_ratio_meets_no_goal() {
        let mut report = report();
        let RowOutcome::Measured(result) = &mut report.rows[0].outcome else {
            panic!("it is measured")
        };
        result.ratios[0].interval = Some([0.3, 0.8]);
        assert!(report.text().contains("too noisy (goal <= 0.85: no verdict)"));
        assert!(report.text().contains("0 of 2 goals met"));
    }

    #[test]
    fn the_json_report_has_the_same_values() {
        let report = report().json();
        let row = &report["rows"][0];
        assert_eq!(row["figures"][0]["requests/s"], 220_615.4);
        assert_eq!(row["ratios"][0]["met"], true);
        assert_eq!(
            row["ratios"][1],
            json!({"name": "throughput", "value": 1.9, "at_least": 2.0, "met": false})
        );
        assert_eq!(report["rows"][1]["skipped"], "why");
    }

    #[test]
    fn markdown_has_one_cell_per_column() {
        for line in report().markdown().lines().filter(|line| line.starts_with("| depth1")) {
            assert_eq!(line.matches('|').count(), 6, "{line}");
        }
    }
}
