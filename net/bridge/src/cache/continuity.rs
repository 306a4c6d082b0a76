//! Notices from a cache's statistics that it has lost records, or its last changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use ringcache_engine::Version;
use ringcache_protocol::client::ServerStats;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::server::ServerTraits;
use super::{CacheConfig, CacheConnection};
use crate::error::{Error, Result};
use crate::gap::{Gap, GapKind};
use crate::pipeline::TargetWatch;

/// A server's start is computed from two clocks that tick in whole seconds. The nodes of a cluster
/// execute one flush at slightly different times.
const TOLERANCE_SECONDS: u64 = 2;

/// What a server says about its losses.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
struct CacheMark {
    server: String,
    cluster: Option<String>,
    /// `ringcache_last_loss`, `ringcache_last_takeover` and `ringcache_last_flush`.
    losses: Option<[u64; 3]>,
    /// For a server without these: the process ID, the Unix time of the start, and `cmd_flush`.
    process: Option<[u64; 3]>,
}

pub(super) struct CacheWatch {
    config: CacheConfig,
    /// With the number of the target's connection attempts at the time it was opened.
    connection: Option<(CacheConnection, usize)>,
}

impl CacheMark {
    fn of(server: &str, stats: &ServerStats) -> Self {
        let three = |names: [&str; 3]| {
            let [first, second, third] = names.map(|name| stats.number(name));
            Some([first?, second?, third?])
        };
        let losses =
            three(["ringcache_last_loss", "ringcache_last_takeover", "ringcache_last_flush"]);
        let process = three(["pid", "uptime", "cmd_flush"]).zip(stats.number("time"));
        let process =
            process.map(|([pid, up, flushes], now)| [pid, now.saturating_sub(up), flushes]);
        let cluster = stats.cluster_id();
        let process = process.filter(|_| losses.is_none() && cluster.is_none());
        Self { server: server.to_owned(), cluster, losses, process }
    }

    /// A node that has not joined its cluster yet knows nothing about it.
    fn is_blank(&self) -> bool {
        self.cluster.as_ref().is_some_and(|id| id.bytes().all(|digit| digit == b'0'))
    }

    fn gap_since(&self, known: &Self) -> Option<Gap> {
        let lost = |event| Some(Gap::new(GapKind::LostRecords, format!("{} {event}", self.server)));
        if self.cluster != known.cluster {
            return lost("belongs to another cache than before");
        }
        if let Some(([pid, start, flushes], old)) = self.process.zip(known.process) {
            return match pid == old[0] && start.abs_diff(old[1]) <= TOLERANCE_SECONDS {
                true if flushes > old[2] => lost("was flushed"),
                true => None,
                false => lost("has restarted"),
            };
        }
        let Some(([loss, takeover, flush], old)) = self.losses.zip(known.losses) else {
            let is_replaced = self.process.is_some() || known.process.is_some();
            return if is_replaced { lost("runs another program than before") } else { None };
        };
        // The numbers of a cluster only grow, but one of its nodes may not know the latest yet.
        let is_new =
            |now, old| now != 0 && if self.cluster.is_some() { now > old } else { now != old };
        let tolerance = if self.server == known.server { 0 } else { TOLERANCE_SECONDS * 1000 };
        let delay = Version(flush).unix_millis().saturating_sub(Version(old[2]).unix_millis());
        if is_new(takeover, old[1]) {
            let cause = format!("the records of {} come from a replica or a backup", self.server);
            Some(Gap::new(GapKind::LostChanges, cause))
        } else if is_new(loss, old[0]) {
            lost(match self.cluster {
                Some(_) => "has lost a group",
                None if self.server == known.server => "has restarted empty",
                None => "is another server than before",
            })
        } else if flush > old[2] && delay >= tolerance {
            lost("was flushed")
        } else {
            None
        }
    }

    /// The mark that follows `known`, if there is no gap between them.
    fn after(mut self, known: &Self) -> Self {
        if self.cluster.is_some()
            && let Some((now, old)) = self.losses.zip(known.losses)
        {
            self.losses = Some([0, 1, 2].map(|at| now[at].max(old[at])));
        }
        if let Some((now, old)) = self.process.as_mut().zip(known.process) {
            now[1] = old[1];
        }
        self
    }
}

