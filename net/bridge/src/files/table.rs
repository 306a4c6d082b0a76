//! Imports a CSV file.

use std::io::{Cursor, Read};
use std::path::Path;

use super::columns::Columns;
use super::doubts::{LaterHeaders, is_total, may_be_several_rows};
use super::header::{Header, HeaderFault, SAMPLE_BYTES};
use super::input::{self, Input};
use super::records::Records;
use super::settings::ImportConfig;
use super::shown_path;
use super::sink::FileSink;
use crate::error::{Error, ErrorContext, Result};

/// A CSV file whose header fits the configuration.
pub(super) struct CsvFile<'a> {
    name: String,
    config: &'a ImportConfig,
    columns: Columns<'a>,
    records: Records<Input>,
}

impl<'a> CsvFile<'a> {
    /// Returns `None` if a file of changes is blank.
    pub(super) fn open(path: &Path, config: &'a ImportConfig) -> Result<Option<Self>> {
        let (name, mut sample) = (shown_path(path), Vec::new());
        let unreadable = format!("{name}: cannot read");
        let mut input = input::open_text(path, config.encoding).or_stop(&unreadable)?;
        input.by_ref().take(SAMPLE_BYTES).read_to_end(&mut sample).or_stop(&unreadable)?;
        let refuse =
            |HeaderFault { line, reason }| Error::fatal(format!("{name}:{line}: {reason}"));
        let Some(header) = Header::find(&sample, config).map_err(refuse)? else {
            let is_empty = config.key.is_none() && (sample.len() as u64) < SAMPLE_BYTES;
            let no_header = Error::fatal(format!("{name}: no header: the file is empty"));
            return if is_empty { Ok(None) } else { Err(no_header) };
        };
        let (line, delimiter) = (header.place.line, header.delimiter);
        let columns = Columns::new(header, config);
        let columns = columns.map_err(|reason| refuse(HeaderFault { line, reason }))?;
        let input: Input = Box::new(Cursor::new(sample).chain(input));
        let records = Records::new(input, delimiter, config.quotes, config.max_row_mib);
        Ok(Some(Self { name, config, columns, records }))
    }

    pub(super) async fn read(self, sink: &mut FileSink<'_>) -> Result<()> {
        let Self { name, config, mut columns, mut records } = self;
        let Header { place: header, has_title, delimiter, .. } = *columns.header();
        if has_title {
            let note = "this is the header, and the lines above it are ignored";
            sink.warn(header.line, &format!("{note} (header_line = {} confirms it)", header.line));
        }
        let (mut total_line, mut has_repeated, mut has_joined) = (None, false, false);
        let mut later_headers = LaterHeaders::new(config, header.line);
        while let Some(record) = records.advance().or_stop(format_args!("{name}: cannot read"))? {
            let place = record.place;
            if place.number <= header.number || record.is_blank() {
                continue;
            }
            if record.has_unknown_end() {
                let (fault, row) = (record.fault().unwrap_or_default(), place.number);
                return Err(Error::fatal(format!("{name}:{}: row {row}: {fault}", place.line)));
            }
            let is_header = later_headers.is_header(record);
            if columns.repeats_header(record) {
                if !std::mem::replace(&mut has_repeated, true) {
                    sink.warn(place.line, "lines that repeat the header are ignored");
                }
                continue;
            }
            if is_header && config.header_line.is_none() {
                let (line, first) = (place.line, header.line);
                return Err(Error::fatal(format!(
                    "{name}:{line}: this line looks like a header too: save each table in its own \
                     file, or set header_line = {line} if the table begins here, or header_line = \
                     {first} if this line is data. Then start with --restart"
                )));
            }
            if !has_joined && may_be_several_rows(record, delimiter) {
                has_joined = true;
                let note =
                    "are one row, because a cell is quoted: remove the quotes if they are not";
                sink.warn(place.line, &format!("the lines up to {} {note}", record.last_line));
            }
            total_line = is_total(record).then_some(place.line);
            sink.add(place, || columns.change(record)).await?;
        }
        if let Some(line) = total_line {
            sink.warn(
                line,
                "the last row was read as data, but looks like totals: remove it if so",
            );
        }
        Ok(())
    }
}
