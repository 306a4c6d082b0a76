//! One run: its machines, and the events that happen to them in the order of time.

use std::collections::{BTreeMap, BTreeSet};

use ringcache_cluster::{
    Effect, Envelope, FormatRange, Intent, MachineId, NodeId, NodeOptions, NodeProfile,
    PROBES_PER_ROUND, PlacementCommand, RecoveryError, Settings, SettingsRequest, SharedName,
    StoreReply, StoreRequest, Topology, VoterState, VoterWrite,
};

use crate::locks::clients::LockClients;
use crate::locks::oracle::LockOracle;
use crate::losses::LossCheck;
use crate::machine::{MS, Machine, Micros, Process};
use crate::network::{Links, Message};
use crate::oracle::Oracle;
use crate::programs::Program;
use crate::random::Random;
use crate::store::Store;
use crate::threads::Recipient;
use crate::traffic::Traffic;

const TICK: Micros = 10 * MS;
/// The watchdog of a node reports blocked workers after this time.
const BLOCKED_AFTER: Micros = 1_500 * MS;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct WorldOptions {
    pub machines: usize,
    /// Whether the nodes announce `--keep always`.
    pub keeps_always: bool,
    /// Nodes with the same host fail together in real life, so roles are spread over hosts.
    pub nodes_per_host: usize,
    /// The hosts take turns in this many zones. 0: no node has `--zone`.
    pub zones: usize,
    /// Number of addresses in `--cluster`. 0: the topology is in an external store.
    pub listed: usize,
    /// Set if the list has one name for all nodes.
    pub shared_name: Option<SharedName>,
    pub settings: Settings,
    /// Chance of each message to be lost, in percent, and the same for a message to arrive twice.
    pub loss: usize,
    /// Chance of each message to be late, in percent.
    pub late: usize,
}

pub enum Event {
    Deliver {
        from: usize,
        to: usize,
        message: Message,
    },
    /// Events of a process are void after it has ended.
    Tick(usize, NodeId),
    /// The workers have a turn.
    Turn(usize, NodeId),
    Synced(usize, NodeId, VoterWrite),
    /// A request arrives at the store.
    StoreRequestArrives(usize, NodeId, StoreRequest),
    StoreReplyArrives(usize, NodeId, StoreReply),
    /// The clients of locks have a turn.
    LockClients,
}

pub struct World {
    /// The flags of the nodes that start from now on.
    pub declared: ringcache_cluster::Declarations,
    pub rise_delay: ringcache_cluster::Time,
    pub options: WorldOptions,
    pub random: Random,
    pub now: Micros,
    pub machines: Vec<Machine>,
    pub store: Store,
    pub oracle: Oracle,
    pub losses: LossCheck,
    pub lock_clients: LockClients,
    pub lock_oracle: LockOracle,
    pub has_lost_disk: bool,
    pub links: Links,
    /// `None`: bytes are neither counted nor limited, which is faster.
    pub traffic: Option<Traffic>,
    /// The members that a node probes in turn. With 1, most clusters act as large ones.
    pub probes: usize,
    /// These machines reach only each other.
    pub island: BTreeSet<usize>,
    /// The machine on which each process has started.
    pub homes: BTreeMap<NodeId, usize>,
    /// One-way cuts: no message from the first to the second machine arrives before this time.
    pub cuts: BTreeMap<(usize, usize), Micros>,
    /// The newest format that each process has accepted.
    accepted_formats: BTreeMap<NodeId, u16>,
    events: BTreeMap<(Micros, u64), Event>,
    last_id: u64,
}

impl World {
    pub fn new(seed: u64, options: WorldOptions) -> Self {
        let mut random = Random(seed);
        let name = |at: usize| format!("host{}:{at}", at / options.nodes_per_host).into();
        let machine = |at: usize| Machine::new(name(at), &mut random);
        let machines = (0..options.machines).map(machine).collect();
        let oracle = Oracle::new(&options.settings);
        let by_seed = if seed % 2 == 1 { 1 } else { PROBES_PER_ROUND };
        Self {
            options,
            random,
            now: 0,
            machines,
            store: Store::default(),
            oracle,
            cuts: BTreeMap::new(),
            losses: LossCheck::default(),
            lock_clients: LockClients::default(),
            lock_oracle: LockOracle::default(),
            has_lost_disk: false,
            links: Links::default(),
            traffic: None,
            probes: crate::number(crate::PROBES).map_or(by_seed, |probes| probes as usize),
            island: BTreeSet::new(),
            homes: BTreeMap::new(),
            accepted_formats: BTreeMap::new(),
            declared: Default::default(),
            rise_delay: Default::default(),
            events: BTreeMap::new(),
            last_id: 0,
        }
    }

    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn host_of(&self, at: usize) -> usize {
        at / self.options.nodes_per_host
    }

