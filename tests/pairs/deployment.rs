//! The nodes of a setup, and what an operator or a failure does to them.

use std::process::Command;
use std::time::Duration;

use ringcache_test_support::certificates::Authority;
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::disk::Disk;
use ringcache_test_support::error::or_panic;
use ringcache_test_support::etcd::EtcdCluster;
use ringcache_test_support::process::Signal;
use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::server::{
    Directory, Launch, Listen, Server, ServerAddress, built, run, run_within,
};
use ringcache_test_support::text;
use ringcache_test_support::wait::await_value;
use serde_json::Value;

use crate::table::{Event, Memory, Setup, Shape, Transport, Values};

const WORKERS: usize = 2;
/// The speed of each connection on a slow link, and a burst that needs six seconds on it.
const SLOW_BYTES_PER_SECOND: u64 = 250_000;
const BURST_VALUES: usize = 30;
const BURST_VALUE_BYTES: usize = 100_000;
/// Longer than a disk needs to count as stalled, and a node as silent.
const DISK_PAUSE: Duration = Duration::from_secs(4);
/// Starts a program with a full pipe as its stderr.
const WITH_FULL_LOG: &str =
    "mkfifo $0$$; exec 3<>$0$$; dd if=/dev/zero of=$0$$ bs=4k oflag=nonblock || exec \"$@\" 2>&3";

/// The nodes of one setup.
pub struct Deployment {
    pub nodes: Cluster,
    proxy: Option<Server>,
    disk: Option<Disk>,
    pub setup: Setup,
    /// The primary or peer that clients use, or any running node of a cluster.
    serving: usize,
    authority: Option<Authority>,
    _etcd: Option<EtcdCluster>,
}

/// The `-m` of a node that is too small for the keys.
fn small_memory_mib(values: Values) -> u64 {
    if values == Values::Large { 16 } else { 8 }
}

impl Deployment {
    /// Starts the nodes and waits until they are ready. Returns `None` if a requirement is missing.
    pub fn start(setup: Setup) -> Option<Self> {
        let Setup(shape, _, _, transport, event) = setup;
        let count = match shape {
            Shape::Single => 1,
            Shape::Replica | Shape::Peers => 2,
            Shape::Voters | Shape::Etcd | Shape::Proxied | Shape::Hashing => 4,
            Shape::Recommended | Shape::Listed => 5,
        };
        let mut launch = Launch { listen: Listen::Port(0), ..Launch::ringcached(&[]) };
        if setup.is_recommended() {
            launch.directory = or_panic(Directory::inside("/dev/shm".as_ref()));
        }
        let folder = &launch.directory;
        let disk = if event == Event::Pause { Some(Disk::mount(folder, 1_024)?) } else { None };
        if event == Event::StalledLog {
            let pipe = folder.path().join("pipe").into();
            launch.wrapper = vec!["sh".into(), "-ec".into(), WITH_FULL_LOG.into(), pipe];
        }
        let mut nodes = Cluster::of(count, launch);
        let mut etcd = if shape == Shape::Etcd { Some(EtcdCluster::installed()?) } else { None };
        if let Some(etcd) = &mut etcd {
            or_panic(etcd.start());
            nodes.etcd = Some(etcd.cluster_url("pairs"));
        }
        if transport == Transport::SlowLink {
            nodes.proxies = nodes.ports.iter().copied().map(Proxy::start).collect();
        }
        let authority = (transport == Transport::Tls).then(Authority::create);
        let mut new = Self { nodes, proxy: None, disk, setup, serving: 0, authority, _etcd: etcd };
        (0..count).for_each(|at| new.start_node(at));
        new.settle();
        if shape == Shape::Proxied {
            new.nodes.await_that("it has its format", |status| status["format"] == 4);
            new.nodes.set("read-lag", "100ms");
            let flags = Vec::from_iter(new.authority.iter().flat_map(Authority::link_flags));
            let io = if transport == Transport::Epoll { "epoll" } else { "uring" };
            let flags = flags.iter().map(String::as_str).chain(["-t", "2", "--io", io]);
            new.proxy = Some(new.nodes.start_proxy(&Vec::from_iter(flags)));
        }
        Some(new)
    }

