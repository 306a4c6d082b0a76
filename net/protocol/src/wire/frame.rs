//! The 24-byte header of each frame of the binary protocol, with its opcodes and statuses.
//!
//! ```text
//! byte     0     1       2          4             5          6        8           12      16
//! request  [0x80][opcode][key bytes][extras bytes][data type][vbucket][body bytes][opaque][CAS]
//! response [0x81][opcode][key bytes][extras bytes][0        ][status ][body bytes][opaque][CAS]
//! ```
//!
//! Numbers are big endian. The body consists of extras, key and value, in this order. Its length
//! includes all three.

use ringcache_engine::send_buffer::SendBuffer;

/// First byte of a request.
pub const REQUEST: u8 = 0x80;
/// First byte of a response.
pub const RESPONSE: u8 = 0x81;
/// Length of a header.
pub const HEADER_BYTES: usize = 24;

/// The command of a request. The quiet form of a command has the same value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(
    missing_docs,
    reason = "the names are those of the protocol; docs/reference/protocol.md explains them"
)]
pub enum Opcode {
    Get,
    GetKey,
    Set,
    Add,
    Replace,
    Append,
    Prepend,
    Delete,
    Increment,
    Decrement,
    Touch,
    GetAndTouch,
    GetKeyAndTouch,
    Flush,
    Noop,
    Version,
    Stat,
    Quit,
    SaslMechanisms,
    SaslAuth,
    SaslStep,
    GetConfig,
    Unknown,
}

impl Opcode {
    /// Returns the command for `code`, and whether it is the quiet form.
    #[inline]
    fn of(code: u8) -> (Opcode, bool) {
        match code {
            0x00 => (Opcode::Get, false),
            0x01 => (Opcode::Set, false),
            0x02 => (Opcode::Add, false),
            0x03 => (Opcode::Replace, false),
            0x04 => (Opcode::Delete, false),
            0x05 => (Opcode::Increment, false),
            0x06 => (Opcode::Decrement, false),
            0x07 => (Opcode::Quit, false),
            0x08 => (Opcode::Flush, false),
            0x09 => (Opcode::Get, true),
            0x0a => (Opcode::Noop, false),
            0x0b => (Opcode::Version, false),
            0x0c => (Opcode::GetKey, false),
            0x0d => (Opcode::GetKey, true),
            0x0e => (Opcode::Append, false),
            0x0f => (Opcode::Prepend, false),
            0x10 => (Opcode::Stat, false),
            0x11 => (Opcode::Set, true),
            0x12 => (Opcode::Add, true),
            0x13 => (Opcode::Replace, true),
            0x14 => (Opcode::Delete, true),
            0x15 => (Opcode::Increment, true),
            0x16 => (Opcode::Decrement, true),
            0x17 => (Opcode::Quit, true),
            0x18 => (Opcode::Flush, true),
            0x19 => (Opcode::Append, true),
            0x1a => (Opcode::Prepend, true),
            0x1c => (Opcode::Touch, false),
            0x1d => (Opcode::GetAndTouch, false),
            0x1e => (Opcode::GetAndTouch, true),
            0x20 => (Opcode::SaslMechanisms, false),
            0x21 => (Opcode::SaslAuth, false),
            0x22 => (Opcode::SaslStep, false),
            0x23 => (Opcode::GetKeyAndTouch, false),
            0x24 => (Opcode::GetKeyAndTouch, true),
            0x60 => (Opcode::GetConfig, false),
            _ => (Opcode::Unknown, false),
        }
    }
}

/// The result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
#[expect(missing_docs, reason = "the names are those of the protocol")]
pub enum FrameStatus {
    Success = 0,
    NotFound = 1,
    Exists = 2,
    TooLarge = 3,
    Invalid = 4,
    NotStored = 5,
    NonNumeric = 6,
    Unauthenticated = 0x20,
    AuthContinues = 0x21,
    UnknownCommand = 0x81,
    NoMemory = 0x82,
    Temporary = 0x86,
}

