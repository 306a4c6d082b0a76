//! Goal: a plan follows only from reports that are about the current topology.

mod placement;

use std::time::Duration;

use super::*;
use crate::{
    Balancing, ClusterId, Group, GroupId, Handover, HandoverToken, Heartbeat, InSyncRequest,
    Intent, MoveReason, NodeId, NodeReport, Settings, SlotRange, Transfer, WithoutMajority, host,
    timing,
};

const NOW: Time = Time::from_secs(100);

/// Two nodes on each of three hosts, with one replica per group.
fn topology(without_majority: WithoutMajority) -> Topology {
    let founder = |n: u64| Founder {
        node: NodeId(n),
        voter: VoterId(n),
        address: format!("host{}:{n}", n / 2).into(),
        client_port: 0,
        is_witness: false,
    };
    let founders: Vec<Founder> = (0..6).map(founder).collect();
    let settings = Settings { replicas: 1, without_majority, ..Settings::default() };
    first_topology(ClusterId(1), &founders, settings)
}

fn heartbeat(topology: &Topology, node: NodeId, report: NodeReport) -> Heartbeat {
    Heartbeat {
        cluster: topology.cluster,
        node,
        address: topology.node(node).expect("a member").address.clone(),
        client_port: 0,
        voter: Some(VoterId(node.0)),
        is_witness: false,
        format: topology.format,
        number: 1,
        epoch: topology.epoch,
        node_term: Some(1),
        voters_term: 1,
        is_deaf: false,
        report,
        silence: Silence::default(),
        fields: Default::default(),
    }
}

/// The plan when all nodes are well and one has sent a report.
fn plan_after(topology: &Topology, node: NodeId, report: NodeReport) -> Option<Topology> {
    let mut observations = Observations::new(NOW);
    observations.learn(None, topology, NOW);
    for member in &topology.nodes {
        let mut report = if member.id == node { report.clone() } else { NodeReport::default() };
        report.activity.load.memory_bytes = 1 << 30;
        observations.record_heartbeat(&heartbeat(topology, member.id, report), NOW);
    }
    plan(topology, &observations, topology.leader, NOW)
}

#[test]
fn first_groups_are_spread_over_hosts() {
    let topology = topology(WithoutMajority::Serve);
    let host_of = |node: NodeId| host(&topology.node(node).expect("a member").address).to_owned();
    let mut hosts: Vec<String> =
        topology.groups.iter().map(|group| host_of(group.primary)).collect();
    hosts.sort_unstable();
    assert_eq!(hosts, ["host0", "host1", "host2"]);
    for group in &topology.groups {
        assert!(group.replicas.iter().all(|replica| host_of(*replica) != host_of(group.primary)));
    }
    assert_eq!(plan_after(&topology, NodeId(0), NodeReport::default()), None);
}

#[test]
fn late_request_changes_no_in_sync_set() {
    let mut topology = topology(WithoutMajority::Serve);
    let (group, replicas) = (topology.groups[0].id, topology.groups[0].replicas.clone());
    let primary = topology.groups[0].primary;
    let report = |term| NodeReport {
        in_sync: Some(InSyncRequest { group, term, replicas: replicas.clone() }),
        ..NodeReport::default()
    };
    topology.epoch = 9;
    topology.groups[0].term = 9;
    topology.groups[0].in_sync.clear();
    assert_eq!(plan_after(&topology, primary, report(8)), None);
    let next = plan_after(&topology, primary, report(9)).expect("the request is current");
    assert_eq!(next.groups[0].in_sync, replicas);
    assert_eq!(next.groups[0].term, 10);
}

#[test]
fn report_of_another_attempt_commits_nothing() {
    let mut topology = topology(WithoutMajority::Serve);
    let group = topology.groups[0].clone();
    let target = *group.replicas.first().expect("one replica");
    topology.handovers =
        vec![Handover { number: 70, transfer: Transfer::Role { group: group.id, target } }];
    let current = HandoverToken { number: 70, source_term: 1, target_term: 1 };
    let report = |ready| NodeReport { ready: Some(ready), ..NodeReport::default() };
    for void in
        [HandoverToken { number: 69, ..current }, HandoverToken { source_term: 0, ..current }]
    {
        assert_eq!(plan_after(&topology, group.primary, report(void)), None);
    }
    let next =
        plan_after(&topology, group.primary, report(current)).expect("the report is current");
    assert_eq!(next.groups[0].primary, target);
    assert!(next.groups[0].in_sync.contains(&group.primary) && next.handovers.is_empty());
}

/// Goal: spares are not bound in a group without slots, because a group with records may need them.
#[test]
fn spares_wait_unless_there_are_free_slots() {
    let mut topology = topology(WithoutMajority::Serve);
    topology.settings.balance = Balancing::Off;
    let (lost, successor) = (topology.groups.remove(2).id, topology.groups[0].id);
    topology.slots.replace(lost, Some(successor));
    assert_eq!(plan_after(&topology, NodeId(0), NodeReport::default()), None);
    topology.slots.replace(successor, None);
    let next =
        plan_after(&topology, NodeId(0), NodeReport::default()).expect("there are free slots");
    assert_eq!(next.groups.len(), 3);
}

