//! The header of a request: its kind, its place in a run, and the value that its sender has.
//!
//! ```text
//! [ask, 1][has digest, 1][after, 4][session, 8][hash of the key, 8][digest, 0 or 16][request]
//! ```

use bytes::Buf;
use ringcache_engine::send_buffer::SendBuffer;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::frame::{ForwardHeader, InvalidFrame};

/// A session and the hash of a key. Their commands are executed in order.
pub type SequenceId = (u64, u64);

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// A command whose reply shows the record, so earlier writes must be done.
    Read,
    /// Any other command.
    Write,
    /// The check of a copy.
    Check,
    /// A read that may lag.
    ReplicaRead,
    /// The value of a key at a replica.
    Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestTerms {
    pub ask: Ask,
    pub sequence: SequenceId,
    /// Set if the request continues the run of the previous frame. The receiver refuses it if that
    /// frame was refused or got a reply of more bytes than this. The sender may have to drop such a
    /// reply and repeat the read, which must not see a later write.
    pub after: Option<u32>,
    /// A value that the sender has. The answer leaves it out.
    pub held: Option<ValueDigest>,
}

impl RequestTerms {
    /// Appends a frame with these terms.
    pub fn push(&self, header: ForwardHeader, request: &[u8], output: &mut SendBuffer) {
        let mut head = [0; 22];
        (head[0], head[1]) = (self.ask as u8, self.held.is_some().into());
        head[2..6].copy_from_slice(&self.after.unwrap_or(0).to_le_bytes());
        head[6..14].copy_from_slice(&self.sequence.0.to_le_bytes());
        head[14..].copy_from_slice(&self.sequence.1.to_le_bytes());
        header.push(&[&head, self.held.as_ref().map_or(&[], |held| &held.0), request], output);
    }

    /// Returns the terms of a payload, and its request.
    pub fn parse(mut payload: &[u8]) -> Result<(Self, &[u8]), InvalidFrame> {
        let (ask, has_digest) = (payload.try_get_u8()?, payload.try_get_u8()?);
        let asks = [Ask::Read, Ask::Write, Ask::Check, Ask::ReplicaRead, Ask::Value];
        let ask = *asks.get(usize::from(ask)).ok_or(InvalidFrame)?;
        let after = Some(payload.try_get_u32_le()?).filter(|bytes| *bytes > 0);
        let mut number = || payload.try_get_u64_le();
        let sequence = (number()?, number()?);
        let held = (has_digest != 0).then(|| payload.try_get_u128_le()).transpose()?;
        let held = held.map(|digest| ValueDigest(digest.to_le_bytes()));
        Ok((Self { ask, sequence, after, held }, payload))
    }

    /// Whether the sender has this value.
    pub fn holds(&self, value: &[u8]) -> bool {
        self.held.is_some_and(|held| held == ValueDigest::of(self.sequence.1, value))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueDigest(pub [u8; 16]);

impl ValueDigest {
    /// `hash` is that of the key, which clients cannot compute.
    pub fn of(hash: u64, value: &[u8]) -> Self {
        Self(xxh3_128_with_seed(value, hash).to_le_bytes())
    }
}
