//! The servers of the CPU rows: starting them with equal settings, filling them, and reading their
//! counters.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::{Directory, Launch, Server, ServerAddress};
use ringcache_test_support::wait::poll;

use super::loads::{CpuLoad, ServerPlacement};
use crate::child::{pinned, start_server};
use crate::client::{BlockingClient, append_set, unexpected_reply};
use crate::compare::setup::Setup;
use crate::error::BenchError;
use crate::process::CpuTime;
use crate::protocol::Protocol;
use crate::random::Random;
use crate::reply::ReplyPart;

const FOLLOW_TIMEOUT: Duration = Duration::from_secs(10);

/// A kind of server in the CPU rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// The server under test.
    Ringcached,
    /// The same with `--io epoll`.
    RingcachedEpoll,
    /// Ringcached with an asynchronous replica, which runs on the client's CPU and is not measured.
    RingcachedPrimary,
    /// `ringbench floor`, whose values have the load's lengths.
    Floor,
    /// A floor that relays its sets to a second one, which runs on the client's CPU.
    FloorRelay,
    /// Another ringcached.
    Twin,
    /// `--proxy` before a cluster of one node. Both are measured.
    RingcachedProxy,
    /// twemproxy before memcached. Both are measured.
    Twemproxy,
    /// Valkey with a replica, like [`PeerKind::RingcachedPrimary`].
    ValkeyPrimary,
    /// The reference of all ratios.
    Memcached,
    /// Valkey, with its own protocol.
    Valkey,
    /// Pelikan's Segcache, with the text protocol.
    Pelikan,
    /// Pogocache, with the text protocol and with CAS uniques, which the others have too.
    Pogocache,
}

/// A server's program.
pub struct PeerProgram {
    /// The kind of server.
    pub kind: PeerKind,
    /// The path of the program.
    pub path: PathBuf,
}

/// A server that is stopped when dropped.
pub struct RunningPeer {
    /// The kind of server.
    pub kind: PeerKind,
    /// The process.
    pub server: Server,
    /// The folder for the files of the server and its client.
    pub folder: Directory,
    /// The address for statistics.
    admin: ServerAddress,
    /// The replica of a primary, or the server behind a proxy.
    replica: Option<Server>,
}

/// A server's own counters, or their growth between two readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// Gets and sets.
    pub requests: u64,
    /// Gets of missing keys.
    pub misses: u64,
    /// Requests that failed.
    pub refused: u64,
}

impl PeerKind {
    /// Name in reports.
    pub fn name(self) -> &'static str {
        match self {
            PeerKind::Ringcached => "ringcached",
            PeerKind::RingcachedEpoll => "ringcached epoll",
            PeerKind::RingcachedPrimary => "ringcached primary",
            PeerKind::Floor => "floor",
            PeerKind::FloorRelay => "floor relay",
            PeerKind::Memcached => "memcached",
            PeerKind::Valkey => "valkey",
            PeerKind::ValkeyPrimary => "valkey primary",
            PeerKind::Twin => "twin",
            PeerKind::RingcachedProxy => "ringcached proxy",
            PeerKind::Twemproxy => "twemproxy",
            PeerKind::Pelikan => "pelikan",
            PeerKind::Pogocache => "pogocache",
        }
    }

    /// Whether a comparison continues if this server fails.
    pub fn is_optional(self) -> bool {
        self.is_valkey() || matches!(self, PeerKind::Pelikan | PeerKind::Pogocache)
    }

    /// Whether it speaks Valkey's protocol.
    pub fn is_valkey(self) -> bool {
        matches!(self, PeerKind::Valkey | PeerKind::ValkeyPrimary)
    }

    fn is_proxy(self) -> bool {
        matches!(self, PeerKind::RingcachedProxy | PeerKind::Twemproxy)
    }

    /// Whether it runs the rows of `protocol`. Valkey runs the text rows with its own protocol.
    pub fn speaks(self, protocol: Protocol) -> bool {
        !(self.is_optional() || self.is_floor() || self == PeerKind::Twemproxy)
            || protocol == Protocol::Text
    }

    fn is_floor(self) -> bool {
        matches!(self, PeerKind::Floor | PeerKind::FloorRelay)
    }
}

