//! Counters of replication links, for statistics and `ringctl status`. The link's worker writes
//! them, any thread may read them.

use std::array;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ringcache_engine::{Counter, Now, OncePerSecond, Version};

use crate::history::Cause;
use crate::wire::liveness::Moment;

/// Buckets for each doubling of the lag.
const BUCKETS_PER_DOUBLING: u64 = 4;
/// Number of buckets: for up to 2^22 milliseconds, more than an hour, with an error of at most a
/// quarter.
const BUCKETS: usize = 22 * BUCKETS_PER_DOUBLING as usize;
/// The value of `lag_records` until the replica has reported a position.
const UNKNOWN: u64 = u64::MAX;

/// A histogram of the lag of acknowledgements, in milliseconds. `hdrhistogram` would need a lock,
/// because one thread writes while others read.
#[derive(Debug)]
pub struct LagHistogram([Counter; BUCKETS]);

impl Default for LagHistogram {
    fn default() -> Self {
        Self(array::from_fn(|_| Counter::default()))
    }
}

impl LagHistogram {
    fn record(&self, millis: u64) {
        self.0[bucket_of(millis)].add(1);
    }
}

/// The bucket of a lag: one for each of the first values, then four for each doubling.
fn bucket_of(millis: u64) -> usize {
    if millis < BUCKETS_PER_DOUBLING {
        return millis as usize;
    }
    let doubling = millis.ilog2() as usize - 2;
    let step = (millis >> doubling) as usize;
    (doubling * BUCKETS_PER_DOUBLING as usize + step).min(BUCKETS - 1)
}

/// The largest lag in a bucket.
fn upper_bound(bucket: usize) -> u64 {
    let (doubling, step) =
        (bucket as u64 / BUCKETS_PER_DOUBLING, bucket as u64 % BUCKETS_PER_DOUBLING);
    match doubling {
        0 => step,
        _ => ((step + BUCKETS_PER_DOUBLING + 1) << (doubling - 1)) - 1,
    }
}

/// Bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkRates {
    /// The new records that a follower needs.
    pub writes: u64,
    /// What it has received.
    pub link: u64,
}

/// Counters of a [`LogSender`](crate::log_sender::LogSender).
#[derive(Debug)]
pub struct SenderCounters {
    /// The replica has applied everything up to this version.
    pub position: AtomicU64,
    /// Its acknowledgements. Unlike the position, their number also rises while it is behind.
    pub acknowledgements: AtomicU64,
    /// 1 if the replica has a full copy.
    pub following: AtomicU64,
    /// Changes that the replica has not acknowledged. `UNKNOWN` before its first position.
    lag_records: AtomicU64,
    /// The replica has every change up to this time: [`Moment::at`] in milliseconds.
    applied_millis: AtomicU64,
    /// Number of bytes in flight.
    pub unacknowledged_bytes: AtomicU64,
    /// Round-trip time in microseconds.
    pub round_trip_us: AtomicU64,
    /// The lowest round-trip time so far, which approximates the delay without queueing. `u64::MAX`
    /// before the first.
    pub round_trip_min_us: AtomicU64,
    /// Bytes of records before compression.
    pub record_bytes: Counter,
    /// Bytes of frames with records.
    pub sent_bytes: Counter,
    /// Batches that were sent.
    pub batches: Counter,
    /// Batches that arrived damaged.
    pub nacks: Counter,
    /// Links that resumed without a new full copy.
    pub resumes: Counter,
    /// Full copies by cause.
    pub copies: [Counter; Cause::ALL.len()],
    /// The lag of each acknowledgement.
    pub lags: LagHistogram,
    hits_percent: AtomicU64,
    /// Whether the other end is a replica of a release that evicts by its own counts.
    pub evicts_alone: AtomicBool,
}

impl Default for SenderCounters {
    fn default() -> Self {
        Self {
            position: AtomicU64::default(),
            acknowledgements: AtomicU64::default(),
            following: AtomicU64::default(),
            lag_records: AtomicU64::new(UNKNOWN),
            applied_millis: AtomicU64::default(),
            unacknowledged_bytes: AtomicU64::default(),
            round_trip_us: AtomicU64::default(),
            round_trip_min_us: AtomicU64::new(u64::MAX),
            record_bytes: Counter::default(),
            sent_bytes: Counter::default(),
            batches: Counter::default(),
            nacks: Counter::default(),
            resumes: Counter::default(),
            copies: Default::default(),
            lags: LagHistogram::default(),
            hits_percent: AtomicU64::new(UNKNOWN),
            evicts_alone: AtomicBool::default(),
        }
    }
}

