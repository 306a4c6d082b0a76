//! The error of the decoders of frames and of their payloads.

/// An invalid frame. The link ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The checksum of the header does not match.
    #[error("checksum mismatch in a frame header")]
    Header,
    /// An unknown kind or flag, perhaps of another version.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The payload is longer than this kind allows.
    #[error("frame too long: {0} bytes")]
    Long(u32),
    /// The checksum of the payload does not match, and this kind can't be requested again.
    #[error("checksum mismatch in a frame")]
    Payload,
    /// The payload does not have the format of its kind.
    #[error("a malformed frame: {0}")]
    Malformed(&'static str),
}
