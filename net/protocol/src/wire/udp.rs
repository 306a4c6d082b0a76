//! The frame around requests and replies in UDP datagrams.
//!
//! ```text
//! 0            2            4            6            8
//! +------------+------------+------------+------------+----------------------+
//! | request id | sequence   | datagrams  | reserved   | commands or reply    |
//! +------------+------------+------------+------------+----------------------+
//! ```
//!
//! Numbers are big endian. A request is one datagram and may contain several commands, in any of
//! the protocols. The reply to each command is a separate message: as many datagrams as it needs,
//! numbered from 0, all with the ID of the request.

use ringcache_engine::send_buffer::SendBuffer;

use crate::limits::{UDP_DATAGRAM_BYTES_MAX, UDP_REPLY_BYTES_MAX, UDP_WIRE_BYTES};

/// Length of the frame's header.
pub const HEADER_BYTES: usize = 8;
/// Bytes of a reply in each of its datagrams except the last.
const PART_BYTES: usize = UDP_DATAGRAM_BYTES_MAX - HEADER_BYTES;

/// A request in one datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramRequest<'d> {
    /// The ID that the client chose.
    pub id: u16,
    /// One or more commands.
    pub commands: &'d [u8],
}

/// The reason why a datagram is not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidDatagram {
    /// The header is incomplete or no command follows it.
    Short,
    /// The request consists of several datagrams, which memcached refuses as well.
    Fragmented,
}

impl<'d> DatagramRequest<'d> {
    /// Parses a datagram. The sequence number and the reserved bytes are ignored.
    pub fn read(datagram: &'d [u8]) -> Result<Self, InvalidDatagram> {
        match datagram {
            [_, _, _, _, 0, 1, _, _, _, ..] => Ok(Self {
                id: u16::from_be_bytes([datagram[0], datagram[1]]),
                commands: &datagram[HEADER_BYTES..],
            }),
            [_, _, _, _, _, _, _, _, _, ..] => Err(InvalidDatagram::Fragmented),
            _ => Err(InvalidDatagram::Short),
        }
    }
}

/// Splits a reply into datagrams.
pub struct ReplyDatagrams<'o, I> {
    id: u16,
    sequence: u16,
    total: u16,
    reply_bytes: usize,
    pieces: I,
    piece: &'o [u8],
}

impl<'o> ReplyDatagrams<'o, ()> {
    /// Splits the reply to request `id`, which must not exceed `UDP_REPLY_BYTES_MAX`.
    pub fn of(
        id: u16,
        reply: &'o SendBuffer,
    ) -> ReplyDatagrams<'o, impl Iterator<Item = &'o [u8]>> {
        let total = reply.len().div_ceil(PART_BYTES);
        let total = u16::try_from(total).expect("a reply over the limit is not sent");
        ReplyDatagrams {
            id,
            sequence: 0,
            total,
            reply_bytes: reply.len(),
            pieces: reply.pieces(),
            piece: &[],
        }
    }
}

impl<'o, I: Iterator<Item = &'o [u8]>> ReplyDatagrams<'o, I> {
    /// Total length of all datagrams, including their headers.
    pub fn bytes(&self) -> usize {
        self.reply_bytes + usize::from(self.total) * HEADER_BYTES
    }

    /// As [`ReplyDatagrams::bytes`], plus `UDP_WIRE_BYTES` of network overhead per datagram.
    pub fn wire_bytes(&self) -> usize {
        self.bytes() + usize::from(self.total) * UDP_WIRE_BYTES
    }

    /// Writes the next datagram into an empty buffer. Returns false if there are no more.
    pub fn write_next(&mut self, datagram: &mut Vec<u8>) -> bool {
        if self.sequence == self.total {
            return false;
        }
        for number in [self.id, self.sequence, self.total, 0] {
            datagram.extend_from_slice(&number.to_be_bytes());
        }
        self.sequence += 1;
        while datagram.len() < UDP_DATAGRAM_BYTES_MAX {
            if self.piece.is_empty() {
                let Some(next) = self.pieces.next() else { break };
                self.piece = next;
            }
            let space = UDP_DATAGRAM_BYTES_MAX - datagram.len();
            let (part, rest) = self.piece.split_at(self.piece.len().min(space));
            datagram.extend_from_slice(part);
            self.piece = rest;
        }
        true
    }
}

const _: () = assert!(
    UDP_REPLY_BYTES_MAX / PART_BYTES < u16::MAX as usize,
    "datagrams are numbered with 16 bits"
);

#[cfg(test)]
mod tests {
    use ringcache_engine::send_buffer::SendBuffer;

    use super::{DatagramRequest, HEADER_BYTES, InvalidDatagram, PART_BYTES, ReplyDatagrams};
    use crate::limits::UDP_DATAGRAM_BYTES_MAX;

    #[test]
    fn only_complete_requests_are_accepted() {
        let read = |header: &[u8]| {
            DatagramRequest::read(header).map(|request| (request.id, request.commands.to_vec()))
        };
        assert_eq!(read(b"\x12\x34\0\0\0\x01\0\0get a\r\n"), Ok((0x1234, b"get a\r\n".to_vec())));
        assert_eq!(
            read(b"\0\x07\0\x05\0\x01\x09\x09x"),
            Ok((7, b"x".to_vec())),
            "sequence and rest are ignored"
        );
        for length in 0..=HEADER_BYTES {
            assert_eq!(
                read(&b"\0\x01\0\0\0\x01\0\0"[..length]),
                Err(InvalidDatagram::Short),
                "{length}"
            );
        }
        for total in [[0, 0], [0, 2], [1, 1], [0xff, 0xff]] {
            let datagram = [b"\0\x01\0\0", &total[..], b"\0\0get a\r\n"].concat();
            assert_eq!(read(&datagram), Err(InvalidDatagram::Fragmented), "{total:?}");
        }
    }

    /// Goal: a reply of any length arrives complete, in numbered datagrams that are all full except
    /// the last.
    #[test]
    fn a_reply_is_split_into_numbered_datagrams() {
        for length in [1, 7, PART_BYTES - 1, PART_BYTES, PART_BYTES + 1, 3 * PART_BYTES, 100_001] {
            let reply: Vec<u8> = (0..length).map(|at| (at * 31 / 7) as u8).collect();
            let mut output = SendBuffer::default();
            output.push(&reply);
            let mut rest = ReplyDatagrams::of(0xabcd, &output);
            let mut parts = Vec::new();
            let mut datagram = Vec::new();
            while rest.write_next(&mut datagram) {
                parts.push(std::mem::take(&mut datagram));
            }
            assert_eq!(rest.bytes(), parts.iter().map(Vec::len).sum::<usize>());
            let total = length.div_ceil(PART_BYTES);
            assert_eq!(parts.len(), total);
            for (number, part) in parts.iter().enumerate() {
                let header = [0xab, 0xcd, 0, number as u8, 0, total as u8, 0, 0];
                assert_eq!(part[..HEADER_BYTES], header, "{length}");
                assert!(part.len() == UDP_DATAGRAM_BYTES_MAX || number + 1 == total, "{length}");
            }
            let joined: Vec<u8> =
                parts.iter().flat_map(|part| &part[HEADER_BYTES..]).copied().collect();
            assert_eq!(joined, reply);
        }
    }
}
