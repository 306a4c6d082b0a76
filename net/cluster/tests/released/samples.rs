//! The values whose bytes are in the fixtures. Together they use every field and every variant of
//! format 2. Do not change them: the code of commit 52dbbb8b has encoded exactly these.

use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::{
    AcceptedProposal, Balancing, Ballot, ClusterId, ClusterMessage, ControlPlane, CopyProgress,
    Founder, GroupId, Handover, HandoverToken, Heartbeat, HeartbeatAnswer, InSyncRequest, Intent,
    Introduction, MoveReason, NodeActivity, NodeId, NodeLoad, NodeReport, RegisterReply,
    RegisterRequest, RequestRate, Settings, SettingsRequest, Silence, SlotPin, SlotRange, Topology,
    Transfer, VoteOutcome, VoterId, VoterState, WithoutMajority, first_topology,
};

/// The sender of all messages.
pub const SENDER: &str = "cache-1.example:12211";
const BALLOT: Ballot = Ballot { counter: 51, node: NodeId(102) };

fn founder(number: u64) -> Founder {
    Founder {
        node: NodeId(100 + number),
        voter: VoterId(200 + number),
        address: format!("cache-{number}.example:12211").into(),
        client_port: 11211,
        is_witness: number == 6,
    }
}

/// A new cluster of three nodes.
fn plain() -> Topology {
    first_topology(ClusterId(0x1122_3344_5566_7788), &[0, 1, 2].map(founder), Settings::default())
}

/// A cluster in the middle of every kind of change.
pub fn busy() -> Topology {
    let mut topology = plain();
    let founders = [0, 1, 2, 3, 4, 5, 6].map(founder);
    topology.settings.replicas = 1;
    topology = first_topology(topology.cluster, &founders, topology.settings);
    (topology.epoch, topology.settings_term, topology.voters_term) = (41, 17, 9);
    (topology.control_plane, topology.leader) = (ControlPlane::Store, VoterId(202));
    let settings = &mut topology.settings;
    (settings.replicas, settings.min_replicas, settings.is_semi_sync) = (2, 1, true);
    (settings.without_majority, settings.balance) = (WithoutMajority::Stop, Balancing::Memory);
    (settings.move_rate, settings.copy_timeout) = (250, Duration::from_millis(1234));
    (topology.nodes[3].is_up, topology.nodes[3].term) = (false, 40);
    topology.groups[1].in_sync.clear();
    topology.groups[1].term = 39;
    topology.placement.drained = [NodeId(104)].into();
    let range = |first| SlotRange { first, count: 7 };
    for (first, is_manual) in [(10, true), (30, false)] {
        let (group, home) = (GroupId(2), GroupId(0));
        topology.placement.pins.push(SlotPin { range: range(first), group, home, is_manual });
    }
    topology.slots.assign(range(100), None);
    let slots = |first, source, reason| {
        let (range, target) = (range(first), GroupId(2));
        Transfer::Slots { range, source, target, reason }
    };
    let replica = *topology.groups[0].in_sync.first().expect("it has a replica");
    let transfers = [
        slots(10, Some(GroupId(0)), MoveReason::Pin),
        slots(50, Some(GroupId(0)), MoveReason::Drain),
        slots(100, None, MoveReason::Share),
        Transfer::Role { group: GroupId(0), target: replica },
    ];
    topology.handovers =
        (70..).zip(transfers).map(|(number, transfer)| Handover { number, transfer }).collect();
    topology
}

/// A cluster with 5,500 ranges, for which the encoding names the group of each slot.
pub fn fragmented() -> Topology {
    let mut topology = plain();
    topology.settings.balance = Balancing::Off;
    for first in 0..5500 {
        topology.slots.assign(SlotRange { first, count: 1 }, Some(GroupId((first % 3) as _)));
    }
    topology
}

