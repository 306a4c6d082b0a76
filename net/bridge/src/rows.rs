//! Converts the rows of a query or a CSV file to keys and values. No I/O.

use std::collections::HashSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::change::{Action, Change, Condition, Rejection, expires_after};
use crate::error::{Error, Result};
use crate::json;
use crate::template::Template;

/// Keys and values share allocations of this size.
const CHUNK_BYTES: usize = 64 << 10;

/// The settings that map a row to a cache record.
#[derive(Clone, Deserialize)]
pub(crate) struct RowFormat {
    pub(crate) key: Template,
    /// If missing, the value is the row as a JSON object.
    pub(crate) value: Option<Template>,
    /// Seconds, or 0 for records that never expire.
    #[serde(default)]
    pub(crate) ttl: u32,
    #[serde(default)]
    pub(crate) flags: u32,
}

/// How a cell is written in JSON. A template inserts every cell as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum CellKind {
    Text,
    /// A number, a boolean or a JSON document. Cells such as `NaN` become strings.
    Json,
    /// A string in base64.
    Binary,
}

/// The cells of one row. The memory is reused for the next row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Row {
    bytes: Vec<u8>,
    cells: Vec<Option<(CellKind, std::ops::Range<usize>)>>,
}

impl Row {
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.cells.clear();
    }

    pub(crate) fn push_null(&mut self) {
        self.cells.push(None);
    }

    pub(crate) fn push(&mut self, kind: CellKind, cell: &[u8]) {
        self.cells.push(Some((kind, self.bytes.len()..self.bytes.len() + cell.len())));
        self.bytes.extend_from_slice(cell);
    }

    /// `None` if the cell is NULL or missing.
    pub(crate) fn get(&self, column: usize) -> Option<&[u8]> {
        self.cell(column).map(|(_, bytes)| bytes)
    }

    /// The cell as text; empty if it is NULL, missing or not UTF-8.
    pub(crate) fn text(&self, column: usize) -> &str {
        self.get(column).and_then(|cell| str::from_utf8(cell).ok()).unwrap_or_default()
    }

    /// Returns the cell's value if it is an integer.
    pub(crate) fn integer(&self, column: usize) -> Option<i64> {
        self.cell(column).filter(|(kind, _)| *kind == CellKind::Json)?;
        self.text(column).parse().ok()
    }

    pub(crate) fn cells(&self) -> impl Iterator<Item = Option<&[u8]>> {
        (0..self.cells.len()).map(|column| self.get(column))
    }

    /// A new row with the cells of `columns`.
    pub(crate) fn select(&self, columns: &[usize]) -> Self {
        let mut row = Self::default();
        for column in columns {
            match self.cell(*column) {
                Some((kind, cell)) => row.push(kind, cell),
                None => row.push_null(),
            }
        }
        row
    }

    pub(crate) fn cell(&self, column: usize) -> Option<(CellKind, &[u8])> {
        let (kind, range) = self.cells.get(column)?.clone()?;
        Some((kind, &self.bytes[range]))
    }
}

/// A template whose fields are resolved to the columns of a result.
struct BoundTemplate {
    template: Template,
    columns: Vec<usize>,
}

impl BoundTemplate {
    /// Errors: a field is not one of `columns`, or several of them.
    fn new(template: &Template, columns: &[String]) -> Result<Self> {
        let used = columns.iter().filter(|column| template.fields().any(|name| name == *column));
        refuse_duplicates(used)?;
        let columns = find_columns(template.fields(), columns)?;
        Ok(Self { template: template.clone(), columns })
    }

    fn render(&self, row: &Row, out: &mut Vec<u8>) -> Result<(), String> {
        self.template.render(out, |field, name, out| {
            match row.cell(self.columns[field]) {
                None => return Err(format!("`{name}` is NULL")),
                Some((kind, cell)) if kind != CellKind::Binary && !is_utf8(cell) => {
                    return Err(format!("text is not UTF-8 in `{name}`"));
                }
                Some((_, cell)) => out.extend_from_slice(cell),
            }
            Ok(())
        })
    }
}

fn refuse_duplicates<'a>(mut columns: impl Iterator<Item = &'a String>) -> Result<()> {
    let mut seen = HashSet::new();
    columns.find(|column| !seen.insert(*column)).map_or(Ok(()), |column| {
        let advice = "list the columns in the query, and rename one with AS";
        Err(Error::fatal(format!("two columns are named `{}`: {advice}", column.escape_debug())))
    })
}

/// Returns the index of each of `names` in `columns`.
pub(crate) fn find_columns<'a>(
    names: impl Iterator<Item = &'a str>,
    columns: &[String],
) -> Result<Vec<usize>> {
    let find = |name| {
        columns.iter().position(|column| column == name).ok_or_else(|| {
            let known = columns.join(", ");
            Error::fatal(format!("no column `{name}` among ({known}): correct the configuration"))
        })
    };
    names.map(find).collect()
}

/// Converts the rows of one result to changes, without an allocation per row.
pub(crate) struct RowMapper {
    key: BoundTemplate,
    value: Option<BoundTemplate>,
    /// The JSON text before each column's value.
    members: Vec<String>,
    ttl: u32,
    flags: u32,
    scratch: Vec<u8>,
    chunk: BytesMut,
}

