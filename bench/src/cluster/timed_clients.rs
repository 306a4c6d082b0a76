//! Open-loop clients for slot moves. They record the latency of each request, and check each reply
//! against the history of its key.
//!
//! Each client has its own connection and keys, and sends only every 96 ms. So a request with a
//! lower latency does not delay any other request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ringcache_test_support::server::ServerAddress;
use ringcache_test_support::writers::client::{OperationClient, append, unix_millis};
use ringcache_test_support::writers::ledger::{
    ClientOperation, History, ModelState, OperationOutcome, StoredValue,
};
use ringcache_test_support::writers::records::{key, value_key_number};

use crate::error::BenchError;
use crate::process::minimize_timer_slack;
use crate::random::Random;
use crate::schedule::Schedule;

/// The running clients.
pub struct TimedClients {
    threads: Vec<JoinHandle<Result<ClientResults, BenchError>>>,
    should_stop: Arc<AtomicBool>,
    /// When they started, in Unix milliseconds.
    pub started_at: u64,
}

/// A request with its times in nanoseconds since the clients started.
#[derive(Clone, Copy, Debug)]
pub struct TimedRequest {
    /// Index of its key in [`keys`].
    pub key: u32,
    /// When it should have been sent.
    pub due_ns: u64,
    /// When its whole reply had arrived.
    pub replied_ns: u64,
}

/// The latencies and violations that the clients have observed.
#[derive(Default)]
pub struct ClientResults {
    /// All requests. Those of each client are in order.
    pub requests: Vec<TimedRequest>,
    /// Error replies.
    pub errors: u64,
    /// Acknowledged values that were missing or replaced by older ones.
    pub lost: u64,
    /// Deleted keys that existed again.
    pub resurrected: u64,
    /// A description of each lost value and resurrected key.
    pub violations: Vec<String>,
    /// Keys that exist at the end.
    pub records: u64,
}

struct TimedClient {
    connection: OperationClient,
    schedule: Schedule,
    random: Random,
    /// Index of its first key in [`keys`].
    first_key: u32,
    histories: Vec<History>,
    /// Number of its last value.
    written: u64,
    results: ClientResults,
}

/// The keys of all clients.
pub fn keys() -> impl Iterator<Item = String> {
    (0..CLIENTS * KEYS).map(|index| key(value_key_number(index)))
}

impl TimedClients {
    /// Stores all keys, and starts the clients. Their connections are spread over `targets`.
    pub fn start(targets: &[ServerAddress], seed: u64) -> Result<TimedClients, BenchError> {
        let new = |(client, target)| TimedClient::new(client, target, seed);
        let clients: Vec<TimedClient> =
            (0..CLIENTS).zip(targets.iter().cycle()).map(new).collect::<Result<_, _>>()?;
        let should_stop = Arc::<AtomicBool>::default();
        let (started, started_at) = (Instant::now(), unix_millis());
        let start = |client: TimedClient| {
            let should_stop = Arc::clone(&should_stop);
            std::thread::spawn(move || client.run(started, &should_stop))
        };
        let threads = clients.into_iter().map(start).collect();
        Ok(TimedClients { threads, should_stop, started_at })
    }

    /// Ends the load, reads all keys again, and returns the results of all clients.
    pub fn finish(mut self) -> Result<ClientResults, BenchError> {
        self.should_stop.store(true, Ordering::Relaxed);
        let mut all = ClientResults::default();
        for thread in self.threads.drain(..) {
            all.add(thread.join().expect("a client does not panic")?);
        }
        Ok(all)
    }
}

impl Drop for TimedClients {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Relaxed);
    }
}

impl TimedClient {
    fn new(client: u32, target: &ServerAddress, seed: u64) -> Result<TimedClient, BenchError> {
        let mut new = TimedClient {
            connection: OperationClient::connect(target)?,
            schedule: Schedule::new(RATE, client as usize, CLIENTS as usize, RUN_TIME_MAX),
            random: Random::new(seed << 32 | u64::from(client)),
            first_key: client * KEYS,
            histories: vec![History::new(ModelState::Absent); KEYS as usize],
            written: 1,
            results: ClientResults::default(),
        };
        for index in 0..KEYS {
            let set = new.set();
            new.execute(index, set)?;
        }
        Ok(new)
    }

