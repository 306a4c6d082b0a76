//! The secrets of a cluster, and the certificates that its CA signs.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

use crate::secret::random_text;

const DAY: u64 = 24 * 3600;
const AUTHORITY_LIFETIME: u64 = 30 * 365 * DAY;
/// Apple's browsers accept at most 825 days.
const CERTIFICATE_LIFETIME: u64 = 2 * 365 * DAY;
/// Certificates begin this much earlier, for machines whose clocks are a little slow.
const CLOCK_MARGIN: u64 = 300;

/// The contents of the files that a cluster keeps for its whole life.
pub struct ClusterSecrets {
    pub secret: String,
    /// For the dashboard and the metrics.
    pub password: String,
    pub authority: String,
    pub authority_key: String,
}

/// A certificate and its key, as PEM.
pub struct SignedKey {
    pub certificate: String,
    pub key: String,
    /// In Unix time.
    pub valid_from: u64,
    pub valid_until: u64,
}

impl ClusterSecrets {
    /// `setup` is the ID of the plan, and `now` the Unix time.
    pub fn generate(setup: &str, now: u64) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate()?;
        let mut authority = authority_parameters(setup);
        // A later run on a machine with a correct clock must be able to use the CA.
        set_validity(&mut authority, now.saturating_sub(365 * DAY), now + AUTHORITY_LIFETIME);
        Ok(Self {
            secret: random_text::<32>() + "\n",
            password: random_text::<18>() + "\n",
            authority: authority.self_signed(&key)?.pem(),
            authority_key: key.serialize_pem(),
        })
    }

    /// Signs a new key for a machine. Without a `host`, it can only open connections.
    pub fn sign(
        &self,
        setup: &str,
        host: Option<&str>,
        now: u64,
    ) -> Result<SignedKey, rcgen::Error> {
        let mut parameters = CertificateParams::new(Vec::from_iter(host.map(str::to_owned)))?;
        parameters.distinguished_name = common_name(if host.is_some() { "node" } else { "proxy" });
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.use_authority_key_identifier_extension = true;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        parameters.extended_key_usages.extend(host.map(|_| ExtendedKeyUsagePurpose::ServerAuth));
        let valid_from = now.saturating_sub(CLOCK_MARGIN);
        let valid_until = now + CERTIFICATE_LIFETIME;
        set_validity(&mut parameters, valid_from, valid_until);
        let issuer =
            Issuer::new(authority_parameters(setup), KeyPair::from_pem(&self.authority_key)?);
        let key = KeyPair::generate()?;
        let certificate = parameters.signed_by(&key, &issuer)?.pem();
        Ok(SignedKey { certificate, key: key.serialize_pem(), valid_from, valid_until })
    }
}

/// Later releases must return the same name, because they sign with the same CA.
fn authority_parameters(setup: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = common_name(&format!("Ringcache {setup}"));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    parameters
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn set_validity(parameters: &mut CertificateParams, from: u64, until: u64) {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    parameters.not_before = epoch + Duration::from_secs(from);
    parameters.not_after = epoch + Duration::from_secs(until);
}
