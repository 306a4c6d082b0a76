//! Clients that write to a primary, or to any node of a cluster, and check each reply against the
//! history of its key. Each has its own keys and one connection.
//!
//! ```text
//! ledger     the states that a key may have
//! records    values whose every byte can be checked
//! client     operations as requests, and replies as outcomes
//! writer     one client
//! ```

pub mod client;
pub mod ledger;
pub mod records;
mod writer;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::error::{KitError, or_panic};
use crate::lock;
use crate::server::{Server, ServerAddress};
use crate::wait::await_that;
use client::{OperationClient, unix_millis};
use ledger::{ClientOperation, History, HistoryMatch, ModelState, OperationOutcome};
use records::{FetchedRecord, ValueSizes, identify, key};
use writer::Writer;

/// What the writers do. The default is a light load for a test.
#[derive(Clone, Copy, Debug)]
pub struct WriterPlan {
    /// Number of writers.
    pub count: u32,
    /// Keys of each writer.
    pub keys: u32,
    /// The number of the first key, so that several sets of writers can share a cache.
    pub first_key: u32,
    /// The sizes of the values.
    pub sizes: ValueSizes,
    /// Maximum number of changes that a writer sends together.
    pub batch_max: u64,
    /// The time between two batches.
    pub pause: Duration,
    /// Whether each writer begins by storing each of its keys.
    pub fills: bool,
    /// Whether some records expire after a few seconds.
    pub has_short_expiries: bool,
    /// Whether nodes may replace each other at any time. That can undo writes that were in doubt,
    /// and evict the keys of writes that have failed.
    pub may_fail_over: bool,
    /// Whether nodes may evict records.
    pub may_evict: bool,
    /// Whether nodes may be full with `-M`. As in memcached, an `append` is then `NOT_STORED`.
    pub may_lack_memory: bool,
    /// Whether a read may miss a record that exists, as it does while a disk is stalled.
    pub may_miss: bool,
    /// Determines the operations.
    pub seed: u64,
}

impl Default for WriterPlan {
    fn default() -> Self {
        WriterPlan {
            count: 3,
            keys: 500,
            first_key: 0,
            sizes: ValueSizes::Small,
            batch_max: 4,
            pause: Duration::from_millis(3),
            fills: false,
            has_short_expiries: false,
            may_fail_over: true,
            may_evict: false,
            may_lack_memory: false,
            may_miss: false,
            seed: 1,
        }
    }
}

impl WriterPlan {
    /// The load of a fault campaign. It leaves most of the CPU time to the nodes.
    pub fn busy(count: u32, seed: u64) -> Self {
        let (sizes, pause) = (ValueSizes::Mixed, Duration::from_micros(200));
        let light = WriterPlan { count, sizes, pause, seed, ..WriterPlan::default() };
        WriterPlan { keys: 1_200, batch_max: 40, has_short_expiries: true, ..light }
    }
}

/// All writers of a run.
pub struct Writers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    plan: WriterPlan,
    /// Addresses of the nodes that accept writes. They change together with `epoch`.
    targets: Mutex<Vec<ServerAddress>>,
    epoch: AtomicU64,
    is_paused: AtomicBool,
    should_stop: AtomicBool,
    /// Number of values written so far, which makes each value unique.
    written: AtomicU64,
    /// Number of acknowledged changes so far.
    changes: AtomicU64,
    ledgers: Vec<Mutex<WriterLedger>>,
}

/// The keys of one writer, and what it has observed.
struct WriterLedger {
    histories: Vec<History>,
    report: WriterReport,
}

/// What writers have observed.
#[derive(Clone, Debug, Default)]
pub struct WriterReport {
    /// Number of operations by outcome.
    pub count: OutcomeCounts,
    /// Replies that contradict a history, or that no command should get.
    pub violations: Vec<String>,
    /// The indexes of the targets that have closed or refused a connection.
    pub failed_targets: BTreeSet<usize>,
    /// Connections that have ended.
    pub reconnections: u64,
    /// The slowest batch.
    pub longest_wait: Duration,
}

/// Number of operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Acknowledged, also reads.
    pub acked: u64,
    /// Answered with an error that leaves open whether they remain.
    pub in_doubt: u64,
    /// Refused because of another node.
    pub refused: u64,
    /// Refused for lack of memory.
    pub no_memory: u64,
    /// Without a reply.
    pub unanswered: u64,
}

impl OutcomeCounts {
    /// Operations that have failed, apart from those without memory.
    pub fn failed(&self) -> u64 {
        self.in_doubt + self.refused + self.unanswered
    }
}

