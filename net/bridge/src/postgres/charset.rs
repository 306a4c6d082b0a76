//! Converts text to UTF-8 in the bridge instead of the server. The server would fail a whole query
//! at the first byte that it cannot convert, without naming the row.

use super::wire::{decode_bytea, malformed};
use crate::error::Result;
use crate::rows::{CellKind, Row};

/// Returns one row for each byte from 128 to 255: its UTF-8, or FF if the encoding lacks it.
pub(super) const TABLE_QUERY: &str = r"DO $$ DECLARE hex text[]; BEGIN
    FOR byte IN 128..255 LOOP BEGIN
        hex[byte] := encode(convert(set_byte(' ', 0, byte), getdatabaseencoding(), 'UTF8'), 'hex');
    EXCEPTION WHEN data_exception THEN hex[byte] := 'ff'; END; END LOOP;
    PERFORM set_config('ringcache.charset', array_to_string(hex, ','), true);
END $$;
SELECT E'\\x' || unnest(string_to_array(current_setting('ringcache.charset'), ','))";

/// Whether `encoding` has one byte per character, and can have bytes without a character.
pub(super) fn has_gaps(encoding: &str) -> bool {
    encoding == "LATIN3" || ["WIN", "ISO_8859"].iter().any(|start| encoding.starts_with(start))
}

/// The server's own mapping of an encoding with one byte per character.
pub(super) struct Charset {
    upper_half: Vec<Vec<u8>>,
    cell: Vec<u8>,
    row: Row,
}

impl Charset {
    /// `table` is the result of [`TABLE_QUERY`].
    pub(super) fn new(table: &[Row]) -> Result<Self> {
        let decode = |row: &Row| decode_bytea(row.get(0).unwrap_or_default());
        let upper_half: Vec<_> = table.iter().map(decode).collect::<Result<_>>()?;
        if upper_half.len() != 128 {
            return Err(malformed());
        }
        Ok(Self { upper_half, cell: Vec::new(), row: Row::default() })
    }

    /// A byte without a character results in a cell that is not UTF-8.
    pub(super) fn convert(&mut self, row: &mut Row) {
        self.row.clear();
        for column in 0..row.cells().count() {
            match row.cell(column) {
                None => self.row.push_null(),
                Some((kind, cell)) if kind == CellKind::Binary || cell.is_ascii() => {
                    self.row.push(kind, cell);
                }
                Some((kind, cell)) => {
                    self.cell.clear();
                    for byte in cell {
                        match byte.checked_sub(128) {
                            Some(at) => self.cell.extend(&self.upper_half[usize::from(at)]),
                            None => self.cell.push(*byte),
                        }
                    }
                    self.row.push(kind, &self.cell);
                }
            }
        }
        std::mem::swap(row, &mut self.row);
    }
}
