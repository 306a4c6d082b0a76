//! Finds out how the nodes of a cache can be reached from this machine. Clients may know a cluster
//! only by one name or one forwarded port, and may have to use the binary protocol.

use std::collections::BTreeSet;
use std::time::Duration;

use super::binary::BinaryConnection;
use super::server::ServerTraits;
use super::{CacheConfig, CacheConnection};
use crate::error::{Error, Result, with_timeout};
use crate::tls::{Stream, connect, connect_tcp, host_of};

/// A firewall may drop the packets to an address that a node announces.
const PROBE_TIME_MAX: Duration = Duration::from_secs(5);

/// How connections to a cache are made.
#[derive(Clone, Default, PartialEq)]
pub(crate) enum Route {
    /// To each primary, at the address that it announces.
    #[default]
    Direct,
    /// The same, but the nodes' certificates have this name.
    SharedName(String),
    /// Only to the configured servers, which forward the commands.
    Forwarded,
    /// The same, in the binary protocol.
    Binary,
}

impl Route {
    /// Whether the statistics of all primaries can be read.
    pub(crate) fn reaches_primaries(&self) -> bool {
        matches!(self, Self::Direct | Self::SharedName(_))
    }
}

impl CacheConfig {
    /// Connects to a node, without logging in.
    pub(super) async fn dial(&self, address: &str) -> Result<Box<dyn Stream>> {
        match (&self.route, &self.tls) {
            (Route::SharedName(name), Some(tls)) => {
                tls.secure(&format!("{name}:0"), connect_tcp(address).await?).await
            }
            _ => connect(address, self.tls.as_ref()).await,
        }
    }

    /// Returns this configuration with the best route that works.
    pub(crate) async fn with_route(&self, timeout: Duration) -> Result<Self> {
        let asking = async {
            let (mut entry, server) = ServerTraits::connect(self).await?;
            Ok((entry.primaries().await?, server.cluster, entry))
        };
        let (primaries, cluster, entry) = match with_timeout(timeout, "the cache", asking).await {
            Err(error) if error.is_transient() => {
                self.check_binary(timeout, error).await?;
                self.check_binary_servers(timeout).await?;
                return Ok(Self { route: Route::Binary, ..self.clone() });
            }
            found => found?,
        };
        let with = |route| Self { route, cluster: cluster.clone(), ..self.clone() };
        let name = self.tls.as_ref().map(|_| Route::SharedName(host_of(entry.address()).into()));
        for config in [Route::Direct].into_iter().chain(name).map(with) {
            if config.reaches(&primaries.addresses, timeout.min(PROBE_TIME_MAX)).await {
                return Ok(config);
            }
        }
        tracing::warn!(
            "not all of {} can be reached, so {} forwards all commands",
            primaries.addresses.join(",").escape_debug(),
            entry.address()
        );
        Ok(with(Route::Forwarded))
    }

    async fn reaches(&self, addresses: &[String], limit: Duration) -> bool {
        for address in addresses {
            if with_timeout(limit, address, CacheConnection::open(self, address)).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Checks that the cache accepts only the binary protocol.
    ///
    /// Errors: the login is refused. In all other cases, `text_error`.
    async fn check_binary(&self, timeout: Duration, text_error: Error) -> Result<()> {
        let asking = async { BinaryConnection::connect(self).await?.stats("settings").await };
        match with_timeout(timeout.min(PROBE_TIME_MAX), "the cache", asking).await {
            Ok(settings) if settings.text("binding_protocol") == Some("binary") => Ok(()),
            Err(error) if error.is_about_login() => Err(error),
            _ => Err(text_error),
        }
    }

    /// Errors: the servers that answer belong to several caches.
    async fn check_binary_servers(&self, timeout: Duration) -> Result<()> {
        let mut caches = BTreeSet::new();
        for address in &self.servers {
            let one = Self { servers: vec![address.clone()], ..self.clone() };
            let asking = async { BinaryConnection::connect(&one).await?.stats("").await };
            let stats = with_timeout(timeout, address, asking).await;
            caches.extend(stats.map(|stats| stats.cluster_id().unwrap_or_else(|| address.clone())));
        }
        if caches.len() > 1 { Err(several_caches(&self.servers.join(" and "))) } else { Ok(()) }
    }
}

pub(super) fn several_caches(servers: &str) -> Error {
    Error::fatal(format!(
        "{servers} are not nodes of one cluster, and the bridge cannot divide keys as your clients \
         do: name one server, or a proxy"
    ))
}