impl SenderCounters {
    pub(super) fn note_records(&self, record_bytes: usize, sent_bytes: usize) {
        self.batches.add(1);
        self.record_bytes.add(record_bytes as u64);
        self.sent_bytes.add(sent_bytes as u64);
    }

    pub(super) fn note_hits(&self, percent: u64) {
        self.hits_percent.store(percent, Ordering::Relaxed);
    }

    /// The estimated share of the shard's hits that the replica would have after a failover.
    pub fn hits_percent(&self) -> Option<u64> {
        Some(self.hits_percent.load(Ordering::Relaxed)).filter(|percent| *percent != UNKNOWN)
    }

    pub(super) fn note_nack(&self) {
        self.nacks.add(1);
    }

    pub(super) fn note_resume(&self) {
        self.resumes.add(1);
    }

    pub(super) fn note_copy(&self, cause: Cause) {
        self.copies[cause.number()].add(1);
    }

    /// Counts an acknowledgement. `applied` is the number of changes that the replica has applied,
    /// and the time ([`Moment::at`]) when the log had that many.
    pub(super) fn note_ack(
        &self,
        position: Version,
        applied: Option<(u64, Duration)>,
        round_trip: Option<Duration>,
        moment: Moment,
    ) {
        self.position.store(position.0, Ordering::Relaxed);
        if let Some(round_trip) = round_trip {
            let micros = round_trip.as_micros() as u64;
            let lowest = micros.min(self.round_trip_min_us.load(Ordering::Relaxed));
            self.round_trip_us.store(micros, Ordering::Relaxed);
            self.round_trip_min_us.store(lowest, Ordering::Relaxed);
        }
        // Frames without changes are acknowledged too, long after the last write.
        if let Some((_, at)) = applied
            && let millis = at.as_millis() as u64
            && self.applied_millis.swap(millis, Ordering::Relaxed) != millis
        {
            self.lags.record(moment.at.saturating_sub(at).as_millis() as u64);
        }
    }

    pub(super) fn note_lag(&self, records: u64) {
        self.lag_records.store(records, Ordering::Relaxed);
    }

    /// Notes a change that a borrower of the shard has made, until the owner counts it.
    pub fn note_unread(&self) {
        _ = self.lag_records.compare_exchange(0, 1, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Changes that the replica has not acknowledged. `None` before its first position.
    pub fn lag_records(&self) -> Option<u64> {
        Some(self.lag_records.load(Ordering::Relaxed)).filter(|records| *records != UNKNOWN)
    }

    /// How long the replica has been behind at the time `at` ([`Moment::at`]), in milliseconds.
    /// Zero if it has every change, `None` before its first position.
    pub fn lag_millis(&self, at: Duration) -> Option<u64> {
        match self.lag_records()? {
            0 => Some(0),
            _ => Some(
                (at.as_millis() as u64).saturating_sub(self.applied_millis.load(Ordering::Relaxed)),
            ),
        }
    }
}

/// Counters of a [`LogReceiver`](crate::log_receiver::LogReceiver).
#[derive(Debug, Default)]
pub struct ReceiverCounters {
    /// Everything up to this version has been applied.
    pub position: AtomicU64,
    /// Records that were applied.
    pub applied: Counter,
    /// Records that this node already had in the same or a newer version.
    pub older: Counter,
    /// Records that were not installed for lack of memory.
    pub no_memory: Counter,
    /// Records that were already corrupted when they were sent.
    pub damaged: Counter,
    /// Records that this node can't install, for example because they are too large.
    refused: Counter,
    refusals: OncePerSecond,
    /// Batches that arrived damaged.
    pub nacks: Counter,
    /// Bytes received on the link.
    pub received_bytes: Counter,
    /// Full copies that were completed.
    pub copies: Counter,
    /// 1 during a full copy.
    pub copying: AtomicU64,
    /// The lower half of the ID of the source's history. Zero before the source has sent it.
    pub history: AtomicU64,
}

impl ReceiverCounters {
    /// Counts a record that this node can't install, and logs it at most once per second.
    pub(super) fn note_refused(&self, now: Now, reason: &dyn Display) {
        self.refused.add(1);
        if let Some(unlogged) = self.refusals.admit(now.seconds) {
            tracing::error!(unlogged, "cannot install a record of the primary: {reason}");
        }
    }

    /// Records that this node can't install, for example because they are too large.
    pub fn refused(&self) -> u64 {
        self.refused.value()
    }
}

/// Totals of all links, including closed ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Totals {
    /// Sent: bytes of records before compression.
    pub record_bytes: u64,
    /// Sent: bytes of frames with records.
    pub sent_bytes: u64,
    /// Sent: batches that arrived damaged.
    pub nacks: u64,
    /// Sent: links that resumed without a new full copy.
    pub resumes: u64,
    /// Sent: full copies by cause.
    pub copies: [u64; Cause::ALL.len()],
    lags: [u64; BUCKETS],
    /// Received: records that were applied.
    pub applied: u64,
    /// Received: records that were not installed for lack of memory.
    pub no_memory: u64,
    /// Received: records that were already corrupted when they were sent.
    pub damaged_records: u64,
    /// Received: records that this node can't install.
    pub refused_records: u64,
    /// Received: batches that arrived damaged.
    pub damaged_batches: u64,
    /// Received: bytes.
    pub received_bytes: u64,
    /// Received: full copies that were completed.
    pub copies_received: u64,
}

impl Default for Totals {
    fn default() -> Self {
        Self {
            record_bytes: 0,
            sent_bytes: 0,
            nacks: 0,
            resumes: 0,
            copies: Default::default(),
            lags: [0; BUCKETS],
            applied: 0,
            no_memory: 0,
            damaged_records: 0,
            refused_records: 0,
            damaged_batches: 0,
            received_bytes: 0,
            copies_received: 0,
        }
    }
}

impl Totals {
    /// Adds the counters of a link to a replica.
    pub fn add_sender(&mut self, counters: &SenderCounters) {
        self.record_bytes += counters.record_bytes.value();
        self.sent_bytes += counters.sent_bytes.value();
        self.nacks += counters.nacks.value();
        self.resumes += counters.resumes.value();
        self.copies.iter_mut().zip(&counters.copies).for_each(|(sum, count)| *sum += count.value());
        self.lags.iter_mut().zip(&counters.lags.0).for_each(|(sum, count)| *sum += count.value());
    }

