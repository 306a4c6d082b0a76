//! The register alone: several proposers at any time, voters that crash and are replaced, messages
//! that are lost, late, repeated and in any order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringcache_cluster::{
    Address, Ballot, ClusterId, ControlPlane, Member, NodeId, Proposer, ProposerEvent,
    RegisterReply, RegisterRequest, Settings, SlotMap, Time, Topology, Voter, VoterEntry, VoterId,
    VoterState, VoterWrite,
};

use crate::random::Random;

const VOTERS: u64 = 5;
const PROPOSERS: usize = 3;
const STEPS: usize = 1500;

enum Message {
    Request(VoterId, Address, RegisterRequest),
    Reply(Address, RegisterReply),
}

/// A voter and its disk. A write that is not synced yet may be lost in a crash.
struct Disk {
    voter: Voter,
    saved: VoterState,
    writes: Vec<VoterWrite>,
}

struct Run {
    random: Random,
    now: Time,
    disks: BTreeMap<VoterId, Disk>,
    proposers: Vec<Proposer>,
    messages: Vec<Message>,
    committed: BTreeMap<u64, Arc<Topology>>,
    /// Distinguishes all nodes that were ever started, and all proposals.
    last_id: u64,
}

fn address(proposer: usize) -> Address {
    proposer.to_string().into()
}

fn voters(ids: impl Iterator<Item = u64>) -> Vec<VoterEntry> {
    ids.map(|id| VoterEntry::new(VoterId(id), id.to_string().into())).collect()
}

/// `author` names the proposal, `parent` the one that it is based on.
fn topology(epoch: u64, author: u64, parent: u64) -> Topology {
    let member = |id| Member {
        id: NodeId(id),
        address: "".into(),
        client_port: 0,
        number: 0,
        is_witness: false,
        is_up: true,
        term: 0,
        fields: Default::default(),
    };
    Topology {
        epoch,
        cluster: ClusterId(1),
        format: 1,
        control_plane: ControlPlane::Register,
        settings: Settings::default(),
        placement: Default::default(),
        settings_term: 0,
        voters: voters(0..3),
        voters_term: 0,
        leader: VoterId(0),
        nodes: vec![member(author), member(parent)].into(),
        groups: vec![].into(),
        slots: SlotMap::default(),
        handovers: vec![],
        fields: Default::default(),
    }
}

impl Run {
    fn new(seed: u64) -> Self {
        let first = Arc::new(topology(1, 0, 0));
        let state = |id| VoterState {
            id: VoterId(id),
            committed: (id < 3).then(|| first.clone()),
            promised: Ballot::default(),
            accepted: None,
        };
        let disk = |id| Disk { voter: Voter::new(state(id)), saved: state(id), writes: vec![] };
        Self {
            random: Random(seed),
            now: Time::ZERO,
            disks: (0..VOTERS).map(|id| (VoterId(id), disk(id))).collect(),
            proposers: (0..PROPOSERS)
                .map(|at| Proposer::new(NodeId(at as u64), first.clone(), seed))
                .collect(),
            messages: vec![],
            committed: [(1, first)].into(),
            last_id: 100,
        }
    }

    fn step(&mut self) {
        self.now += Duration::from_millis(self.random.next() % 8);
        let at = self.random.index(PROPOSERS);
        match self.random.index(100) {
            0..62 => self.deliver(),
            62..83 => self.sync(),
            83..88 => self.propose(at),
            88..95 => {
                let event = self.proposers[at].tick(self.now);
                self.handle(at, event);
            }
            95..97 => self.restart_proposer(at),
            97..99 => self.crash_voter(),
            _ => self.spread_committed(at),
        }
    }

    fn deliver(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        // Most messages arrive soon, some much later.
        let oldest =
            if self.random.percent(90) { self.messages.len().saturating_sub(8) } else { 0 };
        let at = oldest + self.random.index(self.messages.len() - oldest);
        let message = self.messages.remove(at);
        if self.random.percent(10) {
            return;
        }
        match &message {
            Message::Request(voter, from, request) => {
                let disk = self.disks.get_mut(voter).expect("a voter of this run");
                disk.writes.extend(disk.voter.receive(from, request, self.now));
                self.send_replies(*voter);
            }
            Message::Reply(to, reply) => {
                let at: usize = to.parse().expect("the number of a proposer");
                let event = self.proposers[at].receive(reply.clone(), self.now);
                self.handle(at, event);
            }
        }
        if self.random.percent(15) {
            self.messages.insert(0, message);
        }
    }

