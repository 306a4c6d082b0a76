//! The HTTP client for etcd's JSON gateway: failover between members, timeouts, TLS and login.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_cluster::limits::topology_bytes_max;
use ringcache_cluster::{Address, FormatRange};
use ringcache_worker::tls::crypto_provider;
use serde_json::{Value, json};
use ureq::Agent;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};

use crate::certificates::files::{TlsFileError, read_chain};
use crate::files;
use crate::limits::TLS_FILE_BYTES_MAX;

/// Timeout of a request to a member that is near. A lease lasts for 500 ms, and another member of
/// etcd must be able to renew it.
const TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// Timeout of a request to a distant member. A new connection takes up to four round trips.
const TIMEOUT_MAX: Duration = Duration::from_millis(1600);
/// Timeout of a login. etcd makes it slow on purpose, so that passwords cannot be guessed.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(2);
/// Addresses of one host name that are tried.
const ADDRESSES_MAX: usize = 4;
/// Largest reply: a topology in base64, and a few numbers. A topology of the next format must
/// arrive too, so that the error names its format.
const REPLY_BYTES_MAX: u64 = 2 * topology_bytes_max(FormatRange::KNOWN.newest) as u64;

/// `--cluster etcd://HOST:PORT,.../NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdOptions {
    /// The client ports of some members of etcd.
    pub endpoints: Vec<Address>,
    /// The name of the cluster.
    pub name: String,
    /// How this node authenticates itself and etcd.
    pub credentials: EtcdCredentials,
}

/// The credentials for etcd, from the environment variables of `etcdctl`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct EtcdCredentials {
    /// `ETCDCTL_CACERT`: the CA certificates of etcd (PEM). `None`: connections are not encrypted.
    pub authorities: Option<PathBuf>,
    /// `ETCDCTL_CERT` and `ETCDCTL_KEY`: the certificate of this node and its key (PEM).
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// `ETCDCTL_USER` and `ETCDCTL_PASSWORD`.
    pub login: Option<(String, String)>,
}

impl std::fmt::Debug for EtcdCredentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let user = self.login.as_ref().map(|(user, _)| user);
        let Self { authorities, certificate, .. } = self;
        write!(formatter, "{authorities:?}, {certificate:?}, {user:?}")
    }
}

/// Why a request has no result. A write may have been executed nevertheless.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// The name of a member cannot be resolved.
    #[error("{0}: no such host")]
    Host(Address),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Certificate(#[from] TlsFileError),
    /// The connection failed, or the request has timed out.
    #[error("{0}: {1}")]
    Connection(Address, ureq::Error),
    /// etcd refuses the request.
    #[error("{0}: {1}")]
    Refused(Address, String),
    /// The reply has another form than that of etcd 3.4 and later.
    #[error("not an etcd reply: is this the client port of etcd 3.4 or later?")]
    Reply,
}

/// Sends requests to one member of etcd, and after a failure to the next one.
pub struct Gateway {
    options: EtcdOptions,
    /// The index of the current member in the list.
    current: usize,
    connection: Option<Connection>,
    /// The authentication token. All members accept it.
    token: Option<String>,
    /// The addresses of all members. They are looked up again when none of them answers.
    addresses: Vec<Vec<SocketAddr>>,
    /// Requests that have failed since the last success.
    failures: usize,
    /// Three times what the last request took. It doubles when all members have failed.
    timeout: Duration,
}

struct Connection {
    agent: Agent,
    member: Address,
    /// `https://HOST:PORT/v3/`.
    url: String,
}

impl Gateway {
    /// Connects when the first request is sent.
    pub fn new(options: &EtcdOptions) -> Self {
        let mut options = options.clone();
        let EtcdCredentials { authorities, certificate, .. } = &mut options.credentials;
        let files = certificate.iter_mut().flat_map(|(chain, key)| [chain, key]);
        for path in files.chain(authorities) {
            // A daemon changes its working directory before the files are read.
            *path = std::path::absolute(&*path).unwrap_or_else(|_| path.clone());
        }
        let (connection, token, addresses) = (None, None, vec![]);
        Self {
            options,
            current: 0,
            connection,
            token,
            addresses,
            failures: 0,
            timeout: TIMEOUT_MIN,
        }
    }

    /// Sends a request and waits for the reply, for [`TIMEOUT_MAX`] at most. The first
    /// request, and one after a failure, can also wait for names and for a login.
    pub fn post(&mut self, method: &str, body: &Value) -> Result<Value, GatewayError> {
        let result = self.try_to_post(method, body);
        if result.is_ok() {
            self.failures = 0;
        } else {
            if matches!(result, Err(GatewayError::Refused(..))) {
                self.token = None;
            }
            self.connection = None;
            self.failures += 1;
            self.current = (self.current + 1) % self.options.endpoints.len();
            if self.failures.is_multiple_of(self.options.endpoints.len()) {
                self.addresses.clear();
                self.timeout = TIMEOUT_MAX.min(2 * self.timeout);
            }
        }
        result
    }

