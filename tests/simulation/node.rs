//! A simulated node: real shards and the real state machines of replication, on a simulated
//! network.

mod setup;

use std::fmt;
use std::fs::File;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use ringcache_engine::{
    Engine, EngineOptions, Expiry, KeyHash, Lookup, Now, Outcome, Reader, RecordDigest, Shard,
    SlotCursor, Version, Write,
};
use ringcache_replication::guarantee::AckMode;
use ringcache_replication::history::{OnNewHistory, ReplicationState};
use ringcache_replication::links::{GreetedLink, LinkEnd};
use ringcache_replication::role::{Role, SourceId};
use ringcache_replication::roles::requests::{PendingCommands, RoleRequest};
use ringcache_replication::roles::{RoleAction, RoleCommand, RoleEvent, Roles};
use ringcache_replication::state::{Replication, ReplicationOptions};
use ringcache_replication::wire::greeting::{Greeting, Hello, Purpose};
use ringcache_replication::wire::liveness::Moment;

use crate::event_counts::EventCounts;
use crate::memory::{self, SavedNode};
use crate::network::{Endpoint, Network};
use crate::random::Random;
use crate::verify::all_slots;
use crate::worker::{Worker, WorkerContext};
use crate::world::START_MILLIS;
pub use setup::NodeConfig;
use setup::{open, options_of};

/// Timeout of a link.
pub const LINK_TIMEOUT: Duration = Duration::from_millis(400);
/// A write that waits longer for replicas is in doubt.
pub const SYNC_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);

/// A record as a client sees it.
#[derive(Clone, PartialEq)]
pub struct VisibleRecord {
    pub value: Vec<u8>,
    pub flags: u32,
    pub expiry: Expiry,
    pub version: Version,
}

impl fmt::Debug for VisibleRecord {
    /// Omits the value, which may be long.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { value, flags, expiry, version } = self;
        write!(f, "{} bytes, flags {flags}, {expiry:?}, {version:?}", value.len())
    }
}

/// A handshake between two nodes.
struct PendingHandshake {
    greeting: Greeting,
    end: Endpoint,
    until: Duration,
    /// The source and its shard; `None` if the other node has dialled.
    source: Option<(SourceId, u16)>,
}

pub struct Node {
    pub config: NodeConfig,
    pub replication: Arc<Replication>,
    pub engine: Engine,
    reader: Reader,
    pub workers: Vec<Worker>,
    roles: Roles,
    events: mpsc::Receiver<RoleRequest>,
    commands: PendingCommands,
    handshakes: Vec<PendingHandshake>,
    /// Dialled links whose handshake is complete, until it is decided whether they are opened.
    dialled: Vec<(PendingHandshake, Hello)>,
    nonces: Random,
    memory: Option<File>,
    /// Offset of the node's wall clock from the simulated time.
    pub skew_millis: i64,
    /// The node is paused until this time.
    pub paused_until: Duration,
    pub turns: u64,
}

impl Node {
    /// Starts an empty node as a replica of `source`, or as a primary without one.
    pub fn start(config: NodeConfig, source: Option<usize>, random: &mut Random) -> Self {
        Self::start_from(config, source, None, Now::from_unix_millis(START_MILLIS), random)
    }

    /// Like [`Node::start`], with the saved state of a stopped node if there is one.
    pub fn start_from(
        config: NodeConfig,
        source: Option<usize>,
        saved: Option<SavedNode>,
        now: Now,
        random: &mut Random,
    ) -> Self {
        let (memory, engine, shards) = open(&config, saved.as_ref(), now);
        let options = options_of(&config, source);
        let sources = options.sources();
        let names = u128::from(random.next()) << 64 | u128::from(random.next());
        let replication =
            Arc::new(Replication::new(options, config.shards, config.index as u128 + 1, 1, names));
        replication.set_site(config.site.unwrap_or(0));
        let (sender, events) = mpsc::channel();
        replication.roles.connect(sender);
        let state = saved.map(|saved| saved.state).unwrap_or_default();
        let positions: Vec<Version> = state.offsets.iter().map(|offset| offset.position).collect();
        replication.begin(state, positions.is_empty());
        let histories = replication.histories().clone();
        let mut history_names = Random(random.next());
        let next_name =
            move || u128::from(history_names.next()) << 64 | u128::from(history_names.next());
        let roles =
            Roles::new(replication.role(), histories, sources, config.on_new_history, next_name);
        let moment = Moment { now, at: Duration::ZERO };
        let worker = |shard| Worker::new(shard, &replication, config.value_bytes_max, moment);
        let mut workers: Vec<Worker> = shards.into_iter().map(worker).collect();
        if replication.role() == Role::Replica {
            for (shard, position) in (0..).zip(positions) {
                workers[usize::from(shard) % usize::from(config.shards)]
                    .positions
                    .push((shard, position));
            }
        }
        Self {
            config,
            reader: engine.reader(),
            engine,
            workers,
            replication,
            roles,
            events,
            commands: PendingCommands::default(),
            handshakes: Vec::new(),
            dialled: Vec::new(),
            nonces: Random(random.next()),
            memory,
            skew_millis: 0,
            paused_until: Duration::ZERO,
            turns: 0,
        }
    }

