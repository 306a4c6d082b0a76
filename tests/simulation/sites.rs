//! Two or three sites that exchange their changes, while networks split, bridges crash, primaries
//! fail, groups are lost and slots move. When the faults have stopped:
//!
//! - With `deletes`, no site has a value from before an acknowledged delete.
//! - Otherwise, no site has a value older than an acknowledged write. With `values` they all have
//!   the same one, unless memory is short.
//! - Only a reported gap excuses an old value, and a lost group or a failover excuses only the
//!   writes before it. A site that has lost nothing causes no gap.
//! - No change is sent any more, and each replica equals its primary.

mod bridge;
mod site;

use std::collections::HashMap;
use std::time::Duration;

use ringcache_engine::{Delete, KeyHash, Now, Op, Outcome, Status, Store, Version, Write};
use ringcache_replication::site::{SendMode, SiteRules};

use crate::clients::random_op;
use crate::network::{Fault, Network};
use crate::node::Node;
use crate::random::Random;
use crate::verify;
use crate::world::START_MILLIS;
use bridge::Bridge;
use site::{NODES_PER_SITE, Site};

const STEPS: u32 = 100;
const HEALING_STEPS: u32 = 2_000;

/// The nodes of all sites, and the time.
pub struct Machines {
    pub nodes: Vec<Node>,
    pub network: Network,
    pub random: Random,
    pub at: Duration,
    /// The number of the latest write, of a client or of a bridge.
    pub writes: u32,
}

/// A client's write whose reply has not arrived.
struct ClientWrite {
    key: Vec<u8>,
    version: Version,
    is_delete: bool,
}

/// The last acknowledged changes of a key, at any site.
#[derive(Debug, Default)]
struct KeyHistory {
    version: Version,
    /// The number of the write that deleted it.
    deleted: u32,
}

struct World {
    machines: Machines,
    sites: Vec<Site>,
    bridges: Vec<Bridge>,
    mode: SendMode,
    /// Whether the first site, and perhaps the second, has too little memory for all records.
    evicts: bool,
    loses_groups: bool,
    unanswered: HashMap<u32, ClientWrite>,
    keys: HashMap<Vec<u8>, KeyHistory>,
}

/// Runs a seed.
pub fn run(seed: u64) {
    let mut world = World::new(seed);
    (0..30).for_each(|_| world.step(Duration::from_millis(3)));
    for _ in 0..STEPS {
        let pause = [1, 2, 5, 30, 100][world.machines.random.below(5) as usize];
        world.step(Duration::from_millis(pause));
        if world.machines.random.one_in(5) {
            world.inject_fault();
        }
        for _ in 0..world.machines.random.below(if world.evicts { 12 } else { 6 }) {
            world.write();
        }
    }
    world.heal();
    world.check_gaps();
    world.check();
}

impl Machines {
    pub fn wall(&self) -> u64 {
        START_MILLIS + self.at.as_millis() as u64
    }