    fn try_to_post(&mut self, method: &str, body: &Value) -> Result<Value, GatewayError> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect()?,
        };
        if let (None, Some((user, password))) = (&self.token, &self.options.credentials.login) {
            let login = json!({ "name": user, "password": password });
            let reply = connection.post("auth/authenticate", &login, None, LOGIN_TIME_MAX)?;
            self.token = Some(reply["token"].as_str().ok_or(GatewayError::Reply)?.to_owned());
        }
        let (token, began) = (self.token.as_deref(), Instant::now());
        let reply = self.connection.insert(connection).post(method, body, token, self.timeout)?;
        self.timeout = (3 * began.elapsed()).clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        Ok(reply)
    }

    /// Prepares a connection to the current member. Reads the certificates each time, so they can
    /// be replaced.
    fn connect(&mut self) -> Result<Connection, GatewayError> {
        if self.addresses.is_empty() {
            self.addresses = self.options.endpoints.iter().map(look_up).collect();
        }
        let (member, credentials) =
            (&self.options.endpoints[self.current], &self.options.credentials);
        let addresses = self.addresses[self.current].clone();
        if addresses.is_empty() {
            return Err(GatewayError::Host(member.clone()));
        }
        let mut config = Config::builder().http_status_as_error(false).max_redirects(0).proxy(None);
        let mut scheme = "http";
        if let Some(authorities) = &credentials.authorities {
            scheme = "https";
            config = config.tls_config(read_tls(authorities, credentials.certificate.as_ref())?);
        }
        let agent = Agent::with_parts(
            config.build(),
            DefaultConnector::default(),
            KnownAddresses(addresses),
        );
        let url = format!("{scheme}://{member}/v3/");
        Ok(Connection { agent, member: member.clone(), url })
    }
}

impl Connection {
    fn post(
        &self,
        method: &str,
        body: &Value,
        token: Option<&str>,
        time_max: Duration,
    ) -> Result<Value, GatewayError> {
        let broken = |error| GatewayError::Connection(self.member.clone(), error);
        let request = self.agent.post(format!("{}{method}", self.url));
        let mut request = request.config().timeout_global(Some(time_max)).build();
        if let Some(token) = token {
            request = request.header("Authorization", token);
        }
        let mut reply = request.send(body.to_string()).map_err(broken)?;
        let (status, body) = (reply.status(), reply.body_mut());
        let bytes = body.with_config().limit(REPLY_BYTES_MAX).read_to_vec().map_err(broken)?;
        let parsed: Result<Value, _> = serde_json::from_slice(&bytes);
        if status.is_success() {
            return parsed.map_err(|_| GatewayError::Reply);
        }
        let message = parsed.ok().and_then(|body| body["error"].as_str().map(str::to_owned));
        // If the gateway refuses a certificate, it replies with plain text instead of JSON.
        let message = message.unwrap_or_else(|| String::from_utf8_lossy(&bytes).trim().to_owned());
        Err(GatewayError::Refused(self.member.clone(), format!("{status}: {message}")))
    }
}

fn look_up(member: &Address) -> Vec<SocketAddr> {
    member.to_socket_addrs().map(|found| found.take(ADDRESSES_MAX).collect()).unwrap_or_default()
}

fn read_tls(
    authorities: &Path,
    certificate: Option<&(PathBuf, PathBuf)>,
) -> Result<TlsConfig, TlsFileError> {
    let read = |path| {
        let chain = read_chain(path)?;
        let chain = chain.iter().map(|one| Certificate::from_der(one).to_owned());
        Ok::<Vec<_>, TlsFileError>(chain.collect())
    };
    let client = match certificate {
        None => None,
        Some((chain, key)) => {
            let unreadable = |source| TlsFileError::Unreadable { path: key.clone(), source };
            let malformed = |error: ureq::Error| TlsFileError::Malformed {
                path: key.clone(),
                reason: error.to_string(),
            };
            let bytes = files::read(key, TLS_FILE_BYTES_MAX).map_err(unreadable)?;
            let key =
                PrivateKey::from_pem(&ringcache_replication::credential_text::plain_text(&bytes))
                    .map_err(malformed)?;
            Some(ClientCert::new_with_certs(&read(chain)?, key))
        }
    };
    Ok(TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&read(authorities)?))
        .client_cert(client)
        .unversioned_rustls_crypto_provider(Arc::new(crypto_provider()))
        .build())
}

/// The addresses of one member. ureq would look up its name for each request.
#[derive(Debug)]
struct KnownAddresses(Vec<SocketAddr>);

impl Resolver for KnownAddresses {
    fn resolve(
        &self,
        _: &Uri,
        _: &Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let mut addresses = self.empty();
        self.0.iter().for_each(|address| addresses.push(*address));
        Ok(addresses)
    }
}
