//! Clients that write to the current primary, or to any node of a cluster, and record all
//! operations. Each has its own keys and one connection.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::client::{NodeConnection, append, unix_millis};
use super::ledger::{ClientOperation, History, HistoryMatch, Outcome, State, StoredValue};
use super::records::{Shown, is_counted, key, recognize};
use crate::random::Random;
use crate::target::Target;

/// All writers of a run.
pub struct Writers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    /// Addresses of the nodes that accept writes. They change together with `epoch`.
    targets: Mutex<Vec<Target>>,
    epoch: AtomicU64,
    is_paused: AtomicBool,
    is_over: AtomicBool,
    /// Whether nodes replace each other while clients write.
    may_fail_over: bool,
    /// Number of values written so far, which makes each value unique.
    written: AtomicU64,
    ledgers: Vec<Mutex<Ledger>>,
}

/// The operations of one writer.
pub struct Ledger {
    first_key: u32,
    histories: Vec<History>,
    /// Number of operations by outcome.
    pub count: Count,
    /// Unexpected replies.
    pub wrong: Vec<String>,
}

/// Number of operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Acknowledged.
    pub acked: u64,
    /// In doubt.
    pub doubt: u64,
    /// Refused.
    pub refused: u64,
    /// Without a reply.
    pub unanswered: u64,
}

/// Missing and wrong values of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// When the missing operations were acknowledged, in Unix milliseconds.
    pub lost: Vec<u64>,
    /// The histories of the keys with lost operations, as text.
    pub stories: Vec<String>,
    /// Keys with values that they never had.
    pub wrong: Vec<String>,
}

impl Writers {
    /// Starts `count` writers, which write to the primary at `target`.
    pub fn start(count: u32, target: Target, seed: u64) -> Writers {
        Writers::start_at(count, vec![target], seed, false)
    }

    /// Starts `count` writers, which write to the nodes of a cluster. The cluster may replace nodes
    /// at any time.
    pub fn start_in_cluster(count: u32, targets: Vec<Target>, seed: u64) -> Writers {
        Writers::start_at(count, targets, seed, true)
    }

    fn start_at(count: u32, targets: Vec<Target>, seed: u64, may_fail_over: bool) -> Writers {
        let ledgers = (0..count).map(|writer| Mutex::new(Ledger::new(writer * KEYS)));
        let shared = Arc::new(Shared {
            targets: Mutex::new(targets),
            epoch: AtomicU64::new(1),
            is_paused: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            may_fail_over,
            written: AtomicU64::new(0),
            ledgers: ledgers.collect(),
        });
        let threads = (0..count as usize).map(|place| {
            let shared = Arc::clone(&shared);
            let random = Random::new(seed ^ (place as u64 + 1) << 32);
            let writer = Writer { shared, place, random, node: place, talk: None };
            std::thread::spawn(move || writer.run())
        });
        Writers { threads: threads.collect(), shared }
    }

    /// The keys of all writers.
    pub fn keys(&self) -> std::ops::Range<u32> {
        0..self.shared.ledgers.len() as u32 * KEYS
    }

    /// Pauses all writers until the result is dropped.
    pub fn pause(&self) -> Paused<'_> {
        self.shared.is_paused.store(true, Ordering::SeqCst);
        let ledgers = self.shared.ledgers.iter().map(lock).collect();
        Paused { shared: &self.shared, ledgers }
    }

    /// Stops all writers. Their ledgers remain.
    pub fn stop(&mut self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            thread.join().expect("a writer does not panic");
        }
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
    }
}

/// The ledgers of all writers, which are paused.
pub struct Paused<'w> {
    shared: &'w Shared,
    ledgers: Vec<MutexGuard<'w, Ledger>>,
}

