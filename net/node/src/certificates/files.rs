//! Reads certificates and keys from files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use memchr::memmem;
use ringcache_replication::credential_text::plain_text;
use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::options::KeyFormat;
use crate::files;
use crate::limits::TLS_FILE_BYTES_MAX;

/// Why a certificate or key file could not be read. `refresh_certs` returns these texts to clients,
/// with a space before the colon as in memcached.
#[derive(Debug, thiserror::Error)]
pub enum TlsFileError {
    /// The option that names the file is not given.
    #[error("no file specified")]
    Missing,
    /// The file could not be opened or read.
    #[error("{} : {source}", path.display())]
    Unreadable {
        /// The file's path.
        path: PathBuf,
        /// The error of the system call.
        source: io::Error,
    },
    /// The file has invalid contents.
    #[error("{} : {reason}", path.display())]
    Malformed {
        /// The file's path.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
}

/// Reads a certificate chain (PEM): the server's certificate and the intermediate ones.
pub fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    let read: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(&plain_text(&read_file(path)?)).collect();
    let certificates = read.map_err(|error| malformed_pem(path, error))?;
    if certificates.is_empty() {
        Err(malformed(path, "there is no certificate in it"))
    } else {
        Ok(certificates)
    }
}

/// Reads the certificates of trusted authorities (PEM).
pub fn read_authorities(path: &Path) -> Result<Arc<RootCertStore>, TlsFileError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_chain(path)? {
        roots.add(certificate).map_err(|error| malformed(path, error))?;
    }
    Ok(Arc::new(roots))
}

/// Reads the private key of a certificate.
pub fn read_key(path: &Path, format: KeyFormat) -> Result<PrivateKeyDer<'static>, TlsFileError> {
    let bytes = read_file(path)?;
    let bytes = if format == KeyFormat::Pem { plain_text(&bytes) } else { bytes };
    if memmem::find(&bytes, b"ENCRYPTED").is_some() {
        let name = path.display();
        let reason =
            format!("the key is encrypted; decrypt it with `openssl pkey -in {name} -out FILE`");
        return Err(malformed(path, reason));
    }
    if format == KeyFormat::Der {
        return PrivateKeyDer::try_from(bytes).map_err(|reason| malformed(path, reason));
    }
    let key = PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| match error {
        pem::Error::NoItemsFound => malformed(path, "there is no key in it"),
        error => malformed_pem(path, error),
    })?;
    // Like OpenSSL, trust the contents of a key more than its label.
    Ok(PrivateKeyDer::try_from(key.secret_der().to_vec()).unwrap_or(key))
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsFileError> {
    let read = files::read(path, TLS_FILE_BYTES_MAX);
    read.map_err(|source| TlsFileError::Unreadable { path: path.to_owned(), source })
}

/// Rewords the parser's errors that would print a line as a list of byte values.
fn malformed_pem(path: &Path, error: pem::Error) -> TlsFileError {
    match error {
        pem::Error::MissingSectionEnd { .. } => malformed(path, "it ends before its END line"),
        pem::Error::IllegalSectionStart { .. } => malformed(path, "a BEGIN line is incomplete"),
        error => malformed(path, error),
    }
}

fn malformed(path: &Path, reason: impl ToString) -> TlsFileError {
    TlsFileError::Malformed { path: path.to_owned(), reason: reason.to_string() }
}
