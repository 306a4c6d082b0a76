//! Subscribes to the events of a memcached.

use crate::cache::{CacheConfig, CacheConnection};
use crate::error::Result;

/// Returns a connection with a line for each event of these `kinds`, and whether it has deletes
/// too. `advice` is for a server that refuses.
pub(crate) async fn start_watching(
    config: &CacheConfig,
    kinds: &str,
    advice: &str,
) -> Result<(CacheConnection, bool)> {
    let mut log = config.connect().await?;
    if log.request(format!("watch {kinds} deletions\r\n").as_bytes()).await? == "OK" {
        return Ok((log, true));
    }
    match log.request(format!("watch {kinds}\r\n").as_bytes()).await? {
        reply if reply == "OK" => Ok((log, false)),
        reply => Err(log.unexpected(&reply).context(advice)),
    }
}
