//! Certificates for tests, the files from which a server reads them, and TLS clients.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::client::Resumption;
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion, version,
};

use crate::server::{Directory, REPLY_TIMEOUT, Server};

/// A certificate authority, and a folder for its files.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    directory: Directory,
}

/// A certificate with its key.
pub struct Identity {
    /// The certificate in DER format.
    pub certificate: CertificateDer<'static>,
    pem: String,
    key: KeyPair,
}

impl Authority {
    /// Creates an authority.
    pub fn create() -> Authority {
        let mut params =
            CertificateParams::new(Vec::new()).expect("an empty list of names is valid");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Python follows RFC 5280 strictly. It requires this, and the authority's key identifier in
        // each certificate.
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        // The name must differ from those in the certificates. Otherwise, OpenSSL considers a
        // certificate self-signed.
        params.distinguished_name.push(DnType::CommonName, "the authority of a test");
        let key = KeyPair::generate().expect("keys can be generated");
        let issuer =
            CertifiedIssuer::self_signed(params, key).expect("an authority can sign itself");
        let authority = Authority { issuer, directory: Directory::create() };
        authority.write("ca.pem", &authority.issuer.pem());
        authority.install(&authority.sign());
        authority
    }

    /// Signs a certificate for `localhost` and its address.
    pub fn sign(&self) -> Identity {
        self.sign_until(2100)
    }

    /// Signs a certificate that expires at the start of `year`.
    pub fn sign_until(&self, year: i32) -> Identity {
        self.sign_adapted(year, |_| ())
    }

    /// Signs a certificate without a common name.
    pub fn sign_unnamed(&self) -> Identity {
        self.sign_adapted(2100, |params| params.distinguished_name = DistinguishedName::new())
    }

    /// Signs a certificate for this host name only.
    pub fn sign_for(&self, name: &str) -> Identity {
        let only = CertificateParams::new([name.to_owned()]).expect("a valid name");
        self.sign_adapted(2100, |params| params.subject_alt_names = only.subject_alt_names.clone())
    }

    fn sign_adapted(&self, year: i32, adapt: impl Fn(&mut CertificateParams)) -> Identity {
        let mut params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()])
            .expect("a valid name");
        params.not_before = date_time_ymd(2000, 1, 1);
        params.not_after = date_time_ymd(year, 1, 1);
        params.use_authority_key_identifier_extension = true;
        adapt(&mut params);
        let key = KeyPair::generate().expect("keys can be generated");
        let certificate =
            params.signed_by(&key, &self.issuer).expect("the certificate can be signed");
        Identity { certificate: certificate.der().clone(), pem: certificate.pem(), key }
    }

    /// Writes a certificate to the files that the server reads.
    pub fn install(&self, identity: &Identity) {
        self.write("chain.pem", &identity.pem);
        self.write("key.pem", &identity.key.serialize_pem());
    }

    /// Writes a file to the folder of the authority. Returns its path.
    pub fn write(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        fs::write(&path, text).expect("the directory is writable");
        path.to_str().expect("UTF-8").to_owned()
    }

    /// The path of a file in the folder of the authority.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Starts a server with the installed certificate; `more` has additional options for `-o`.
    pub fn server(&self, more: &str, flags: &[&str]) -> Server {
        let options = self.options(more);
        let all: Vec<&str> = ["-Z", "-o", &options].iter().chain(flags).copied().collect();
        Server::ringcached(&all)
    }

    /// The value of `-o` with the certificate files.
    pub fn options(&self, more: &str) -> String {
        let file = |name| self.path(name).display().to_string();
        let comma = if more.is_empty() { "" } else { "," };
        format!("ssl_chain_cert={},ssl_key={}{comma}{more}", file("chain.pem"), file("key.pem"))
    }

    /// The option `ssl_ca_cert` with this authority.
    pub fn trust(&self) -> String {
        format!("ssl_ca_cert={}", self.path("ca.pem").display())
    }

    /// The flags of a node that uses the installed certificate for links, and trusts this
    /// authority.
    pub fn link_flags(&self) -> [String; 6] {
        self.peer_flags("--replication-tls", self)
    }

    /// The three flags with this prefix, for a peer that uses the installed certificate and trusts
    /// `other`.
    pub fn peer_flags(&self, prefix: &str, other: &Authority) -> [String; 6] {
        let files = [self.path("chain.pem"), self.path("key.pem"), other.path("ca.pem")];
        let [chain, key, authorities] = files.map(|path| path.display().to_string());
        let [cert, key_flag, ca] = ["cert", "key", "ca"].map(|name| format!("{prefix}-{name}"));
        [cert, chain, key_flag, key, ca, authorities]
    }

    /// The settings of a client that trusts this authority.
    pub fn client(&self) -> TlsSettings<'_> {
        TlsSettings { authority: self, version: None, identity: None }
    }
}

