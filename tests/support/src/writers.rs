//! Clients that write to the current primary, or to any node of a cluster, and record all
//! operations. Each has its own keys and one connection.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::client::{OperationClient, append, unix_millis};
use super::ledger::{
    ClientOperation, History, HistoryMatch, ModelState, OperationOutcome, StoredValue,
};
use super::records::{FetchedRecord, identify, is_counter, key};
use crate::random::Random;
use crate::target::ServerAddress;

/// All writers of a run.
pub struct Writers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    /// Addresses of the nodes that accept writes. They change together with `epoch`.
    targets: Mutex<Vec<ServerAddress>>,
    epoch: AtomicU64,
    is_paused: AtomicBool,
    should_stop: AtomicBool,
    /// Whether nodes replace each other while clients write.
    may_fail_over: bool,
    /// Number of values written so far, which makes each value unique.
    written: AtomicU64,
    ledgers: Vec<Mutex<WriterLedger>>,
}

/// The operations of one writer.
pub struct WriterLedger {
    first_key: u32,
    histories: Vec<History>,
    /// Number of operations by outcome.
    pub count: OutcomeCounts,
    /// Unexpected replies.
    pub violations: Vec<String>,
}

/// Number of operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Acknowledged.
    pub acked: u64,
    /// In doubt.
    pub in_doubt: u64,
    /// Refused.
    pub refused: u64,
    /// Without a reply.
    pub unanswered: u64,
}

/// Missing and wrong values of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discrepancies {
    /// When the missing operations were acknowledged, in Unix milliseconds.
    pub lost: Vec<u64>,
    /// The histories of the keys with lost operations, as text.
    pub lost_histories: Vec<String>,
    /// Keys with values that they never had.
    pub violations: Vec<String>,
}

impl Writers {
    /// Starts `count` writers, which write to the primary at `target`.
    pub fn start(count: u32, target: ServerAddress, seed: u64) -> Writers {
        Writers::start_at(count, vec![target], seed, false)
    }

    /// Starts `count` writers, which write to the nodes of a cluster. The cluster may replace nodes
    /// at any time.
    pub fn start_in_cluster(count: u32, targets: Vec<ServerAddress>, seed: u64) -> Writers {
        Writers::start_at(count, targets, seed, true)
    }

    fn start_at(
        count: u32,
        targets: Vec<ServerAddress>,
        seed: u64,
        may_fail_over: bool,
    ) -> Writers {
        let ledgers = (0..count).map(|writer| Mutex::new(WriterLedger::new(writer * KEYS)));
        let shared = Arc::new(Shared {
            targets: Mutex::new(targets),
            epoch: AtomicU64::new(1),
            is_paused: AtomicBool::new(false),
            should_stop: AtomicBool::new(false),
            may_fail_over,
            written: AtomicU64::new(0),
            ledgers: ledgers.collect(),
        });
        let threads = (0..count as usize).map(|index| {
            let shared = Arc::clone(&shared);
            let random = Random::new(seed ^ (index as u64 + 1) << 32);
            let writer = Writer { shared, index, random, node: index, connection: None };
            std::thread::spawn(move || writer.run())
        });
        Writers { threads: threads.collect(), shared }
    }

    /// The keys of all writers.
    pub fn keys(&self) -> std::ops::Range<u32> {
        0..self.shared.ledgers.len() as u32 * KEYS
    }

