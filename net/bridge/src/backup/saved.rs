//! Opens a complete backup, and reads its parts in parallel.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use super::catalog::with_time;
use super::decoder::{PartDecoder, RecordBlock};
use super::options::{Share, TransferOptions};
use super::store::{FileStore, Location};
use super::transfer::{Phase, Retries};
use crate::change::unix_time;
use crate::error::{Error, ErrorContext, Result};
use crate::manifest::{MANIFEST, Manifest, PartContents, UNFINISHED};

/// The command has done its work, but the backup lacks records or has flushed ones.
const EXIT_INCOMPLETE: u8 = 4;

/// What `verify` and `restore` read.
#[derive(clap::Args)]
pub(super) struct Selection {
    /// A directory or s3://BUCKET/PATH written by `backup`, or files written by `ringctl backup`
    #[arg(required = true)]
    backup: Vec<String>,
    /// Only the keys that begin with this text. It can be repeated
    #[arg(long, value_name = "TEXT")]
    prefix: Vec<String>,
    /// Leave out missing and damaged parts, and exit with 4 if there are any
    #[arg(long)]
    salvage: bool,
}

/// A backup of the bridge, or files of `ringctl backup`.
pub(super) struct SavedBackup<'s> {
    pub name: String,
    /// The parts of this run's share.
    pub parts: Vec<SavedPart>,
    /// The size of all parts, divided by that of this run's share.
    pub scale: f64,
    manifest: Option<Manifest>,
    selection: &'s Selection,
    location: Location,
    options: &'s TransferOptions,
}

pub(super) struct SavedPart {
    file: String,
    bytes: u64,
    /// `None` for a file without a manifest.
    expected: Option<PartContents>,
    /// Set by the first reading, which changes no cache. Later ones skip the part.
    is_damaged: AtomicBool,
}

/// The state of one thread that reads parts.
pub(super) trait BlockReader {
    /// The result for one part.
    type Tally: Default + Send;

    /// Handles one block. After a transient error it is called again with the same block, and must
    /// not have changed `tally`.
    async fn read(&mut self, block: &RecordBlock<'_>, tally: &mut Self::Tally) -> Result<()>;

    /// Called after each part. An error ends the phase.
    async fn end_part(&mut self) -> Result<()> {
        Ok(())
    }
}

impl<'s> SavedBackup<'s> {
    /// Reads the manifest, and checks that each of its parts exists with the right size.
    pub async fn open(selection: &'s Selection, options: &'s TransferOptions) -> Result<Self> {
        let dated = |name: &String| match Path::new(name).exists() {
            true => name.clone(),
            false => with_time(name, unix_time()),
        };
        let names = &Vec::from_iter(selection.backup.iter().map(dated))[..];
        let name = match options.part {
            Share::ALL => names.join(" "),
            share => format!("share {share} of {}", names.join(" ")),
        };
        let (location, (parts, manifest)) = match names {
            [name] if Path::new(name).ends_with(MANIFEST) => {
                return Err(Error::fatal(format!("name the folder that contains {name}")));
            }
            [name] if !Path::new(name).is_file() => {
                let location = Location::parse(name, &options.store)?;
                let store = location.connect(options.timeout())?;
                let mut retries = Retries::new("check", options);
                let parts =
                    retries.run(async || listed_parts(&*store, selection.salvage).await).await;
                (location, parts.map_err(|error| error.context(format!("cannot use {name}")))?)
            }
            _ => (Location::Folder(PathBuf::new()), (single_files(names)?, None)),
        };
        let bytes = |parts: &[SavedPart]| parts.iter().map(|part| part.bytes as f64).sum::<f64>();
        let all_bytes = bytes(&parts);
        let own = parts.into_iter().enumerate().filter(|(index, _)| options.part.has(*index));
        let parts: Vec<_> = own.map(|(_, part)| part).collect();
        let scale = all_bytes / bytes(&parts).max(1.0);
        Ok(Self { name, scale, parts, manifest, selection, location, options })
    }

    /// The `lock-floor` of the saved cluster, if that had locks.
    pub fn lock_floor(&self) -> Option<u64> {
        self.manifest.as_ref()?.plan.settings["lock-floor"].as_u64().filter(|floor| *floor > 0)
    }

    /// The reason why the records that were read are incomplete, if there is one.
    pub fn flaw(&self) -> Option<String> {
        let parts = self.parts.iter().filter(|part| part.is_damaged.load(Ordering::Relaxed));
        match parts.count() {
            0 => self.manifest.as_ref()?.flaw().map(String::from),
            count => Some(format!("{count} of {} parts were left out", self.parts.len())),
        }
    }

    /// Whether `--prefix` is the only reason why a record can be left out.
    pub fn is_only_filtered(&self) -> bool {
        !self.selection.prefix.is_empty()
            && self.options.part == Share::ALL
            && self.flaw().is_none()
    }

    /// The first reading. With `--salvage`, it marks damaged parts instead of failing.
    pub fn check<R: BlockReader>(
        &self,
        new_reader: impl Fn() -> R + Sync,
    ) -> Result<Vec<R::Tally>> {
        self.read_parts("check", self.selection.salvage, new_reader)
    }

