//! The benchmark `histories` of `ringbench cluster`: checks that reads and writes are linearizable
//! with `--without-majority stop`.
//!
//! `guarantees.rs` starts the nodes and disturbs them. Meanwhile one client thread per node reads
//! and writes the same 12 keys. `registers.rs` then checks the history of each key. Writes in doubt
//! do not count, because a failover can undo them after a read. A write that fails evicts its key,
//! so a read may miss until that client's next write of the key has succeeded.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::server::ServerAddress;
use ringcache_test_support::writers::client::{OperationClient, append};
use ringcache_test_support::writers::ledger::{
    ClientOperation, ModelState, OperationOutcome, Reply, StoredValue,
};
use ringcache_test_support::writers::records::{key, value_key_number};

use super::ClusterSetup;
use super::guarantees::{CheckResult, CheckedClients, check, merge_results};
use super::registers::{RegisterAction, RegisterOperation, find_contradiction};
use crate::compare::row::{Row, RowOutcome};
use crate::error::BenchError;
use crate::random::Random;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "histories",
    title: "6 nodes, a client at each, semi-sync, stop: \
            the history of each key must be linearizable",
    measure,
}];

fn measure(setup: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let found = check::<RegisterClients>(setup, &setup.disturbances, "--without-majority stop")?;
    Ok(merge_results(setup, vec![found]))
}

/// Clients that read and write the same keys.
struct RegisterClients {
    threads: Vec<JoinHandle<RegisterClient>>,
    should_stop: Arc<AtomicBool>,
    /// The last value that was written.
    written: Arc<AtomicU64>,
    /// The origin of all timestamps in the histories.
    started: Instant,
    seed: u64,
}

/// One client. It keeps using the same node, even while this node is cut off from the others.
struct RegisterClient {
    target: ServerAddress,
    connection: Option<OperationClient>,
    random: Random,
    written: Arc<AtomicU64>,
    started: Instant,
    /// The operations with the numbers of their keys.
    operations: Vec<(u32, RegisterOperation)>,
    /// The keys of failed writes, each with the time during which it may be evicted.
    doubts: Vec<(u32, Range<u64>)>,
    /// Replies that no node should send.
    violations: Vec<String>,
}

impl CheckedClients for RegisterClients {
    const FIGURES: &'static [&'static str] = &["operations", "in doubt", "broken histories"];
    const FORBIDDEN: &'static [&'static str] = &["broken histories"];

    fn start(nodes: &Cluster, seed: u64) -> Result<RegisterClients, BenchError> {
        let mut clients = RegisterClients {
            threads: Vec::new(),
            should_stop: Arc::default(),
            written: Arc::default(),
            started: Instant::now(),
            seed,
        };
        clients.begin(nodes)?;
        Ok(clients)
    }

    fn check(&mut self, nodes: &Cluster) -> Result<CheckResult, BenchError> {
        self.should_stop.store(true, Ordering::Relaxed);
        let mut histories = BTreeMap::<u32, Vec<RegisterOperation>>::new();
        let mut violations = Vec::new();
        let mut doubts = Vec::new();
        for thread in self.threads.drain(..) {
            let client = thread.join().expect("a client does not panic");
            violations.extend(client.violations);
            doubts.extend(client.doubts);
            for (number, operation) in client.operations {
                histories.entry(number).or_default().push(operation);
            }
        }
        for (number, time) in doubts {
            histories.entry(number).or_default().retain(|operation| {
                let overlaps = operation.replied >= time.start && operation.sent < time.end;
                operation.value != MISS || !overlaps
            });
        }
        let of_key = |(number, history): (&u32, &Vec<RegisterOperation>)| {
            Some(format!("{}: {}", key(*number), find_contradiction(history)?))
        };
        let broken: Vec<String> = histories.iter().filter_map(of_key).collect();
        let all = || histories.values().flatten();
        let in_doubt =
            all().filter(|operation| operation.action == RegisterAction::WriteInDoubt).count();
        let figures = [all().count(), in_doubt, broken.len()];
        violations.extend(broken);
        self.begin(nodes)?;
        Ok(CheckResult { figures: figures.map(|figure| figure as f64).to_vec(), violations })
    }
}

