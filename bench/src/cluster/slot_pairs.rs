//! Two nodes of Ringcache or of Valkey, between which half of the slots move back and forth.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::{Connection, Directory, Server, ServerAddress};
use ringcache_test_support::wait::await_condition;

use super::ClusterSetup;
use super::nodes::{ClusterPlan, start_cluster};
use super::probes::Probe;
use crate::child::start_server;
use crate::encoder::value_key;
use crate::error::BenchError;
use crate::load::{LoadPlan, preload};
use crate::protocol::Protocol;
use crate::workload::Workload;

/// The slots that move. Both systems have 16,384.
const MOVING: RangeInclusive<u16> = 0..=8191;
/// Writers use the keys below this number that belong to the moving slots.
const WRITTEN_KEYS: u32 = 4000;
const MOVE_TIME_MAX: Duration = Duration::from_secs(25);

/// Two nodes. At first, node 0 has all slots and all records.
pub trait SlotPair {
    /// Moves the slots to `node` (0 or 1), and waits until it serves them.
    fn move_to(&self, node: usize) -> Result<(), BenchError>;

    /// A client that writes `value` to keys in the moving slots, starting at key number `first`.
    fn writer<'a>(&'a self, first: usize, value: &'a str) -> Result<Probe<'a>, BenchError>;

    /// The process id of node 0.
    fn first_pid(&self) -> u32;
}

fn written_keys() -> impl Iterator<Item = String> {
    (0..WRITTEN_KEYS).map(|key| String::from_utf8_lossy(&value_key(key)).into_owned())
}

fn moving_keys(slots: Vec<u16>) -> Vec<String> {
    written_keys()
        .zip(slots)
        .filter(|(_, slot)| MOVING.contains(slot))
        .map(|(key, _)| key)
        .collect()
}

/// Two nodes of Ringcache.
pub struct RingcachePair {
    /// The nodes.
    pub nodes: Cluster,
    keys: Vec<String>,
}

impl RingcachePair {
    /// Starts the nodes, and stores the keys of the workload.
    pub fn start(setup: &ClusterSetup, workload: Workload) -> Result<Self, BenchError> {
        let flags = "-m 1024 --balance off".to_string();
        let plan = ClusterPlan { count: 2, flags, has_ports: true, ..ClusterPlan::default() };
        let nodes = start_cluster(setup, plan)?;
        let first = &nodes.nodes[0];
        first.admin.move_slots(0..=16383, &nodes.address(0), MOVE_TIME_MAX)?;
        preload(first.address(), &LoadPlan { workload, ..LoadPlan::default() })?;
        Ok(Self { keys: moving_keys(first.admin.slots(written_keys())?), nodes })
    }
}

impl SlotPair for RingcachePair {
    fn move_to(&self, node: usize) -> Result<(), BenchError> {
        Ok(self.nodes.nodes[node].admin.move_slots(
            MOVING,
            &self.nodes.address(node),
            MOVE_TIME_MAX,
        )?)
    }

    fn writer<'a>(&'a self, first: usize, value: &'a str) -> Result<Probe<'a>, BenchError> {
        let mut connection = Connection::open(self.nodes.nodes[0].address())?;
        let mut keys = self.keys.iter().cycle().skip(first);
        Ok(Box::new(move || {
            let key = keys.next().expect("some keys move");
            Ok(connection.try_ask(&format!("set {key} 0 0 {}\r\n{value}", value.len()))?
                == "STORED")
        }))
    }

    fn first_pid(&self) -> u32 {
        self.nodes.nodes[0].pid()
    }
}

/// Two nodes of Valkey 9 or later, which move slots with `CLUSTER MIGRATESLOTS`.
pub struct ValkeyPair {
    servers: Vec<Server>,
    keys: Vec<String>,
    _folder: Directory,
}

