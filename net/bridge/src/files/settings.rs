//! The settings of an import.

use std::num::{NonZeroU8, NonZeroU16, NonZeroU64};
use std::path::PathBuf;

use encoding_rs::Encoding;
use serde::Deserialize;

use super::is_same_name;
use crate::cache::CacheConfig;
use crate::rows::RowFormat;
use crate::template::Template;

/// Holds a value of 2 MiB even if JSON escapes each of its bytes.
const ROW_MEBIBYTES: usize = 16;

/// `type = "file"` as a source.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImportConfig {
    pub(super) path: PathBuf,
    pub(super) format: Option<super::FileFormat>,
    #[serde(default)]
    pub(super) prefixes: Vec<String>,
    pub(super) parallel: Option<NonZeroU8>,
    /// If set, the file contains rows that are mapped as in [`RowFormat`]. Otherwise it contains
    /// exported changes.
    pub(super) key: Option<Template>,
    pub(super) value: Option<Template>,
    #[serde(default)]
    pub(super) ttl: u32,
    #[serde(default)]
    pub(super) flags: u32,
    /// The server that has the values of a dump's keys.
    pub(super) values_from: Option<CacheConfig>,
    pub(super) encoding: Option<TextEncoding>,
    pub(super) delimiter: Option<Delimiter>,
    #[serde(default)]
    pub(super) quotes: Quotes,
    pub(super) header_line: Option<NonZeroU64>,
    /// Whether padding is removed from cells without quotes. By default it is, except in exports.
    pub(super) trim: Option<bool>,
    #[serde(default)]
    ignore_columns: Vec<String>,
    #[serde(default)]
    pub(super) allow_empty_fields: bool,
    #[serde(default)]
    pub(super) allow_expired: bool,
    #[serde(default)]
    pub(super) max_row_mib: RowLimit,
}

impl ImportConfig {
    /// Whether `setting` only admits input that was refused without it. Such a setting may change
    /// while a checkpoint exists.
    pub(crate) fn is_remedy(setting: &str) -> bool {
        ["encoding", "ignore_columns", "allow_empty_fields", "allow_expired", "max_row_mib"]
            .contains(&setting)
    }

    /// `None` if the files contain changes.
    pub(super) fn row_format(&self) -> Option<RowFormat> {
        let (value, ttl, flags) = (self.value.clone(), self.ttl, self.flags);
        Some(RowFormat { key: self.key.clone()?, value, ttl, flags })
    }

    /// The fields of `key` and `value`.
    pub(super) fn template_fields(&self) -> impl Iterator<Item = &str> {
        self.key.iter().chain(&self.value).flat_map(Template::fields)
    }

    pub(super) fn ignores(&self, column: &str) -> bool {
        self.ignore_columns.iter().any(|ignored| is_same_name(ignored, column))
    }

    /// Errors: `text`, which a row has for the key's `field`, is blank.
    pub(super) fn check_key_field(&self, field: &str, text: &str) -> Result<(), String> {
        if self.allow_empty_fields || !text.trim().is_empty() {
            return Ok(());
        }
        Err(format!(
            "`{field}` is empty, but the key needs it (allow_empty_fields = true accepts it)"
        ))
    }
}

/// The size of the largest row, line or block that is read into memory.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct RowLimit(Option<NonZeroU16>);

impl RowLimit {
    pub(super) fn bytes(self) -> usize {
        self.0.map_or(ROW_MEBIBYTES, |mebibytes| mebibytes.get().into()) << 20
    }

    /// The reason for refusing `subject`.
    pub(super) fn exceeded(self, subject: &str) -> String {
        let mebibytes = self.bytes() >> 20;
        format!("{subject} is longer than {mebibytes} MiB (`max_row_mib` raises the limit)")
    }
}

/// How a quote is written inside a quoted cell.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Quotes {
    #[default]
    Double,
    Backslash,
    /// No cell is quoted, and quotes are ordinary characters.
    None,
}

/// The byte between the cells of a row.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Delimiter(pub(super) u8);

impl TryFrom<String> for Delimiter {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_bytes() {
            b"\\t" => Ok(Self(b'\t')),
            [byte] if !b"\"\r\n".contains(byte) => Ok(Self(*byte)),
            _ => Err("`delimiter` must be one ASCII character, and not a quote or a line end"),
        }
    }
}

/// An encoding, named by one of its labels in the WHATWG's Encoding Standard.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct TextEncoding(pub(super) &'static Encoding);

impl TryFrom<String> for TextEncoding {
    type Error = String;

    fn try_from(label: String) -> Result<Self, String> {
        Encoding::for_label_no_replacement(label.as_bytes()).map(Self).ok_or_else(|| {
            format!("unknown `encoding` {label:?}: use a name such as windows-1252 or shift_jis")
        })
    }
}