    /// Passes each block to one of the readers that `new_reader` creates, one for each thread.
    /// Returns the tally of each part.
    ///
    /// Errors: a part is damaged, or the store or a reader fails for longer than `--retry-for`.
    pub fn read<R: BlockReader>(
        &self,
        phase: &str,
        new_reader: impl Fn() -> R + Sync,
    ) -> Result<Vec<R::Tally>> {
        self.read_parts(phase, false, new_reader)
    }

    fn read_parts<R: BlockReader>(
        &self,
        phase: &str,
        skips_damage: bool,
        new_reader: impl Fn() -> R + Sync,
    ) -> Result<Vec<R::Tally>> {
        let (name, phase) = (phase, Phase::new(phase, &self.parts));
        let tallies = phase.run(self.options.parallel, async || {
            let store = self.location.connect(self.options.timeout())?;
            let (mut reader, mut tallies) = (new_reader(), Vec::new());
            let mut store_retries = Retries::new(name, self.options);
            let mut retries = Retries::new(name, self.options);
            while let Some(part) = phase.next_job() {
                if part.is_damaged.load(Ordering::Relaxed) {
                    continue;
                }
                let prefixes = &self.selection.prefix;
                let mut progress = PartProgress { blocks: 0, prefixes, tally: R::Tally::default() };
                let reading = async || {
                    part.read(&*store, &mut reader, &mut progress, &mut retries, &phase).await
                };
                match store_retries.run(reading).await? {
                    Err(damage) if skips_damage => {
                        tracing::warn!("{damage}");
                        part.is_damaged.store(true, Ordering::Relaxed);
                        continue;
                    }
                    verdict => verdict?,
                }
                retries.run(async || reader.end_part().await).await?;
                tallies.push(progress.tally);
                phase.count_job();
            }
            Ok(tallies)
        })?;
        Ok(tallies.into_iter().flatten().collect())
    }
}

/// The blocks of a part that its reader has handled. A repeated download skips them.
struct PartProgress<'p, T> {
    blocks: u64,
    prefixes: &'p [String],
    tally: T,
}

impl SavedPart {
    fn new(file: String, bytes: u64, expected: Option<PartContents>) -> Self {
        Self { file, bytes, expected, is_damaged: AtomicBool::new(false) }
    }

    /// The inner error is damage of the file. The outer one comes from the store or the reader.
    async fn read<R: BlockReader>(
        &self,
        store: &dyn FileStore,
        reader: &mut R,
        progress: &mut PartProgress<'_, R::Tally>,
        retries: &mut Retries,
        phase: &Phase<'_, Self>,
    ) -> Result<Result<()>> {
        let Self { file, expected, .. } = self;
        let Some(mut download) = store.open(file).await? else {
            return Ok(Err(Error::fatal(format!("{file} is missing"))));
        };
        let (mut decoder, mut number) = (PartDecoder::new(), 0);
        while let Some(bytes) = download.next().await? {
            decoder.push(bytes).await;
            phase.count_bytes(bytes.len());
            while let Some(block) = decoder.next_block().or_stop(file).transpose() {
                let Ok(mut block) = block else { return Ok(block.map(drop)) };
                (number, block.prefixes) = (number + 1, progress.prefixes);
                if number > progress.blocks {
                    retries.run(async || reader.read(&block, &mut progress.tally).await).await?;
                    progress.blocks = number;
                }
            }
        }
        let other = || Error::fatal(format!("{file} is not the part that {MANIFEST} describes"));
        let is_expected = |contents| expected.as_ref().is_none_or(|it| *it == contents);
        let contents = decoder.finish().or_stop(file);
        Ok(contents.and_then(|contents| is_expected(contents).then_some(()).ok_or_else(other)))
    }
}

/// Logs the flaw of a backup, if it has one.
pub(super) fn exit_code(flaw: Option<&str>) -> ExitCode {
    let Some(flaw) = flaw else { return ExitCode::SUCCESS };
    tracing::warn!("incomplete: {flaw}: keep the previous backup");
    ExitCode::from(EXIT_INCOMPLETE)
}

/// Returns the parts, and their manifest.
async fn listed_parts(
    store: &dyn FileStore,
    salvages: bool,
) -> Result<(Vec<SavedPart>, Option<Manifest>)> {
    let listing = store.list().await?;
    let Some(text) = store.read(MANIFEST).await? else {
        return Err(Error::fatal(match listing.contains_key(UNFINISHED) {
            true => "the backup is unfinished: run its `backup` command again".to_owned(),
            false if listing.is_empty() => "there is no backup: check the name".to_owned(),
            false => format!("there is no {MANIFEST}; name files of `ringctl backup` one by one"),
        }));
    };
    let manifest = Manifest::decode(&text)?;
    if !salvages {
        manifest.check_files(|file| listing.get(file).copied())?;
    }
    let parts = manifest.parts.iter().cloned();
    Ok((
        parts.map(|it| SavedPart::new(it.file, it.file_bytes, Some(it.contents))).collect(),
        Some(manifest),
    ))
}

fn single_files(names: &[String]) -> Result<Vec<SavedPart>> {
    let part = |file: &String| match std::fs::metadata(file).or_stop(file)? {
        metadata if metadata.is_file() => Ok(SavedPart::new(file.clone(), metadata.len(), None)),
        _ => Err(Error::fatal(format!("{file} is not a file: name one folder, or only files"))),
    };
    let parts = names.iter().map(part).collect::<Result<_>>()?;
    tracing::warn!(
        "single files have no manifest: if they are from a cluster, check that you have named one \
         for each group"
    );
    Ok(parts)
}
