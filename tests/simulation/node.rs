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
use ringcache_replication::links::GreetedLink;
use ringcache_replication::role::{Role, SourceId};
use ringcache_replication::roles::requests::{PendingCommands, RoleRequest};
use ringcache_replication::roles::{RoleAction, RoleCommand, RoleEvent, Roles};
use ringcache_replication::state::{LinkEnd, Replication, ReplicationOptions};
use ringcache_replication::wire::greeting::{Greeting, Hello, Purpose};
use ringcache_replication::wire::liveness::Moment;

use crate::event_counts::EventCounts;
use crate::memory::{self, SavedNode};
use crate::network::{End, Network};
use crate::random::Random;
use crate::verify::all_slots;
use crate::worker::{Worker, WorkerContext};
use crate::world::START_MILLIS;
use setup::{open, options_of};

/// The settings of a node.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub place: usize,
    pub shards: u16,
    pub memory_bytes: u64,
    /// Number of nodes that accept writes, including this one; 0 if there is a single primary.
    pub peers: usize,
    pub ack_mode: AckMode,
    pub window_bytes: usize,
    pub compress: bool,
    /// The largest value that it accepts from a primary.
    pub value_bytes_max: u32,
    pub on_new_history: OnNewHistory,
    /// Whether its memory is in a file, so that it survives a restart.
    pub keeps_memory: bool,
}

/// Timeout of a link.
pub const PATIENCE: Duration = Duration::from_millis(400);
/// A write that waits longer for replicas is in doubt.
pub const SYNC_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout of a handshake.
const GREETING_TIME: Duration = Duration::from_millis(500);

/// What a client sees of a key.
#[derive(Clone, PartialEq)]
pub struct Shown {
    pub value: Vec<u8>,
    pub flags: u32,
    pub expiry: Expiry,
    pub version: Version,
}

impl fmt::Debug for Shown {
    /// Without the value, which may be long.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { value, flags, expiry, version } = self;
        write!(f, "{} bytes, flags {flags}, {expiry:?}, {version:?}", value.len())
    }
}

/// A handshake between two nodes.
struct PendingHandshake {
    greeting: Greeting,
    end: End,
    until: Duration,
    /// The source and its shard; `None` if the other node has dialled.
    source: Option<(SourceId, u16)>,
}

pub struct Node {
    pub plan: Plan,
    pub replication: Arc<Replication>,
    pub engine: Engine,
    reader: Reader,
    pub workers: Vec<Worker>,
    roles: Roles,
    events: mpsc::Receiver<RoleRequest>,
    commands: PendingCommands,
    meetings: Vec<PendingHandshake>,
    /// Dialled links whose handshake is complete, until it is decided whether they are opened.
    dialled: Vec<(PendingHandshake, Hello)>,
    nonces: Random,
    memory: Option<File>,
    /// Wall clock minus the world's, in milliseconds.
    pub skew: i64,
    /// The node is paused until this time.
    pub paused: Duration,
    pub turns: u64,
}

impl Node {
    /// An empty node, a replica of `source` or a primary.
    pub fn start(plan: Plan, source: Option<usize>, random: &mut Random) -> Self {
        Self::begin(plan, source, None, Now::from_unix_millis(START_MILLIS), random)
    }

    /// Starts a node with the state that a stopped one has left.
    pub fn begin(
        plan: Plan,
        source: Option<usize>,
        left: Option<SavedNode>,
        now: Now,
        random: &mut Random,
    ) -> Self {
        let (memory, engine, shards) = open(&plan, left.as_ref(), now);
        let options = options_of(&plan, source);
        let sources = options.sources();
        let names = u128::from(random.next()) << 64 | u128::from(random.next());
        let replication =
            Arc::new(Replication::new(options, plan.shards, plan.place as u128 + 1, 1, names));
        let (sender, events) = mpsc::channel();
        replication.listen(sender);
        let state = left.map(|left| left.state).unwrap_or_default();
        let positions: Vec<Version> = state.offsets.iter().map(|offset| offset.position).collect();
        replication.begin(state, positions.is_empty());
        let histories = replication.histories().clone();
        let mut history_names = Random(random.next());
        let next_name =
            move || u128::from(history_names.next()) << 64 | u128::from(history_names.next());
        let roles =
            Roles::new(replication.role(), histories, sources, plan.on_new_history, next_name);
        let moment = Moment { now, at: Duration::ZERO };
        let worker = |shard| Worker::new(shard, &replication, plan.value_bytes_max, moment);
        let mut workers: Vec<Worker> = shards.into_iter().map(worker).collect();
        if replication.role() == Role::Replica {
            for (shard, position) in (0..).zip(positions) {
                workers[usize::from(shard) % usize::from(plan.shards)]
                    .positions
                    .push((shard, position));
            }
        }
        Self {
            plan,
            reader: engine.reader(),
            engine,
            workers,
            replication,
            roles,
            events,
            commands: PendingCommands::default(),
            meetings: Vec::new(),
            dialled: Vec::new(),
            nonces: Random(random.next()),
            memory,
            skew: 0,
            paused: Duration::ZERO,
            turns: 0,
        }
    }

