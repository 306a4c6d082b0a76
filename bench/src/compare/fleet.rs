//! `ringbench fleet`: four memcached, and the clusters that could replace them on the same four
//! machines. The client hashes as gomemcache does, and stores a value after each miss and
//! after some hits.

use std::time::{Duration, Instant};

use clap::Args;
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::documents::document;
use ringcache_test_support::server::{Connection, Directory, Launch, Listen, Server};
use ringcache_test_support::wait::await_value;

use super::rounds::median;
use super::row::{Row, RowOutcome, RowResult};
use super::rows::RowsArgs;
use super::setup::{ExtraArgs, Program, ProgramArgs, Setup};
use super::slices::{SLICE_TIME, estimate, turns};
use crate::child::pinned;
use crate::error::BenchError;
use crate::keys::Zipf;
use crate::process::{CpuTime, pin_thread};
use crate::random::Random;

/// Options of `ringbench fleet`.
#[derive(Args, Debug)]
pub struct FleetArgs {
    #[command(flatten)]
    programs: ProgramArgs,
    #[command(flatten)]
    extra: ExtraArgs,
    #[command(flatten)]
    rows: RowsArgs,
}

/// Runs the command.
pub fn run(args: &FleetArgs) -> Result<(), BenchError> {
    let setup = Setup { extra_arguments: args.extra.split(), ..args.rows.setup(&args.programs)? };
    args.rows.print(&super::rows::measure(args.rows.choose(&[ROWS])?, &setup)?)
}

/// The rows that this module measures.
pub const ROWS: &[Row] = &[
    Row {
        name: "fleet-1500",
        title: "4 full servers, 800 B, Zipf 1.0, one read at a time, 1,500 per second",
        measure: |setup| measure(setup, 1, Duration::from_secs(1) / 1_500),
    },
    Row {
        name: "fleet-9000",
        title: "4 full servers, 800 B, Zipf 1.0, one read at a time, 9,000 per second",
        measure: |setup| measure(setup, 1, Duration::from_secs(1) / 9_000),
    },
    Row {
        name: "fleet-24000",
        title: "4 full servers, 800 B, Zipf 1.0, 8 reads at a time, 24,000 per second",
        measure: |setup| measure(setup, 8, Duration::from_secs(8) / 24_000),
    },
    Row {
        name: "fleet-high",
        title: "4 full servers, 800 B, Zipf 1.0, 32 reads at a time, without a pause",
        measure: |setup| measure(setup, CONNECTIONS, Duration::ZERO),
    },
];

const SERVERS: usize = 4;
const MEMORY_MIB: usize = 16;
const CONNECTIONS: usize = 32;
/// About two and a half times as many as fit, which gives about 90 % hits.
const KEYS: u32 = 180_000;
/// One of this many hits is overwritten.
const HITS_PER_CHANGE: u32 = 33;
const VALUES: u32 = 4096;

/// How the client's commands reach the primaries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    /// With `--client-hashing`.
    Direct,
    Proxy,
    /// Through the node that the client has chosen.
    AnyNode,
}

const RECOMMENDED: &[&str] = &["--compress", "--keep=always", "-e", "{node}.memory"];

/// The name of each cluster, its replicas, its route, and further flags.
const CLUSTERS: [(&str, usize, Route, &[&str]); 5] = [
    ("no replicas", 0, Route::Direct, &[]),
    ("ringcached", 1, Route::Direct, &[]),
    ("compressed", 1, Route::Direct, RECOMMENDED),
    ("proxied", 1, Route::Proxy, RECOMMENDED),
    ("with hops", 1, Route::AnyNode, &[]),
];

/// Each cluster is compared alone, because the heartbeats of the others would disturb it.
fn measure(setup: &Setup, width: usize, interval: Duration) -> Result<RowOutcome, BenchError> {
    let launch = super::setup::Launch { memory_mib: MEMORY_MIB, ..setup.launch() };
    let control = (0..SERVERS).map(|_| setup.start(Program::Memcached, &launch));
    let mut control = Fleet::warmed(control.collect::<Result<_, _>>()?, Route::Direct)?;
    let mut result = RowResult::default();
    result.table.columns = vec!["CPU us/read", "p50 us", "misses %", "reads/s"];
    for (name, replicas, route, flags) in CLUSTERS {
        let mut cluster = Fleet::warmed(start_cluster(setup, replicas, route, flags)?, route)?;
        let (fleets, mut slices) = ([&mut control, &mut cluster], [vec![], vec![]]);
        // The thread that starts servers must not be pinned.
        let client = || -> Result<(), BenchError> {
            pin_thread(&[setup.client_cpu])?;
            for at in turns(2, setup.duration * setup.rounds) {
                slices[at].push(fleets[at].slice(width, interval)?);
            }
            Ok(())
        };
        std::thread::scope(|scope| scope.spawn(client).join().expect("the servers answer"))?;
        for (at, figure) in ["CPU per key", "p50", "misses"].into_iter().enumerate() {
            let ratios = slices[1].iter().zip(&slices[0]).map(|(own, other)| own[at] / other[at]);
            result.ratios.push(estimate(
                format!("{figure}, {name}/memcached"),
                ratios.collect(),
                None,
            ));
        }
        let lines = ["memcached", name].into_iter().zip(slices).map(|(name, all)| {
            (name.into(), (0..4).map(|at| median(all.iter().map(|it| it[at]).collect())).collect())
        });
        result.table.lines.extend(lines);
    }
    result.notes.push("`ringcached` has --client-hashing and --replicas 1".into());
    Ok(RowOutcome::Measured(result))
}

