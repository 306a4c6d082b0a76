//! The subscriber's end of a link: returns the records of one shard instead of installing them.

use std::borrow::Cow;

use bytes::Buf;
use ringcache_engine::{Now, Seconds, SlotSpan, Version};

use crate::log_receiver::unpack;
use crate::wire::frame::{self, FLAG_IN_PART, Frame, FrameError, FrameKind, LARGE_RECORD_AT};
use crate::wire::link_error::LinkError;
use crate::wire::message::{Ack, FollowRequest, Refuse, Welcome, parse_clear};

/// The meaning of a frame for a subscriber.
#[derive(Debug, PartialEq, Eq)]
pub enum SubscriberEvent<'f> {
    /// The node has accepted the link. Precedes all records.
    Welcomed(Welcome),
    /// Serialized records, for [`RecordContent::read`](ringcache_engine::RecordContent::read).
    Records {
        /// The records, one after the other.
        records: Cow<'f, [u8]>,
        /// The node's clocks, to which their expiry times refer.
        clocks: Now,
        /// If the end of the log was reached: the position from which a later link can resume.
        position: Option<Version>,
    },
    /// The node has dropped its records of these slots, which another node serves.
    Cleared(SlotSpan),
    /// A heartbeat.
    Alive,
}

/// Reads the log of one shard over a connection with [`Purpose::Subscription`].
///
/// Pass each received frame to [`LogSubscriber::handle_frame`], and send what
/// [`LogSubscriber::take_unsent`] returns. [`LogSubscriber::acknowledge`] opens the node's window.
/// Call [`LogSubscriber::ping`] several times per link timeout, also while no frames are read.
///
/// [`Purpose::Subscription`]: crate::wire::greeting::Purpose::Subscription
pub struct LogSubscriber {
    unsent: Vec<u8>,
    /// Frames sent, except for pings and pongs.
    sent_frames: u64,
    /// Sequence of the last frame of records.
    sequence: u64,
    is_welcomed: bool,
    clocks: Option<Now>,
}

impl LogSubscriber {
    /// Starts a link with this request.
    pub fn new(request: &FollowRequest) -> Self {
        let mut unsent = Vec::new();
        frame::push(&mut unsent, FrameKind::Follow, 0, 0, &request.to_bytes());
        Self { unsent, sent_frames: 1, sequence: 0, is_welcomed: false, clocks: None }
    }

    /// Processes a frame from the node.
    ///
    /// Errors: a refusal, or a frame that is damaged or unexpected. The link must be closed.
    pub fn handle_frame<'f>(
        &mut self,
        frame: &Frame<'f>,
    ) -> Result<SubscriberEvent<'f>, LinkError> {
        match frame.header.kind {
            FrameKind::Refuse => Err(LinkError::Refused(Refuse::parse(frame.payload)?)),
            FrameKind::Welcome if !self.is_welcomed => {
                self.is_welcomed = true;
                Ok(SubscriberEvent::Welcomed(Welcome::parse(frame.payload)?))
            }
            FrameKind::Ping => {
                let mut fields = frame.payload;
                let (seconds, wall) = (
                    Seconds(fields.try_get_u32_le().map_err(FrameError::from)?),
                    Seconds(fields.try_get_u32_le().map_err(FrameError::from)?),
                );
                self.clocks = Some(Now { seconds, wall, unix_millis: u64::from(wall.0) * 1000 });
                frame::push(&mut self.unsent, FrameKind::Pong, 0, 0, frame.payload);
                Ok(SubscriberEvent::Alive)
            }
            FrameKind::Pong => Ok(SubscriberEvent::Alive),
            kind if kind.is_repeatable() && self.is_welcomed => self.handle_log(frame),
            kind => Err(LinkError::Unexpected(kind)),
        }
    }

    fn handle_log<'f>(&mut self, frame: &Frame<'f>) -> Result<SubscriberEvent<'f>, LinkError> {
        let Frame { header, payload, is_intact } = *frame;
        let clocks = self.clocks.ok_or(LinkError::Unexpected(header.kind))?;
        if !is_intact {
            return Err(FrameError::Payload.into());
        }
        if header.sequence != self.sequence + 1 {
            return Err(LinkError::Order(header.sequence));
        }
        self.sequence = header.sequence;
        let (records, position) = match header.kind {
            FrameKind::Clear => return Ok(SubscriberEvent::Cleared(parse_clear(payload)?.slots)),
            FrameKind::Large => (Cow::Borrowed(&payload[LARGE_RECORD_AT..]), None),
            _ => {
                let (position, from, unpacked) = unpack(frame)?;
                let records = unpacked.map_or(Cow::Borrowed(&payload[from..]), Cow::Owned);
                (records, (header.flags & FLAG_IN_PART == 0).then_some(position))
            }
        };
        Ok(SubscriberEvent::Records { records, clocks, position })
    }

    /// Acknowledges all frames so far. The node keeps the changes after `durable` in its log, as
    /// far as its memory allows. Zero: the subscriber has no position yet.
    pub fn acknowledge(&mut self, durable: Version) {
        let ack = Ack { sequence: self.sequence, position: durable };
        frame::push(&mut self.unsent, FrameKind::Ack, 0, 0, &ack.to_bytes());
        self.sent_frames += 1;
    }

    /// Queues a heartbeat, which the node answers.
    pub fn ping(&mut self) {
        frame::push(&mut self.unsent, FrameKind::Ping, 0, self.sent_frames, &[0; 8]);
    }

    /// Returns the bytes that must be sent.
    pub fn take_unsent(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.unsent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::FrameReader;

    /// The positions that a subscriber accepts from these bytes before the first error.
    fn positions(bytes: &[u8]) -> Vec<u64> {
        let mut subscriber = LogSubscriber::new(&FollowRequest::default());
        let (mut reader, mut positions) = (FrameReader::default(), Vec::new());
        reader.push(bytes);
        while let Ok(Some(frame)) = reader.front(u32::MAX)
            && let Ok(event) = subscriber.handle_frame(&frame)
        {
            if let SubscriberEvent::Records { position: Some(position), .. } = event {
                positions.push(position.0);
            }
            reader.advance(frame.header.frame_bytes());
        }
        positions
    }

    fn stream(sequences: &[u64]) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame::push(&mut bytes, FrameKind::Welcome, 0, 0, &Welcome::default().to_bytes());
        frame::push(&mut bytes, FrameKind::Ping, 0, 1, &[0; 8]);
        for sequence in sequences {
            frame::push(&mut bytes, FrameKind::Records, 0, *sequence, &sequence.to_le_bytes());
        }
        bytes
    }

    #[test]
    fn no_position_follows_a_missing_or_damaged_frame() {
        assert_eq!(positions(&stream(&[1, 2, 4])), [1, 2]);
        for bit in 0..stream(&[1]).len() * 8 {
            let mut damaged = stream(&[1, 2]);
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(positions(&damaged).is_empty(), "bit {bit}");
        }
    }
}