fn accepted() -> AcceptedProposal {
    AcceptedProposal { ballot: BALLOT, topology: Arc::new(Topology { epoch: 2, ..plain() }) }
}

fn activity() -> NodeActivity {
    let rate = RequestRate { requests: 61, bytes: 62 };
    NodeActivity {
        load: NodeLoad { rate, cpu_percent: 63, record_bytes: 64, memory_bytes: 65 },
        copy: Some(CopyProgress { handover: 70, received_bytes: 66, expected_bytes: 67 }),
    }
}

fn full_report() -> NodeReport {
    let token = |number| Some(HandoverToken { number, source_term: 21, target_term: 22 });
    let replicas = [NodeId(103), NodeId(105)].into();
    NodeReport {
        intent: Intent::Restart,
        position: 23,
        in_sync: Some(InSyncRequest { group: GroupId(1), term: 39, replicas }),
        ready: token(70),
        stalled: token(71),
        settings: Some(SettingsRequest::of(busy())),
        activity: activity(),
        hot_slots: vec![(16383, RequestRate { requests: 24, bytes: 25 })],
    }
}

/// A heartbeat whose optional parts are all present or all absent.
fn heartbeat(is_full: bool, report: NodeReport) -> ClusterMessage {
    ClusterMessage::Heartbeat(Box::new(Heartbeat {
        cluster: plain().cluster,
        node: NodeId(101),
        address: SENDER.into(),
        client_port: 11211,
        voter: is_full.then_some(VoterId(201)),
        is_witness: !is_full,
        format: 2,
        number: 31,
        epoch: 41,
        node_term: is_full.then_some(32),
        voters_term: 9,
        is_deaf: is_full,
        report,
        silence: match is_full {
            true => Silence { nodes: [NodeId(103)].into(), voters: [VoterId(203)].into() },
            false => Silence::default(),
        },
        fields: Default::default(),
    }))
}

/// Every kind of message.
pub fn messages() -> Vec<ClusterMessage> {
    let introduction = Introduction {
        founder: founder(1),
        listed: vec![founder(0).address, founder(1).address],
        fields: Default::default(),
    };
    let (base, voter) = (Arc::new(plain()), VoterId(201));
    let request = |proposal| {
        ClusterMessage::Request(RegisterRequest { ballot: BALLOT, base: base.clone(), proposal })
    };
    let reply =
        |outcome| ClusterMessage::Reply(RegisterReply { voter, ballot: BALLOT, epoch: 1, outcome });
    let answer = HeartbeatAnswer { voter, node: NodeId(100), number: 31, renews_lease: true };
    vec![
        ClusterMessage::Inquiry(introduction.clone()),
        ClusterMessage::NoCluster { to: NodeId(100), introduction },
        ClusterMessage::Topology(Arc::new(busy())),
        heartbeat(true, full_report()),
        heartbeat(false, NodeReport::default()),
        heartbeat(false, NodeReport { intent: Intent::Exit, ..NodeReport::default() }),
        ClusterMessage::HeartbeatAnswer(answer),
        request(None),
        request(Some(accepted().topology)),
        reply(VoteOutcome::Promised(None)),
        reply(VoteOutcome::Promised(Some(accepted()))),
        reply(VoteOutcome::Accepted),
        reply(VoteOutcome::Rejected { promised: BALLOT, committed: base.clone() }),
        ClusterMessage::Activities(vec![
            (NodeId(100), activity()),
            (NodeId(101), NodeActivity::default()),
        ]),
    ]
}

/// The states of a voter, in the order in which they were written to one file.
pub fn voter_states() -> [VoterState; 3] {
    let id = VoterId(201);
    let new = VoterState { id, committed: None, promised: Ballot::default(), accepted: None };
    let member = VoterState { committed: Some(Arc::new(plain())), ..new.clone() };
    let voting = VoterState { promised: BALLOT, accepted: Some(accepted()), ..member.clone() };
    [new, member, voting]
}
