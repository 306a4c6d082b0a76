//! One thread of the load generator. It sends requests on its connections through an io_uring ring,
//! and passes the replies to a [`ReplyChecker`].

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_test_support::server::ServerAddress;
use ringcache_uring::client_ring::{ClientRing, StreamHandler, TurnWait};
use rustls::ClientConfig;

use crate::encoder::Encoder;
use crate::error::BenchError;
use crate::figures::Figures;
use crate::progress::LoadProgress;
use crate::reply::Syntax;
use crate::reply_checker::{LoadConnection, PendingRequest, ReplyChecker};
use crate::schedule::Schedule;
use crate::tls::TlsSession;
use crate::values::Sizes;

/// When the next request is sent.
#[derive(Clone, Debug)]
pub enum LoopMode {
    /// Closed loop: as soon as a connection has fewer than `depth` requests in flight.
    Closed,
    /// Open loop: when the request is due. If every connection has `depth` requests in flight, it
    /// is sent later, but its latency still counts from the due time.
    Open(Schedule),
}

/// When to stop sending. The driver still waits for the replies to requests in flight. An open loop
/// also sends the requests that were due before the end. Without them, the longest latencies would
/// be missing.
#[derive(Clone, Copy, Debug)]
pub enum StopAfter {
    /// After this time.
    Elapsed(Duration),
    /// After this number of requests.
    Requests(u64),
}

/// How replies are read.
#[derive(Clone, Debug)]
pub enum ReplyMode {
    /// Parses and checks every reply.
    Parsed,
    /// Also compares every value with the expected one. The field has the expected lengths.
    Verified(Sizes),
    /// Only counts bytes. This is the cheapest client, to saturate a server.
    Blind,
}

/// How a load thread waits for replies and due times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdleStrategy {
    /// Polls during short pauses, and sleeps during longer ones. For a thread with a dedicated CPU.
    Adaptive,
    /// Never sleeps, so that latencies do not include the client's wake-up time.
    Poll,
    /// Always sleeps, because a server shares the CPU. If the client polled, the server would wait
    /// for the rest of a time slice, which would look like latency of the server.
    Sleep,
}

/// One load thread.
pub struct LoadDriver {
    /// How the thread waits.
    pub idle: IdleStrategy,
    /// The progress line, updated a few times per second.
    pub progress: LoadProgress,
    ring: ClientRing,
    load: LoadState,
}

/// The state of the stall detection and the progress line. Times count from the start of the run.
#[derive(Default)]
struct ObservedProgress {
    requests: u64,
    last_reply_at: Duration,
    shown: u64,
    shown_at: Duration,
}

/// The part of a driver that handles the events of the ring.
struct LoadState {
    connections: Vec<LoadConnection>,
    encoder: Encoder,
    is_blind: bool,
    depth: usize,
    checker: ReplyChecker,
    start: Instant,
    /// Whether each reply triggers the next request, as in a closed loop.
    refill: bool,
    /// Requests that may still be sent.
    remaining: u64,
    /// Requests in flight.
    in_flight: usize,
    failure: Option<BenchError>,
    /// The TLS state of each connection; empty without TLS.
    tls_sessions: Vec<TlsSession>,
    /// Requests that are not encrypted yet.
    plain: Vec<u8>,
}

impl LoadDriver {
    /// Connects to the server. Fails if the server or io_uring is not available.
    pub fn connect(
        target: &ServerAddress,
        connections: usize,
        depth: usize,
        syntax: Syntax,
        reply_mode: &ReplyMode,
        encoder: Encoder,
        tls: Option<&Arc<ClientConfig>>,
    ) -> Result<LoadDriver, BenchError> {
        let mut ring =
            ClientRing::new(connections).map_err(BenchError::os_error("cannot set up io_uring"))?;
        let mut tls_sessions = Vec::new();
        for _ in 0..connections {
            let mut socket = target.connect()?;
            if let Some(config) = tls {
                let handshake = TlsSession::handshake(socket, config);
                let (back, session) = handshake
                    .map_err(|source| BenchError::Disconnected { source: Some(source) })?;
                socket = back;
                tls_sessions.push(session);
            }
            ring.add(socket).map_err(BenchError::os_error("cannot receive"))?;
        }
        let verified = match reply_mode {
            ReplyMode::Verified(sizes) => Some(sizes.clone()),
            ReplyMode::Parsed | ReplyMode::Blind => None,
        };
        let load = LoadState {
            connections: std::iter::repeat_with(|| LoadConnection::new(syntax))
                .take(connections)
                .collect(),
            encoder,
            is_blind: matches!(reply_mode, ReplyMode::Blind),
            depth,
            checker: ReplyChecker::new(verified),
            start: Instant::now(),
            refill: false,
            remaining: 0,
            in_flight: 0,
            failure: None,
            tls_sessions,
            plain: Vec::new(),
        };
        Ok(LoadDriver {
            idle: IdleStrategy::Adaptive,
            progress: LoadProgress::hidden(),
            ring,
            load,
        })
    }