impl Paused<'_> {
    /// Directs all writers to the node at `target`, which is the new primary.
    pub fn aim(&mut self, target: Target) {
        *lock(&self.shared.targets) = vec![target];
        self.shared.epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Records the outcome of a `flush_all`. It must come from the current primary, not from
    /// another one after a failure.
    pub fn note_flush(&mut self, outcome: Outcome) {
        let now = unix_millis() / 1000;
        for ledger in &mut self.ledgers {
            let Ledger { histories, wrong, .. } = &mut **ledger;
            let noted = histories
                .iter_mut()
                .map(|history| history.note(ClientOperation::Flush, outcome, now));
            wrong.extend(noted.filter_map(Result::err));
        }
    }

    /// Compares the values that a node returned with the histories, and restarts each history at
    /// its value.
    pub fn judge(&mut self, shown: &[(u32, Option<Shown>)]) -> Judgement {
        let now = unix_millis() / 1000;
        let mut judgement = Judgement::default();
        for (number, shown) in shown {
            let ledger = &mut self.ledgers[(number / KEYS) as usize];
            let place = (number - ledger.first_key) as usize;
            let history = &mut ledger.histories[place];
            match recognize(*number, shown.as_ref()) {
                Err(strange) => judgement.wrong.push(strange),
                Ok(state) => {
                    match history.compare(state, now) {
                        HistoryMatch::Whole => {}
                        HistoryMatch::Behind(lost) => {
                            let what = if state == State::Absent { "gone" } else { "old" };
                            judgement.stories.push(format!(
                                "{} is {what}: {state:?}; {}",
                                key(*number),
                                history.describe()
                            ));
                            judgement.lost.extend(lost);
                        }
                        HistoryMatch::Never => {
                            judgement.wrong.push(format!(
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
        judgement
    }

    /// Returns and resets the counts of operations and the unexpected replies.
    pub fn take(&mut self) -> (Count, Vec<String>) {
        let mut sum = Count::default();
        let mut wrong = Vec::new();
        for ledger in &mut self.ledgers {
            let Count { acked, doubt, refused, unanswered } = std::mem::take(&mut ledger.count);
            sum.acked += acked;
            sum.doubt += doubt;
            sum.refused += refused;
            sum.unanswered += unanswered;
            wrong.append(&mut ledger.wrong);
        }
        (sum, wrong)
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.shared.is_paused.store(false, Ordering::SeqCst);
    }
}

impl Ledger {
    fn new(first_key: u32) -> Ledger {
        let histories = vec![History::new(State::Absent); KEYS as usize];
        Ledger { first_key, histories, count: Count::default(), wrong: Vec::new() }
    }

    fn note(
        &mut self,
        number: u32,
        operation: ClientOperation,
        outcome: Outcome,
        may_fail_over: bool,
    ) {
        let count = match outcome {
            Outcome::Acked(..) => &mut self.count.acked,
            Outcome::Doubt => &mut self.count.doubt,
            Outcome::Refused => &mut self.count.refused,
            Outcome::Unanswered => &mut self.count.unanswered,
        };
        *count += 1;
        let history = &mut self.histories[(number - self.first_key) as usize];
        if may_fail_over {
            history.allow_failover();
        }
        if let Err(wrong) = history.note(operation, outcome, unix_millis() / 1000) {
            self.wrong.push(format!("{}: {wrong}; {}", key(number), history.describe()));
        }
    }
}

/// One client.
struct Writer {
    shared: Arc<Shared>,
    place: usize,
    random: Random,
    /// Selects one of the targets.
    node: usize,
    /// The connection, with the epoch of its target.
    talk: Option<(u64, NodeConnection)>,
}

impl Writer {
    fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        while !shared.is_over.load(Ordering::SeqCst) {
            if shared.is_paused.load(Ordering::SeqCst) {
                std::thread::sleep(PAUSE);
                continue;
            }
            let mut ledger = lock(&shared.ledgers[self.place]);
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
    fn write_some(&mut self, ledger: &mut Ledger) -> bool {
        let epoch = self.shared.epoch.load(Ordering::SeqCst);
        let known = self.talk.take().filter(|(of, _)| *of == epoch).map(|(_, talk)| talk);
        let Some(mut talk) = known.or_else(|| self.connect()) else { return false };
        let may_fail_over = self.shared.may_fail_over;
        let batch = self.batch(ledger.first_key);
        let mut requests = Vec::new();
        batch.iter().for_each(|(number, operation)| append(&mut requests, *number, *operation));
        let mut done = 0;
        let mut refused = 0;
        let result = talk.send(&requests).and_then(|()| {
            for (number, operation) in &batch {
                match talk.receive(*number, *operation)? {
                    Ok(outcome) => {
                        refused += usize::from(outcome == Outcome::Refused);
                        ledger.note(*number, *operation, outcome, may_fail_over);
                    }
                    Err(wrong) => ledger.wrong.push(wrong),
                }
                done += 1;
            }
            Ok::<(), io::Error>(())
        });
        batch[done..].iter().for_each(|(number, operation)| {
            ledger.note(*number, *operation, Outcome::Unanswered, may_fail_over)
        });
        if result.is_ok() {
            self.talk = Some((epoch, talk));
        } else if may_fail_over {
            // The node may have passed operations on to another one, which still executes them.
            std::thread::sleep(FORWARDED_TIME_MAX);
        }
        result.is_ok() && refused == 0
    }

    /// Connects to a node. If that fails, the next call tries another one.
    fn connect(&mut self) -> Option<NodeConnection> {
        let targets = lock(&self.shared.targets).clone();
        let target = &targets[self.node % targets.len()];
        let connected = NodeConnection::connect(target, ANSWER_TIME_MAX).ok();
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
        let operation = match (self.random.below(100), is_counted(number)) {
            (0..12, _) => ClientOperation::Delete,
            (12..22, _) => ClientOperation::Touch(expires),
            (22..30, _) => ClientOperation::Read,
            (30..80, true) => ClientOperation::Count(1 + u64::from(self.random.below(5))),
            (_, true) => ClientOperation::Set(
                StoredValue::Count(u64::from(self.random.below(1_000))),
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
const ANSWER_TIME_MAX: Duration = Duration::from_secs(8);
/// A pause between two batches, because the nodes need most of the CPU time.
const BATCH_PAUSE: Duration = Duration::from_micros(200);
const PAUSE: Duration = Duration::from_millis(1);
/// Long enough for a node to execute the operations that were already forwarded to it.
const FORWARDED_TIME_MAX: Duration = Duration::from_millis(250);
const RETRY_PAUSE: Duration = Duration::from_millis(5);
