//! `ringbench remote`: the cost of a read if another worker owns the key. It sends only gets for
//! keys of the worker that serves the connection, or only gets for other keys.
//!
//! `stats conns` shows which worker serves a connection. The engine's hash determines the shard of
//! a key, so the server must be started with `--hash-seed 0`.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::Args;
use ringcache_engine::{KeyHash, ShardId};
use ringcache_test_support::server::ServerAddress;
use ringcache_uring::client_ring::{ClientRing, StreamHandler, TurnWait};
use serde_json::json;

use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::error::BenchError;
use crate::process::{CpuShare, CpuTime};
use crate::random::Random;
use crate::reply::ReplyPart;
use crate::report;

/// Options of `ringbench remote`.
#[derive(Args, Debug)]
pub struct RemoteArgs {
    /// The server, a ringcached with `--hash-seed 0`: HOST:PORT
    #[arg(long)]
    server: ServerAddress,
    /// Process id of the server
    #[arg(long)]
    pid: u32,
    /// The workers whose keys are requested
    #[arg(long, value_enum, default_value = "other")]
    owner: Owner,
    /// Duration of the measured run, in seconds
    #[arg(long, default_value_t = 3.0, value_parser = seconds)]
    seconds: f64,
    /// Connections
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Requests in flight on each connection
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1000))]
    depth: u32,
    /// Report as JSON
    #[arg(long)]
    json: bool,
}

/// The workers whose keys a connection requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Owner {
    /// The worker that serves the connection.
    Own,
    /// All other workers.
    Other,
    /// Any worker.
    Any,
}

/// The load of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct RemotePlan {
    /// Connections.
    pub connections: u32,
    /// Requests in flight on each connection.
    pub depth: u32,
    /// Duration of the measured run.
    pub duration: Duration,
}

/// The results of a run.
#[derive(Clone, Copy, Debug)]
pub struct RemoteRun {
    /// Number of replies.
    pub requests: u64,
    /// Duration of the run.
    pub seconds: f64,
    /// The server's CPU time per request.
    pub cpu: CpuShare,
}

/// Runs the command.
pub fn run(args: &RemoteArgs) -> Result<(), BenchError> {
    store(&args.server)?;
    let duration = Duration::from_secs_f64(args.seconds);
    let plan = RemotePlan { connections: args.connections, depth: args.depth, duration };
    let RemoteRun { requests, seconds, cpu } = measure(&args.server, args.pid, args.owner, plan)?;
    let rate = requests as f64 / seconds;
    if args.json {
        let cpu = json!({"user": cpu.user_us, "system": cpu.system_us, "total": cpu.total_us});
        let report =
            json!({"requests": requests, "seconds": seconds, "server_cpu_us_per_request": cpu});
        return report::print(&format!("{report:#}"));
    }
    report::print(&format!(
        "requests      {requests} in {seconds:.2} s: {rate:.0}/s\n\
         server CPU    {:.3} us/request (user {:.3}, system {:.3})",
        cpu.total_us, cpu.user_us, cpu.system_us
    ))
}

/// Stores every key. Call it once per server, before [`measure`].
pub fn store(target: &ServerAddress) -> Result<(), BenchError> {
    let mut client = BlockingClient::connect(target)?;
    for first in (0..KEYS).step_by(STORED_AT_ONCE) {
        let mut requests = Vec::new();
        for key in first..first + STORED_AT_ONCE as u32 {
            append_set(&mut requests, text(key).as_bytes(), 0, &[b'v'; VALUE_BYTES]);
        }
        client.exchange(&requests, STORED_AT_ONCE, |part| match part {
            ReplyPart::Line(b"STORED") => Ok(true),
            other => Err(unexpected_reply("set", other)),
        })?;
    }
    Ok(())
}

/// Keeps `plan.depth` gets in flight on each connection, and measures the CPU time of the process
/// `server`.
pub fn measure(
    target: &ServerAddress,
    server: u32,
    owner: Owner,
    plan: RemotePlan,
) -> Result<RemoteRun, BenchError> {
    measure_gets(target, &[server], plan, |addresses| gets_by_worker(target, owner, addresses))
}