    pub fn zone_of(&self, at: usize) -> Option<usize> {
        self.host_of(at).checked_rem(self.options.zones)
    }

    /// Prints a line if only one seed is run.
    pub fn trace(&self, line: std::fmt::Arguments<'_>) {
        if self.oracle.prints_changes {
            println!("{} ms: {line}", self.now / MS);
        }
    }

    pub fn has_left(&self, at: usize) -> bool {
        self.machines[at].process.as_ref().is_some_and(|process| process.has_left)
    }

    /// Starts the process of a machine, with what is on its disk.
    pub fn start(&mut self, at: usize) {
        let id = NodeId(self.new_id());
        self.start_with_id(at, id);
    }

    pub fn profile(&self, at: usize) -> NodeProfile {
        NodeProfile {
            zone: self.zone_of(at).map(|zone| format!("zone{zone}")),
            machine: MachineId(self.host_of(at) as u64),
            client_address: self
                .options
                .settings
                .fields
                .slot_rule()
                .map(|_| crate::listed::entry(at).into()),
            survives_crashes: self.options.keeps_always,
            ..NodeProfile::default()
        }
    }

    /// Whether checks must not visit all machines in each tick.
    pub fn is_large(&self) -> bool {
        self.machines.len() > 20
    }

    pub fn start_with_id(&mut self, at: usize, id: NodeId) {
        self.homes.insert(id, at);
        let seed = self.random.next();
        let listed = self.machines[..self.options.listed]
            .iter()
            .map(|machine| machine.name.clone())
            .collect();
        let profile = self.profile(at);
        let machine = &mut self.machines[at];
        if let Some(program) = machine.program.as_mut().filter(|_| self.options.listed > 0) {
            let Some(saved) = program.open_file(machine.disk.is_none()) else { return };
            machine.disk = saved;
        }
        let formats = machine.program.as_ref().map_or(FormatRange::RELEASED, Program::accepted);
        self.accepted_formats.insert(id, formats.newest);
        let options = NodeOptions {
            node: id,
            address: machine.address.clone(),
            client_port: 1,
            profile,
            shared_name: self.options.shared_name,
            is_witness: machine.is_witness,
            listed,
            settings: self.options.settings.clone(),
            has_warmed: false,
            declared: self.declared.clone(),
            rise_delay: self.rise_delay,
            formats,
            probes: self.probes,
            seed,
        };
        machine.boot(options, self.now);
        self.schedule(0, Event::Tick(at, id));
        self.run_effects(at);
    }

    /// Ends the process of a machine. Writes that are not synced are lost, or torn.
    pub fn crash(&mut self, at: usize) {
        let interrupted = self.pending_write(at).cloned();
        if let (Some(state), Some(program)) = (interrupted, &mut self.machines[at].program) {
            program.write_file(&state, Some(&mut self.random));
        }
        self.machines[at].process = None;
    }

    /// The state that a machine is writing to its voter file.
    fn pending_write(&self, at: usize) -> Option<&VoterState> {
        let process = self.machines[at].process.as_ref()?.id;
        self.events.values().find_map(|event| match event {
            Event::Synced(_, writer, write) if *writer == process => Some(&write.state),
            _ => None,
        })
    }

    /// Whether the next write of a machine's voter file has a topology in this format.
    pub fn is_writing_format(&self, at: usize, format: u16) -> bool {
        self.pending_write(at).is_some_and(|state| {
            let accepted = state.accepted.iter().map(|accepted| &accepted.topology);
            accepted.chain(&state.committed).any(|topology| topology.format == format)
        })
    }

    /// Checks that the format never falls, and rises only if all members accept the new one.
    fn check_format(&self, next: &Topology) {
        let Some(last) = self.oracle.newest().filter(|last| last.epoch < next.epoch) else {
            return;
        };
        let accepts = |node: NodeId| self.accepted_formats[&node] >= next.format;
        assert!(next.format >= last.format, "the format has fallen");
        assert!(next.format == last.format || next.nodes.iter().all(|node| accepts(node.id)));
    }

    pub fn announce(&mut self, at: usize, intent: Intent) {
        let now = self.machines[at].clock(self.now);
        let process = self.machines[at].process.as_mut();
        if let Some(process) = process.filter(|process| !process.file_work.is_leaving()) {
            process.node.announce(intent, now);
            process.has_left |= intent == Intent::Exit;
        }
    }

