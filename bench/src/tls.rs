//! The client side of TLS, and certificates for the measured servers.
//!
//! Certificates are not verified, because this only measures servers. Only TLS 1.3 with AES-256-GCM
//! is offered, so that every server uses the same cipher.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use ringcache_test_support::server::Directory;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CipherSuite, ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, version,
};

use crate::error::BenchError;

/// The TLS state of one connection.
pub struct TlsSession {
    connection: ClientConnection,
    /// The buffer for decrypted data.
    plain: Vec<u8>,
}

impl TlsSession {
    /// Performs a blocking handshake on a connected socket. Returns the socket and the session.
    pub fn handshake(
        socket: OwnedFd,
        config: &Arc<ClientConfig>,
    ) -> io::Result<(OwnedFd, TlsSession)> {
        let mut socket = TcpStream::from(socket);
        let name = ServerName::try_from("localhost").expect("a valid name");
        let mut connection =
            ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut socket)?;
        }
        connection.set_buffer_limit(None);
        Ok((socket.into(), TlsSession { connection, plain: Vec::new() }))
    }

    /// Decrypts `received`. The next call overwrites the result.
    pub fn decrypt(&mut self, mut received: &[u8]) -> io::Result<&[u8]> {
        self.plain.clear();
        while !received.is_empty() {
            self.connection.read_tls(&mut received)?;
            let state = self.connection.process_new_packets().map_err(io::Error::other)?;
            let ready = self.plain.len();
            self.plain.resize(ready + state.plaintext_bytes_to_read(), 0);
            self.connection.reader().read_exact(&mut self.plain[ready..])?;
        }
        Ok(&self.plain)
    }

    /// Encrypts `plain` and appends it to `output`.
    pub fn encrypt(&mut self, plain: &[u8], output: &mut Vec<u8>) -> io::Result<()> {
        self.connection.writer().write_all(plain)?;
        while self.connection.wants_write() {
            self.connection.write_tls(output)?;
        }
        Ok(())
    }
}

/// The TLS configuration of all connections. Sessions are never resumed.
pub fn client_config() -> Arc<ClientConfig> {
    #[expect(deprecated, reason = "the servers use `ring` too")]
    let mut provider = ring::default_provider();
    provider.cipher_suites.retain(|suite| suite.suite() == CipherSuite::TLS13_AES_256_GCM_SHA384);
    let verifier = Arc::new(AcceptAnyCertificate(provider.clone()));
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&version::TLS13])
        .expect("the remaining suite belongs to TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Accepts every certificate. Signatures are still verified, because that is part of a client's
/// cost.
#[derive(Debug)]
struct AcceptAnyCertificate(CryptoProvider);

impl ServerCertVerifier for AcceptAnyCertificate {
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
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// A certificate with a P-256 key, in files that are removed when this is dropped.
pub struct Certificate {
    folder: Directory,
}

impl Certificate {
    /// Creates a certificate that is valid during this run.
    pub fn create() -> Result<Certificate, BenchError> {
        let failed = BenchError::os_error("cannot create a certificate");
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]);
        let made = made.map_err(|error| failed(io::Error::other(error)))?;
        let folder = Directory::try_create()?;
        folder.write(CHAIN, made.cert.pem());
        folder.write(KEY, made.signing_key.serialize_pem());
        Ok(Certificate { folder })
    }

    /// The arguments with which a server uses the certificate.
    pub fn arguments(&self) -> [String; 3] {
        let path = |name| self.folder.path().join(name).display().to_string();
        let files = format!("ssl_chain_cert={},ssl_key={}", path(CHAIN), path(KEY));
        ["-Z".to_owned(), "-o".to_owned(), files]
    }
}

const CHAIN: &str = "chain.pem";
const KEY: &str = "key.pem";