/// The settings of a TLS client.
#[derive(Clone, Copy)]
pub struct TlsSettings<'a> {
    authority: &'a Authority,
    version: Option<&'static SupportedProtocolVersion>,
    identity: Option<&'a Identity>,
}

impl<'a> TlsSettings<'a> {
    /// Allows only this version of TLS.
    pub fn version(self, version: &'static SupportedProtocolVersion) -> Self {
        Self { version: Some(version), ..self }
    }

    /// Sends this certificate if the server asks for one.
    pub fn identity(self, identity: &'a Identity) -> Self {
        Self { identity: Some(identity), ..self }
    }

    /// The TLS state of a new connection.
    pub fn new_session(self) -> ClientConnection {
        let versions = self.version.map_or(vec![&version::TLS12, &version::TLS13], |one| vec![one]);
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.issuer.der().clone()).expect("it is a valid authority");
        #[expect(deprecated, reason = "the servers use `ring` too")]
        let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_protocol_versions(&versions)
            .expect("the provider supports both")
            .with_root_certificates(roots);
        let mut config = match self.identity {
            None => config.with_no_client_auth(),
            Some(identity) => {
                let key = PrivateKeyDer::try_from(identity.key.serialize_der())
                    .expect("it was just created");
                config
                    .with_client_auth_cert(vec![identity.certificate.clone()], key)
                    .expect("key and certificate match")
            }
        };
        config.resumption = Resumption::disabled();
        let name = "localhost".try_into().expect("a valid name");
        ClientConnection::new(Arc::new(config), name).expect("the settings are complete")
    }

    /// Connects, without sending anything yet.
    pub fn connect(self, port: u16) -> TlsClient {
        let socket = TcpStream::connect(("127.0.0.1", port)).expect("a running server accepts");
        socket.set_nodelay(true).expect("a fresh socket");
        socket.set_read_timeout(Some(REPLY_TIMEOUT)).expect("a positive time");
        socket.set_write_timeout(Some(REPLY_TIMEOUT)).expect("a positive time");
        TlsClient(BufReader::new(StreamOwned::new(self.new_session(), socket)))
    }
}

/// One encrypted connection.
pub struct TlsClient(BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl Read for TlsClient {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.0.read(buffer)
    }
}

impl TlsClient {
    /// Sends one command and receives its reply line, without the line end. The error is a
    /// description.
    pub fn try_ask(&mut self, command: &str) -> Result<String, String> {
        let sent = self.0.get_mut().write_all(format!("{command}\r\n").as_bytes());
        sent.map_err(|error| error.to_string())?;
        let mut line = String::new();
        match self.0.read_line(&mut line) {
            Ok(0) => Err("closed".to_owned()),
            Ok(_) => Ok(line.trim_end().to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Like [`TlsClient::try_ask`], but panics on errors.
    pub fn ask(&mut self, command: &str) -> String {
        self.try_ask(command).unwrap_or_else(|error| panic!("{command}: {error}"))
    }

    /// Sends all of `bytes`.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).expect("the server reads the bytes");
    }

    /// Sends each of `parts` in a separate TLS record, and all records at once.
    pub fn send_records(&mut self, parts: &[&str]) {
        let StreamOwned { conn, sock } = self.0.get_mut();
        let mut records = Vec::new();
        for part in parts {
            conn.writer().write_all(part.as_bytes()).expect("the handshake is complete");
            while conn.wants_write() {
                conn.write_tls(&mut records).expect("writing to a Vec can't fail");
            }
        }
        sock.write_all(&records).expect("the server reads the bytes");
    }

    /// Receives exactly `count` bytes.
    pub fn receive(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.0.read_exact(&mut bytes).expect("the server sends this many bytes");
        bytes
    }

    /// Receives until the server ends the TLS session. Panics if the connection is closed without a
    /// `close_notify`.
    pub fn receive_to_end(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.0.read_to_end(&mut bytes).expect("the server sends close_notify");
        bytes
    }

    /// The value of `name` in the reply to a statistics command.
    pub fn stat(&mut self, command: &str, name: &str) -> Option<String> {
        self.send(format!("{command}\r\n"));
        let prefix = format!("STAT {name} ");
        let mut found = None;
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).expect("a list of statistics ends");
            if line == "END\r\n" {
                return found;
            }
            found = found.or(line.strip_prefix(&prefix).map(|value| value.trim_end().to_owned()));
        }
    }

    /// The server's certificate.
    pub fn peer(&self) -> CertificateDer<'static> {
        let chain = self.0.get_ref().conn.peer_certificates().expect("the handshake is complete");
        chain[0].clone().into_owned()
    }

    /// The underlying socket, to send invalid data.
    pub fn socket(&mut self) -> &mut TcpStream {
        &mut self.0.get_mut().sock
    }
}