    /// An operator gives a command at a machine, about the node that runs there. It may be refused.
    pub fn command(&mut self, at: usize, command: impl FnOnce(NodeId) -> PlacementCommand) {
        let now = self.machines[at].clock(self.now);
        let Some(Process { id, node, .. }) = &mut self.machines[at].process else { return };
        let Some(mut wanted) = node.topology().map(|known| Topology::clone(known)) else { return };
        if command(*id).apply(&mut wanted, node.observations()).is_ok() {
            node.request_settings(SettingsRequest::of(wanted), now).expect("no setting is new");
        }
    }

    pub fn recover(&mut self, at: usize) -> Result<(), RecoveryError> {
        let now = self.machines[at].clock(self.now);
        let process = self.machines[at].process.as_mut().expect("an operator reaches it");
        let result = process.node.recover(now);
        self.run_effects(at);
        result
    }

    pub fn run_for(&mut self, time: Micros) {
        let end = self.now + time;
        while let Some(first) = self.events.first_entry().filter(|first| first.key().0 <= end) {
            let ((at, _), event) = first.remove_entry();
            self.now = at;
            self.handle_event(event);
        }
        self.now = end;
    }

    /// Runs until the condition holds, and returns the time that this took.
    pub fn run_until(&mut self, limit: Micros, condition: impl Fn(&Self) -> bool) -> Micros {
        let begin = self.now;
        while !condition(self) {
            assert!(self.now < begin + limit, "the condition was not met within {} ms", limit / MS);
            self.run_for(MS);
        }
        self.now - begin
    }

    /// Machines whose node may answer for a key now.
    pub fn owners(&self, key: usize) -> Vec<usize> {
        (0..self.machines.len()).filter(|at| self.machines[*at].serves(key, self.now)).collect()
    }

    pub fn schedule(&mut self, delay: Micros, event: Event) {
        let number = self.new_id();
        self.events.insert((self.now + delay, number), event);
    }

    fn handle_event(&mut self, event: Event) {
        if let Event::StoreRequestArrives(at, process, request) = event {
            return self.execute(at, process, &request);
        }
        let (at, process) = match &event {
            Event::LockClients => return self.run_lock_clients(),
            Event::Deliver { to, .. } => (*to, None),
            Event::Tick(at, process)
            | Event::Turn(at, process)
            | Event::Synced(at, process, _)
            | Event::StoreRequestArrives(at, process, _)
            | Event::StoreReplyArrives(at, process, _) => (*at, Some(*process)),
        };
        let Some(machine) = self.machines.get(at) else { return };
        let Some(current) = machine.id() else { return };
        if process.is_some_and(|process| process != current) {
            return;
        }
        if machine.suspended_until > self.now {
            let delay = machine.suspended_until - self.now;
            return self.schedule(delay, event);
        }
        match event {
            Event::Deliver { from, to, message } => self.deliver(from, to, message),
            Event::Tick(at, id) => {
                self.tick(at);
                self.schedule(TICK, Event::Tick(at, id));
            }
            Event::Turn(at, _) => self.turn(at),
            Event::Synced(at, _, write) => {
                let now = self.machines[at].clock(self.now);
                let program = self.machines[at].program.as_mut();
                program.into_iter().for_each(|program| program.write_file(&write.state, None));
                self.machines[at].disk = Some(write.state);
                let process = self.machines[at].process.as_mut().expect("checked above");
                process.node.persisted(write.number, now);
            }
            Event::StoreRequestArrives(..) | Event::LockClients => unreachable!("handled above"),
            Event::StoreReplyArrives(at, _, mut reply) => {
                if let Some(program) = &mut self.machines[at].program {
                    reply = program.read_store(reply);
                }
                let now = self.machines[at].clock(self.now);
                let process = self.machines[at].process.as_mut().expect("checked above");
                process.node.receive_from_store(reply, now);
            }
        }
        self.run_effects(at);
    }

    fn tick(&mut self, at: usize) {
        self.note_reachability(at);
        let machine = &mut self.machines[at];
        let (now, is_blocked) = (machine.clock(self.now), machine.blocked_until > self.now);
        let process = machine.process.as_mut().expect("checked by the caller");
        if !is_blocked {
            process.worked_at = Some(self.now);
        }
        let worked_at = *process.worked_at.get_or_insert(self.now);
        process.node.set_blocked(self.now >= worked_at + BLOCKED_AFTER, now);
        process.report_load(machine.reachable_bytes);
        process.node.align_heartbeats(self.now / MS, now);
        if now >= process.node.next_tick() {
            process.node.tick(now);
        }
        if !is_blocked {
            process.threads.poll_links(&process.records);
            self.execute_queued(at);
            self.record_replicated(at);
        }
        if !self.is_large() {
            self.check_truth(at);
        }
        self.work_on_file(at);
    }

