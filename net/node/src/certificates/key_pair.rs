//! The server's certificate and its key, in the form that rustls needs.

use std::sync::Arc;

use memchr::memmem;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, Error, InconsistentKeys};

/// Why a key cannot be used with a certificate.
#[derive(Debug, thiserror::Error)]
pub enum KeyPairError {
    /// The cryptographic library does not support this type of key.
    #[error(
        "this kind of key is not supported ({0}): create an RSA key of 2048 to 4096 bits, or an \
         ECDSA key with `openssl ecparam -name prime256v1 -genkey -noout`"
    )]
    Key(Error),
    /// The first certificate is malformed.
    #[error("the first certificate of the chain is malformed")]
    Certificate,
    /// The key does not match the certificate.
    #[error("the key does not belong to the first certificate of the chain")]
    Mismatch,
}

/// Combines a certificate chain, starting with the server's own certificate, with its key.
///
/// Certificates that rustls itself would refuse are accepted, such as those of version 1 that
/// `openssl x509 -req` creates: whether to trust a certificate is the clients' decision.
pub fn join(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, KeyPairError> {
    let key = provider.key_provider.load_private_key(key).map_err(KeyPairError::Key)?;
    let joined = CertifiedKey::new(chain, key);
    match joined.keys_match() {
        Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => {}
        Err(Error::InvalidCertificate(CertificateError::BadEncoding)) => {
            return Err(KeyPairError::Certificate);
        }
        Err(Error::InvalidCertificate(_)) if contains_key(&joined) => {}
        Err(_) => return Err(KeyPairError::Mismatch),
    }
    Ok(Arc::new(SingleCertAndKey::from(joined)))
}

/// Whether the certificate contains the bytes of the public key. Used when rustls cannot parse the
/// certificate.
fn contains_key(joined: &CertifiedKey) -> bool {
    let key = joined.key.public_key();
    key.zip(joined.cert.first())
        .is_some_and(|(key, certificate)| memmem::find(certificate, &key).is_some())
}
