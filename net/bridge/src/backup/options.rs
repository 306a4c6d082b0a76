//! The flags that `backup`, `verify` and `restore` share.

use std::fmt;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::cache::CacheConfig;
use crate::error::Result;
use crate::server_url::parse_nodes;
use crate::tls::TlsConfig;

pub(crate) const PARALLEL_DEFAULT: u8 = 8;
/// Each part needs up to 10 MiB of buffers.
const PARALLEL_MAX: i64 = 16;

/// How to reach an object store.
#[derive(Clone, clap::Args)]
pub(crate) struct StoreOptions {
    /// For s3://: the URL of an S3-compatible store. By default `AWS_ENDPOINT_URL`, or Amazon S3
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// For s3://: without `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`, ask the cloud's metadata
    /// service for the keys of this machine or pod
    #[arg(long)]
    pub instance_credentials: bool,
}

#[derive(clap::Args)]
pub(crate) struct TransferOptions {
    /// Do only this share of the work, such as 3/8, to spread it over machines
    #[arg(long, value_name = "N/COUNT", default_value_t = Share::ALL)]
    pub part: Share,
    /// The number of parts in progress at a time
    #[arg(long, value_name = "PARTS", default_value_t = PARALLEL_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=PARALLEL_MAX))]
    pub parallel: u8,
    /// Timeout of one request to a node or to the object store
    #[arg(long, value_name = "SECONDS", default_value = "30")]
    pub timeout: NonZeroU32,
    /// Give up after failures have lasted this long
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    pub retry_for: u32,
    #[command(flatten)]
    pub store: StoreOptions,
    /// Connect to the nodes with TLS. --ca and --cert imply this
    #[arg(long)]
    pub tls: bool,
    /// For TLS: the CA certificates to trust instead of the system's (PEM)
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// For TLS: a client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// For TLS: the private key of --cert (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
}

impl TransferOptions {
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.get().into())
    }

    pub(super) fn retry_for(&self) -> Duration {
        Duration::from_secs(self.retry_for.into())
    }

    pub(super) fn tls(&self) -> Option<TlsConfig> {
        let tls = TlsConfig { ca: self.ca.clone(), cert: self.cert.clone(), key: self.key.clone() };
        (self.tls || tls.ca.is_some() || tls.cert.is_some()).then_some(tls)
    }

    /// Parses the client ports in the argument of `flag`.
    pub(super) fn cache(&self, flag: &str, nodes: &[String]) -> Result<CacheConfig> {
        // A password may contain commas, so only the part after the login is a list.
        let split = |text: &String| {
            let (login, list) = text.split_at(text.rfind('@').map_or(0, |at| at + 1));
            list.split(',').map(|node| format!("{login}{node}")).collect::<Vec<_>>()
        };
        let nodes: Vec<_> = nodes.iter().flat_map(split).collect();
        let url =
            parse_nodes(&nodes, &TlsConfig::default()).map_err(|error| error.context(flag))?;
        Ok(CacheConfig { tls: self.tls().or(url.access.tls), ..url.access })
    }
}

/// One of `count` shares of a job, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Share {
    number: u16,
    pub count: u16,
}

impl Share {
    pub const ALL: Self = Self { number: 1, count: 1 };
    const COUNT_MAX: u16 = 1024;

    /// Whether the item with this index belongs to the share.
    pub(super) fn has(self, index: usize) -> bool {
        index % usize::from(self.count) + 1 == usize::from(self.number)
    }
}

impl FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |(number, count): (&str, &str)| {
            Some(Self { number: number.parse().ok()?, count: count.parse().ok()? })
        };
        let share = text.split_once('/').and_then(parse);
        share
            .filter(|share| (1..=share.count).contains(&share.number))
            .filter(|share| share.count <= Self::COUNT_MAX)
            .ok_or_else(|| format!("write 1/8 to 8/8, with up to {} shares", Self::COUNT_MAX))
    }
}

impl fmt::Display for Share {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_item_belongs_to_one_share() {
        let shares = ["1/3", "2/3", "3/3"].map(|text| text.parse::<Share>().unwrap());
        assert!((0..10).all(|index| shares.iter().filter(|share| share.has(index)).count() == 1));
        for text in ["0/3", "4/3", "1/0", "0/0", "3", "1/2000", "a/b"] {
            assert!(text.parse::<Share>().is_err(), "{text}");
        }
    }
}
