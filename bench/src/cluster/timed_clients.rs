//! Open-loop clients for slot moves. They record the latency of each request, and check each reply
//! against the history of its key.
//!
//! Each client has its own connection and keys, and sends only every 96 ms. So a request with a
//! lower latency does not delay any other request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::nodes::REPLY_TIME_MAX;
use crate::error::BenchError;
use crate::faults::client::{NodeConnection, append, unix_millis};
use crate::faults::ledger::{ClientOperation, History, Outcome, State, StoredValue};
use crate::faults::records::{key, uncounted};
use crate::process::sharpen_timers;
use crate::random::Random;
use crate::schedule::Schedule;
use crate::target::Target;

/// The running clients.
pub struct TimedClients {
    threads: Vec<JoinHandle<Result<ClientResults, BenchError>>>,
    is_over: Arc<AtomicBool>,
    /// When they started, in Unix milliseconds.
    pub began_at: u64,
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
    pub returned: u64,
    /// A description of each lost value and resurrected key.
    pub wrong: Vec<String>,
    /// Keys that exist at the end.
    pub records: u64,
}

struct TimedClient {
    connection: NodeConnection,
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
    (0..CLIENTS * KEYS).map(|place| key(uncounted(place)))
}

impl TimedClients {
    /// Stores all keys, and starts the clients. Their connections are spread over `targets`.
    pub fn start(targets: &[Target], seed: u64) -> Result<TimedClients, BenchError> {
        let new = |(client, target)| TimedClient::new(client, target, seed);
        let clients: Vec<TimedClient> =
            (0..CLIENTS).zip(targets.iter().cycle()).map(new).collect::<Result<_, _>>()?;
        let is_over = Arc::<AtomicBool>::default();
        let (began, began_at) = (Instant::now(), unix_millis());
        let start = |client: TimedClient| {
            let is_over = Arc::clone(&is_over);
            std::thread::spawn(move || client.run(began, &is_over))
        };
        let threads = clients.into_iter().map(start).collect();
        Ok(TimedClients { threads, is_over, began_at })
    }

    /// Ends the load, reads all keys again, and returns the results of all clients.
    pub fn finish(mut self) -> Result<ClientResults, BenchError> {
        self.is_over.store(true, Ordering::Relaxed);
        let mut all = ClientResults::default();
        for thread in self.threads.drain(..) {
            all.add(thread.join().expect("a client does not panic")?);
        }
        Ok(all)
    }
}

impl Drop for TimedClients {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

impl TimedClient {
    fn new(client: u32, target: &Target, seed: u64) -> Result<TimedClient, BenchError> {
        let mut new = TimedClient {
            connection: NodeConnection::connect(target, REPLY_TIME_MAX)?,
            schedule: Schedule::new(RATE, client as usize, CLIENTS as usize, RUN_TIME_MAX),
            random: Random::new(seed << 32 | u64::from(client)),
            first_key: client * KEYS,
            histories: vec![History::new(State::Absent); KEYS as usize],
            written: 1,
            results: ClientResults::default(),
        };
        for place in 0..KEYS {
            let set = new.set();
            new.execute(place, set)?;
        }
        Ok(new)
    }

    fn run(mut self, began: Instant, is_over: &AtomicBool) -> Result<ClientResults, BenchError> {
        sharpen_timers()?;
        let now_ns = || began.elapsed().as_nanos() as u64;
        while !is_over.load(Ordering::Relaxed) {
            let Some(due_ns) = self.schedule.take(now_ns()) else {
                std::thread::sleep(self.schedule.pause(now_ns()));
                continue;
            };
            let place = self.random.below(KEYS);
            let operation = match self.random.below(100) {
                0..5 => ClientOperation::Delete,
                5..30 => self.set(),
                _ => ClientOperation::Read,
            };
            self.execute(place, operation)?;
            let request =
                TimedRequest { key: self.first_key + place, due_ns, replied_ns: now_ns() };
            self.results.requests.push(request);
        }
        (0..KEYS).try_for_each(|place| self.execute(place, ClientOperation::Read))?;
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
    fn execute(&mut self, place: u32, operation: ClientOperation) -> Result<(), BenchError> {
        let died = |source| BenchError::Died { source: Some(source) };
        let number = uncounted(self.first_key + place);
        let mut request = Vec::new();
        append(&mut request, number, operation);
        self.connection.send(&request).map_err(died)?;
        let outcome = self.connection.receive(number, operation).map_err(died)?;
        let outcome = outcome.map_err(BenchError::Violated)?;
        self.results.check(number, &mut self.histories[place as usize], operation, outcome);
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
        outcome: Outcome,
    ) {
        self.errors += u64::from(!matches!(outcome, Outcome::Acked(..)));
        let was_deleted = history.is_absent();
        if let Err(wrong) = history.note(operation, outcome, unix_millis() / 1000) {
            let count = if was_deleted { &mut self.returned } else { &mut self.lost };
            *count += 1;
            self.wrong.push(format!("{}: {wrong}", key(number)));
        }
    }

    fn add(&mut self, other: ClientResults) {
        self.requests.extend(other.requests);
        self.errors += other.errors;
        self.lost += other.lost;
        self.returned += other.returned;
        self.wrong.extend(other.wrong);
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
    use crate::faults::ledger::Reply;

    #[test]
    fn lost_values_and_returned_keys_are_counted() {
        let value = |number| State::Holds { what: StoredValue::Value(number), expires: 0 };
        let read = |state| (ClientOperation::Read, Outcome::Acked(Reply::Shown(state), 0));
        let set = |number| ClientOperation::Set(StoredValue::Value(number), 0);
        let done = Outcome::Acked(Reply::Done, 0);
        let mut history = History::new(State::Absent);
        let mut results = ClientResults::default();
        let mut counts = |(operation, outcome)| {
            results.check(1, &mut history, operation, outcome);
            (results.lost, results.returned, results.errors)
        };
        assert_eq!(counts((set(3), done)), (0, 0, 0));
        assert_eq!(counts((set(5), done)), (0, 0, 0));
        assert_eq!(counts(read(value(5))), (0, 0, 0));
        assert_eq!(counts(read(value(3))), (1, 0, 0), "an older value");
        assert_eq!(counts((ClientOperation::Delete, done)), (1, 0, 0));
        assert_eq!(counts(read(State::Absent)), (1, 0, 0));
        assert_eq!(counts(read(value(5))), (1, 1, 0));
        assert_eq!(counts(read(State::Absent)), (2, 1, 0), "a missing value");
        assert_eq!(counts((set(7), Outcome::Refused)), (2, 1, 1));
    }
}
