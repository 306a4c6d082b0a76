//! The server's certificates and keys, loaded at the start, when their files change, at SIGHUP and
//! by `refresh_certs`.
//!
//! New connections use the latest certificates; existing ones keep theirs. If any file is invalid,
//! the previous set stays in use.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use ringcache_engine::OncePerSecond;
use ringcache_uring::sys;
use ringcache_uring::watched_files::WatchedFiles;
use ringcache_worker::options::Encryption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion, version};

use crate::files::ReloadCause;
use files::TlsFileError;
use key_pair::KeyPairError;
use options::{TlsOptions, VerifyMode};
use validity::{CertificateUse, OutOfDate, Validity};

mod ciphers;
pub mod files;
pub mod hosts;
pub mod key_pair;
pub mod options;
pub mod validity;

/// Why certificates could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// TLS is off: `-Z` is not given.
    #[error("Error TLS not enabled")]
    Disabled,
    /// The certificates were already loaded 8 times in this second.
    #[error("Error loading the certificates: too many reloads per second")]
    TooOften,
    /// `ssl_chain_cert` is missing, unreadable or not a certificate.
    #[error("Error loading the certificate chain: {0}")]
    Chain(TlsFileError),
    /// `ssl_key` is missing, unreadable or not a key.
    #[error("Error loading the key: {0}")]
    Key(TlsFileError),
    /// The key does not match the certificate or has an unsupported type.
    #[error("Error validating the certificate: {0}")]
    KeyPair(#[from] KeyPairError),
    /// The certificate is not valid now.
    #[error("Error validating the certificate: {0}")]
    OutOfDate(#[from] OutOfDate),
    /// The keys for session tickets could not be created, because the system has no random numbers.
    #[error("cannot create keys for sessions: {0}")]
    Tickets(rustls::Error),
    /// `ssl_ca_cert` is unreadable or not a certificate.
    #[error("Error loading the CA certificate: {0}")]
    Authorities(TlsFileError),
    /// Clients must present certificates, but `ssl_ca_cert` is not given.
    #[error(
        "Error loading the CA certificate: clients need certificates, so ssl_ca_cert is needed too"
    )]
    NoAuthorities,
    /// `ssl_ciphers` excludes all supported cipher suites.
    #[error("Error setting the provided cipher(s): {0}")]
    Ciphers(String),
}

/// TLS state of a node: the current certificates and the counters.
pub struct Tls {
    options: TlsOptions,
    /// The files of the options.
    pub files: Arc<WatchedFiles>,
    /// Whether a listener requires client certificates regardless of `ssl_verify_mode`.
    has_mutual: bool,
    current: RwLock<Option<ServerConfigs>>,
    /// Held during a load, so that older files cannot replace newer ones.
    loading: Mutex<()>,
    /// When the certificates were last loaded, in seconds of the monotonic clock.
    refreshed_seconds: AtomicU32,
    /// A second of the monotonic clock, shifted left by 8 bits, and the number of loads in that
    /// second.
    loads: AtomicU64,
    /// Handshakes that did not resume a session; counted only with `ssl_session_cache`.
    pub new_sessions: AtomicU64,
    /// Failed handshakes.
    pub handshake_errors: AtomicU64,
    /// Handshakes in progress.
    pub handshakes: AtomicU64,
    /// Limits log lines about failed handshakes.
    pub failure_warnings: OncePerSecond,
    /// Limits log lines about TLS on ports without encryption.
    pub plain_port_warnings: OncePerSecond,
}

/// A snapshot of the counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct TlsCounts {
    /// See [`Tls::new_sessions`].
    pub new_sessions: u64,
    /// Failed handshakes.
    pub handshake_errors: u64,
    /// Handshakes in progress.
    pub handshakes: u64,
    /// Seconds since the certificates were loaded.
    pub seconds_since_refresh: u32,
}

/// The configurations built from one load, one for each kind of listener.
#[derive(Clone)]
struct ServerConfigs {
    by_flags: Arc<ServerConfig>,
    server_only: Arc<ServerConfig>,
    /// `None` if no listener requires client certificates: it cannot be built without authorities.
    mutual: Option<Arc<ServerConfig>>,
    validity: Option<Validity>,
}