impl ValkeyPair {
    /// Starts the nodes, and stores the keys of the workload.
    pub fn start(program: &Path, workload: Workload) -> Result<Self, BenchError> {
        let (folder, bus_ports) = (Directory::try_create()?, [free_port(), free_port()]);
        let start = |bus_port| {
            let flags = format!(
                "--port {{port}} --bind 127.0.0.1 --dir {} --cluster-enabled yes \
                 --cluster-port {bus_port} --cluster-config-file {bus_port}.conf \
                 --cluster-allow-replica-migration no --save ",
                folder.path().display()
            );
            // The last argument is empty: no snapshots.
            start_server(program, &flags.split(' ').collect::<Vec<_>>(), &[])
        };
        let servers = bus_ports.iter().map(start).collect::<Result<_, _>>()?;
        let mut pair = Self { servers, keys: Vec::new(), _folder: folder };
        let ServerAddress::Tcp(second) = pair.servers[1].address() else {
            unreachable!("Valkey listens on TCP")
        };
        pair.command(0, "CLUSTER ADDSLOTSRANGE 0 16383")?;
        pair.command(0, &format!("CLUSTER MEET 127.0.0.1 {} {}", second.port(), bus_ports[1]))?;
        pair.await_reply(0, "EXISTS key", ":0")?;
        pair.await_reply(1, "EXISTS key", "-MOVED")?;
        let workload = Workload { protocol: Protocol::Resp, ..workload };
        preload(pair.servers[0].address(), &LoadPlan { workload, ..LoadPlan::default() })?;
        let mut first = pair.connect(0)?;
        let slots = written_keys().map(|key| {
            let reply = first.try_ask(&format!("CLUSTER KEYSLOT {key}"))?;
            reply
                .trim_start_matches(':')
                .parse()
                .map_err(|_| BenchError::UnexpectedReply { request: "KEYSLOT", reply })
        });
        pair.keys = moving_keys(slots.collect::<Result<_, _>>()?);
        Ok(pair)
    }

    fn connect(&self, node: usize) -> Result<Connection, BenchError> {
        Ok(Connection::open(self.servers[node].address())?)
    }

    fn command(&self, node: usize, command: &str) -> Result<(), BenchError> {
        let reply = self.connect(node)?.try_ask(command)?;
        if reply == "+OK" {
            Ok(())
        } else {
            Err(BenchError::UnexpectedReply { request: "CLUSTER", reply })
        }
    }

    fn await_reply(&self, node: usize, request: &str, start: &str) -> Result<(), BenchError> {
        await_condition(|| {
            match self.connect(node).and_then(|mut connection| Ok(connection.try_ask(request)?)) {
                Ok(reply) => (!reply.starts_with(start)).then_some(reply),
                Err(error) => Some(error.to_string()),
            }
        })?;
        Ok(())
    }
}

impl SlotPair for ValkeyPair {
    fn move_to(&self, node: usize) -> Result<(), BenchError> {
        let mut target = self.connect(node)?;
        // The reply has two lines, and Valkey ignores an empty request.
        let id = target.try_ask("CLUSTER MYID").and_then(|_length| target.try_ask(""))?;
        let (first, last) = MOVING.into_inner();
        self.command(
            1 - node,
            &format!("CLUSTER MIGRATESLOTS SLOTSRANGE {first} {last} NODE {id}"),
        )?;
        self.await_reply(node, &format!("EXISTS {}", self.keys[0]), ":1")
    }

    fn writer<'a>(&'a self, first: usize, value: &'a str) -> Result<Probe<'a>, BenchError> {
        let mut connections = [self.connect(0)?, self.connect(1)?];
        let mut keys = self.keys.iter().cycle().skip(first);
        Ok(Box::new(move || {
            let request = format!("SET {} {value}", keys.next().expect("some keys move"));
            loop {
                match connections[0].try_ask(&request)? {
                    reply if reply.starts_with("-MOVED") => connections.swap(0, 1),
                    reply => return Ok(reply == "+OK"),
                }
            }
        }))
    }

    fn first_pid(&self) -> u32 {
        self.servers[0].pid()
    }
}