    fn turn(&mut self, at: usize) {
        let process = self.machines[at].process.as_mut().expect("checked by the caller");
        process.has_turn_scheduled = false;
        let needs_finished_writes = process.threads.needs_finished_writes();
        if self.machines[at].blocked_until > self.now {
            return;
        }
        if needs_finished_writes {
            self.execute_queued(at);
        }
        let now = self.machines[at].clock(self.now);
        let process = self.machines[at].process.as_mut().expect("checked by the caller");
        process.threads.turn(&mut process.node, &mut process.records, now);
    }

    /// Executes the effects of a node after each event, and lets its threads run.
    fn run_effects(&mut self, at: usize) {
        self.execute_effects(at);
        let now = self.machines[at].clock(self.now);
        let Some(process) = self.machines[at].process.as_mut() else { return };
        process.threads.run(&mut process.node, &mut process.records, now);
        let (id, outbox) = (process.id, std::mem::take(&mut process.threads.outbox));
        if process.threads.needs_workers() && !process.has_turn_scheduled {
            process.has_turn_scheduled = true;
            let blocked = self.machines[at].blocked_until.saturating_sub(self.now).min(TICK);
            let delay = blocked + 50 + self.random.next() % MS;
            self.schedule(delay, Event::Turn(at, id));
        }
        for (recipient, message) in outbox {
            let to = match recipient {
                Recipient::Process(node) => self.machine_of(node),
                Recipient::Address(address) => self.resolve(&address),
            };
            if let Some(to) = to {
                self.send(at, to, Message::Data(id, message));
            }
        }
        self.execute_effects(at);
        self.check(at);
    }

    fn execute_effects(&mut self, at: usize) {
        let Some(process) = self.machines[at].process.as_mut() else { return };
        let (id, format) = (process.id, process.node.format());
        for effect in process.node.take_effects() {
            let process = self.machines[at].process.as_mut().expect("no effect ends it");
            match effect {
                Effect::Persist(write) => {
                    write
                        .state
                        .accepted
                        .iter()
                        .for_each(|it| self.note_proposal(it.topology.epoch));
                    let delay = 200 + self.random.next() % (5 * MS);
                    let end = self.machines[at].last_sync.max(self.now) + delay;
                    self.machines[at].last_sync = end;
                    self.schedule(end - self.now, Event::Synced(at, id, write));
                }
                Effect::SendToStore(request) => {
                    request.write.iter().for_each(|(_, next)| self.note_proposal(next.epoch));
                    self.send_to_store(at, id, request);
                }
                Effect::Send(to, message) => {
                    let Some(to) = self.connect(at, &to, &message) else { continue };
                    let from = self.machines[at].address.clone();
                    self.send(at, to, Message::Cluster(Envelope::new(format, from, message)));
                }
                Effect::Applied(topology) => {
                    self.check_format(&topology);
                    self.note_topology(&topology);
                    self.note_primary(id, &topology);
                }
                Effect::SameDirectory(other) => self.machines[at].twin = Some(other),
                Effect::KeepRecords => process.fate_of_records = Some(Ok(())),
                Effect::DropRecords(reason) => {
                    process.fate_of_records = Some(Err(reason));
                    process.file_work.drop_records(self.now);
                }
                Effect::Stop => process.file_work.suspend(self.now),
                Effect::DoubtWaitingWrites => process.records.doubt_waiting_writes(),
                Effect::Publish => {
                    process.publish();
                    if let (Some(known), Some(view)) =
                        (process.node.topology(), &process.locks.view)
                    {
                        self.lock_oracle.note_view(known, view);
                    }
                }
                Effect::SetRole(number, role) => process.threads.assign(number, role),
                Effect::StaleGroup(stale) => panic!("no client has lost a write: {stale:?}"),
                Effect::ConfirmEviction(_) => {}
                Effect::InvalidPlan(flaw) => panic!("an invalid plan: {flaw}"),
                Effect::OtherHashing(conflict) => panic!("{conflict}"),
                Effect::ForeignCluster { ours, theirs } => {
                    panic!("two clusters: {ours:?} and {theirs:?}")
                }
            }
        }
    }
}
