//! `ringbench regress`: checks whether this commit is slower than `bench/baseline.json` allows.
//! There are two gates. Instruction counts under callgrind are reproducible, so their tolerance is
//! tight. Ratios of timed runs have a wide tolerance.

mod baseline;
mod instructions;
mod requests;
mod timed;

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use crate::compare::setup::{ProgramArgs, program};
use crate::error::BenchError;
use crate::report;
use baseline::{BaselineFile, ComparedRow, Comparison, GateVerdict, Measurement, Section};

/// Options of `ringbench regress`.
#[derive(Args, Debug)]
pub struct RegressArgs {
    /// The file to compare with
    #[arg(long, default_value = "bench/baseline.json")]
    baseline: PathBuf,
    /// Write the results to the file instead of comparing them; the tolerances stay
    #[arg(long)]
    record: bool,
    /// Run only one of the two gates
    #[arg(long, value_enum)]
    only: Option<Gate>,
    #[command(flatten)]
    programs: ProgramArgs,
    /// The ringcount to run; by default, the one next to this program. The ringcached in its
    /// directory is counted too
    #[arg(long)]
    ringcount: Option<PathBuf>,
    /// The valgrind to count with
    #[arg(long, default_value = "valgrind")]
    valgrind: PathBuf,
}

/// The two gates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Gate {
    /// Instructions per operation, under callgrind
    Instructions,
    /// Ratios to the floor and to memcached
    Timed,
}

/// Runs the command.
pub fn run(args: &RegressArgs) -> Result<(), BenchError> {
    let mut baseline = BaselineFile::read(&args.baseline)?;
    let measured = GateResults::of(args, &baseline)?;
    if args.record {
        measured.record(&mut baseline);
        return baseline.write(&args.baseline);
    }
    let mut compared = Vec::new();
    for (title, section, measurement) in measured.compare_sections(&baseline) {
        let comparison = compare(section, measurement, &args.baseline)?;
        report::print(&text(title, &comparison))?;
        compared.push(comparison);
    }
    check_gates(&compared, &args.baseline)
}

/// The results of each section.
struct GateResults {
    instructions: Option<Measurement>,
    timed: Option<timed::Ratios>,
}

impl GateResults {
    fn of(args: &RegressArgs, baseline: &BaselineFile) -> Result<GateResults, BenchError> {
        // A missing program is an error before the first measurement.
        let setup = (args.only != Some(Gate::Instructions))
            .then(|| timed::setup(&args.programs))
            .transpose()?;
        let instructions = match args.only {
            Some(Gate::Timed) => None,
            _ => Some(instructions::count(&ringcount(args)?, &program(&args.valgrind)?)?),
        };
        let timed = setup.map(|setup| timed::measure(&setup, baseline)).transpose()?;
        Ok(GateResults { instructions, timed })
    }

    fn record(&self, baseline: &mut BaselineFile) {
        if let Some(instructions) = &self.instructions {
            baseline.instructions.record(instructions);
        }
        if let Some(timed) = &self.timed {
            baseline.floor.record(&timed.floor);
            baseline.memcached.record(&timed.memcached);
        }
    }

    fn compare_sections<'a>(
        &'a self,
        baseline: &'a BaselineFile,
    ) -> Vec<(&'static str, &'a Section, &'a Measurement)> {
        let instructions = self
            .instructions
            .iter()
            .map(|counted| ("instructions per operation", &baseline.instructions, counted));
        let timed = self.timed.iter().flat_map(|timed| {
            [
                ("ringcached/floor", &baseline.floor, &timed.floor),
                ("ringcached/memcached", &baseline.memcached, &timed.memcached),
            ]
        });
        instructions.chain(timed).collect()
    }
}

fn ringcount(args: &RegressArgs) -> Result<PathBuf, BenchError> {
    let own = std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    program(&args.ringcount.clone().unwrap_or_else(|| own.with_file_name("ringcount")))
}

fn compare(
    section: &Section,
    measured: &Measurement,
    path: &Path,
) -> Result<Comparison, BenchError> {
    let compared = section.compare(measured);
    compared.map_err(|reason| BenchError::Baseline { path: path.to_path_buf(), reason })
}

/// The report of one section.
fn text(title: &str, compared: &Comparison) -> String {
    let allowed = compared
        .tolerance
        .map_or("not compared".to_string(), |most| format!("{} allowed", percent(most)));
    let mut lines = vec![format!("{title} ({allowed})")];
    lines.extend(compared.differences.iter().map(|difference| format!("  NOTE {difference}")));
    for row in &compared.rows {
        let mark = match compared.verdict(row) {
            GateVerdict::Worse => "  WORSE",
            GateVerdict::Better => "  better",
            GateVerdict::Same => "",
        };
        lines.push(format!(
            "  {:<24}{:>10}{:>10}{:>9}{mark}",
            row.name,
            figure(row.measured),
            figure(row.baseline),
            percent(row.change())
        ));
    }
    lines.join("\n") + "\n"
}

/// Returns an error that names every row that is too slow. Prints a hint if the baseline is
/// outdated.
fn check_gates(sections: &[Comparison], path: &Path) -> Result<(), BenchError> {
    let rows_with = |verdict| {
        sections
            .iter()
            .flat_map(move |compared| compared.with(verdict).map(move |row| (compared, row)))
    };
    if rows_with(GateVerdict::Better).next().is_some() {
        report::print("better than the baseline: `ringbench regress --record` updates it")?;
    }
    let worse: Vec<String> = rows_with(GateVerdict::Worse)
        .map(|(compared, row)| describe_regression(compared, row))
        .collect();
    if worse.is_empty() {
        return Ok(());
    }
    Err(BenchError::Violation(format!(
        "slower than {} allows:\n  {}",
        path.display(),
        worse.join("\n  ")
    )))
}

fn describe_regression(compared: &Comparison, row: &ComparedRow) -> String {
    format!(
        "{}: {} is {} over the baseline {}, {} allowed",
        row.name,
        figure(row.measured),
        percent(row.change()),
        figure(row.baseline),
        percent(compared.tolerance.expect("a regression has a tolerance"))
    )
}

/// Formats ratios with three decimals, and instruction counts with one.
fn figure(figure: f64) -> String {
    if figure < 10.0 { format!("{figure:.3}") } else { format!("{figure:.1}") }
}

fn percent(share: f64) -> String {
    format!("{:+.1} %", share * 100.0)
}
