//! The interface of a server that is migrated.

use std::num::NonZeroU32;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::changed_keys::Reporter;
use super::leftovers::LeftoverReason;
use super::memcached::Memcached;
use super::redis::Redis;
use super::survey::Survey;
use crate::change::Action;
use crate::error::{Result, with_timeout};
use crate::fleet::KeySink;
use crate::server_url::ServerUrl;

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

    /// Whether a migration may be following this server, and finds some changes only by checks.
    async fn has_lagging_follower(&mut self) -> Result<bool> {
        Ok(false)
    }

    /// Lists every key that exists during the whole listing, some perhaps twice. Where that takes
    /// commands for each key, it keeps to `rate`. The future has its own timeouts.
    fn keys(&self, sink: KeySink, rate: Option<NonZeroU32>) -> BoxFuture<'static, Result<()>>;

    /// Returns each key's CAS unique and the size of its value, or 0 for what cannot be read.
    async fn uniques_and_sizes(&mut self, keys: &[Bytes]) -> Result<Vec<(u64, usize)>>;

    /// Returns the current state of each key. A value above `value_bytes_max` may be cut off after
    /// one more byte.
    async fn fetch(&mut self, keys: &[Bytes], value_bytes_max: usize) -> Result<Vec<Original>>;
}

/// Connects within `timeout`. If `changed` is given, every key that the server reports as changed
/// is added to it.
pub(super) async fn connect(
    url: &ServerUrl,
    timeout: Duration,
    changed: Option<Reporter>,
) -> Result<Box<dyn OldServer>> {
    let connecting = async {
        Ok(match url.database {
            Some(_) => Box::new(Redis::connect(url, timeout, changed).await?) as Box<dyn OldServer>,
            None => Box::new(Memcached::connect(url, timeout, changed).await?),
        })
    };
    with_timeout(timeout, "the old server", connecting).await.map_err(|error| url.explain(error))
}
