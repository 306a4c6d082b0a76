//! The topology in an external store, such as etcd: the store itself, and what differs from the
//! Paxos register. `scenarios` and `cluster` run with both.

use std::sync::Arc;

use ringcache_cluster::{
    NodeId, RecoveryError, StoreContent, StoreReply, StoreRequest, Topology, WithoutMajority,
};

use crate::machine::{MS, Micros};
use crate::scenarios::{is_served, newest, options, started, voters};
use crate::world::{Event, World, WorldOptions};

/// The machine number that represents the store in network cuts.
pub const STORE: usize = usize::MAX;
/// The client reports an unknown outcome after this time.
const REQUEST_TIMEOUT: Micros = 200 * MS;

/// A linearizable store with one key. Its requests and replies are late or get lost.
#[derive(Default)]
pub struct Store {
    pub content: StoreContent,
    pub down_until: Micros,
    /// Until this time it answers reads and refuses writes, as etcd does without space.
    pub read_only_until: Micros,
    last_revision: u64,
}

impl Store {
    fn execute(&mut self, request: &StoreRequest) -> StoreContent {
        if let Some((revision, topology)) = &request.write
            && *revision == self.content.revision
        {
            let is_successor = |old: &Arc<Topology>| {
                old.epoch == 0 || (old.cluster == topology.cluster && old.epoch < topology.epoch)
            };
            assert!(self.content.topology.as_ref().is_none_or(is_successor), "a change is undone");
            self.put(Some(topology.clone()));
        }
        self.content.clone()
    }

    /// Changes the key, as another program could.
    pub fn put(&mut self, topology: Option<Arc<Topology>>) {
        self.last_revision += 1;
        let revision = if topology.is_some() { self.last_revision } else { 0 };
        self.content = StoreContent { revision, topology };
    }
}

impl World {
    /// Sends a request to the store.
    pub fn send_to_store(&mut self, at: usize, process: NodeId, request: StoreRequest) {
        let unknown = StoreReply { number: request.number, content: None };
        self.schedule(REQUEST_TIMEOUT, Event::StoreReplyArrives(at, process, unknown));
        if !self.random.percent(self.options.loss) && !self.is_cut(at, STORE) {
            let delay = self.store_delay();
            self.schedule(delay, Event::StoreRequestArrives(at, process, request));
        }
    }

    /// The request arrives, maybe after its sender has given it up or has crashed.
    pub fn execute(&mut self, at: usize, process: NodeId, request: &StoreRequest) {
        let is_refused = request.write.is_some() && self.store.read_only_until > self.now;
        if self.store.down_until > self.now || is_refused {
            return;
        }
        let content = Some(self.store.execute(request));
        if !self.random.percent(self.options.loss) && !self.is_cut(STORE, at) {
            let (delay, number) = (self.store_delay(), request.number);
            let reply = StoreReply { number, content };
            self.schedule(delay, Event::StoreReplyArrives(at, process, reply));
        }
    }

    fn store_delay(&mut self) -> Micros {
        let is_late = self.random.percent(self.options.late);
        50 + self.random.next() % if is_late { 400 * MS } else { 3 * MS }
    }

    /// Cuts a machine off from the store, or stops the store.
    pub fn inject_store_fault(&mut self, at: usize, time: Micros) {
        let end = self.now + time;
        match self.random.index(5) {
            0 => self.store.down_until = end,
            4 => self.store.read_only_until = end,
            1 => _ = self.cuts.insert((STORE, at), end),
            _ => _ = self.cuts.insert((at, STORE), end),
        }
    }
}

/// Options for a cluster without voter files.
pub fn with_store(options: WorldOptions) -> WorldOptions {
    WorldOptions { listed: 0, ..options }
}

/// Nodes that start within a second after one another share the slots, also if the first one fails.
#[test]
fn nodes_gather_before_they_form_a_cluster() {
    for crashed in [None, Some(0)] {
        let mut world = World::new(1, with_store(options(4, 0, WithoutMajority::Serve)));
        for at in 0..3 {
            world.start(at);
            world.run_for(400 * MS);
        }
        crashed.into_iter().for_each(|at| world.crash(at));
        world.run_until(4_000 * MS, |world| world.oracle.newest().is_some());
        let founders = newest(&world).groups.len();
        assert_eq!(founders, if crashed.is_some() { 2 } else { 3 });
        world.start(3);
        world.run_until(1_000 * MS, |world| newest(world).nodes.len() == founders + 1);
    }
}