impl RowMapper {
    /// Errors: a template names a column that the result does not have, or a column that is used
    /// shares its name with another.
    pub(crate) fn new(format: &RowFormat, columns: &[String]) -> Result<Self> {
        if format.value.is_none() {
            refuse_duplicates(columns.iter())?;
        }
        let bind = |template| BoundTemplate::new(template, columns);
        let member = |(at, name): (usize, &String)| {
            format!("{}{}:", if at == 0 { "" } else { "," }, serde_json::json!(name))
        };
        Ok(Self {
            key: bind(&format.key)?,
            value: format.value.as_ref().map(bind).transpose()?,
            members: columns.iter().enumerate().map(member).collect(),
            ttl: format.ttl,
            flags: format.flags,
            scratch: Vec::new(),
            chunk: BytesMut::new(),
        })
    }

    /// Like [`Self::new`], for a result that need not contain the fields of the key.
    pub(crate) fn of_values(format: &RowFormat, columns: &[String]) -> Result<Self> {
        Self::new(&RowFormat { key: Template::default(), ..format.clone() }, columns)
    }

    /// Errors: a template needs a cell that is NULL, or text is not UTF-8.
    pub(crate) fn change(&mut self, row: &Row, condition: Condition) -> Result<Change, String> {
        self.scratch.clear();
        self.key.render(row, &mut self.scratch)?;
        let key = self.take_scratch();
        let with_key = |reason| format!("{reason} ({})", Rejection::key(&key, "").origin);
        let set = self.set(row).map_err(with_key);
        Ok(Change::new(key, set?, condition))
    }

    /// Like [`Self::change`], for the value alone.
    pub(crate) fn set(&mut self, row: &Row) -> Result<Action, String> {
        self.scratch.clear();
        match &self.value {
            Some(template) => template.render(row, &mut self.scratch)?,
            None => push_object(&self.members, row, &mut self.scratch)?,
        }
        let value = self.take_scratch();
        Ok(Action::Set { value, flags: self.flags, expires: expires_after(self.ttl) })
    }

    fn take_scratch(&mut self) -> Bytes {
        if self.chunk.capacity() < self.scratch.len() {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES.max(self.scratch.len()));
        }
        self.chunk.extend_from_slice(&self.scratch);
        self.chunk.split().freeze()
    }
}

fn push_object(members: &[String], row: &Row, out: &mut Vec<u8>) -> Result<(), String> {
    out.push(b'{');
    for (column, member) in members.iter().enumerate() {
        out.extend_from_slice(member.as_bytes());
        push_json(row.cell(column), out)
            .map_err(|reason| format!("{reason} in `{}`", member.trim_matches([',', '"', ':'])))?;
    }
    out.push(b'}');
    Ok(())
}

/// Appends a cell as a value of JSON. Errors: its text is not UTF-8.
#[inline]
pub(crate) fn push_json(cell: Option<(CellKind, &[u8])>, out: &mut Vec<u8>) -> Result<(), String> {
    match cell {
        None => out.extend_from_slice(b"null"),
        Some((CellKind::Json, cell)) if is_json(cell) => out.extend_from_slice(cell),
        Some((CellKind::Binary, cell)) => push_string(STANDARD.encode(cell).as_bytes(), out)?,
        Some((_, cell)) => push_string(cell, out)?,
    }
    Ok(())
}

fn is_utf8(text: &[u8]) -> bool {
    text.is_ascii() || str::from_utf8(text).is_ok()
}

/// Most cells are plain decimal numbers, which need no parser.
fn is_json(cell: &[u8]) -> bool {
    let digits = cell.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let is_decimal = match cell.split_at(digits) {
        ([] | [b'0', _, ..], _) => false,
        (_, [b'.', fraction @ ..]) => {
            !fraction.is_empty() && fraction.iter().all(u8::is_ascii_digit)
        }
        (_, rest) => rest.is_empty(),
    };
    is_decimal || json::parse::<IgnoredAny>(cell).is_ok()
}

fn push_string(text: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
    // A loop without an early exit is vectorized.
    let is_special = |byte: u8| (byte.cast_signed() < 0x20) | (byte == b'"') | (byte == b'\\');
    if !text.iter().fold(false, |found, byte| found | is_special(*byte)) {
        out.push(b'"');
        out.extend_from_slice(text);
        out.push(b'"');
        return Ok(());
    }
    let text = str::from_utf8(text).map_err(|_| "text is not UTF-8")?;
    serde_json::to_writer(out, text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortcuts_agree_with_the_json_library() {
        for cell in ["", "0", "007", "0.50", "1.", ".5", "1.2.3", "-1", "1e5", "12x", "NaN"] {
            let expected = json::parse::<IgnoredAny>(cell.as_bytes()).is_ok();
            assert_eq!(is_json(cell.as_bytes()), expected, "{cell}");
        }
        for byte in 0..=u8::MAX {
            let (text, mut out) = ([b'a', byte], Vec::new());
            let expected = str::from_utf8(&text).ok().map(|text| serde_json::to_vec(text).unwrap());
            assert_eq!(push_string(&text, &mut out).ok().map(|()| out), expected, "{byte}");
        }
    }
}
