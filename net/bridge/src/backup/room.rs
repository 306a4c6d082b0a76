//! Decides before the first write whether a cache may receive a backup.

use std::time::Duration;

use super::decoder::RecordBlock;
use super::saved::{BlockReader, SavedBackup};
use super::transfer::mebibytes;
use super::verify::BackupSurvey;
use crate::cache::{CacheConfig, CacheInventory, CacheSession};
use crate::change::unix_time;
use crate::error::{Error, Result};

/// A node evicts before its records fill `-m`, because the index and free slabs need memory too.
const USABLE_SHARE: f64 = 0.85;
pub(super) const MORE_MEMORY: &str = "add nodes, raise their -m, or add --allow-evictions";

/// Sums up the memory for the records that the cache does not have yet.
struct GrowthCounter(CacheSession);

/// Errors: the cache has records.
pub(super) fn check_empty(cache: &CacheInventory) -> Result<()> {
    match cache.records {
        0 => Ok(()),
        records => Err(Error::fatal(format!(
            "the cache is not empty ({records} records), and a restore would bring back keys that \
             were deleted since the backup. Add --merge to accept that, to resume a restore, or to \
             add another --part"
        ))),
    }
}

/// Errors: a record exceeds `-I`. A node would refuse it, and delete the key's current value.
pub(super) fn check_item_size(survey: &BackupSurvey, cache: &CacheInventory) -> Result<()> {
    let (largest, limit) = (survey.largest_item, cache.item_bytes_max);
    match largest <= limit {
        true => Ok(()),
        false => Err(Error::fatal(format!(
            "the backup has a record of {largest} bytes, and the cache accepts {limit}: start its \
             nodes with -I {}m",
            largest.div_ceil(1 << 20)
        ))),
    }
}

/// Errors: the backup is larger than the cache, or would be likely to evict the cache's records.
pub(super) fn check_memory(
    backup: &SavedBackup<'_>,
    survey: &BackupSurvey,
    (config, cache): (&CacheConfig, &CacheInventory),
    merges: bool,
    timeout: Duration,
) -> Result<()> {
    if cache.is_partial && merges {
        return Err(Error::fatal(
            "the other nodes cannot be reached, so it would go unnoticed if they evicted their own \
             records: add --allow-evictions to accept that",
        ));
    }
    // Only the restore can show how far the records shrink, and an empty cache has none to lose.
    if cache.records == 0 && cache.compresses {
        return Ok(());
    }
    let of_all_shares = |bytes: u64| (bytes as f64 * backup.scale) as u64;
    let (mut needed, mut free) = (of_all_shares(survey.live_bytes), cache.memory_bytes);
    if cache.records > 0 && needed <= free {
        free = ((free as f64 * USABLE_SHARE) as u64).saturating_sub(cache.used_bytes);
        // The other shares may be in the cache already.
        needed = survey.live_bytes;
        if needed > free && config.route.reaches_primaries() {
            let counter = || GrowthCounter(CacheSession::new(config, timeout));
            needed = backup.read("measure", counter)?.into_iter().sum();
        }
    }
    match needed <= free {
        true => Ok(()),
        false => Err(Error::fatal(format!(
            "the cache is too small: the backup needs {}, and {} are free: {MORE_MEMORY}",
            mebibytes(needed),
            mebibytes(free)
        ))),
    }
}

impl BlockReader for GrowthCounter {
    type Tally = u64;

    async fn read(&mut self, block: &RecordBlock<'_>, bytes: &mut u64) -> Result<()> {
        let now = unix_time().as_secs();
        let records = Vec::from_iter(block.values().filter(|record| !record.is_expired(now)));
        *bytes += self.0.growth(&records).await?;
        Ok(())
    }
}
