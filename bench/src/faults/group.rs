//! A primary and its replicas in a fault run. Tracks which node is the primary, how far the
//! replicas have caught up, and whether all nodes have the same records.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_engine::Version;
use serde_json::Value;

use super::client::NodeConnection;
use super::flips::{self, Tally};
use super::network::Network;
use super::nodes::{Node, Start};
use super::plan::{Kind, Plan};
use super::records::{Shown, recognize};
use crate::admin::number;
use crate::error::BenchError;
use crate::proxy::Proxy;
use crate::random::Random;

/// The node processes of one run.
pub struct Cluster {
    /// All nodes, including killed ones.
    pub nodes: Vec<Node>,
    /// Index of the primary.
    pub primary: usize,
    /// The network between the nodes, if they have one. It must be dropped after the nodes.
    pub network: Option<Network>,
    nacks: HashMap<String, u64>,
    random: Random,
}

impl Cluster {
    /// Starts the nodes of `plan`, which all replicate the first one. With `flips`, bits of the
    /// data between them are flipped.
    pub fn start(
        plan: &Plan,
        ringcached: &Path,
        folder: &Path,
        flips: Option<&Arc<Tally>>,
    ) -> Result<Cluster, BenchError> {
        let network = match plan.kind {
            Kind::Namespace => Some(Network::new(plan.workers.len())?),
            _ => None,
        };
        let flags_of_all = format!(
            "--replication-port -1 --replication-mode {} --sync-timeout-ms {SYNC_MILLIS} \
             --replication-timeout-ms {}{}",
            plan.mode.name(),
            PATIENCE.as_millis(),
            if plan.compress { " --replication-compress" } else { "" }
        );
        let mut nodes: Vec<Node> = Vec::new();
        for (place, workers) in plan.workers.iter().enumerate() {
            let name = format!("node{place}");
            let file = folder.join(format!("{name}.name"));
            let mut flags: Vec<String> = flags_of_all.split(' ').map(str::to_string).collect();
            flags.extend(["--node-file".to_string(), file.display().to_string()]);
            let network_place = network.as_ref().map(|network| (network, place));
            let start = Start {
                ringcached,
                folder,
                name,
                workers: *workers,
                flags,
                port: None,
                cpus: &[],
                network: network_place,
            };
            let proxy = match (&network, flips) {
                (Some(_), _) => None,
                (None, Some(flips)) => Some(Proxy::start_with("", flips::handlers(flips))?),
                (None, None) => {
                    Some(Proxy::start_seeded("", plan.seed.wrapping_mul(8) + place as u64)?)
                }
            };
            let source = nodes.first().map(Node::address).transpose()?;
            nodes.push(Node::start(start, proxy, source.as_deref())?);
        }
        let random = Random::new(plan.seed);
        Ok(Cluster { nodes, primary: 0, network, nacks: HashMap::new(), random })
    }

    /// The primary.
    pub fn primary(&mut self) -> &mut Node {
        &mut self.nodes[self.primary]
    }

