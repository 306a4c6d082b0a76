//! The status of a cluster for operators, based on one node's copy of the topology.

mod results;

use std::collections::BTreeMap;

use crate::heartbeat::NodeLoad;
use crate::ids::{NodeId, Time};
use crate::locks::quiet;
use crate::node::ClusterNode;
use crate::settings;
use crate::topology::{
    ControlPlane, Group, Handover, Member, MoveReason, SlotPin, SlotRange, Topology, Transfer,
};
use crate::verdict::{ClusterVerdict, GroupVerdict, RestartStage, Sight, forwarded_share, refusal};
pub use results::{
    ClusterStatus, DepartureStatus, FormedCluster, GroupStatus, HandoverStatus, KeyOwner,
    LoadStatus, LockListing, MemberRole, MemberStatus, PinStatus, QuietSlots, SettingsChange,
    SlotsHandover, UnformedCluster, WarmingStatus,
};

/// Describes the cluster, or why this node has none yet. `lags` has the replication lag of the
/// nodes for which it is known, in milliseconds.
pub fn describe(node: &ClusterNode, lags: &BTreeMap<NodeId, u64>, now: Time) -> ClusterStatus {
    let verdict = ClusterVerdict::of(node, now);
    let Some(topology) = node.topology() else {
        let waits_for = node.wait_reason(now).map(|reason| reason.to_string());
        let unformed = UnformedCluster { cluster: (), waits_for, verdict: Some((&verdict).into()) };
        return ClusterStatus::Unformed(Box::new(unformed));
    };
    let sight = Sight::new(node, topology, now);
    let groups = topology.groups.iter().zip(&verdict.groups);
    let groups = groups.map(|(group, state)| describe_group(topology, &sight, group, state));
    let nodes = topology.nodes.iter().map(|member| {
        let load = node.observations().activity(member.id).load;
        describe_member(topology, &sight, member, lags.get(&member.id).copied(), load)
    });
    let handovers = topology.handovers.iter().map(|it| describe_handover(node, topology, it, now));
    let etcd = match topology.control_plane {
        ControlPlane::Register => None,
        ControlPlane::Store if node.has_lost_topology() => Some("has lost the record"),
        ControlPlane::Store if node.lacks_store(now) => Some("does not answer"),
        ControlPlane::Store if sight.is_store_read_only() => Some("refuses writes"),
        ControlPlane::Store => Some("answers"),
    };
    let formats = node.node_formats(now).map(|formats| {
        formats.into_iter().map(|(address, format)| (address.to_string(), format)).collect()
    });
    ClusterStatus::Formed(Box::new(FormedCluster {
        cluster: format!("{:016x}", topology.cluster.0),
        verdict: Some((&verdict).into()),
        epoch: topology.epoch,
        leader: topology.voter(topology.leader).map(|voter| voter.address.to_string()),
        format: Some(topology.format),
        node_formats: formats,
        has_majority: verdict.has_majority,
        is_stopped: Some(topology.is_stopped()),
        etcd: etcd.map(str::to_owned),
        rejected: rejection(node, now),
        this_node: address(topology, node.id()).map(str::to_owned),
        settings: settings::describe(&topology.settings),
        client_hashing: topology.settings.fields.slot_rule().map(str::to_owned),
        forwarded_share: forwarded_share(&sight),
        warming: describe_warming(node, topology, &sight),
        locks: topology.settings.fields.has_locks().then(|| describe_locks(node, now)),
        last_loss: topology.last_loss().filter(|epoch| *epoch != 0),
        last_takeover: Some(topology.fields.last_takeover()).filter(|epoch| *epoch != 0),
        nodes: nodes.collect(),
        groups: groups.collect(),
        slots_without_group: topology.slots.count(None),
        pins: topology.placement.pins.iter().map(|pin| describe_pin(topology, pin)).collect(),
        handovers: handovers.collect(),
        repair: None,
    }))
}

/// Why the cluster does not accept this node as a member, and what to do about it.
pub fn rejection(node: &ClusterNode, now: Time) -> Option<String> {
    let (text, advice) = refusal(node, node.topology()?, now)?;
    Some(format!("{text} requests: {advice}"))
}

/// The slots that are still warmed, and those of them whose primaries cannot fetch at the moment.
/// `None`: warming is off.
fn describe_warming(
    node: &ClusterNode,
    topology: &Topology,
    sight: &Sight<'_>,
) -> Option<WarmingStatus> {
    let servers = Some(topology.settings.fields.warm_from()).filter(|all| !all.is_empty())?;
    let (mut slots, mut paused_slots, mut paused_nodes) = (0, 0, vec![]);
    for group in topology.groups.iter().filter(|group| sight.is_working(group.primary)) {
        let Some(heard) = node.observations().heartbeat(group.primary) else { continue };
        let count = heard.fields.warmable_slots().min(topology.slots.count(Some(group.id)));
        slots += count;
        if count > 0 && !heard.fields.is_answered_by(&servers) {
            paused_slots += count;
            paused_nodes.extend(addresses(topology, &[group.primary]));
        }
    }
    Some(WarmingStatus { slots, paused_slots, paused_nodes })
}

fn describe_locks(node: &ClusterNode, now: Time) -> QuietSlots {
    let (ranges, left) = node.quiet_slots(now).unwrap_or_default();
    QuietSlots {
        quiet_slots: ranges.iter().map(|range| range.count).sum(),
        quiet_ranges: ranges.iter().map(SlotRange::to_string).collect(),
        quiet_seconds: left.as_secs_f64(),
        spared_prefixes: node.topology().map_or(vec![], |it| quiet::wholly_spared(it)),
    }
}