/// Keeps `plan.depth` gets in flight on each connection, and measures the CPU time of the processes
/// `servers` together. `choose` receives the local address of each connection and returns its
/// requests, which must be gets of keys that [`store`] has stored.
pub fn measure_gets(
    target: &ServerAddress,
    servers: &[u32],
    plan: RemotePlan,
    choose: impl FnOnce(&[SocketAddr]) -> Result<Vec<Rc<[String]>>, BenchError>,
) -> Result<RemoteRun, BenchError> {
    let mut ring = ClientRing::new(plan.connections as usize)
        .map_err(BenchError::os_error("cannot set up io_uring"))?;
    let mut addresses = Vec::new();
    for _ in 0..plan.connections {
        let stream = TcpStream::from(target.connect()?);
        addresses
            .push(stream.local_addr().map_err(BenchError::os_error("a socket has no address"))?);
        ring.add(stream.into()).map_err(BenchError::os_error("cannot receive"))?;
    }
    let connections =
        choose(&addresses)?.into_iter().map(|gets| GetConnection { gets, received: 0 });
    let mut load = GetLoad {
        connections: connections.collect(),
        random: Random::new(1),
        answered: 0,
        failure: None,
    };
    for number in 0..addresses.len() {
        ring.output(number, |output| (0..plan.depth).for_each(|_| load.request(number, output)));
    }
    load.turn_until(&mut ring, Instant::now() + WARM_UP)?;
    let cpu_time = || {
        servers.iter().try_fold(CpuTime::default(), |mut sum, server| {
            sum.add(&CpuTime::of(*server)?);
            Ok::<_, BenchError>(sum)
        })
    };
    let (before, started) = (cpu_time()?, Instant::now());
    load.answered = 0;
    load.turn_until(&mut ring, started + plan.duration)?;
    let (requests, seconds) = (load.answered, started.elapsed().as_secs_f64());
    let cpu = cpu_time()?.since(&before).per(requests);
    Ok(RemoteRun { requests, seconds, cpu })
}

/// The gets of each connection, for the keys of the workers that `owner` selects.
fn gets_by_worker(
    target: &ServerAddress,
    owner: Owner,
    addresses: &[SocketAddr],
) -> Result<Vec<Rc<[String]>>, BenchError> {
    let mut client = BlockingClient::connect(target)?;
    let workers = u16::try_from(client.stat("threads")?).unwrap_or(1);
    let served_by = workers_of(&mut client, addresses)?;
    let gets: Vec<Rc<[String]>> =
        (0..workers).map(|worker| gets_for(worker, workers, owner)).collect();
    if gets.iter().any(|gets| gets.is_empty()) {
        return Err(BenchError::Usage(format!(
            "with {workers} workers there are no keys of another worker; start the server with -t 2"
        )));
    }
    Ok(served_by.into_iter().map(|worker| Rc::clone(&gets[usize::from(worker)])).collect())
}

/// All connections of a run.
struct GetLoad {
    connections: Vec<GetConnection>,
    random: Random,
    answered: u64,
    failure: Option<BenchError>,
}

struct GetConnection {
    /// Complete requests to choose from.
    gets: Rc<[String]>,
    /// Received bytes of an incomplete reply.
    received: usize,
}

impl GetLoad {
    fn request(&mut self, number: usize, output: &mut Vec<u8>) {
        let gets = &self.connections[number].gets;
        let chosen =
            self.random.below(u32::try_from(gets.len()).expect("there is at most one get per key"));
        output.extend_from_slice(gets[chosen as usize].as_bytes());
    }

    fn turn_until(&mut self, ring: &mut ClientRing, end: Instant) -> Result<(), BenchError> {
        let mut last = (self.answered, Instant::now());
        while Instant::now() < end {
            ring.turn(TurnWait::AtMost(POLL_INTERVAL), self)
                .map_err(BenchError::os_error("the ring failed"))?;
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
            if self.answered != last.0 {
                last = (self.answered, Instant::now());
            } else if last.1.elapsed() > STALL_MAX {
                let in_flight = self.connections.len();
                return Err(BenchError::Stalled {
                    in_flight,
                    seconds: STALL_MAX.as_secs(),
                    hint: STALL_HINT,
                });
            }
        }
        Ok(())
    }
}

