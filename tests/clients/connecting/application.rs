//! The processes of an application that reads rows through the cache, and ignores every error.
//!
//! Each line of a process's input is one web request: `get KEY -`, `set KEY VALUE` or `delete KEY
//! -`. The process answers with one line, which is the value or a dash.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use ringcache_test_support::random::Random;

/// The rows of all processes. Each has its own, so the application itself has no race.
const ROWS: usize = 600;
/// One of this many requests for a changing row changes it.
const READS_PER_CHANGE: u64 = 8;
/// The pause between two requests, for each process that the application has.
const PAUSE: Duration = Duration::from_millis(4);

/// A process that is killed when this is dropped.
pub struct WebProcess {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl WebProcess {
    pub fn start(mut command: Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("the program exists");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, output }
    }

    pub fn request(&mut self, verb: &str, key: &str, value: &str) -> Option<String> {
        let input = self.child.stdin.as_mut().expect("a pipe");
        input.write_all(format!("{verb} {key} {value}\n").as_bytes()).expect("the process runs");
        let mut line = String::new();
        assert!(self.output.read_line(&mut line).expect("text") > 0, "the process has ended");
        (line != "-\n").then(|| line.trim_end().to_owned())
    }
}

impl Drop for WebProcess {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

/// The reads of rows that never change. These are stored only once, so each read should hit.
#[derive(Debug, Default)]
pub struct SteadyReads {
    pub reads: AtomicU64,
    pub misses: AtomicU64,
}

struct Row {
    key: String,
    version: u64,
    is_steady: bool,
}

struct AppWorker {
    process: WebProcess,
    rows: Vec<Row>,
    /// The keys and values of stale reads.
    stale: BTreeSet<String>,
}

impl AppWorker {
    fn store(&mut self, at: usize) {
        let row = &self.rows[at];
        self.process.request("set", &row.key, &format!("v{}", row.version));
    }

    fn read(&mut self, at: usize, steady: &SteadyReads) {
        let row = &self.rows[at];
        let found = self.process.request("get", &row.key, "-");
        if let Some(value) = found.as_ref().filter(|value| **value != format!("v{}", row.version)) {
            self.stale.insert(format!("{}={value}", row.key));
        }
        if row.is_steady {
            steady.misses.fetch_add(found.is_none().into(), Relaxed);
            steady.reads.fetch_add(1, Relaxed);
        } else if found.is_none() {
            self.store(at);
        }
    }

    fn serve(&mut self, random: &mut Random, steady: &SteadyReads) {
        let at = random.index(self.rows.len());
        let row = &mut self.rows[at];
        if !row.is_steady && random.one_in(READS_PER_CHANGE) {
            row.version += 1;
            self.process.request("delete", &row.key, "-");
        } else {
            self.read(at, steady);
        }
    }
}

pub struct WebApplication(Vec<AppWorker>);

impl WebApplication {
    /// Starts the processes, and stores all rows under keys that begin with `prefix`.
    pub fn start(prefix: &str, processes: usize, command: impl Fn() -> Command) -> Self {
        let start = |number| {
            let row = |at| Row {
                key: format!("{prefix}.{number}.{at}"),
                version: 1,
                is_steady: at % 2 == 0,
            };
            let rows = Vec::from_iter((0..ROWS / processes).map(row));
            let process = WebProcess::start(command());
            let mut worker = AppWorker { process, rows, stale: BTreeSet::new() };
            (0..worker.rows.len()).for_each(|at| worker.store(at));
            worker
        };
        Self((0..processes).map(start).collect())
    }

    /// Serves requests while `event` runs.
    pub fn serve_during<T>(&mut self, event: impl FnOnce(&SteadyReads) -> T) -> T {
        /// Also stops the threads if the event panics.
        struct StopOnDrop<'a>(&'a AtomicBool);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Relaxed);
            }
        }
        let steady = &SteadyReads::default();
        let should_stop = &AtomicBool::new(false);
        let pause = PAUSE * self.0.len() as u32;
        std::thread::scope(|scope| {
            for (worker, seed) in self.0.iter_mut().zip(1..) {
                scope.spawn(move || {
                    let mut random = Random(seed);
                    while !should_stop.load(Relaxed) {
                        worker.serve(&mut random, steady);
                        std::thread::sleep(pause);
                    }
                });
            }
            let _stop = StopOnDrop(should_stop);
            event(steady)
        })
    }

    /// Reads each row once. Returns the steady rows that miss, and all stale reads since the start.
    pub fn finish(self) -> (u64, Vec<String>) {
        let steady = SteadyReads::default();
        let mut stale = Vec::new();
        for mut worker in self.0 {
            (0..worker.rows.len()).for_each(|at| worker.read(at, &steady));
            stale.extend(worker.stale);
        }
        (steady.misses.into_inner(), stale)
    }
}
