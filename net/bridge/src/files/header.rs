//! Finds the header of a CSV file, and its delimiter.
//!
//! The header is the first row that has the columns which the configuration needs. So nothing is
//! guessed from the frequency of characters.

use super::input::NOT_UTF8;
use super::records::{Record, Records};
use super::settings::{Delimiter, ImportConfig};
use super::sink::Place;
use super::{is_same_name, shown};

/// The header must be within this many bytes of the start of the file.
pub(super) const SAMPLE_BYTES: u64 = 1 << 20;
const ROWS_SEARCHED_MAX: usize = 50;
const DELIMITERS: [u8; 4] = *b",;\t|";

pub(super) struct Header {
    pub(super) delimiter: u8,
    pub(super) place: Place,
    /// Without padding.
    pub(super) names: Vec<String>,
    pub(super) is_padded: bool,
    /// Whether rows with text precede the header, although `header_line` is not set.
    pub(super) has_title: bool,
}

/// A reason for which a file has no usable header.
pub(super) struct HeaderFault {
    pub(super) line: u64,
    pub(super) reason: String,
}

/// A row near the start of the file that is not blank.
struct Candidate {
    header: Header,
    last_line: u64,
    /// The number of cells that are not blank.
    filled: usize,
    has_needed_columns: bool,
    fault: Option<String>,
}

impl Header {
    /// Searches `sample`, the start of a file. Returns `None` if it is blank.
    pub(super) fn find(sample: &[u8], config: &ImportConfig) -> Result<Option<Self>, HeaderFault> {
        let announced = announced_delimiter(sample);
        let delimiters =
            config.delimiter.or(announced).map_or(DELIMITERS.into(), |one| vec![one.0]);
        let readings: Vec<_> = delimiters
            .into_iter()
            .map(|delimiter| candidates(sample, delimiter, announced.is_some(), config))
            .collect();
        if readings.iter().any(Vec::is_empty) && config.header_line.is_none() {
            return Ok(None);
        }
        let found = readings.iter().enumerate().filter_map(|(reading, rows)| {
            let at = choose(rows)?;
            // A title that equals the name of a column matches with every delimiter.
            Some(((rows[at].filled == 1, rows[at].header.place.line), reading, at))
        });
        let Some((_, reading, at)) = found.min() else {
            return Err(explain_absence(&readings, config));
        };
        let mut rows = readings.into_iter().nth(reading).unwrap_or_default();
        let Candidate { header, filled, fault, .. } = rows.remove(at);
        let line = header.place.line;
        if let Some(reason) = fault {
            return Err(HeaderFault { line, reason });
        }
        if rows[..at]
            .last()
            .is_some_and(|above| above.filled >= filled.max(2) && above.last_line + 1 == line)
        {
            let reason = format!(
                "this line has the needed columns, but the lines above it are no title: \
                 set header_line = {line} to ignore them, or correct the names in the header"
            );
            return Err(HeaderFault { line, reason });
        }
        Ok(Some(Self { has_title: at > 0, ..header }))
    }
}

/// The delimiter in a first line such as `sep=;`, which Excel understands.
fn announced_delimiter(sample: &[u8]) -> Option<Delimiter> {
    let line = sample.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
    let (name, rest) = str::from_utf8(line).ok()?.trim_matches('"').split_at_checked(4)?;
    let text = if rest.trim().is_empty() { rest } else { rest.trim() };
    name.eq_ignore_ascii_case("sep=").then(|| Delimiter::try_from(text.to_owned()).ok())?
}

fn candidates(
    sample: &[u8],
    delimiter: u8,
    skips_first: bool,
    config: &ImportConfig,
) -> Vec<Candidate> {
    let mut records = Records::new(sample, delimiter, config.quotes, config.max_row_mib);
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let rows_max = if config.header_line.is_some() { 1 } else { ROWS_SEARCHED_MAX };
    while rows.len() < rows_max
        && bytes < SAMPLE_BYTES as usize
        && let Ok(Some(record)) = records.advance()
    {
        let line = record.place.line;
        let is_excluded = config.header_line.is_some_and(|wanted| wanted.get() != line);
        if !(is_excluded || record.is_blank() || skips_first && line == 1) {
            bytes += record.width() * size_of::<String>();
            rows.push(candidate(record, delimiter, config));
        }
    }
    rows
}

fn candidate(record: &Record, delimiter: u8, config: &ImportConfig) -> Candidate {
    let cells = || (0..record.width()).map(|column| record.bytes(column));
    let names: Vec<_> =
        cells().map(|cell| String::from_utf8_lossy(cell).trim().to_owned()).collect();
    let is_padded = cells().zip(&names).any(|(cell, name)| cell != name.as_bytes());
    let is_text = cells().all(|cell| str::from_utf8(cell).is_ok());
    Candidate {
        last_line: record.last_line,
        filled: names.iter().filter(|name| !name.is_empty()).count(),
        has_needed_columns: missing_column(&names, config).is_none(),
        fault: record.fault().or_else(|| (!is_text).then(|| format!("the header is {NOT_UTF8}"))),
        header: Header { delimiter, place: record.place, names, is_padded, has_title: false },
    }
}

fn missing_column<'a>(names: &[String], config: &'a ImportConfig) -> Option<&'a str> {
    let has = |field: &str| names.iter().any(|name| is_same_name(name, field));
    match config.key {
        Some(_) => config.template_fields().find(|field| !has(field)),
        None => (!has("key") && !has("key_base64")).then_some("key"),
    }
}

/// Returns the index of the header. A row such as `ID,4711` above a wider table is not the header.
fn choose(rows: &[Candidate]) -> Option<usize> {
    let first = rows.iter().position(|row| row.has_needed_columns)?;
    let names = &rows[first].header.names;
    let width = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
    let starts_wider_table = |at: &usize| {
        rows[*at].has_needed_columns && rows[*at..].iter().take(2).all(|row| row.filled > width)
    };
    (first + 1..rows.len() - 1).find(starts_wider_table).or(Some(first))
}

/// Describes the first of the widest rows, which is the most likely header.
fn explain_absence(readings: &[Vec<Candidate>], config: &ImportConfig) -> HeaderFault {
    let widest = |rows: &[Candidate]| rows.iter().map(|row| row.filled).max();
    let rows = readings.iter().rev().max_by_key(|rows| widest(&rows[..rows.len().min(5)]));
    let Some(row) = rows.and_then(|rows| rows.iter().take(5).rev().max_by_key(|row| row.filled))
    else {
        let reason = "no row begins in this line: correct `header_line`".to_owned();
        return HeaderFault { line: config.header_line.map_or(1, u64::from), reason };
    };
    let names = &row.header.names;
    let reason = row.fault.clone().unwrap_or_else(|| {
        let (missing, known) = (missing_column(names, config), shown(&names.join(", ")));
        let advice = match config.key {
            Some(_) => "correct the configuration or the header",
            None => "`key` is missing, so set a template such as key = \"user:{id}\"",
        };
        format!(
            "no column `{}` among ({known}): {advice}. Set `delimiter` if another character \
             separates the columns, or `header_line` if this line is not the header",
            missing.unwrap_or_default()
        )
    });
    HeaderFault { line: row.header.place.line, reason }
}
