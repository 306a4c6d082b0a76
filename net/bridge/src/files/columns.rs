//! Matches the header of a CSV file with the configuration, and converts rows to changes.

use std::collections::HashSet;

use super::fields::{self, FIELD_NAMES, FieldTexts};
use super::header::Header;
use super::input::NOT_UTF8;
use super::records::Record;
use super::settings::ImportConfig;
use super::{is_same_name, shown};
use crate::change::{Change, Condition};
use crate::rows::{CellKind, Row, RowFormat, RowMapper};

/// The meaning of the columns of one file.
pub(super) struct Columns<'a> {
    config: &'a ImportConfig,
    header: Header,
    /// The number of columns up to the last one with a name.
    width: usize,
    /// Columns without a name, whose text would be lost.
    must_be_blank: Vec<usize>,
    trim: bool,
    mapping: Mapping,
}

enum Mapping {
    /// The column of each of [`FIELD_NAMES`].
    Changes([Option<usize>; FIELD_NAMES.len()]),
    Rows(Box<RowMapping>),
}

struct RowMapping {
    /// The columns that are read, and their names.
    used: Vec<(usize, String)>,
    /// The indexes in `used` of the key's fields.
    key_fields: Vec<usize>,
    mapper: RowMapper,
    /// For rows that have text in the first column without a name, such as the index that pandas
    /// writes. A JSON object has it as the member `""`.
    with_unnamed: Option<(usize, RowMapper)>,
    row: Row,
}

impl<'a> Columns<'a> {
    /// Errors: a column is unknown, or its name is ambiguous.
    pub(super) fn new(header: Header, config: &'a ImportConfig) -> Result<Self, String> {
        let names = &header.names;
        let width = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        let mut must_be_blank: Vec<_> =
            (0..names.len()).filter(|at| names[*at].is_empty() && !config.ignores("")).collect();
        let (mapping, is_export) = match config.row_format() {
            Some(format) => {
                let unnamed = must_be_blank.first().copied().filter(|column| *column < width);
                must_be_blank.retain(|column| {
                    *column >= width || format.value.is_none() && Some(*column) != unnamed
                });
                (Mapping::Rows(Box::new(RowMapping::new(names, unnamed, &format, config)?)), false)
            }
            None => {
                let columns = change_columns(names, config)?;
                (Mapping::Changes(columns), columns.iter().all(Option::is_some))
            }
        };
        // An export does not quote the spaces at the ends of a value.
        let trim = config.trim.unwrap_or(!is_export || header.is_padded);
        Ok(Self { config, header, width, must_be_blank, trim, mapping })
    }

    pub(super) fn header(&self) -> &Header {
        &self.header
    }

    /// Whether `record` is the header again, as in files that were concatenated.
    pub(super) fn repeats_header(&self, record: &Record) -> bool {
        let is_name = |(column, name): (usize, &String)| {
            let text = record.text(column, true);
            text.is_some_and(|text| text.trim_start_matches('\u{feff}') == name)
        };
        // `key,value` is a plausible record.
        let width_min = if matches!(self.mapping, Mapping::Rows(_)) { 2 } else { 3 };
        self.width >= width_min && self.header.names.iter().enumerate().all(is_name)
    }

    /// Errors: the row is bad input.
    pub(super) fn change(&mut self, record: &Record) -> Result<Change, String> {
        self.check_shape(record)?;
        match &mut self.mapping {
            Mapping::Rows(mapping) => mapping.change(record, self.trim, self.config),
            Mapping::Changes(columns) => {
                let mut texts = FieldTexts::default();
                for ((text, column), name) in texts.iter_mut().zip(*columns).zip(FIELD_NAMES) {
                    // A value of spaces alone is no padding, unless the header is padded too.
                    let may_be_spaces = name == "value" && !self.header.is_padded;
                    let trim = |at| self.trim && !(may_be_spaces && record.is_blank_at(at));
                    let cell = column.map(|column| cell(record, column, trim(column)));
                    *text = cell.transpose()?.map(Into::into);
                }
                let change = fields::to_change(texts)?;
                fields::refuse_duration(&change, self.config).map(|()| change)
            }
        }
    }

    fn check_shape(&self, record: &Record) -> Result<(), String> {
        if let Some(fault) = record.fault() {
            return Err(fault);
        }
        let (found, expected) = (record.width(), self.header.names.len());
        if !(self.width..=expected).contains(&found) {
            let delimiter = char::from(self.header.delimiter);
            let advice = match record.last_line {
                last if last > record.place.line => {
                    format!("the row ends in line {last}, so check its quotes")
                }
                _ if found > expected => format!("quote the cells that contain {delimiter:?}"),
                _ => format!("the header is separated by {delimiter:?}"),
            };
            return Err(format!("{found} columns instead of {expected}: {advice}"));
        }
        let filled = self.must_be_blank.iter().find(|column| !record.is_blank_at(**column));
        filled.map_or(Ok(()), |column| {
            let advice = "name it in the header, or set ignore_columns = [\"\"]";
            Err(format!("column {} has text but no name: {advice}", column + 1))
        })
    }
}

