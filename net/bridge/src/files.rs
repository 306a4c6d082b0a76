//! Files as sources (`import`) and targets (`export`). `text` and `backup` decode the formats.

mod backup;
mod export;
mod import;
mod text;

use std::path::Path;

use serde::Deserialize;

pub(crate) use self::export::ExportConfig;
pub(crate) use self::import::ImportConfig;
use crate::error::{Error, Result};

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum FileFormat {
    Jsonl,
    Csv,
    /// The output of `lru_crawler mgdump`: keys without values.
    Mgdump,
    Backup,
}

impl FileFormat {
    /// The configured format, or else the one that the file's name indicates.
    fn of(path: &Path, configured: Option<Self>) -> Result<Self> {
        let name = path.to_string_lossy();
        let named = match name.trim_end_matches(".gz").rsplit('.').next() {
            Some("jsonl" | "ndjson") => Some(Self::Jsonl),
            Some("csv") => Some(Self::Csv),
            Some("mgdump") => Some(Self::Mgdump),
            Some("backup") => Some(Self::Backup),
            _ => None,
        };
        configured
            .or(named)
            .ok_or_else(|| Error::fatal("unknown extension: set `format`").context(name))
    }
}