    /// Stops the node gracefully. Its replicas have already had time to receive the last writes.
    pub fn stop(mut self, moment: Moment, network: &mut Network) -> SavedNode {
        self.workers.iter_mut().for_each(|worker| worker.close_links(false, true));
        self.turn(moment, network, &mut Vec::new());
        while let Ok(event) = self.events.try_recv() {
            self.commands.deliver(event, &mut self.roles, moment.at);
        }
        let state = if self.role() == Role::Replica {
            self.roles.final_state()
        } else {
            ReplicationState::of_own(self.replication.histories().current, self.written())
        };
        let Self { engine, reader, workers, memory, .. } = self;
        drop(reader);
        let shards = workers.into_iter().map(|worker| worker.shard).collect();
        let metadata = engine.save(shards, moment.now).expect("the memory is in a file");
        SavedNode { memory: memory.expect("the memory is in a file"), metadata, state }
    }

    pub fn role(&self) -> Role {
        self.replication.role()
    }

    /// The node's clocks at the simulated time `at`, which is `wall` in Unix milliseconds.
    pub fn moment(&self, wall: u64, at: Duration) -> Moment {
        let steady = Now::from_unix_millis(wall).seconds;
        // The steady clock can't be set.
        let now = Now {
            seconds: steady,
            ..Now::from_unix_millis(wall.wrapping_add_signed(self.skew_millis))
        };
        Moment { now, at }
    }

    /// Sends an operator's command to the node. Returns the channel for the reply.
    pub fn command(
        &mut self,
        command: RoleCommand,
        at: Duration,
    ) -> mpsc::Receiver<Result<String, String>> {
        let (reply, answer) = mpsc::channel();
        self.commands.deliver(RoleRequest::Command(command, reply), &mut self.roles, at);
        answer
    }

    /// The state of its replication, as reported by closed links.
    pub fn state(&self) -> ReplicationState {
        self.roles.state()
    }

    /// The latest version of each shard.
    pub fn written(&self) -> Vec<Version> {
        self.workers.iter().map(|worker| worker.shard.latest()).collect()
    }

    /// Runs one turn of the whole node. New connections to other nodes are added to `incoming`.
    pub fn turn(
        &mut self,
        moment: Moment,
        network: &mut Network,
        incoming: &mut Vec<(usize, Endpoint)>,
    ) {
        self.turns += 1;
        while let Ok(event) = self.events.try_recv() {
            self.commands.deliver(event, &mut self.roles, moment.at);
        }
        self.replication.update_exchanged(moment.at);
        while let Some(action) = self.roles.poll(moment.at) {
            self.act(action, moment, network, incoming);
        }
        self.advance_handshakes(moment, network);
        let count = self.workers.len();
        for number in 0..count {
            let mut messages = Vec::new();
            let worker_context = WorkerContext {
                replication: &self.replication,
                reader: &self.reader,
                messages: &mut messages,
                network,
            };
            self.workers[number].turn(worker_context, moment);
            for (receiver, message) in messages {
                self.workers[usize::from(receiver)].messages.push_back((number as u16, message));
            }
            if self.turns.is_multiple_of(16) {
                self.workers[number].shard.maintain(moment.now);
            }
        }
        self.reader.end_turn();
    }

