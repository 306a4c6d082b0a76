//! Finds the value and the CAS unique in the encoded reply to a command for one key.

use std::ops::Range;

use ringcache_engine::small_cas;

use super::frame::{BinaryHeader, HEADER_BYTES, RESPONSE};
use super::line::Tokens;
use super::number::{parse_u32, parse_u64, push_u64};
use super::scan;

/// The first line of a reply, without its end.
fn first_line(reply: &[u8]) -> Option<&[u8]> {
    reply[..scan::find(b'\n', reply)?].strip_suffix(b"\r")
}

/// The position of the value that a reply announces. Only the part before the value is read.
pub fn value_range(reply: &[u8]) -> Option<Range<usize>> {
    if *reply.first()? == RESPONSE {
        // Only hits have extras: the flags of the client.
        let header = BinaryHeader::read(reply).filter(|header| header.extras_bytes > 0)?;
        let start = HEADER_BYTES + header.extras_bytes + header.key_bytes;
        return Some(start..HEADER_BYTES + header.body_bytes);
    }
    let line = first_line(reply)?;
    let mut tokens = Tokens::of(line);
    let length = match tokens.next()? {
        b"VALUE" => tokens.nth(2)?,
        b"VA" => tokens.next()?,
        _ => return None,
    };
    let start = line.len() + b"\r\n".len();
    Some(start..start + parse_u32(length)? as usize)
}

/// Appends a reply as a node with `--small-cas` would have encoded it.
pub fn push_with_small_cas(reply: &[u8], output: &mut Vec<u8>) {
    if let Some(header) = BinaryHeader::read(reply).filter(|_| reply[0] == RESPONSE) {
        output.extend_from_slice(&reply[..HEADER_BYTES - size_of::<u64>()]);
        output.extend_from_slice(&small_cas(header.cas).to_be_bytes());
        return output.extend_from_slice(&reply[HEADER_BYTES..]);
    }
    let line = first_line(reply).unwrap_or_default();
    for (at, token) in line.split(|byte| *byte == b' ').enumerate() {
        output.extend((at > 0).then_some(b' '));
        let digits = match line {
            _ if line.starts_with(b"VALUE ") => (at == 4).then_some(token),
            _ if line.starts_with(b"ME ") => token.strip_prefix(b"cas=").filter(|_| at > 1),
            _ => token.strip_prefix(b"c"),
        };
        match digits.zip(digits.and_then(parse_u64)) {
            Some((digits, cas)) => {
                output.extend_from_slice(&token[..token.len() - digits.len()]);
                push_u64(output, small_cas(cas));
            }
            None => output.extend_from_slice(token),
        }
    }
    output.extend_from_slice(&reply[line.len()..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unique_of_a_reply_becomes_small() {
        let large = 1_u64 << 60;
        for form in ["VALUE c# 0 19 @\r\n#\r\nEND\r\n", "HD kc# c@ Oc#\r\n", "#\r\n", ""] {
            let with = |cas: u64| {
                form.replace('#', &large.to_string()).replace('@', &cas.to_string()).into_bytes()
            };
            let mut output = Vec::new();
            push_with_small_cas(&with(large), &mut output);
            assert_eq!(output, with(small_cas(large)), "{form}");
        }
    }
}
