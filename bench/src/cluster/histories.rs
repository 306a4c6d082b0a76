//! The row for linearizability in `stop` mode: a client at each node reads and writes the same few
//! keys, and the history of each key is checked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::ClusterSetup;
use super::guarantees::{CheckResult, CheckedClients, check, join};
use super::nodes::ClusterNodes;
use super::registers::{Action, RegisterOperation, find_contradiction};
use crate::compare::row::{Outcome, Row};
use crate::error::BenchError;
use crate::faults::client::{NodeConnection, append};
use crate::faults::ledger::{ClientOperation, Outcome as Answer, Reply, State, StoredValue};
use crate::faults::records::{key, uncounted};
use crate::random::Random;
use crate::target::Target;

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "histories",
    title: "6 nodes, a client at each, semi-sync, stop: \
            the history of each key must be linearizable",
    measure,
}];

fn measure(setup: &ClusterSetup) -> Result<Outcome, BenchError> {
    let found = check::<RegisterClients>(setup, &setup.disturbances, "--without-majority stop")?;
    Ok(join(setup, vec![found]))
}

/// Clients that read and write the same keys.
struct RegisterClients {
    threads: Vec<JoinHandle<RegisterClient>>,
    is_over: Arc<AtomicBool>,
    /// The last value that was written.
    written: Arc<AtomicU64>,
    /// The origin of all timestamps in the histories.
    began: Instant,
    seed: u64,
}

/// One client. It keeps using the same node, even while this node is cut off from the others.
struct RegisterClient {
    target: Target,
    connection: Option<NodeConnection>,
    random: Random,
    written: Arc<AtomicU64>,
    began: Instant,
    /// The operations with the numbers of their keys.
    operations: Vec<(u32, RegisterOperation)>,
    /// Replies that no node should send.
    wrong: Vec<String>,
}

impl CheckedClients for RegisterClients {
    const FIGURES: &'static [&'static str] = &["operations", "in doubt", "broken histories"];
    const FORBIDDEN: &'static [&'static str] = &["broken histories"];

    fn start(nodes: &ClusterNodes, seed: u64) -> Result<RegisterClients, BenchError> {
        let mut clients = RegisterClients {
            threads: Vec::new(),
            is_over: Arc::default(),
            written: Arc::default(),
            began: Instant::now(),
            seed,
        };
        clients.begin(nodes)?;
        Ok(clients)
    }

    fn check(&mut self, nodes: &ClusterNodes) -> Result<CheckResult, BenchError> {
        self.is_over.store(true, Ordering::Relaxed);
        let mut histories = BTreeMap::<u32, Vec<RegisterOperation>>::new();
        let mut wrong = Vec::new();
        for thread in self.threads.drain(..) {
            let client = thread.join().expect("a client does not panic");
            wrong.extend(client.wrong);
            for (number, operation) in client.operations {
                histories.entry(number).or_default().push(operation);
            }
        }
        let of_key = |(number, history): (&u32, &Vec<RegisterOperation>)| {
            Some(format!("{}: {}", key(*number), find_contradiction(history)?))
        };
        let broken: Vec<String> = histories.iter().filter_map(of_key).collect();
        let all = || histories.values().flatten();
        let in_doubt = all().filter(|operation| operation.action == Action::WriteInDoubt).count();
        let figures = [all().count(), in_doubt, broken.len()];
        wrong.extend(broken);
        self.begin(nodes)?;
        Ok(CheckResult { figures: figures.map(|figure| figure as f64).to_vec(), wrong })
    }
}

impl RegisterClients {
    /// Writes all keys once, so that no value of earlier histories is left, and starts the clients.
    fn begin(&mut self, nodes: &ClusterNodes) -> Result<(), BenchError> {
        self.is_over = Arc::default();
        self.seed += 1;
        let clients = nodes.targets().into_iter().zip(1..).map(|(target, place)| RegisterClient {
            target,
            connection: None,
            random: Random::new(self.seed << 8 | place),
            written: Arc::clone(&self.written),
            began: self.began,
            operations: Vec::new(),
            wrong: Vec::new(),
        });
        let mut clients: Vec<RegisterClient> = clients.collect();
        for place in 0..KEYS {
            if !(0..TRIES_MAX).any(|_| clients[0].write(uncounted(place))) {
                return Err(BenchError::Violated("a healthy cluster refuses writes".to_string()));
            }
        }
        let run = |mut client: RegisterClient| {
            let is_over = Arc::clone(&self.is_over);
            std::thread::spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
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
        self.is_over.store(true, Ordering::Relaxed);
    }
}

impl RegisterClient {
    fn operate(&mut self) {
        let number = uncounted(self.random.below(KEYS));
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
        let answer = self.ask(number, ClientOperation::Set(StoredValue::Value(value), 0));
        let action = match answer {
            Some(Answer::Acked(..)) => Action::Write,
            // A value that was refused must never be read.
            Some(Answer::Refused) => return false,
            _ => Action::WriteInDoubt,
        };
        let operation = RegisterOperation { action, value, sent, replied: self.now() };
        self.operations.push((number, operation));
        action == Action::Write
    }

    fn read(&mut self, number: u32) {
        let sent = self.now();
        let Some(Answer::Acked(Reply::Shown(state), _)) = self.ask(number, ClientOperation::Read)
        else {
            return;
        };
        let value = match state {
            State::Holds { what: StoredValue::Value(value), .. } => value,
            // No client deletes keys or writes 0, so the checker reports this read.
            _ => 0,
        };
        let (action, replied) = (Action::Read, self.now());
        self.operations.push((number, RegisterOperation { action, value, sent, replied }));
    }

    /// Returns `None` if there is no valid reply.
    fn ask(&mut self, number: u32, operation: ClientOperation) -> Option<Answer> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => NodeConnection::connect(&self.target, REPLY_TIME_MAX).ok()?,
        };
        let mut request = Vec::new();
        append(&mut request, number, operation);
        connection.send(&request).ok()?;
        let answer = connection.receive(number, operation).ok()?;
        self.connection = Some(connection);
        answer.map_err(|wrong| self.wrong.push(wrong)).ok()
    }

    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }
}

/// Few enough that clients often use the same key, and enough to cover all groups.
const KEYS: u32 = 12;
const TRIES_MAX: u32 = 10;
/// Longer than the cluster needs to replace a node.
const REPLY_TIME_MAX: Duration = Duration::from_secs(2);
/// The pause between two operations, which leaves CPU time to the nodes.
const PAUSE: Duration = Duration::from_millis(1);
const RETRY_PAUSE: Duration = Duration::from_millis(5);
