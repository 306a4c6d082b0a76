//! The parser for the arguments of `--from` and `--to`.

use percent_encoding::percent_decode_str;
use url::Url;

use crate::cache::CacheConfig;
use crate::error::{Error, ErrorContext, Result};
use crate::tls::TlsConfig;
use crate::variables::expand;

/// A parsed argument of `--from` or `--to`.
#[derive(Clone)]
pub(crate) struct ServerUrl {
    /// The addresses and credentials. An old server has exactly one address.
    pub access: CacheConfig,
    /// The database of a Redis or Valkey. `None` for memcached.
    pub database: Option<u16>,
    /// Whether percent-decoding has changed the user or the password.
    has_escapes: bool,
}

impl ServerUrl {
    /// `tls` is used if the scheme asks for it. Errors never show the password.
    pub fn parse(text: &str, tls: &TlsConfig) -> Result<Self> {
        // As in any URL, line ends are ignored: a variable that was read from a file may have one.
        let text = expand(text).map_err(Error::fatal)?.replace(['\t', '\r', '\n'], "");
        let is_scheme = |text: &str| !text.contains([':', '@']);
        let parts = text.trim().split_once("://").filter(|(scheme, _)| is_scheme(scheme));
        let (scheme, rest) = parts.unwrap_or(("memcached", text.trim()));
        // The login is split off first, so that it may contain `/`, `?`, `#` and `@`.
        let (login, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let url = Url::parse(&format!("{scheme}://{location}")).or_stop("invalid URL")?;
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
            user: Some(decoded(user)).filter(|user| !user.is_empty()),
            password: Some(decoded(password)).filter(|password| !password.is_empty()),
            tls: matches!(url.scheme(), "memcacheds" | "rediss" | "valkeys").then(|| tls.clone()),
            ..CacheConfig::default()
        };
        Ok(Self { access, database, has_escapes: decoded(login) != login })
    }

    pub fn address(&self) -> &str {
        &self.access.servers[0]
    }

    /// Returns the same URL for another node of the server's cluster.
    pub fn with_address(&self, address: &str) -> Self {
        let mut url = self.clone();
        url.access.servers = vec![address.to_owned()];
        url
    }

    /// Identifies the server in the log, and in the marks of its copies.
    pub fn name(&self) -> String {
        match self.database {
            None | Some(0) => self.address().to_owned(),
            Some(database) => format!("{}/{database}", self.address()),
        }
    }

    /// Adds advice to a refused login whose password may not have been meant as percent-encoded.
    pub fn explain(&self, error: Error) -> Error {
        if self.has_escapes && error.is_about_login() {
            return error.followed_by("; a login is percent-encoded, so write % as %25");
        }
        error
    }
}

/// Parses the arguments of `--from`. A server that is named twice counts once.
pub(crate) fn parse_fleet(servers: &[String], tls: &TlsConfig) -> Result<Vec<ServerUrl>> {
    let mut urls = Vec::<ServerUrl>::new();
    for text in servers {
        let url = ServerUrl::parse(text, tls).map_err(|error| error.context("--from"))?;
        if urls.iter().all(|other| other.name() != url.name()) {
            urls.push(url);
        }
    }
    Ok(urls)
}

/// Parses the arguments of `--to`. The credentials of the first node are used for all nodes.
pub(crate) fn parse_nodes(nodes: &[String], tls: &TlsConfig) -> Result<ServerUrl> {
    let nodes: Vec<_> =
        nodes.iter().map(|text| ServerUrl::parse(text, tls)).collect::<Result<_>>()?;
    let servers = nodes.iter().map(|node| node.address().to_owned()).collect();
    match nodes.into_iter().next() {
        Some(first) if first.database.is_none() => {
            Ok(ServerUrl { access: CacheConfig { servers, ..first.access }, ..first })
        }
        _ => Err(Error::fatal("must be the address of a Ringcache node")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_may_contain_any_character() {
        let passwords = ["ab/cd+ef==", "a@b:c", "?#[]\\", "a b", "100%", "x://y", "ü"];
        for (start, password) in ["redis://", ""].iter().flat_map(|s| passwords.map(|p| (s, p))) {
            let text = format!("{start}me:{password}@[::1]:7");
            let url = ServerUrl::parse(&text, &TlsConfig::default()).unwrap();
            assert_eq!(url.access.password.as_deref(), Some(password));
            assert_eq!((url.access.user.as_deref(), url.address()), (Some("me"), "[::1]:7"));
        }
    }
}
