//! The interface of a server that is migrated.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use ringcache_protocol::client::MetaRequest;

use super::changed_keys::ChangedKeys;
use super::leftovers::LeftoverReason;
use super::memcached::Memcached;
use super::redis::Redis;
use super::survey::Survey;
use crate::change::Action;
use crate::error::{Result, with_timeout};
use crate::server_url::ServerUrl;

/// The number of keys that are listed, read and written together, if their values are small.
pub(super) const PAGE_KEYS: usize = 256;

/// A key's state on the old server, as the action that reproduces it. `Err` is the reason why the
/// key cannot be copied.
pub(super) type Original = Result<Action, LeftoverReason>;

/// A connection to an old server. It must be dropped after an error.
#[async_trait(?Send)]
pub(super) trait OldServer {
    /// Whether the server has silently dropped reports of changes since the last call.
    async fn has_dropped_reports(&mut self) -> Result<bool> {
        Ok(false)
    }

    /// Looks for keys that [`Self::keys`] does not reach.
    async fn survey(&mut self) -> Result<Survey>;

    /// Returns the number of keys, if the server tells it.
    async fn key_count(&mut self) -> Result<Option<u64>>;

    /// Starts listing the keys. The list includes every key that exists during the whole listing.
    fn keys(&self) -> Box<dyn KeyList>;

    /// Returns the size of each key's value, or 0 if it has none that can be read.
    async fn sizes(&mut self, keys: &[Bytes]) -> Result<Vec<usize>>;

    /// Returns the current state of each key. A value above `value_bytes_max` may be cut off after
    /// one more byte.
    async fn fetch(&mut self, keys: &[Bytes], value_bytes_max: usize) -> Result<Vec<Original>>;
}

/// The keys of a server. Some may be listed twice.
#[async_trait(?Send)]
pub(super) trait KeyList {
    /// Returns about [`PAGE_KEYS`] keys, or `None` at the end. Has its own timeout.
    async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>>;

    /// The approximate length of the whole list, if it is known. Valid after the first page.
    fn total(&self) -> Option<u64>;
}

/// Connects within `timeout`. If `changed` is given, every key that the server reports as changed
/// is added to it.
pub(super) async fn connect(
    url: &ServerUrl,
    timeout: Duration,
    changed: Option<Arc<ChangedKeys>>,
) -> Result<Box<dyn OldServer>> {
    let connecting = async {
        Ok(match url.database {
            Some(_) => Box::new(Redis::connect(url, timeout, changed).await?) as Box<dyn OldServer>,
            None => Box::new(Memcached::connect(url, timeout, changed).await?),
        })
    };
    with_timeout(timeout, "the old server", connecting).await.map_err(|error| url.explain(error))
}

/// Returns the states of the first keys, at least one, until their values reach `page_bytes`.
/// Values above `value_bytes_max` are not read.
pub(super) async fn read_first(
    server: &mut dyn OldServer,
    keys: &[Bytes],
    page_bytes: usize,
    value_bytes_max: usize,
) -> Result<Vec<Original>> {
    let (mut obstacles, mut wanted, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (key, size) in keys.iter().zip(server.sizes(keys).await?) {
        if !MetaRequest::is_valid_key(key) {
            obstacles.push(Some(LeftoverReason::LongKeys));
        } else if size > value_bytes_max {
            obstacles.push(Some(LeftoverReason::LargeValues));
        } else {
            obstacles.push(None);
            wanted.push(key.clone());
            bytes += size;
            if bytes >= page_bytes {
                break;
            }
        }
    }
    let mut fetched = server.fetch(&wanted, value_bytes_max).await?.into_iter();
    let original = |obstacle: Option<_>| match obstacle.map(Err).or_else(|| fetched.next())? {
        // The value has grown since its size was read.
        Ok(Action::Set { value, .. }) if value.len() > value_bytes_max => {
            Some(Err(LeftoverReason::LargeValues))
        }
        original => Some(original),
    };
    Ok(obstacles.into_iter().map_while(original).collect())
}
