//! A `ringcached` process that can be killed, stopped and restarted, and a parser for its log.
//! Outside of a cluster, each replica connects to its primary through its own proxy.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use super::network::VirtualNetwork;
use crate::admin::{Admin, POLL_INTERVAL, number};
use crate::child::ServerProcess;
use crate::error::BenchError;
use crate::proxy::FaultProxy;
use crate::target::ServerAddress;

/// How a node is started and restarted.
pub struct NodeLaunch<'a> {
    /// The program.
    pub ringcached: &'a Path,
    /// Folder for its sockets and its log.
    pub folder: &'a Path,
    /// Name of the node, used for its files.
    pub name: String,
    /// Number of workers (`-t`).
    pub workers: u32,
    /// Additional flags.
    pub flags: Vec<String>,
    /// The TCP port for clients (`-p`). Without it, clients connect over a Unix socket.
    pub port: Option<u16>,
    /// The CPUs that the node is pinned to; empty if it is not pinned.
    pub cpus: &'a [usize],
    /// The network of the nodes, if they have one, and the index of this node in it.
    pub network: Option<(&'a VirtualNetwork, usize)>,
}

/// A `ringcached` process with its arguments, so that it can be restarted.
pub struct NodeProcess {
    program: PathBuf,
    arguments: Vec<String>,
    cpus: Vec<usize>,
    target: ServerAddress,
    log: PathBuf,
    host: String,
    /// The node's admin socket.
    pub admin: Admin,
    /// Number of workers.
    pub workers: u32,
    /// The proxy through which the node connects to others; `None` in a network or a cluster.
    pub proxy: Option<FaultProxy>,
    /// Seconds by which the system clock seems to be ahead after the next start. The node needs
    /// `-o relaxed_privileges`.
    pub clock_ahead: i32,
    server: Option<ServerProcess>,
    is_stopped: bool,
}

impl NodeProcess {
    /// Starts a node. It replicates the one at `source`, if there is one, through `proxy`.
    /// Call this only from the main thread.
    pub fn start(
        start: NodeLaunch<'_>,
        proxy: Option<FaultProxy>,
        source: Option<&str>,
    ) -> Result<NodeProcess, BenchError> {
        let NodeLaunch { ringcached, folder, name, workers, flags, port, cpus, network } = start;
        let file = |kind: &str| folder.join(format!("{name}.{kind}"));
        let host = network.map_or("127.0.0.1".to_string(), |(network, index)| network.host(index));
        let (socket, admin) = (file("socket"), file("admin"));
        let (target, listen) = match port {
            Some(port) => (ServerAddress::Tcp(([127, 0, 0, 1], port).into()), format!("-p {port}")),
            None => (ServerAddress::Unix(socket.clone()), format!("-s {}", socket.display())),
        };
        // The nodes share a secret, because a replication port that others can reach requires one.
        let secret = folder.join("secret");
        fs::write(&secret, "campaign").map_err(BenchError::os_error("cannot write a secret"))?;
        let flags_of_all = format!(
            "{listen} -l {host} -t {workers} -m {MEMORY_MIB} -c 256 -v --admin-socket {} \
             --replication-secret {}",
            admin.display(),
            secret.display()
        );
        let mut arguments: Vec<String> = flags_of_all.split(' ').map(str::to_string).collect();
        arguments.extend(flags);
        let mut program = ringcached.to_path_buf();
        if let Some((network, index)) = network {
            program = PathBuf::from("ip");
            arguments.splice(0..0, network.arguments_for(index, ringcached));
        }
        let mut node = NodeProcess {
            program,
            arguments,
            cpus: cpus.to_vec(),
            target,
            log: file("log"),
            host,
            admin: Admin::new(admin),
            workers,
            proxy,
            clock_ahead: 0,
            server: None,
            is_stopped: false,
        };
        node.restart(source)?;
        Ok(node)
    }

    /// Restarts the node without records. Call this only from the main thread.
    pub fn restart(&mut self, source: Option<&str>) -> Result<(), BenchError> {
        let flags = source.map(|source| vec!["--replica-of".to_string(), self.address_for(source)]);
        self.restart_as(&self.program.clone(), &flags.unwrap_or_default())
    }

