//! The credentials for connections between nodes: a shared secret, certificates, both or neither.

mod followed_file;
mod secret_file;
mod shared_name;

pub use followed_file::FollowedFile;
pub use secret_file::{FOR_NODES, FOR_PROXIES, SecretFile};

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use ringcache_replication::secrets::Secrets;
use ringcache_uring::watched_files::WatchedFiles;
use ringcache_worker::tls::crypto_provider;
use ringcache_worker::tls::explain;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::ServerName;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ServerConfig, version};

use crate::certificates::files::{TlsFileError, read_authorities, read_chain, read_key};
use crate::certificates::hosts::CertifiedHosts;
use crate::certificates::options::KeyFormat;
use crate::certificates::validity::{self, CertificateUse, Validity};
use crate::files::ReloadCause;
use shared_name::SharedNameVerifier;

/// The PEM files with the certificates for connections between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate of this node, followed by intermediate certificates.
    pub certificate: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// The CA certificates that must have signed the certificates of other nodes.
    pub authorities: PathBuf,
}

/// Why credentials can't be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The secret file cannot be used.
    #[error("secret file {}: {source}", path.display())]
    Secret {
        /// The file.
        path: PathBuf,
        /// The error of the file, or the format that a secret must have.
        source: io::Error,
    },
    /// The certificate cannot be read.
    #[error("the certificate for other nodes: {0}")]
    Certificate(TlsFileError),
    /// The certificate is not valid now.
    #[error("the certificate for other nodes: {0}")]
    OutOfDate(#[from] validity::OutOfDate),
    /// The private key cannot be read.
    #[error("the key for other nodes: {0}")]
    Key(TlsFileError),
    /// The CA certificates cannot be read.
    #[error("the CA of other nodes: {0}")]
    Authorities(TlsFileError),
    /// The key does not belong to the certificate, or has an unsupported type.
    #[error("the certificate for other nodes and its key can't be used: {}", explain(.0))]
    Mismatch(#[from] rustls::Error),
}

/// The credentials of this node for connections to other nodes.
#[derive(Default)]
pub struct Credentials {
    /// The shared secret, if there is one.
    pub secret: Option<Arc<SecretFile>>,
    /// The certificates. Without them, connections are not encrypted.
    pub tls: Option<Arc<Certificates>>,
}

impl Credentials {
    /// Reads the files.
    ///
    /// Errors: a file can't be read, or its content is invalid.
    pub fn read(secret: Option<&Path>, tls: Option<&TlsFiles>) -> Result<Self, CredentialsError> {
        let tls = tls.map(Certificates::read).transpose()?.map(Arc::new);
        Ok(Self { secret: secret.map(SecretFile::read).transpose()?.map(Arc::new), tls })
    }

    /// The secrets for a new connection.
    pub fn secrets(&self) -> Secrets {
        self.secret.as_ref().map(|file| file.current()).unwrap_or_default()
    }

    /// Whether other nodes must authenticate themselves.
    pub fn requires_authentication(&self) -> bool {
        self.secret.is_some() || self.tls.is_some()
    }
}

/// The current certificates. New connections use those that were read last.
pub struct Certificates {
    files: TlsFiles,
    /// The same files.
    pub watched: Arc<WatchedFiles>,
    shared_name: Arc<OnceLock<ServerName<'static>>>,
    current: RwLock<TlsConfigs>,
}

/// The rustls configurations for both ends of a connection.
#[derive(Clone)]
struct TlsConfigs {
    dialling: Arc<ClientConfig>,
    accepting: Arc<ServerConfig>,
    for_browsers: Arc<ServerConfig>,
    hosts: CertifiedHosts,
}

impl Certificates {
    fn read(files: &TlsFiles) -> Result<Self, CredentialsError> {
        // A daemon changes its working directory before the files are read again.
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        let files = TlsFiles {
            certificate: absolute(&files.certificate),
            key: absolute(&files.key),
            authorities: absolute(&files.authorities),
        };
        let shared_name = Arc::default();
        let paths = [&files.certificate, &files.key, &files.authorities].map(Clone::clone);
        let watched = Arc::new(WatchedFiles::new(paths));
        watched.note_load();
        Ok(Self {
            current: RwLock::new(TlsConfigs::read(&files, &shared_name, ReloadCause::Requested)?),
            files,
            watched,
            shared_name,
        })
    }

    /// Accepts certificates for `name`, which all nodes share, from nodes at any IP address.
    pub fn accept_shared_name(&self, name: &str) {
        // No certificate has a name that is not valid.
        if let Ok(name) = ServerName::try_from(name.to_owned()) {
            self.shared_name.get_or_init(|| name);
        }
    }

    /// Reads the files again. Returns a message for the log. After an error the old certificates
    /// stay in use.
    pub fn reload(&self, cause: ReloadCause) -> Result<String, String> {
        self.watched.note_load();
        let configs = TlsConfigs::read(&self.files, &self.shared_name, cause).map_err(|error| {
            format!("{error}; the previous certificates for other nodes stay in use")
        })?;
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = configs;
        Ok("certificates for other nodes read".to_owned())
    }

    /// The configuration for a connection to another node.
    pub fn dialling(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner).dialling)
    }

    /// The configuration for a connection from another node.
    pub fn accepting(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner).accepting)
    }

    /// The configuration for HTTPS, where a password takes the place of a client certificate.
    pub fn for_browsers(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner).for_browsers)
    }

    /// The hosts at which other nodes accept this one's certificate.
    pub fn hosts(&self) -> CertifiedHosts {
        self.current.read().unwrap_or_else(PoisonError::into_inner).hosts.clone()
    }
}

impl TlsConfigs {
    fn read(
        files: &TlsFiles,
        shared_name: &Arc<OnceLock<ServerName<'static>>>,
        cause: ReloadCause,
    ) -> Result<Self, CredentialsError> {
        let chain = read_chain(&files.certificate).map_err(CredentialsError::Certificate)?;
        let validity = Validity::of_chain(&chain);
        let key = read_key(&files.key, KeyFormat::Pem).map_err(CredentialsError::Key)?;
        let authorities =
            read_authorities(&files.authorities).map_err(CredentialsError::Authorities)?;
        let provider = Arc::new(crypto_provider());
        let usual = WebPkiServerVerifier::builder_with_provider(
            Arc::clone(&authorities),
            Arc::clone(&provider),
        )
        .build()
        .expect("there is a CA certificate and no revocation list");
        let verifier = SharedNameVerifier { usual, shared_name: Arc::clone(shared_name) };
        let mut dialling = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(chain.clone(), key.clone_key())?;
        // A resumed session does not show its certificate again, so it would continue after the
        // certificate has expired.
        dialling.resumption = Resumption::disabled();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(authorities, Arc::clone(&provider))
                .build()
                .expect("there is a CA certificate and no revocation list");
        let hosts = chain.first().map(CertifiedHosts::of).unwrap_or_default();
        let for_browsers = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(chain.clone(), key.clone_key())?;
        let mut accepting = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)?;
        accepting.session_storage = Arc::new(NoServerSessionStorage {});
        accepting.send_tls13_tickets = 0;
        validity::replace(CertificateUse::Nodes, validity, cause)?;
        Ok(Self {
            dialling: Arc::new(dialling),
            accepting: Arc::new(accepting),
            for_browsers: Arc::new(for_browsers),
            hosts,
        })
    }
}
