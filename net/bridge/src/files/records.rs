//! Splits CSV into records and cells, in bounded memory. It notices broken quotes, accepts padding
//! around quoted cells, and counts lines as an editor does.

use std::io::{self, BufRead};
use std::ops::Range;

use super::lines::skip_byte;
use super::settings::{Quotes, RowLimit};
use super::sink::Place;

/// Four times as many as a spreadsheet can have.
const CELLS_MAX: usize = 65_536;
/// Ctrl-Z, with which some programs for Windows end a file.
const END_OF_FILE: u8 = 0x1a;
const QUOTES_ADVICE: &str = "write a quote inside a quoted cell as \"\", or set `quotes` to \
    \"backslash\" if the file has \\\", or to \"none\" if it does not quote cells";

#[derive(Clone, Copy)]
enum RecordFault {
    TooLong,
    TooManyCells,
    TextAfterQuote { opened: u64, closed: u64 },
    OpenQuote { opened: u64 },
}

/// One row of a file. The memory is reused for the next row.
#[derive(Default)]
pub(super) struct Record {
    /// The number counts all records, which excludes only empty lines. Checkpoints contain it.
    pub(super) place: Place,
    pub(super) last_line: u64,
    bytes: Vec<u8>,
    /// Each cell's bytes, and whether it was quoted.
    cells: Vec<(Range<usize>, bool)>,
    limit: RowLimit,
    fault: Option<RecordFault>,
}

impl Record {
    pub(super) fn width(&self) -> usize {
        self.cells.len()
    }

    /// The cell with its padding, or nothing if the row is shorter.
    pub(super) fn bytes(&self, column: usize) -> &[u8] {
        self.cells.get(column).map_or(&[], |(range, _)| &self.bytes[range.clone()])
    }

    /// `None` if the cell is not UTF-8. `trim` removes the padding of a cell without quotes.
    pub(super) fn text(&self, column: usize, trim: bool) -> Option<&str> {
        let text = str::from_utf8(self.bytes(column)).ok()?;
        let is_quoted = self.cells.get(column).is_some_and(|(_, is_quoted)| *is_quoted);
        Some(if trim && !is_quoted { text.trim() } else { text })
    }

    pub(super) fn is_blank_at(&self, column: usize) -> bool {
        self.text(column, false).is_some_and(|text| text.trim().is_empty())
    }

    pub(super) fn is_blank(&self) -> bool {
        let is_blank = || (0..self.width()).all(|column| self.is_blank_at(column));
        self.fault.is_none() && (is_blank() || self.bytes == [END_OF_FILE])
    }

    /// Why the cells cannot be used.
    pub(super) fn fault(&self) -> Option<String> {
        Some(match self.fault? {
            RecordFault::TooLong => self.limit.exceeded("the row"),
            RecordFault::TooManyCells => format!("more than {CELLS_MAX} columns"),
            RecordFault::TextAfterQuote { opened, closed } if opened == closed => {
                format!("text follows a closing quote in line {closed}: {QUOTES_ADVICE}")
            }
            RecordFault::TextAfterQuote { opened, closed } => format!(
                "a closing quote is missing in line {opened}, or text follows it in line {closed}: \
                 add the quote, {QUOTES_ADVICE}"
            ),
            RecordFault::OpenQuote { opened } => {
                format!("a closing quote is missing in line {opened}: add it, {QUOTES_ADVICE}")
            }
        })
    }

    /// Whether a broken quote leaves it open where the next row begins.
    pub(super) fn has_unknown_end(&self) -> bool {
        match self.fault {
            Some(RecordFault::OpenQuote { .. }) => true,
            Some(RecordFault::TextAfterQuote { .. }) => self.last_line > self.place.line,
            _ => false,
        }
    }

    fn extend(&mut self, bytes: &[u8]) {
        if self.bytes.len() + bytes.len() <= self.limit.bytes() {
            self.bytes.extend_from_slice(bytes);
        } else {
            self.fault.get_or_insert(RecordFault::TooLong);
        }
    }
}

pub(super) struct Records<R> {
    input: R,
    delimiter: u8,
    quotes: Quotes,
    record: Record,
    /// The line of the next byte.
    line: u64,
}

impl<R: BufRead> Records<R> {
    pub(super) fn new(input: R, delimiter: u8, quotes: Quotes, limit: RowLimit) -> Self {
        Self { input, delimiter, quotes, record: Record { limit, ..Record::default() }, line: 1 }
    }

    /// Reads the next record. Returns `None` at the end.
    pub(super) fn advance(&mut self) -> io::Result<Option<&Record>> {
        while self.skip_line_end()?.is_some() {}
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        self.record.place = Place { number: self.record.place.number + 1, line: self.line };
        self.record.bytes.clear();
        self.record.cells.clear();
        self.record.fault = None;
        self.read_cell()?;
        while skip_byte(&mut self.input, self.delimiter)? {
            self.read_cell()?;
        }
        self.record.last_line = self.line;
        Ok(Some(&self.record))
    }