    fn step(&mut self, pause: Duration) {
        self.at += pause;
        let (wall, at, mut incoming) = (self.wall(), self.at, Vec::new());
        for node in &mut self.nodes {
            node.turn(node.moment(wall, at), &mut self.network, &mut incoming);
        }
        incoming.into_iter().for_each(|(to, end)| self.nodes[to].accept(end, at));
    }
}

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x517e);
        let mode =
            [SendMode::Deletes, SendMode::Values, SendMode::Invalidations][seed as usize % 3];
        let (evicts, is_semi_sync) = (seed % 5 == 2, !random.one_in(4));
        let (count, shape) = (if random.one_in(4) { 2 } else { 3 }, random.below(3));
        let (network, at) = (Network::new(random.next()), Duration::from_secs(1));
        let mut machines = Machines { nodes: Vec::new(), network, random, at, writes: 0 };
        let memory_kib =
            if evicts { [128, [1024, 192][seed as usize % 2], 1024] } else { [1024; 3] };
        let start =
            |index: usize| Site::start(index, memory_kib[index], is_semi_sync, &mut machines);
        let sites: Vec<Site> = (0..count).map(start).collect();
        let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
        // A mesh, a mesh in which every site relays, and a hub with two edges.
        let pairs = pairs.filter(|(from, to)| from != to && (shape < 2 || from * to == 0));
        let bridges = pairs.enumerate().map(|(at, (from, to))| {
            let rules = SiteRules { site: sites[from].number, mode, relays: shape > 0 };
            Bridge::new(count * NODES_PER_SITE + at, [from, to], rules)
        });
        let (bridges, unanswered, keys) = (bridges.collect(), HashMap::new(), HashMap::new());
        Self {
            machines,
            sites,
            bridges,
            mode,
            evicts,
            loses_groups: seed % 7 < 2,
            unanswered,
            keys,
        }
    }

    fn step(&mut self, pause: Duration) {
        self.machines.step(pause);
        self.sites.iter_mut().for_each(|site| site.step(&mut self.machines));
        let workers = self.machines.nodes.iter_mut().flat_map(|node| &mut node.workers);
        let replies: Vec<_> = workers.flat_map(|worker| worker.released.drain(..)).collect();
        for (number, outcome) in replies {
            self.bridges.iter_mut().for_each(|bridge| bridge.handle_reply(number, &outcome));
            self.handle_reply(number, &outcome);
        }
        self.bridges.iter_mut().for_each(|bridge| bridge.step(&self.sites, &mut self.machines));
    }

    fn inject_fault(&mut self) {
        let Machines { random, at, .. } = &mut self.machines;
        let site = random.below(self.sites.len() as u64) as usize;
        let bridge = random.below(self.bridges.len() as u64) as usize;
        let (until, choice) = (*at + Duration::from_millis(random.below(2_000)), random.below(12));
        let last_doubt = self.sites[site].last_doubt();
        match choice {
            0 | 1 => self.bridges[bridge].unreachable_until = until,
            2 | 3 => self.bridges[bridge].crash(until, &mut self.machines),
            4 | 5 => {
                match self.loses_groups && random.one_in(2) {
                    true => self.sites[site].lose_group(&mut self.machines),
                    false => self.sites[site].fail_over(&mut self.machines),
                }
                // Half of the machines that fail also run the bridges of their site.
                let local = self.bridges.iter_mut().filter(|it| choice == 5 && it.sites[0] == site);
                local.for_each(|bridge| bridge.crash(until, &mut self.machines));
            }
            6 | 7 => self.sites[site].begin_move(&mut self.machines),
            8 => self.sites[site].set_skew(&mut self.machines),
            9 if self.mode == SendMode::Deletes => self.sites[site].flush(&mut self.machines),
            _ => {
                let Machines { network, random, at, .. } = &mut self.machines;
                let fault = [Fault::Cut, Fault::Delay, Fault::Flip][random.below(3) as usize];
                network.apply_fault(fault, *at);
            }
        }
        if self.sites[site].last_doubt() != last_doubt {
            // `check_gaps` requires that this loss is reported.
            self.keys.values_mut().for_each(|history| *history = KeyHistory::default());
            self.unanswered.clear();
        }
    }

    /// Executes a random write at a random site. A value begins with the number of its write.
    fn write(&mut self) {
        let (wall, Machines { nodes, random, at, writes, .. }) =
            (self.machines.wall(), &mut self.machines);
        let site = &self.sites[random.below(self.sites.len() as u64) as usize];
        let Some(node) = site.serving().map(|index| &mut nodes[index]) else { return };
        let key = format!("key:{}", random.below(if self.evicts { 60 } else { 12 })).into_bytes();
        let is_large = random.one_in(if self.evicts { 2 } else { 16 });
        let mut value = vec![0; if is_large { 3_000 + random.below(9_000) as usize } else { 40 }];
        *writes += 1;
        value[..4].copy_from_slice(&writes.to_le_bytes());
        let moment = node.moment(wall, *at);
        let op = match random_op(random, &value, moment.now.seconds) {
            Op::Arithmetic(_) => Op::Delete(Delete { clear: true, ..Delete::default() }),
            Op::Flush { .. } => Op::Store(Store::set(&value, 0, Default::default())),
            op => op,
        };
        let write = Write { hash: KeyHash::of(&key), key: &key, op };
        let shard = usize::from(write.hash.shard(node.config.shards).0);
        let version_of = |node: &Node| {
            node.records(moment.now).iter().find(|it| it.hash == write.hash).map(|it| it.version)
        };
        let touched = matches!(op, Op::Touch { .. }).then(|| version_of(node)).flatten();
        let reply = node.write(*writes, &write, moment);
        // Removals that the write has caused may have raised the clock further.
        let records = node.records(moment.now);
        let record = records.iter().find(|record| record.hash == write.hash);
        let latest = node.workers[shard].shard.latest();
        let version = record.map_or(Version::ZERO, |record| record.version.min(latest));
        assert!(
            touched.is_none_or(|old| version.0 >> 6 <= (old.0 >> 6) + 1) || self.evicts,
            "a renewal counts as a write"
        );
        let (number, is_delete) = (*writes, matches!(op, Op::Delete(_)));
        self.keys.entry(key.clone()).or_default();
        self.unanswered.insert(number, ClientWrite { key, version, is_delete });
        reply.into_iter().for_each(|outcome| self.handle_reply(number, &outcome));
    }

    fn handle_reply(&mut self, number: u32, outcome: &Outcome) {
        let Some(write) = self.unanswered.remove(&number) else { return };
        let is_delete = write.is_delete && outcome.status == Status::NotFound;
        if outcome.status.is_change() || is_delete {
            let history = self.keys.entry(write.key).or_default();
            history.version = history.version.max(write.version);
            history.deleted = history.deleted.max(if write.is_delete { number } else { 0 });
        }
    }

    /// Ends all faults, and waits until nothing has been sent for a while.
    fn heal(&mut self) {
        self.machines.network.heal();
        self.machines.nodes.iter_mut().for_each(|node| node.skew_millis = 0);
        let (mut quiet_steps, mut spooled) = (0, 0);
        for _ in 0..HEALING_STEPS {
            self.step(Duration::from_millis(60));
            let before =
                std::mem::replace(&mut spooled, self.bridges.iter().map(Bridge::spooled).sum());
            let is_idle = self.bridges.iter().all(|bridge| bridge.is_idle(&self.sites))
                && self.sites.iter().all(Site::is_settled);
            quiet_steps = if is_idle && before == spooled { quiet_steps + 1 } else { 0 };
            if quiet_steps >= 10
                && self.sites.iter().all(|it| it.is_replicated(&self.machines.nodes))
            {
                return;
            }
        }
        panic!("the sites never stop sending");
    }

    fn check_gaps(&self) {
        for bridge in &self.bridges {
            let (doubt, reported) =
                (self.sites[bridge.sites[0]].last_doubt(), bridge.reported_loss);
            assert!(reported >= doubt, "a loss without a gap");
            // The third site evicts nothing, but large values can expire before they are read.
            let may_drop = self.evicts && (bridge.sites[0] < 2 || self.mode != SendMode::Deletes);
            let has_gap = reported.is_some() || bridge.has_gap_in_log && !may_drop;
            assert!(doubt.is_some() || !has_gap, "a gap without a loss: {:?}", self.mode);
        }
    }

    fn check(&self) {
        let (nodes, now) = (&self.machines.nodes, Now::from_unix_millis(self.machines.wall()));
        for [primary, replica] in self.sites.iter().flat_map(|site| site.groups()) {
            verify::assert_equal(&nodes[primary], &nodes[replica], now.plus(20));
        }
        // The copy after a gap has every change, except for those that its site has evicted.
        let has_lost_changes =
            self.evicts && self.bridges.iter().any(|bridge| bridge.has_gap_in_log);
        // By then, all values with an expiry have expired.
        let (now, serving) = (now.plus(20), self.sites.iter().filter_map(Site::serving));
        let sites: Vec<_> =
            serving.map(|index| (&nodes[index], nodes[index].digests(now))).collect();
        let has_lost_group = self.sites.iter().any(|site| site.loss.is_some());
        for (key, history) in &self.keys {
            let found = sites.iter().map(|(node, records)| {
                let record = records.iter().find(|record| record.hash == KeyHash::of(key))?;
                Some((record.version, node.get(key, now)?.value.first_chunk::<4>().copied()))
            });
            let found: Vec<_> = found.collect();
            let case = format!("{:?} {}: {found:?} {history:?}", self.mode, key.escape_ascii());
            let excused = KeyHistory::default();
            let history = if has_lost_changes { &excused } else { history };
            let newest = found.iter().flatten().map(|(version, _)| *version).max();
            for (version, write) in found.iter().flatten() {
                match self.mode {
                    SendMode::Deletes => {
                        let is_later = |it| u32::from_le_bytes(it) > history.deleted;
                        assert!(write.is_none_or(is_later), "a deleted value: {case}");
                    }
                    _ => assert!(
                        (Some(*version) == newest || has_lost_group) && *version >= history.version,
                        "old: {case}"
                    ),
                }
            }
            if self.mode == SendMode::Values && !self.evicts && !has_lost_group {
                assert!(found.iter().all(|it| *it == found[0]), "a missing value: {case}");
            }
        }
    }
}