    /// The indexes of all replicas.
    pub fn replicas(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|place| *place != self.primary).collect()
    }

    /// The index of a random replica.
    pub fn any_replica(&mut self) -> usize {
        let replicas = self.replicas();
        replicas[self.random.below(replicas.len() as u32) as usize]
    }

    /// The proxies between the nodes.
    pub fn proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.nodes.iter().filter_map(|node| node.proxy.as_ref())
    }

    /// Reads the primary's link status, and updates the counts of corrupted batches. Returns the
    /// number of links that have caught up.
    pub fn look(&mut self) -> Result<usize, BenchError> {
        let replication = self.primary().replication()?;
        let links = replication["links"].as_array().cloned().unwrap_or_default();
        for link in links.iter().filter(|link| link["link"] == "replica") {
            let address = link["address"].as_str().unwrap_or_default().to_string();
            self.nacks.insert(address, number(link, "damaged_batches"));
        }
        Ok(links.iter().filter(|link| link["following"] == true).count())
    }

    /// Waits until every replica follows the primary.
    pub fn await_followed(&mut self) -> Result<(), BenchError> {
        let wanted = self.primary().workers as usize * self.replicas().len();
        let begun = Instant::now();
        while self.look()? < wanted {
            if begun.elapsed() > RECOVERY_TIME_MAX {
                let what = format!(
                    "not all replicas follow the primary after {} s",
                    RECOVERY_TIME_MAX.as_secs()
                );
                return Err(BenchError::Violated(what));
            }
            std::thread::sleep(LOOK_PAUSE);
        }
        Ok(())
    }

    /// The replica whose lowest position of all shards is highest. An operator chooses the same one
    /// after the loss of the primary. If the lowest positions are equal, as for a shard without
    /// writes, the other shards break the tie. Also returns the Unix time in milliseconds up to
    /// which the replica claims to be complete.
    pub fn most_advanced(&self) -> Result<(usize, u64), BenchError> {
        let mut best = None;
        for place in self.replicas() {
            let log_findings = self.nodes[place].replication()?;
            let positions = log_findings["positions"].as_array().into_iter().flatten();
            let position = |log_findings: &Value| {
                log_findings.as_str().and_then(|position| position.parse().ok())
            };
            let mut positions: Vec<Version> = positions
                .map(|log_findings| Version(position(log_findings).unwrap_or_default()))
                .collect();
            positions.sort_unstable();
            best = best.max(Some((positions, place)));
        }
        let (positions, place) = best.expect("there is a replica");
        Ok((place, positions.first().copied().unwrap_or_default().unix_millis()))
    }

    /// Promotes the node at `place` to the primary.
    pub fn promote(&mut self, place: usize) -> Result<(), BenchError> {
        self.nodes[place].admin.promote()?;
        self.primary = place;
        Ok(())
    }

    /// Waits for `time`, and meanwhile reads random keys from random nodes. Values that no client
    /// wrote are added to `wrong`.
    pub fn linger(
        &mut self,
        time: Duration,
        keys: u32,
        wrong: &mut Vec<String>,
    ) -> Result<(), BenchError> {
        let begun = Instant::now();
        while begun.elapsed() < time {
            if self.primary().is_awake() {
                self.look()?;
            }
            let place = self.random.below(self.nodes.len() as u32) as usize;
            let node = &self.nodes[place];
            let numbers: Vec<u32> = (0..SAMPLE).map(|_| self.random.below(keys)).collect();
            if node.is_awake() {
                let shown = self.read(place, numbers.into_iter())?;
                let strange =
                    shown.iter().filter_map(|(key, shown)| recognize(*key, shown.as_ref()).err());
                wrong.extend(strange.map(|strange| format!("node{place}: {strange}")));
            }
            std::thread::sleep(SAMPLE_PAUSE.min(time.saturating_sub(begun.elapsed())));
        }
        Ok(())
    }

    /// Reads `keys` from the node at `place`.
    pub fn read(
        &self,
        place: usize,
        keys: impl Iterator<Item = u32>,
    ) -> Result<Vec<(u32, Option<Shown>)>, BenchError> {
        let mut talk = NodeConnection::connect(&self.nodes[place].target(), ANSWER_TIME_MAX)?;
        talk.read(keys).map_err(|source| BenchError::Died { source: Some(source) })
    }

    /// Waits until all nodes have the same values and versions. After a timeout, returns a
    /// difference.
    pub fn await_equal(&mut self, keys: u32) -> Result<Option<String>, BenchError> {
        let begun = Instant::now();
        loop {
            let difference =
                self.replicas().into_iter().find_map(|place| self.compare(place, keys).transpose());
            match difference.transpose()? {
                None => return Ok(None),
                Some(difference) if begun.elapsed() > EQUAL_TIME_MAX => {
                    return Ok(Some(difference));
                }
                Some(_) => std::thread::sleep(LOOK_PAUSE),
            }
        }
    }

    /// A difference that `ringctl verify` finds on a replica, if there is one.
    pub fn verify(&mut self) -> Result<Option<String>, BenchError> {
        let address = self.primary().address()?;
        for place in self.replicas() {
            // On a busy machine, a link may just have timed out. It reconnects, so one retry is
            // enough.
            let first = self.nodes[place].admin.verify(&address);
            let verdict = match first {
                Ok(verdict) => verdict,
                Err(_) => {
                    self.await_followed()?;
                    self.nodes[place].admin.verify(&address)?
                }
            };
            if verdict["equal"] != true {
                return Ok(Some(format!("node{place} differs from the primary: {verdict}")));
            }
        }
        Ok(None)
    }

    /// The first difference between the replica at `place` and the primary.
    fn compare(&self, place: usize, keys: u32) -> Result<Option<String>, BenchError> {
        let died = |source| BenchError::Died { source: Some(source) };
        let listed = |place: usize| {
            NodeConnection::connect(&self.nodes[place].target(), ANSWER_TIME_MAX)?
                .list()
                .map_err(died)
        };
        let (here, there) = (listed(self.primary)?, listed(place)?);
        let names: Vec<&String> = here
            .keys()
            .chain(there.keys())
            .filter(|key| here.get(*key) != there.get(*key))
            .collect();
        if let Some(key) = names.first() {
            return Ok(Some(format!(
                "node{place} and the primary differ in {} keys: \
                 {key} is {:?} there and {:?} on the primary",
                names.len(),
                there.get(*key),
                here.get(*key)
            )));
        }
        let (here, there) = (self.read(self.primary, 0..keys)?, self.read(place, 0..keys)?);
        let content =
            |shown: &Option<Shown>| shown.as_ref().map(|shown| (shown.value.clone(), shown.flags));
        let differing =
            here.iter().zip(&there).filter(|((_, one), (_, other))| content(one) != content(other));
        let keys: Vec<u32> = differing.map(|((key, _), _)| *key).collect();
        Ok(keys
            .first()
            .map(|key| format!("node{place} has {} different values: key {key}", keys.len())))
    }

    /// Corrupted batches that the replicas have reported. The last ones of a closed link may be
    /// missing.
    pub fn nacks(&self) -> u64 {
        self.nacks.values().sum()
    }

    /// Full copies of all nodes so far, by cause, and the number of resumed links.
    pub fn log_findings(&self) -> (BTreeMap<String, u64>, u64) {
        let mut copies = BTreeMap::<String, u64>::new();
        let mut resumes = 0;
        for log_findings in self.nodes.iter().map(Node::log) {
            log_findings
                .full_copies()
                .into_iter()
                .for_each(|(cause, count)| *copies.entry(cause).or_default() += count);
            resumes += log_findings.resumes();
        }
        (copies, resumes)
    }
}

/// `--replication-timeout-ms`.
pub const PATIENCE: Duration = Duration::from_millis(400);
/// `--sync-timeout-ms`.
pub const SYNC_MILLIS: u64 = 300;
const ANSWER_TIME_MAX: Duration = Duration::from_secs(8);
/// Nodes wait for up to two seconds before they connect a link again.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(20);
const EQUAL_TIME_MAX: Duration = Duration::from_secs(10);
const LOOK_PAUSE: Duration = Duration::from_millis(10);
const SAMPLE: u32 = 20;
const SAMPLE_PAUSE: Duration = Duration::from_millis(25);