    /// Reads up to the next delimiter or line end that is not quoted.
    fn read_cell(&mut self) -> io::Result<()> {
        let (start, delimiter) = (self.record.bytes.len(), self.delimiter);
        let is_text = move |byte: &u8| *byte == delimiter || !matches!(byte, b' ' | b'\t');
        let first = self.copy_until(|bytes| bytes.iter().position(is_text))?;
        let is_quoted = first == Some(b'"') && self.quotes != Quotes::None;
        if is_quoted {
            let opened = self.line;
            self.input.consume(1);
            self.record.bytes.truncate(start);
            self.read_quoted()?;
            let end = self.record.bytes.len();
            let next = self.copy_until(|bytes| bytes.iter().position(is_text))?;
            self.record.bytes.truncate(end);
            if next.is_some_and(|byte| ![delimiter, b'\n', b'\r'].contains(&byte)) {
                self.record.fault = Some(RecordFault::TextAfterQuote { opened, closed: self.line });
            }
        }
        self.copy_until(|bytes| memchr::memchr3(delimiter, b'\n', b'\r', bytes))?;
        if self.record.cells.len() < CELLS_MAX {
            self.record.cells.push((start..self.record.bytes.len(), is_quoted));
        } else {
            self.record.fault.get_or_insert(RecordFault::TooManyCells);
        }
        Ok(())
    }

    /// Reads a quoted cell, including its closing quote.
    fn read_quoted(&mut self) -> io::Result<()> {
        let (opened, has_backslashes) = (self.line, self.quotes == Quotes::Backslash);
        let find = |bytes: &[u8]| match has_backslashes {
            true => bytes.iter().position(|byte| matches!(byte, b'"' | b'\n' | b'\r' | b'\\')),
            false => memchr::memchr3(b'"', b'\n', b'\r', bytes),
        };
        while let Some(byte) = self.copy_until(find)? {
            if let Some(line_end) = self.skip_line_end()? {
                self.record.extend(line_end);
                continue;
            }
            self.input.consume(1);
            if skip_byte(&mut self.input, b'"')? {
                self.record.extend(b"\"");
            } else if byte == b'"' {
                return Ok(());
            } else {
                skip_byte(&mut self.input, b'\\')?;
                self.record.extend(b"\\");
            }
        }
        self.record.fault = Some(RecordFault::OpenQuote { opened });
        Ok(())
    }

    /// Adds the bytes before the one that `find` selects to the record. Returns that byte without
    /// consuming it, or `None` at the end.
    fn copy_until(&mut self, find: impl Fn(&[u8]) -> Option<usize>) -> io::Result<Option<u8>> {
        loop {
            let bytes = self.input.fill_buf()?;
            let length = find(bytes).unwrap_or(bytes.len());
            let found = bytes.get(length).copied();
            self.record.extend(&bytes[..length]);
            self.input.consume(length);
            if found.is_some() || length == 0 {
                return Ok(found);
            }
        }
    }

    fn skip_line_end(&mut self) -> io::Result<Option<&'static [u8]>> {
        let has_return = skip_byte(&mut self.input, b'\r')?;
        let line_end: &[u8] = match (has_return, skip_byte(&mut self.input, b'\n')?) {
            (true, true) => b"\r\n",
            (true, false) => b"\r",
            (false, true) => b"\n",
            (false, false) => return Ok(None),
        };
        self.line += 1;
        Ok(Some(line_end))
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    /// `None` if a record has a fault. Reads a byte at a time, to split every pair of bytes.
    fn split(text: &[u8]) -> Option<Vec<Vec<Vec<u8>>>> {
        let input = BufReader::with_capacity(1, text);
        let mut records = Records::new(input, b',', Quotes::Double, RowLimit::default());
        let mut rows = Vec::new();
        while let Some(record) = records.advance().unwrap() {
            assert_eq!(record.place.number, rows.len() as u64 + 1);
            record.fault.is_none().then_some(())?;
            rows.push((0..record.width()).map(|column| record.bytes(column).to_vec()).collect());
        }
        Some(rows)
    }

    #[test]
    fn every_short_text_is_split_as_by_the_csv_crate_or_has_a_broken_quote() {
        const ALPHABET: &[u8] = b"a,\"\r\n";
        let mut builder = csv::ReaderBuilder::new();
        let mut reader =
            builder.has_headers(false).flexible(true).from_reader(io::Cursor::new(Vec::new()));
        let mut valid = 0;
        for number in 0..5_usize.pow(6) {
            let text: Vec<_> = (0..6).map(|at| ALPHABET[number / 5_usize.pow(at) % 5]).collect();
            let Some(rows) = split(&text) else {
                assert!(text.contains(&b'"'));
                continue;
            };
            reader.get_mut().get_mut().clone_from(&text);
            reader.seek_raw(io::SeekFrom::Start(0), csv::Position::new()).unwrap();
            let cells = |row: csv::Result<csv::ByteRecord>| {
                row.unwrap().iter().map(<[u8]>::to_vec).collect::<Vec<_>>()
            };
            assert_eq!(rows, reader.byte_records().map(cells).collect::<Vec<_>>(), "{text:?}");
            valid += 1;
        }
        assert!(valid > 5_000, "{valid}");
    }
}
