//! The source that imports a file, or all files of a folder in parallel.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::num::NonZeroU8;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use flate2::bufread::MultiGzDecoder;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{FileFormat, backup, text};
use crate::cache::{CacheConfig, MARKER_PREFIX};
use crate::change::{Action, Change};
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::{PipelineContext, Source};
use crate::prefetch::{self, PartReader, PartSink, PartsPosition, PrefetchedSource};
use crate::rows::RowFormat;
use crate::template::Template;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const READ_BYTES: usize = 256 << 10;

/// `type = "file"` as a source.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImportConfig {
    path: PathBuf,
    format: Option<FileFormat>,
    #[serde(default)]
    prefixes: Vec<String>,
    parallel: Option<NonZeroU8>,
    /// If set, the file contains rows that are mapped as in [`RowFormat`]. Otherwise it contains
    /// exported changes.
    key: Option<Template>,
    value: Option<Template>,
    #[serde(default)]
    ttl: u32,
    #[serde(default)]
    flags: u32,
    /// The server that has the values of a dump's keys.
    values_from: Option<CacheConfig>,
}

impl ImportConfig {
    pub(crate) fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
    ) -> Result<Box<dyn Source>> {
        let (mut files, mut plan) = (Vec::new(), Vec::new());
        for path in list(&self.path).or_stop(self.path.display())? {
            let file = fs::metadata(&path).or_stop(path.display())?;
            if !file.is_file() {
                return Err(Error::fatal("not a regular file").context(path.display()));
            }
            plan.push(json!([path.to_string_lossy(), file.len(), file.mtime(), file.mtime_nsec()]));
            files.push((self.decoder(FileFormat::of(&path, self.format)?)?, path));
        }
        let position = match PartsPosition::parse(position)? {
            Some(saved) if saved.plan.as_array() == Some(&plan) => saved,
            Some(_) => return Err(Error::fatal("the files have changed: add --restart")),
            None => PartsPosition::new(plan.into(), files.len()),
        };
        let import = Import { files, prefixes: self.prefixes.clone(), timeout: cx.timeout };
        Ok(PrefetchedSource::open(cx, import, prefetch::threads(self.parallel), position))
    }

    fn decoder(&self, format: FileFormat) -> Result<Decoder> {
        let Self { key, value, ttl, flags, values_from, .. } = self.clone();
        if key.is_none() && (value.is_some() || ttl != 0 || flags != 0) {
            return Err(Error::fatal("`value`, `ttl` and `flags` need `key`"));
        }
        match (format, key.map(|key| RowFormat { key, value, ttl, flags })) {
            (FileFormat::Jsonl, rows) => Ok(Decoder::Jsonl(rows)),
            (FileFormat::Csv, rows) => Ok(Decoder::Csv(rows)),
            (_, Some(_)) => Err(Error::fatal("`key` only applies to jsonl and csv")),
            (FileFormat::Backup, None) => Ok(Decoder::Backup),
            (FileFormat::Mgdump, None) => values_from.map(Decoder::Mgdump).ok_or_else(|| {
                Error::fatal("a dump has only keys: add values_from.servers = [\"HOST:PORT\"]")
            }),
        }
    }
}

enum Decoder {
    Jsonl(Option<RowFormat>),
    Csv(Option<RowFormat>),
    Mgdump(CacheConfig),
    Backup,
}

struct Import {
    files: Vec<(Decoder, PathBuf)>,
    prefixes: Vec<String>,
    timeout: Duration,
}

#[async_trait(?Send)]
impl PartReader for Import {
    async fn read(&self, sink: &mut PartSink) -> Result<()> {
        let file = self.files.get(sink.part).ok_or("no such file");
        let (decoder, path) = file.or_stop("invalid checkpoint")?;
        let input = open_input(path).or_stop(path.display())?;
        let sink = FileSink { sink, path, prefixes: &self.prefixes };
        let result = match decoder {
            Decoder::Jsonl(rows) => text::read_json(input, rows.as_ref(), sink).await,
            Decoder::Csv(rows) => text::read_csv(input, rows.as_ref(), sink).await,
            Decoder::Mgdump(server) => text::read_dump(input, server, self.timeout, sink).await,
            Decoder::Backup => {
                backup::check(input).or_stop(path.display())?;
                backup::read(open_input(path).or_stop(path.display())?, sink).await
            }
        };
        result.map_err(|error| error.context(path.display()))
    }
}

/// Receives the entries of one file, and filters them by prefix. Entry numbers start at 1 and must
/// increase.
pub(super) struct FileSink<'a> {
    sink: &'a mut PartSink,
    path: &'a Path,
    prefixes: &'a [String],
}

impl FileSink<'_> {
    /// Decodes an entry, unless it precedes the checkpoint, and adds it if its key is selected.
    pub(super) async fn add(
        &mut self,
        number: u64,
        decode: impl FnOnce() -> Result<Change, String>,
    ) -> Result<()> {
        if self.is_done(number) {
            return Ok(());
        }
        let origin = || format!("{}:{number}", self.path.display());
        match decode() {
            Ok(change) if !self.selects(&change.key) => self.add_selected_clears(&change).await,
            entry => {
                self.sink.offset = number;
                self.sink.add(entry, origin).await
            }
        }
    }

    /// If `change` clears a shorter prefix, adds a clear for each selected prefix that it covers.
    async fn add_selected_clears(&mut self, change: &Change) -> Result<()> {
        for prefix in self.prefixes {
            if change.action == Action::Clear && prefix.as_bytes().starts_with(&change.key) {
                let clear = Change { key: prefix.clone().into(), ..change.clone() };
                self.sink.add(Ok(clear), String::new).await?;
            }
        }
        Ok(())
    }

    /// Whether entry `number` was already delivered.
    pub(super) fn is_done(&self, number: u64) -> bool {
        number <= self.sink.offset
    }

    pub(super) fn selects(&self, key: &[u8]) -> bool {
        let matches = |prefix: &String| key.starts_with(prefix.as_bytes());
        !key.starts_with(MARKER_PREFIX)
            && (self.prefixes.is_empty() || self.prefixes.iter().any(matches))
    }
}

fn list(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Opens a file, and decompresses it if it is gzip.
fn open_input(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file = BufReader::with_capacity(READ_BYTES, File::open(path)?);
    Ok(match file.fill_buf()?.starts_with(&GZIP_MAGIC) {
        true => Box::new(BufReader::with_capacity(READ_BYTES, MultiGzDecoder::new(file))),
        false => Box::new(file),
    })
}
