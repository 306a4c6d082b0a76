//! A simulated site: two groups of a primary and a replica, one of which owns all slots. This file
//! makes the decisions of their cluster.

use std::sync::Arc;

use ringcache_engine::{ClearCursor, KeyHash, Op, SlotSpan, Version, Write};
use ringcache_replication::bookmark::SourceEpochs;
use ringcache_replication::guarantee::AckMode;
use ringcache_replication::history::OnNewHistory;
use ringcache_replication::links::{GreetedLink, LinkEnd};
use ringcache_replication::role::Role;
use ringcache_replication::roles::RoleCommand;
use ringcache_replication::state::cluster_rule::ClusterRule;
use ringcache_replication::state::import::Import;
use ringcache_replication::wire::greeting::{Hello, Purpose};

use super::Machines;
use crate::node::{Node, NodeConfig};
use crate::worker::VALUE_BYTES_MAX;

pub const NODES_PER_SITE: usize = 4;

pub struct Site {
    pub number: u8,
    groups: [Group; 2],
    /// The index of the group that owns the slots.
    pub owner: usize,
    /// Counts failovers, moves and losses.
    pub epoch: u64,
    takeover: Option<u64>,
    pub loss: Option<u64>,
    moving: Option<Move>,
}

struct Group {
    id: u64,
    primary: usize,
    replica: usize,
    state: ReplicaState,
}

enum ReplicaState {
    /// Its primary is being promoted.
    Waiting,
    Copying,
    /// Writes wait for it. It may take over once it has these positions.
    Counted(Vec<Version>),
    InSync,
}

enum Move {
    Copying(Arc<Import>),
    /// The source accepts no writes, and has these positions.
    Fenced(Arc<Import>, Vec<Version>),
    /// The target's replica must reach these positions.
    Settling(Vec<Version>),
    /// The links of a failed move close before its records are cleared.
    Aborting(u32),
}

fn covers(positions: &[Version], needed: &[Version]) -> bool {
    positions.iter().zip(needed).all(|(position, needed)| position >= needed)
}

fn new_positions(node: &mut Node) -> Vec<Version> {
    node.workers.iter_mut().map(|worker| worker.shard.new_position()).collect()
}

fn set_in_sync(node: &Node, replicas: Vec<u128>) {
    let control = node.replication.control.cluster().expect("a site is a cluster");
    control.set_rule(ClusterRule { replicas: Some(replicas.into()), ..control.rule() });
}

/// The greeting of a node or a bridge.
pub fn hello(node: u128, purpose: Purpose, [shard, shards]: [u16; 2]) -> Hello {
    Hello { node, incarnation: 1, number: 0, purpose, shards, shard, nonce: [0; 32] }
}

impl Site {
    pub fn start(
        index: usize,
        memory_kib: u64,
        is_semi_sync: bool,
        machines: &mut Machines,
    ) -> Self {
        let (number, first) = (1 + 31 * index as u8, index * NODES_PER_SITE);
        for index in first..first + NODES_PER_SITE {
            let shards = 1 + machines.random.below(2) as u16;
            let config = NodeConfig {
                index,
                peers: 0,
                shards,
                memory_bytes: (memory_kib << 10) * u64::from(shards),
                ack_mode: if is_semi_sync { AckMode::All } else { AckMode::Async },
                window_bytes: 16 << 10,
                compress: false,
                keeps_memory: false,
                value_bytes_max: VALUE_BYTES_MAX,
                on_new_history: OnNewHistory::Copy,
                site: Some(number),
            };
            let source = (index % 2 == 1).then(|| index - 1);
            machines.nodes.push(Node::start(config, source, &mut machines.random));
        }
        let group = |primary| Group {
            id: primary as u64,
            primary,
            replica: primary + 1,
            state: ReplicaState::Waiting,
        };
        Self {
            number,
            groups: [group(first), group(first + 2)],
            owner: 0,
            epoch: 0,
            takeover: None,
            loss: None,
            moving: None,
        }
    }

    /// The primary and the replica of each group.
    pub fn groups(&self) -> [[usize; 2]; 2] {
        self.groups.each_ref().map(|group| [group.primary, group.replica])
    }

    pub fn group_ids(&self) -> [u64; 2] {
        self.groups.each_ref().map(|group| group.id)
    }