    /// Like [`NodeProcess::restart`], with another program and additional flags for this start.
    pub fn restart_as(&mut self, program: &Path, flags: &[String]) -> Result<(), BenchError> {
        let (mut program, mut arguments) = (program, [&self.arguments, flags].concat());
        if self.clock_ahead != 0 {
            let variable = format!("RINGCACHE_CLOCK_AHEAD={}", self.clock_ahead);
            arguments.splice(0..0, [variable, program.display().to_string()]);
            program = Path::new("env");
        }
        let failed = BenchError::os_error("cannot write a log");
        let log = OpenOptions::new().create(true).append(true).open(&self.log).map_err(failed)?;
        // With the old socket file, the new process would seem to be ready immediately.
        if let ServerAddress::Unix(socket) = &self.target {
            let _ = fs::remove_file(socket);
        }
        let server = ServerProcess::start_at(self.target(), program, &arguments, &self.cpus, log)?;
        self.server = Some(server);
        // The admin socket opens slightly later than the port for clients.
        let started = Instant::now();
        while self.admin.status().is_err() && started.elapsed() < START_TIME_MAX {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Tells the node to replicate the one at `source`.
    pub fn follow(&mut self, source: &str) -> Result<(), BenchError> {
        let address = self.address_for(source);
        self.admin.replicate(&address)
    }

    fn address_for(&self, source: &str) -> String {
        let Some(proxy) = &self.proxy else { return source.to_string() };
        proxy.set_upstream(source);
        proxy.address().to_string()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.server = None;
        self.is_stopped = false;
    }

    /// Suspends the process with SIGSTOP.
    pub fn stop(&mut self) -> Result<(), BenchError> {
        self.is_stopped = true;
        self.signal(Signal::STOP)
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&mut self) -> Result<(), BenchError> {
        self.is_stopped = false;
        self.signal(Signal::CONT)
    }

    /// Shuts the process down gracefully with SIGTERM, and waits until it exits.
    pub fn terminate(&mut self) -> Result<(), BenchError> {
        self.server.take().map_or(Ok(()), |server| server.stop_with(Signal::TERM))
    }

    /// Sends a signal, if the process was not killed before.
    pub fn signal(&self, signal: Signal) -> Result<(), BenchError> {
        self.server.as_ref().map_or(Ok(()), |server| server.signal(signal))
    }

    /// Whether the process is neither killed nor suspended.
    pub fn can_reply(&self) -> bool {
        self.server.is_some() && !self.is_stopped
    }

    /// Whether the process has ended without being killed.
    pub fn has_failed(&mut self) -> bool {
        self.server.as_mut().is_some_and(|server| !server.is_running())
    }

    /// The address for clients.
    pub fn target(&self) -> ServerAddress {
        self.target.clone()
    }

    /// The process id.
    ///
    /// # Panics
    ///
    /// If the process was killed.
    pub fn pid(&self) -> u32 {
        self.server.as_ref().expect("the process was not killed").pid()
    }

    /// The address for replicas.
    pub fn address(&self) -> Result<String, BenchError> {
        Ok(format!("{}:{}", self.host, number(&self.replication()?, "port")))
    }

    /// The part of the status about replication.
    pub fn replication(&self) -> Result<Value, BenchError> {
        Ok(self.admin.status()?["replication"].take())
    }

    /// The log so far.
    pub fn log(&self) -> NodeLog {
        NodeLog(fs::read_to_string(&self.log).unwrap_or_default())
    }
}

/// A node's log.
pub struct NodeLog(String);

/// Slots that a node has received from another one with their records.
#[derive(Clone, Debug, PartialEq)]
pub struct ReceivedSlots {
    /// The slots.
    pub slots: RangeInclusive<u16>,
    /// Size of the records.
    pub bytes: u64,
    /// Duration of the hand-over in seconds.
    pub seconds: f64,
    /// When it ended, in seconds since midnight (UTC).
    pub ended: f64,
}

impl NodeLog {
    /// Full copies that the node has started to send, by cause.
    pub fn full_copies(&self) -> BTreeMap<String, u64> {
        let mut causes = BTreeMap::new();
        for line in self.0.lines().filter(|line| line.contains("starting a full copy")) {
            let cause = line.split('"').nth(1).unwrap_or("unknown");
            *causes.entry(cause.to_string()).or_default() += 1;
        }
        causes
    }

    /// Links to replicas that were resumed.
    pub fn resumes(&self) -> u64 {
        self.0.lines().filter(|line| line.contains("replica connected: After")).count() as u64
    }

    /// The number of nodes that are down in each topology of the cluster that the node has learned,
    /// by epoch.
    pub fn nodes_down(&self) -> BTreeMap<u64, u64> {
        let changes = self.0.lines().filter(|line| line.contains("the topology has changed"));
        let parsed = changes.filter_map(|line| {
            let down = field::<u64>(line, "nodes")?.saturating_sub(field(line, "up")?);
            Some((field(line, "epoch")?, down))
        });
        parsed.collect()
    }

    /// Slots that the node has received.
    pub fn received_slots(&self) -> Vec<ReceivedSlots> {
        let received = self.0.lines().filter(|line| line.contains("slots received"));
        let parsed = received.filter_map(|line| {
            Some(ReceivedSlots {
                slots: field(line, "first")?..=field(line, "last")?,
                bytes: field(line, "bytes")?,
                seconds: field(line, "seconds")?,
                ended: time_of_day(line)?,
            })
        });
        parsed.collect()
    }

    /// Attempts to receive slots that had to be restarted, by cause.
    pub fn failed_move_attempts(&self) -> BTreeMap<String, u64> {
        let mut causes = BTreeMap::new();
        for line in self.0.lines() {
            if let Some((_, cause)) = line.split_once("cannot receive slots yet: ") {
                *causes.entry(cause.to_string()).or_default() += 1;
            }
        }
        causes
    }

    /// The message of a panic, if there was one.
    pub fn panic(&self) -> Option<String> {
        let at = self.0.find("panicked at")?;
        Some(self.0[at..].lines().take(3).collect::<Vec<_>>().join(" "))
    }
}

/// The value of the field `name=value` in a log line.
fn field<T: FromStr>(line: &str, name: &str) -> Option<T> {
    line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

/// The time at the beginning of a line, `2026-12-31T23:59:59.123456Z`, in seconds since midnight.
fn time_of_day(line: &str) -> Option<f64> {
    let (time, _) = line.split_once('T')?.1.split_once('Z')?;
    time.split(':').try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse::<f64>().ok()?))
}

const START_TIME_MAX: Duration = Duration::from_secs(5);
/// Large enough that no record is evicted.
const MEMORY_MIB: u32 = 192;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_found_in_the_log() {
        let log = NodeLog(
            "INFO replica connected: Copy(New) shard=0\nINFO starting a full copy cause=\"new\"\n\
             INFO replica connected: After(Version(7)) shard=1\n\
             INFO starting a full copy cause=\"new\"\n"
                .to_string(),
        );
        assert_eq!((log.full_copies()["new"], log.resumes(), log.panic()), (2, 1, None));
        let log = NodeLog(
            "INFO the topology has changed epoch=3 cluster=00ff nodes=6 up=5 groups=3\n"
                .to_string(),
        );
        assert_eq!(log.nodes_down(), BTreeMap::from([(3, 1)]));
        let log = NodeLog(
            "2026-12-31T01:02:03.500000Z  INFO moves: slots received \
             first=7 last=9 bytes=80 seconds=0.25\n\
             2026-12-31T01:02:04.500000Z  INFO moves: cannot receive slots yet: too slow\n"
                .to_string(),
        );
        let expected = ReceivedSlots { slots: 7..=9, bytes: 80, seconds: 0.25, ended: 3723.5 };
        assert_eq!(log.received_slots(), [expected]);
        assert_eq!(log.failed_move_attempts(), BTreeMap::from([("too slow".to_string(), 1)]));
        assert!(
            NodeLog("thread 'x' panicked at a.rs:1:\nwhy\n".to_string())
                .panic()
                .unwrap()
                .ends_with("why")
        );
    }
}
