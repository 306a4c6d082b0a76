//! The heartbeat of a link: detects that the other end is silent, or that frames were lost.

use std::time::Duration;

use bytes::Buf;
use ringcache_engine::{ClockGap, Now, OncePerSecond, Seconds, WALL_SECONDS_MIN};

use crate::limits::LINK_TRICKLE_BYTES;
use crate::wire::frame::{self, FrameError, FrameKind};

/// The current time, which callers pass to the state machines of this crate.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// The clocks of the engine.
    pub now: Now,
    /// Monotonic time since a fixed but arbitrary start.
    pub at: Duration,
}

/// The heartbeat of a link. Sends a ping every quarter of the timeout, and reports a timeout if
/// nothing arrives.
///
/// - The other end returns the payload of a ping, which gives the round-trip time.
/// - A ping contains the clocks of its sender. The first one is sent before all records, so that
///   times to live can be converted to the clocks of the receiver.
/// - The sequence of a ping is the number of frames sent before it, except for pings and pongs. An
///   end that has received another number closes the link. Otherwise a lost frame would go
///   unnoticed until the next one arrives.
#[derive(Debug)]
pub struct Liveness {
    last_received: Duration,
    /// Bytes of an incomplete frame that arrived since `last_received`.
    trickled: usize,
    pinged_at: Option<Duration>,
    /// The payload of the last ping, until it is returned. Only one is stored, so pings take no
    /// memory.
    ping: Option<[u8; 8]>,
    timeout: Duration,
    round_trip: Option<Duration>,
    gap: ClockGap,
    /// By how many seconds the other end's steady clock was ahead in the ping with the lowest
    /// delay, and when that arrived.
    fastest: Option<(i64, Duration)>,
    warnings: OncePerSecond,
}

impl Liveness {
    /// Creates the heartbeat. It times out if nothing arrives for `timeout`.
    pub fn new(timeout: Duration, moment: Moment) -> Self {
        Self {
            last_received: moment.at,
            trickled: 0,
            pinged_at: None,
            ping: None,
            timeout,
            round_trip: None,
            gap: ClockGap::default(),
            fastest: None,
            warnings: OncePerSecond::default(),
        }
    }

    /// Resets the timeout.
    pub fn reset_timeout(&mut self, moment: Moment) {
        self.last_received = moment.at;
        self.trickled = 0;
    }

    /// Resets the timeout after `bytes` were received, unless these are only a few bytes of an
    /// incomplete frame. If part of a frame was lost, the following pings are mistaken for the rest
    /// of it and must not keep the link open.
    pub fn note_bytes(&mut self, bytes: usize, is_mid_frame: bool, moment: Moment) {
        self.trickled += bytes;
        if !is_mid_frame || self.trickled >= LINK_TRICKLE_BYTES {
            self.reset_timeout(moment);
        }
    }

    /// Whether the timeout has expired.
    pub fn has_expired(&self, moment: Moment) -> bool {
        moment.at.saturating_sub(self.last_received) > self.timeout
    }

    /// Processes a ping of the other end.
    pub fn handle_ping(&mut self, payload: &[u8], moment: Moment) -> Result<(), FrameError> {
        self.ping = Some(*payload.first_chunk().ok_or(FrameError::Malformed("too short"))?);
        let mut fields = payload;
        let (steady, wall) = (Seconds(fields.try_get_u32_le()?), Seconds(fields.try_get_u32_le()?));
        // Nodes never send a wall clock below this minimum, so such a ping contains no clocks.
        if wall.0 >= WALL_SECONDS_MIN {
            let delay = self.delay(steady, moment);
            let [steady, wall] = [steady, wall].map(|clock| Seconds(clock.0.saturating_add(delay)));
            let gap = ClockGap::between(steady, wall, moment.now);
            if !gap.is_near(self.gap) {
                self.gap = gap;
                if let Some(unlogged) = self.warnings.admit(moment.now.seconds) {
                    tracing::warn!(
                        seconds = gap.seconds(),
                        unlogged,
                        "clock skew between this node and the other node"
                    );
                }
            }
        }
        Ok(())
    }