/// In `stop` mode, the successor waits for the lease of its predecessor.
#[test]
fn replica_is_promoted_when_the_lease_has_expired() {
    for (mode, wait) in [(WithoutMajority::Serve, 0), (WithoutMajority::Stop, 505)] {
        let mut topology = topology(mode);
        let (id, primary) = (GroupId(0), topology.groups[0].primary);
        topology
            .nodes
            .iter_mut()
            .filter(|node| node.id == primary)
            .for_each(|node| node.is_up = false);
        let mut observations = Observations::new(NOW);
        observations.learn(None, &topology, NOW);
        let primary_after = |ms| {
            let next =
                plan(&topology, &observations, topology.leader, NOW + Duration::from_millis(ms));
            next.and_then(|next| next.group(id).map(|group| group.primary)).unwrap_or(primary)
        };
        assert!(wait == 0 || primary_after(wait - 1) == primary);
        assert_ne!(primary_after(wait), primary);
    }
}

/// Goal: a planned restart does not wait until all slots have moved.
#[test]
fn primary_that_restarts_moves_no_slots() {
    let mut topology = topology(WithoutMajority::Serve);
    let [source, target] = [0, 1].map(|at: usize| topology.groups[at].clone());
    let range = SlotRange { first: 0, count: 9 };
    let transfer = Transfer::Slots {
        range,
        source: Some(source.id),
        target: target.id,
        reason: MoveReason::Share,
    };
    topology.handovers = vec![Handover { number: 70, transfer }];
    assert_eq!(plan_after(&topology, source.primary, NodeReport::default()), None);
    for primary in [source.primary, target.primary] {
        let report = NodeReport { intent: Intent::Restart, ..NodeReport::default() };
        let next = plan_after(&topology, primary, report).expect("the role moves first");
        assert_eq!(next.handovers, []);
    }
}

/// Goal: a node that joins gets its share, no slot moves twice, and balancing ends.
#[test]
fn slots_move_only_once() {
    let mut topology = topology(WithoutMajority::Serve);
    topology.settings.settling_time = Duration::ZERO;
    let sizes = |topology: &Topology| -> Vec<u16> {
        topology.groups.iter().map(|group| topology.slots.count(Some(group.id))).collect()
    };
    assert_eq!(sizes(&topology), [5461, 5461, 5462]);
    let (id, primary) = (GroupId(3), NodeId(9));
    let mut node = topology.nodes[0].clone();
    (node.id, node.address) = (primary, "host3:9".into());
    topology.nodes.push(node);
    let term = topology.epoch;
    topology.groups.push(crate::Group {
        id,
        primary,
        replicas: [].into(),
        in_sync: [].into(),
        term,
    });
    topology.settings.replicas = 0;
    topology.groups.iter_mut().for_each(|group| {
        group.replicas.clear();
        group.in_sync.clear();
    });
    let primaries: Vec<NodeId> = topology.groups.iter().map(|group| group.primary).collect();
    topology.nodes.retain(|node| primaries.contains(&node.id));
    let mut moved = 0;
    while let Some(mut next) = plan_after(&topology, NodeId(0), NodeReport::default()) {
        for handover in std::mem::take(&mut next.handovers) {
            let Transfer::Slots { range, target, .. } = handover.transfer else { continue };
            next.slots.assign(range, Some(target));
            moved += range.count;
        }
        assert!(next.epoch < 20, "it never ends: {:?}", sizes(&next));
        topology = next;
    }
    assert_eq!((sizes(&topology), moved), (vec![4096; 4], 4096));
}

/// Goal: after a quick restart, keys do not fail until the old process counts as silent.
#[test]
fn group_of_an_exited_process_is_given_up_as_soon_as_it_has_a_successor() {
    let mut topology = topology(WithoutMajority::Serve);
    let group = &mut topology.groups[0];
    let (id, old, new) = (group.id, group.primary, group.replicas.pop_first().expect("a replica"));
    group.in_sync.clear();
    let address = topology.node(old).expect("a member").address.clone();
    for member in topology.nodes.iter_mut().filter(|it| [old, new].contains(&it.id)) {
        (member.address, member.is_up) = (address.clone(), member.id == new);
    }
    let is_given_up = |intent| {
        let next = plan_after(&topology, old, NodeReport { intent, ..NodeReport::default() });
        next.is_some_and(|next| next.groups.iter().all(|group| group.id != id))
    };
    assert!(is_given_up(Intent::Exit));
    assert!(!is_given_up(Intent::Stay));
}

/// The plan of a leader that has heard all members, and this heartbeat last.
fn plan_with(topology: &Topology, last: Heartbeat) -> Option<Topology> {
    let mut observations = Observations::new(NOW);
    observations.learn(None, topology, NOW);
    for member in &topology.nodes {
        observations.record_heartbeat(&heartbeat(topology, member.id, NodeReport::default()), NOW);
    }
    observations.record_heartbeat(&Heartbeat { number: 2, ..last }, NOW);
    plan(topology, &observations, topology.leader, NOW)
}

#[test]
fn heartbeat_from_before_its_removal_adds_no_node() {
    let topology = topology(WithoutMajority::Serve);
    let is_added = |node_term| {
        let usual = heartbeat(&topology, NodeId(0), NodeReport::default());
        let (node, address) = (NodeId(9), "host9:9".into());
        let next =
            plan_with(&topology, Heartbeat { node, address, voter: None, node_term, ..usual });
        next.is_some_and(|next| next.node(node).is_some())
    };
    assert_eq!([is_added(None), is_added(Some(1))], [true, false]);
}

#[test]
fn nodes_get_no_vote_until_they_answer_after_a_recovery() {
    let mut topology = topology(WithoutMajority::Serve);
    topology.voters.retain(|voter| voter.id == topology.leader);
    for (voters_term, has_changed) in [(1, true), (1001, false)] {
        (topology.epoch, topology.voters_term) = (voters_term, voters_term);
        let next = plan_with(&topology, heartbeat(&topology, NodeId(0), NodeReport::default()));
        assert_eq!(next.is_some_and(|next| next.voters != topology.voters), has_changed);
    }
}
