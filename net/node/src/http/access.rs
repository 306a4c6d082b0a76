//! Access control for the live page and the metrics. `docs/security.md` has the rules as a table.
//!
//! The metrics require the same credentials as a client's `stats` command. The page shows keys and
//! other nodes, so it also requires the credentials between nodes, unless it has a separate
//! password.

use std::sync::Arc;

use ring::digest::{SHA256, digest};
use ringcache_engine::OncePerSecond;
use ringcache_http::{HttpRequest, HttpResponse, StatusCode, header};
use ringcache_replication::credential_text::visible_password;
use ringcache_worker::clock::Clock;
use ringcache_worker::options::Encryption;
use subtle::ConstantTimeEq;

use super::password::PasswordFile;
use crate::auth::Auth;
use crate::certificates::Tls;
use crate::config::HttpOptions;
use crate::machine;
use crate::peer::credentials::{Certificates, Credentials, CredentialsError, SecretFile};

/// The kind of content that a request asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Metrics,
    Page,
}

/// The rules for the port of `--http`.
pub struct HttpAccess {
    /// `--http-password`.
    pub password: Option<Arc<PasswordFile>>,
    /// The secrets between nodes, unless there is such a password.
    secret: Option<Arc<SecretFile>>,
    node_tls: Option<Arc<Certificates>>,
    /// The users of the cache.
    auth: Arc<Auth>,
    /// The certificates for clients of the cache.
    client_tls: Arc<Tls>,
    /// The host names under which browsers may reach this node.
    names: Vec<String>,
    failed_logins: OncePerSecond,
}

impl HttpAccess {
    /// Derives the rules from the flags and the credentials between nodes.
    ///
    /// Errors: the file of `--http-password` cannot be read, or is empty.
    pub fn read(
        options: HttpOptions,
        node_credentials: &Credentials,
        auth: Arc<Auth>,
        client_tls: Arc<Tls>,
    ) -> Result<Self, CredentialsError> {
        let password = options.password_file.as_deref().map(PasswordFile::read).transpose()?;
        Ok(Self {
            secret: node_credentials.secret.clone().filter(|_| password.is_none()),
            node_tls: node_credentials.tls.clone(),
            password: password.map(Arc::new),
            auth,
            client_tls,
            names: options
                .names
                .into_iter()
                .chain(options.host)
                .chain([machine::host_name()])
                .collect(),
            failed_logins: OncePerSecond::default(),
        })
    }

    /// Allows one more host name.
    pub(super) fn allow_name(&mut self, name: &str) {
        self.names.push(name.to_owned());
    }

    /// Returns the TLS configuration for HTTPS. One that requires client certificates takes
    /// precedence.
    pub(super) fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.required_tls().or_else(|| Some(self.node_tls.as_ref()?.for_browsers()))
    }

    /// The configuration that the dashboard requires. With a password, the certificates between
    /// nodes only offer HTTPS.
    fn required_tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        let node_tls = self.node_tls.as_ref().filter(|_| self.password.is_none());
        match (self.client_tls.mutual_encryption(), node_tls) {
            (Some(encryption), _) => self.client_tls.config(encryption),
            (None, Some(certificates)) => Some(certificates.accepting()),
            (None, None) => self.client_tls.config(Encryption::ServerOnly),
        }
    }

    /// Checks whether a request may read `content`. The error is the response that refuses it.
    pub(super) fn check(
        &self,
        clock: &Clock,
        request: &HttpRequest,
        content: Content,
    ) -> Result<(), HttpResponse> {
        let is_page = content == Content::Page;
        let needs_login =
            self.auth.has_file() || self.password.is_some() || is_page && self.secret.is_some();
        let needs_tls = match is_page {
            true => self.required_tls().is_some(),
            false => {
                self.client_tls.mutual_encryption().is_some()
                    || needs_login && self.client_tls.is_enabled()
            }
        };
        if needs_tls && !request.is_encrypted {
            let mut advice =
                "this node has certificates: use https:// with the same port".to_owned();
            if self.node_tls.is_some() && !self.client_tls.is_enabled() {
                advice += ", and a client certificate of --replication-tls-ca. To log in with a \
                           password instead, start the node with --http-password FILE";
            }
            return Err(HttpResponse::text(StatusCode::FORBIDDEN, &advice));
        }
        // Passwords and TLS both defeat DNS rebinding: for an attacker's host name, a browser
        // neither sends the password nor accepts the certificate.
        match (needs_login, request.is_encrypted) {
            (true, _) => self.check_login(clock, request),
            (false, true) => Ok(()),
            (false, false) => self.check_name(request, content),
        }
    }

    /// Each password as its file has it, and as a person would type it.
    fn passwords(&self) -> Vec<Vec<u8>> {
        let secrets = self.secret.iter().flat_map(|file| file.current().keys().to_vec());
        let secrets =
            secrets.flat_map(|secret| visible_password(&secret).into_iter().chain([secret]));
        secrets.chain(self.password.iter().flat_map(|file| file.current())).collect()
    }

    fn check_login(&self, clock: &Clock, request: &HttpRequest) -> Result<(), HttpResponse> {
        if let Some((user, password)) = request.login() {
            let passwords = self.passwords();
            // Digests have equal lengths, so timing does not reveal the length of the secret.
            let is_secret = |secret| {
                digest(&SHA256, secret).as_ref().ct_eq(digest(&SHA256, &password).as_ref()).into()
            };
            let is_user = self.password.is_none() && self.auth.authenticates(&user, &password);
            if is_user || passwords.iter().map(Vec::as_slice).any(is_secret) {
                return Ok(());
            }
            if let Some(unlogged) = self.failed_logins.admit(clock.now().seconds) {
                tracing::warn!(
                    from = %request.peer,
                    unlogged,
                    "authentication failed on the HTTP port"
                );
            }
        }
        let hint = match (self.password.is_some(), self.auth.has_file()) {
            (true, _) => "log in with any user name and the password of --http-password",
            (false, true) => "log in as a user of the cache",
            (false, false) => "log in with any user name, and --replication-secret as the password",
        };
        let challenge = r#"Basic realm="Ringcache", charset="UTF-8""#;
        Err(HttpResponse::text(StatusCode::UNAUTHORIZED, hint)
            .with_header(header::WWW_AUTHENTICATE, challenge))
    }

    /// Refuses names that an attacker may have pointed at this node (DNS rebinding).
    fn check_name(&self, request: &HttpRequest, content: Content) -> Result<(), HttpResponse> {
        // Prometheus may use host names that this node does not know.
        let is_remote_scrape = content == Content::Metrics
            && !request.peer.is_loopback()
            && !request.is_from_browser();
        let Some(name) = request.public_name().filter(|_| !is_remote_scrape) else { return Ok(()) };
        if self.names.iter().any(|known| known.trim_end_matches('.').eq_ignore_ascii_case(name)) {
            return Ok(());
        }
        let advice =
            "unknown host name: use the node's IP address, or allow the name with --http-name";
        Err(HttpResponse::text(StatusCode::FORBIDDEN, advice))
    }
}
