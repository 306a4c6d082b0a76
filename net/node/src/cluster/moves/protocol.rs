//! The messages between the two primaries of a hand-over.
//!
//! ```text
//! [kind, 2][number of words, 2][CRC32C of everything else, 4][words of 8 bytes]
//! ```

use std::io::{self, ErrorKind, Read, Write};

use ringcache_cluster::HandoverToken;
use ringcache_engine::Version;
use ringcache_engine::limits::SHARDS_MAX;

const HEADER_BYTES: usize = 8;

/// A request of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveRequest {
    /// Asks whether the source knows the hand-over, so that the copy can begin.
    Begin(HandoverToken),
    /// Stop serving the slots as soon as the copy is nearly complete.
    Fence(HandoverToken),
}

/// The reply of the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveReply {
    /// The source does not know this attempt, or it has ended. Nothing was done.
    Unknown,
    /// The source serves the slots.
    Serving {
        /// All its records up to this version are flushed.
        flushed: Version,
        /// Approximate size of the records in the slots.
        bytes: u64,
        /// Approximate number of these records.
        keys: u64,
    },
    /// The source has stopped serving the slots.
    Fenced {
        /// All its records up to this version are flushed.
        flushed: Version,
        /// The final log position of each shard. A copy that has reached it is complete.
        positions: Vec<Version>,
    },
}

impl MoveRequest {
    /// Sends the request.
    pub fn write(self, stream: &mut impl Write) -> io::Result<()> {
        let (MoveRequest::Begin(token) | MoveRequest::Fence(token)) = self;
        let kind = if matches!(self, MoveRequest::Begin(_)) { 0 } else { 1 };
        write(stream, kind, &[token.number, token.source_term, token.target_term])
    }

    /// Returns the next request, or `None` if the target has closed the connection.
    pub fn read(stream: &mut impl Read) -> io::Result<Option<Self>> {
        let (kind, words) = match read(stream) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            message => message?,
        };
        let [number, source_term, target_term] = words[..] else { return Err(invalid()) };
        let token = HandoverToken { number, source_term, target_term };
        match kind {
            0 => Ok(Some(MoveRequest::Begin(token))),
            1 => Ok(Some(MoveRequest::Fence(token))),
            _ => Err(invalid()),
        }
    }
}

impl MoveReply {
    /// Sends the reply.
    pub fn write(&self, stream: &mut impl Write) -> io::Result<()> {
        match self {
            MoveReply::Unknown => write(stream, 0, &[]),
            MoveReply::Serving { flushed, bytes, keys } => {
                write(stream, 1, &[flushed.0, *bytes, *keys])
            }
            MoveReply::Fenced { flushed, positions } => {
                let words = std::iter::once(flushed).chain(positions).map(|version| version.0);
                write(stream, 2, &words.collect::<Vec<_>>())
            }
        }
    }

    /// Waits for the reply.
    pub fn read(stream: &mut impl Read) -> io::Result<Self> {
        let (kind, words) = read(stream)?;
        let version = |word: &u64| {
            Some(Version(*word)).filter(|version| version.is_possible()).ok_or_else(invalid)
        };
        match (kind, &words[..]) {
            (0, []) => Ok(MoveReply::Unknown),
            (1, [flushed, bytes, keys]) => {
                Ok(MoveReply::Serving { flushed: version(flushed)?, bytes: *bytes, keys: *keys })
            }
            (2, [flushed, positions @ ..]) => Ok(MoveReply::Fenced {
                flushed: version(flushed)?,
                positions: positions.iter().map(version).collect::<io::Result<_>>()?,
            }),
            _ => Err(invalid()),
        }
    }
}

fn write(stream: &mut impl Write, kind: u16, words: &[u64]) -> io::Result<()> {
    let mut bytes = vec![0; HEADER_BYTES];
    bytes[..2].copy_from_slice(&kind.to_le_bytes());
    bytes[2..4].copy_from_slice(&(words.len() as u16).to_le_bytes());
    words.iter().for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
    let checksum = crc32c::crc32c(&bytes);
    bytes[4..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    stream.write_all(&bytes)
}

fn read(stream: &mut impl Read) -> io::Result<(u16, Vec<u64>)> {
    let mut bytes = vec![0; HEADER_BYTES];
    stream.read_exact(&mut bytes)?;
    let [kind, count] = [0, 2].map(|at| u16::from_le_bytes([bytes[at], bytes[at + 1]]));
    if count > SHARDS_MAX + 1 {
        return Err(invalid());
    }
    bytes.resize(HEADER_BYTES + 8 * usize::from(count), 0);
    stream.read_exact(&mut bytes[HEADER_BYTES..])?;
    let checksum = [bytes[4], bytes[5], bytes[6], bytes[7]];
    bytes[4..HEADER_BYTES].fill(0);
    if crc32c::crc32c(&bytes).to_le_bytes() != checksum {
        return Err(invalid());
    }
    let (words, _) = bytes[HEADER_BYTES..].as_chunks::<8>();
    Ok((kind, words.iter().map(|word| u64::from_le_bytes(*word)).collect()))
}

fn invalid() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "invalid message about a hand-over")
}

#[cfg(test)]
mod tests {
    use ringcache_cluster::HandoverToken;
    use ringcache_engine::Version;

    use super::{MoveReply, MoveRequest};

    #[test]
    fn messages_are_read_as_they_were_written() {
        let token = HandoverToken { number: u64::MAX, source_term: 2, target_term: 3 };
        let mut bytes = Vec::new();
        for request in [MoveRequest::Begin(token), MoveRequest::Fence(token)] {
            request.write(&mut bytes).expect("memory");
            assert_eq!(MoveRequest::read(&mut &bytes[..]).expect("valid"), Some(request));
            bytes.clear();
        }
        assert_eq!(MoveRequest::read(&mut &bytes[..]).expect("the end"), None);
        let flushed = Version(7);
        let positions = vec![Version(8), Version(1 << 60)];
        for reply in [
            MoveReply::Unknown,
            MoveReply::Serving { flushed, bytes: 9, keys: 4 },
            MoveReply::Fenced { flushed, positions },
        ] {
            bytes.clear();
            reply.write(&mut bytes).expect("memory");
            assert_eq!(MoveReply::read(&mut &bytes[..]).expect("valid"), reply);
        }
        for bit in 0..8 * bytes.len() {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(MoveReply::read(&mut &damaged[..]).is_err(), "bit {bit}");
        }
    }
}