    fn flags(&self, at: usize) -> String {
        let Setup(shape, memory, values, transport, event) = self.setup;
        let small = small_memory_mib(values);
        let memory = match memory {
            Memory::Roomy => "-m 256".to_owned(),
            Memory::Compressing => format!("-m {small} --compress"),
            Memory::Refusing => format!("-m {small} -M"),
            Memory::Flash => format!(
                "-m {small} -o ext_path={{node}}.flash:128m,ext_item_size=0 --flash-wait-ms 10000"
            ),
            Memory::Unequal if at % 2 == 1 => format!("-m {}", 4 * small),
            Memory::Evicting | Memory::Unequal => format!("-m {small}"),
        };
        let transport = match transport {
            Transport::Uring => "--io uring".to_owned(),
            Transport::Epoll => "--io epoll".to_owned(),
            _ => {
                self.authority.iter().flat_map(Authority::link_flags).collect::<Vec<_>>().join(" ")
            }
        };
        let own = format!("--replication-port {} --node-file {{node}}.name", self.nodes.ports[at]);
        let other = || self.nodes.address(1 - at);
        let hashing = || {
            format!("--client-hashing gomemcache --client-servers {}", self.nodes.client_list(2))
        };
        let keeping = "--keep always -e {node}.memory";
        let role = match shape {
            Shape::Voters | Shape::Etcd | Shape::Proxied => "--replicas 1".to_owned(),
            Shape::Hashing => format!("--replicas 1 {}", hashing()),
            Shape::Recommended => format!("--replicas 1 {keeping}"),
            Shape::Listed => format!("--replicas 1 {keeping} {}", hashing()),
            Shape::Peers => format!("{own} --node-number {} --peer {}", at + 1, other()),
            Shape::Replica if at != self.serving => format!("{own} --replica-of {}", other()),
            Shape::Replica | Shape::Single => own,
        };
        let mode = if self.is_semi_sync() { "--replication-mode semi-sync" } else { "" };
        let is_saved = matches!(event, Event::Restart | Event::Reboot | Event::Renew);
        let file = if is_saved && !self.setup.is_recommended() { "-e {node}.memory" } else { "" };
        format!("-v -t {WORKERS} {memory} {transport} {role} {mode} {file}")
    }

    /// The memory of all primaries, if they are small.
    pub fn cache_bytes(&self) -> u64 {
        ((1 + u64::from(self.setup.is_cluster())) * small_memory_mib(self.setup.2)) << 20
    }

    /// The full copies that the running nodes have received.
    pub fn full_copies(&self) -> u64 {
        let copies = |node: &Server| {
            let count = node.connect().stat("stats replication", "full_copies_received");
            count.and_then(|it| it.parse::<u64>().ok()).expect("a number")
        };
        self.nodes.running().map(copies).sum()
    }

    /// Whether an acknowledged write is on two nodes.
    pub fn is_semi_sync(&self) -> bool {
        !matches!(self.setup.0, Shape::Single | Shape::Peers) && self.setup.3 != Transport::SlowLink
    }

    fn start_node(&mut self, at: usize) {
        let flags = self.flags(at).split_whitespace().map(str::to_owned).collect();
        if self.setup.is_cluster() {
            self.nodes.flags = flags;
            self.nodes.start(at);
        } else {
            self.nodes.nodes[at].launch.flags = flags;
            self.nodes.nodes[at].restart();
        }
    }

    /// A node at which clients can read every key.
    pub fn serving(&self) -> &Server {
        self.proxy.as_ref().unwrap_or(self.nodes.node(self.serving))
    }

    /// The addresses at which clients write.
    pub fn targets(&self) -> Vec<ServerAddress> {
        if self.setup.is_cluster() && self.proxy.is_none() {
            self.nodes.targets()
        } else {
            vec![self.serving().address().clone()]
        }
    }

    /// Waits until the nodes call themselves healthy, and the replicas have every write.
    pub fn settle(&self) {
        if self.setup.is_cluster() {
            self.nodes.await_calm();
        }
        let count = match self.setup.0 {
            Shape::Single => 0,
            Shape::Replica => WORKERS,
            _ => 2 * WORKERS,
        };
        let links = || {
            let all = self.nodes.running().map(|node| or_panic(node.admin.replication()));
            let links = all.flat_map(|it| it["links"].as_array().cloned().unwrap_or_default());
            links.filter(|link| link["link"] == "replica").collect::<Vec<_>>()
        };
        let is_current = |link: &Value| link["following"] == true && link["lag_records"] == 0;
        await_value(links, |links| links.len() == count && links.iter().all(is_current));
    }

    /// The primary that the event hits. With unequal memory, it is a small one if there is one.
    pub fn victim(&self) -> usize {
        if !self.setup.is_cluster() {
            return self.serving;
        }
        let primaries = or_panic(self.nodes.groups()).into_iter().map(|group| group[0]);
        // The neighbours of the campaign use the first node, and its growth is measured.
        let primaries = primaries.filter(|at| *at > 0 || !self.setup.is_recommended());
        primaries.min_by_key(|at| at % 2).expect("there are groups")
    }

    /// Slows all links down, and sends a primary more than they carry.
    pub fn overload_links(&self, victim: usize) {
        self.nodes.proxies.iter().for_each(|proxy| proxy.limit(SLOW_BYTES_PER_SECOND));
        let (mut client, value) =
            (self.nodes.node(victim).connect(), "x".repeat(BURST_VALUE_BYTES));
        for number in 0..BURST_VALUES {
            let mut keys = (0..).map(|attempt| format!("burst{number}:{attempt}"));
            let key = match self.setup.is_cluster() {
                true => or_panic(self.nodes.first_key_of(victim, keys)).1,
                false => keys.next().expect("they never end"),
            };
            client.ask(&format!("set {key} 0 0 {BURST_VALUE_BYTES}\r\n{value}"));
        }
        std::thread::sleep(Duration::from_secs(2));
    }

