//! The records per slot that this node serves, from which an overview computes the records of the
//! cluster. During a move, and until its source has cleared the slots, two primaries have the same
//! records, so the sum of their counters would be too high.
//!
//! The engine has no counter per slot. While the node may have records of slots that it does not
//! serve, each worker therefore takes a small sample per second. The sample is spread over all
//! hashes, because slots are copied and cleared in the order of the hashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ringcache_engine::{HashRange, ShardId, SlotCursor};
use ringcache_worker::routes::Routes;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::{ShardContext, TaskSender};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// A worker's sample consists of this many ranges of hashes, with about this many records in each.
const RANGES: u64 = 32;
const RANGE_RECORDS: u64 = 32;

/// Follows the records per served slot. It never waits for a worker.
#[derive(Default)]
pub(super) struct RecordDensity {
    per_slot: Option<f64>,
    /// The workers are done when this is the only reference.
    pending: Option<Arc<ServedSample>>,
    /// The routes of the last sample, its time, and whether it found records of other slots.
    last: Option<(Arc<Routes>, Instant, bool)>,
}

/// The sum of all workers' samples.
struct ServedSample {
    routes: Arc<Routes>,
    served_records: AtomicU64,
    has_others: AtomicBool,
}

impl RecordDensity {
    /// Returns the latest value; `None` if the node serves no slot. Call this several times per
    /// second.
    pub(super) fn update(
        &mut self,
        shared: &Arc<WorkerShared>,
        tasks: &TaskSender,
        routes: Arc<Routes>,
        has_moves: bool,
    ) -> Option<f64> {
        if let Some(sample) = self.pending.take() {
            match Arc::try_unwrap(sample) {
                Ok(ServedSample { routes, served_records, has_others }) => {
                    self.per_slot = per_slot(served_records.into_inner(), &routes);
                    self.last = Some((routes, Instant::now(), has_others.into_inner()));
                }
                Err(sample) => self.pending = Some(sample),
            }
            return self.per_slot;
        }
        match self.last.as_ref().filter(|(sampled, ..)| Arc::ptr_eq(sampled, &routes)) {
            _ if routes.served.is_empty() => self.per_slot = None,
            Some((_, _, false)) if !has_moves => {
                self.per_slot = per_slot(shared.engine.node_stats().items, &routes);
            }
            Some((_, at, _)) if at.elapsed() < SAMPLE_EVERY => {}
            _ => self.pending = Some(ServedSample::start(shared, tasks, routes)),
        }
        self.per_slot
    }
}

fn per_slot(records: u64, routes: &Routes) -> Option<f64> {
    (!routes.served.is_empty()).then(|| records as f64 / f64::from(routes.served.len()))
}

impl ServedSample {
    fn start(shared: &Arc<WorkerShared>, tasks: &TaskSender, routes: Arc<Routes>) -> Arc<Self> {
        let sample = Arc::new(Self { routes, served_records: 0.into(), has_others: false.into() });
        for worker in 0..tasks.workers() {
            let records = shared.engine.stats(ShardId(worker)).items;
            let step = records.div_ceil(RANGES * RANGE_RECORDS).max(1);
            let ranges: Vec<_> =
                HashRange::parts((RANGES * step) as u32).step_by(step as usize).collect();
            let (sample, shared) = (Arc::clone(&sample), Arc::clone(shared));
            // Moved slots may be cleared before the task runs, so it counts again.
            let records = move || shared.engine.stats(ShardId(worker)).items;
            // A worker that has exited drops the task, and its reference with it.
            let _ = tasks.send(worker, Box::new(move |it| sample.add(it, &ranges, records())));
        }
        sample
    }

    fn add(&self, worker: &ShardContext<'_>, ranges: &[HashRange], records: u64) {
        let (mut visited, mut others) = (0, 0);
        for range in ranges {
            SlotCursor::within(*range).in_memory().visit(worker.shard, worker.now, |record| {
                visited += 1;
                others += u64::from(!self.routes.served.has(record.slot()));
                true
            });
        }
        let served = records - records * others / u64::max(visited, 1);
        self.served_records.fetch_add(served, Ordering::Relaxed);
        self.has_others.fetch_or(others > 0, Ordering::Relaxed);
    }
}
