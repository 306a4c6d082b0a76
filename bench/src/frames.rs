//! Frames of memcached's binary protocol (protocol_binary.h: a header of 24 bytes, then extras, key
//! and value). This module encodes requests; `reply/binary.rs` parses the replies.

use crate::mix::Operation;

/// Bytes of every frame's header.
pub const HEADER_BYTES: usize = 24;
/// Length of a value's flags in the extras of a reply to a get and to a touch.
pub const FLAGS_BYTES: usize = 4;

// The opcodes.
pub const GET: u8 = 0x00;
pub const SET: u8 = 0x01;
pub const DELETE: u8 = 0x04;
pub const INCREMENT: u8 = 0x05;
pub const DECREMENT: u8 = 0x06;
pub const NOOP: u8 = 0x0a;
pub const GET_KEY_QUIET: u8 = 0x0d;
pub const TOUCH: u8 = 0x1c;

// The first byte of a frame.
pub const REQUEST: u8 = 0x80;
pub const REPLY: u8 = 0x81;

/// The expiry that prevents the creation of a missing counter.
const DO_NOT_CREATE: [u8; 4] = [0xff; 4];

/// Appends a get. Its reply is a value without its key, or a miss.
pub fn append_get(key: &[u8], output: &mut Vec<u8>) {
    append(GET, &[], key, &[], output);
}

/// Appends one of many quiet gets. A hit returns its key too, and a miss has no reply.
pub fn append_quiet_get(key: &[u8], output: &mut Vec<u8>) {
    append(GET_KEY_QUIET, &[], key, &[], output);
}

/// Appends the no-op that ends a series of quiet gets. Returns the length of its reply.
pub fn append_end(output: &mut Vec<u8>) -> usize {
    append(NOOP, &[], &[], &[], output);
    HEADER_BYTES
}

/// Appends a set without flags and expiry. Returns the length of its reply.
pub fn append_set(key: &[u8], value: &[u8], output: &mut Vec<u8>) -> usize {
    append(SET, &[0; 8], key, value, output);
    HEADER_BYTES
}

/// Appends a request without a value. Returns the length of its reply if the key exists.
pub fn append_plain(operation: Operation, key: &[u8], output: &mut Vec<u8>) -> usize {
    match operation {
        Operation::Delete => {
            append(DELETE, &[], key, &[], output);
            HEADER_BYTES
        }
        Operation::Incr | Operation::Decr => {
            let opcode = if operation == Operation::Incr { INCREMENT } else { DECREMENT };
            let mut extras = [0; 20];
            extras[..8].copy_from_slice(&1u64.to_be_bytes());
            extras[16..].copy_from_slice(&DO_NOT_CREATE);
            append(opcode, &extras, key, &[], output);
            HEADER_BYTES + size_of::<u64>()
        }
        Operation::Touch => {
            append(TOUCH, &[0; 4], key, &[], output);
            HEADER_BYTES + FLAGS_BYTES
        }
        Operation::Get | Operation::Set => {
            unreachable!("gets and sets have separate functions")
        }
    }
}

/// Appends a request frame.
pub fn append(opcode: u8, extras: &[u8], key: &[u8], value: &[u8], output: &mut Vec<u8>) {
    let body_bytes = (extras.len() + key.len() + value.len()) as u32;
    let mut header = [0; HEADER_BYTES];
    (header[0], header[1]) = (REQUEST, opcode);
    header[2..4].copy_from_slice(&(key.len() as u16).to_be_bytes());
    header[4] = extras.len() as u8;
    header[8..12].copy_from_slice(&body_bytes.to_be_bytes());
    for part in [&header, extras, key, value] {
        output.extend_from_slice(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_get_frame_follows_the_protocol() {
        let mut output = Vec::new();
        append_get(b"Hello", &mut output);
        let mut expected = vec![0x80, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 5];
        expected.resize(HEADER_BYTES, 0);
        assert_eq!(output, [&expected[..], b"Hello"].concat());
    }
}
