//! The interface of a server that is migrated, and the parser for its URL.

use async_trait::async_trait;
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::cache::CacheConfig;
use crate::change::Action;
use crate::config::expand;
use crate::error::{Error, ErrorContext, Result};
use crate::tls::TlsConfig;

/// The number of keys that are listed, read and written together.
pub(super) const PAGE_KEYS: usize = 256;
pub(super) const TOO_LARGE: &str =
    "the value is too large: raise --max-value-size and the cache's -I";

/// A key's state on the old server, as the action that reproduces it. `Err` is the reason why the
/// key cannot be copied.
pub(super) type Original = Result<Action, &'static str>;

/// A connection to an old server. It must be dropped after an error.
#[async_trait(?Send)]
pub(super) trait OldServer {
    /// Whether the server has silently dropped reports of changes since the last call.
    async fn has_dropped_reports(&mut self) -> Result<bool> {
        Ok(false)
    }

    /// Starts listing the keys. The list includes every key that exists during the whole listing.
    fn keys(&self) -> Box<dyn KeyList>;

    /// Returns the current state of each key.
    async fn fetch(&mut self, keys: &[Bytes], value_bytes_max: usize) -> Result<Vec<Original>>;
}

/// The keys of a server. Some may be listed twice.
#[async_trait(?Send)]
pub(super) trait KeyList {
    /// Returns about [`PAGE_KEYS`] keys, or `None` at the end. Has its own timeout.
    async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>>;
}

/// A parsed argument of `--from` or `--to`.
pub(super) struct ServerUrl {
    /// The address and credentials. `servers` has exactly one element.
    pub access: CacheConfig,
    /// The database of a Redis or Valkey. `None` for memcached.
    pub database: Option<u16>,
}

impl ServerUrl {
    /// `tls` is used if the scheme asks for it. Errors never show the password.
    pub fn parse(text: &str, tls: &TlsConfig) -> Result<Self> {
        let text = expand(text).map_err(Error::fatal)?;
        let text = if text.contains("://") { text } else { format!("memcached://{text}") };
        let url = Url::parse(&text).or_stop("invalid URL")?;
        let database = match url.path().trim_start_matches('/') {
            "" => 0,
            number => number.parse().or_stop("invalid database number")?,
        };
        let (port, database) = match url.scheme() {
            "memcached" | "memcacheds" => (11211, None),
            "redis" | "rediss" | "valkey" | "valkeys" => (6379, Some(database)),
            _ => return Err(Error::fatal("the scheme must be memcached, redis or valkey")),
        };
        let host = url.host_str().ok_or_else(|| Error::fatal("the URL has no host"))?;
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let access = CacheConfig {
            servers: vec![format!("{host}:{}", url.port().unwrap_or(port))],
            user: Some(url.username()).filter(|user| !user.is_empty()).map(decoded),
            password: url.password().map(decoded),
            tls: matches!(url.scheme(), "memcacheds" | "rediss" | "valkeys").then(|| tls.clone()),
            ..CacheConfig::default()
        };
        Ok(Self { access, database })
    }

    pub fn address(&self) -> &str {
        &self.access.servers[0]
    }

    /// Identifies the server in the log, and in the marks of its copies.
    pub fn name(&self) -> String {
        match self.database {
            None | Some(0) => self.address().to_owned(),
            Some(database) => format!("{}/{database}", self.address()),
        }
    }
}

/// Parses the arguments of `--to`. The credentials of the first node are used for all nodes.
pub(super) fn new_cache(nodes: &[String], tls: &TlsConfig) -> Result<CacheConfig> {
    let nodes: Vec<_> =
        nodes.iter().map(|text| ServerUrl::parse(text, tls)).collect::<Result<_>>()?;
    let servers = nodes.iter().map(|node| node.address().to_owned()).collect();
    match nodes.into_iter().next() {
        Some(ServerUrl { access, database: None }) => Ok(CacheConfig { servers, ..access }),
        _ => Err(Error::fatal("must be the address of a Ringcache node")),
    }
}