impl StreamHandler for GetLoad {
    /// Every reply has the same length, because every key exists.
    fn handle_bytes(&mut self, number: usize, bytes: &[u8], output: &mut Vec<u8>) {
        self.connections[number].received += bytes.len();
        while self.connections[number].received >= REPLY_BYTES {
            self.connections[number].received -= REPLY_BYTES;
            self.answered += 1;
            self.request(number, output);
        }
    }

    fn handle_close(&mut self, _connection: usize, source: Option<io::Error>) {
        self.failure.get_or_insert(BenchError::Disconnected { source });
    }
}

/// The worker that serves each of these client addresses. Repeats the request, because a new
/// connection may not have reached its worker yet.
fn workers_of(
    client: &mut BlockingClient,
    addresses: &[SocketAddr],
) -> Result<Vec<u16>, BenchError> {
    let deadline = Instant::now() + STALL_MAX;
    loop {
        let served = connections(client)?;
        let found: Option<Vec<u16>> = addresses
            .iter()
            .map(|address| served.get(&format!("tcp:{address}")).copied())
            .collect();
        if let Some(workers) = found {
            return Ok(workers);
        }
        if Instant::now() > deadline {
            let reply = "a connection without a ringcache_worker line".to_string();
            return Err(BenchError::UnexpectedReply { request: "stats conns", reply });
        }
    }
}

/// The workers of all connections in `stats conns`, by client address.
fn connections(client: &mut BlockingClient) -> Result<HashMap<String, u16>, BenchError> {
    let (mut addresses, mut served) = (HashMap::new(), HashMap::new());
    client.exchange(b"stats conns\r\n", 1, |part| {
        let ReplyPart::Line(line) = part else { return Err(unexpected_reply("stats conns", part)) };
        let line = String::from_utf8_lossy(line).into_owned();
        let mut words = line.strip_prefix("STAT ").unwrap_or_default().splitn(2, ' ');
        if let (Some(name), Some(value)) = (words.next(), words.next())
            && let Some((socket, what)) = name.split_once(':')
        {
            match what {
                "addr" => drop(addresses.insert(socket.to_owned(), value.to_owned())),
                "ringcache_worker" => drop(served.insert(socket.to_owned(), value.to_owned())),
                _ => {}
            }
        }
        Ok(line == "END")
    })?;
    let named = served.into_iter().filter_map(|(socket, worker)| {
        let address = addresses.remove(&socket)?;
        Some((address, worker.parse().ok()?))
    });
    Ok(named.collect())
}

/// The gets of a connection that `worker` of `workers` serves.
fn gets_for(worker: u16, workers: u16, owner: Owner) -> Rc<[String]> {
    let is_asked = |key: &String| {
        let is_own = KeyHash::of(key.as_bytes()).shard(workers) == ShardId(worker);
        owner == Owner::Any || is_own == (owner == Owner::Own)
    };
    (0..KEYS).map(text).filter(is_asked).map(|key| format!("get {key}\r\n")).collect()
}

fn text(key: u32) -> String {
    format!("key:{key:010}")
}

fn seconds(text: &str) -> Result<f64, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("{text} is not a number"))?;
    if seconds > 0.0 && seconds <= SECONDS_MAX {
        return Ok(seconds);
    }
    Err(format!("the duration of a run must be above 0 and at most {SECONDS_MAX} seconds"))
}

const KEYS: u32 = 100_000;
const STORED_AT_ONCE: usize = 100;
const VALUE_BYTES: usize = 100;
const REPLY_BYTES: usize =
    "VALUE key:0000000000 0 100\r\n".len() + VALUE_BYTES + "\r\nEND\r\n".len();
const SECONDS_MAX: f64 = 86_400.0;
const WARM_UP: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STALL_MAX: Duration = Duration::from_secs(10);
const STALL_HINT: &str = " (every key must be present: give the server enough memory)";

const _: () =
    assert!(KEYS.is_multiple_of(STORED_AT_ONCE as u32), "keys are stored in whole batches");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_is_either_local_or_remote() {
        for workers in [1, 2, 3] {
            for worker in 0..workers {
                let count = |owner| gets_for(worker, workers, owner).len();
                assert_eq!(count(Owner::Any), KEYS as usize);
                assert_eq!(count(Owner::Own) + count(Owner::Other), KEYS as usize);
                let share = KEYS as usize / usize::from(workers);
                assert!(count(Owner::Own).abs_diff(share) < share / 10, "shards are even");
            }
        }
    }
}