    /// Pauses all writers until the result is dropped.
    pub fn pause(&self) -> PausedWriters<'_> {
        self.shared.is_paused.store(true, Ordering::SeqCst);
        let ledgers = self.shared.ledgers.iter().map(lock).collect();
        PausedWriters { shared: &self.shared, ledgers }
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
    /// Directs all writers to the node at `target`, which is the new primary.
    pub fn redirect(&mut self, target: ServerAddress) {
        *lock(&self.shared.targets) = vec![target];
        self.shared.epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Records the outcome of a `flush_all`. It must come from the current primary, not from
    /// another one after a failure.
    pub fn record_flush(&mut self, outcome: OperationOutcome) {
        let now = unix_millis() / 1000;
        for ledger in &mut self.ledgers {
            let WriterLedger { histories, violations, .. } = &mut **ledger;
            let recorded = histories
                .iter_mut()
                .map(|history| history.record(ClientOperation::Flush, outcome, now));
            violations.extend(recorded.filter_map(Result::err));
        }
    }

    /// Compares the values that a node returned with the histories, and restarts each history at
    /// its value.
    pub fn check_records(&mut self, observed: &[(u32, Option<FetchedRecord>)]) -> Discrepancies {
        let now = unix_millis() / 1000;
        let mut discrepancies = Discrepancies::default();
        for (number, observed) in observed {
            let ledger = &mut self.ledgers[(number / KEYS) as usize];
            let index = (number - ledger.first_key) as usize;
            let history = &mut ledger.histories[index];
            match identify(*number, observed.as_ref()) {
                Err(invalid) => discrepancies.violations.push(invalid),
                Ok(state) => {
                    match history.compare(state, now) {
                        HistoryMatch::UpToDate => {}
                        HistoryMatch::Stale(lost) => {
                            let problem = if state == ModelState::Absent { "gone" } else { "old" };
                            discrepancies.lost_histories.push(format!(
                                "{} is {problem}: {state:?}; {}",
                                key(*number),
                                history.describe()
                            ));
                            discrepancies.lost.extend(lost);
                        }
                        HistoryMatch::NeverWritten => {
                            discrepancies.violations.push(format!(
                                "{} has the state {state:?}, which it never had: {}",
                                key(*number),
                                history.describe()
                            ));
                        }
                    }
                    *history = History::new(state);
                }
            }
        }
        discrepancies
    }

    /// Returns and resets the counts of operations and the unexpected replies.
    pub fn take(&mut self) -> (OutcomeCounts, Vec<String>) {
        let mut sum = OutcomeCounts::default();
        let mut violations = Vec::new();
        for ledger in &mut self.ledgers {
            let OutcomeCounts { acked, in_doubt, refused, unanswered } =
                std::mem::take(&mut ledger.count);
            sum.acked += acked;
            sum.in_doubt += in_doubt;
            sum.refused += refused;
            sum.unanswered += unanswered;
            violations.append(&mut ledger.violations);
        }
        (sum, violations)
    }
}

impl Drop for PausedWriters<'_> {
    fn drop(&mut self) {
        self.shared.is_paused.store(false, Ordering::SeqCst);
    }
}

impl WriterLedger {
    fn new(first_key: u32) -> WriterLedger {
        let histories = vec![History::new(ModelState::Absent); KEYS as usize];
        WriterLedger {
            first_key,
            histories,
            count: OutcomeCounts::default(),
            violations: Vec::new(),
        }
    }

    fn record(
        &mut self,
        number: u32,
        operation: ClientOperation,
        outcome: OperationOutcome,
        may_fail_over: bool,
    ) {
        let count = match outcome {
            OperationOutcome::Acked(..) => &mut self.count.acked,
            OperationOutcome::InDoubt => &mut self.count.in_doubt,
            OperationOutcome::Refused => &mut self.count.refused,
            OperationOutcome::Unanswered => &mut self.count.unanswered,
        };
        *count += 1;
        let history = &mut self.histories[(number - self.first_key) as usize];
        if may_fail_over {
            history.allow_failover();
        }
        if let Err(violation) = history.record(operation, outcome, unix_millis() / 1000) {
            self.violations.push(format!("{}: {violation}; {}", key(number), history.describe()));
        }
    }
}

/// One client.
struct Writer {
    shared: Arc<Shared>,
    index: usize,
    random: Random,
    /// Selects one of the targets.
    node: usize,
    /// The connection, with the epoch of its target.
    connection: Option<(u64, OperationClient)>,
}