impl FrameStatus {
    /// The body of a response that reports an error.
    fn text(self) -> &'static [u8] {
        match self {
            FrameStatus::Success | FrameStatus::AuthContinues => b"",
            FrameStatus::NotFound => b"Not found",
            FrameStatus::Exists => b"Data exists for key.",
            FrameStatus::TooLarge => b"Too large.",
            FrameStatus::Invalid => b"Invalid arguments",
            FrameStatus::NotStored => b"Not stored.",
            FrameStatus::NonNumeric => b"Non-numeric server-side value for incr or decr",
            FrameStatus::Unauthenticated => b"Auth failure.",
            FrameStatus::UnknownCommand => b"Unknown command",
            FrameStatus::NoMemory => b"Out of memory",
            FrameStatus::Temporary => b"Temporary failure",
        }
    }
}

/// The parts of a request's header that its reply needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestTag {
    /// The command.
    pub opcode: Opcode,
    /// Whether replies to successful commands and to missed reads are omitted.
    pub quiet: bool,
    /// Whether it is a store with a CAS comparison.
    pub compares: bool,
    code: u8,
    opaque: [u8; 4],
}

/// Length of an encoded [`RequestTag`].
pub const TAG_BYTES: usize = 6;

impl RequestTag {
    #[inline]
    fn of(code: u8, opaque: [u8; 4]) -> Self {
        let (opcode, quiet) = Opcode::of(code);
        Self { opcode, quiet, compares: false, code, opaque }
    }

    /// Builds a request header with this opcode and opaque, for a key of this length without extras
    /// or a value.
    pub fn request(self, key_bytes: usize) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        (header[0], header[1]) = (REQUEST, self.code);
        header[2..4].copy_from_slice(&(key_bytes as u16).to_be_bytes());
        header[8..12].copy_from_slice(&(key_bytes as u32).to_be_bytes());
        header[12..16].copy_from_slice(&self.opaque);
        header
    }

    /// Encodes the tag as the stored text of a pending reply.
    pub fn to_bytes(self) -> [u8; TAG_BYTES] {
        let [a, b, c, d] = self.opaque;
        [self.code, u8::from(self.compares), a, b, c, d]
    }

    /// Decodes the result of [`RequestTag::to_bytes`] at the start of `stored`, and returns the
    /// rest of `stored`.
    pub fn from_bytes(stored: &[u8]) -> (Self, &[u8]) {
        let (&[code, compares, a, b, c, d], rest) =
            stored.split_first_chunk().expect("a pending reply stores all its bytes");
        (Self { compares: compares != 0, ..Self::of(code, [a, b, c, d]) }, rest)
    }
}

/// The header of a request, with numbers in native byte order.
#[derive(Clone, Copy, Debug)]
pub struct BinaryHeader {
    /// The parts that the reply needs.
    pub tag: RequestTag,
    /// Length of the key in bytes.
    pub key_bytes: usize,
    /// Length of the extras in bytes.
    pub extras_bytes: usize,
    /// Length of extras, key and value in bytes, as sent by the client. Not yet checked against the
    /// other two lengths.
    pub body_bytes: usize,
    /// The CAS unique to compare with, or 0 for none.
    pub cas: u64,
}

impl BinaryHeader {
    /// Parses the header at the start of `input`. Returns `None` if it is incomplete.
    #[inline]
    pub fn read(input: &[u8]) -> Option<Self> {
        let (header, _) = input.split_first_chunk::<HEADER_BYTES>()?;
        let [_, code, key0, key1, extras, _, _, _, b0, b1, b2, b3, o0, o1, o2, o3, cas @ ..] =
            *header;
        Some(Self {
            tag: RequestTag::of(code, [o0, o1, o2, o3]),
            key_bytes: usize::from(u16::from_be_bytes([key0, key1])),
            extras_bytes: usize::from(extras),
            body_bytes: u32::from_be_bytes([b0, b1, b2, b3]) as usize,
            cas: u64::from_be_bytes(cas),
        })
    }
}

/// A response without its value, which the caller appends.
pub struct Response<'b> {
    /// The result of the request.
    pub status: FrameStatus,
    /// The CAS unique of the record, or 0 for none.
    pub cas: u64,
    /// The extras, which precede the key.
    pub extras: &'b [u8],
    /// The key, if the command returns it.
    pub key: &'b [u8],
    /// Length of the value that the caller appends.
    pub value_bytes: usize,
}

