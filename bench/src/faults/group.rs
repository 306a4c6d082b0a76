//! A primary and its replicas in a fault run. Tracks which node is the primary, how far the
//! replicas have caught up, and whether all nodes have the same records.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, Instant};

use ringcache_engine::Version;
use ringcache_replication::wire::frame::HEADER_BYTES;
use ringcache_replication::wire::greeting::GREETING_BYTES;
use ringcache_test_support::admin::number;
use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::proxy::{FrameSizes, HandlerFactory, Proxy};
use ringcache_test_support::server::{Directory, Server};
use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::records::{FetchedRecord, identify};
use ringcache_test_support::writers::{WriterPlan, Writers};
use serde_json::Value;

use super::plan::{FaultKind, FaultPlan};
use crate::child::campaign_node;
use crate::error::BenchError;
use crate::faults::log::NodeLog;
use crate::random::Random;

/// The node processes of one run.
pub struct ReplicationGroup {
    /// All nodes, including killed ones.
    pub nodes: Vec<Server>,
    /// The proxy through which each node connects to its primary. Empty in a network.
    pub proxies: Vec<Proxy>,
    workers: Vec<u32>,
    /// Index of the primary.
    pub primary: usize,
    /// The network between the nodes, if they have one. It must be dropped after the nodes.
    pub network: Option<VirtualNetwork>,
    nacks: HashMap<String, u64>,
    random: Random,
}

impl ReplicationGroup {
    /// Starts the nodes of `plan`, which all replicate the first one. `flips` creates the
    /// handlers that damage the data between them.
    pub fn start(
        plan: &FaultPlan,
        ringcached: &Path,
        folder: &Directory,
        flips: Option<&dyn Fn() -> Box<HandlerFactory>>,
    ) -> Result<ReplicationGroup, BenchError> {
        let network = match plan.kind {
            FaultKind::Namespace => Some(VirtualNetwork::new(plan.workers.len())?),
            _ => None,
        };
        let flags_of_all = format!(
            "--replication-port -1 --replication-mode {} --sync-timeout-ms {SYNC_MILLIS} \
             --replication-timeout-ms {}{}",
            plan.mode.name(),
            LINK_TIMEOUT.as_millis(),
            if plan.compress { " --replication-compress" } else { "" }
        );
        let (mut nodes, mut proxies) = (Vec::new(), Vec::new());
        for (index, workers) in plan.workers.iter().enumerate() {
            let flags = format!("{flags_of_all} -t {workers} --node-file {{node}}.name");
            let mut launch = campaign_node(ringcached, folder, &flags)?;
            launch.name = format!("node{index}");
            let seed = plan.seed.wrapping_mul(8) + index as u64;
            match (&network, flips) {
                (Some(network), _) => {
                    launch.flags.extend(["-l".to_owned(), network.host(index)]);
                    launch.wrapper.extend(network.wrapper(index));
                }
                (None, Some(flips)) => proxies.push(Proxy::start_with(0, flips())?),
                (None, None) => proxies.push(Proxy::start_seeded(0, seed, Some(FRAME_SIZES))?),
            }
            nodes.push(Server::prepare(launch));
        }
        let (workers, nacks, random) =
            (plan.workers.clone(), HashMap::new(), Random::new(plan.seed));
        let mut group =
            ReplicationGroup { nodes, proxies, workers, primary: 0, network, nacks, random };
        group.primary().try_restart()?;
        group.replicas().into_iter().try_for_each(|index| group.restart(index))?;
        Ok(group)
    }

    /// Starts a node without records, as a replica of the primary. Call this only from the main
    /// thread.
    pub fn restart(&mut self, index: usize) -> Result<(), BenchError> {
        let source = format!("--replica-of={}", self.source_for(index)?);
        let node = &mut self.nodes[index];
        node.launch.flags.retain(|flag| !flag.starts_with("--replica-of"));
        node.launch.flags.push(source);
        Ok(node.try_restart()?)
    }

    /// Tells a node to replicate the primary.
    pub fn follow(&self, index: usize) -> Result<(), BenchError> {
        Ok(self.nodes[index].admin.replicate(&self.source_for(index)?)?)
    }

    /// The address at which a node reaches the primary.
    fn source_for(&self, index: usize) -> Result<String, BenchError> {
        let Some(proxy) = self.proxies.get(index) else { return self.primary_address() };
        proxy.set_target(self.nodes[self.primary].admin.replication_port()?);
        Ok(proxy.address())
    }

