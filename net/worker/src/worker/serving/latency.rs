//! Measures how long a sample of the requests takes (`docs/decisions/0041-latency.md`).
//!
//! A measurement lasts from the start of the turn that receives a request until its reply is handed
//! to the driver. So it includes the wait for other clients, workers, replicas and nodes. Requests
//! that arrive together are measured as one. A request that is not sampled costs a decrement and
//! two branches.

use std::time::Duration;

use ringcache_protocol::session::Session;
use ringcache_protocol::wire::peek::{self, CommandKind};

use crate::counters::Counters;

/// Target number of samples per second. Below this rate, every request is measured.
const SAMPLES_PER_SECOND: u32 = 1000;
const STRIDE_MAX: u32 = 4096;

/// The measurement of a connection's request.
#[derive(Clone, Copy)]
pub struct Timing {
    /// The start time, from [`micros`].
    began: u32,
    /// The number of requests that this one represents.
    weight: u16,
    kind: CommandKind,
    /// More requests have arrived, so the session may never be idle.
    is_pipelined: bool,
}

/// Chooses the requests that a worker measures.
pub struct LatencySampler {
    /// The start of the current turn. The worker sets it.
    pub turn_began: Duration,
    /// Receives left until the next sample. It counts down from `distance`.
    countdown: u32,
    distance: u32,
    /// The average distance.
    stride: u32,
    /// Samples since `stride` last changed, and receives in this second.
    samples: u32,
    receives: u32,
    random: u32,
}

impl Default for LatencySampler {
    fn default() -> Self {
        Self {
            turn_began: Duration::ZERO,
            countdown: 1,
            distance: 1,
            stride: 1,
            samples: 0,
            receives: 0,
            random: 1,
        }
    }
}

impl LatencySampler {
    /// Counts a receive, and starts a measurement if one is due. Call it before the session gets
    /// the input.
    #[inline]
    pub fn note_input(&mut self, timing: &mut Option<Timing>, session: &Session, input: &[u8]) {
        self.countdown -= 1;
        if self.countdown == 0 || timing.is_some() {
            self.update(timing, session, input);
        }
    }

    #[cold]
    fn update(&mut self, timing: &mut Option<Timing>, session: &Session, input: &[u8]) {
        let (began, is_idle) = (micros(self.turn_began), session.is_idle());
        match timing {
            Some(running) if session.writes_waiting() > 0 => running.is_pipelined = true,
            // The rest of a request has arrived. Waiting for the client does not count.
            Some(running) if !is_idle => running.began = began,
            // The request of an earlier turn had no reply.
            Some(running) if running.began != began => *timing = None,
            _ => {}
        }
        if self.countdown == 0 {
            let weight = self.choose_next() as u16;
            if is_idle && timing.is_none() {
                *timing = peek::kind(input).map(|kind| Timing {
                    began,
                    weight,
                    kind,
                    is_pipelined: false,
                });
            }
        }
    }

    /// Sets the countdown, and returns the length of the previous one.
    fn choose_next(&mut self) -> u32 {
        self.receives = self.receives.saturating_add(self.distance);
        self.samples += 1;
        if self.samples >= 2 * SAMPLES_PER_SECOND {
            (self.stride, self.samples) = (STRIDE_MAX.min(self.stride * 8), 0);
        }
        // With a fixed distance, a client that alternates two commands would show only one of them.
        self.random = self.random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        self.countdown = 1 + (self.random >> 16) % (2 * self.stride - 1);
        std::mem::replace(&mut self.distance, self.countdown)
    }

    /// Adapts to the load. Call this once per second.
    pub fn adapt(&mut self) {
        self.stride = (self.receives / SAMPLES_PER_SECOND).clamp(1, STRIDE_MAX);
        (self.samples, self.receives) = (0, 0);
        if self.countdown >= 2 * self.stride {
            (self.countdown, self.distance) = (self.stride, self.stride);
        }
    }

    /// Records the measurement if its reply is complete. Call it when a connection with a
    /// measurement sends replies.
    #[cold]
    pub fn note_output(
        timing: &mut Option<Timing>,
        session: &Session,
        counters: &Counters,
        now: impl FnOnce() -> Duration,
    ) {
        if let Some(done) =
            timing.take_if(|timing| timing.is_pipelined || session.writes_waiting() == 0)
        {
            let micros = micros(now()).wrapping_sub(done.began);
            counters.latency[done.kind as usize].record(micros.into(), done.weight.into());
        }
    }
}

/// A time in microseconds. They wrap around every 71 minutes.
fn micros(at: Duration) -> u32 {
    at.as_micros() as u32
}

#[cfg(test)]
mod tests {
    use ringcache_monitor::latency::LatencySums;

    use super::*;

    #[test]
    fn few_samples_estimate_alternating_commands() {
        let (mut sampler, session, counters) =
            (LatencySampler::default(), Session::new(), Counters::default());
        let mut samples = 0;
        for _second in 0..5 {
            for input in [&b"get k\r\n"[..], b"delete k\r\n"].repeat(100_000) {
                let mut timing = None;
                sampler.note_input(&mut timing, &session, input);
                samples += u32::from(timing.is_some());
                LatencySampler::note_output(&mut timing, &session, &counters, Duration::default);
            }
            sampler.adapt();
        }
        assert!(samples < 12 * SAMPLES_PER_SECOND, "{samples}");
        for kind in [CommandKind::Get, CommandKind::Delete] {
            let sums = LatencySums::of([&counters.latency[kind as usize]].into_iter());
            assert!(sums.buckets.iter().sum::<u64>().abs_diff(500_000) < 25_000, "{sums:?}");
        }
    }
}
