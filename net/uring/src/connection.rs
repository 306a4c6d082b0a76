//! Identifiers that tie a request to the kernel, and its completion, to a connection.

/// Identifies a connection within its worker, which chooses both numbers. The generation
/// distinguishes successive users of the same number, so that a late completion is not applied to a
/// new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId {
    /// A number below 2^28.
    pub connection: u32,
    /// How many connections have had this number.
    pub generation: u32,
}

impl ConnectionId {
    /// Encodes the id as one number, for code that only passes it on.
    #[inline]
    pub const fn to_bits(self) -> u64 {
        self.connection as u64 | (self.generation as u64) << 32
    }

    /// Decodes the number that [`ConnectionId::to_bits`] returns.
    #[inline]
    pub const fn from_bits(bits: u64) -> Self {
        Self { connection: bits as u32, generation: (bits >> 32) as u32 }
    }
}