    /// One write reaches the disk, with everything before it.
    fn sync(&mut self) {
        let voter = VoterId(self.random.next() % VOTERS);
        let disk = self.disks.get_mut(&voter).expect("a voter of this run");
        if !disk.writes.is_empty() {
            let write = disk.writes.remove(self.random.index(disk.writes.len()));
            disk.writes.retain(|other| other.number > write.number);
            disk.saved = write.state;
            disk.voter.persisted(write.number, self.now);
            self.send_replies(voter);
        }
    }

    fn send_replies(&mut self, voter: VoterId) {
        let replies = self.disks.get_mut(&voter).expect("a voter of this run").voter.take_replies();
        self.messages.extend(replies.into_iter().map(|(to, reply)| Message::Reply(to, reply)));
    }

    fn crash_voter(&mut self) {
        let voter = VoterId(self.random.next() % VOTERS);
        let disk = self.disks.get_mut(&voter).expect("a voter of this run");
        disk.writes.clear();
        disk.voter = Voter::new(disk.saved.clone());
    }

    fn restart_proposer(&mut self, at: usize) {
        self.last_id += 1;
        let known = self.any_committed();
        self.proposers[at] = Proposer::new(NodeId(self.last_id), known, self.last_id);
    }

    fn any_committed(&mut self) -> Arc<Topology> {
        let epochs: Vec<u64> = self.committed.keys().copied().collect();
        self.committed[&epochs[epochs.len() - 1 - self.random.index(epochs.len().min(3))]].clone()
    }

    fn spread_committed(&mut self, at: usize) {
        let known = self.any_committed();
        self.proposers[at].learn(&known);
        let voter = VoterId(self.random.next() % VOTERS);
        let disk = self.disks.get_mut(&voter).expect("a voter of this run");
        disk.writes.extend(disk.voter.learn(&known, self.now));
    }

    fn propose(&mut self, at: usize) {
        self.last_id += 1;
        let base = self.proposers[at].base().clone();
        let mut next =
            Topology { epoch: base.epoch + 1, ..topology(0, self.last_id, base.nodes[0].id.0) };
        (next.voters, next.voters_term) = (base.voters.clone(), base.voters_term);
        if self.random.percent(25) {
            let first = self.random.next() % VOTERS;
            let count = [1, 3, 3, 5][self.random.index(4)];
            next.voters = voters((first..first + count).map(|id| id % VOTERS));
            next.voters_term = next.epoch;
        }
        let event = self.proposers[at].propose(next, self.now);
        self.handle(at, event);
    }

    fn handle(&mut self, at: usize, event: Option<ProposerEvent>) {
        match event {
            Some(ProposerEvent::Send(request)) => {
                let voters = request.base.voters.iter();
                let requests =
                    voters.map(|voter| Message::Request(voter.id, address(at), request.clone()));
                self.messages.extend(requests);
            }
            Some(ProposerEvent::Committed(topology)) => self.check(topology),
            None => {}
        }
    }

    fn check(&mut self, topology: Arc<Topology>) {
        let known = self.committed.entry(topology.epoch).or_insert_with(|| topology.clone());
        assert!(**known == *topology, "two topologies are committed for epoch {}", topology.epoch);
        let parent = &self.committed[&(topology.epoch - 1)];
        assert_eq!(
            parent.nodes[0].id, topology.nodes[1].id,
            "epoch {} undoes its predecessor",
            topology.epoch
        );
    }
}

/// Goal: one committed topology per epoch, each based on the one before, whatever happens to
/// messages and disks.
#[test]
fn register_never_forks() {
    let (runs, epochs) = (AtomicUsize::new(0), AtomicUsize::new(0));
    crate::run_seeds(2_000, |seed| {
        let mut run = Run::new(seed);
        (0..STEPS).for_each(|_| run.step());
        runs.fetch_add(1, Ordering::Relaxed);
        epochs.fetch_add(run.committed.len(), Ordering::Relaxed);
    });
    let (runs, epochs) = (runs.into_inner(), epochs.into_inner());
    assert!(epochs >= 3 * runs, "only {epochs} topologies were committed in {runs} runs");
}
