//! The connection from a former primary to a present one.
//!
//! The present primary begins with a `Follow` frame: the history that it followed before its
//! promotion, and how far. Each `Rewind` frame gets an empty one in return when it is applied.
//!
//! ```text
//! request  [0] and repairs, or [1] to evict all records
//! repair   [0 evict, 1 resend, 2 flush][version, 8][length of the key, 1][key]
//! ```

use std::io::{self, Read, Write};

use ringcache_engine::Version;
use ringcache_engine::limits::KEY_BYTES_MAX;

use bytes::Buf;

use super::Repair;
use crate::history::ReplicationState;
use crate::wire::frame::{FrameError, FrameKind};
use crate::wire::message::{Fields, FollowRequest};
use crate::wire::stream::FrameStream;

/// Repairs in one frame: at most 260 KiB.
const REPAIRS_PER_FRAME: usize = 1024;

/// A request of the former primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RewindRequest {
    /// Apply these repairs.
    Repair(Vec<Repair>),
    /// Evict all records, because the keys of the missed changes are unknown.
    EvictAll,
}

/// Why a [`RewindLink`] must be closed.
#[derive(Debug, thiserror::Error)]
pub enum RewindError {
    /// The connection has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A frame is damaged.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The other node has closed the connection.
    #[error("the other node does not serve these keys at the moment")]
    Refused,
}

/// One end of the connection.
pub struct RewindLink<S>(FrameStream<S>);

impl<S: Read + Write> RewindLink<S> {
    /// The end of the former primary. Also returns what the other node had followed.
    pub fn open(stream: S) -> Result<(Self, ReplicationState), RewindError> {
        let mut link = Self(FrameStream::new(stream));
        let payload = link.receive(FrameKind::Follow)?.ok_or(RewindError::Refused)?;
        Ok((link, FollowRequest::parse(&payload)?.state))
    }

    /// Sends repairs, and waits until they are applied.
    pub fn repair(&mut self, repairs: &[Repair]) -> Result<(), RewindError> {
        repairs.chunks(REPAIRS_PER_FRAME).try_for_each(|repairs| self.ask(&encode(repairs)))
    }

    /// Sends [`RewindRequest::EvictAll`], and waits until the eviction has begun.
    pub fn evict_all(&mut self) -> Result<(), RewindError> {
        self.ask(&[1])
    }

    /// The end of a present primary, which had followed `state`.
    pub fn accept(stream: S, state: ReplicationState) -> Result<Self, RewindError> {
        let mut stream = FrameStream::new(stream);
        let follow = FollowRequest { state, ..FollowRequest::default() };
        stream.send(FrameKind::Follow, &follow.to_bytes())?;
        Ok(Self(stream))
    }

    /// Waits for a request. Returns `None` after the last one.
    pub fn next_request(&mut self) -> Result<Option<RewindRequest>, RewindError> {
        Ok(self.receive(FrameKind::Rewind)?.map(|payload| decode(&payload)).transpose()?)
    }

    /// Says that the last request is done.
    pub fn confirm(&mut self) -> Result<(), RewindError> {
        Ok(self.0.send(FrameKind::Rewind, &[])?)
    }

    fn ask(&mut self, request: &[u8]) -> Result<(), RewindError> {
        self.0.send(FrameKind::Rewind, request)?;
        self.receive(FrameKind::Rewind)?.map(drop).ok_or(RewindError::Refused)
    }

    fn receive(&mut self, expected: FrameKind) -> Result<Option<Vec<u8>>, RewindError> {
        match self.0.receive::<RewindError>()? {
            Some((kind, _)) if kind != expected => Err(FrameError::Malformed("wrong kind").into()),
            frame => Ok(frame.map(|(_, payload)| payload)),
        }
    }
}

pub(super) fn encode(repairs: &[Repair]) -> Vec<u8> {
    let mut bytes = vec![0];
    for repair in repairs {
        let (kind, version) = match repair {
            Repair::Evict(_, version) => (0, *version),
            Repair::Resend(_) => (1, Version::ZERO),
            Repair::Flush(version) => (2, *version),
        };
        let key = repair.key().unwrap_or_default();
        bytes.push(kind);
        bytes.extend_from_slice(&version.0.to_le_bytes());
        bytes.push(key.len() as u8);
        bytes.extend_from_slice(key);
    }
    bytes
}

pub(super) fn decode(payload: &[u8]) -> Result<RewindRequest, FrameError> {
    const INVALID: FrameError = FrameError::Malformed("invalid repair");
    let mut fields = match payload {
        [0, repairs @ ..] => repairs,
        [1] => return Ok(RewindRequest::EvictAll),
        _ => return Err(INVALID),
    };
    let mut repairs = Vec::new();
    while fields.has_remaining() {
        let kind = fields.try_get_u8()?;
        let version = fields.issued_version()?;
        let key_bytes = usize::from(fields.try_get_u8()?);
        let key = fields.split_off(..key_bytes).ok_or(INVALID)?;
        repairs.push(match (kind, key_bytes) {
            (0, 1..=KEY_BYTES_MAX) => Repair::Evict(key.into(), version),
            (1, 1..=KEY_BYTES_MAX) => Repair::Resend(key.into()),
            (2, 0) => Repair::Flush(version),
            _ => return Err(INVALID),
        });
    }
    Ok(RewindRequest::Repair(repairs))
}
