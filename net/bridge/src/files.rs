//! Files as sources (`import`) and targets (`export`).
//!
//! An import lists its files (`folder`), and opens each one as UTF-8 (`input`). Then it decodes:
//!
//! - CSV: `records` splits rows, `header` finds the header, `columns` matches it with the
//!   configuration, and `table` converts the rows.
//! - JSON: `lines` or `elements`, and `objects`.
//! - Dumps and backups: `dump` and `backup`.
//!
//! `fields` validates the changes of both text formats, and `sink` passes the results on.

mod backup;
mod columns;
mod doubts;
mod dump;
mod elements;
mod export;
mod fields;
mod folder;
mod formulas;
mod header;
mod import;
mod input;
mod lines;
mod objects;
mod records;
mod settings;
mod sink;
mod table;

use std::path::Path;

use serde::Deserialize;

pub(crate) use self::export::ExportConfig;
pub(crate) use self::settings::ImportConfig;
use crate::error::{Error, Result};

/// Longer text from a file is truncated in messages.
const CHARACTERS_SHOWN_MAX: usize = 200;

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum FileFormat {
    Jsonl,
    /// An array of objects, or JSON lines.
    Json,
    Csv,
    /// The output of `lru_crawler mgdump`: keys without values.
    Mgdump,
    Backup,
}

impl FileFormat {
    /// The configured format, or else the one that the file's name indicates.
    fn of(path: &Path, configured: Option<Self>) -> Result<Self> {
        let named = match extension(path).as_str() {
            "jsonl" | "ndjson" => Some(Self::Jsonl),
            "json" => Some(Self::Json),
            "csv" => Some(Self::Csv),
            "mgdump" => Some(Self::Mgdump),
            "backup" => Some(Self::Backup),
            _ => None,
        };
        let unknown = "unknown extension: set `format` to csv, json, jsonl, mgdump or backup";
        configured.or(named).ok_or_else(|| Error::fatal(unknown).context(shown_path(path)))
    }
}

/// The extension before `.gz`, in lower case.
fn extension(path: &Path) -> String {
    let name = path.to_string_lossy().to_ascii_lowercase();
    name.trim_end_matches(".gz").rsplit('.').next().unwrap_or_default().to_owned()
}

/// Whether two names of columns or members are equal, apart from letter case and padding.
fn is_same_name(one: &str, other: &str) -> bool {
    let (one, other) = (one.trim(), other.trim());
    match one.is_ascii() && other.is_ascii() {
        true => one.eq_ignore_ascii_case(other),
        false => one.to_lowercase() == other.to_lowercase(),
    }
}

/// Prepares text from a file for a message: truncated, and without control characters.
fn shown(text: &str) -> String {
    let end = text.char_indices().nth(CHARACTERS_SHOWN_MAX).map_or(text.len(), |(at, _)| at);
    printable(&text[..end]) + if end < text.len() { "..." } else { "" }
}

fn shown_path(path: &Path) -> String {
    printable(&path.to_string_lossy())
}

fn printable(text: &str) -> String {
    let escape = |character: char| match character {
        '"' | '\'' | '\\' => character.to_string(),
        _ => character.escape_debug().to_string(),
    };
    text.chars().map(escape).collect()
}