    /// Adds the counters of a link to a source.
    pub fn add_receiver(&mut self, counters: &ReceiverCounters) {
        self.applied += counters.applied.value();
        self.no_memory += counters.no_memory.value();
        self.damaged_records += counters.damaged.value();
        self.refused_records += counters.refused();
        self.damaged_batches += counters.nacks.value();
        self.received_bytes += counters.received_bytes.value();
        self.copies_received += counters.copies.value();
    }

    /// A percentile of the lag in milliseconds: `per_mille` is 990 for p99. It is at most a
    /// quarter too high. Zero if there were no acknowledgements.
    pub fn lag_millis(&self, per_mille: u64) -> u64 {
        let wanted = (self.lags.iter().sum::<u64>() * per_mille).div_ceil(1000).max(1);
        let mut seen = 0;
        let reached = self.lags.iter().position(|count| {
            seen += count;
            seen >= wanted
        });
        reached.map_or(0, upper_bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lags_are_reported_within_a_quarter() {
        for millis in (0..10_000).chain([1 << 20, 3_600_000]) {
            let estimate = upper_bound(bucket_of(millis));
            assert!(
                estimate >= millis && estimate <= millis + millis / 4,
                "{millis} is estimated as {estimate}"
            );
        }
        assert!((1..BUCKETS).all(|bucket| upper_bound(bucket) > upper_bound(bucket - 1)));
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn percentiles_include_all_links() {
        let mut totals = Totals::default();
        assert_eq!(totals.lag_millis(990), 0);
        for (count, millis) in [(98, 1), (1, 7), (1, 1_000)] {
            let counters = SenderCounters::default();
            (0..count).for_each(|_| counters.lags.record(millis));
            totals.add_sender(&counters);
        }
        assert_eq!((totals.lag_millis(500), totals.lag_millis(990)), (1, 7));
        assert!((1_000..1_250).contains(&totals.lag_millis(1000)));
    }

    #[test]
    fn a_write_counts_with_its_first_acknowledgement() {
        let (counters, mut totals) = (SenderCounters::default(), Totals::default());
        for at in [1002, 9000].map(Duration::from_millis) {
            let moment = Moment { now: ringcache_engine::Now::from_unix_millis(0), at };
            counters.note_ack(Version(1), Some((1, Duration::from_secs(1))), None, moment);
        }
        totals.add_sender(&counters);
        assert_eq!(totals.lag_millis(1000), 2);
    }
}
