//! Keeps the cells of an exported CSV file from becoming formulas in a spreadsheet.
//!
//! Such text moves to the base64 column, so that an import needs no setting to restore it.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::json::ChangeFields;

/// Spreadsheets for East Asia also accept the full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// A spreadsheet that expects another delimiter ignores our quotes, and starts a cell after these.
const CELL_ENDS: [char; 4] = [';', '\t', '\r', '\n'];

pub(super) fn escape(fields: &mut ChangeFields<'_>) {
    let ChangeFields { key, key_base64, value, value_base64, .. } = fields;
    for (text, base64) in [(key, key_base64), (value, value_base64)] {
        if let Some(text) = text.take_if(|text| may_be_formula(text)) {
            *base64 = Some(STANDARD.encode(text.as_bytes()).into());
        }
        if let Some(base64) = base64.as_mut().filter(|base64| base64.starts_with('+')) {
            *base64 = Cow::Owned(format!("'{base64}"));
        }
    }
}

/// Removes the apostrophe that [`escape`] puts before base64 that begins with `+`.
pub(super) fn unescape(base64: &str) -> &str {
    base64.strip_prefix('\'').unwrap_or(base64)
}

fn may_be_formula(text: &str) -> bool {
    let is_skipped = |first: char| first.is_whitespace() || first.is_control() || first == '"';
    text.starts_with(['\t', '\r'])
        || text
            .split(CELL_ENDS)
            .any(|cell| cell.trim_start_matches(is_skipped).starts_with(FORMULA_STARTS))
}