    pub fn epochs(&self) -> SourceEpochs<'static> {
        SourceEpochs {
            cluster: Some("site"),
            epoch: self.epoch,
            takeover: self.takeover,
            loss: self.loss,
        }
    }

    /// The last epoch in which acknowledged writes may have been lost.
    pub fn last_doubt(&self) -> Option<u64> {
        self.loss.max(self.takeover)
    }

    /// The node that accepts writes.
    pub fn serving(&self) -> Option<usize> {
        let group = &self.groups[self.owner];
        let is_fenced = matches!(self.moving, Some(Move::Fenced(..) | Move::Settling(_)));
        (!is_fenced && !matches!(group.state, ReplicaState::Waiting)).then_some(group.primary)
    }

    pub fn is_settled(&self) -> bool {
        self.moving.is_none()
            && self.groups.iter().all(|it| matches!(it.state, ReplicaState::InSync))
    }

    pub fn is_replicated(&self, nodes: &[Node]) -> bool {
        self.groups.iter().all(|group| group.has(&nodes[group.primary].written(), nodes))
    }

    pub fn step(&mut self, machines: &mut Machines) {
        self.groups.iter_mut().for_each(|group| group.step(&mut machines.nodes));
        self.moving = self.moving.take().and_then(|moving| self.advance(moving, machines));
    }

    /// Replaces a primary, which restarts empty.
    pub fn fail_over(&mut self, machines: &mut Machines) {
        let group = &mut self.groups[self.owner ^ usize::from(machines.random.one_in(4))];
        if self.moving.is_some() || !matches!(group.state, ReplicaState::InSync) {
            return;
        }
        let (failed, successor) = (group.primary, group.replica);
        machines.network.cut_all(failed);
        let config = machines.nodes[failed].config;
        machines.nodes[failed] = Node::start(config, Some(successor), &mut machines.random);
        machines.nodes[successor].command(RoleCommand::TakeOver, machines.at);
        *group =
            Group { primary: successor, replica: failed, state: ReplicaState::Waiting, ..*group };
        self.epoch += 1;
        if config.ack_mode == AckMode::Async {
            self.takeover = Some(self.epoch);
        }
    }

    /// Both nodes of the owner fail, and return as a new group. The other group gets the slots.
    pub fn lose_group(&mut self, machines: &mut Machines) {
        if !self.is_settled() {
            return;
        }
        let id = self.group_ids().into_iter().max().expect("there are two") + 1;
        let group = &mut self.groups[self.owner];
        for (node, source) in [(group.primary, None), (group.replica, Some(group.primary))] {
            machines.network.cut_all(node);
            machines.nodes[node] =
                Node::start(machines.nodes[node].config, source, &mut machines.random);
        }
        *group = Group { id, state: ReplicaState::Waiting, ..*group };
        (self.owner, self.epoch, self.loss) =
            (self.owner ^ 1, self.epoch + 1, Some(self.epoch + 1));
        for node in self.groups().as_flattened() {
            machines.nodes[*node].replication.note_site_loss(machines.wall());
        }
    }

    pub fn set_skew(&self, machines: &mut Machines) {
        let node = self.groups().as_flattened()[machines.random.below(4) as usize];
        let factor = if machines.random.one_in(4) { 10 } else { 1 };
        machines.nodes[node].skew_millis = (machines.random.below(1_001) as i64 - 500) * factor;
    }

    pub fn flush(&self, machines: &mut Machines) {
        let Some(index) = self.serving().filter(|_| self.moving.is_none()) else { return };
        let moment = machines.nodes[index].moment(machines.wall(), machines.at);
        let write = Write { hash: KeyHash::of(b""), key: b"", op: Op::Flush { at: None } };
        machines.nodes[index].write(0, &write, moment);
    }

    /// Starts to move all slots to the other group.
    pub fn begin_move(&mut self, machines: &mut Machines) {
        if self.is_settled() {
            let [source, target] = self.primaries();
            let flushed = machines.nodes[source].workers[0].shard.flushed();
            machines.nodes[target].workers[0].shard.observe_flushed(flushed);
            let import = Import::new(SlotSpan::ALL, machines.nodes[source].config.shards);
            self.moving = Some(Move::Copying(Arc::new(import)));
        }
    }

    /// The primaries of the owner and of the other group.
    fn primaries(&self) -> [usize; 2] {
        [self.owner, self.owner ^ 1].map(|group| self.groups[group].primary)
    }

    fn advance(&mut self, moving: Move, machines: &mut Machines) -> Option<Move> {
        let [source, target] = self.primaries();
        if let Move::Copying(import) | Move::Fenced(import, _) = &moving {
            if import.has_gap() {
                close_import(import, &mut machines.nodes[target]);
                return Some(Move::Aborting(3));
            }
            open_links(import, [source, target], machines);
        }
        let nodes = &mut machines.nodes;
        Some(match moving {
            Move::Copying(import) if !import.positions().contains(&Version::ZERO) => {
                Move::Fenced(import, new_positions(&mut nodes[source]))
            }
            Move::Fenced(import, written) if covers(&import.positions(), &written) => {
                close_import(&import, &mut nodes[target]);
                let highest = written.into_iter().max().expect("a node has shards");
                nodes[target].workers.iter_mut().for_each(|it| it.shard.rise_above(highest));
                Move::Settling(new_positions(&mut nodes[target]))
            }
            Move::Settling(needed) if self.groups[self.owner ^ 1].has(&needed, nodes) => {
                clear(&mut nodes[source]);
                (self.owner, self.epoch) = (self.owner ^ 1, self.epoch + 1);
                return None;
            }
            Move::Aborting(0) => {
                clear(&mut nodes[target]);
                return None;
            }
            Move::Aborting(steps) => Move::Aborting(steps - 1),
            waiting => waiting,
        })
    }
}

