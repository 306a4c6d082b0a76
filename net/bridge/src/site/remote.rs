//! A connection to another site, and what that says about itself.

use futures_util::future::join_all;
use ringcache_engine::limits::{ITEM_FIXED_BYTES, ITEM_FLAGS_BYTES};
use ringcache_protocol::client::ServerStats;
use serde::{Deserialize, Serialize};

use super::Entry;
use crate::cache::{CacheConfig, CacheConnection};
use crate::error::{Error, Result};
use crate::subscription::SETTING_TIME;

pub(crate) struct RemoteSite {
    pub(crate) connection: CacheConnection,
    pub(crate) number: u8,
    /// Whether the connected node has evicted records.
    pub(crate) evicts: bool,
    /// Its time when the connection was opened.
    pub(crate) unix_seconds: u64,
    pub(super) marks: SiteMarks,
    item_bytes_max: u64,
    allows_flush: bool,
}

/// The statistics that change when a site loses what it has confirmed.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct SiteMarks {
    cluster: String,
    loss: u64,
    takeover: u64,
}

impl SiteMarks {
    pub fn of(stats: &ServerStats) -> Self {
        let number = |name| stats.number(name).unwrap_or(0);
        let (loss, takeover) = (number("ringcache_last_loss"), number("ringcache_last_takeover"));
        Self { cluster: stats.cluster_id().unwrap_or_default(), loss, takeover }
    }

    pub fn has_lost_records_since(&self, known: &Self) -> bool {
        self.cluster != known.cluster || self.loss > known.loss
    }

    pub fn has_lost_changes_since(&self, known: &Self) -> bool {
        self.takeover > known.takeover || self.has_lost_records_since(known)
    }

    /// The newest of both: a node may not know the latest topology yet.
    pub fn merged(self, known: &Self) -> Self {
        if self.cluster != known.cluster {
            return self;
        }
        Self {
            loss: self.loss.max(known.loss),
            takeover: self.takeover.max(known.takeover),
            ..self
        }
    }
}

/// Errors: the numbers are equal.
pub(crate) fn check_numbers(own: u8, other: u8) -> Result<()> {
    match own == other {
        false => Ok(()),
        true => Err(Error::fatal(format!(
            "`from` and `to` are both site {own}: name a node of another site in `servers`, or \
             replace one of the clusters with a new one that has another number"
        ))),
    }
}

impl RemoteSite {
    /// Errors: a fatal one says why the server is no site.
    pub(super) async fn connect(config: &CacheConfig) -> Result<Self> {
        let mut connection = config.connect().await?;
        let stats = connection.stats("stats").await?;
        let settings = connection.stats("stats settings").await?;
        let number =
            site_number(&stats, &settings).map_err(|it| it.context(connection.address()))?;
        connection.set_lock_prefixes(&settings);
        let site = Self {
            connection,
            number,
            evicts: stats.number("evictions") > Some(0),
            unix_seconds: stats.number("time").unwrap_or(0),
            marks: SiteMarks::of(&stats),
            item_bytes_max: settings.number("item_size_max").unwrap_or(u64::MAX),
            allows_flush: settings.text("flush_enabled") != Some("no"),
        };
        site.check_servers(config).await.map(|()| site)
    }

    /// Like [`Self::connect`], for a site that may have got its number a moment ago.
    pub(crate) async fn connect_patiently(config: &CacheConfig) -> Result<Self> {
        match Self::connect(config).await {
            Err(error) if !error.is_transient() => tokio::time::sleep(SETTING_TIME).await,
            result => return result,
        }
        Self::connect(config).await
    }

    /// Errors: another of the `servers` answers, and belongs to another cluster.
    async fn check_servers(&self, config: &CacheConfig) -> Result<()> {
        let own = self.connection.address();
        let ask = async |server: &String| {
            let mut connection = CacheConnection::open(config, server).await.ok()?;
            let stats = connection.stats("stats").await.ok()?;
            let cluster = stats.cluster_id().filter(|id| id.bytes().any(|digit| digit != b'0'))?;
            (cluster != self.marks.cluster).then(|| server.clone())
        };
        let others = config.servers.iter().filter(|server| *server != own);
        let answers =
            join_all(others.map(|server| tokio::time::timeout(SETTING_TIME, ask(server)))).await;
        answers.into_iter().flatten().flatten().next().map_or(Ok(()), |other| {
            Err(Error::fatal(format!(
                "{own} and {other} in `servers` are different sites: give each its own pipeline"
            )))
        })
    }

    /// Errors: the pipeline `flushes` this site after a gap, but the site runs with `-F`.
    pub(super) fn check_flush(&self, flushes: bool) -> Result<()> {
        let reason = "the other site refuses flush_all (-F): remove on_gap = \"flush\"";
        if flushes && !self.allows_flush { Err(Error::fatal(reason)) } else { Ok(()) }
    }

    /// Whether the value of an entry is within `-I`.
    pub(crate) fn accepts(&self, entry: &Entry<'_>) -> bool {
        entry.bytes() as u64 + ITEM_FIXED_BYTES + ITEM_FLAGS_BYTES <= self.item_bytes_max
    }
}

fn site_number(stats: &ServerStats, settings: &ServerStats) -> Result<u8> {
    let reason = match (stats.cluster_id(), settings.number("site")) {
        (_, Some(site @ 1..=63)) => return Ok(site as u8),
        (Some(id), _) if id.bytes().all(|digit| digit == b'0') => {
            return Err(Error::transient("it has not joined its cluster yet"));
        }
        (_, Some(_)) => "its cluster has no site: run `ringctl cluster set site NUMBER` there",
        _ if stats.text("ringcache_version").is_none() => {
            "it is no Ringcache: use type = \"cache\""
        }
        _ => {
            "it belongs to no cluster, or its release has no sites: upgrade it, start it with \
              --cluster, and run `ringctl cluster set site NUMBER`"
        }
    };
    Err(Error::fatal(reason))
}
