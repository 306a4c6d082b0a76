//! Clients for a rolling restart: one for each node, with its own keys. A client reads each key
//! before it changes it, so no lost write is hidden by the next one.
//!
//! A client stays with a stopping node until the connection closes, and then uses the next node
//! until its own is healthy again. That is the only failure that does not count as an error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::cluster::nodes::REPLY_TIME_MAX;
use crate::faults::client::{OperationClient, append, unix_millis};
use crate::faults::ledger::{ClientOperation, History, ModelState, OperationOutcome, StoredValue};
use crate::faults::records::{key, value_key_number};
use crate::random::Random;
use crate::target::ServerAddress;

/// The running clients.
pub struct RollingClients {
    threads: Vec<JoinHandle<Tally>>,
    shared: Arc<Shared>,
}

struct Shared {
    targets: Vec<ServerAddress>,
    /// Index of the node that is being restarted, or [`NO_NODE`].
    restarting: AtomicUsize,
    should_stop: AtomicBool,
}

/// What the clients have observed.
#[derive(Debug, Default)]
pub struct Tally {
    /// Acknowledged sets and deletes.
    pub writes: usize,
    /// Connections that a stopping node has closed.
    pub reconnections: usize,
    /// Replies that contradict an acknowledged write.
    pub lost: Vec<String>,
    /// Error replies, wrong replies, and connections that have failed without a restart.
    pub errors: Vec<String>,
    /// The slowest request.
    pub longest_wait: Duration,
}

impl Tally {
    /// A description of each lost write and each error.
    pub fn problems(&self) -> Vec<String> {
        [&self.lost[..], &self.errors].concat()
    }

    /// Compares the outcome of an operation with the history of its key, and adds it to both.
    fn record(
        &mut self,
        name: &str,
        history: &mut History,
        operation: ClientOperation,
        outcome: Result<OperationOutcome, String>,
    ) {
        match &outcome {
            Ok(OperationOutcome::Acked(..)) => {
                self.writes += usize::from(operation != ClientOperation::Read);
            }
            failed => self.errors.push(format!("{name}: {operation:?}: {failed:?}")),
        }
        let outcome = outcome.unwrap_or(OperationOutcome::Unanswered);
        if let Err(violation) = history.record(operation, outcome, unix_millis() / 1000) {
            self.lost.push(format!("{name}: {violation}"));
        }
    }
}

impl RollingClients {
    /// Starts a client for each of `targets`.
    pub fn start(targets: Vec<ServerAddress>, seed: u64) -> Self {
        let (restarting, should_stop) = (AtomicUsize::new(NO_NODE), AtomicBool::new(false));
        let shared = Arc::new(Shared { targets, restarting, should_stop });
        let start = |home| {
            let client = RollingClient {
                shared: Arc::clone(&shared),
                home,
                connection: None,
                histories: vec![History::new(ModelState::Absent); KEYS as usize],
                tally: Tally::default(),
            };
            std::thread::spawn(move || client.run(Random::new(seed << 8 | home as u64)))
        };
        Self { threads: (0..shared.targets.len()).map(start).collect(), shared }
    }

    /// Names the node that may close its connections, and that gets no new ones.
    pub fn set_restarting(&self, node: Option<usize>) {
        self.shared.restarting.store(node.unwrap_or(NO_NODE), Ordering::SeqCst);
    }

    /// Ends the writes, reads all keys again, and returns the tally of all clients.
    pub fn finish(mut self) -> Tally {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        let mut all = Tally::default();
        for thread in self.threads.drain(..) {
            let one = thread.join().expect("a client does not panic");
            all.writes += one.writes;
            all.reconnections += one.reconnections;
            all.lost.extend(one.lost);
            all.errors.extend(one.errors);
            all.longest_wait = all.longest_wait.max(one.longest_wait);
        }
        all
    }
}

impl Drop for RollingClients {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
    }
}

