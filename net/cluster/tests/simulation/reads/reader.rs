//! One worker of a member or of a proxy, as far as reads are concerned.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::reads::{
    CheckAnswer, KeyCopy, ReadRules, RecordId, ReplicaChecks, RouteFollower, TimedRead,
};
use ringcache_cluster::timing::PROXY_POLL_INTERVAL;
use ringcache_cluster::{Epoch, NodeId, Time, Topology};

use crate::machine::{MS, Micros, Process};
use crate::records::{KEYS, SLOTS_WITH_KEY};
use crate::world::World;

/// A check without an answer fails after this time.
const CHECK_TIME_MAX: Duration = Duration::from_millis(500);

/// Hits on a copy after a check, on a copy at once, and on a replica.
pub type Hits = [u64; 3];

pub enum ReadMessage {
    Check {
        key: usize,
        sent_at: Time,
        held: RecordId,
    },
    /// `None`: there is no record.
    Checked {
        key: usize,
        sent_at: Time,
        answer: Option<CheckAnswer<u64>>,
    },
    AskPositions {
        sent_at: Time,
        epoch: Epoch,
    },
    Positions {
        sent_at: Time,
        epoch: Epoch,
        position: u64,
    },
    /// `oldest` is only for the oracle.
    ReplicaRead {
        key: usize,
        epoch: Epoch,
        oldest: u64,
    },
    AskRoutes,
    Routes(NodeId, Arc<Topology>),
}

pub struct Letter {
    due: Micros,
    pub to: usize,
    /// The sender, and its process.
    pub from: (usize, Option<NodeId>),
    pub message: (ReadMessage, Option<NodeId>),
}

#[derive(Default)]
pub struct Post {
    pub letters: Vec<Letter>,
}

impl Post {
    pub fn take_due(&mut self, now: Micros) -> Vec<Letter> {
        self.letters.extract_if(.., |letter| letter.due <= now).collect()
    }
}

pub struct Reader {
    at: usize,
    /// The process that has this state. `None` for a proxy, which never restarts.
    process: Option<NodeId>,
    follower: Option<RouteFollower>,
    polls: usize,
    topology: Option<Arc<Topology>>,
    now: Time,
    copies: [KeyCopy<u64>; KEYS],
    checks: Vec<(usize, Time)>,
    replica: ReplicaChecks,
    written_at: [Time; KEYS],
    /// Its writes without an acknowledgement, and the newest version that had one.
    writes: Vec<(usize, u64)>,
    own: [u64; KEYS],
    /// The oldest version that each waiting read may return.
    waiting: BTreeMap<u64, u64>,
    pub hits: Hits,
}

impl Reader {
    /// The reader on a machine, or a proxy if there is no such machine.
    pub fn new(at: usize, world: &World) -> Self {
        let listed = world.machines.iter().take(2).map(|machine| machine.name.clone()).collect();
        Self {
            at,
            process: world.machines.get(at).and_then(|machine| machine.id()),
            follower: (at >= world.machines.len()).then(|| RouteFollower::new(listed)),
            polls: 0,
            topology: None,
            now: Time::ZERO,
            copies: Default::default(),
            checks: Vec::new(),
            replica: ReplicaChecks::default(),
            written_at: Default::default(),
            writes: Vec::new(),
            own: Default::default(),
            waiting: BTreeMap::new(),
            hits: Hits::default(),
        }
    }

    pub fn epoch(&self) -> Epoch {
        self.topology.as_ref().map_or(0, |topology| topology.epoch)
    }

