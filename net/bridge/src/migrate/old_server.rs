//! The interface of a server that is migrated.

use std::num::NonZeroU32;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::leftovers::LeftoverReason;
use crate::change::Action;
use crate::error::Result;
use crate::fleet::KeySink;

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

    /// The time since the server was started or flushed, if it tells that.
    async fn time_since_empty(&mut self) -> Result<Option<Duration>> {
        Ok(None)
    }

    /// Whether a migration may be following this server, and finds some changes only by checks.
    async fn has_lagging_follower(&mut self) -> Result<bool> {
        Ok(false)
    }

    /// The commands that clients use, and whose effects the server does not report.
    async fn unreported_commands(&mut self) -> Result<Vec<&'static str>> {
        Ok(Vec::new())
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

/// What an old server reports about keys outside its own listing.
#[derive(Default)]
pub(super) struct Survey {
    /// The number of each database that is not empty, and its number of keys.
    pub databases: Vec<(u16, u64)>,
    /// The primaries of the server's cluster, if it is in one.
    pub primaries: Vec<OldPrimary>,
    /// The ID of the primary whose keys this server has.
    pub primary_id: Option<String>,
    /// Reasons for which an unknown number of keys may be out of reach, with advice.
    pub doubts: Vec<(LeftoverReason, &'static str)>,
    /// Whether the migration's reads may change which keys the server evicts.
    pub disturbs_eviction: bool,
}

/// A primary of an old cluster.
pub(super) struct OldPrimary {
    pub id: String,
    pub address: String,
}