/// While the store doesn't answer, the cluster behaves as without a majority. Afterwards every node
/// has its old role.
#[test]
fn outage_of_the_store_stops_nodes_only_in_stop_mode() {
    for mode in [WithoutMajority::Serve, WithoutMajority::Stop] {
        let mut world = started(2, with_store(options(5, 1, mode)));
        let groups = newest(&world).groups.clone();
        world.store.down_until = world.now + 10_000 * MS;
        world.run_for(600 * MS);
        for _ in 0..90 {
            world.run_for(100 * MS);
            assert_eq!(is_served(&world), mode == WithoutMajority::Serve);
            assert!(mode == WithoutMajority::Serve || world.owners(0).is_empty());
        }
        world.run_until(1_000 * MS, is_served);
        world.run_for(2_000 * MS);
        assert_eq!(newest(&world).groups, groups, "a role has moved");
    }
}

/// The store keeps the topology, so a single node can take over from all others.
#[test]
fn last_node_takes_over() {
    for mode in [WithoutMajority::Serve, WithoutMajority::Stop] {
        let mut world = started(3, with_store(options(4, 3, mode)));
        let survivor = voters(&world)[1];
        (0..4).filter(|at| *at != survivor).for_each(|at| world.crash(at));
        world.run_until(6_000 * MS, |world| world.owners(0) == [survivor]);
    }
}

/// A key that was deleted, or restored from a backup, is written again only on request.
#[test]
fn lost_topology_is_recovered() {
    for is_deleted in [true, false] {
        let mut world = started(4, with_store(options(3, 1, WithoutMajority::Serve)));
        assert_eq!(world.recover(0), Err(RecoveryError::HasMajority));
        let old = newest(&world);
        world.crash(2);
        world.start(2);
        world.run_until(5_000 * MS, |world| newest(world).epoch > old.epoch && is_served(world));
        world.run_for(5_000 * MS);
        world.store.put((!is_deleted).then_some(old));
        let lost = world.store.content.clone();
        let epoch = newest(&world).epoch;
        let primary = world.owners(0)[0];
        world.crash(primary);
        world.run_for(5_000 * MS);
        assert_eq!((&world.store.content, newest(&world).epoch), (&lost, epoch));
        assert_eq!(world.recover((primary + 1) % 3), Ok(()));
        world.run_until(3_000 * MS, is_served);
    }
}

#[test]
fn a_restarted_leader_does_not_continue_a_restored_key() {
    for seed in 0..5 {
        let mut world = started(seed, with_store(options(2, 1, WithoutMajority::Serve)));
        world.store.put(world.oracle.history().nth_back(1).cloned());
        let (restored, leader) = (world.store.content.clone(), voters(&world)[0]);
        world.crash(leader);
        world.start(leader);
        world.run_for(2_000 * MS);
        assert_eq!(world.store.content, restored);
    }
}

/// New machines cannot know whether the old ones are gone. They wait for an operator's word, or
/// until no leader has contradicted them.
#[test]
fn new_machines_replace_all_others() {
    for is_requested in [true, false] {
        let mut world = World::new(5, with_store(options(6, 0, WithoutMajority::Serve)));
        (0..3).for_each(|at| world.start(at));
        world.run_until(3_000 * MS, is_served);
        world.run_for(1_000 * MS);
        let old = newest(&world);
        (0..3).for_each(|at| world.crash(at));
        (3..6).for_each(|at| world.start(at));
        world.run_for(10_000 * MS);
        assert_eq!(newest(&world).epoch, old.epoch);
        if is_requested {
            assert_eq!(world.recover(3), Ok(()));
        }
        world.run_until(if is_requested { 10_000 } else { 15_000 } * MS, is_served);
        assert_eq!(newest(&world).cluster, old.cluster);
    }
}

/// Goal: a node that reaches the store but no other node cannot take the cluster from them.
#[test]
fn a_firewalled_newcomer_does_no_harm() {
    let mut world = World::new(6, with_store(options(4, 0, WithoutMajority::Serve)));
    (0..3).for_each(|at| world.start(at));
    world.run_until(3_000 * MS, is_served);
    let old = newest(&world);
    (0..3).for_each(|host| world.break_link(host, 3, 60_000 * MS));
    world.start(3);
    world.write_for(50_000);
    let new = newest(&world);
    assert_eq!((&new.slots, &new.groups[..3]), (&old.slots, &old.groups[..]));
    assert!(old.nodes.iter().all(|node| new.node(node.id).is_some_and(|it| it.term == 1)));
}
