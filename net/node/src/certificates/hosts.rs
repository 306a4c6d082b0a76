//! The hosts for which a certificate is valid.

use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

/// The names and addresses in a certificate. The default has none.
#[derive(Clone, Debug, Default)]
pub struct CertifiedHosts(Option<CertificateDer<'static>>);

impl CertifiedHosts {
    /// Those of the first certificate of a chain.
    pub fn of(certificate: &CertificateDer<'static>) -> Self {
        Self(Some(certificate.clone()))
    }

    fn parsed(&self) -> Option<EndEntityCert<'_>> {
        EndEntityCert::try_from(self.0.as_ref()?).ok()
    }

    /// Whether the certificate is valid for a name or an IP address.
    pub fn covers(&self, host: &str) -> bool {
        let name = ServerName::try_from(host.trim_matches(['[', ']'])).ok();
        let pair = self.parsed().zip(name);
        pair.is_some_and(|(parsed, name)| parsed.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// The DNS names, in which the first label of `host_name` replaces a wildcard.
    pub fn names(&self, host_name: &str) -> Vec<String> {
        let Some(parsed) = self.parsed() else { return vec![] };
        let label = host_name.split('.').next().unwrap_or_default();
        parsed.valid_dns_names().map(|name| name.replacen('*', label, 1)).collect()
    }
}
