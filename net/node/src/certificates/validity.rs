//! The time for which certificates are valid.

use std::sync::{Mutex, PoisonError};

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode, Reader, SliceReader, Tag, Tagged};
use ringcache_uring::sys;
use rustls::pki_types::CertificateDer;

use crate::files::ReloadCause;

/// The Unix times at which a certificate ends and begins. The one that ends first is the least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Validity {
    end: u64,
    start: u64,
}

impl Validity {
    /// `None` if the certificate is malformed (RFC 5280, section 4.1).
    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        fn fields<'a>(sequence: AnyRef<'a>) -> impl Iterator<Item = AnyRef<'a>> {
            let mut reader = SliceReader::new(sequence.value()).ok();
            std::iter::from_fn(move || reader.as_mut()?.decode().ok())
        }
        let signed = fields(AnyRef::from_der(certificate).ok()?).next()?;
        // The algorithm and the issuer are the sequences before it.
        let validity = fields(signed).filter(|field| field.tag() == Tag::Sequence).nth(2)?;
        let mut times = fields(validity).map(|time| {
            let short = time.decode_as().map(|it: UtcTime| it.to_unix_duration());
            let long = |_| time.decode_as().map(|it: GeneralizedTime| it.to_unix_duration());
            short.or_else(long).ok().map(|since| since.as_secs())
        });
        Some(Self { start: times.next()?.unwrap_or(0), end: times.next()?? })
    }

    /// That of the first certificate of a chain to expire.
    pub fn of_chain(chain: &[CertificateDer<'_>]) -> Option<Self> {
        chain.iter().filter_map(Self::of).min()
    }

    /// Seconds until the end; 0 after it.
    pub fn seconds_left(self, unix_seconds: u32) -> u64 {
        self.end.saturating_sub(unix_seconds.into())
    }

    /// Seconds from the start to the end.
    pub fn lifetime_seconds(self) -> u64 {
        self.end.saturating_sub(self.start)
    }
}

/// What a node presents a certificate for.
#[derive(Clone, Copy)]
pub enum CertificateUse {
    /// Connections of clients (`-Z`).
    Clients,
    /// Connections between nodes.
    Nodes,
}

/// The certificates that this process has loaded last, for each use.
static LOADED: Mutex<[Option<Validity>; 2]> = Mutex::new([None; 2]);

/// Why a new chain is not valid now.
#[derive(Debug, thiserror::Error)]
pub enum OutOfDate {
    /// The chain has expired.
    #[error("the new certificate has expired")]
    Expired,
    /// The chain becomes valid later.
    #[error("the new certificate is not valid yet")]
    Early,
}

/// Records that a chain replaces the previous one.
///
/// Errors: the reload is automatic, and would replace a valid chain with an invalid one.
pub fn replace(
    purpose: CertificateUse,
    chain: Option<Validity>,
    cause: ReloadCause,
) -> Result<(), OutOfDate> {
    let now = sys::unix_millis() / 1000;
    let check = |chain| match chain {
        Some(Validity { end, .. }) if end < now => Err(OutOfDate::Expired),
        Some(Validity { start, .. }) if start > now => Err(OutOfDate::Early),
        _ => Ok(()),
    };
    let loaded = &mut LOADED.lock().unwrap_or_else(PoisonError::into_inner)[purpose as usize];
    if cause == ReloadCause::Changed && check(*loaded).is_ok() {
        check(chain)?;
    }
    *loaded = chain;
    Ok(())
}

/// The Unix time at which the loaded chain for a purpose expires.
pub fn end_of(purpose: CertificateUse) -> Option<u64> {
    LOADED.lock().unwrap_or_else(PoisonError::into_inner)[purpose as usize].map(|chain| chain.end)
}

/// The loaded certificate that expires first, if there is one.
pub fn first_to_expire() -> Option<Validity> {
    LOADED.lock().unwrap_or_else(PoisonError::into_inner).iter().flatten().copied().min()
}