impl Writer {
    fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        while !shared.should_stop.load(Ordering::SeqCst) {
            if shared.is_paused.load(Ordering::SeqCst) {
                std::thread::sleep(PAUSE);
                continue;
            }
            let mut ledger = lock(&shared.ledgers[self.index]);
            if shared.is_paused.load(Ordering::SeqCst) {
                continue;
            }
            let is_served = self.write_some(&mut ledger);
            drop(ledger);
            // Waits longer if there was no reply, or if writes are refused.
            std::thread::sleep(if is_served { BATCH_PAUSE } else { RETRY_PAUSE });
        }
    }

    /// Sends one batch. Returns false if there was no reply, or if a write was refused.
    fn write_some(&mut self, ledger: &mut WriterLedger) -> bool {
        let epoch = self.shared.epoch.load(Ordering::SeqCst);
        let known =
            self.connection.take().filter(|(of, _)| *of == epoch).map(|(_, connection)| connection);
        let Some(mut connection) = known.or_else(|| self.connect()) else { return false };
        let may_fail_over = self.shared.may_fail_over;
        let batch = self.batch(ledger.first_key);
        let mut requests = Vec::new();
        batch.iter().for_each(|(number, operation)| append(&mut requests, *number, *operation));
        let mut done = 0;
        let mut refused = 0;
        let result = connection.send(&requests).and_then(|()| {
            for (number, operation) in &batch {
                match connection.receive(*number, *operation)? {
                    Ok(outcome) => {
                        refused += usize::from(outcome == OperationOutcome::Refused);
                        ledger.record(*number, *operation, outcome, may_fail_over);
                    }
                    Err(violation) => ledger.violations.push(violation),
                }
                done += 1;
            }
            Ok::<(), io::Error>(())
        });
        batch[done..].iter().for_each(|(number, operation)| {
            ledger.record(*number, *operation, OperationOutcome::Unanswered, may_fail_over)
        });
        if result.is_ok() {
            self.connection = Some((epoch, connection));
        } else if may_fail_over {
            // The node may have passed operations on to another one, which still executes them.
            std::thread::sleep(FORWARDED_TIME_MAX);
        }
        result.is_ok() && refused == 0
    }

    /// Connects to a node. If that fails, the next call tries another one.
    fn connect(&mut self) -> Option<OperationClient> {
        let targets = lock(&self.shared.targets).clone();
        let target = &targets[self.node % targets.len()];
        let connected = OperationClient::connect(target, REPLY_TIME_MAX).ok();
        if connected.is_none() {
            self.node += 1;
        }
        connected
    }

    fn batch(&mut self, first_key: u32) -> Vec<(u32, ClientOperation)> {
        let count = 1 + self.random.below(BATCH_MAX);
        (0..count).map(|_| self.next_operation(first_key)).collect()
    }

    fn next_operation(&mut self, first_key: u32) -> (u32, ClientOperation) {
        let number = first_key + self.random.below(KEYS);
        let now = unix_millis() / 1000;
        let expires = match self.random.below(100) {
            0..70 => 0,
            70..95 => now + 1_000 + u64::from(self.random.below(1_000)),
            _ => now + 2 + u64::from(self.random.below(3)),
        };
        let written = || self.shared.written.fetch_add(1, Ordering::Relaxed) + 1;
        let operation = match (self.random.below(100), is_counter(number)) {
            (0..12, _) => ClientOperation::Delete,
            (12..22, _) => ClientOperation::Touch(expires),
            (22..30, _) => ClientOperation::Read,
            (30..80, true) => ClientOperation::Incr(1 + u64::from(self.random.below(5))),
            (_, true) => ClientOperation::Set(
                StoredValue::Counter(u64::from(self.random.below(1_000))),
                expires,
            ),
            (_, false) => ClientOperation::Set(StoredValue::Value(written()), expires),
        };
        (number, operation)
    }
}

/// A mutex is never poisoned, because no thread panics while it holds one.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keys per writer: few enough that each is overwritten often.
const KEYS: u32 = 1_200;
/// Maximum number of operations in flight.
const BATCH_MAX: u32 = 40;
/// Longer than any node is stopped.
const REPLY_TIME_MAX: Duration = Duration::from_secs(8);
/// A pause between two batches, because the nodes need most of the CPU time.
const BATCH_PAUSE: Duration = Duration::from_micros(200);
const PAUSE: Duration = Duration::from_millis(1);
/// Long enough for a node to execute the operations that were already forwarded to it.
const FORWARDED_TIME_MAX: Duration = Duration::from_millis(250);
const RETRY_PAUSE: Duration = Duration::from_millis(5);
