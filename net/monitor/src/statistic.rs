//! The declaration of one of Ringcache's own statistics. Its line in `stats`, its metric and its
//! row in `docs/reference/stats.md` are derived from it.

/// A line of `stats` that memcached does not have.
#[derive(Clone, Copy, Debug)]
pub struct Statistic {
    /// The name without [`Statistic::PREFIX`].
    pub name: &'static str,
    /// What its number means.
    pub unit: StatUnit,
    /// The nodes that report it.
    pub scope: StatScope,
    /// The name of a metric with the same value. That of a total ends with `_total`.
    pub metric: Option<&'static str>,
    /// Sentences for the reference, which are also the help text of the metric.
    pub description: &'static str,
}

impl Statistic {
    /// The start of each name in `stats`.
    pub const PREFIX: &str = "ringcache_";
}

/// What the number of a statistic means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatUnit {
    /// How often something has happened.
    Total,
    /// Bytes that were processed.
    TotalBytes,
    /// How many there are now.
    Number,
    /// Bytes that are in use now.
    Bytes,
    /// A duration.
    Seconds,
}

impl StatUnit {
    /// Whether the value only grows, until `stats reset`.
    pub const fn is_total(self) -> bool {
        matches!(self, Self::Total | Self::TotalBytes)
    }
}

/// The nodes that report a statistic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatScope {
    /// Every node.
    Node,
    /// Those with `--cluster`.
    Cluster,
    /// Those with `--warm-from` or `--cluster`.
    Warming,
    /// Those with a flash tier.
    Flash,
    /// Those with `--compress`, or with compressed records.
    Compression,
    /// Those with a certificate for clients or for other nodes.
    Certificate,
}