impl RegisterClients {
    /// Writes all keys once, so that no value of earlier histories is left, and starts the clients.
    fn begin(&mut self, nodes: &Cluster) -> Result<(), BenchError> {
        self.should_stop = Arc::default();
        self.seed += 1;
        let clients = nodes.targets().into_iter().zip(1..).map(|(target, index)| RegisterClient {
            target,
            connection: None,
            random: Random::new(self.seed << 8 | index),
            written: Arc::clone(&self.written),
            started: self.started,
            operations: Vec::new(),
            doubts: Vec::new(),
            violations: Vec::new(),
        });
        let mut clients: Vec<RegisterClient> = clients.collect();
        for index in 0..KEYS {
            if !(0..TRIES_MAX).any(|_| clients[0].write(value_key_number(index))) {
                return Err(BenchError::Violation("a healthy cluster refuses writes".to_string()));
            }
        }
        let run = |mut client: RegisterClient| {
            let should_stop = Arc::clone(&self.should_stop);
            std::thread::spawn(move || {
                while !should_stop.load(Ordering::Relaxed) {
                    client.operate();
                }
                client
            })
        };
        self.threads = clients.into_iter().map(run).collect();
        Ok(())
    }
}

impl Drop for RegisterClients {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}

impl RegisterClient {
    fn operate(&mut self) {
        let number = value_key_number(self.random.below(KEYS));
        if self.random.below(2) == 0 {
            self.write(number);
        } else {
            self.read(number);
        }
        std::thread::sleep(if self.connection.is_some() { PAUSE } else { RETRY_PAUSE });
    }

    /// Returns whether the write was acknowledged.
    fn write(&mut self, number: u32) -> bool {
        let value = self.written.fetch_add(1, Ordering::Relaxed) + 1;
        let sent = self.now();
        let outcome = self.execute(number, ClientOperation::Set(StoredValue::Value(value), 0));
        self.note_doubt(number, sent, matches!(outcome, Some(OperationOutcome::Acked(..))));
        let action = match outcome {
            Some(OperationOutcome::Acked(..)) => RegisterAction::Write,
            // A value that was refused must never be read.
            Some(OperationOutcome::Refused) => return false,
            _ => RegisterAction::WriteInDoubt,
        };
        let operation = RegisterOperation { action, value, sent, replied: self.now() };
        self.operations.push((number, operation));
        action == RegisterAction::Write
    }

    fn note_doubt(&mut self, number: u32, sent: u64, is_acknowledged: bool) {
        if !is_acknowledged {
            return self.doubts.push((number, sent..u64::MAX));
        }
        let now = self.now();
        for (_, time) in self.doubts.iter_mut().filter(|(doubted, _)| *doubted == number) {
            time.end = time.end.min(now);
        }
    }

    fn read(&mut self, number: u32) {
        let sent = self.now();
        let Some(OperationOutcome::Acked(Reply::Read(state), _)) =
            self.execute(number, ClientOperation::Read)
        else {
            return;
        };
        let value = match state {
            ModelState::Present { stored: StoredValue::Value(value), .. } => value,
            _ => MISS,
        };
        let (action, replied) = (RegisterAction::Read, self.now());
        self.operations.push((number, RegisterOperation { action, value, sent, replied }));
    }

    /// Returns `None` if there is no valid reply.
    fn execute(&mut self, number: u32, operation: ClientOperation) -> Option<OperationOutcome> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => OperationClient::connect_with(&self.target, REPLY_TIME_MAX).ok()?,
        };
        let mut request = Vec::new();
        append(&mut request, number, operation);
        connection.send(&request).ok()?;
        let outcome = connection.receive(number, operation).ok()?;
        self.connection = Some(connection);
        outcome.map_err(|violation| self.violations.push(violation)).ok()
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }
}

/// Few enough that clients often use the same key, and enough to cover all groups.
const KEYS: u32 = 12;
/// The value of a read that finds none. No client writes it, so the checker reports such a read.
const MISS: u64 = 0;
const TRIES_MAX: u32 = 10;
/// Longer than the cluster needs to replace a node.
const REPLY_TIME_MAX: Duration = Duration::from_secs(2);
/// The pause between two operations, which leaves CPU time to the nodes.
const PAUSE: Duration = Duration::from_millis(1);
const RETRY_PAUSE: Duration = Duration::from_millis(5);