impl Response<'_> {
    /// A successful response without a body.
    pub const SUCCESS: Response<'static> =
        Response { status: FrameStatus::Success, cas: 0, extras: &[], key: &[], value_bytes: 0 };

    /// Appends header, extras and key.
    #[inline]
    pub fn push(&self, tag: RequestTag, output: &mut SendBuffer) {
        let body_bytes = self.extras.len() + self.key.len() + self.value_bytes;
        let mut header = [0; HEADER_BYTES];
        header[0] = RESPONSE;
        header[1] = tag.code;
        header[2..4].copy_from_slice(&(self.key.len() as u16).to_be_bytes());
        header[4] = self.extras.len() as u8;
        header[6..8].copy_from_slice(&(self.status as u16).to_be_bytes());
        header[8..12].copy_from_slice(&(body_bytes as u32).to_be_bytes());
        header[12..16].copy_from_slice(&tag.opaque);
        header[16..24].copy_from_slice(&self.cas.to_be_bytes());
        output.bytes.reserve(HEADER_BYTES + self.extras.len() + self.key.len());
        output.push(&header);
        output.push(self.extras);
        output.push(self.key);
    }
}

/// Appends a successful response that contains only a value.
pub fn push_value(tag: RequestTag, value: &[u8], output: &mut SendBuffer) {
    Response { value_bytes: value.len(), ..Response::SUCCESS }.push(tag, output);
    output.push(value);
}

/// Appends an error, which is also sent for quiet commands.
pub fn push_error(tag: RequestTag, status: FrameStatus, output: &mut SendBuffer) {
    push_error_text(tag, status, status.text(), output);
}

/// As [`push_error`], with a custom text.
pub fn push_error_text(tag: RequestTag, status: FrameStatus, text: &[u8], output: &mut SendBuffer) {
    Response { status, value_bytes: text.len(), ..Response::SUCCESS }.push(tag, output);
    output.push(text);
}

#[cfg(test)]
mod tests {
    use super::{BinaryHeader, HEADER_BYTES, Opcode, RequestTag};

    #[test]
    fn a_stored_request_tag_can_be_decoded() {
        for code in 0..=u8::MAX {
            let tag =
                RequestTag { compares: code % 2 == 0, ..RequestTag::of(code, [1, 2, 3, code]) };
            let stored = [&tag.to_bytes()[..], b"key"].concat();
            assert_eq!(RequestTag::from_bytes(&stored), (tag, &b"key"[..]));
        }
    }

    #[test]
    fn every_quiet_opcode_has_a_normal_one() {
        for (quiet, loud) in [
            (0x09, 0x00),
            (0x0d, 0x0c),
            (0x11, 0x01),
            (0x12, 0x02),
            (0x13, 0x03),
            (0x14, 0x04),
            (0x15, 0x05),
            (0x16, 0x06),
            (0x17, 0x07),
            (0x18, 0x08),
            (0x19, 0x0e),
            (0x1a, 0x0f),
            (0x1e, 0x1d),
            (0x24, 0x23),
        ] {
            assert_eq!(Opcode::of(quiet), (Opcode::of(loud).0, true), "{quiet:#x}");
            assert!(!Opcode::of(loud).1, "{loud:#x}");
        }
        let quiet = (0..=u8::MAX).filter(|&code| Opcode::of(code).1).count();
        assert_eq!(quiet, 14, "no other opcode is quiet");
    }

    #[test]
    fn headers_survive_encoding() {
        let bytes: [u8; HEADER_BYTES] = std::array::from_fn(|at| at as u8);
        let header = BinaryHeader::read(&bytes).unwrap();
        assert_eq!(header.key_bytes, 0x0203);
        assert_eq!(header.extras_bytes, 4);
        assert_eq!(header.body_bytes, 0x0809_0a0b);
        assert_eq!(header.tag.opaque, [12, 13, 14, 15]);
        assert_eq!(header.cas, 0x1011_1213_1415_1617);
        assert!(BinaryHeader::read(&bytes[1..]).is_none());
    }
}
