//! Writes changes to a file as JSON lines or CSV.
//!
//! Several threads encode the pieces of a batch, and compress each piece to a separate gzip member.
//! The file is therefore valid after every batch, and a resumed export truncates it to the saved
//! length.

use std::fs::{self, File};
use std::io::{self, Write};
use std::num::NonZeroU8;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Deserialize;
use serde_json::Value;

use super::{FileFormat, formulas};
use crate::change::Change;
use crate::error::{Error, ErrorContext, Result};
use crate::json::{self, ChangeFields};
use crate::pipeline::{Target, WriteOutcome};
use crate::prefetch;

const CSV_HEADER: &[u8] = b"event,key,key_base64,value,value_base64,flags,expires,version,cause\n";
/// Smaller pieces are not worth a thread, and compress badly.
const PIECE_BYTES_MIN: usize = 64 << 10;

/// `type = "file"` as a target.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExportConfig {
    path: PathBuf,
    format: Option<FileFormat>,
    /// Appends to `path`. Otherwise the export writes `PATH.partial`, and renames it at the end.
    #[serde(default)]
    append: bool,
    /// Writes keys and values that a spreadsheet would evaluate in base64.
    #[serde(default)]
    escape_formulas: bool,
    parallel: Option<NonZeroU8>,
}

impl ExportConfig {
    pub(crate) fn open(&self, position: Option<&Value>) -> Result<Box<dyn Target>> {
        let format = FileFormat::of(&self.path, self.format)?;
        if !matches!(format, FileFormat::Jsonl | FileFormat::Csv) {
            return Err(Error::fatal("the `format` of an export is jsonl or csv"));
        }
        if self.escape_formulas && format != FileFormat::Csv {
            return Err(Error::fatal("`escape_formulas` only applies to csv"));
        }
        fs::read_dir(folder_of(&self.path)).or_stop(folder_of(&self.path).display())?;
        if fs::metadata(&self.path).is_ok_and(|file| !file.is_file()) {
            return Err(Error::fatal("not a regular file").context(self.path.display()));
        }
        let mut path = std::path::absolute(&self.path).or_stop("invalid `path`")?;
        if !self.append {
            path.as_mut_os_string().push(".partial");
        }
        self.check_rights(&path).or_stop(format_args!("cannot write {}", path.display()))?;
        let present = fs::metadata(&path).map_or(0, |file| file.len());
        let bytes = match position.map(|lengths| lengths[&*path.to_string_lossy()].as_u64()) {
            Some(Some(saved)) => saved,
            _ if self.append => present,
            Some(None) => return Err(Error::fatal("`path` has changed: add --restart")),
            None => 0,
        };
        if present < bytes {
            return Err(Error::fatal("shorter than at the checkpoint: add --restart")
                .context(path.display()));
        }
        let (final_path, threads) = (self.path.clone(), prefetch::threads(self.parallel));
        let escape_formulas = self.escape_formulas;
        Ok(Box::new(Export {
            path,
            final_path,
            format,
            escape_formulas,
            threads,
            bytes,
            file: None,
        }))
    }

    /// Tries what the export needs for writing to `path`, and leaves nothing behind.
    fn check_rights(&self, path: &Path) -> io::Result<()> {
        let exists = path.exists();
        if exists {
            File::options().write(true).open(path)?;
        }
        if !(exists && self.append) {
            tempfile::tempfile_in(folder_of(path))?;
        }
        Ok(())
    }
}

/// All errors are fatal, because a reopened file would lack the batches after the checkpoint.
struct Export {
    path: PathBuf,
    final_path: PathBuf,
    format: FileFormat,
    escape_formulas: bool,
    threads: usize,
    /// The length of the file after the last batch.
    bytes: u64,
    /// Opened by the first write, so that `check` and dry runs create no file.
    file: Option<File>,
}

#[async_trait(?Send)]
impl Target for Export {
    async fn write(&mut self, changes: &[Change]) -> Result<WriteOutcome> {
        self.append(changes).or_stop(format_args!("cannot write {}", self.path.display()))?;
        Ok(WriteOutcome::default())
    }

    fn position(&self) -> Option<Value> {
        // Include the path, so that no other file is ever truncated to this length.
        Some(serde_json::json!({ self.path.to_string_lossy(): self.bytes }))
    }

    async fn finish(&mut self) -> Result<()> {
        self.write(&[]).await?;
        fs::rename(&self.path, &self.final_path)
            .and_then(|()| sync_parent_folder(&self.final_path))
            .or_stop(format_args!("cannot create {}", self.final_path.display()))
    }
}

impl Export {
    fn append(&mut self, changes: &[Change]) -> io::Result<()> {
        let file = self.file.take().map_or_else(|| self.open_file(), Ok)?;
        let mut pieces = self.encode_in_parallel(changes)?;
        if self.bytes == 0 {
            let header = if self.format == FileFormat::Csv { CSV_HEADER } else { b"" };
            pieces.insert(0, self.compress(header.to_vec())?);
        }
        for piece in pieces {
            file.write_all_at(&piece, self.bytes)?;
            self.bytes += piece.len() as u64;
        }
        self.file.insert(file).sync_data()
    }

    fn open_file(&self) -> io::Result<File> {
        // Like a backup, an export may contain secrets.
        let file = File::options()
            .create(true)
            .write(true)
            .truncate(false)
            .mode(0o600)
            .open(&self.path)?;
        file.set_len(self.bytes)?;
        sync_parent_folder(&self.path)?;
        Ok(file)
    }

    fn encode_in_parallel(&self, changes: &[Change]) -> io::Result<Vec<Vec<u8>>> {
        let bytes: usize = changes.iter().map(Change::bytes).sum();
        let threads = (bytes / PIECE_BYTES_MIN).clamp(1, self.threads);
        let mut pieces = changes.chunks(changes.len().div_ceil(threads).max(1));
        let first = pieces.next();
        std::thread::scope(|scope| {
            let others: Vec<_> = pieces.map(|piece| scope.spawn(|| self.encode(piece))).collect();
            let others =
                others.into_iter().map(|other| other.join().expect("encoding never panics"));
            first.map(|piece| self.encode(piece)).into_iter().chain(others).collect()
        })
    }

    fn encode(&self, changes: &[Change]) -> io::Result<Vec<u8>> {
        self.compress(match self.format {
            FileFormat::Csv => csv_lines(changes, self.escape_formulas)?,
            _ => json::lines(changes),
        })
    }

    fn compress(&self, text: Vec<u8>) -> io::Result<Vec<u8>> {
        if self.final_path.extension().is_none_or(|extension| !extension.eq_ignore_ascii_case("gz"))
        {
            return Ok(text);
        }
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&text)?;
        encoder.finish()
    }
}

fn csv_lines(changes: &[Change], escape_formulas: bool) -> io::Result<Vec<u8>> {
    let mut writer = csv::WriterBuilder::new().has_headers(false).from_writer(Vec::new());
    for change in changes {
        let mut fields = ChangeFields::of(change, true);
        if escape_formulas {
            formulas::escape(&mut fields);
        }
        let (key, value) = ((fields.key, fields.key_base64), (fields.value, fields.value_base64));
        let metadata = (fields.flags, fields.expires, fields.version, fields.cause);
        writer.serialize((fields.event, key, value, metadata))?;
    }
    writer.into_inner().map_err(csv::IntoInnerError::into_error)
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn sync_parent_folder(path: &Path) -> io::Result<()> {
    File::open(folder_of(path))?.sync_all()
}