    fn member<'w>(&self, world: &'w World) -> Option<&'w Process> {
        world.machines.get(self.at)?.process.as_ref()
    }

    fn rules(&self) -> Option<ReadRules> {
        ReadRules::of(self.topology.as_ref()?)
    }

    /// The primary of a key, unless it is this node or is down.
    fn primary(&self, key: usize) -> Option<NodeId> {
        let topology = self.topology.as_ref()?;
        let primary = topology.owner(SLOTS_WITH_KEY[key])?.primary;
        (Some(primary) != self.process && topology.is_up(primary)).then_some(primary)
    }

    /// The primary whose reads this node may answer.
    fn followed(&self) -> Option<NodeId> {
        let (topology, me) = (self.topology.as_ref()?, self.process?);
        let group = topology.group_of(me).filter(|group| group.primary != me)?;
        self.rules()?.is_readable(topology, group, me).then_some(group.primary)
    }

    /// Returns false if the reader does not run.
    pub fn begin_turn(&mut self, world: &World) -> bool {
        if let Some(machine) = world.machines.get(self.at) {
            if machine.id() != self.process {
                *self = Self { hits: self.hits, ..Self::new(self.at, world) };
            }
            if !machine.has_running_workers(world.now) {
                return false;
            }
        }
        self.now = world.machines[self.at % world.machines.len()].clock(world.now);
        let of_member = self.member(world).and_then(|process| process.node.topology());
        let newest = of_member.or(self.follower.as_ref().and_then(RouteFollower::topology));
        if let Some(newest) = newest.filter(|newest| newest.epoch != self.epoch()) {
            self.replica.set_epoch(newest.epoch);
            (self.topology, self.written_at) = (Some(Arc::clone(newest)), [self.now; KEYS]);
        }
        let primary = self.followed().and_then(|primary| world.machine_of(primary));
        let primary = primary.and_then(|at| world.machines[at].process.as_ref());
        let link = self.member(world).zip(primary);
        self.replica.note_reached(|_| link?.0.records.position_behind(&link?.1.records));
        for (key, version) in self.writes.extract_if(.., |it| world.oracle.replicated(it.0) >= it.1)
        {
            (self.written_at[key], self.own[key]) = (self.now, self.own[key].max(version));
        }
        true
    }

    fn send(
        &self,
        to: (usize, Option<NodeId>),
        message: ReadMessage,
        world: &mut World,
        post: &mut Post,
    ) {
        if world.is_cut(self.at, to.0) || world.random.percent(world.options.loss) {
            return;
        }
        let is_late = world.random.percent(world.options.late);
        let due = world.now + 1 + world.random.next() % if is_late { 400 * MS } else { 8 * MS };
        post.letters.push(Letter {
            due,
            to: to.0,
            from: (self.at, self.process),
            message: (message, to.1),
        });
    }

    fn send_to(&self, node: NodeId, message: ReadMessage, world: &mut World, post: &mut Post) {
        if let Some(at) = world.machine_of(node) {
            self.send((at, Some(node)), message, world, post);
        }
    }

    fn note_hit(&mut self, kind: usize, version: u64, oldest: u64) {
        assert!(version >= oldest, "reader {} got {version}, not {oldest}, by way {kind}", self.at);
        self.hits[kind] += 1;
    }

    /// The version with which this node answers a read as a replica.
    fn replicated(&mut self, key: usize, read: TimedRead, world: &World) -> Option<u64> {
        let is_readable = self.followed().is_some() && self.followed() == self.primary(key);
        let version = self.member(world)?.records.versions[key];
        (is_readable && self.replica.admit(read) && version > 0).then_some(version)
    }

    /// Begins a read, which must not return a version below `oldest`.
    pub fn read(
        &mut self,
        (key, may_lag): (usize, bool),
        oldest: u64,
        world: &mut World,
        post: &mut Post,
    ) {
        let Some((rules, _)) = self.rules().zip(self.primary(key)) else { return };
        let (oldest, mut read) = (oldest.max(self.own[key]), TimedRead::newest(self.now));
        if may_lag {
            read = rules.lagging_read(self.now, self.written_at[key]);
            if let Some(version) = self.replicated(key, read, world) {
                return self.note_hit(2, version, oldest);
            }
            if self.copies[key].hit(read, &rules) {
                let version = *self.copies[key].value().expect("it is a hit");
                return self.note_hit(1, version, oldest);
            }
            let topology = Arc::clone(self.topology.as_ref().expect("it has rules"));
            let group = topology.owner(SLOTS_WITH_KEY[key]).expect("it has a primary");
            let mut replicas =
                group.members().filter(|it| rules.is_readable(&topology, group, *it));
            if rules.is_on_replicas(self.written_at[key], self.now)
                && let Some(replica) = replicas.nth(1 + world.random.index(2))
            {
                let message = ReadMessage::ReplicaRead { key, epoch: topology.epoch, oldest };
                return self.send_to(replica, message, world, post);
            }
        }
        let number = world.new_id();
        self.waiting.insert(number, oldest);
        self.copies[key].wait(number, read);
    }

    pub fn write(&mut self, key: usize, world: &mut World) {
        let runs = |at: &usize| world.machines[*at].has_running_workers(world.now);
        let Some(at) = world.owners(key).into_iter().find(runs) else { return };
        let epoch = world.machines[at].process.as_ref().map_or(0, Process::epoch);
        world.read_and_write(at, key, epoch);
        self.writes.push((key, world.oracle.written[key]));
    }

    /// The records of this node if it serves the keys, and no other one has replaced it unnoticed.
    fn serving<'w>(
        &self,
        mut keys: impl Iterator<Item = usize>,
        world: &'w World,
    ) -> Option<&'w Process> {
        let (machine, process) = (&world.machines[self.at], self.member(world)?);
        let serves = process.has_lease(self.now) && keys.all(|key| machine.serves(key, world.now));
        (serves && world.guarantees_apply(process.epoch())).then_some(process)
    }

    pub fn receive(
        &mut self,
        from: (usize, Option<NodeId>),
        (message, process): (ReadMessage, Option<NodeId>),
        world: &mut World,
        post: &mut Post,
    ) {
        if let Some(answer) =
            (process == self.process).then(|| self.answer(message, world)).flatten()
        {
            self.send(from, answer, world, post);
        }
    }

    fn answer(&mut self, message: ReadMessage, world: &World) -> Option<ReadMessage> {
        match message {
            ReadMessage::Check { key, sent_at, held } => {
                let version = self.serving([key].into_iter(), world)?.records.versions[key];
                let id = RecordId { version, checksum: 0 };
                let (lasts, value) = (Duration::from_secs(60), (id != held).then_some(version));
                let answer = (version > 0).then_some(CheckAnswer { id, lasts, value });
                return Some(ReadMessage::Checked { key, sent_at, answer });
            }
            ReadMessage::Checked { key, sent_at, answer: Some(answer) } => {
                self.copies[key].confirm(sent_at, answer);
            }
            ReadMessage::Checked { key, sent_at, answer: None } => {
                self.copies[key].refuse(sent_at).for_each(|read| _ = self.waiting.remove(&read));
            }
            ReadMessage::AskPositions { sent_at, epoch } => {
                let topology = self.topology.as_ref().filter(|it| it.epoch == epoch)?;
                let is_own = |key: &usize| {
                    topology.owner(SLOTS_WITH_KEY[*key]).map(|it| it.primary) == self.process
                };
                let position = self.serving((0..KEYS).filter(is_own), world)?.records.position();
                return Some(ReadMessage::Positions { sent_at, epoch, position });
            }
            ReadMessage::Positions { sent_at, epoch, position } => {
                self.replica.handle_positions(sent_at, epoch, vec![position]);
            }
            ReadMessage::ReplicaRead { key, epoch, oldest } => {
                let rules = self.rules().filter(|_| epoch == self.epoch())?;
                let version =
                    self.replicated(key, rules.lagging_read(self.now, Time::ZERO), world)?;
                self.note_hit(2, version, oldest);
            }
            ReadMessage::AskRoutes => {
                return Some(ReadMessage::Routes(self.process?, self.topology.clone()?));
            }
            ReadMessage::Routes(node, topology) => {
                self.follower.as_mut()?.receive(node, topology, self.now);
            }
        }
        None
    }

    pub fn end_turn(&mut self, world: &mut World, post: &mut Post) {
        let now = self.now;
        for (key, sent_at) in self.checks.extract_if(.., |it| it.1 + CHECK_TIME_MAX < now) {
            self.copies[key].give_up(sent_at).for_each(|read| _ = self.waiting.remove(&read));
        }
        for key in 0..KEYS {
            while let Some(read) = self.copies[key].next_answered() {
                let oldest = self.waiting.remove(&read).expect("a read is answered once");
                self.note_hit(0, *self.copies[key].value().expect("it has answered"), oldest);
            }
            if let Some(held) = self.copies[key].next_check(now, 4) {
                self.checks.push((key, now));
                let check = ReadMessage::Check { key, sent_at: now, held };
                self.primary(key)
                    .into_iter()
                    .zip([check])
                    .for_each(|(to, it)| self.send_to(to, it, world, post));
            }
        }
        if let Some((primary, rules)) = self.followed().zip(self.rules())
            && self.replica.next_check(now, &rules)
        {
            let message = ReadMessage::AskPositions { sent_at: now, epoch: self.epoch() };
            self.send_to(primary, message, world, post);
        }
        let polls = (u128::from(world.now) / PROXY_POLL_INTERVAL.as_micros()) as usize;
        if let Some(follower) = &self.follower
            && std::mem::replace(&mut self.polls, polls) != polls
        {
            let sources = follower.sources();
            if let Some(at) = world.resolve(&sources[polls % sources.len()]) {
                self.send((at, world.machines[at].id()), ReadMessage::AskRoutes, world, post);
            }
        }
    }
}