    /// Sends requests until the end of the run, waits for all replies, and returns the figures.
    pub fn run(
        &mut self,
        mut loop_mode: LoopMode,
        until: StopAfter,
    ) -> Result<Figures, BenchError> {
        let (limit, requests) = match until {
            StopAfter::Elapsed(limit) => (limit, u64::MAX),
            StopAfter::Requests(requests) => (Duration::MAX, requests),
        };
        self.load.begin(requests, matches!(loop_mode, LoopMode::Closed));
        if self.load.refill {
            self.prime();
        }
        let mut observed = ObservedProgress::default();
        let mut next_connection = 0;
        loop {
            let elapsed = self.load.start.elapsed();
            if elapsed >= limit {
                self.load.end(&loop_mode, elapsed - limit);
            }
            if self.load.remaining == 0 && self.load.in_flight == 0 {
                return Ok(self.finish(&loop_mode, &observed));
            }
            let mut wait = TurnWait::AtMost(
                POLL_INTERVAL.min(limit.saturating_sub(elapsed)).max(POLL_INTERVAL_MIN),
            );
            if let LoopMode::Open(schedule) = &mut loop_mode {
                self.send_due(schedule, &mut next_connection);
                wait = self.wait_for(schedule);
            }
            if self.idle == IdleStrategy::Poll {
                wait = TurnWait::Poll;
            }
            self.ring
                .turn(wait, &mut self.load)
                .map_err(BenchError::os_error("the ring failed"))?;
            if let Some(failure) = self.load.failure.take() {
                return Err(failure);
            }
            self.check_progress(&mut observed, elapsed)?;
        }
    }

    fn finish(&mut self, loop_mode: &LoopMode, observed: &ObservedProgress) -> Figures {
        let mut figures = self.load.checker.take();
        self.progress.add(figures.requests - observed.shown);
        if let LoopMode::Open(schedule) = loop_mode {
            figures.unsent = schedule.untaken();
        }
        figures
    }

    /// Fills every connection up to the depth.
    fn prime(&mut self) {
        let now_ns = self.load.now_ns();
        for number in 0..self.load.connections.len() {
            let load = &mut self.load;
            self.ring.output(number, |output| {
                load.write(number, output, |l, plain| l.fill(number, now_ns, plain))
            });
        }
    }

    /// Sends the requests that are due. Uses the connections in turn, except full ones.
    fn send_due(&mut self, schedule: &mut Schedule, next_connection: &mut usize) {
        let now_ns = self.load.now_ns();
        let connections = self.load.connections.len();
        while self.load.remaining > 0 && !self.is_full() {
            let free = (0..connections)
                .map(|step| (*next_connection + step) % connections)
                .find(|number| self.load.connections[*number].pending.len() < self.load.depth);
            let number = free.expect("not every connection is full");
            let Some(due_ns) = schedule.take(now_ns) else { return };
            *next_connection = (number + 1) % connections;
            let load = &mut self.load;
            self.ring.output(number, |output| {
                load.write(number, output, |l, plain| l.send(number, due_ns, plain))
            });
        }
    }

    /// Whether every connection has `depth` requests in flight.
    fn is_full(&self) -> bool {
        self.load.in_flight >= self.load.depth * self.load.connections.len()
    }

    /// Polls during short pauses, because a sleep would end after the next request is due.
    fn wait_for(&self, schedule: &Schedule) -> TurnWait {
        let now_ns = self.load.now_ns();
        let pause = schedule.pause(now_ns);
        if self.load.remaining == 0 || self.is_full() {
            TurnWait::AtMost(POLL_INTERVAL)
        } else if self.idle == IdleStrategy::Sleep && !pause.is_zero() {
            TurnWait::AtMost(pause.min(POLL_INTERVAL))
        } else if pause < SLEEP_MIN {
            TurnWait::Poll
        } else {
            TurnWait::AtMost((pause - SLEEP_MIN / 2).min(POLL_INTERVAL))
        }
    }