    fn act(
        &mut self,
        action: RoleAction,
        moment: Moment,
        network: &mut Network,
        incoming: &mut Vec<(usize, Endpoint)>,
    ) {
        match action {
            RoleAction::SetRole(role) => {
                self.replication.set_role(role);
                // All links to the former source are closed.
                self.forget_positions();
            }
            RoleAction::SetGuarantee(guarantee) => self.replication.set_guarantee(guarantee),
            RoleAction::SetHistories(histories) => self.replication.set_histories(histories),
            RoleAction::CloseLinksToSources => {
                self.workers.iter_mut().for_each(|worker| worker.close_links(false, true))
            }
            RoleAction::CloseLinksToReplicas => {
                self.workers.iter_mut().for_each(|worker| worker.close_links(true, false))
            }
            RoleAction::SetRefusesEmpty(refuses) => self.replication.set_refuses_empty(refuses),
            // The simulated operator reads the replies from its channel.
            RoleAction::Answer(result) => self.commands.answer(result),
            RoleAction::Dial { source, address, shard } => {
                let to: usize = address.parse().expect("an address is a node's index");
                if network.is_separated([self.config.index, to], moment.at) {
                    let result = Err("cannot connect".to_owned());
                    return self
                        .roles
                        .handle(RoleEvent::Dialled { source, shard, result }, moment.at);
                }
                let (end, remote_end) = network.connect([self.config.index, to]);
                incoming.push((to, remote_end));
                let greeting = Greeting::dial(self.hello(shard), None);
                let (until, source) = (moment.at + HANDSHAKE_TIMEOUT, Some((source, shard)));
                self.handshakes.push(PendingHandshake { greeting, end, until, source });
            }
            RoleAction::Open { source, shard, state, progress, is_peer, refuse_empty } => {
                let (handshake, peer) = self.take_dialled((source, shard));
                let index = usize::from(shard) % self.workers.len();
                let end =
                    LinkEnd::Receiver { source, shard, state, progress, is_peer, refuse_empty };
                self.open_link(index, handshake, peer, end, moment);
            }
            RoleAction::Discard { source, shard } => {
                let (handshake, _) = self.take_dialled((source, shard));
                network.cut(handshake.end);
            }
        }
    }

    fn take_dialled(&mut self, source: (SourceId, u16)) -> (PendingHandshake, Hello) {
        let index = self.dialled.iter().position(|(handshake, _)| handshake.source == Some(source));
        self.dialled.remove(index.expect("a dialled link is stored before it is reported"))
    }

    /// Accepts a connection from another node.
    pub fn accept(&mut self, end: Endpoint, at: Duration) {
        let greeting = Greeting::accept(self.hello(0), None);
        self.handshakes.push(PendingHandshake {
            greeting,
            end,
            until: at + HANDSHAKE_TIMEOUT,
            source: None,
        });
    }

    fn hello(&mut self, shard: u16) -> Hello {
        let mut nonce = [0; 32];
        nonce[..8].copy_from_slice(&self.nonces.next().to_le_bytes());
        Hello {
            node: self.replication.node,
            incarnation: self.replication.incarnation,
            number: self.config.index as u8,
            purpose: Purpose::Link,
            shards: self.config.shards,
            shard,
            nonce,
        }
    }

    /// Continues all handshakes.
    fn advance_handshakes(&mut self, moment: Moment, network: &mut Network) {
        for mut handshake in std::mem::take(&mut self.handshakes) {
            let outcome = handshake.resume(moment.at, network);
            match outcome {
                Ok(None) => self.handshakes.push(handshake),
                Ok(Some(peer)) => self.finish_handshake(handshake, peer, moment),
                Err(reason) => {
                    network.cut(handshake.end);
                    if let Some((source, shard)) = handshake.source {
                        let result = Err(reason);
                        self.roles.handle(RoleEvent::Dialled { source, shard, result }, moment.at);
                    }
                }
            }
        }
    }

    fn finish_handshake(&mut self, handshake: PendingHandshake, peer: Hello, moment: Moment) {
        let Some((source, shard)) = handshake.source else {
            let index = usize::from(peer.shard);
            return self.open_link(index, handshake, peer, LinkEnd::Sender, moment);
        };
        let result = Ok(peer.shards);
        self.dialled.push((handshake, peer));
        self.roles.handle(RoleEvent::Dialled { source, shard, result }, moment.at);
    }

    fn open_link(
        &mut self,
        index: usize,
        handshake: PendingHandshake,
        peer: Hello,
        end: LinkEnd,
        moment: Moment,
    ) {
        let early = handshake.greeting.into_early();
        // The address that was dialled.
        let link = GreetedLink { address: (peer.node - 1).to_string(), peer, end, early };
        self.workers[index].open_link(handshake.end, link, moment, &self.replication);
    }