    /// The primary's replication port, without a proxy.
    fn primary_address(&self) -> Result<String, BenchError> {
        let host = self.network.as_ref().map_or("127.0.0.1".into(), |it| it.host(self.primary));
        Ok(format!("{host}:{}", self.nodes[self.primary].admin.replication_port()?))
    }

    /// Starts writers at the primary.
    pub fn start_writers(&mut self, plan: &FaultPlan) -> Writers {
        let plan = WriterPlan { may_fail_over: false, ..WriterPlan::busy(plan.writers, plan.seed) };
        Writers::start(plan, vec![self.primary().address().clone()])
    }

    /// The primary.
    pub fn primary(&mut self) -> &mut Server {
        &mut self.nodes[self.primary]
    }

    /// The indexes of all replicas.
    pub fn replicas(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| *index != self.primary).collect()
    }

    /// The index of a random replica.
    pub fn any_replica(&mut self) -> usize {
        let replicas = self.replicas();
        replicas[self.random.below(replicas.len() as u32) as usize]
    }

    /// Reads the primary's link status, and updates the counts of corrupted batches. Returns the
    /// number of links that have caught up.
    pub fn poll_links(&mut self) -> Result<usize, BenchError> {
        let replication = self.primary().admin.replication()?;
        let links = replication["links"].as_array().cloned().unwrap_or_default();
        for link in links.iter().filter(|link| link["link"] == "replica") {
            let address = link["address"].as_str().unwrap_or_default().to_string();
            self.nacks.insert(address, number(link, "damaged_batches"));
        }
        Ok(links.iter().filter(|link| link["following"] == true).count())
    }

    /// Waits until every replica follows the primary.
    pub fn await_followed(&mut self) -> Result<(), BenchError> {
        let wanted = self.workers[self.primary] as usize * self.replicas().len();
        let started = Instant::now();
        while self.poll_links()? < wanted {
            if started.elapsed() > RECOVERY_TIME_MAX {
                let message = format!(
                    "not all replicas follow the primary after {} s",
                    RECOVERY_TIME_MAX.as_secs()
                );
                return Err(BenchError::Violation(message));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// The replica whose lowest position of all shards is highest. An operator chooses the same one
    /// after the loss of the primary. If the lowest positions are equal, as for a shard without
    /// writes, the other shards break the tie. Also returns the Unix time in milliseconds up to
    /// which the replica claims to be complete.
    pub fn most_advanced(&self) -> Result<(usize, u64), BenchError> {
        let mut best = None;
        for index in self.replicas() {
            let replication = self.nodes[index].admin.replication()?;
            let positions = replication["positions"].as_array().into_iter().flatten();
            let parse = |position: &Value| position.as_str().and_then(|text| text.parse().ok());
            let mut positions: Vec<Version> =
                positions.map(|position| Version(parse(position).unwrap_or_default())).collect();
            positions.sort_unstable();
            best = best.max(Some((positions, index)));
        }
        let (positions, index) = best.expect("there is a replica");
        Ok((index, positions.first().copied().unwrap_or_default().unix_millis()))
    }

    /// Promotes the node at `index` to the primary.
    pub fn promote(&mut self, index: usize) -> Result<(), BenchError> {
        self.nodes[index].admin.promote()?;
        self.primary = index;
        Ok(())
    }

    /// Waits for `time`, and meanwhile reads random keys from random nodes. Values that no client
    /// wrote are added to `violations`.
    pub fn wait_and_sample(
        &mut self,
        time: Duration,
        keys: u32,
        violations: &mut Vec<String>,
    ) -> Result<(), BenchError> {
        let started = Instant::now();
        while started.elapsed() < time {
            if self.primary().can_reply() {
                self.poll_links()?;
            }
            let index = self.random.below(self.nodes.len() as u32) as usize;
            let node = &self.nodes[index];
            let numbers: Vec<u32> = (0..SAMPLE).map(|_| self.random.below(keys)).collect();
            if node.can_reply() {
                let observed = self.read(index, numbers.into_iter())?;
                let invalid = observed
                    .iter()
                    .filter_map(|(key, observed)| identify(*key, observed.as_ref()).err());
                violations.extend(invalid.map(|invalid| format!("node{index}: {invalid}")));
            }
            std::thread::sleep(SAMPLE_PAUSE.min(time.saturating_sub(started.elapsed())));
        }
        Ok(())
    }

    /// Reads `keys` from the node at `index`.
    pub fn read(
        &self,
        index: usize,
        keys: impl Iterator<Item = u32>,
    ) -> Result<Vec<(u32, Option<FetchedRecord>)>, BenchError> {
        Ok(OperationClient::connect(self.nodes[index].address())?.read(keys)?)
    }

    /// Waits until all nodes have the same values and versions. After a timeout, returns a
    /// difference.
    pub fn await_equal(&mut self, keys: u32) -> Result<Option<String>, BenchError> {
        let started = Instant::now();
        loop {
            let difference =
                self.replicas().into_iter().find_map(|index| self.compare(index, keys).transpose());
            match difference.transpose()? {
                None => return Ok(None),
                Some(difference) if started.elapsed() > EQUAL_TIME_MAX => {
                    return Ok(Some(difference));
                }
                Some(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// A difference that `ringctl verify` finds on a replica, if there is one.
    pub fn verify(&mut self) -> Result<Option<String>, BenchError> {
        let address = self.primary_address()?;
        for index in self.replicas() {
            // On a busy machine, a link may just have timed out. It reconnects, so one retry is
            // enough.
            let first = self.nodes[index].admin.verify(&address);
            let verdict = match first {
                Ok(verdict) => verdict,
                Err(_) => {
                    self.await_followed()?;
                    self.nodes[index].admin.verify(&address)?
                }
            };
            if verdict["equal"] != true {
                return Ok(Some(format!("node{index} differs from the primary: {verdict}")));
            }
        }
        Ok(None)
    }

    /// The first difference between the replica at `index` and the primary.
    fn compare(&self, index: usize, keys: u32) -> Result<Option<String>, BenchError> {
        let disconnected = |source| BenchError::Disconnected { source: Some(source) };
        let listed = |index: usize| {
            OperationClient::connect(self.nodes[index].address())?.list().map_err(disconnected)
        };
        let (on_primary, on_replica) = (listed(self.primary)?, listed(index)?);
        let names: Vec<&String> = on_primary
            .keys()
            .chain(on_replica.keys())
            .filter(|key| on_primary.get(*key) != on_replica.get(*key))
            .collect();
        if let Some(key) = names.first() {
            return Ok(Some(format!(
                "node{index} and the primary differ in {} keys: \
                 {key} is {:?} there and {:?} on the primary",
                names.len(),
                on_replica.get(*key),
                on_primary.get(*key)
            )));
        }
        let (on_primary, on_replica) =
            (self.read(self.primary, 0..keys)?, self.read(index, 0..keys)?);
        let content = |observed: &Option<FetchedRecord>| {
            observed.as_ref().map(|observed| (observed.value.clone(), observed.flags))
        };
        let differing = on_primary
            .iter()
            .zip(&on_replica)
            .filter(|((_, one), (_, other))| content(one) != content(other));
        let keys: Vec<u32> = differing.map(|((key, _), _)| *key).collect();
        Ok(keys
            .first()
            .map(|key| format!("node{index} has {} different values: key {key}", keys.len())))
    }

    /// Corrupted batches that the replicas have reported. The last ones of a closed link may be
    /// missing.
    pub fn nacks(&self) -> u64 {
        self.nacks.values().sum()
    }

    /// Full copies of all nodes so far, by cause, and the number of resumed links.
    pub fn copies_and_resumes(&self) -> (BTreeMap<String, u64>, u64) {
        let mut copies = BTreeMap::<String, u64>::new();
        let mut resumes = 0;
        for log in self.nodes.iter().map(NodeLog::of) {
            log.full_copies()
                .into_iter()
                .for_each(|(cause, count)| *copies.entry(cause).or_default() += count);
            resumes += log.resumes();
        }
        (copies, resumes)
    }
}

/// `--replication-timeout-ms`.
pub const LINK_TIMEOUT: Duration = Duration::from_millis(400);
/// `--sync-timeout-ms`.
pub const SYNC_MILLIS: u64 = 300;
/// The format of a link, for proxies that disturb whole frames.
pub const FRAME_SIZES: FrameSizes = FrameSizes { greeting: GREETING_BYTES, header: HEADER_BYTES };
/// Nodes wait for up to two seconds before they connect a link again.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(20);
const EQUAL_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const SAMPLE: u32 = 20;
const SAMPLE_PAUSE: Duration = Duration::from_millis(25);
