//! Notices rows that are valid CSV, but probably not what the author of the file meant.

use super::is_same_name;
use super::records::Record;
use super::settings::ImportConfig;

/// The labels of a row that a spreadsheet adds below a table.
const TOTALS: [&str; 4] = ["total", "totals", "grand total", "sum"];
/// The number of rows after a blank one that can be the title and header of another table.
const HEADING_ROWS: u8 = 3;

/// Finds a header below the one that was chosen: the real one below a title, or that of a second
/// table. Only rows shortly after a blank one count, so data may contain the names of columns.
pub(super) struct LaterHeaders<'a> {
    fields: Vec<&'a str>,
    last_line: u64,
    heading_rows_left: u8,
}

impl<'a> LaterHeaders<'a> {
    pub(super) fn new(config: &'a ImportConfig, header_line: u64) -> Self {
        let fields = config.template_fields().collect();
        Self { fields, last_line: header_line, heading_rows_left: 0 }
    }

    /// Call it for each row that is not blank.
    pub(super) fn is_header(&mut self, record: &Record) -> bool {
        let follows_blank = record.place.line > self.last_line + 1;
        self.last_line = record.last_line;
        self.heading_rows_left =
            if follows_blank { HEADING_ROWS } else { self.heading_rows_left.saturating_sub(1) };
        let cells = || (0..record.width()).filter_map(|column| record.text(column, true));
        let has = |field: &&str| cells().any(|cell| is_same_name(cell, field));
        self.heading_rows_left > 0 && !self.fields.is_empty() && self.fields.iter().all(has)
    }
}

/// Whether each line of a record would be a complete row without the quotes of one cell, as when
/// two stray quotes happen to pair up.
pub(super) fn may_be_several_rows(record: &Record, delimiter: u8) -> bool {
    let has_rows = |column: usize| {
        let lines = record.bytes(column).split(|byte| matches!(byte, b'\n' | b'\r'));
        let is_plain = |(at, line): &(usize, &[u8])| *at == 0 || !line.is_empty();
        let count = |(_, line): (usize, &[u8])| memchr::memchr_iter(delimiter, line).count();
        let counts: Vec<_> = lines.enumerate().filter(is_plain).map(count).collect();
        let all = record.width() - 1;
        matches!(&counts[..], [first, whole @ .., last]
            if *first == all - column && *last == column && whole.iter().all(|it| *it == all))
    };
    record.last_line > record.place.line && record.width() > 1 && (0..record.width()).any(has_rows)
}

pub(super) fn is_total(record: &Record) -> bool {
    let label = record.text(0, true).unwrap_or_default().trim_end_matches(':');
    TOTALS.iter().any(|total| total.eq_ignore_ascii_case(label))
}