    /// Stops the node gracefully. Its replicas have already had time to receive the last writes.
    pub fn leave(mut self, moment: Moment, network: &mut Network) -> SavedNode {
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

    pub fn moment(&self, wall: u64, at: Duration) -> Moment {
        let steady = Now::from_unix_millis(wall).seconds;
        // The steady clock can't be set.
        let now =
            Now { seconds: steady, ..Now::from_unix_millis(wall.wrapping_add_signed(self.skew)) };
        Moment { now, at }
    }

    /// Gives the node a command, like an operator.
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

    pub fn written(&self) -> Vec<Version> {
        self.workers.iter().map(|worker| worker.shard.latest()).collect()
    }

    /// Runs one turn of the whole node. New connections to other nodes are added to `arrivals`.
    pub fn turn(
        &mut self,
        moment: Moment,
        network: &mut Network,
        arrivals: &mut Vec<(usize, End)>,
    ) {
        self.turns += 1;
        while let Ok(event) = self.events.try_recv() {
            self.commands.deliver(event, &mut self.roles, moment.at);
        }
        self.replication.update_exchanged(moment.at);
        while let Some(action) = self.roles.poll(moment.at) {
            self.act(action, moment, network, arrivals);
        }
        self.meet(moment, network);
        let count = self.workers.len();
        for number in 0..count {
            let mut mail = Vec::new();
            let around = WorkerContext {
                replication: &self.replication,
                reader: &self.reader,
                mail: &mut mail,
                network,
            };
            self.workers[number].turn(around, moment);
            for (receiver, letter) in mail {
                self.workers[usize::from(receiver)].mail.push_back((number as u16, letter));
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
        arrivals: &mut Vec<(usize, End)>,
    ) {
        match action {
            RoleAction::SetRole(role) => {
                self.replication.set_role(role);
                // All links to the former source are closed.
                self.forget_positions();
            }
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
                let to: usize = address.parse().expect("addresses are places");
                if network.is_apart([self.plan.place, to], moment.at) {
                    let result = Err("cannot connect".to_owned());
                    return self
                        .roles
                        .handle(RoleEvent::Dialled { source, shard, result }, moment.at);
                }
                let (end, far) = network.connect([self.plan.place, to]);
                arrivals.push((to, far));
                let greeting = Greeting::dial(self.hello(shard), None);
                let (until, source) = (moment.at + GREETING_TIME, Some((source, shard)));
                self.meetings.push(PendingHandshake { greeting, end, until, source });
            }
            RoleAction::Open { source, shard, state, progress, is_peer, refuse_empty } => {
                let (meeting, peer) = self.take_dialled((source, shard));
                let place = usize::from(shard) % self.workers.len();
                let end =
                    LinkEnd::Receiver { source, shard, state, progress, is_peer, refuse_empty };
                self.open_link(place, meeting, peer, end, moment);
            }
            RoleAction::Discard { source, shard } => {
                let (meeting, _) = self.take_dialled((source, shard));
                network.cut(meeting.end);
            }
        }
    }

    fn take_dialled(&mut self, source: (SourceId, u16)) -> (PendingHandshake, Hello) {
        let place = self.dialled.iter().position(|(meeting, _)| meeting.source == Some(source));
        self.dialled.remove(place.expect("a dialled link is stored before it is reported"))
    }

    /// Accepts a connection from another node.
    pub fn accept(&mut self, end: End, at: Duration) {
        let greeting = Greeting::accept(self.hello(0), None);
        self.meetings.push(PendingHandshake {
            greeting,
            end,
            until: at + GREETING_TIME,
            source: None,
        });
    }

    fn hello(&mut self, shard: u16) -> Hello {
        let mut nonce = [0; 32];
        nonce[..8].copy_from_slice(&self.nonces.next().to_le_bytes());
        Hello {
            node: self.replication.node,
            incarnation: self.replication.incarnation,
            number: self.plan.place as u8,
            purpose: Purpose::Link,
            shards: self.plan.shards,
            shard,
            nonce,
        }
    }

    /// Continues all handshakes.
    fn meet(&mut self, moment: Moment, network: &mut Network) {
        for mut meeting in std::mem::take(&mut self.meetings) {
            let outcome = meeting.resume(moment.at, network);
            match outcome {
                Ok(None) => self.meetings.push(meeting),
                Ok(Some(peer)) => self.join(meeting, peer, moment),
                Err(reason) => {
                    network.cut(meeting.end);
                    if let Some((source, shard)) = meeting.source {
                        let result = Err(reason);
                        self.roles.handle(RoleEvent::Dialled { source, shard, result }, moment.at);
                    }
                }
            }
        }
    }

    fn join(&mut self, meeting: PendingHandshake, peer: Hello, moment: Moment) {
        let Some((source, shard)) = meeting.source else {
            let place = usize::from(peer.shard);
            return self.open_link(place, meeting, peer, LinkEnd::Sender, moment);
        };
        let result = Ok(peer.shards);
        self.dialled.push((meeting, peer));
        self.roles.handle(RoleEvent::Dialled { source, shard, result }, moment.at);
    }

    fn open_link(
        &mut self,
        place: usize,
        meeting: PendingHandshake,
        peer: Hello,
        end: LinkEnd,
        moment: Moment,
    ) {
        let early = meeting.greeting.into_early();
        // The address that was dialled.
        let link = GreetedLink { address: (peer.node - 1).to_string(), peer, end, early };
        self.workers[place].open_link(meeting.end, link, moment, &self.replication);
    }

    /// Executes a client's write. `None`: the reply waits for replicas.
    pub fn write(&mut self, number: u32, write: &Write<'_>, moment: Moment) -> Option<Outcome> {
        let shard = if write.key.is_empty() {
            0
        } else {
            usize::from(write.hash.shard(self.plan.shards).0)
        };
        let outcome = self.workers[shard].write(number, write, moment);
        self.reader.end_turn();
        outcome
    }

    pub fn show(&self, key: &[u8], now: Now) -> Option<Shown> {
        match self.reader.get(KeyHash::of(key), key, now) {
            Lookup::Hit(record) => Some(Shown {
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
        self.workers.iter().map(|worker| self.engine.stats(worker.shard.id()).evictions).sum()
    }

    /// The position in each shard of its primary, which has this number of shards; zero without a
    /// position.
    pub fn positions(&self, shards: usize) -> Vec<Version> {
        let mut positions = vec![Version::ZERO; shards];
        for (shard, position) in self.workers.iter().flat_map(|worker| &worker.positions) {
            if let Some(place) = positions.get_mut(usize::from(*shard)) {
                *place = *position;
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

    /// Adds the counts of its links.
    pub fn report(&self, tally: &mut EventCounts) {
        self.workers.iter().for_each(|worker| worker.report(tally));
    }

    pub fn forget_positions(&mut self) {
        self.workers.iter_mut().for_each(Worker::forget_positions);
    }

    pub fn forget_begun(&mut self) {
        self.workers.iter_mut().for_each(|worker| worker.begun.clear());
    }

    /// Checks that no replica got a second full copy for the same reason.
    pub fn assert_no_loop(&self) {
        for begun in self.workers.iter().map(|worker| &worker.begun) {
            let is_again = |at: usize| begun[..at].contains(&begun[at]);
            assert!(
                !(0..begun.len()).any(is_again),
                "full copies while nothing went wrong: {begun:?}"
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