/// The result of comparing a node's records with the histories.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discrepancies {
    /// Number of keys that exist.
    pub records: u64,
    /// When the missing operations were acknowledged, in Unix milliseconds. 0 for a record from
    /// before the last check.
    pub lost: Vec<u64>,
    /// The histories of the keys that are missing.
    pub gone: Vec<String>,
    /// The histories of the keys that have an earlier value.
    pub old: Vec<String>,
    /// Keys with values that they never had.
    pub violations: Vec<String>,
}

impl Writers {
    /// Starts the writers. Their connections are spread over `targets`, and a writer whose
    /// connection ends tries the next one. Without targets, they wait.
    pub fn start(plan: WriterPlan, targets: Vec<ServerAddress>) -> Writers {
        let histories = vec![History::new(ModelState::Absent); plan.keys as usize];
        let ledger = || WriterLedger { histories: histories.clone(), report: Default::default() };
        let shared = Arc::new(Shared {
            plan,
            targets: Mutex::new(targets),
            epoch: AtomicU64::new(1),
            is_paused: AtomicBool::new(false),
            should_stop: AtomicBool::new(false),
            written: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            ledgers: (0..plan.count).map(|_| Mutex::new(ledger())).collect(),
        });
        let threads = (0..plan.count).map(|index| {
            let writer = Writer::new(Arc::clone(&shared), index);
            std::thread::spawn(move || writer.run())
        });
        Writers { threads: threads.collect(), shared }
    }

    /// Starts a light load at these nodes.
    pub fn at(nodes: &[&Server]) -> Writers {
        Writers::start(WriterPlan::default(), nodes.iter().map(|it| it.address().clone()).collect())
    }

    /// The keys of all writers.
    pub fn keys(&self) -> Range<u32> {
        let WriterPlan { first_key, count, keys, .. } = self.shared.plan;
        first_key..first_key + count * keys
    }

    /// Number of changes that were acknowledged, or refused for lack of memory.
    pub fn changes(&self) -> u64 {
        self.shared.changes.load(Ordering::Relaxed)
    }

    /// Waits for `count` more changes.
    #[track_caller]
    pub fn await_changes(&self, count: u64) {
        let (start, step) = (self.changes(), 5000);
        // The timeout is for a stall. It must not demand a speed of a busy machine.
        for part in (step..count).step_by(step as usize).chain([count]) {
            await_that("changes are acknowledged", || self.changes() >= start + part);
        }
    }

    /// Waits for the batches in flight, and then directs the writers to `targets`.
    pub fn redirect(&self, targets: Vec<ServerAddress>) {
        self.pause().redirect(targets);
    }

    /// Pauses all writers until the result is dropped.
    pub fn pause(&self) -> PausedWriters<'_> {
        self.shared.is_paused.store(true, Ordering::SeqCst);
        let ledgers = self.shared.ledgers.iter().map(lock).collect();
        PausedWriters { shared: &self.shared, ledgers }
    }

    /// Reads all keys from a node and compares them, as [`PausedWriters::check_records`] does. Also
    /// returns the report since the last call.
    pub fn check(&self, node: &Server) -> Result<(Discrepancies, WriterReport), KitError> {
        let mut paused = self.pause();
        let (mut client, mut found) =
            (OperationClient::connect(node.address())?, Discrepancies::default());
        // Records expire while a long list is read.
        for first in self.keys().step_by(1_000) {
            let observed = client.read(first..self.keys().end.min(first + 1_000))?;
            paused.compare(&observed, &mut found);
        }
        Ok((found, paused.take()))
    }

    /// Like [`Writers::check`], but panics if any value or reply was wrong or old.
    #[track_caller]
    pub fn assert_nothing_wrong(&self, node: &Server) -> (Discrepancies, OutcomeCounts) {
        let (found, report) = or_panic(self.check(node));
        let wrong = [&report.violations[..], &found.violations, &found.old].concat();
        assert!(wrong.is_empty(), "{} wrong values or replies, such as {}", wrong.len(), wrong[0]);
        (found, report.count)
    }

    /// Like [`Writers::assert_nothing_wrong`], and no record may be missing.
    #[track_caller]
    pub fn assert_intact(&self, node: &Server) -> (Discrepancies, OutcomeCounts) {
        let (found, count) = self.assert_nothing_wrong(node);
        let gone = &found.gone;
        assert!(gone.is_empty(), "{} records are lost, such as {}", gone.len(), gone[0]);
        (found, count)
    }

    /// Stops the writers, and checks them as [`Writers::assert_intact`] does. Returns the number of
    /// their records, and of their operations that have failed.
    #[track_caller]
    pub fn finish(mut self, node: &Server) -> (u64, u64) {
        self.stop();
        assert!(self.changes() > 100, "only {} changes", self.changes());
        let (found, count) = self.assert_intact(node);
        (found.records, count.failed() + count.no_memory)
    }

    /// Stops all writers. Their ledgers remain.
    pub fn stop(&mut self) {
        self.shared.should_stop.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            thread.join().expect("a writer does not panic");
        }
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::SeqCst);
    }
}

