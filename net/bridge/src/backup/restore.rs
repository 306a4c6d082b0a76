//! `restore`: checks a backup and the cache, stores the records, and confirms that they stayed.

use ringcache_cluster::locks::floor_at;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use super::decoder::RecordBlock;
use super::options::TransferOptions;
use super::room::{self, MORE_MEMORY};
use super::saved::{BlockReader, SavedBackup, Selection, exit_code};
use super::transfer::Retries;
use super::verify;
use crate::cache::{
    CacheConfig, CacheInventory, CacheSession, ExistingKeys, RESERVED_FOR_LOCKS, StoreCounts,
};
use crate::change::unix_time;
use crate::error::{Error, Result};

#[derive(clap::Args)]
pub(crate) struct RestoreOptions {
    #[command(flatten)]
    selection: Selection,
    /// Client ports of any nodes of the cache: `[USER:PASSWORD@]HOST:PORT[,HOST:PORT]`. The bridge
    /// expands ${VARIABLE}
    #[arg(long, value_name = "NODES", required = true)]
    to: Vec<String>,
    /// Restore into a cache that has records. Newer values stay, and deleted keys return
    #[arg(long)]
    merge: bool,
    /// Restore even if the cache must evict records to make room
    #[arg(long)]
    allow_evictions: bool,
    #[command(flatten)]
    transfer: TransferOptions,
}

struct RecordWriter<'w> {
    session: CacheSession,
    existing: ExistingKeys,
    /// Set if the cache has records of its own, which the restore must not evict.
    guard: Option<EvictionGuard<'w>>,
}

#[derive(Clone, Copy)]
struct EvictionGuard<'g> {
    cache: &'g CacheConfig,
    timeout: Duration,
    evictions: u64,
}

pub(crate) async fn restore(options: &RestoreOptions) -> Result<ExitCode> {
    let (started, transfer) = (Instant::now(), &options.transfer);
    let (cache, timeout) = (transfer.cache("--to", &options.to)?, transfer.timeout());
    let backup = SavedBackup::open(&options.selection, transfer).await?;
    let refused = |error: Error| error.context("nothing was restored");
    let (mut cache, mut before) = verify::reach(&cache, transfer).await.map_err(refused)?;
    before.check_servers(&cache, timeout).await.map_err(refused)?;
    let discounting = async || before.discount_dead_records(&cache, timeout).await;
    Retries::new("restore", transfer).run(discounting).await.map_err(refused)?;
    if !options.merge {
        room::check_empty(&before).map_err(refused)?;
    }
    // One node would otherwise forward the commands for all others.
    cache.servers.retain(|address| !before.primaries.contains(address));
    cache.servers.extend(before.primaries.iter().cloned());
    let survey = verify::check(&backup).map_err(refused)?;
    room::check_item_size(&survey, &before).map_err(refused)?;
    if !options.allow_evictions {
        room::check_memory(&backup, &survey, (&cache, &before), options.merge, timeout)
            .map_err(refused)?;
    }
    let StoreCounts { stored, kept, expired, left_out, reserved } =
        store(options, &backup, &cache, &before)
            .map_err(|error| error.context("the restore is unfinished; resume it with --merge"))?;
    let counts = format!("{stored} records stored, {kept} there already, {expired} expired");
    if left_out > 0 {
        return Err(Error::fatal(format!(
            "{counts}: {left_out} were left out, because only the binary protocol can name their \
             keys: repeat the restore with --merge into nodes without -Y and `-B ascii`"
        )));
    }
    confirm(options, &backup, &cache, &before).await.map_err(|error| error.context(&counts))?;
    if let Some(former) = backup.lock_floor() {
        // Tokens follow the clock or the floor, and each failover adds as much as a second does.
        let hour = floor_at(unix_time().as_secs() + 3600) - floor_at(unix_time().as_secs());
        let floor = former.max(floor_at(unix_time().as_secs())) + hour;
        tracing::warn!(
            "the saved cluster had locks. If this is another one, its tokens may be lower than \
             those already granted: run `ringctl cluster set lock-floor {floor}`, or name a higher \
             token if you know one"
        );
    }
    if reserved > 0 {
        return Err(Error::fatal(format!(
            "{counts}: {reserved} were left out: {RESERVED_FOR_LOCKS}"
        )));
    }
    tracing::info!(
        "{} is restored: {counts}, {:.1} s",
        backup.name,
        started.elapsed().as_secs_f64()
    );
    Ok(exit_code(backup.flaw().as_deref()))
}

fn store(
    options: &RestoreOptions,
    backup: &SavedBackup<'_>,
    cache: &CacheConfig,
    before: &CacheInventory,
) -> Result<StoreCounts> {
    let timeout = options.transfer.timeout();
    let existing = match options.merge && before.has_versions {
        true => ExistingKeys::ReplaceOlder,
        false => ExistingKeys::Keep,
    };
    let guard = EvictionGuard { cache, timeout, evictions: before.evictions };
    let guard = (before.records > 0 && !options.allow_evictions).then_some(guard);
    let writer = || RecordWriter { session: CacheSession::new(cache, timeout), existing, guard };
    let mut sum = StoreCounts::default();
    backup.read("restore", writer)?.iter().for_each(|part| sum.add(part));
    Ok(sum)
}

/// Looks up all keys again if an eviction, a flush, a restart or a failover can have lost any.
async fn confirm(
    options: &RestoreOptions,
    backup: &SavedBackup<'_>,
    cache: &CacheConfig,
    before: &CacheInventory,
) -> Result<()> {
    let after = verify::read_inventory(cache, &options.transfer).await?;
    let has_evicted = after.evictions > before.evictions;
    if after.is_continuation_of(before) && !has_evicted && cache.route.reaches_primaries() {
        return Ok(());
    }
    match verify::compare(backup, cache, options.transfer.timeout())?.missing {
        0 => Ok(()),
        missing if !has_evicted || !after.is_continuation_of(before) => Err(Error::fatal(format!(
            "{missing} are gone, because a node has failed, was flushed or is full: repeat the \
             restore with --merge"
        ))),
        missing if options.allow_evictions => {
            tracing::warn!("the cache has evicted {missing} of the restored records");
            Ok(())
        }
        missing => Err(Error::fatal(format!(
            "the cache is too small, and evicted {missing}: {MORE_MEMORY}"
        ))),
    }
}

impl BlockReader for RecordWriter<'_> {
    type Tally = StoreCounts;

    async fn read(&mut self, block: &RecordBlock<'_>, counts: &mut StoreCounts) -> Result<()> {
        let records = Vec::from_iter(block.values());
        counts.add(&self.session.store(&records, self.existing).await?);
        Ok(())
    }

    async fn end_part(&mut self) -> Result<()> {
        let Some(EvictionGuard { cache, timeout, evictions }) = self.guard else { return Ok(()) };
        match CacheInventory::read(cache, timeout).await?.evictions > evictions {
            true => Err(Error::fatal(format!("the cache has begun to evict: {MORE_MEMORY}"))),
            false => Ok(()),
        }
    }
}
