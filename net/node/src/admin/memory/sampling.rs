//! Samples the records of this node, in short steps on its workers.
//!
//! Small records are taken in the order of their hashes, until the shares are precise enough. Large
//! ones are sampled by their size, because a few of them can take most of the memory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_engine::{
    CompressionTrial, Engine, HashRange, LargeRecordCursor, Now, RecordRef, SlotCursor,
    TrialOutcome,
};
use ringcache_monitor::key_text;
use ringcache_monitor::memory::{
    Census, CompressionEstimate, FlashUsage, MemoryQuery, MemoryReport, SampledRecord,
    UncompressedBytes,
};
use ringcache_monitor::prefixes::PrefixRule;
use ringcache_worker::routes::Routes;
use ringcache_worker::tasks::{ShardContext, Stopped, TaskSender};

/// Records of one step, which the clients of a worker wait for.
const STEP_RECORDS: u32 = 96;
/// Steps whose keys decide where prefixes end.
const PREFIX_STEPS: u16 = 32;
/// Records between two checks whether the sample is large enough.
const ROUND_RECORDS: u64 = 10_000;
/// Bounds of the small records to visit. A node with fewer than the minimum is counted exactly.
const RECORDS_MIN: u64 = 100_000;
const RECORDS_MAX: u64 = 2_000_000;
/// Records on flash between two checks of the time, and the most rounds.
const FLASH_ROUND_RECORDS: u64 = 250;
const FLASH_ROUNDS_MAX: u32 = 40;
/// The standard error of a share at which the sample is large enough.
const SHARE_ERROR_MAX: f64 = 0.004;
/// No round begins after this time.
const TIME_MAX: Duration = Duration::from_millis(1200);

/// Samples all live records, or with `routes` those that this node serves.
pub(super) fn sample(
    engine: &Engine,
    tasks: &TaskSender,
    query: MemoryQuery,
    routes: Option<Arc<Routes>>,
) -> Result<MemoryReport, Stopped> {
    let began = Instant::now();
    let rule = prefix_rule(tasks, query)?;
    let new_tally = || {
        Box::new(Tally {
            census: Census::new(rule.clone()),
            routes: routes.clone(),
            // The page renews its report all the time, and a trial takes a training.
            trial: (!query.is_for_page).then(CompressionTrial::default),
            unused_exceptions: engine.plain_prefixes().to_vec(),
        })
    };
    let (mut large, mut small) = (new_tally(), new_tally());
    for worker in 0..tasks.workers() {
        large = large.scan(tasks, worker, LargeRecordCursor::default(), Tally::step_large)?;
    }
    let records = engine.node_stats().items;
    let flash = engine.flash_stats().map(FlashUsage::of);
    let records = records.saturating_sub(flash.unwrap_or_default().records);
    let (rounds, mut fraction) = (records.div_ceil(ROUND_RECORDS).max(1) as u32, 0.0);
    for (round, range) in (1_u32..).zip(HashRange::parts(rounds)) {
        for worker in 0..tasks.workers() {
            small = small.scan(
                tasks,
                worker,
                SlotCursor::within(range).in_memory(),
                Tally::step_small,
            )?;
        }
        fraction = f64::from(round) / f64::from(rounds);
        let visited = u64::from(round) * ROUND_RECORDS;
        let is_precise = small.census.share_error(fraction) <= SHARE_ERROR_MAX;
        if visited >= RECORDS_MIN && is_precise
            || visited >= RECORDS_MAX
            || began.elapsed() > TIME_MAX
        {
            break;
        }
    }
    let mut report = small.census.into_report(fraction);
    let of_large = large.census.into_report(1.0);
    let trials = small.trial.as_ref().zip(large.trial.as_ref());
    let outcome = trials.map(|(small, large)| {
        CompressionTrial::evaluate(&[(small, report.total.bytes), (large, of_large.total.bytes)])
    });
    report.add(of_large);
    if let Some(outcome) = outcome.filter(|_| report.total.records > 0) {
        small.unused_exceptions.retain(|prefix| large.unused_exceptions.contains(prefix));
        report.uncompressed =
            Some(uncompressed(&outcome, report.total.bytes, &small.unused_exceptions));
        let gain = outcome.gain(report.total.ratio());
        let estimate = CompressionEstimate { nodes: 1, gain, hit_ratio: None };
        report.compression = (!engine.compression_stats().is_on).then_some(estimate);
    }
    if let Some(flash) = flash {
        report.add(sample_flash(new_tally(), tasks, flash)?);
    }
    Ok(report)
}

