//! Outgoing connections, with and without TLS.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ringcache_replication::credential_text::plain_text;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore, SignatureScheme,
    WantsVerifier,
};
use serde::Deserialize;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::error::{Error, ErrorContext, Result};

/// The time between TCP probes, which detect a dead machine during a long query.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(10);

/// A byte stream: TCP, TLS or a Unix socket.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The `tls` table of a source or target: PEM files. The server's certificate and name are always
/// verified.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TlsConfig {
    /// The CA certificates to trust instead of the system's.
    pub(crate) ca: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
}

/// The cryptography of all TLS and QUIC connections.
#[expect(deprecated, reason = "`ring` has no post-quantum key exchange: docs/decisions/0009")]
pub(crate) fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("`ring` supports TLS 1.2 and 1.3")
}

impl TlsConfig {
    /// Builds a client configuration. Reads the files on every call, so each new connection uses
    /// renewed certificates.
    pub(crate) fn client(&self) -> Result<ClientConfig> {
        let builder = client_builder().with_root_certificates(self.roots()?);
        match self.identity()? {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).or_stop("`cert`"),
            None => Ok(builder.with_no_client_auth()),
        }
    }

    pub(crate) fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.authorities()?);
        Ok(roots)
    }

    /// The certificate chain and the key of this end, if it has them.
    pub(crate) fn identity(
        &self,
    ) -> Result<Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>> {
        match (&self.cert, &self.key) {
            (None, None) => Ok(None),
            (Some(cert), Some(key)) => {
                let key = PrivateKeyDer::from_pem_slice(&read_pem(key)?).or_stop(key.display())?;
                // Like OpenSSL, trust the contents of a key more than its label.
                let key = PrivateKeyDer::try_from(key.secret_der().to_vec()).unwrap_or(key);
                Ok(Some((certificates(cert)?, key)))
            }
            _ => Err(Error::fatal("`tls` needs both `cert` and `key`, or neither")),
        }
    }

    pub(crate) fn authorities(&self) -> Result<Vec<CertificateDer<'static>>> {
        match &self.ca {
            Some(path) => certificates(path),
            None => Ok(rustls_native_certs::load_native_certs().certs),
        }
    }

    /// Performs the TLS handshake with the server at `address` (`HOST:PORT`).
    pub(crate) async fn secure(&self, address: &str, tcp: TcpStream) -> Result<Box<dyn Stream>> {
        handshake(self.client()?, address, tcp).await
    }
}

/// Performs a TLS handshake that accepts any certificate. This is only for connections that would
/// otherwise be plain text, as with `sslmode=prefer`.
pub(crate) async fn encrypt_unverified(address: &str, tcp: TcpStream) -> Result<Box<dyn Stream>> {
    let verifier = Arc::new(AnyCertificate(crypto_provider().signature_verification_algorithms));
    let builder = client_builder().dangerous().with_custom_certificate_verifier(verifier);
    handshake(builder.with_no_client_auth(), address, tcp).await
}

async fn handshake(config: ClientConfig, address: &str, tcp: TcpStream) -> Result<Box<dyn Stream>> {
    let name = ServerName::try_from(host_of(address).to_owned()).or_stop(address)?;
    match tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await {
        Err(error) if error.kind() == ErrorKind::InvalidData => {
            let error = explained(&error);
            Err(Error::fatal(format!("TLS with {address}: {error}: check the CA and the name")))
        }
        stream => Ok(Box::new(stream.or_retry(format!("TLS with {address}"))?)),
    }
}

/// The text of an error, in which the usual mistakes with `openssl` are spelled out. rustls has
/// only the debug form of their errors.
pub(crate) fn explained(error: &impl ToString) -> String {
    let mistakes = [
        (
            "Other(OtherError(CaUsedAsEndEntity))",
            "it is the certificate of an authority: create one with basicConstraints=CA:FALSE",
        ),
        (
            "Other(OtherError(UnsupportedCertVersion))",
            "it has X.509 version 1: create one with a subjectAltName, and copy that when signing",
        ),
    ];
    mistakes.iter().fold(error.to_string(), |text, (name, meaning)| text.replace(name, meaning))
}

/// Accepts any certificate and signature. A signature proves nothing without a trusted certificate,
/// and rustls cannot parse the X.509 v1 certificates that many servers have.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

/// Connects to `HOST:PORT`, with TLS if there are settings for it.
pub(crate) async fn connect(address: &str, tls: Option<&TlsConfig>) -> Result<Box<dyn Stream>> {
    let tcp = connect_tcp(address).await?;
    match tls {
        Some(tls) => tls.secure(address, tcp).await,
        None => Ok(Box::new(tcp)),
    }
}

/// Connects to `HOST:PORT`.
pub(crate) async fn connect_tcp(address: &str) -> Result<TcpStream> {
    let configure = |stream: TcpStream| {
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
        stream.set_nodelay(true).map(|()| stream)
    };
    match TcpStream::connect(address).await.and_then(configure) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => {
            Err(Error::fatal(format!("invalid address {address}: write HOST:PORT")))
        }
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            Err(Error::connection_refused(format!("cannot connect to {address}: {error}")))
        }
        stream => stream.or_retry(format!("cannot connect to {address}")),
    }
}

/// The name in `HOST:PORT` for which a certificate must be valid.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let certificates: Result<_, _> = CertificateDer::pem_slice_iter(&read_pem(path)?).collect();
    certificates.or_stop(path.display())
}

/// Reads a PEM file, however an editor has saved it.
pub(crate) fn read_pem(path: &Path) -> Result<Vec<u8>> {
    Ok(plain_text(&std::fs::read(path).or_stop(path.display())?))
}
