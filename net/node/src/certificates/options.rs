//! The settings of TLS for clients, which `config/tls.rs` reads from the command line.

use std::path::PathBuf;

use ringcache_worker::limits::TLS_SEND_BYTES;

/// The settings of `-Z` and `-o ssl_*`. Without `-Z`, the options only appear in `stats settings`.
#[derive(Clone, Debug, PartialEq)]
pub struct TlsOptions {
    /// `-Z`: encrypts TCP connections unless their listener has another setting.
    pub enabled: bool,
    /// `ssl_chain_cert`: the server's certificate and the intermediate ones (PEM).
    pub chain: Option<PathBuf>,
    /// `ssl_key`: the private key; `None` means that it is in the file of the chain.
    pub key: Option<PathBuf>,
    /// `ssl_keyformat`: the format of the private key.
    pub key_format: KeyFormat,
    /// `ssl_verify_mode`: whether clients need certificates.
    pub verify: VerifyMode,
    /// `ssl_ca_cert`: the authorities that sign clients' certificates (PEM).
    pub authorities: Option<PathBuf>,
    /// `ssl_ciphers`, as given.
    pub ciphers: Option<String>,
    /// `ssl_min_version`: 0 to 3 mean TLS 1.0 to 1.3.
    pub min_version: u8,
    /// `ssl_session_cache`: lets clients resume sessions.
    pub session_cache: bool,
    /// `ssl_wbuf_size`: how many bytes are encrypted for one send.
    pub send_bytes: usize,
}

/// The format of a private key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyFormat {
    /// PEM: Base64 between header and footer lines.
    Pem,
    /// DER: binary.
    Der,
}

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyMode {
    /// No certificate is requested.
    Nothing,
    /// A certificate is optional, but must be valid if present.
    Request,
    /// A valid certificate is required.
    Require,
    /// The same as [`VerifyMode::Require`]. In memcached it only differs when a connection is
    /// renegotiated, which neither server does.
    Once,
}

impl Default for TlsOptions {
    /// Returns memcached's defaults.
    fn default() -> Self {
        Self {
            enabled: false,
            chain: None,
            key: None,
            key_format: KeyFormat::Pem,
            verify: VerifyMode::Nothing,
            authorities: None,
            ciphers: None,
            min_version: 2,
            session_cache: false,
            send_bytes: TLS_SEND_BYTES,
        }
    }
}

impl TlsOptions {
    /// Returns the minimum version as `stats settings` shows it.
    pub fn min_version_name(&self) -> &'static str {
        ["tlsv1.0", "tlsv1.1", "tlsv1.2", "tlsv1.3"][usize::from(self.min_version)]
    }
}

impl KeyFormat {
    /// Returns OpenSSL's number for the format, which `stats settings` shows.
    pub fn number(self) -> u8 {
        match self {
            KeyFormat::Pem => 1,
            KeyFormat::Der => 2,
        }
    }
}

impl VerifyMode {
    /// Returns OpenSSL's flags for the mode, which `stats settings` shows: 1 verify, 2 fail without
    /// a certificate, 4 only once.
    pub fn bits(self) -> u8 {
        match self {
            VerifyMode::Nothing => 0,
            VerifyMode::Request => 1,
            VerifyMode::Require => 3,
            VerifyMode::Once => 7,
        }
    }
}