    /// Executes a client's write. `None`: the reply waits for replicas.
    pub fn write(&mut self, number: u32, write: &Write<'_>, moment: Moment) -> Option<Outcome> {
        let shard = if write.key.is_empty() {
            0
        } else {
            usize::from(write.hash.shard(self.config.shards).0)
        };
        let outcome = self.workers[shard].write(number, write, moment);
        self.reader.end_turn();
        outcome
    }

    /// Reads a key as a client does. Returns whether it was a hit.
    pub fn read(&self, key: &[u8], now: Now) -> bool {
        let Lookup::Hit(record) = self.reader.get(KeyHash::of(key), key, now) else { return false };
        record.mark_access(now.seconds);
        true
    }

    pub fn get(&self, key: &[u8], now: Now) -> Option<VisibleRecord> {
        match self.reader.get(KeyHash::of(key), key, now) {
            Lookup::Hit(record) => Some(VisibleRecord {
                value: record.value().to_vec(),
                flags: record.flags(),
                expiry: record.expiry(),
                version: Version(record.cas()),
            }),
            Lookup::Miss(_) => None,
        }
    }

    /// Number of records that were evicted for lack of memory.
    pub fn evictions(&self) -> u64 {
        self.engine.node_stats().evictions
    }

    /// The node's position in each of the `shards` shards of its primary; zero if it has none.
    pub fn positions(&self, shards: usize) -> Vec<Version> {
        let mut positions = vec![Version::ZERO; shards];
        for (shard, position) in self.workers.iter().flat_map(|worker| &worker.positions) {
            if let Some(entry) = positions.get_mut(usize::from(*shard)) {
                *entry = *position;
            }
        }
        positions
    }

    /// The positions up to which a replica of this node claims to be complete, by shard of this
    /// node. They are zero if the replica does not follow, or has no complete copy.
    pub fn followed_by(&self, replica: &Node) -> Vec<Version> {
        let mut positions = replica.positions(self.workers.len());
        for (position, worker) in positions.iter_mut().zip(&self.workers) {
            // Positions in the log of another primary, or of this node before a restart, do not
            // count.
            if worker.position_of(replica.replication.node) == Version::ZERO {
                *position = Version::ZERO;
            }
        }
        positions
    }

    /// All records and tombstones.
    pub fn records(&self, now: Now) -> Vec<RecordDigest> {
        let slots = all_slots();
        let mut records = Vec::new();
        for worker in &self.workers {
            let mut cursor = SlotCursor::all();
            while !worker.shard.slot_list(&mut cursor, &slots, now, &mut records) {}
        }
        records
    }

    /// All live records, in the order of their keys' hashes.
    pub fn digests(&self, now: Now) -> Vec<RecordDigest> {
        let mut records = self.records(now);
        records.retain(|record| !record.is_tombstone);
        records.sort_unstable_by_key(|record| record.hash.0);
        records
    }

    /// Adds the event counts of the node's links to `counts`.
    pub fn report(&self, counts: &mut EventCounts) {
        self.workers.iter().for_each(|worker| worker.report(counts));
    }

    pub fn forget_positions(&mut self) {
        self.workers.iter_mut().for_each(Worker::forget_positions);
    }

    pub fn clear_full_copies(&mut self) {
        self.workers.iter_mut().for_each(|worker| worker.full_copies.clear());
    }

    /// Checks that no replica got a second full copy for the same reason.
    pub fn assert_no_loop(&self) {
        for full_copies in self.workers.iter().map(|worker| &worker.full_copies) {
            let is_repeated = |at: usize| full_copies[..at].contains(&full_copies[at]);
            assert!(
                !(0..full_copies.len()).any(is_repeated),
                "repeated full copies without a fault: {full_copies:?}"
            );
        }
    }
}

impl PendingHandshake {
    fn resume(&mut self, at: Duration, network: &mut Network) -> Result<Option<Hello>, String> {
        let send = |greeting: &mut Greeting, network: &mut Network| {
            let unsent = greeting.take_unsent();
            if !unsent.is_empty() {
                network.send(self.end, &unsent, at);
            }
        };
        send(&mut self.greeting, network);
        if at > self.until {
            return Err("the handshake timed out".to_owned());
        }
        let bytes = network.receive(self.end, at).ok_or("the other node closed the connection")?;
        if bytes.is_empty() {
            return Ok(None);
        }
        let done = self.greeting.handle_bytes(&bytes).map_err(|error| error.to_string())?;
        send(&mut self.greeting, network);
        Ok(done)
    }
}
