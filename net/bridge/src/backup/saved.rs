//! Opens a complete backup, and reads its parts in parallel.

use std::path::{Path, PathBuf};

use super::decoder::{PartDecoder, RecordBlock};
use super::destination::UNFINISHED;
use super::manifest::{MANIFEST, Manifest, PartContents};
use super::options::{Share, TransferOptions};
use super::store::{FileStore, Location};
use super::transfer::{Phase, Retries};
use crate::error::{Error, ErrorContext, Result};

/// A backup of the bridge, or files of `ringctl backup`.
pub(super) struct SavedBackup<'s> {
    pub name: String,
    /// The parts of this run's share.
    pub parts: Vec<SavedPart>,
    /// The size of all parts, divided by that of this run's share.
    pub scale: f64,
    location: Location,
    options: &'s TransferOptions,
}

pub(super) struct SavedPart {
    file: String,
    bytes: u64,
    /// `None` for a file without a manifest.
    expected: Option<PartContents>,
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
    pub async fn open(names: &[String], options: &'s TransferOptions) -> Result<Self> {
        let name = match options.part {
            Share::ALL => names.join(" "),
            share => format!("share {share} of {}", names.join(" ")),
        };
        let (location, parts) = match names {
            [name] if Path::new(name).ends_with(MANIFEST) => {
                return Err(Error::fatal(format!("name the folder that contains {name}")));
            }
            [name] if !Path::new(name).is_file() => {
                let location = Location::parse(name, options)?;
                let store = location.connect(options.timeout())?;
                let mut retries = Retries::new("check", options);
                let parts = retries.run(async || listed_parts(&*store).await).await;
                (location, parts.map_err(|error| error.context(format!("cannot use {name}")))?)
            }
            _ => (Location::Folder(PathBuf::new()), single_files(names)?),
        };
        let bytes = |parts: &[SavedPart]| parts.iter().map(|part| part.bytes as f64).sum::<f64>();
        let all_bytes = bytes(&parts);
        let own = parts.into_iter().enumerate().filter(|(index, _)| options.part.has(*index));
        let parts: Vec<_> = own.map(|(_, part)| part).collect();
        Ok(Self { name, scale: all_bytes / bytes(&parts).max(1.0), parts, location, options })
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
        let (name, phase) = (phase, Phase::new(phase, &self.parts));
        let tallies = phase.run(self.options.parallel, async || {
            let store = self.location.connect(self.options.timeout())?;
            let (mut reader, mut tallies) = (new_reader(), Vec::new());
            let mut store_retries = Retries::new(name, self.options);
            let mut retries = Retries::new(name, self.options);
            while let Some(part) = phase.next_job() {
                let mut progress = PartProgress { blocks: 0, tally: R::Tally::default() };
                let reading = async || {
                    part.read(&*store, &mut reader, &mut progress, &mut retries, &phase).await
                };
                store_retries.run(reading).await?;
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
struct PartProgress<T> {
    blocks: u64,
    tally: T,
}

impl SavedPart {
    async fn read<R: BlockReader>(
        &self,
        store: &dyn FileStore,
        reader: &mut R,
        progress: &mut PartProgress<R::Tally>,
        retries: &mut Retries,
        phase: &Phase<'_, Self>,
    ) -> Result<()> {
        let Self { file, expected, .. } = self;
        let download = store.open(file).await?;
        let mut download = download.ok_or_else(|| Error::fatal(format!("{file} is missing")))?;
        let (mut decoder, mut number) = (PartDecoder::new(), 0);
        while let Some(bytes) = download.next().await? {
            decoder.push(bytes).await;
            phase.count_bytes(bytes.len());
            while let Some(block) = decoder.next_block().or_stop(file)? {
                number += 1;
                if number > progress.blocks {
                    retries.run(async || reader.read(&block, &mut progress.tally).await).await?;
                    progress.blocks = number;
                }
            }
        }
        let contents = decoder.finish().or_stop(file)?;
        match expected.as_ref().is_none_or(|expected| *expected == contents) {
            true => Ok(()),
            false => Err(Error::fatal(format!("{file} is not the part that {MANIFEST} describes"))),
        }
    }
}

async fn listed_parts(store: &dyn FileStore) -> Result<Vec<SavedPart>> {
    let listing = store.list().await?;
    let Some(text) = store.read(MANIFEST).await? else {
        return Err(Error::fatal(match listing.contains_key(UNFINISHED) {
            true => "the backup is unfinished: run its `backup` command again".to_owned(),
            false if listing.is_empty() => "there is no backup: check the name".to_owned(),
            false => format!("there is no {MANIFEST}; name files of `ringctl backup` one by one"),
        }));
    };
    let (mut parts, mut faults) = (Vec::new(), Vec::new());
    let manifest = Manifest::decode(&text)?;
    manifest.warn_of_losses();
    for part in manifest.parts {
        let (file, bytes) = (part.file, part.file_bytes);
        match listing.get(&file) {
            None => faults.push(format!("{file} is missing")),
            Some(&found) if found != bytes => {
                faults.push(format!("{file} has {found} bytes instead of {bytes}"));
            }
            Some(_) => parts.push(SavedPart { file, bytes, expected: Some(part.contents) }),
        }
    }
    match &faults[..] {
        [] => Ok(parts),
        [fault] => Err(Error::fatal(fault)),
        [fault, others @ ..] => Err(Error::fatal(format!(
            "{fault}, and {} more parts are missing or have the wrong size",
            others.len()
        ))),
    }
}

fn single_files(names: &[String]) -> Result<Vec<SavedPart>> {
    let part = |file: &String| match std::fs::metadata(file).or_stop(file)? {
        metadata if metadata.is_file() => {
            Ok(SavedPart { file: file.clone(), bytes: metadata.len(), expected: None })
        }
        _ => Err(Error::fatal(format!("{file} is not a file: name one folder, or only files"))),
    };
    let parts = names.iter().map(part).collect::<Result<_>>()?;
    tracing::warn!(
        "single files have no manifest: if they are from a cluster, check that you have named one \
         for each group"
    );
    Ok(parts)
}
