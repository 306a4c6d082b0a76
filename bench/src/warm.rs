//! `ringbench warm`: repeatedly stops and restarts a server gracefully, and counts lost and wrong
//! records.
//!
//! Between restarts, some records are overwritten, deleted or added. The expected value of every
//! key is kept here, and every record is compared after every restart.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use ringcache_test_support::server::Directory;
use ringcache_test_support::server::Server;
use rustix::process::Signal;
use serde_json::json;

use crate::child::start_server;
use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::error::BenchError;
use crate::process::resident_bytes;
use crate::random::Random;
use crate::reply::ReplyPart;
use crate::report;

/// Options of `ringbench warm`.
#[derive(Args, Debug)]
pub struct WarmArgs {
    /// The ringcached to measure; by default, the one next to this program
    #[arg(long)]
    ringcached: Option<PathBuf>,
    /// Folder for the memory file, which is removed at the end
    #[arg(long, default_value = "/dev/shm")]
    directory: PathBuf,
    /// Number of restarts
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    cycles: u32,
    /// Size of all records with their headers, in GiB
    #[arg(long, default_value_t = 1.0)]
    gib: f64,
    /// Length of the values in bytes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(8..=900_000))]
    value_bytes: u32,
    /// Threads of the server (-t)
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Threads of the server after every second restart; by default, as many as before
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=256))]
    other_threads: Option<u16>,
    /// Change one in this many records between restarts
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    change_one_in: u32,
    /// Report as JSON
    #[arg(long)]
    json: bool,
}

/// The results of one restart.
#[derive(Clone, Copy, Debug)]
struct Cycle {
    records: u64,
    stop: Duration,
    start: Duration,
    lost: u64,
    wrong: u64,
    resident_bytes: u64,
}

/// Runs the command; exit code 1 if a record was lost or wrong.
pub fn run(args: &WarmArgs) -> Result<(), BenchError> {
    let keys =
        (args.gib * f64::from(1 << 30) / (RECORD_BYTES + f64::from(args.value_bytes))) as u32;
    if keys == 0 {
        return Err(BenchError::Usage("--gib is too small for a single record".to_string()));
    }
    let folder = Directory::inside(&args.directory)?;
    let file = folder.path().join("memory");
    let mut model =
        Model { rounds: vec![0; keys as usize], round: 1, value_bytes: args.value_bytes as usize };
    let mut server = start(args, &file, args.threads)?.0;
    model.fill(&mut BlockingClient::connect(server.address())?)?;
    let mut random = Random::new(1);
    let mut cycles = Vec::new();
    for number in 0..args.cycles {
        model.change(
            &mut BlockingClient::connect(server.address())?,
            args.change_one_in,
            &mut random,
        )?;
        let stopping = Instant::now();
        server.stop_with(Signal::USR1)?;
        let stop = stopping.elapsed();
        let threads = args.other_threads.filter(|_| number % 2 == 0).unwrap_or(args.threads);
        let (next, start) = start(args, &file, threads)?;
        let (lost, wrong) = model.check(&mut BlockingClient::connect(next.address())?)?;
        let resident_bytes = resident_bytes(next.pid())?;
        let cycle = Cycle { records: model.records(), stop, start, lost, wrong, resident_bytes };
        if !args.json {
            report::print(&cycle.text(number))?;
        }
        cycles.push(cycle);
        server = next;
    }
    drop(server);
    summarize(args, &cycles)
}

fn summarize(args: &WarmArgs, cycles: &[Cycle]) -> Result<(), BenchError> {
    let (lost, wrong) =
        cycles.iter().fold((0, 0), |sum, cycle| (sum.0 + cycle.lost, sum.1 + cycle.wrong));
    let mut starts: Vec<Duration> = cycles.iter().map(|cycle| cycle.start).collect();
    starts.sort_unstable();
    let (median, longest) = (starts[starts.len() / 2], starts[starts.len() - 1]);
    if args.json {
        let (median, longest) = (median.as_secs_f64(), longest.as_secs_f64());
        let report = json!({
            "cycles": cycles.len(),
            "median_start_s": median,
            "longest_start_s": longest,
            "lost": lost,
            "wrong": wrong,
        });
        report::print(&format!("{report:#}"))?;
    } else {
        let starts = format!(
            "start: median {:.3} s, longest {:.3} s",
            median.as_secs_f64(),
            longest.as_secs_f64()
        );
        report::print(&format!("{} restarts, lost {lost}, wrong {wrong}, {starts}", cycles.len()))?;
    }
    if lost + wrong == 0 {
        return Ok(());
    }
    Err(BenchError::Violation(format!("{lost} records were lost and {wrong} were wrong")))
}

impl Cycle {
    fn text(&self, number: u32) -> String {
        format!(
            "{:>4}: {:>10} records, stop {:.3} s, start {:.3} s, lost {}, wrong {}, \
             resident {:.0} MiB",
            number + 1,
            self.records,
            self.stop.as_secs_f64(),
            self.start.as_secs_f64(),
            self.lost,
            self.wrong,
            self.resident_bytes as f64 / f64::from(1 << 20)
        )
    }
}