impl PeerProgram {
    /// Starts an empty server with the settings of `load`. Call this only from the main thread.
    pub fn start(&self, setup: &Setup, load: &CpuLoad) -> Result<RunningPeer, BenchError> {
        let kind = self.kind;
        let folder = Directory::try_create()?;
        let cpus = match load.placement {
            ServerPlacement::OwnCpu => vec![setup.server_cpu],
            ServerPlacement::BothCpus => vec![setup.server_cpu, setup.client_cpu],
            ServerPlacement::Defaults => Vec::new(),
        };
        if kind == PeerKind::Pelikan {
            return self.start_pelikan(load, &cpus, folder);
        }
        let (line, directory) = (flags(kind, load), folder.path().to_string_lossy().into_owned());
        let mut arguments: Vec<&str> = line.split(' ').collect();
        match kind {
            PeerKind::Valkey | PeerKind::ValkeyPrimary => {
                arguments.extend(["--save", "", "--dir", &directory])
            }
            PeerKind::Twemproxy | PeerKind::Memcached | PeerKind::Pogocache => {}
            _ if kind.is_floor() => {}
            _ => arguments.extend(setup.extra_arguments.iter().map(String::as_str)),
        }
        let (server, replica) = match kind {
            PeerKind::RingcachedPrimary => self.start_pair(&arguments, &cpus, setup.client_cpu)?,
            PeerKind::ValkeyPrimary => {
                self.start_valkey_pair(&arguments, &cpus, setup.client_cpu)?
            }
            _ if kind.is_proxy() => self.start_proxy(setup, &arguments, &cpus, &folder)?,
            PeerKind::FloorRelay => self.start_relay(&arguments, &cpus, setup.client_cpu)?,
            _ => (start_server(&self.path, &arguments, &cpus)?, None),
        };
        let admin =
            replica.as_ref().filter(|_| kind.is_proxy()).unwrap_or(&server).address().clone();
        Ok(RunningPeer { kind, admin, server, folder, replica })
    }

    /// Starts a primary and its replica, and waits until all links are following.
    fn start_pair(
        &self,
        arguments: &[&str],
        cpus: &[usize],
        replica_cpu: usize,
    ) -> Result<(Server, Option<Server>), BenchError> {
        let port = free_port();
        let start = |flag: String, cpus: &[usize]| {
            start_server(&self.path, &[arguments, &[&flag]].concat(), cpus)
        };
        let primary = start(format!("--replication-port={port}"), cpus)?;
        let replica = start(format!("--replica-of=127.0.0.1:{port}"), &[replica_cpu])?;
        let links = || primary.connect().stat("stats replication", "links_following");
        let workers = Some(primary.stat("threads"));
        poll(FOLLOW_TIMEOUT, links, |links| *links == workers)
            .map_err(|_| BenchError::InvalidRound("the replica does not follow".to_owned()))?;
        Ok((primary, Some(replica)))
    }

    fn start_valkey_pair(
        &self,
        arguments: &[&str],
        cpus: &[usize],
        replica_cpu: usize,
    ) -> Result<(Server, Option<Server>), BenchError> {
        let start = |more: &str, cpus: &[usize]| {
            start_server(&self.path, &[arguments, &Vec::from_iter(more.split(' '))].concat(), cpus)
        };
        let primary =
            start("--repl-diskless-sync-delay 0 --client-output-buffer-limit replica 0 0 0", cpus)?;
        let replica = start(
            &format!("--io-threads 1 --replicaof 127.0.0.1 {}", primary.port()),
            &[replica_cpu],
        )?;
        poll(FOLLOW_TIMEOUT, || primary.ask("WAIT 1 100"), |count| count == ":1")
            .map_err(|_| BenchError::InvalidRound("the replica does not follow".to_owned()))?;
        Ok((primary, Some(replica)))
    }

