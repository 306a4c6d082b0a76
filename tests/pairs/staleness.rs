//! Goal: an application that ignores failed deletes reads no stale value through a proxy, and at
//! most one for each process if it hashes its keys to the nodes.

use std::time::Duration;

use ringcache_test_support::careless::{CarelessClients, PROCESSES, ServerChoice};
use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::error::or_panic;
use ringcache_test_support::process::Signal;
use ringcache_test_support::server::Server;
use ringcache_test_support::wait::await_that;

const NODES: usize = 4;
const LISTED: usize = 2;
/// Longer than the timeout of the clients.
const HANG: Duration = Duration::from_secs(3);

/// How the clients reach the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientPath {
    /// With `--client-hashing`. They skip a server that refuses them.
    Skipping,
    /// The same, but they lose the commands of such a server.
    Insisting,
    Proxied,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    /// A suspension that no client notices.
    Stall,
    Hang,
    /// The clients and the proxy still reach the node.
    Partition,
    Crash,
    Restart,
}

struct Fleet {
    proxy: Option<Server>,
    nodes: Cluster,
    path: ClientPath,
}

impl Fleet {
    /// Returns `None` if this process may not create networks.
    fn start(path: ClientPath, mode: &str) -> Option<Self> {
        let flags =
            format!("-t 2 --replicas 1 --keep always -e {{node}}.memory --replication-mode {mode}");
        let mut nodes = Cluster::on_network(NODES, &flags)?;
        let common = nodes.flags.clone();
        for at in 0..NODES {
            nodes.flags = common.clone();
            if path != ClientPath::Proxied {
                let hashing = format!(
                    "--client-hashing=gomemcache --client-servers=node:1,node:2 \
                     --advertise-client=node:{}",
                    at + 1
                );
                nodes.flags.extend(hashing.split(' ').map(str::to_owned));
            }
            nodes.start(at);
        }
        let mut fleet = Self { proxy: None, nodes, path };
        fleet.nodes.await_calm();
        if path == ClientPath::Proxied {
            fleet
                .nodes
                .await_that("it has its format", |status| status["format"].as_u64() > Some(3));
            fleet.proxy = Some(fleet.nodes.start_proxy(&[]));
        }
        Some(fleet)
    }

    fn choice(&self) -> ServerChoice {
        let listed = || self.nodes.targets()[..LISTED].to_vec();
        ServerChoice {
            servers: self.proxy.as_ref().map_or_else(listed, |proxy| vec![proxy.address().clone()]),
            hash: |key| crc_fast::crc32_iso_hdlc(key) as usize,
            skips: self.path == ClientPath::Skipping,
        }
    }

    fn set_cut_off(&self, victim: usize, is_cut_off: bool) {
        let network = self.nodes.network.as_ref().expect("it has one");
        for other in (0..NODES).filter(|other| *other != victim) {
            or_panic(network.set_link([victim, other], !is_cut_off));
        }
    }

    fn cause(&mut self, outage: Outage, clients: &CarelessClients) {
        let victim = self.nodes.primary();
        match outage {
            Outage::Stall | Outage::Hang => self.nodes.nodes[victim].set_suspended(true),
            Outage::Partition => self.set_cut_off(victim, true),
            Outage::Crash => self.nodes.kill(victim),
            Outage::Restart => or_panic(self.nodes.nodes[victim].stop_with(Signal::TERM)),
        }
        let witness = self.nodes.node((victim + 1) % NODES);
        let address = self.nodes.address(victim);
        await_that("a replica has taken over", || {
            let topology = or_panic(witness.admin.cluster());
            let groups = topology["groups"].as_array().cloned().unwrap_or_default();
            groups.iter().all(|group| group["primary"] != address.as_str())
        });
        if outage != Outage::Stall {
            std::thread::sleep(HANG);
        }
        match outage {
            Outage::Stall | Outage::Hang => self.nodes.nodes[victim].set_suspended(false),
            Outage::Partition => self.set_cut_off(victim, false),
            Outage::Crash | Outage::Restart => self.nodes.nodes[victim].restart(),
        }
        or_panic(self.nodes.await_healthy());
        clients.await_requests(500);
    }
}

fn check(path: ClientPath, mode: &str, outages: &[Outage]) {
    let Some(mut fleet) = Fleet::start(path, mode) else { return };
    for &outage in outages {
        let clients = CarelessClients::start(&fleet.choice());
        clients.await_requests(2_000);
        fleet.cause(outage, &clients);
        let reads = clients.finish(|| fleet.nodes.await_calm());
        println!("{path:?}, {mode}, {outage:?}: {reads:?}");
        // A client loses the command that it has sent to a process that dies.
        let allowed =
            if path != ClientPath::Proxied && outage == Outage::Crash { PROCESSES } else { 0 };
        assert!(reads.stale.len() <= allowed, "{outage:?}: {:?}", reads.stale);
        if path != ClientPath::Insisting {
            let evicts = fleet.nodes.running().any(|node| node.log().contains("group_evicted"));
            assert!(reads.hits > 0.6 && !evicts, "{outage:?}: {} of the rows hit", reads.hits);
        }
    }
}

#[test]
fn no_stale_value_is_read_through_a_proxy() {
    check(ClientPath::Proxied, "async", &[Outage::Partition, Outage::Hang, Outage::Crash]);
}

#[test]
fn clients_that_skip_a_server_keep_their_hits() {
    check(ClientPath::Skipping, "async", &[Outage::Partition, Outage::Restart]);
}

#[test]
fn clients_that_lose_their_deletes_find_their_group_evicted() {
    check(ClientPath::Insisting, "async", &[Outage::Crash]);
}

#[test]
#[ignore = "takes about five minutes"]
fn all_pairs_of_paths_and_outages() {
    use Outage::{Crash, Hang, Partition, Restart, Stall};

    for path in [ClientPath::Skipping, ClientPath::Insisting, ClientPath::Proxied] {
        for mode in ["async", "semi-sync"] {
            check(path, mode, &[Stall, Hang, Partition, Crash, Restart]);
        }
    }
}
