//! The options and steps of all commands with rows: selecting rows, measuring them, printing the
//! report.

use clap::Args;

use super::report::RowReport;
use super::row::{MeasuredRow, Row};
use super::setup::{ProgramArgs, Setup};
use crate::error::BenchError;
use crate::load::checked_duration;
use crate::progress::print_status;

/// Options for the rows to measure, their duration, and the report.
#[derive(Args, Debug)]
pub struct RowsArgs {
    /// Rows to measure, in this order; by default, all
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Duration of each round, in seconds
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Rounds per server; the report has their medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    #[command(flatten)]
    format: FormatArgs,
}

/// Options for the format of the report.
#[derive(Args, Debug)]
pub struct FormatArgs {
    /// Report as JSON
    #[arg(long)]
    json: bool,
    /// Report as Markdown
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
}

impl RowsArgs {
    /// Whether the command line names rows.
    pub fn has_names(&self) -> bool {
        !self.rows.is_empty()
    }

    /// The rows of `tables` that `--rows` selects. If a name is unknown, the error lists all
    /// names.
    pub fn choose(
        &self,
        tables: &'static [&'static [Row]],
    ) -> Result<Vec<&'static Row>, BenchError> {
        choose(tables, &self.rows)
    }

    /// The setup of `programs`, with this command's duration and number of rounds.
    pub fn setup(&self, programs: &ProgramArgs) -> Result<Setup, BenchError> {
        programs.setup(checked_duration(self.seconds)?, self.rounds)
    }

    /// Prints the report in the chosen format.
    pub fn print(&self, report: &RowReport) -> Result<(), BenchError> {
        self.format.print(report)
    }
}

impl FormatArgs {
    /// Prints the report.
    pub fn print(&self, report: &RowReport) -> Result<(), BenchError> {
        if self.json {
            crate::report::print(&format!("{:#}", report.json()))
        } else if self.markdown {
            crate::report::print(&report.markdown())
        } else {
            crate::report::print(&report.text())
        }
    }
}

/// Measures `rows` one after the other. A row that fails ends the command without a report.
pub fn measure(rows: Vec<&'static Row>, setup: &Setup) -> Result<RowReport, BenchError> {
    measure_in(setup, rows, setup.versions()?)
}

/// Like [`measure`], for any type of setup. `servers` is the first line of the report.
pub fn measure_in<S: 'static>(
    setup: &S,
    rows: Vec<&'static Row<S>>,
    servers: Vec<String>,
) -> Result<RowReport, BenchError> {
    let mut report = RowReport { servers, rows: Vec::new() };
    let count = rows.len();
    for (done, row) in rows.into_iter().enumerate() {
        print_status(&format!("{} of {count}: {}, {}", done + 1, row.name, row.title));
        let outcome = (row.measure)(setup)?;
        report.rows.push(MeasuredRow { name: row.name, title: row.title, outcome });
    }
    Ok(report)
}

/// The rows of `tables` with these names; without names, all rows.
pub fn choose<S: 'static>(
    tables: &'static [&'static [Row<S>]],
    names: &[String],
) -> Result<Vec<&'static Row<S>>, BenchError> {
    let all = || tables.iter().copied().flatten();
    if names.is_empty() {
        return Ok(all().collect());
    }
    let find = |name: &String| {
        all().find(|row| row.name == name).ok_or_else(|| {
            let known: Vec<&str> = all().map(|row| row.name).collect();
            BenchError::Usage(format!("there is no row {name}; the rows are {}", known.join(", ")))
        })
    };
    names.iter().map(find).collect()
}

/// Asserts that each row of `tables` is found by its name, and that other names are refused.
#[cfg(test)]
pub fn assert_names<S: 'static>(tables: &'static [&'static [Row<S>]]) {
    let names: Vec<String> =
        tables.iter().copied().flatten().map(|row| row.name.to_string()).collect();
    let found: Vec<&str> = choose(tables, &names).unwrap().iter().map(|row| row.name).collect();
    assert_eq!(found, names, "two rows have the same name");
    assert!(matches!(choose(tables, &["no-such-row".to_string()]), Err(BenchError::Usage(_))));
}