impl RowMapping {
    fn new(
        names: &[String],
        unnamed: Option<usize>,
        format: &RowFormat,
        config: &ImportConfig,
    ) -> Result<Self, String> {
        let mut used: Vec<(usize, String)> = Vec::new();
        for field in config.template_fields() {
            let entry = (find_column(names, field)?, field.to_owned());
            if !used.contains(&entry) {
                used.push(entry);
            }
        }
        if format.value.is_none() {
            add_other_members(&mut used, names, config)?;
        }
        let mut names: Vec<_> = used.iter().map(|(_, name)| name.clone()).collect();
        let position = |field| names.iter().position(|name| name == field);
        let key_fields = format.key.fields().filter_map(position).collect();
        let bind = |names: &[String]| RowMapper::new(format, names).map_err(|why| why.to_string());
        let (mapper, mut with_unnamed) = (bind(&names)?, None);
        if let Some(column) = unnamed.filter(|_| format.value.is_none()) {
            names.insert(used.partition_point(|(other, _)| *other < column), String::new());
            with_unnamed = Some((column, bind(&names)?));
        }
        Ok(Self { used, key_fields, mapper, with_unnamed, row: Row::default() })
    }

    fn change(
        &mut self,
        record: &Record,
        trim: bool,
        config: &ImportConfig,
    ) -> Result<Change, String> {
        for (column, field) in self.key_fields.iter().map(|at| &self.used[*at]) {
            config.check_key_field(field, cell(record, *column, trim)?)?;
        }
        let (mut unnamed, mapper) = match &mut self.with_unnamed {
            Some((column, mapper)) if !record.is_blank_at(*column) => (Some(*column), mapper),
            _ => (None, &mut self.mapper),
        };
        self.row.clear();
        for (column, _) in &self.used {
            if let Some(unnamed) = unnamed.take_if(|unnamed| *unnamed < *column) {
                self.row.push(CellKind::Text, cell(record, unnamed, trim)?.as_bytes());
            }
            self.row.push(CellKind::Text, cell(record, *column, trim)?.as_bytes());
        }
        if let Some(unnamed) = unnamed {
            self.row.push(CellKind::Text, cell(record, unnamed, trim)?.as_bytes());
        }
        mapper.change(&self.row, Condition::Always)
    }
}

/// Adds the columns that only the JSON object needs. If the key names a column in lower case and
/// the header does not, all members are in lower case, so `ID,Name` has the result of `id,name`.
fn add_other_members(
    used: &mut Vec<(usize, String)>,
    names: &[String],
    config: &ImportConfig,
) -> Result<(), String> {
    let is_lowered =
        used.iter().any(|(at, name)| names[*at] != *name && name.to_lowercase() == *name);
    let in_key: Vec<_> = used.iter().map(|(column, _)| *column).collect();
    let mut members: HashSet<_> = used.iter().map(|(_, name)| name.clone()).collect();
    for (column, name) in names.iter().enumerate() {
        if !(name.is_empty() || in_key.contains(&column) || config.ignores(name)) {
            let member = if is_lowered { name.to_lowercase() } else { name.clone() };
            if !members.insert(member.clone()) {
                return Err(ambiguous(name) + ", or list it in `ignore_columns`");
            }
            used.push((column, member));
        }
    }
    used.sort();
    Ok(())
}

/// Returns the column named `field`. The exact spelling takes precedence.
fn find_column(names: &[String], field: &str) -> Result<usize, String> {
    let has_exact = names.iter().any(|name| name == field);
    let matches = |name: &str| if has_exact { name == field } else { is_same_name(name, field) };
    let mut columns = (0..names.len()).filter(|column| matches(&names[*column]));
    columns.next().filter(|_| columns.next().is_none()).ok_or_else(|| ambiguous(field))
}

fn change_columns(
    names: &[String],
    config: &ImportConfig,
) -> Result<[Option<usize>; FIELD_NAMES.len()], String> {
    let mut columns = [None; FIELD_NAMES.len()];
    for (column, name) in names.iter().enumerate().filter(|(_, name)| !name.is_empty()) {
        if let Some(field) = fields::find(name, config)?
            && columns[field].replace(column).is_some()
        {
            return Err(ambiguous(name));
        }
    }
    Ok(columns)
}

fn ambiguous(name: &str) -> String {
    format!("two columns are named `{}`: rename one in the header", shown(name))
}

fn cell(record: &Record, column: usize, trim: bool) -> Result<&str, String> {
    record.text(column, trim).ok_or_else(|| format!("text is {NOT_UTF8}"))
}