    fn run(
        mut self,
        started: Instant,
        should_stop: &AtomicBool,
    ) -> Result<ClientResults, BenchError> {
        minimize_timer_slack()?;
        let now_ns = || started.elapsed().as_nanos() as u64;
        while !should_stop.load(Ordering::Relaxed) {
            let Some(due_ns) = self.schedule.take(now_ns()) else {
                std::thread::sleep(self.schedule.pause(now_ns()));
                continue;
            };
            let index = self.random.below(KEYS);
            let operation = match self.random.below(100) {
                0..5 => ClientOperation::Delete,
                5..30 => self.set(),
                _ => ClientOperation::Read,
            };
            self.execute(index, operation)?;
            let request =
                TimedRequest { key: self.first_key + index, due_ns, replied_ns: now_ns() };
            self.results.requests.push(request);
        }
        (0..KEYS).try_for_each(|index| self.execute(index, ClientOperation::Read))?;
        let live = self.histories.iter().filter(|history| !history.is_absent());
        self.results.records = live.count() as u64;
        Ok(self.results)
    }

    /// A `set` of the next value.
    fn set(&mut self) -> ClientOperation {
        // Large values, which would delay other requests, have even numbers.
        self.written += 2;
        ClientOperation::Set(StoredValue::Value(self.written), 0)
    }

    /// Executes an operation on one of its keys, and checks the reply.
    fn execute(&mut self, index: u32, operation: ClientOperation) -> Result<(), BenchError> {
        let disconnected = |source| BenchError::Disconnected { source: Some(source) };
        let number = value_key_number(self.first_key + index);
        let mut request = Vec::new();
        append(&mut request, number, operation);
        self.connection.send(&request).map_err(disconnected)?;
        let outcome = self.connection.receive(number, operation).map_err(disconnected)?;
        let outcome = outcome.map_err(BenchError::Violation)?;
        self.results.check(number, &mut self.histories[index as usize], operation, outcome);
        Ok(())
    }
}

impl ClientResults {
    /// Compares the outcome of an operation with the history of its key, and adds it to both.
    fn check(
        &mut self,
        number: u32,
        history: &mut History,
        operation: ClientOperation,
        outcome: OperationOutcome,
    ) {
        self.errors += u64::from(!matches!(outcome, OperationOutcome::Acked(..)));
        let was_deleted = history.is_absent();
        if let Err(violation) = history.record(operation, outcome, unix_millis() / 1000) {
            let count = if was_deleted { &mut self.resurrected } else { &mut self.lost };
            *count += 1;
            self.violations.push(format!("{}: {violation}", key(number)));
        }
    }

    fn add(&mut self, other: ClientResults) {
        self.requests.extend(other.requests);
        self.errors += other.errors;
        self.lost += other.lost;
        self.resurrected += other.resurrected;
        self.violations.extend(other.violations);
        self.records += other.records;
    }
}

/// Requests per second of all clients together.
const RATE: f64 = 2_000.0;
/// Fewer than the 256 connections that a node accepts.
const CLIENTS: u32 = 192;
/// Keys of each client.
const KEYS: u32 = 100;
/// Longer than any measurement.
const RUN_TIME_MAX: Duration = Duration::from_secs(86_400);

#[cfg(test)]
mod tests {
    use super::*;
    use ringcache_test_support::writers::ledger::Reply;

    #[test]
    fn lost_values_and_returned_keys_are_counted() {
        let value = |number| ModelState::Present { stored: StoredValue::Value(number), expires: 0 };
        let read = |state| (ClientOperation::Read, OperationOutcome::Acked(Reply::Read(state), 0));
        let set = |number| ClientOperation::Set(StoredValue::Value(number), 0);
        let done = OperationOutcome::Acked(Reply::Done, 0);
        let mut history = History::new(ModelState::Absent);
        let mut results = ClientResults::default();
        let mut counts = |(operation, outcome)| {
            results.check(1, &mut history, operation, outcome);
            (results.lost, results.resurrected, results.errors)
        };
        assert_eq!(counts((set(3), done)), (0, 0, 0));
        assert_eq!(counts((set(5), done)), (0, 0, 0));
        assert_eq!(counts(read(value(5))), (0, 0, 0));
        assert_eq!(counts(read(value(3))), (1, 0, 0), "an older value");
        assert_eq!(counts((ClientOperation::Delete, done)), (1, 0, 0));
        assert_eq!(counts(read(ModelState::Absent)), (1, 0, 0));
        assert_eq!(counts(read(value(5))), (1, 1, 0));
        assert_eq!(counts(read(ModelState::Absent)), (2, 1, 0), "a missing value");
        assert_eq!(counts((set(7), OperationOutcome::Refused)), (2, 1, 1));
    }
}