/// Starts a server on the file, and waits for its first reply. Also returns how long that took.
fn start(args: &WarmArgs, file: &Path, threads: u16) -> Result<(Server, Duration), BenchError> {
    let own = std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    let path = args.ringcached.clone().unwrap_or_else(|| own.with_file_name("ringcached"));
    let megabytes = ((args.gib * MEMORY_HEADROOM * 1024.0).ceil() as u64).max(64).to_string();
    let (threads, file) = (threads.to_string(), file.display().to_string());
    let arguments =
        ["-l", "127.0.0.1", "-p", "{port}", "-t", &threads, "-m", &megabytes, "-e", &file];
    let starting = Instant::now();
    let server = start_server(&path, &arguments, &[])?;
    let mut client = BlockingClient::connect(server.address())?;
    client.exchange(b"mn\r\n", 1, |part| Ok(part == ReplyPart::Line(b"MN")))?;
    Ok((server, starting.elapsed()))
}

/// The expected value of every key.
struct Model {
    /// For each key, the round in which it was last stored; 0 if it is deleted.
    rounds: Vec<u32>,
    round: u32,
    value_bytes: usize,
}

impl Model {
    fn records(&self) -> u64 {
        self.rounds.iter().filter(|round| **round != 0).count() as u64
    }

    fn fill(&mut self, client: &mut BlockingClient) -> Result<(), BenchError> {
        let keys: Vec<u32> = (0..self.rounds.len() as u32).collect();
        keys.chunks(BATCH_KEYS).try_for_each(|keys| self.apply(client, keys, |_| false))
    }

    /// Overwrites, deletes or recreates one key in `one_in`.
    fn change(
        &mut self,
        client: &mut BlockingClient,
        one_in: u32,
        random: &mut Random,
    ) -> Result<(), BenchError> {
        self.round += 1;
        let count = self.rounds.len() as u32;
        for _ in 0..count.div_ceil(one_in * BATCH_KEYS as u32) {
            let mut keys: Vec<u32> = (0..BATCH_KEYS).map(|_| random.below(count)).collect();
            keys.sort_unstable();
            keys.dedup();
            self.apply(client, &keys, |key| key % 4 == deleted_index(key, one_in))?;
        }
        Ok(())
    }

    fn apply(
        &mut self,
        client: &mut BlockingClient,
        keys: &[u32],
        mut deletes: impl FnMut(u32) -> bool,
    ) -> Result<(), BenchError> {
        let mut requests = Vec::new();
        for &key in keys {
            if deletes(key) {
                requests.extend_from_slice(format!("delete {}\r\n", name(key)).as_bytes());
                self.rounds[key as usize] = 0;
            } else {
                append_set(
                    &mut requests,
                    name(key).as_bytes(),
                    0,
                    &value(key, self.round, self.value_bytes),
                );
                self.rounds[key as usize] = self.round;
            }
        }
        client.exchange(&requests, keys.len(), |part| match part {
            ReplyPart::Line(b"STORED" | b"DELETED" | b"NOT_FOUND") => Ok(true),
            other => Err(unexpected_reply("set or delete", other)),
        })
    }

    /// Reads every key. Returns the number of lost records, and of those that are wrong or should
    /// have been deleted.
    fn check(&self, client: &mut BlockingClient) -> Result<(u64, u64), BenchError> {
        let (mut found, mut wrong) = (0, 0);
        let keys: Vec<u32> = (0..self.rounds.len() as u32).collect();
        let mut requests = String::new();
        for keys in keys.chunks(KEYS_PER_GET) {
            requests.clear();
            requests.push_str("get");
            keys.iter().for_each(|key| {
                write!(requests, " {}", name(*key)).expect("writing to a String can't fail");
            });
            requests.push_str("\r\n");
            client.exchange(requests.as_bytes(), 1, |part| {
                if let ReplyPart::Value { key, data } = part {
                    found += 1;
                    wrong += u64::from(!self.is_right(key, data));
                }
                Ok(part == ReplyPart::Line(b"END"))
            })?;
        }
        Ok((self.records().saturating_sub(found), wrong))
    }

    fn is_right(&self, key: &[u8], data: &[u8]) -> bool {
        let number = std::str::from_utf8(key).ok().and_then(|key| key.parse::<u32>().ok());
        number.is_some_and(|number| {
            let round = self.rounds[number as usize];
            round != 0 && data == value(number, round, self.value_bytes)
        })
    }
}

/// Which of four adjacent keys is deleted. The choice rotates with each group of four.
fn deleted_index(key: u32, salt: u32) -> u32 {
    (key / 4 + salt) % 4
}

fn name(key: u32) -> String {
    format!("{key:0KEY_BYTES$}")
}

/// A value that differs for every key and round.
fn value(key: u32, round: u32, bytes: usize) -> Vec<u8> {
    let stamp = u64::from(key) << 32 | u64::from(round);
    stamp.to_le_bytes().into_iter().cycle().take(bytes).collect()
}

const KEY_BYTES: usize = 20;
/// Length of a record's header and key.
const RECORD_BYTES: f64 = 28.0 + KEY_BYTES as f64;
/// Ratio of `-m` to the size of the records: room for the index, for dead records, and for open
/// slabs.
const MEMORY_HEADROOM: f64 = 1.5;
const BATCH_KEYS: usize = 1000;
const KEYS_PER_GET: usize = 100;
