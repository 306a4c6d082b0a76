//! The order in which the files of a backup are written, so that any number of machines can work on
//! it, and a crash loses only the parts in progress.
//!
//! 1. `unfinished.json` has the plan. The first run writes it, and all others adopt it.
//! 2. Each part gets a new random name. Its receipt, `PART.json`, follows when it is durable.
//! 3. The run that finds receipts for everything writes `manifest.json`.
//! 4. That run deletes the receipts, the parts that the manifest does not list, and the plan.
//!
//! No part is ever replaced, and only a damaged one is deleted before the manifest exists. In a
//! store without conditional writes, another run can replace the manifest, so all parts stay.

use std::collections::HashSet;

use super::decoder::PartDecoder;
use super::store::{Creation, FileStore, PARTIAL_PREFIX};
use crate::change::unix_time;
use crate::error::{Error, Result};
use crate::manifest::{
    BackupPlan, Coverage, Incident, MANIFEST, Manifest, PartEntry, UNFINISHED, decode_versioned,
    encode, is_part_file,
};

/// How the names begin that file systems and file managers put into empty folders.
const CLUTTER: [&str; 6] = ["lost+found", ".snap", ".DS_Store", "._", "Thumbs.db", "desktop.ini"];

/// Returns the plan of the unfinished backup in `store`, or `None` if the place is empty.
///
/// Errors: it holds a complete backup, or other files.
pub(super) async fn find_plan(store: &dyn FileStore) -> Result<Option<BackupPlan>> {
    let listing = store.list().await?;
    if listing.contains_key(MANIFEST) {
        return Err(Error::fatal(
            "it already holds a backup: choose a new name, such as one with {date} or {time}",
        ));
    }
    if let Some(plan) = read_plan(store).await? {
        return Ok(Some(plan));
    }
    let is_foreign = |name: &&String| {
        !CLUTTER.iter().chain([&PARTIAL_PREFIX]).any(|start| name.starts_with(start))
    };
    match listing.keys().find(is_foreign) {
        Some(name) => Err(Error::fatal(format!(
            "it holds other files, such as {name:?}: name a new or empty folder"
        ))),
        None => Ok(None),
    }
}

async fn read_plan(store: &dyn FileStore) -> Result<Option<BackupPlan>> {
    store.read(UNFINISHED).await?.map(|text| decode_versioned(UNFINISHED, &text)).transpose()
}

async fn read_manifest(store: &dyn FileStore) -> Result<Option<Manifest>> {
    store.read(MANIFEST).await?.map(|text| Manifest::decode(&text)).transpose()
}

/// Starts a backup. Returns the plan of another run if that was faster.
pub(super) async fn begin(store: &dyn FileStore, plan: &BackupPlan) -> Result<BackupPlan> {
    store.write_new(UNFINISHED, encode(plan)).await?;
    read_plan(store).await?.ok_or_else(|| Error::transient(format!("{UNFINISHED} has disappeared")))
}

/// Records that a part is durable.
pub(super) async fn write_receipt(store: &dyn FileStore, part: &PartEntry) -> Result<()> {
    store.write_new(&format!("{}.json", part.file), encode(part)).await.map(drop)
}

/// Returns the parts that all runs have stored so far. Omits those that are gone or have another
/// size, so that they are taken again. The receipts of `known` are not read.
pub(super) async fn survey(
    store: &dyn FileStore,
    plan: &BackupPlan,
    known: &Coverage,
) -> Result<Coverage> {
    let (listing, mut coverage) = (store.list().await?, known.emptied());
    let is_intact = |part: &PartEntry| listing.get(&part.file) == Some(&part.file_bytes);
    for part in known.parts().filter(|part| is_intact(part)) {
        coverage.add(part.clone());
    }
    let known: HashSet<_> = known.parts().map(|part| part.file.as_str()).collect();
    for name in listing.keys() {
        if part_of_receipt(name).is_some_and(|file| !known.contains(file))
            && let Some(text) = store.read(name).await?
            && let Ok(part) = serde_json::from_slice(&text)
            && is_intact(&part)
            && part.plan.as_ref().is_none_or(|id| *id == plan.id)
        {
            coverage.add(part);
        }
    }
    Ok(coverage)
}

