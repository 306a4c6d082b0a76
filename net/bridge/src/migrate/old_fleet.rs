//! The connections to all old servers, which are asked at the same time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use ringcache_engine::Version;
use ringcache_protocol::client::MetaRequest;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::changed_keys::{ChangedKeys, Reporter};
use super::key_state::Reading;
use super::leftovers::LeftoverReason;
use super::marks::EXPIRY_TOLERANCE_SECONDS;
use super::old_server::OldServer;
use super::{Migration, connect_old};
use crate::change::{Action, unix_time};
use crate::error::{Result, with_timeout};

/// The memory for queued keys.
const QUEUE_BYTES: usize = 32 << 20;

pub(super) struct OldFleet<'m> {
    migration: &'m Migration<'m>,
    pub servers: Vec<Box<dyn OldServer>>,
    pub changed: Arc<ChangedKeys>,
    /// The commands of which the operator was warned.
    unreported: BTreeSet<&'static str>,
}

/// A key on one server, before its value is read.
pub(super) struct Probe {
    key: Bytes,
    server: u16,
    unique: u64,
    /// The size of the value, or why it will not be read.
    pub bytes: Result<usize, LeftoverReason>,
}

impl Probe {
    pub fn has_same_key(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl<'m> OldFleet<'m> {
    /// Connects. If the migration follows changes, they are collected from now on.
    pub async fn connect(migration: &'m Migration<'m>) -> Result<Self> {
        let changed = Arc::new(ChangedKeys::new(QUEUE_BYTES));
        let connecting = (0..).zip(&migration.sources).map(async |(server, source)| {
            let reporter = Reporter { queue: Arc::clone(&changed), server };
            let reporter = migration.options.follows().then_some(reporter);
            let connected = connect_old(&source.url, source.cx.timeout, reporter).await;
            connected.map_err(|error| error.context(&source.cx.name))
        });
        Ok(Self {
            migration,
            servers: try_join_all(connecting).await?,
            changed,
            unreported: BTreeSet::new(),
        })
    }

    /// Records a gap for each server that has silently dropped reports.
    pub async fn find_gaps(&mut self) -> Result<()> {
        let have_dropped = self.ask_all(async |_, it| it.has_dropped_reports().await).await?;
        for (server, _) in (0..).zip(have_dropped).filter(|(_, has_dropped)| *has_dropped) {
            Reporter { queue: Arc::clone(&self.changed), server }.note_gap();
        }
        Ok(())
    }

    /// For each server, a version of the new cache that is older than all of the server's values.
    pub async fn earlier_versions(&mut self) -> Result<Vec<Version>> {
        let times = self.ask_all(async |_, server| server.time_since_empty().await).await?;
        let before_now = unix_time() - Duration::from_secs(EXPIRY_TOLERANCE_SECONDS.into());
        let version = |time| Version::last_of(before_now.saturating_sub(time).as_millis() as u64);
        Ok(times.into_iter().map(|time| time.map_or(Version::ZERO, version)).collect())
    }

    pub async fn has_lagging_follower(&mut self) -> Result<bool> {
        Ok(self.ask_all(async |_, it| it.has_lagging_follower().await).await?.contains(&true))
    }

    /// Warns once of each kind of command that makes a switch without a pause unsafe.
    pub async fn warn_of_unreported_commands(&mut self) -> Result<()> {
        let commands = self.ask_all(async |_, server| server.unreported_commands().await).await?;
        for name in commands.concat() {
            if self.unreported.insert(name) {
                tracing::warn!(
                    "a switch without a pause is not safe for this traffic: the old servers do \
                     not report {name}, so migrated keys stay stale until the next check, and \
                     clients that move would read older values. Stop the writes, and press Ctrl-C \
                     before clients move"
                );
            }
        }
        Ok(())
    }

    /// Looks each key up on its server.
    pub async fn probe(&mut self, wanted: Vec<(u16, &Bytes)>) -> Result<Vec<Probe>> {
        let keys = self.by_server(wanted.iter().copied());
        let asking =
            self.ask_all(async |at, it| Ok(it.uniques_and_sizes(&keys[at]).await?.into_iter()));
        let mut found = asking.await?;
        let probe = |(server, key): (u16, &Bytes)| {
            let (unique, size) = found[usize::from(server)].next().unwrap_or_default();
            let bytes = match MetaRequest::is_valid_key(key) {
                false => Err(LeftoverReason::LongKeys),
                true if size > self.migration.options.max_value_size => {
                    Err(LeftoverReason::LargeValues)
                }
                true => Ok(size),
            };
            Probe { key: key.clone(), server, unique, bytes }
        };
        Ok(wanted.into_iter().map(probe).collect())
    }

    /// Returns the present state for each probe.
    pub async fn read(&mut self, probes: &[Probe]) -> Result<Vec<Reading>> {
        let bytes_max = self.migration.options.max_value_size;
        let readable = probes.iter().filter(|probe| probe.bytes.is_ok());
        let keys = self.by_server(readable.map(|probe| (probe.server, &probe.key)));
        let asking =
            self.ask_all(async |at, it| Ok(it.fetch(&keys[at], bytes_max).await?.into_iter()));
        let mut found = asking.await?;
        let reading = |&Probe { server, unique, bytes, .. }: &Probe| {
            let next = |_| found[usize::from(server)].next().unwrap_or(Ok(Action::Delete));
            let (mut original, mut digest) = (bytes.and_then(next), 0);
            if let Ok(Action::Set { value, .. }) = &original {
                digest = xxh3_64_with_seed(value, unique);
                // The value has grown since its size was read.
                if value.len() > bytes_max {
                    original = Err(LeftoverReason::LargeValues);
                }
            }
            Reading { server, original, digest }
        };
        Ok(probes.iter().map(reading).collect())
    }

    fn by_server<'k>(&self, keys: impl Iterator<Item = (u16, &'k Bytes)>) -> Vec<Vec<Bytes>> {
        let mut lists = vec![Vec::new(); self.servers.len()];
        keys.for_each(|(server, key)| lists[usize::from(server)].push(key.clone()));
        lists
    }

    async fn ask_all<T>(
        &mut self,
        ask: impl AsyncFn(usize, &mut dyn OldServer) -> Result<T>,
    ) -> Result<Vec<T>> {
        let sources = &self.migration.sources;
        let asking = self.servers.iter_mut().enumerate().map(async |(at, server)| {
            let cx = &sources[at].cx;
            let reply = with_timeout(cx.timeout, "the old server", ask(at, &mut **server)).await;
            reply.map_err(|error| error.context(&cx.name))
        });
        try_join_all(asking).await
    }
}