fn describe_pin(topology: &Topology, pin: &SlotPin) -> PinStatus {
    PinStatus {
        range: pin.range.to_string(),
        group: pin.group.0,
        reason: reason_name(topology, MoveReason::Pin, pin.range).to_owned(),
        has_arrived: topology.misplaced().all(|(_, waiting, _)| waiting != pin),
    }
}

fn describe_handover(
    node: &ClusterNode,
    topology: &Topology,
    handover: &Handover,
    now: Time,
) -> HandoverStatus {
    let number = handover.number;
    match &handover.transfer {
        Transfer::Slots { range, source, target, reason } => {
            let target_node = topology.group(*target).map(|group| group.primary);
            let observations = node.observations();
            let copy = target_node.and_then(|target| observations.copy(target, number));
            HandoverStatus::Slots(SlotsHandover {
                number,
                slots: range.count,
                from_group: source.map(|group| group.0),
                to_group: target.0,
                range: range.to_string(),
                reason: reason_name(topology, *reason, *range).to_owned(),
                received_bytes: copy.map(|copy| copy.received_bytes),
                expected_bytes: copy.map(|copy| copy.expected_bytes),
                seconds: observations.time_in_handover(number, now).as_secs_f64(),
            })
        }
        Transfer::Role { group, target } => {
            let to = address(topology, *target).map(str::to_owned);
            HandoverStatus::Role { number, role_of_group: group.0, to }
        }
    }
}

/// Why these slots move, in one word.
pub fn reason_name(topology: &Topology, reason: MoveReason, range: SlotRange) -> &'static str {
    let is_manual = topology.placement.pin_of(range.first).is_some_and(|pin| pin.is_manual);
    match reason {
        MoveReason::Share => "balance",
        MoveReason::Drain => "drain",
        MoveReason::Pin if is_manual => "operator",
        MoveReason::Pin => "load",
    }
}

/// The address of a node's replication port.
pub fn address(topology: &Topology, node: NodeId) -> Option<&str> {
    topology.node(node).map(|member| &*member.address)
}

fn addresses<'n>(topology: &Topology, nodes: impl IntoIterator<Item = &'n NodeId>) -> Vec<String> {
    nodes.into_iter().filter_map(|node| address(topology, *node)).map(str::to_owned).collect()
}

fn describe_member(
    topology: &Topology,
    sight: &Sight<'_>,
    member: &Member,
    lag: Option<u64>,
    load: NodeLoad,
) -> MemberStatus {
    let (group, role) = (topology.group_of(member.id), MemberRole::of(topology, member));
    let group_as = |wanted| group.filter(|_| role == wanted);
    let is_up = sight.is_working(member.id);
    MemberStatus {
        address: member.address.to_string(),
        client_port: member.client_port,
        is_up,
        is_reachable: Some(sight.is_reachable(member.id)),
        is_blocked: Some(sight.is_blocked(member.id)),
        release: sight.release(member).map(str::to_owned),
        zone: member.fields.zone().map(str::to_owned),
        machine: member.fields.machine().map(|machine| format!("{:016x}", machine.0)),
        role,
        group: group.map(|group| group.id.0),
        slots: group_as(MemberRole::Primary).map(|group| topology.slots.count(Some(group.id))),
        is_in_sync: group_as(MemberRole::Replica)
            .map(|it| is_up && it.in_sync.contains(&member.id)),
        lag_ms: lag.filter(|_| role == MemberRole::Replica && is_up),
        is_drained: topology.is_drained(member.id),
        restart: RestartStage::of(sight, member.id).map(|stage| stage.name().to_owned()),
        has_successor: !is_up && sight.newcomers().any(|address| *address == member.address),
        load: (is_up && load.memory_bytes > 0).then_some(LoadStatus {
            requests_per_second: load.rate.requests,
            bytes_per_second: load.rate.bytes,
            cpu_percent: load.cpu_percent,
            record_bytes: load.record_bytes,
            memory_bytes: load.memory_bytes,
        }),
        is_voter: topology.voters.iter().any(|voter| sight.member_of(voter) == Some(member)),
    }
}

fn describe_group(
    topology: &Topology,
    sight: &Sight<'_>,
    group: &Group,
    state: &GroupVerdict,
) -> GroupStatus {
    GroupStatus {
        group: group.id.0,
        primary: address(topology, group.primary).unwrap_or_default().to_owned(),
        replicas: addresses(topology, &group.replicas),
        in_sync: state.in_sync,
        is_served: sight.is_working(group.primary),
        is_degraded: state.is_degraded,
        slots: topology.slots.count(Some(group.id)),
        ranges: topology.slots.of_group(group.id).map(|range| range.to_string()).collect(),
        term: group.term,
    }
}

/// Describes which node serves a key, which is in `slot`.
pub fn explain(node: &ClusterNode, key: String, slot: u16, now: Time) -> KeyOwner {
    let topology = node.topology();
    let owner = topology.and_then(|topology| topology.owner(slot).map(|group| (topology, group)));
    let Some((topology, group)) = owner else {
        return KeyOwner { key, slot, ..KeyOwner::default() };
    };
    let has_lease = now < node.serves_until();
    KeyOwner {
        key,
        slot,
        group: Some(group.id.0),
        node: address(topology, group.primary).map(str::to_owned),
        is_up: Some(Sight::new(node, topology, now).is_working(group.primary)),
        replicas: Some(addresses(topology, &group.replicas)),
        is_this_node: Some(node.served_slots().contains(slot) && has_lease),
    }
}
