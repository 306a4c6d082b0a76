//! `verify`: checks every checksum of a backup, and compares its records with those of a cache.

use std::process::ExitCode;
use std::time::Duration;

use super::decoder::RecordBlock;
use super::options::TransferOptions;
use super::saved::{BlockReader, SavedBackup, Selection, exit_code};
use super::transfer::{Retries, mebibytes};
use crate::cache::{CacheConfig, CacheInventory, CacheSession, Comparison};
use crate::change::unix_time;
use crate::error::{Error, Result};

/// The backup is intact, but the cache lacks records of it or has others.
const EXIT_DIFFERENT: u8 = 3;

#[derive(clap::Args)]
pub(crate) struct VerifyOptions {
    #[command(flatten)]
    selection: Selection,
    /// Also read each key from this cache, and exit with 3 if records are missing or different:
    /// `[USER:PASSWORD@]HOST:PORT[,HOST:PORT]`. The bridge expands ${VARIABLE}
    #[arg(long, value_name = "NODES")]
    against: Vec<String>,
    #[command(flatten)]
    transfer: TransferOptions,
}

/// The values of a backup.
#[derive(Default)]
pub(super) struct BackupSurvey {
    pub records: u64,
    pub expired: u64,
    /// The memory that the records need, without the expired ones.
    pub live_bytes: u64,
    /// The size of the largest of these, as `-I` counts it.
    pub largest_item: u64,
}

struct Surveyor;

/// Compares blocks with a cache.
struct Comparer(CacheSession);

pub(crate) async fn verify(options: &VerifyOptions) -> Result<ExitCode> {
    let VerifyOptions { selection, against, transfer } = options;
    let cache = (!against.is_empty()).then(|| transfer.cache("--against", against)).transpose()?;
    let backup = SavedBackup::open(selection, transfer).await?;
    let BackupSurvey { records, expired, live_bytes, .. } = check(&backup)?;
    let (name, parts, size) = (&backup.name, backup.parts.len(), mebibytes(live_bytes));
    let flaw = backup.flaw();
    let state = if flaw.is_some() { "is read" } else { "is intact" };
    tracing::info!("{name} {state}: {records} records ({expired} expired), {parts} parts, {size}");
    let code = exit_code(flaw.as_deref());
    let Some(cache) = cache else { return Ok(code) };
    let (cache, before) = reach(&cache, transfer).await?;
    before.check_servers(&cache, transfer.timeout()).await?;
    let comparison = compare(&backup, &cache, transfer.timeout())?;
    tracing::info!("compared: {comparison}");
    let CacheInventory { evictions, used_bytes, memory_bytes, .. } =
        read_inventory(&cache, transfer).await?;
    // A cache that is far from full has lost its records in another way, such as a flush.
    let evicted = comparison.missing.min(if used_bytes > memory_bytes / 4 { evictions } else { 0 });
    if evicted > 0 {
        tracing::warn!("the cache has evicted records, which can explain {evicted} missing ones");
    }
    let differences = comparison.different + comparison.missing - evicted;
    if differences == 0 {
        return Ok(code);
    }
    let key = comparison.example.unwrap_or_default();
    tracing::error!(
        "{differences} records are missing or different, such as {}",
        key.escape_ascii()
    );
    Ok(ExitCode::from(EXIT_DIFFERENT))
}

/// Finds out how the nodes of the cache can be reached, and reads their statistics. Both are
/// repeated together, because the nodes may announce other addresses meanwhile.
pub(super) async fn reach(
    cache: &CacheConfig,
    transfer: &TransferOptions,
) -> Result<(CacheConfig, CacheInventory)> {
    let reaching = async || {
        let routed = cache.with_route(transfer.timeout()).await?;
        CacheInventory::read(&routed, transfer.timeout()).await.map(|found| (routed, found))
    };
    Retries::new("cache", transfer).run(reaching).await
}

/// Reads the statistics of the cache's primaries, with retries.
pub(super) async fn read_inventory(
    cache: &CacheConfig,
    transfer: &TransferOptions,
) -> Result<CacheInventory> {
    let reading = async || CacheInventory::read(cache, transfer.timeout()).await;
    Retries::new("cache", transfer).run(reading).await
}

/// Reads all parts. Errors: any of them is damaged, or cannot be read.
pub(super) fn check(backup: &SavedBackup<'_>) -> Result<BackupSurvey> {
    let parts = backup.check(|| Surveyor);
    let mut sum = BackupSurvey::default();
    for part in parts.map_err(|error| error.context(format!("cannot use {}", backup.name)))? {
        sum.records += part.records;
        sum.expired += part.expired;
        sum.live_bytes += part.live_bytes;
        sum.largest_item = sum.largest_item.max(part.largest_item);
    }
    match sum.records == 0 && backup.is_only_filtered() {
        true => Err(Error::fatal(format!("no key of {} has this --prefix", backup.name))),
        false => Ok(sum),
    }
}

/// Reads each key of the backup from the cache.
pub(super) fn compare(
    backup: &SavedBackup<'_>,
    cache: &CacheConfig,
    timeout: Duration,
) -> Result<Comparison> {
    let parts = backup.read("compare", || Comparer(CacheSession::new(cache, timeout)))?;
    let mut sum = Comparison::default();
    parts.into_iter().for_each(|part| sum.add(part));
    Ok(sum)
}

impl BlockReader for Surveyor {
    type Tally = BackupSurvey;

    async fn read(&mut self, block: &RecordBlock<'_>, survey: &mut BackupSurvey) -> Result<()> {
        let now = unix_time().as_secs();
        for record in block.values() {
            survey.records += 1;
            if record.is_expired(now) {
                survey.expired += 1;
                continue;
            }
            survey.live_bytes += record.memory_bytes;
            survey.largest_item = survey.largest_item.max(record.item_bytes());
        }
        Ok(())
    }
}

impl BlockReader for Comparer {
    type Tally = Comparison;

    async fn read(&mut self, block: &RecordBlock<'_>, sum: &mut Comparison) -> Result<()> {
        sum.add(self.0.compare(&Vec::from_iter(block.values())).await?);
        Ok(())
    }
}