impl Tls {
    /// Creates the state without loading any file. `has_mutual`: a listener requires client
    /// certificates regardless of `ssl_verify_mode`.
    pub fn new(mut options: TlsOptions, has_mutual: bool) -> Self {
        // A daemon changes its working directory before the files are loaded again.
        for path in
            [&mut options.chain, &mut options.key, &mut options.authorities].into_iter().flatten()
        {
            *path = std::path::absolute(&*path).unwrap_or_else(|_| path.clone());
        }
        let paths = [&options.chain, &options.key, &options.authorities].map(Clone::clone);
        Self {
            files: Arc::new(WatchedFiles::new(paths.into_iter().flatten())),
            options,
            has_mutual,
            current: RwLock::default(),
            loading: Mutex::default(),
            refreshed_seconds: AtomicU32::new(0),
            loads: AtomicU64::new(0),
            new_sessions: AtomicU64::new(0),
            handshake_errors: AtomicU64::new(0),
            handshakes: AtomicU64::new(0),
            failure_warnings: OncePerSecond::default(),
            plain_port_warnings: OncePerSecond::default(),
        }
    }

    /// Loads the files. After an error, the previous certificates stay in use.
    ///
    /// Cost: a few file operations and about a millisecond.
    pub fn load(&self, cause: ReloadCause) -> Result<(), TlsError> {
        if !self.options.enabled {
            return Err(TlsError::Disabled);
        }
        // Limited because any client can trigger it.
        if !self.may_load() {
            return Err(TlsError::TooOften);
        }
        let _loading = self.loading.lock();
        self.files.note_load();
        let configs = ServerConfigs::read(&self.options, self.has_mutual)?;
        validity::replace(CertificateUse::Clients, configs.validity, cause)?;
        *self.current.write().expect("no thread panics while it holds the lock") = Some(configs);
        self.refreshed_seconds.store(monotonic_seconds() as u32, Ordering::Relaxed);
        Ok(())
    }

    fn may_load(&self) -> bool {
        let second = monotonic_seconds();
        let count = |loads: u64| {
            let before = if loads >> 8 == second { loads & 0xff } else { 0 };
            (before < LOADS_PER_SECOND_MAX).then_some(second << 8 | (before + 1))
        };
        self.loads.try_update(Ordering::Relaxed, Ordering::Relaxed, count).is_ok()
    }

    /// Calls [`Tls::load`] and returns a message for the log.
    pub fn reload(&self, cause: ReloadCause) -> Result<String, String> {
        match self.load(cause) {
            Ok(()) => Ok("certificates read".to_owned()),
            Err(error) => Err(format!("{error}; the previous certificates stay in use")),
        }
    }

    /// Returns the configuration for new connections of a listener, or `None` if it is not
    /// encrypted.
    pub fn config(&self, encryption: Encryption) -> Option<Arc<ServerConfig>> {
        let current = self.current.read().expect("no thread panics while it holds the lock");
        let configs = current.as_ref()?;
        match encryption {
            Encryption::Off => None,
            Encryption::ByFlags => Some(Arc::clone(&configs.by_flags)),
            Encryption::ServerOnly => Some(Arc::clone(&configs.server_only)),
            Encryption::Mutual => configs.mutual.clone(),
        }
    }

    /// Whether `-Z` is given.
    pub fn is_enabled(&self) -> bool {
        self.options.enabled
    }

    /// Returns the encryption of the listeners that require client certificates, if there are any.
    pub fn mutual_encryption(&self) -> Option<Encryption> {
        match self.options.verify {
            _ if !self.options.enabled => None,
            VerifyMode::Require | VerifyMode::Once => Some(Encryption::ByFlags),
            _ => self.has_mutual.then_some(Encryption::Mutual),
        }
    }

    /// Returns the counters for `stats`.
    pub fn counts(&self) -> TlsCounts {
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        TlsCounts {
            new_sessions: count(&self.new_sessions),
            handshake_errors: count(&self.handshake_errors),
            handshakes: count(&self.handshakes),
            seconds_since_refresh: (monotonic_seconds() as u32)
                .saturating_sub(self.refreshed_seconds.load(Ordering::Relaxed)),
        }
    }

