//! Detects a client that starts a TLS handshake on a plaintext port.

/// First byte of a TLS handshake record, the first one that a client sends.
const HANDSHAKE_RECORD: u8 = 0x16;

/// The kind of data that a connection to a plaintext port starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstBytes {
    /// A TLS handshake record: its type and two bytes of the version.
    Tls,
    /// Possibly the start of a TLS record.
    Incomplete,
    /// Anything else, such as a request.
    Other,
}

impl FirstBytes {
    /// Classifies the first bytes of a connection. `bytes` must not be empty.
    pub fn of(bytes: &[u8]) -> Self {
        match bytes {
            [HANDSHAKE_RECORD, 3, 0..=4, ..] => FirstBytes::Tls,
            [HANDSHAKE_RECORD] | [HANDSHAKE_RECORD, 3] => FirstBytes::Incomplete,
            _ => FirstBytes::Other,
        }
    }
}
