//! Keeps a restore as slow as the cache's compression. A node never delays a client for that: it
//! would evict records instead.

use std::time::{Duration, Instant};

use super::TransferOptions;
use crate::cache::{CacheConfig, CacheInventory};
use crate::error::Result;

/// All writers together send this fraction of `-m` between their checks. A node has an eighth free
/// when it begins to compress.
const UNCHECKED_SHARE: u64 = 64;
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The pace of one writer.
pub(super) struct CompressionPace<'p> {
    cache: &'p CacheConfig,
    timeout: Duration,
    step_bytes: u64,
    unchecked_bytes: u64,
}

impl<'p> CompressionPace<'p> {
    pub(super) fn new(
        cache: &'p CacheConfig,
        inventory: &CacheInventory,
        transfer: &TransferOptions,
    ) -> Self {
        let steps = UNCHECKED_SHARE * u64::from(transfer.parallel);
        let step_bytes = inventory.compressing_bytes_min.map_or(u64::MAX, |bytes| bytes / steps);
        Self { cache, timeout: transfer.timeout(), step_bytes, unchecked_bytes: 0 }
    }

    /// Returns how many records with these sizes may be stored now: at least one, if there is any.
    pub(super) async fn admit(&mut self, sizes: impl Iterator<Item = u64>) -> Result<usize> {
        if self.unchecked_bytes > self.step_bytes {
            self.await_compression().await?;
            self.unchecked_bytes = 0;
        }
        let mut count = 0;
        for bytes in sizes {
            (count, self.unchecked_bytes) = (count + 1, self.unchecked_bytes + bytes);
            if self.unchecked_bytes > self.step_bytes {
                break;
            }
        }
        Ok(count)
    }

    async fn await_compression(&mut self) -> Result<()> {
        let began = Instant::now();
        while CacheInventory::read(self.cache, self.timeout).await?.is_compression_behind {
            if began.elapsed() > self.timeout {
                tracing::warn!("the cache's compression stays behind: continuing at full speed");
                self.step_bytes = u64::MAX;
                break;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }
}