    /// Starts a proxy and its server, on the same CPUs.
    fn start_proxy(
        &self,
        setup: &Setup,
        arguments: &[&str],
        cpus: &[usize],
        folder: &Directory,
    ) -> Result<(Server, Option<Server>), BenchError> {
        let port = free_port();
        let (proxy, server) = if self.kind == PeerKind::Twemproxy {
            let server = start_server(&setup.memcached, arguments, cpus)?;
            let pool = format!(
                "p:\n  listen: 127.0.0.1:{port}\n  servers:\n   - {}:1\n",
                server.address()
            );
            let (file, stats_port) = (folder.write("pool.yml", pool), free_port().to_string());
            let flags = ["-c", &file.to_string_lossy(), "-a", "127.0.0.1", "-s", &stats_port];
            let launch = Launch::other(
                self.path.clone(),
                folder.clone(),
                &flags,
                ServerAddress::loopback(port),
            );
            (Server::try_start(Launch { wrapper: pinned(cpus)?, ..launch })?, server)
        } else {
            let list = format!("--cluster=127.0.0.1:{port}");
            let start = |more: &[&str]| {
                start_server(&self.path, &[arguments, &[&list], more].concat(), cpus)
            };
            let server = start(&[
                &format!("--replication-port={port}"),
                &format!("--cluster-dir={}", folder.path().display()),
            ])?;
            (start(&["--proxy"])?, server)
        };
        poll(FOLLOW_TIMEOUT, || proxy.ask("get absent"), |reply| reply == "END")
            .map_err(|_| BenchError::InvalidRound("the proxy does not forward".to_owned()))?;
        Ok((proxy, Some(server)))
    }

    /// Starts a floor that relays, and the one that receives from it.
    fn start_relay(
        &self,
        arguments: &[&str],
        cpus: &[usize],
        receiver_cpu: usize,
    ) -> Result<(Server, Option<Server>), BenchError> {
        let receiver = start_server(&self.path, arguments, &[receiver_cpu])?;
        let flag = format!("--relay-to={}", receiver.port());
        Ok((start_server(&self.path, &[arguments, &[&flag]].concat(), cpus)?, Some(receiver)))
    }

    fn start_pelikan(
        &self,
        load: &CpuLoad,
        cpus: &[usize],
        folder: Directory,
    ) -> Result<RunningPeer, BenchError> {
        let failed = || BenchError::os_error("cannot write Pelikan's files");
        let (ports, path) = ([free_port(), free_port()], folder.path().join("segcache.toml"));
        fs::write(&path, pelikan_configuration(load, ports[0], ports[1])).map_err(failed())?;
        let [data, admin] = ports.map(ServerAddress::loopback);
        let launch =
            Launch::other(self.path.clone(), folder.clone(), &[&path.to_string_lossy()], data);
        let server = Server::try_start(Launch { wrapper: pinned(cpus)?, ..launch })?;
        Ok(RunningPeer { kind: self.kind, server, folder, admin, replica: None })
    }
}

fn flags(kind: PeerKind, load: &CpuLoad) -> String {
    let CpuLoad { threads, memory_mib, .. } = load;
    if kind.is_floor() {
        return format!("floor --port {{port}} --value-bytes {}", load.sizes.sample());
    }
    let (always, sizes) = match kind {
        PeerKind::Valkey | PeerKind::ValkeyPrimary => (
            "--bind 127.0.0.1 --port {port} --appendonly no --maxmemory-policy allkeys-lru",
            format!(" --io-threads {threads} --maxmemory {memory_mib}mb"),
        ),
        PeerKind::Pogocache => (
            "-h 127.0.0.1 -p {port} --cas yes --maxconns 4096",
            format!(" --threads {threads} --maxmemory {memory_mib}mb"),
        ),
        _ => ("-u root -l 127.0.0.1 -p {port} -U 0", format!(" -t {threads} -m {memory_mib}")),
    };
    let sizes = if load.placement == ServerPlacement::Defaults { "" } else { &sizes };
    let driver = if kind == PeerKind::RingcachedEpoll { " --io epoll" } else { "" };
    // The default is 1,024. Valkey's is 10,000.
    let is_crowded = load.connections > 1_000 && !kind.is_optional();
    let connections = if is_crowded { " -c 4096" } else { "" };
    format!("{always}{sizes}{driver}{connections}")
}