    /// Updates the progress line. Fails if there was no reply for [`STALL_MAX`].
    fn check_progress(
        &self,
        observed: &mut ObservedProgress,
        elapsed: Duration,
    ) -> Result<(), BenchError> {
        let requests = self.load.checker.figures.requests;
        if elapsed - observed.shown_at >= POLL_INTERVAL {
            self.progress.add(requests - observed.shown);
            (observed.shown, observed.shown_at) = (requests, elapsed);
        }
        if requests != observed.requests || self.load.in_flight == 0 {
            (observed.requests, observed.last_reply_at) = (requests, elapsed);
            return Ok(());
        }
        if elapsed - observed.last_reply_at < STALL_MAX {
            return Ok(());
        }
        let hint = if self.load.is_blind {
            " (--blind counts bytes: every key must be present, with values of the given length)"
        } else {
            ""
        };
        Err(BenchError::Stalled {
            in_flight: self.load.in_flight,
            seconds: STALL_MAX.as_secs(),
            hint,
        })
    }
}

impl LoadState {
    fn begin(&mut self, requests: u64, refill: bool) {
        self.start = Instant::now();
        self.checker.take();
        self.remaining = requests;
        self.refill = refill;
    }

    /// Stops sending, except for requests that were due before the end. `overtime` is the time
    /// since the end.
    fn end(&mut self, loop_mode: &LoopMode, overtime: Duration) {
        let is_done = match loop_mode {
            LoopMode::Closed => true,
            LoopMode::Open(schedule) => schedule.is_finished() || overtime >= OVERTIME_MAX,
        };
        if is_done {
            self.remaining = 0;
        }
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).expect("a run lasts less than 500 years")
    }

    fn fill(&mut self, number: usize, now_ns: u64, output: &mut Vec<u8>) {
        while self.remaining > 0 && self.connections[number].pending.len() < self.depth {
            self.send(number, now_ns, output);
        }
    }

    fn send(&mut self, number: usize, since_ns: u64, output: &mut Vec<u8>) {
        let connection = &mut self.connections[number];
        let expected = self.encoder.encode(output, &mut connection.requested_keys);
        connection.pending.push_back(PendingRequest::new(expected, since_ns));
        self.remaining -= 1;
        self.in_flight += 1;
    }
}

impl LoadState {
    /// Calls `encode` to append requests to `output`, and encrypts them if the connection uses TLS.
    fn write(
        &mut self,
        number: usize,
        output: &mut Vec<u8>,
        encode: impl FnOnce(&mut LoadState, &mut Vec<u8>),
    ) {
        if self.tls_sessions.is_empty() {
            return encode(self, output);
        }
        let mut plain = std::mem::take(&mut self.plain);
        encode(self, &mut plain);
        if let Err(source) = self.tls_sessions[number].encrypt(&plain, output) {
            self.fail(source);
        }
        plain.clear();
        self.plain = plain;
    }

    fn fail(&mut self, source: io::Error) {
        self.failure.get_or_insert(BenchError::Disconnected { source: Some(source) });
        self.remaining = 0;
    }

    fn handle_replies(&mut self, number: usize, bytes: &[u8], output: &mut Vec<u8>) {
        let now_ns = self.now_ns();
        let before = self.checker.figures.requests;
        let connection = &mut self.connections[number];
        let checked = if self.is_blind {
            self.checker.handle_blind(connection, bytes, now_ns)
        } else {
            self.checker.handle_replies(connection, bytes, now_ns)
        };
        self.in_flight -= usize::try_from(self.checker.figures.requests - before)
            .expect("at most the requests in flight");
        if let Err(failure) = checked {
            self.failure.get_or_insert(failure);
            self.remaining = 0;
        } else if self.refill {
            self.fill(number, now_ns, output);
        }
    }
}

impl StreamHandler for LoadState {
    fn handle_bytes(&mut self, number: usize, bytes: &[u8], output: &mut Vec<u8>) {
        if self.tls_sessions.is_empty() {
            return self.handle_replies(number, bytes, output);
        }
        let mut tls_sessions = std::mem::take(&mut self.tls_sessions);
        let decrypted = tls_sessions[number].decrypt(bytes);
        let mut plain = std::mem::take(&mut self.plain);
        let handled = decrypted.map(|bytes| self.handle_replies(number, bytes, &mut plain));
        if let Err(source) = handled.and_then(|()| tls_sessions[number].encrypt(&plain, output)) {
            self.fail(source);
        }
        plain.clear();
        (self.plain, self.tls_sessions) = (plain, tls_sessions);
    }

    fn handle_close(&mut self, _number: usize, source: Option<io::Error>) {
        self.failure.get_or_insert(BenchError::Disconnected { source });
        self.remaining = 0;
    }
}

/// How often a driver checks the clock and its progress while nothing arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest timeout of a turn, because zero would not sleep at all.
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(1);
/// A sleep shorter than this costs more than it saves.
const SLEEP_MIN: Duration = Duration::from_micros(100);
/// How long an open loop may still send due requests after its end.
const OVERTIME_MAX: Duration = Duration::from_secs(1);
/// A server that does not reply for this time has failed.
const STALL_MAX: Duration = Duration::from_secs(10);
