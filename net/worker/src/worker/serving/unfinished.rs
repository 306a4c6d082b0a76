//! Decides how a worker waits for the rest of a request.
//!
//! The cheapest way is to leave the socket alone until the whole value has arrived. But a client
//! with Nagle's algorithm holds back the end of a request until its start is acknowledged, and the
//! kernel delays that by 40 ms. A server cannot see which clients do. So each part is read and
//! acknowledged at once, and only a long-lived connection gets a trial of the cheap way.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use ringcache_uring::connection::ConnectionId;

/// The longest time that a socket is left alone. A client may serve many other connections first.
const DEFERRAL: Duration = Duration::from_millis(4);
/// A client that needs longer for the rest of its request was not waiting for the acknowledgement.
const REACTION_TIME_MAX: Duration = Duration::from_millis(40);
/// Nagle's algorithm holds back less than a segment, which has at most this length.
const SEGMENT_BYTES_MAX: usize = 64 << 10;
/// Fewer bytes usually arrive together anyway. More would need a larger socket buffer.
const LOW_WATER_BYTES: RangeInclusive<usize> = 8 << 10..=128 << 10;
/// The credit that a deferral costs if it has delayed the client. Each part of a request earns one.
const DELAY_PRICE: i16 = 512;
/// The same if the client has paused, which a distant one also seems to do.
const PAUSE_PRICE: i16 = 32;
/// The most parts between two trials. Their distance doubles with each one that fails.
const TRIAL_DISTANCE_MAX: i16 = 32 * DELAY_PRICE;
/// Enough for a busy client that is late a few times.
const CREDIT_MAX: i16 = 4 * DELAY_PRICE;

/// The unfinished request of a connection, and how its earlier ones have arrived.
pub struct RequestWait {
    /// At least this many bytes of the request are missing. `None`: there is nothing to wait for.
    missing: Option<usize>,
    stage: WaitStage,
    /// Parts are deferred unless it is negative.
    credit: i16,
    trial_distance: i16,
    low_water: u32,
    is_queued: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitStage {
    Prompt,
    DeferredUntil(Duration),
    /// A deferral has expired. The rest of this request gets no other.
    OverdueSince(Duration),
}

/// The system calls that a socket needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketUpdate {
    /// The new value of `SO_RCVLOWAT`.
    pub low_water: Option<u32>,
    pub acknowledges: bool,
}

impl Default for RequestWait {
    fn default() -> Self {
        Self {
            missing: None,
            stage: WaitStage::Prompt,
            credit: -DELAY_PRICE,
            trial_distance: DELAY_PRICE,
            low_water: 1,
            is_queued: false,
        }
    }
}

impl RequestWait {
    fn finish(&mut self, now: Duration) -> SocketUpdate {
        if let WaitStage::OverdueSince(at) = std::mem::replace(&mut self.stage, WaitStage::Prompt) {
            self.credit = match self.credit {
                credit if now - at > REACTION_TIME_MAX => credit - PAUSE_PRICE,
                credit @ DELAY_PRICE.. => credit - DELAY_PRICE,
                _ => {
                    self.trial_distance = 2 * self.trial_distance.min(TRIAL_DISTANCE_MAX / 2);
                    -self.trial_distance
                }
            };
        }
        self.update(1, false)
    }

    fn await_rest(&mut self, missing: usize, now: Duration) -> SocketUpdate {
        if self.credit < 0 || matches!(self.stage, WaitStage::OverdueSince(_)) {
            let acknowledges = missing < SEGMENT_BYTES_MAX;
            self.credit += i16::from(acknowledges && self.credit < 0);
            return self.update(1, acknowledges);
        }
        self.credit = CREDIT_MAX.min(self.credit + 1);
        self.stage = WaitStage::DeferredUntil(now + DEFERRAL);
        let (least, most) = LOW_WATER_BYTES.into_inner();
        self.update(if missing < least { 1 } else { missing.min(most) as u32 }, false)
    }

    fn update(&mut self, low_water: u32, acknowledges: bool) -> SocketUpdate {
        let has_changed = std::mem::replace(&mut self.low_water, low_water) != low_water;
        SocketUpdate { low_water: has_changed.then_some(low_water), acknowledges }
    }
}

/// The unfinished requests of a worker. Call [`UnfinishedRequests::note`] after each call into a
/// session. At the end of a turn, [review](UnfinishedRequests::review) the
/// [next](UnfinishedRequests::next) connection until either method returns `None`.
#[derive(Default)]
pub struct UnfinishedRequests {
    /// The connections whose request has changed in this turn.
    changed: Vec<ConnectionId>,
    /// The deferrals of the last [`DEFERRAL`] with their ends, oldest first. Most are outdated.
    deferred: VecDeque<(ConnectionId, Duration)>,
}

impl UnfinishedRequests {
    #[inline]
    pub fn note(&mut self, id: ConnectionId, wait: &mut RequestWait, missing: Option<usize>) {
        wait.missing = missing;
        if (missing.is_some() || wait.stage != WaitStage::Prompt) && !wait.is_queued {
            wait.is_queued = true;
            self.changed.push(id);
        }
    }