/// The ledgers of all writers, which are paused.
pub struct PausedWriters<'w> {
    shared: &'w Shared,
    ledgers: Vec<MutexGuard<'w, WriterLedger>>,
}

impl PausedWriters<'_> {
    /// Directs all writers to `targets`.
    pub fn redirect(&mut self, targets: Vec<ServerAddress>) {
        *lock(&self.shared.targets) = targets;
        self.shared.epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Records the outcome of a `flush_all`. It must come from the current primary, not from
    /// another one after a failure.
    pub fn record_flush(&mut self, outcome: OperationOutcome) {
        let now = unix_millis() / 1000;
        for ledger in &mut self.ledgers {
            let WriterLedger { histories, report } = &mut **ledger;
            let record = |it: &mut History| it.record(ClientOperation::Flush, outcome, now).err();
            report.violations.extend(histories.iter_mut().filter_map(record));
        }
    }

    /// Compares the values that a node returned with the histories, and restarts each history at
    /// its value. If nodes evict, a missing key is no discrepancy, and keeps its history.
    pub fn check_records(&mut self, observed: &[(u32, Option<FetchedRecord>)]) -> Discrepancies {
        let mut found = Discrepancies::default();
        self.compare(observed, &mut found);
        found
    }

    fn compare(&mut self, observed: &[(u32, Option<FetchedRecord>)], found: &mut Discrepancies) {
        let (plan, now) = (self.shared.plan, unix_millis() / 1000);
        for (number, record) in observed.iter().filter(|it| it.1.is_some() || !plan.may_evict) {
            let index = (number - plan.first_key) as usize;
            let ledger = &mut self.ledgers[index / plan.keys as usize];
            let history = &mut ledger.histories[index % plan.keys as usize];
            found.records += u64::from(record.is_some());
            match identify(*number, record.as_ref()) {
                Err(invalid) => found.violations.push(invalid),
                Ok(state) => {
                    found.add(*number, history, state, now);
                    *history = History::new(state);
                }
            }
        }
    }

    /// Returns and resets the report of all writers.
    pub fn take(&mut self) -> WriterReport {
        let mut all = WriterReport::default();
        for ledger in &mut self.ledgers {
            let one = std::mem::take(&mut ledger.report);
            all.count.acked += one.count.acked;
            all.count.in_doubt += one.count.in_doubt;
            all.count.refused += one.count.refused;
            all.count.no_memory += one.count.no_memory;
            all.count.unanswered += one.count.unanswered;
            all.violations.extend(one.violations);
            all.failed_targets.extend(one.failed_targets);
            all.reconnections += one.reconnections;
            all.longest_wait = all.longest_wait.max(one.longest_wait);
        }
        all
    }
}

impl Drop for PausedWriters<'_> {
    fn drop(&mut self) {
        self.shared.is_paused.store(false, Ordering::SeqCst);
    }
}

impl Discrepancies {
    fn add(&mut self, number: u32, history: &History, state: ModelState, now: u64) {
        let is_gone = state == ModelState::Absent;
        let (list, problem, lost) = match history.compare(state, now) {
            HistoryMatch::UpToDate => return,
            HistoryMatch::Stale(lost) if is_gone => (&mut self.gone, "is gone", lost),
            HistoryMatch::Stale(lost) => (&mut self.old, "is old", lost),
            HistoryMatch::NeverWritten if is_gone => (&mut self.gone, "is gone", vec![0]),
            HistoryMatch::NeverWritten => (&mut self.violations, "never had this state", vec![]),
        };
        list.push(format!("{} {problem}: {state:?}; {}", key(number), history.describe()));
        self.lost.extend(lost);
    }

    /// A description of each discrepancy.
    pub fn problems(self) -> Vec<String> {
        [self.violations, self.old, self.gone].concat()
    }
}