/// Clients list only the primaries of a direct cluster, so its machines have further nodes. A proxy
/// comes first in the result.
fn start_cluster(
    setup: &Setup,
    replicas: usize,
    route: Route,
    flags: &[&str],
) -> Result<Vec<Server>, BenchError> {
    let per_machine = if route == Route::AnyNode { 1 } else { replicas + 1 };
    let mut launch =
        Launch::new(setup.ringcached.clone(), Directory::inside("/dev/shm".as_ref())?, flags);
    (launch.listen, launch.wrapper) = (Listen::Port(0), pinned(&[setup.server_cpu])?);
    let own = format!("-t 1 -m {} --replicas {replicas}", MEMORY_MIB / per_machine);
    launch.flags.extend(own.split(' ').map(str::to_owned).chain(setup.extra_arguments.clone()));
    let mut proxy = Launch::new(setup.ringcached.clone(), Directory::create(), &[]);
    proxy.wrapper.clone_from(&launch.wrapper);
    let mut cluster = Cluster::of(per_machine * SERVERS, launch);
    if route == Route::Direct {
        cluster.place_for("gomemcache", SERVERS);
    }
    let list = cluster.list(cluster.nodes.len());
    (0..cluster.nodes.len()).try_for_each(|at| cluster.try_start(at, &list))?;
    cluster.await_healthy()?;
    if route == Route::Proxy {
        let flags = format!("--proxy --cluster {list} -t 1 -m {MEMORY_MIB}");
        proxy.flags = flags.split(' ').map(str::to_owned).collect();
        let proxy = Server::try_start(proxy)?;
        await_value(|| proxy.status(), |it| it["proxy"]["cluster"].is_string());
        cluster.nodes.insert(0, proxy);
    }
    Ok(cluster.nodes)
}

/// Servers with their client.
struct Fleet {
    servers: Vec<Server>,
    /// For each request in flight: a connection to each listed server.
    pools: Vec<Vec<Connection>>,
    random: Random,
    values: Vec<Vec<u8>>,
}

impl Fleet {
    fn warmed(servers: Vec<Server>, route: Route) -> Result<Self, BenchError> {
        let listed = &servers[..if route == Route::Proxy { 1 } else { SERVERS }];
        let pool = |_| listed.iter().map(Server::connect).collect();
        let pools = (0..CONNECTIONS).map(pool).collect();
        let values = (0..VALUES).map(|number| document(0, number.into(), 800)).collect();
        let mut fleet = Self { servers, pools, random: Random::new(1), values };
        // Their misses fill even the compressed cluster.
        for _ in 0..700 {
            fleet.read(1000, 1)?;
        }
        Ok(fleet)
    }

    /// Reads keys over this number of pools. Returns the time of that, and the misses.
    fn read(&mut self, keys: usize, pools: usize) -> Result<(Duration, usize), BenchError> {
        let listed = self.pools[0].len();
        let (zipf, mut batches) = (Zipf::new(KEYS, 1.0), vec![vec![]; pools * listed]);
        for at in 0..keys {
            let number = zipf.draw(&mut self.random);
            let key = format!("user:{number}");
            let server = crc_fast::crc32_iso_hdlc(key.as_bytes()) as usize % listed;
            batches[at % pools * listed + server]
                .push((key, &self.values[(number % VALUES) as usize]));
        }
        let all = self.pools.iter_mut().flatten().zip(batches);
        let (mut asked, began) =
            (Vec::from_iter(all.filter(|it| !it.1.is_empty())), Instant::now());
        for (client, batch) in &mut asked {
            client.send(String::from_iter(batch.iter().map(|(key, _)| format!("get {key}\r\n"))));
        }
        let (mut is_right, mut misses) = (true, 0);
        for (client, batch) in &mut asked {
            batch.retain(|(_, value)| {
                let reply = client.receive_until(b"END\r\n");
                let is_miss = reply == b"END\r\n";
                is_right &= is_miss || reply[..reply.len() - b"\r\nEND\r\n".len()].ends_with(value);
                misses += usize::from(is_miss);
                is_miss || self.random.below(HITS_PER_CHANGE) == 0
            });
        }
        let time = began.elapsed();
        let set = |(key, value): &(String, &Vec<u8>)| {
            [format!("set {key} 0 0 {}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
        };
        for (client, batch) in &mut asked {
            client.send(Vec::from_iter(batch.iter().map(set)).concat());
        }
        for (client, batch) in &mut asked {
            is_right &= batch.iter().all(|_| client.receive_line() == "STORED");
        }
        is_right
            .then_some((time, misses))
            .ok_or_else(|| BenchError::Violation("a wrong reply".into()))
    }

    fn cpu_nanos(&self) -> Result<u64, BenchError> {
        self.servers.iter().map(|server| Ok(CpuTime::of(server.pid())?.total_ns)).sum()
    }

    /// The figures of the table's columns for one slice.
    fn slice(&mut self, width: usize, interval: Duration) -> Result<[f64; 4], BenchError> {
        let (cpu, began, mut times, mut misses) = (self.cpu_nanos()?, Instant::now(), vec![], 0);
        while began.elapsed() < SLICE_TIME {
            let (time, missed) = self.read(width, width)?;
            times.push(time.as_secs_f64() * 1e6);
            misses += missed;
            std::thread::sleep((interval * times.len() as u32).saturating_sub(began.elapsed()));
        }
        let (reads, seconds) = ((times.len() * width) as f64, began.elapsed().as_secs_f64());
        // Replicas and compression finish their work.
        std::thread::sleep(SLICE_TIME / 10);
        let micros = self.cpu_nanos()?.saturating_sub(cpu) as f64 / 1000.0;
        Ok([micros / reads, median(times), 100.0 * misses as f64 / reads, reads / seconds])
    }
}
