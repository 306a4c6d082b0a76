//! The content of touch records, which log changes of expiry.

use crate::time::Expiry;
use crate::version::Version;

/// The value of a touch record: the version whose expiry changed (u64), its old expiry (u32) and
/// its new expiry (u32), little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ExpiryChange {
    pub(crate) version: Version,
    pub(crate) before: Expiry,
    pub(crate) expiry: Expiry,
}

impl ExpiryChange {
    /// Ends whatever value was logged before it. Earlier releases ignore it.
    pub(crate) const END_OF_ANY: Self =
        Self { version: Version::ZERO, before: Expiry::NEVER, expiry: Expiry::PAST };

    /// Whether this is [`Self::END_OF_ANY`].
    pub(crate) fn is_for_any(&self) -> bool {
        self.version == Version::ZERO
    }

    /// Parses the value of a touch record.
    pub(crate) fn of(value: &[u8]) -> Option<Self> {
        let (version, expiries) = value.split_first_chunk::<8>()?;
        let (before, expiry) = expiries.split_first_chunk::<4>()?;
        Some(Self {
            version: Version(u64::from_le_bytes(*version)),
            before: Expiry::from_bits(u32::from_le_bytes(*before)),
            expiry: Expiry::from_bits(u32::from_le_bytes(expiry.try_into().ok()?)),
        })
    }

    /// Serializes the value of a touch record.
    pub(crate) fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.version.0.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.before.to_bits().to_le_bytes());
        bytes[12..].copy_from_slice(&self.expiry.to_bits().to_le_bytes());
        bytes
    }
}