    #[inline]
    pub fn next(&self) -> Option<ConnectionId> {
        self.changed.last().or(self.deferred.front().map(|(id, _)| id)).copied()
    }

    /// A connection that is gone has no `wait`.
    pub fn review(
        &mut self,
        wait: Option<&mut RequestWait>,
        now: Duration,
    ) -> Option<SocketUpdate> {
        let Some(id) = self.changed.pop() else { return self.expire(wait, now) };
        let Some(wait) = wait else { return Some(SocketUpdate::default()) };
        wait.is_queued = false;
        let Some(missing) = wait.missing else { return Some(wait.finish(now)) };
        let update = wait.await_rest(missing, now);
        if let WaitStage::DeferredUntil(end) = wait.stage {
            self.deferred.push_back((id, end));
        }
        Some(update)
    }

    fn expire(&mut self, wait: Option<&mut RequestWait>, now: Duration) -> Option<SocketUpdate> {
        let (_, end) = *self.deferred.front()?;
        let silent = wait.filter(|it| it.stage == WaitStage::DeferredUntil(end));
        if silent.is_some() && now < end {
            return None;
        }
        self.deferred.pop_front();
        let Some(wait) = silent else { return Some(SocketUpdate::default()) };
        wait.stage = WaitStage::OverdueSince(now);
        Some(wait.update(1, true))
    }

    #[inline]
    pub fn has_work(&self) -> bool {
        !self.changed.is_empty()
    }

    #[inline]
    pub fn next_timeout(&self, now: Duration) -> Option<Duration> {
        self.deferred.front().map(|(_, end)| end.saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_micros(100);

    /// A worker with one client, and that client's socket.
    struct Model {
        requests: UnfinishedRequests,
        wait: RequestWait,
        now: Duration,
        low_water: u32,
    }

    impl Model {
        fn new() -> Self {
            let (requests, wait) = Default::default();
            Self { requests, wait, now: Duration::ZERO, low_water: 1 }
        }

        /// Returns whether the turn has acknowledged.
        fn end_turn(&mut self) -> bool {
            let mut has_acknowledged = false;
            while let Some(update) = self.requests.review(Some(&mut self.wait), self.now) {
                self.low_water = update.low_water.unwrap_or(self.low_water);
                has_acknowledged |= update.acknowledges;
            }
            has_acknowledged
        }

        fn receive(&mut self, after: Duration, missing: Option<usize>) -> bool {
            self.now += after;
            self.requests.note(ConnectionId::from_bits(0), &mut self.wait, missing);
            let has_acknowledged = self.end_turn();
            assert!(self.low_water as usize <= missing.unwrap_or(0).max(1));
            has_acknowledged
        }

        /// Sends a request in two parts. With a `reaction` time, the second one waits for the
        /// acknowledgement. Returns whether that was deferred.
        fn store(&mut self, reaction: Option<Duration>) -> bool {
            let is_deferred = !self.receive(MOMENT, Some(30_000));
            assert_eq!(self.low_water, if is_deferred { 30_000 } else { 1 });
            if is_deferred && reaction.is_some() {
                self.now += self.requests.next_timeout(self.now).unwrap();
                assert!(self.end_turn() && self.low_water == 1);
                assert!(self.receive(MOMENT, Some(20_000)), "a request waits only once");
            }
            assert!(!self.receive(reaction.unwrap_or(MOMENT), None));
            assert_eq!(self.requests.next_timeout(self.now), None);
            is_deferred
        }
    }

    #[test]
    fn a_client_that_needs_acknowledgements_is_tried_ever_more_rarely() {
        let mut model = Model::new();
        let delayed: Vec<_> = (0..50_000).filter(|_| model.store(Some(MOMENT))).collect();
        assert_eq!(delayed, [512, 1537, 3586, 7683, 15_876, 32_261, 48_646]);
    }

    #[test]
    fn a_client_that_needs_them_at_times_is_rarely_delayed() {
        for period in [2, 7, 100, 511, 600] {
            let (mut model, needs) = (Model::new(), |number: i32| number % period == 0);
            let is_delayed = |at: &i32| model.store(needs(*at).then_some(MOMENT)) && needs(*at);
            assert!((0..100_000).filter(is_delayed).count() <= 100_000 / 512, "{period}");
        }
    }

    #[test]
    fn a_client_that_only_pauses_needs_none() {
        let mut model = Model::new();
        let pause = |number: i32| (number % 100 == 0).then_some(Duration::from_secs(1));
        assert_eq!((0..10_000).filter(|at| !model.store(pause(*at))).count(), 512);
    }

    #[test]
    fn a_closed_connection_leaves_no_timer() {
        let mut model = Model::new();
        while model.receive(MOMENT, Some(10_000)) {}
        assert_eq!(model.requests.review(None, model.now), Some(SocketUpdate::default()));
        assert!(model.requests.next().is_none());
    }
}
