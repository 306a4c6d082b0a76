//! Decodes JSON lines, CSV and the output of `lru_crawler mgdump`.

use std::io::{self, BufRead, Read};
use std::time::Duration;

use bytes::Bytes;
use csv::ByteRecord;

use super::import::FileSink;
use crate::cache::{CacheConfig, dumped_key};
use crate::change::{Action, Change, Condition, expires_after};
use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::json::{self, ChangeFields};
use crate::rows::{CellKind, Row, RowFormat, RowMapper};

const LINE_BYTES_MAX: u64 = 256 << 20;
const BYTE_ORDER_MARK: &str = "\u{feff}";
const TOO_LONG: &str = "the line is longer than 256 MiB";
/// The maximum number of keys whose values are fetched in one round trip.
const FETCHED_KEYS_MAX: usize = 128;

struct Lines<R> {
    input: R,
    line: Vec<u8>,
    number: u64,
}

impl<R: BufRead> Lines<R> {
    fn new(input: R) -> Self {
        Self { input, line: Vec::new(), number: 0 }
    }

    /// Moves to the next line that is not blank. Returns whether there is one.
    fn advance(&mut self) -> Result<bool> {
        loop {
            self.line.clear();
            self.number += 1;
            let mut limited = self.input.by_ref().take(LINE_BYTES_MAX);
            let bytes = limited.read_until(b'\n', &mut self.line).or_stop("cannot read")?;
            if limited.limit() == 0 && !self.line.ends_with(b"\n") {
                self.input.skip_until(b'\n').or_stop("cannot read")?;
            }
            if bytes == 0 || !self.line.trim_ascii().is_empty() {
                return Ok(bytes > 0);
            }
        }
    }

    fn text(&self) -> Result<&[u8], &'static str> {
        let is_complete = (self.line.len() as u64) < LINE_BYTES_MAX;
        let line = self.line.strip_suffix(b"\n").unwrap_or(&self.line);
        let line = line.strip_prefix(BYTE_ORDER_MARK.as_bytes()).unwrap_or(line);
        is_complete.then_some(line.strip_suffix(b"\r").unwrap_or(line)).ok_or(TOO_LONG)
    }
}

pub(super) async fn read_json(
    input: impl BufRead,
    rows: Option<&RowFormat>,
    mut sink: FileSink<'_>,
) -> Result<()> {
    let mut lines = Lines::new(input);
    while lines.advance()? {
        let decode = || match rows {
            Some(format) => map_object(format, lines.text()?),
            None => json::decode(lines.text()?),
        };
        sink.add(lines.number, decode).await?;
    }
    Ok(())
}

fn map_object(format: &RowFormat, line: &[u8]) -> Result<Change, String> {
    let object = json::parse(line)?;
    let value = match &format.value {
        Some(template) => template.render_json(&object)?.into(),
        None => Bytes::copy_from_slice(line),
    };
    let set = Action::Set { value, flags: format.flags, expires: expires_after(format.ttl) };
    Ok(Change::new(format.key.render_json(&object)?, set, Condition::Always))
}

/// A reader that records whether its last read returned EOF.
struct EofTracker<R> {
    input: R,
    has_ended: bool,
}

impl<R: Read> Read for EofTracker<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input.read(buffer).inspect(|bytes| self.has_ended = *bytes == 0)
    }
}

pub(super) async fn read_csv(
    input: impl BufRead,
    rows: Option<&RowFormat>,
    mut sink: FileSink<'_>,
) -> Result<()> {
    // The added newline completes the last row. So a row that reaches EOF has an open quote.
    let input = EofTracker { input: input.chain(&b"\n"[..]), has_ended: false };
    let mut reader =
        csv::ReaderBuilder::new().flexible(true).from_reader(input.take(LINE_BYTES_MAX));
    let header = reader.headers().or_stop("cannot read the header")?.clone();
    let columns: Vec<_> = header.iter().map(String::from).collect();
    let mut mapper = rows.map(|format| RowMapper::new(format, &columns)).transpose()?;
    let (mut record, mut row, mut number) = (ByteRecord::new(), Row::default(), 1);
    loop {
        let has_record = reader.read_byte_record(&mut record).or_stop("cannot read")?;
        number += 1;
        if reader.get_ref().limit() == 0 {
            return Err(Error::fatal(format!("row {number}: {TOO_LONG}: is a quote missing?")));
        }
        if !has_record {
            return Ok(());
        }
        if reader.get_ref().get_ref().has_ended {
            return Err(Error::fatal(format!("row {number}: a closing quote is missing")));
        }
        reader.get_mut().set_limit(LINE_BYTES_MAX);
        let decode = || match &mut mapper {
            _ if record.len() != header.len() => {
                Err(format!("{} columns instead of {}", record.len(), header.len()))
            }
            Some(mapper) => {
                row.clear();
                record.iter().for_each(|cell| row.push(CellKind::Text, cell));
                mapper.change(&row, Condition::Always)
            }
            None => decode_record(&record, header.as_byte_record()),
        };
        sink.add(number, decode).await?;
    }
}

fn decode_record(record: &ByteRecord, header: &ByteRecord) -> Result<Change, String> {
    let mut fields: ChangeFields =
        record.deserialize(Some(header)).map_err(|error| error.to_string())?;
    // An empty cell is read as a missing one, but values and prefixes can be empty.
    for (name, field) in [("key", &mut fields.key), ("value", &mut fields.value)] {
        if header.iter().any(|column| column == name.as_bytes()) {
            field.get_or_insert_default();
        }
    }
    fields.into_change()
}

/// Fetches the values of the dumped keys from `server`. Its CAS uniques are not comparable with
/// those of another cache, so a value is stored only if its key is absent.
pub(super) async fn read_dump(
    input: impl BufRead,
    server: &CacheConfig,
    timeout: Duration,
    mut sink: FileSink<'_>,
) -> Result<()> {
    let mut connection = with_timeout(timeout, "`values_from`", server.connect()).await?;
    let mut lines = Lines::new(input);
    loop {
        let (numbers, keys) = next_keys(&mut lines, &sink)?;
        if keys.is_empty() {
            return Ok(());
        }
        let records = with_timeout(timeout, "`values_from`", connection.fetch(&keys)).await?;
        for ((number, key), record) in numbers.into_iter().zip(keys).zip(records) {
            let entry = match record {
                Some(record) => Ok(Change { condition: Condition::IfAbsent, ..record }),
                None if key.is_empty() => Err("expected `mg KEY`".to_owned()),
                None => continue,
            };
            sink.add(number, || entry).await?;
        }
    }
}

/// Returns line numbers and their keys. An invalid line has an empty key.
fn next_keys(
    lines: &mut Lines<impl BufRead>,
    sink: &FileSink<'_>,
) -> Result<(Vec<u64>, Vec<Bytes>)> {
    let (mut numbers, mut keys) = (Vec::new(), Vec::new());
    while keys.len() < FETCHED_KEYS_MAX && lines.advance()? {
        let line = lines.text().unwrap_or_default();
        let key = dumped_key(line).unwrap_or_default();
        if !matches!(line, b"OK" | b"EN")
            && !sink.is_done(lines.number)
            && (key.is_empty() || sink.selects(&key))
        {
            numbers.push(lines.number);
            keys.push(key);
        }
    }
    Ok((numbers, keys))
}