/// Reads a stored part, and deletes it if it is damaged, so that it is taken again.
pub(super) async fn discard_if_damaged(store: &dyn FileStore, part: &PartEntry) -> Result<()> {
    let Some(mut download) = store.open(&part.file).await? else { return Ok(()) };
    let (mut decoder, mut block) = (PartDecoder::new(), Ok(false));
    while block.is_ok()
        && let Some(bytes) = download.next().await?
    {
        decoder.push(bytes).await;
        block = Ok(true);
        while matches!(block, Ok(true)) {
            block = decoder.next_block().map(|block| block.is_some());
        }
    }
    if block.is_ok() && decoder.finish().is_ok_and(|contents| contents == part.contents) {
        return Ok(());
    }
    tracing::warn!("{} is damaged, and is taken again", part.file);
    store.delete(&part.file).await
}

/// Whether this is the name of a part, with its piece and its random number.
fn is_generated(name: &str) -> bool {
    is_part_file(name) && name.len() == "part-0000-0123456789abcdef.backup".len()
}

fn part_of_receipt(name: &str) -> Option<&str> {
    name.strip_suffix(".json").filter(|file| is_generated(file))
}

/// Writes the manifest if `coverage` is complete. Returns the manifest that exists afterwards,
/// which may be that of another run.
pub(super) async fn commit(
    store: &dyn FileStore,
    plan: &BackupPlan,
    coverage: &Coverage,
) -> Result<Option<Manifest>> {
    let is_complete = coverage.open_pieces().next().is_none();
    if is_complete {
        let (plan, parts) = (plan.clone(), coverage.parts().cloned().collect());
        let has_lost_a_group = coverage.parts().any(|part| part.incident == Some(Incident::Loss));
        let finished_unix_seconds = unix_time().as_secs();
        let manifest = Manifest { plan, finished_unix_seconds, has_lost_a_group, parts };
        store.write_new(MANIFEST, encode(&manifest)).await?;
    }
    match read_manifest(store).await? {
        Some(manifest) if manifest.plan.id != plan.id => {
            Err(Error::fatal("another backup was written here meanwhile: choose a new name"))
        }
        None if is_complete => Err(Error::transient(format!("{MANIFEST} has disappeared"))),
        manifest => Ok(manifest),
    }
}

/// Deletes the bridge's own files that the complete backup does not need.
pub(super) async fn clean_up(store: &dyn FileStore, manifest: &Manifest) -> Result<()> {
    let needed: HashSet<_> = manifest.parts.iter().map(|part| &part.file).collect();
    let listing = store.list().await?;
    let is_spare = |name: &String| is_generated(name) && !needed.contains(name);
    // Some stores ignore the condition of a write, so this tests whether one is refused.
    let deletes_spares = listing.keys().any(is_spare)
        && store.write_new(UNFINISHED, encode(&manifest.plan)).await? == Creation::Refused;
    for name in listing.keys() {
        if is_working_file(name) || deletes_spares && is_spare(name) {
            store.delete(name).await?;
        }
    }
    store.delete(UNFINISHED).await
}

/// Returns the manifest. Errors: it is missing, or one of its parts is.
pub(super) async fn confirm(store: &dyn FileStore) -> Result<Manifest> {
    let gone = || Error::fatal(format!("{MANIFEST} has disappeared"));
    let (manifest, listing) = (read_manifest(store).await?.ok_or_else(gone)?, store.list().await?);
    manifest.check_files(|file| listing.get(file).copied()).map(|()| manifest)
}

/// Deletes a backup, but no other file. It can be repeated after an interruption.
pub(super) async fn remove(store: &dyn FileStore) -> Result<()> {
    for name in store.list().await?.keys() {
        if is_generated(name) || is_working_file(name) {
            store.delete(name).await?;
        }
    }
    store.delete(UNFINISHED).await?;
    store.delete(MANIFEST).await?;
    store.remove_if_empty();
    Ok(())
}

fn is_working_file(name: &str) -> bool {
    // `tempfile` appends six letters or digits.
    let is_random =
        |rest: &str| rest.len() == 6 && rest.bytes().all(|it| it.is_ascii_alphanumeric());
    part_of_receipt(name).is_some() || name.strip_prefix(PARTIAL_PREFIX).is_some_and(is_random)
}