impl Group {
    fn step(&mut self, nodes: &mut [Node]) {
        let (is_primary, id) =
            (nodes[self.primary].role() == Role::Primary, nodes[self.replica].replication.node);
        let follows =
            nodes[self.primary].workers.iter().all(|it| it.position_of(id) > Version::ZERO);
        match &self.state {
            ReplicaState::Waiting if is_primary => {
                set_in_sync(&nodes[self.primary], Vec::new());
                self.state = ReplicaState::Copying;
            }
            ReplicaState::Copying if follows => {
                set_in_sync(&nodes[self.primary], vec![id]);
                self.state = ReplicaState::Counted(new_positions(&mut nodes[self.primary]));
            }
            ReplicaState::Counted(needed) if self.has(needed, nodes) => {
                self.state = ReplicaState::InSync;
            }
            _ => {}
        }
    }

    /// Whether the replica has acknowledged these positions.
    fn has(&self, needed: &[Version], nodes: &[Node]) -> bool {
        let id = nodes[self.replica].replication.node;
        let workers = nodes[self.primary].workers.iter();
        covers(&workers.map(|worker| worker.position_of(id)).collect::<Vec<_>>(), needed)
    }
}

fn open_links(import: &Arc<Import>, [source, target]: [usize; 2], machines: &mut Machines) {
    while let Some((shard, _)) = import.take_closed() {
        let (near, far) = machines.network.connect([target, source]);
        let receiver = LinkEnd::Import { import: Arc::clone(import), shard };
        for (index, other, end, link) in
            [(target, source, near, receiver), (source, target, far, LinkEnd::Sender)]
        {
            let (id, shards) =
                (machines.nodes[other].replication.node, machines.nodes[other].config.shards);
            let peer = hello(id, Purpose::Link, [shard, shards]);
            let link =
                GreetedLink { peer, address: other.to_string(), end: link, early: Vec::new() };
            let (wall, node) = (machines.wall(), &mut machines.nodes[index]);
            let (moment, worker) = (node.moment(wall, machines.at), shard % node.config.shards);
            node.workers[usize::from(worker)].open_link(end, link, moment, &node.replication);
        }
    }
}

fn close_import(import: &Import, target: &mut Node) {
    import.finish();
    target.workers.iter_mut().for_each(|worker| worker.close_links(false, true));
}

fn clear(node: &mut Node) {
    for worker in &mut node.workers {
        let mut cursor = ClearCursor::new(SlotSpan::ALL);
        while !worker.shard.clear_slots(&mut cursor) {}
    }
    let highest = node.written().into_iter().max().expect("a node has shards");
    node.workers.iter_mut().for_each(|worker| worker.shard.rise_above(highest));
}