struct RollingClient {
    shared: Arc<Shared>,
    /// Index of its own node.
    home: usize,
    /// The connection, and the index of its node.
    connection: Option<(OperationClient, usize)>,
    histories: Vec<History>,
    tally: Tally,
}

impl RollingClient {
    fn run(mut self, mut random: Random) -> Tally {
        // Odd numbers have small values, so no node has to evict.
        let mut values = (1..).step_by(2).map(StoredValue::Value);
        while !self.shared.should_stop.load(Ordering::Relaxed)
            && self.tally.errors.len() < ERRORS_MAX
        {
            let (index, value) = (random.below(KEYS), values.next().expect("it has no end"));
            let is_delete = random.below(10) == 0;
            let write =
                if is_delete { ClientOperation::Delete } else { ClientOperation::Set(value, 0) };
            self.execute(index, ClientOperation::Read);
            self.execute(index, write);
            std::thread::sleep(PAUSE);
        }
        for index in 0..KEYS {
            if self.tally.errors.len() < ERRORS_MAX {
                self.execute(index, ClientOperation::Read);
            }
        }
        self.tally
    }

    fn execute(&mut self, index: u32, operation: ClientOperation) {
        let number = value_key_number(self.home as u32 * KEYS + index);
        let restarting = || self.shared.restarting.load(Ordering::SeqCst);
        let is_away = self.connection.as_ref().is_none_or(|(_, node)| *node != self.home);
        let moves_on = is_away && restarting() == self.home;
        let node = (self.home + usize::from(moves_on)) % self.shared.targets.len();
        let started = Instant::now();
        let open = match self.connection.take().filter(|(_, open)| *open == node) {
            Some((connection, _)) => Ok(connection),
            None => OperationClient::connect(&self.shared.targets[node], REPLY_TIME_MAX),
        };
        let mut request = Vec::new();
        append(&mut request, number, operation);
        let exchanged = open.map_err(std::io::Error::other).and_then(|mut connection| {
            connection.send(&request)?;
            let outcome = connection.receive(number, operation)?;
            self.connection = Some((connection, node));
            Ok(outcome)
        });
        self.tally.longest_wait = self.tally.longest_wait.max(started.elapsed());
        let history = &mut self.histories[index as usize];
        let outcome = match exchanged {
            Ok(outcome) => outcome,
            Err(_) if restarting() == node => {
                self.tally.reconnections += 1;
                let recorded = history.record(operation, OperationOutcome::Unanswered, 0);
                return recorded.expect("a missing reply contradicts nothing");
            }
            Err(error) => Err(error.to_string()),
        };
        self.tally.record(&format!("{} at node{node}", key(number)), history, operation, outcome);
    }
}

const NO_NODE: usize = usize::MAX;
/// Keys of each client.
const KEYS: u32 = 1_000;
/// Between two writes of a client, so that the nodes have CPU time for their copies.
const PAUSE: Duration = Duration::from_micros(500);
/// A client gives up after this number of errors.
const ERRORS_MAX: usize = 1_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::ledger::Reply;

    #[test]
    fn lost_writes_and_errors_are_counted() {
        let (mut tally, mut history) = (Tally::default(), History::new(ModelState::Absent));
        let mut counts = |operation, outcome| {
            tally.record("key", &mut history, operation, outcome);
            (tally.writes, tally.lost.len(), tally.errors.len())
        };
        let set = ClientOperation::Set(StoredValue::Value(1), 0);
        let acked = |reply| Ok(OperationOutcome::Acked(reply, 0));
        assert_eq!(counts(set, acked(Reply::Done)), (1, 0, 0));
        assert_eq!(
            counts(ClientOperation::Read, acked(Reply::Read(ModelState::Absent))),
            (1, 1, 0)
        );
        assert_eq!(counts(set, Ok(OperationOutcome::InDoubt)), (1, 1, 1));
        assert_eq!(counts(set, Err("a broken connection".to_string())), (1, 1, 2));
    }
}