/// Segcache's hash table does not grow, so even the row with default flags sets its size.
fn pelikan_configuration(load: &CpuLoad, port: u16, admin_port: u16) -> String {
    let hash_power = if load.memory_mib > 1024 { 25 } else { 22 };
    let segment_bytes = (load.sizes.largest() + 1024).next_power_of_two().max(1 << 20);
    let mut text = format!(
        "[admin]\nhost = \"127.0.0.1\"\nport = \"{admin_port}\"\nhttp_enabled = false\n\
         [server]\nhost = \"127.0.0.1\"\nport = \"{port}\"\n\
         [seg]\nhash_power = {hash_power}\nsegment_size = {segment_bytes}\n"
    );
    if load.placement != ServerPlacement::Defaults {
        let (heap_bytes, threads) = (load.memory_mib << 20, load.threads);
        text.push_str(&format!("heap_size = {heap_bytes}\n[worker]\nthreads = {threads}\n"));
    }
    text
}

impl RunningPeer {
    /// Stores every key that memtier_benchmark will ask for, if the load needs that. This is faster
    /// than a run of memtier_benchmark, which takes whole seconds.
    pub fn fill(&self, load: &CpuLoad) -> Result<(), BenchError> {
        if !load.is_filled || self.kind.is_floor() {
            return Ok(());
        }
        let mut client = BlockingClient::connect(self.server.address())?;
        let (mut random, mut batch, mut sets) = (Random::new(1), Vec::new(), 0);
        let text = Vec::from_iter((0..load.sizes.largest()).map(|_| random.bits() as u8));
        for number in 0..=load.keys {
            let key = format!("memtier-{number}");
            let value = &text[..load.sizes.of_key(number)];
            if self.kind.is_valkey() {
                let lengths = (key.len(), value.len());
                write!(batch, "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n", lengths.0, lengths.1)
                    .expect("writing to a Vec can't fail");
                batch.extend_from_slice(value);
                batch.extend_from_slice(b"\r\n");
            } else {
                append_set(&mut batch, key.as_bytes(), 0, value);
            }
            sets += 1;
            if batch.len() >= BATCH_BYTES || number == load.keys {
                client.exchange(&batch, sets, |part| match part {
                    ReplyPart::Line(b"STORED" | b"+OK") => Ok(true),
                    other => Err(unexpected_reply("set", other)),
                })?;
                batch.clear();
                sets = 0;
            }
        }
        self.await_replica(load.keys)
    }

    /// Waits until the replica has the key with this number, so that no round pays for the fill.
    fn await_replica(&self, number: u64) -> Result<(), BenchError> {
        let Some(replica) = &self.replica else { return Ok(()) };
        let has_key = || match self.kind.is_valkey() {
            true => replica.ask(&format!("EXISTS memtier-{number}")) == ":1",
            false => replica.ask(&format!("mg memtier-{number}")) == "HD",
        };
        poll(FOLLOW_TIMEOUT, has_key, |has_key| *has_key)
            .map(drop)
            .map_err(|_| BenchError::InvalidRound("the replica does not catch up".to_owned()))
    }

    /// The CPU time of the measured processes so far.
    pub fn cpu_ns(&self) -> Result<u64, BenchError> {
        let all = self.replica.iter().filter(|_| self.kind.is_proxy()).chain([&self.server]);
        all.map(|server| Ok(CpuTime::of(server.pid())?.total_ns)).sum()
    }

    /// A connection for [`RunningPeer::counts`].
    pub fn connect_for_counts(&self) -> Result<BlockingClient, BenchError> {
        BlockingClient::connect(&self.admin)
    }