    /// How many seconds longer this ping took than the fastest one. `steady` is the sender's steady
    /// clock, which is not affected when the system's time is set. Allows for a drift of one second
    /// per hour.
    fn delay(&mut self, steady: Seconds, moment: Moment) -> u32 {
        let ahead = i64::from(steady.0) - i64::from(moment.now.seconds.0);
        let delay = self.fastest.map_or(0, |(most, at)| {
            let hours = moment.at.saturating_sub(at).as_secs() / 3600;
            most - hours as i64 - ahead
        });
        if self.fastest.is_none() || delay <= 0 {
            self.fastest = Some((ahead, moment.at));
        }
        u32::try_from(delay.max(0)).unwrap_or(u32::MAX)
    }

    /// How far the clocks of the other node are ahead.
    pub fn gap(&self) -> ClockGap {
        self.gap
    }

    /// Answers the last ping, and sends a new one if it is due. `sent` is the number of frames sent
    /// so far, except for pings and pongs. Must only be called when the previous output has been
    /// sent. Cost: three comparisons.
    pub fn poll(&mut self, moment: Moment, sent: u64, out: &mut Vec<u8>) {
        if let Some(ping) = self.ping.take() {
            frame::push(out, FrameKind::Pong, 0, 0, &ping);
        }
        let pause = self.timeout / 4;
        if self.pinged_at.is_some_and(|pinged_at| moment.at.saturating_sub(pinged_at) < pause) {
            return;
        }
        self.pinged_at = Some(moment.at);
        let mut ping = [0; 8];
        ping[..4].copy_from_slice(&moment.now.seconds.0.to_le_bytes());
        ping[4..].copy_from_slice(&moment.now.wall.0.max(WALL_SECONDS_MIN).to_le_bytes());
        frame::push(out, FrameKind::Ping, 0, sent, &ping);
    }

    /// Processes the answer to the last ping.
    pub fn handle_pong(&mut self, moment: Moment) {
        self.round_trip = self.pinged_at.map(|pinged_at| moment.at.saturating_sub(pinged_at));
    }

    /// The time between the last ping and its answer.
    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringcache_engine::Now;

    use super::{ClockGap, LINK_TRICKLE_BYTES, Liveness, Moment, frame};

    fn moment(millis: u64) -> Moment {
        Moment {
            now: Now::from_unix_millis(1_800_000_000_000 + millis),
            at: Duration::from_millis(millis),
        }
    }

    #[test]
    fn pings_do_not_keep_a_link_with_an_incomplete_frame_open() {
        let mut liveness = Liveness::new(Duration::from_secs(1), moment(0));
        (1..=20).for_each(|ping| liveness.note_bytes(32, true, moment(50 * ping)));
        assert!(liveness.has_expired(moment(1_001)));
        liveness.note_bytes(LINK_TRICKLE_BYTES, true, moment(1_100));
        assert!(!liveness.has_expired(moment(2_000)), "data arrives, but slowly");
        liveness.note_bytes(32, false, moment(2_050));
        assert!(!liveness.has_expired(moment(3_050)));
    }

    #[test]
    fn a_delayed_ping_does_not_change_the_clock_gap() {
        let mut here = Liveness::new(Duration::from_secs(1), moment(0));
        let mut gap_after = |pinged_at, last_received| {
            let mut out = Vec::new();
            Liveness::new(Duration::from_secs(1), moment(pinged_at)).poll(
                moment(pinged_at),
                0,
                &mut out,
            );
            here.handle_ping(&out[frame::HEADER_BYTES..], moment(last_received)).expect("a ping");
            here.gap()
        };
        assert_eq!(gap_after(0, 10), ClockGap::default());
        assert_eq!(gap_after(20_000, 30_000), ClockGap::default(), "delayed by ten seconds");
        assert_eq!(gap_after(130_000, 30_100).seconds(), 100, "its clocks are ahead");
    }
}
