//! The source that imports a file, or all files of a folder in parallel.

use std::fs;
use std::io::{self, BufRead};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use serde_json::{Value, json};

use super::folder::{self, Listing};
use super::settings::ImportConfig;
use super::sink::FileSink;
use super::table::CsvFile;
use super::{FileFormat, backup, dump, extension, input, objects, shown, shown_path};
use crate::cache::CacheConfig;
use crate::error::{Error, ErrorContext, Result};
use crate::pipeline::{PipelineContext, Source};
use crate::prefetch::{self, PartReader, PartSink, PartsPosition, PrefetchedSource};

impl ImportConfig {
    /// Checks that every file can be read, and that the header of each CSV file fits.
    pub(crate) fn open(
        &self,
        cx: &PipelineContext,
        position: Option<&Value>,
    ) -> Result<Box<dyn Source>> {
        let is_backup = self.format == Some(FileFormat::Backup);
        let parts = if is_backup { folder::backup_parts(&self.path)? } else { None };
        let Listing { files: paths, ignored } =
            parts.map_or_else(|| Listing::of(&self.path).or_stop(self.path.display()), Ok)?;
        if !ignored.is_empty() {
            let names: Vec<_> = ignored.iter().map(|path| path.to_string_lossy()).collect();
            let (count, names) = (names.len(), shown(&names.join(", ")));
            tracing::info!("{}: ignoring {count} hidden or temporary files: {names}", cx.name);
        }
        if paths.is_empty() {
            tracing::warn!("{}: {} has no files", cx.name, self.path.display());
        }
        let (mut files, mut plan) = (Vec::new(), Vec::new());
        for path in paths {
            let file = fs::metadata(&path).or_stop(shown_path(&path))?;
            if !file.is_file() {
                let reason = "not a regular file: subfolders and pipes cannot be imported";
                return Err(Error::fatal(reason).context(shown_path(&path)));
            }
            plan.push(json!([path.to_string_lossy(), file.len(), file.mtime(), file.mtime_nsec()]));
            files.push(Some((self.decoder(&path)?, path)));
        }
        let position = match PartsPosition::parse(position)? {
            Some(saved) => self.align(&mut files, &plan, &saved.plan).map(|()| saved)?,
            None => PartsPosition::new(plan.into(), files.len()),
        };
        let import = Import { files, config: self.clone(), cx: cx.clone() };
        Ok(PrefetchedSource::open(cx, import, prefetch::threads(self.parallel), position))
    }

    /// Numbers `files` as in a saved plan, which may list ignored files.
    ///
    /// Errors: the other files differ from those in `plan`.
    fn align(&self, files: &mut Vec<ImportedFile>, plan: &[Value], saved: &Value) -> Result<()> {
        let saved = saved.as_array().map_or(&[][..], Vec::as_slice);
        let is_ignored = |entry: &Value| {
            let path = entry[0].as_str().map(Path::new);
            path.is_some_and(|path| path != self.path && folder::is_ignored(path))
        };
        if !saved.iter().filter(|entry| !is_ignored(entry)).eq(plan) {
            return Err(Error::fatal("the files have changed: add --restart"));
        }
        for part in (0..saved.len()).filter(|part| is_ignored(&saved[*part])) {
            files.insert(part, None);
        }
        Ok(())
    }

    fn decoder(&self, path: &Path) -> Result<Decoder> {
        if self.key.is_none() && (self.value.is_some() || self.ttl != 0 || self.flags != 0) {
            return Err(Error::fatal("`value`, `ttl` and `flags` need `key`"));
        }
        let has_tabs = matches!(extension(path).as_str(), "tsv" | "tab");
        let format = FileFormat::of(path, self.format.or(has_tabs.then_some(FileFormat::Csv)))?;
        let name = shown_path(path);
        match format {
            FileFormat::Csv => CsvFile::open(path, self).map(|_| Decoder::Csv),
            FileFormat::Jsonl | FileFormat::Json => {
                let may_be_array = format == FileFormat::Json;
                let is_blank = input::open_text(path, self.encoding).and_then(is_blank);
                if is_blank.or_stop(format_args!("{name}: cannot read"))? {
                    // A folder can have empty parts, and the export of an empty cache has no line.
                    if path == self.path && (may_be_array || self.key.is_some()) {
                        return Err(Error::fatal(format!("{name}: the file is empty")));
                    }
                    tracing::warn!("{name}: the file is empty");
                }
                Ok(Decoder::Json { may_be_array })
            }
            _ if self.key.is_some() => Err(Error::fatal("`key` only applies to jsonl and csv")),
            FileFormat::Backup => input::open(path).map(|_| Decoder::Backup).or_stop(name),
            FileFormat::Mgdump => {
                input::open(path).or_stop(name)?;
                self.values_from.clone().map(Box::new).map(Decoder::Mgdump).ok_or_else(|| {
                    Error::fatal("a dump has only keys: add values_from.servers = [\"HOST:PORT\"]")
                })
            }
        }
    }
}

fn is_blank(text: impl BufRead) -> io::Result<bool> {
    let is_space = |byte: &io::Result<u8>| byte.as_ref().is_ok_and(u8::is_ascii_whitespace);
    Ok(text.bytes().find(|byte| !is_space(byte)).transpose()?.is_none())
}

enum Decoder {
    Json { may_be_array: bool },
    Csv,
    Mgdump(Box<CacheConfig>),
    Backup,
}

/// `None` for an ignored file that has a number in the checkpoint.
type ImportedFile = Option<(Decoder, PathBuf)>;

struct Import {
    files: Vec<ImportedFile>,
    config: ImportConfig,
    cx: PipelineContext,
}

#[async_trait(?Send)]
impl PartReader for Import {
    async fn read(&self, sink: &mut PartSink) -> Result<()> {
        let file = self.files.get(sink.part).ok_or("no such file");
        let Some((decoder, path)) = file.or_stop("invalid checkpoint")? else { return Ok(()) };
        let (config, name, limit) = (&self.config, shown_path(path), self.config.max_row_mib);
        let mut sink = FileSink::new(sink, &self.cx.name, &name, config);
        let open = || input::open(path).or_stop(&name);
        let open_text = || input::open_text(path, config.encoding).or_stop(&name);
        let result = match decoder {
            Decoder::Csv => {
                if let Some(file) = CsvFile::open(path, config)? {
                    file.read(&mut sink).await?;
                }
                Ok(())
            }
            Decoder::Json { may_be_array } => {
                objects::read(open_text()?, *may_be_array, config, &mut sink).await
            }
            Decoder::Mgdump(server) => {
                dump::read(open_text()?, server, self.cx.timeout, limit, &mut sink).await
            }
            Decoder::Backup => {
                backup::check(open()?, limit).or_stop(&name)?;
                backup::read(open()?, limit, &mut sink).await
            }
        };
        result.map(|()| sink.finish()).map_err(|error| error.context(&name))
    }
}