    /// The server's counters since its start.
    pub fn counts(&self, client: &mut BlockingClient) -> Result<RequestCounts, BenchError> {
        let (request, end): (&[u8], &[u8]) = match self.kind {
            PeerKind::Valkey | PeerKind::ValkeyPrimary => {
                (b"INFO stats commandstats\r\nPING\r\n", b"+PONG")
            }
            _ => (b"stats\r\n", b"END"),
        };
        let mut lines = Vec::new();
        client.exchange(request, 1, |part| {
            let ReplyPart::Line(line) = part else { return Err(unexpected_reply("stats", part)) };
            lines.push(String::from_utf8_lossy(line).into_owned());
            Ok(line == end)
        })?;
        parse_counts(self.kind, &lines).ok_or_else(|| BenchError::UnexpectedReply {
            request: "stats",
            reply: "statistics without a count of misses".to_string(),
        })
    }
}

/// `None` without a count of misses. Valkey lists a command only after its first call.
fn parse_counts(kind: PeerKind, lines: &[String]) -> Option<RequestCounts> {
    let (requests, misses, refused): (&[&str], _, &[&str]) = match kind {
        PeerKind::Valkey | PeerKind::ValkeyPrimary => (
            &["cmdstat_get:calls=", "cmdstat_mget:calls=", "cmdstat_set:calls="],
            "keyspace_misses:",
            &["total_error_replies:"],
        ),
        PeerKind::Pelikan => {
            (&["STAT get ", "STAT set "], "STAT get_key_miss ", &["STAT get_ex ", "STAT set_ex "])
        }
        _ => (
            &["STAT cmd_get ", "STAT cmd_set "],
            "STAT get_misses ",
            &["STAT store_no_memory ", "STAT store_too_large "],
        ),
    };
    let number = |prefix: &&str| -> Option<u64> {
        lines.iter().find_map(|line| line.strip_prefix(prefix))?.split(',').next()?.parse().ok()
    };
    Some(RequestCounts {
        requests: requests.iter().filter_map(number).sum(),
        misses: number(&misses)?,
        refused: refused.iter().filter_map(number).sum(),
    })
}

impl RequestCounts {
    /// The growth since the reading `before`.
    pub fn since(&self, before: &RequestCounts) -> RequestCounts {
        RequestCounts {
            requests: self.requests.saturating_sub(before.requests),
            misses: self.misses.saturating_sub(before.misses),
            refused: self.refused.saturating_sub(before.refused),
        }
    }
}

/// The replies to a batch fit into the socket's buffer, so neither side blocks.
const BATCH_BYTES: usize = 128 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::cpu::loads::choose;

    #[test]
    fn the_counters_of_each_server_are_read() {
        let parse = |kind, text: &str| {
            parse_counts(kind, &text.split('|').map(String::from).collect::<Vec<_>>())
        };
        let memcached = "STAT cmd_get 7|STAT cmd_set 3|STAT get_misses 2|STAT store_no_memory 1";
        let pelikan = "STAT get_ex 0|STAT get 7|STAT get_key_miss 2|STAT set 3|STAT set_ex 1";
        let valkey = "keyspace_misses:2|total_error_replies:1|cmdstat_get:calls=10,usec=4";
        let expected = Some(RequestCounts { requests: 10, misses: 2, refused: 1 });
        assert_eq!(parse(PeerKind::Memcached, memcached), expected);
        assert_eq!(parse(PeerKind::Pelikan, pelikan), expected);
        assert_eq!(parse(PeerKind::Valkey, valkey), expected);
        assert_eq!(parse(PeerKind::Pelikan, memcached), None);
    }

    #[test]
    fn only_the_default_row_has_no_sizes() {
        let loads = choose(&["default", "set16-t4"].map(String::from)).unwrap();
        assert!(flags(PeerKind::Memcached, loads[0]).ends_with("-U 0"));
        assert!(flags(PeerKind::RingcachedEpoll, loads[1]).ends_with("-t 4 -m 1024 --io epoll"));
    }
}