    /// Counts a successful handshake.
    pub fn count_session(&self, is_new: bool) {
        if is_new && self.options.session_cache {
            self.new_sessions.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Resets the counters.
    pub fn reset(&self) {
        for count in [&self.new_sessions, &self.handshake_errors] {
            count.store(0, Ordering::Relaxed);
        }
    }
}

impl ServerConfigs {
    fn read(options: &TlsOptions, has_mutual: bool) -> Result<Self, TlsError> {
        let provider = Arc::new(ciphers::provider(options.ciphers.as_deref())?);
        let chain = read_chain(options)?;
        let validity = Validity::of_chain(&chain);
        let certificate = key_pair::join(chain, read_key(options)?, &provider)?;
        let authorities = options.authorities.as_deref().map(files::read_authorities).transpose();
        let authorities = authorities.map_err(TlsError::Authorities)?;
        let verifier = |is_required| verifier(authorities.as_ref(), &provider, is_required);
        let config = |verifier| server_config(options, &provider, &certificate, verifier);
        let by_flags = match options.verify {
            VerifyMode::Nothing => no_verifier(),
            // Without authorities no certificate could be verified, and none is required.
            VerifyMode::Request if authorities.is_none() => no_verifier(),
            VerifyMode::Request => verifier(false)?,
            VerifyMode::Require | VerifyMode::Once => verifier(true)?,
        };
        Ok(Self {
            by_flags: config(by_flags)?,
            server_only: config(no_verifier())?,
            mutual: if has_mutual { Some(config(verifier(true)?)?) } else { None },
            validity,
        })
    }
}

fn no_verifier() -> Arc<dyn ClientCertVerifier> {
    Arc::new(NoClientAuth)
}

/// Creates a verifier that requests client certificates signed by one of `authorities`.
fn verifier(
    authorities: Option<&Arc<RootCertStore>>,
    provider: &Arc<CryptoProvider>,
    is_required: bool,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let authorities = authorities.ok_or(TlsError::NoAuthorities)?;
    let builder =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(authorities), Arc::clone(provider));
    let builder = if is_required { builder } else { builder.allow_unauthenticated() };
    builder.build().map_err(|_| TlsError::NoAuthorities)
}

fn server_config(
    options: &TlsOptions,
    provider: &Arc<CryptoProvider>,
    certificate: &Arc<SingleCertAndKey>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions(options.min_version))
        .map_err(|_| TlsError::Ciphers(options.ciphers.clone().unwrap_or_default()))?;
    let requests_certificates = verifier.offer_client_auth();
    let certificate = Arc::clone(certificate);
    let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(certificate);
    // Sessions are stored by the clients, as tickets, so they need no memory here.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    // A resumed session does not present a certificate again, so clients that need one cannot
    // resume.
    if options.session_cache && !requests_certificates {
        config.ticketer = ring::Ticketer::new().map_err(TlsError::Tickets)?;
        config.send_tls13_tickets = SESSION_TICKETS;
    }
    Ok(Arc::new(config))
}

fn monotonic_seconds() -> u64 {
    sys::monotonic_millis() / 1000
}

/// How often certificates may be loaded per second.
const LOADS_PER_SECOND_MAX: u64 = 8;

/// Tickets that a client receives for later connections; the same number as with OpenSSL.
const SESSION_TICKETS: usize = 2;

static VERSIONS: [&SupportedProtocolVersion; 2] = [&version::TLS13, &version::TLS12];

/// Returns the supported versions starting at `min`. Versions below TLS 1.2 are not supported.
fn versions(min: u8) -> &'static [&'static SupportedProtocolVersion] {
    if min >= 3 { &VERSIONS[..1] } else { &VERSIONS }
}

fn read_chain(options: &TlsOptions) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let path = options.chain.as_deref().ok_or(TlsFileError::Missing);
    path.and_then(files::read_chain).map_err(TlsError::Chain)
}

fn read_key(options: &TlsOptions) -> Result<PrivateKeyDer<'static>, TlsError> {
    let path = options.key.as_deref().or(options.chain.as_deref()).ok_or(TlsFileError::Missing);
    path.and_then(|path| files::read_key(path, options.key_format)).map_err(TlsError::Key)
}