fn prefix_rule(tasks: &TaskSender, query: MemoryQuery) -> Result<PrefixRule, Stopped> {
    let (delimiter, mut keys) = (query.delimiter.unwrap_or_default(), Vec::new());
    if query.depth != 1 || query.is_unsplit {
        return Ok(PrefixRule::fixed(delimiter, query.depth));
    }
    for range in HashRange::parts(PREFIX_STEPS.div_ceil(tasks.workers()).into()) {
        for worker in 0..tasks.workers() {
            keys.extend(tasks.run_on(worker, move |worker| {
                let mut keys = Vec::new();
                SlotCursor::within(range).in_memory().visit(worker.shard, worker.now, |record| {
                    keys.push((record.key().to_vec(), record.footprint() as u64));
                    keys.len() < STEP_RECORDS as usize
                });
                keys
            })?);
        }
    }
    Ok(PrefixRule::fitted(delimiter, &keys))
}

fn uncompressed(outcome: &TrialOutcome, all_bytes: u64, unused: &[Vec<u8>]) -> UncompressedBytes {
    let bytes = |share: f64| (share * all_bytes as f64) as u64;
    UncompressedBytes {
        not_needed: bytes(outcome.packable),
        savable: bytes(outcome.savable),
        incompressible: bytes(outcome.incompressible),
        too_short: bytes(outcome.too_short),
        too_long: bytes(outcome.too_long),
        excepted: bytes(outcome.excepted),
        unused_exceptions: unused.iter().map(|prefix| key_text::escape(prefix)).collect(),
    }
}

/// Samples the records on flash. Each one costs a read from the disk.
fn sample_flash(
    mut tally: Box<Tally>,
    tasks: &TaskSender,
    usage: FlashUsage,
) -> Result<MemoryReport, Stopped> {
    let (began, mut fraction) = (Instant::now(), 0.0);
    let rounds = usage.records.div_ceil(FLASH_ROUND_RECORDS).max(1) as u32;
    for (round, range) in (1..=FLASH_ROUNDS_MAX).zip(HashRange::parts(rounds)) {
        for worker in 0..tasks.workers() {
            tally = tally.scan(tasks, worker, SlotCursor::within(range), Tally::step_flash)?;
        }
        fraction = f64::from(round) / f64::from(rounds);
        if began.elapsed() > TIME_MAX {
            break;
        }
    }
    let report = tally.census.into_report(fraction);
    let usage = FlashUsage { records: report.total.records, bytes: report.total.bytes, ..usage };
    Ok(MemoryReport { flash: Some(usage), ..report })
}

/// A census that travels between this thread and the workers.
struct Tally {
    census: Census,
    trial: Option<CompressionTrial>,
    unused_exceptions: Vec<Vec<u8>>,
    routes: Option<Arc<Routes>>,
}

impl Tally {
    /// Runs `step` on a worker until it returns false.
    fn scan<C: Send + 'static>(
        mut self: Box<Self>,
        tasks: &TaskSender,
        worker: u16,
        mut cursor: C,
        step: fn(&mut Self, &mut C, &ShardContext<'_>) -> bool,
    ) -> Result<Box<Self>, Stopped> {
        let mut has_more = true;
        while has_more {
            (has_more, self, cursor) = tasks.run_on(worker, move |context| {
                (step(&mut self, &mut cursor, context), self, cursor)
            })?;
        }
        Ok(self)
    }

    fn step_large(&mut self, cursor: &mut LargeRecordCursor, worker: &ShardContext<'_>) -> bool {
        let now = worker.now;
        cursor.visit(worker.shard, now, |record, weight| self.add(&record, now, weight))
    }

    fn step_small(&mut self, cursor: &mut SlotCursor, worker: &ShardContext<'_>) -> bool {
        let mut visited = 0;
        cursor.visit(worker.shard, worker.now, |record| {
            if !record.is_large() {
                self.add(&record, worker.now, 1);
            }
            visited += 1;
            visited < STEP_RECORDS
        });
        !cursor.is_done()
    }

    fn step_flash(&mut self, cursor: &mut SlotCursor, worker: &ShardContext<'_>) -> bool {
        let mut visited = 0;
        cursor.visit(worker.shard, worker.now, |record| {
            if record.is_on_flash() {
                self.add(&record, worker.now, 1);
            }
            visited += 1;
            visited < STEP_RECORDS
        });
        !cursor.is_done()
    }

    fn add(&mut self, record: &RecordRef<'_>, now: Now, weight: u64) {
        if self.routes.as_ref().is_some_and(|routes| !routes.served.has(record.slot())) {
            return;
        }
        let sampled = SampledRecord {
            key: record.key(),
            value_bytes: record.value().len(),
            bytes: record.footprint() - record.saved_bytes(),
            saved_bytes: record.saved_bytes(),
            ttl_seconds: record.expiry().left(now),
            is_read: record.fetched(),
        };
        self.census.add(sampled, weight);
        self.trial.iter_mut().for_each(|trial| record.sample_into(trial, weight));
        self.unused_exceptions.retain(|prefix| !record.key().starts_with(prefix));
    }
}
