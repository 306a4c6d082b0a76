//! An application as frameworks build it: it reads rows through the cache, deletes the key of a row
//! that it changes, and ignores every error. It counts the stale values that it reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::random::Random;
use crate::server::{Connection, ServerAddress};
use crate::wait::await_that;

/// The number of processes. Each has its own rows, so the application itself has no race.
pub const PROCESSES: usize = 4;
const ROWS: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(2);

/// The servers of a client, and how it chooses among them.
#[derive(Clone)]
pub struct ServerChoice {
    /// The list.
    pub servers: Vec<ServerAddress>,
    /// The hash of a key, whose remainder is the position of its server.
    pub hash: fn(&[u8]) -> usize,
    /// Whether the next server gets a command if no connection can be opened.
    pub skips: bool,
}

/// What the processes have read.
#[derive(Clone, Debug, Default)]
pub struct RowReads {
    /// The rows of which an earlier version was read.
    pub stale: Vec<String>,
    /// The share of the rows that were in the cache at the end.
    pub hits: f64,
}

/// The running processes.
pub struct CarelessClients {
    should_stop: Arc<AtomicBool>,
    requests: Arc<AtomicU64>,
    threads: Vec<JoinHandle<AppProcess>>,
}

struct AppProcess {
    number: usize,
    choice: ServerChoice,
    connections: Vec<Option<Connection>>,
    versions: [u64; ROWS],
    stale: Vec<String>,
}

impl CarelessClients {
    /// Stores all rows, and starts the processes.
    pub fn start(choice: &ServerChoice) -> Self {
        let should_stop = Arc::new(AtomicBool::new(false));
        let requests = Arc::new(AtomicU64::new(0));
        let start = |number| {
            let mut process = AppProcess::new(number, choice.clone());
            (0..ROWS).for_each(|row| process.store(row));
            let should_stop = Arc::clone(&should_stop);
            let requests = Arc::clone(&requests);
            std::thread::spawn(move || {
                let mut random = Random(number as u64);
                while !should_stop.load(Ordering::Relaxed) {
                    process.serve_request(&mut random);
                    requests.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(PAUSE);
                }
                process
            })
        };
        let threads = (0..PROCESSES).map(start).collect();
        Self { should_stop, requests, threads }
    }

    /// Waits for `count` more requests.
    #[track_caller]
    pub fn await_requests(&self, count: u64) {
        let goal = self.requests.load(Ordering::Relaxed) + count;
        await_that("requests are served", || self.requests.load(Ordering::Relaxed) >= goal);
    }

    /// Stops the processes, calls `settle`, and reads all rows once more.
    pub fn finish(self, settle: impl FnOnce()) -> RowReads {
        self.should_stop.store(true, Ordering::Relaxed);
        let ended = self.threads.into_iter().map(|thread| thread.join().expect("no panic"));
        let processes = Vec::from_iter(ended);
        settle();
        let mut reads = RowReads::default();
        for mut process in processes {
            let hits = (0..ROWS).filter(|row| process.read(*row)).count();
            reads.hits += hits as f64 / (PROCESSES * ROWS) as f64;
            reads.stale.append(&mut process.stale);
        }
        reads
    }
}

impl AppProcess {
    fn new(number: usize, choice: ServerChoice) -> Self {
        let connections = choice.servers.iter().map(|_| None).collect();
        Self { number, choice, connections, versions: [0; ROWS], stale: Vec::new() }
    }

    fn serve_request(&mut self, random: &mut Random) {
        let row = random.below(ROWS as u64) as usize;
        if random.one_in(10) {
            self.versions[row] += 1;
            self.ask(row, "md", "");
        } else if !self.read(row) {
            self.store(row);
        }
    }

    fn key(&self, row: usize) -> String {
        format!("row:{}:{row}", self.number)
    }

    /// The version of a row is in the flags of its record.
    fn store(&mut self, row: usize) {
        self.ask(row, "ms", &format!(" 1 F{}\r\nx", self.versions[row]));
    }

    /// Returns whether it was a hit.
    fn read(&mut self, row: usize) -> bool {
        let reply = self.ask(row, "mg", " f").unwrap_or_default();
        let Some(version) = reply.strip_prefix("HD f") else { return false };
        let stale = format!("{} version {version}", self.key(row));
        if version != self.versions[row].to_string() && !self.stale.contains(&stale) {
            self.stale.push(stale);
        }
        true
    }

    fn ask(&mut self, row: usize, verb: &str, rest: &str) -> Option<String> {
        let key = self.key(row);
        let ServerChoice { servers, hash, skips } = &self.choice;
        let attempts = if *skips { servers.len() } else { 1 };
        let mut in_turn = (0..attempts).map(|step| (hash(key.as_bytes()) + step) % servers.len());
        let (at, mut connection) = in_turn.find_map(|at| {
            let open = self.connections[at].take().or_else(|| Connection::open(&servers[at]).ok());
            Some((at, open?))
        })?;
        connection.set_timeouts(TIMEOUT);
        let reply = connection.try_ask(&format!("{verb} {key}{rest}")).ok()?;
        self.connections[at] = Some(connection);
        Some(reply)
    }
}