    /// Ends a primary with a signal.
    pub fn stop(&mut self, victim: usize, signal: Signal) {
        match signal {
            Signal::KILL => self.nodes.kill(victim),
            _ => or_panic(self.nodes.nodes[victim].stop_with(signal)),
        }
    }

    /// Suspends a primary until a replica has replaced it.
    pub fn stall(&mut self, victim: usize) {
        self.nodes.nodes[victim].set_suspended(true);
        self.nodes.await_groups("the keys have another primary", Some(victim), false);
        self.nodes.nodes[victim].set_suspended(false);
    }

    /// Stops the disk for some seconds, and waits until the nodes have noticed its return.
    pub fn pause_disk(&self) {
        let disk = self.disk.as_ref().expect("the event has a disk");
        disk.pause_during(|| std::thread::sleep(DISK_PAUSE));
        for node in self.nodes.running().filter(|_| self.setup.1 == Memory::Flash) {
            await_value(|| node.stat_number("ringcache_flash_stalled"), |count| *count == 0);
        }
    }

    /// Deletes the memory file of a node that has ended.
    pub fn lose_memory(&self, victim: usize) {
        for extension in ["memory", "memory.meta", "memory.with"] {
            _ = std::fs::remove_file(self.nodes.node(victim).launch.file(extension));
        }
    }

    /// Writes certificates of another authority, and waits until all nodes have loaded them.
    pub fn renew_certificates(&self) {
        let (old, new) = (self.authority.as_ref().expect("links in TLS"), Authority::create());
        for name in ["ca.pem", "chain.pem", "key.pem"] {
            std::fs::copy(new.path(name), old.path(name)).expect("writable");
        }
        for node in self.nodes.running().chain(&self.proxy) {
            await_value(|| node.stderr(), |log| log.contains("changed: certificates for other"));
        }
    }

    /// Makes another node serve the keys of a primary that has ended.
    pub fn fail_over(&mut self, victim: usize) {
        self.serving = (victim + 1) % self.nodes.nodes.len();
        match self.setup.0 {
            Shape::Single => self.start_node(victim),
            // A burst can exceed the log of a small primary, which then begins a full copy.
            Shape::Replica if !self.is_semi_sync() => {
                self.serving().control(&["promote", "--force"]);
            }
            Shape::Replica => drop(self.serving().control(&["promote"])),
            Shape::Peers => {}
            _ => {
                self.nodes.await_groups("the keys have another primary", Some(victim), false);
                self.nodes.await_that("it serves", |it| it["verdict"]["failing_slots"] == 0);
            }
        }
    }

    /// Runs `cluster move` or `cluster drain` on a primary. Full nodes may refuse it.
    pub fn relocate(&self, victim: usize, may_evict: bool) {
        let address = self.nodes.address(victim);
        let mut words = match self.setup.4 {
            Event::Move => vec!["cluster", "move", "0-2000,9000-11000", &address],
            _ => vec!["cluster", "drain"],
        };
        words.extend(may_evict.then_some("--evict"));
        let output = self.nodes.node(victim).ringctl(&words);
        let is_full = self.setup.1 == Memory::Refusing && text(&output.stderr).contains("room");
        assert!(output.status.success() || is_full, "{words:?}: {output:?}");
    }

    /// Repairs what the event has left, and waits until all is well.
    pub fn heal(&mut self, victim: usize) {
        self.nodes.proxies.iter().for_each(|proxy| proxy.limit(0));
        if !self.nodes.node(victim).is_started() {
            self.start_node(victim);
        } else if self.setup.4 == Event::Drain {
            or_panic(self.nodes.node(victim).admin.cancel_drain());
        }
        self.settle();
    }

    /// Takes a backup with the bridge, and restores it into `target`. Returns the error of a
    /// restore that has failed.
    pub fn copy_to(&self, target: &Self) -> Result<(), String> {
        let folder = self.nodes.directory().path().join("backup");
        let bridge = |command: &str, flag: &str, address: String| {
            let mut bridge = Command::new(built("ringcache-bridge"));
            bridge.arg(command).arg(&folder).args([flag, &address]);
            bridge
        };
        let mut backup = bridge("backup", "--nodes", self.nodes.address(self.serving));
        if let Some(authority) = &self.authority {
            for (flag, file) in [("--ca", "ca.pem"), ("--cert", "chain.pem"), ("--key", "key.pem")]
            {
                backup.arg(flag).arg(authority.path(file));
            }
        }
        let taken = run(&mut backup);
        assert!(taken.status.success(), "{taken:?}");
        // If a node with `-M` is full, a restore retries for 120 s before it fails.
        let mut restore = bridge("restore", "--to", target.serving().address().to_string());
        let restored = run_within(Duration::from_secs(240), &mut restore);
        restored.status.success().then_some(()).ok_or_else(|| text(&restored.stderr))
    }
}