impl CacheWatch {
    pub(super) fn new(config: &CacheConfig) -> Self {
        Self { config: config.clone(), connection: None }
    }

    /// The same text for every client of a cache, however it reaches it. Outside a cluster, it
    /// changes with the history of the records.
    pub(super) async fn identity(mut self) -> Result<String> {
        let stats = self.connect().await?.0.stats("stats").await?;
        match CacheMark::of("", &stats) {
            mark if mark.is_blank() => {
                Err(Error::transient("the cache has not joined its cluster yet"))
            }
            CacheMark { cluster: Some(cluster), .. } => Ok(cluster),
            CacheMark { losses: Some([loss, takeover, _]), .. } => Ok(format!("{loss} {takeover}")),
            CacheMark { process, .. } => Ok(process.unwrap_or_default()[0].to_string()),
        }
    }

    /// Connects to the server that the target uses, or else to the next one that accepts writes.
    async fn connect(&mut self) -> Result<(CacheConnection, usize)> {
        let attempts = self.config.attempts.load(Ordering::Relaxed);
        if let Some(open) = self.connection.take().filter(|(_, seen)| *seen == attempts) {
            return Ok(open);
        }
        let last = Arc::new(attempts.saturating_sub(1).into());
        let config = CacheConfig { attempts: last, ..self.config.clone() };
        Ok((ServerTraits::connect(&config).await?.0, attempts))
    }
}

#[async_trait(?Send)]
impl TargetWatch for CacheWatch {
    async fn look(&mut self, known: Option<&Value>) -> Result<(Value, Option<Gap>)> {
        let (mut connection, attempts) = self.connect().await?;
        let stats = connection.stats("stats").await?;
        let mark = CacheMark::of(connection.address(), &stats);
        self.connection = Some((connection, attempts));
        let known = known.and_then(|known| CacheMark::deserialize(known).ok());
        let (mark, gap) = match known.filter(|known| !known.is_blank()) {
            Some(known) if mark.is_blank() => (known, None),
            Some(known) => match mark.gap_since(&known) {
                None => (mark.after(&known), None),
                gap => (mark, gap),
            },
            None => (mark, None),
        };
        Ok((serde_json::json!(mark), gap))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_losses_are_gaps() {
        use GapKind::{LostChanges, LostRecords};
        let flush = |millis: u64| Version::last_of(1_800_000_000_000 + millis).0;
        let node = |losses| CacheMark { losses: Some(losses), ..CacheMark::default() };
        let member = |server: &str, losses| CacheMark {
            server: server.into(),
            cluster: Some("c".into()),
            ..node(losses)
        };
        let memcached = |process| CacheMark { process: Some(process), ..CacheMark::default() };
        for (known, now, expected) in [
            (node([5, 0, 0]), node([5, 0, 0]), None),
            (node([5, 0, 0]), node([6, 0, 0]), Some(LostRecords)),
            (node([0, 9, 0]), node([6, 0, 0]), Some(LostRecords)),
            (node([5, 0, 0]), node([0, 9, 0]), Some(LostChanges)),
            (node([5, 0, flush(0)]), node([5, 0, flush(1)]), Some(LostRecords)),
            (member("a", [4, 7, flush(0)]), member("b", [3, 6, flush(9)]), None),
            (member("a", [4, 7, flush(0)]), member("b", [4, 7, flush(5000)]), Some(LostRecords)),
            (member("a", [4, 7, 0]), member("b", [8, 8, 0]), Some(LostChanges)),
            (member("a", [0; 3]), node([0; 3]), Some(LostRecords)),
            (memcached([1, 100, 3]), memcached([1, 101, 0]), None),
            (memcached([1, 100, 3]), memcached([1, 100, 4]), Some(LostRecords)),
            (memcached([1, 100, 0]), memcached([1, 110, 0]), Some(LostRecords)),
            (memcached([1, 100, 0]), memcached([2, 100, 0]), Some(LostRecords)),
        ] {
            assert_eq!(now.gap_since(&known).map(|gap| gap.kind), expected, "{known:?} {now:?}");
        }
    }
}
