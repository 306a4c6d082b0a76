//! Parses replies of memcached's binary protocol into the same parts as text replies.

use super::{MalformedReply, ReplyPart};
use crate::frames::{
    DECREMENT, DELETE, GET, GET_KEY_QUIET, HEADER_BYTES, INCREMENT, NOOP, REPLY, SET, TOUCH,
};

/// Larger than any value that a server accepts.
const BODY_BYTES_MAX: usize = 2 << 30;

/// The first reply in `bytes` and its length; `None` if it is incomplete. A reply without a value
/// is converted to the equivalent line of the text protocol.
pub fn parse_reply(bytes: &[u8]) -> Result<Option<(ReplyPart<'_>, usize)>, MalformedReply> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let key_bytes = usize::from(u16::from_be_bytes([header[2], header[3]]));
    let key_at = usize::from(header[4]);
    let body_bytes = u32::from_be_bytes([header[8], header[9], header[10], header[11]]) as usize;
    if header[0] != REPLY || key_at + key_bytes > body_bytes || body_bytes > BODY_BYTES_MAX {
        return Err(MalformedReply);
    }
    let Some(body) = rest.get(..body_bytes) else { return Ok(None) };
    let (key, data) = body[key_at..].split_at(key_bytes);
    let part = match (u16::from_be_bytes([header[6], header[7]]), header[1]) {
        (0, GET | GET_KEY_QUIET) => ReplyPart::Value { key, data },
        (status, opcode) => ReplyPart::Line(line(status, opcode)),
    };
    Ok(Some((part, HEADER_BYTES + body_bytes)))
}

fn line(status: u16, opcode: u8) -> &'static [u8] {
    match (status, opcode) {
        (0, SET) => b"STORED",
        (0, DELETE) => b"DELETED",
        // The caller does not need the number itself.
        (0, INCREMENT | DECREMENT) => b"1",
        (0, TOUCH) => b"TOUCHED",
        (0, NOOP) => b"END",
        (1, GET) => b"EN",
        (1, _) => b"NOT_FOUND",
        (3, _) => b"SERVER_ERROR object too large",
        (5, _) => b"NOT_STORED",
        (0x82, _) => b"SERVER_ERROR out of memory",
        _ => b"SERVER_ERROR of another kind",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frames::{REQUEST, append};

    fn reply(opcode: u8, status: u16, extras: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        append(opcode, extras, key, value, &mut bytes);
        bytes[0] = REPLY;
        bytes[6..8].copy_from_slice(&status.to_be_bytes());
        bytes
    }

    #[test]
    fn replies_have_the_parts_of_the_text_protocol() {
        for (bytes, expected) in [
            (reply(GET, 0, &[0; 4], b"", b"world"), ReplyPart::Value { key: b"", data: b"world" }),
            (
                reply(GET_KEY_QUIET, 0, &[0; 4], b"k", b""),
                ReplyPart::Value { key: b"k", data: b"" },
            ),
            (reply(GET, 1, &[], b"", b"Not found"), ReplyPart::Line(b"EN")),
            (reply(SET, 0, &[], b"", b""), ReplyPart::Line(b"STORED")),
            (reply(DELETE, 1, &[], b"", b"Not found"), ReplyPart::Line(b"NOT_FOUND")),
            (reply(INCREMENT, 0, &[], b"", &[0; 8]), ReplyPart::Line(b"1")),
            (reply(NOOP, 0, &[], b"", b""), ReplyPart::Line(b"END")),
        ] {
            assert_eq!(parse_reply(&bytes), Ok(Some((expected, bytes.len()))));
            for cut in 0..bytes.len() {
                assert_eq!(parse_reply(&bytes[..cut]), Ok(None), "cut at {cut}");
            }
        }
        assert_eq!(parse_reply(&[REQUEST; HEADER_BYTES]), Err(MalformedReply));
    }
}
