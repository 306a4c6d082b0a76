//! Who may read the page and the metrics. `docs/security.md` has the rules as a table.
//!
//! The metrics need what a client needs for `stats`. The page shows keys and other nodes, so it
//! also asks for the credentials between nodes, unless it has a separate password.

use std::sync::Arc;

use ring::digest::{SHA256, digest};
use ringcache_engine::OncePerSecond;
use ringcache_http::{HttpRequest, HttpResponse, StatusCode, header};
use ringcache_worker::options::Encryption;
use subtle::ConstantTimeEq;

use crate::certificates::options::Verify;
use crate::config::Config;
use crate::machine;
use crate::node::Node;
use crate::peer::credentials::{Credentials, CredentialsError};

/// What a request asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Metrics,
    Page,
}

/// The rules for the port of `--http`.
pub struct HttpAccess {
    /// Those between nodes, or only the password of `--http-password`.
    credentials: Credentials,
    has_own_password: bool,
    /// Names of this node, in addition to its name in the cluster.
    names: Vec<String>,
    failed_logins: OncePerSecond,
}

impl HttpAccess {
    /// Derives the rules from the flags and the credentials between nodes.
    ///
    /// Errors: the file of `--http-password` cannot be read, or is empty.
    pub fn read(config: &Config, of_nodes: &Credentials) -> Result<Self, CredentialsError> {
        let options = config.http.clone().unwrap_or_default();
        let credentials = match &options.password_file {
            Some(path) => Credentials::read(Some(path), None)?,
            None => Credentials { secret: of_nodes.secret.clone(), tls: of_nodes.tls.clone() },
        };
        Ok(Self {
            credentials,
            has_own_password: options.password_file.is_some(),
            names: options
                .names
                .into_iter()
                .chain(options.host)
                .chain([machine::host_name()])
                .collect(),
            failed_logins: OncePerSecond::default(),
        })
    }

    /// The settings of HTTPS. Those that require a certificate of the browser come first.
    pub(super) fn tls(&self, node: &Node) -> Option<Arc<rustls::ServerConfig>> {
        match (mutual_encryption(&node.config), &self.credentials.tls) {
            (Some(encryption), _) => node.tls.config(encryption),
            (None, Some(certificates)) => Some(certificates.accepting()),
            (None, None) => node.tls.config(Encryption::ServerOnly),
        }
    }

    /// Errors: the response that refuses the request.
    pub(super) fn check(
        &self,
        node: &Node,
        request: &HttpRequest,
        content: Content,
    ) -> Result<(), HttpResponse> {
        let is_page = content == Content::Page;
        let needs_login = node.auth.has_file()
            || self.has_own_password
            || is_page && self.credentials.secret.is_some();
        let needs_tls = match is_page {
            true => self.tls(node).is_some(),
            false => {
                mutual_encryption(&node.config).is_some() || needs_login && node.config.tls.enabled
            }
        };
        if needs_tls && !request.is_encrypted {
            return Err(HttpResponse::text(
                StatusCode::FORBIDDEN,
                "this node has certificates: use https:// with the same port",
            ));
        }
        // A browser sends no password to a stranger's name, and accepts no certificate for it.
        match (needs_login, request.is_encrypted) {
            (true, _) => self.check_login(node, request),
            (false, true) => Ok(()),
            (false, false) => self.check_name(node, request, content),
        }
    }

    fn check_login(&self, node: &Node, request: &HttpRequest) -> Result<(), HttpResponse> {
        if let Some((user, password)) = request.login() {
            // Digests have equal lengths, so the time does not reveal that of the secret.
            let is_secret = |secret| {
                digest(&SHA256, secret).as_ref().ct_eq(digest(&SHA256, &password).as_ref()).into()
            };
            let is_user = !self.has_own_password && node.auth.authenticates(&user, &password);
            if is_user || self.credentials.secret.as_deref().is_some_and(is_secret) {
                return Ok(());
            }
            if let Some(unlogged) = self.failed_logins.admit(node.shared.clock.now().seconds) {
                tracing::warn!(from = %request.peer, unlogged, "authentication failed on the HTTP port");
            }
        }
        let hint = match (self.has_own_password, node.auth.has_file()) {
            (true, _) => "log in with any user name and the password of --http-password",
            (false, true) => "log in as a user of the cache",
            (false, false) => "log in with any user name, and --replication-secret as the password",
        };
        let challenge = r#"Basic realm="Ringcache", charset="UTF-8""#;
        Err(HttpResponse::text(StatusCode::UNAUTHORIZED, hint)
            .with_header(header::WWW_AUTHENTICATE, challenge))
    }

    /// Refuses names that a stranger may have pointed at this node (DNS rebinding).
    fn check_name(
        &self,
        node: &Node,
        request: &HttpRequest,
        content: Content,
    ) -> Result<(), HttpResponse> {
        // Prometheus knows its targets by names that they cannot guess.
        let is_remote_scrape = content == Content::Metrics
            && !request.peer.is_loopback()
            && !request.is_from_browser();
        let Some(name) = request.public_name().filter(|_| !is_remote_scrape) else { return Ok(()) };
        let in_cluster =
            node.cluster.as_ref().map(|cluster| ringcache_cluster::host(&cluster.address));
        let mut known = self.names.iter().map(String::as_str).chain(in_cluster);
        if known.any(|known| known.trim_end_matches('.').eq_ignore_ascii_case(name)) {
            return Ok(());
        }
        let advice =
            "unknown host name: use the node's IP address, or allow the name with --http-name";
        Err(HttpResponse::text(StatusCode::FORBIDDEN, advice))
    }
}

/// The encryption of those listeners whose clients need a certificate, if there are any.
fn mutual_encryption(config: &Config) -> Option<Encryption> {
    match config.tls.verify {
        _ if !config.tls.enabled => None,
        Verify::Require | Verify::Once => Some(Encryption::ByFlags),
        _ => config.has_mutual_listener().then_some(Encryption::Mutual),
    }
}
