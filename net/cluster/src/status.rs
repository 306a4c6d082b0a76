//! The status of a cluster as JSON for operators, based on one node's copy of the topology.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::heartbeat::NodeLoad;
use crate::ids::{NodeId, Time};
use crate::node::ClusterNode;
use crate::plan::NodeFormats;
use crate::settings;
use crate::topology::limits::NODES_MAX;
use crate::topology::{
    ControlPlane, Group, Handover, Member, MoveReason, SlotRange, Topology, Transfer,
};
use crate::verdict::{ClusterVerdict, GroupVerdict, RestartStage, Sight};

/// Describes the cluster, or why this node has none yet. `lags` has the replication lag of the
/// nodes for which it is known, in milliseconds.
pub fn describe(node: &ClusterNode, lags: &BTreeMap<NodeId, u64>, now: Time) -> Value {
    let verdict = ClusterVerdict::of(node, now);
    let Some(topology) = node.topology() else {
        let reason = node.wait_reason(now).map(|reason| reason.to_string());
        return json!({ "cluster": null, "waits_for": reason, "verdict": verdict.to_json() });
    };
    let sight = Sight::new(node, topology, now);
    let groups = topology.groups.iter().zip(&verdict.groups);
    let groups = groups.map(|(group, state)| describe_group(topology, &sight, group, state));
    let leader = topology.voter(topology.leader).map(|voter| &*voter.address);
    json!({
        "cluster": format!("{:016x}", topology.cluster.0),
        "verdict": verdict.to_json(),
        "epoch": topology.epoch,
        "leader": leader,
        "format": topology.format,
        "node_formats": node.node_formats(now).map(describe_formats),
        "has_majority": verdict.has_majority,
        "is_stopped": topology.is_stopped(),
        "etcd": match topology.control_plane {
            ControlPlane::Register => None,
            ControlPlane::Store if node.has_lost_topology() => Some("has lost the record"),
            ControlPlane::Store if node.lacks_store(now) => Some("does not answer"),
            ControlPlane::Store if sight.is_store_read_only() => Some("refuses writes"),
            ControlPlane::Store => Some("answers"),
        },
        "rejected": rejection(node),
        "this_node": address(topology, node.id()),
        "settings": settings::describe(&topology.settings),
        "warming": describe_warming(node, topology, &sight),
        "locks": topology.settings.fields.has_locks().then(|| describe_locks(node, now)),
        "nodes": topology.nodes.iter().map(|member| {
            let load = node.observations().activity(member.id).load;
            describe_member(topology, &sight, member, lags.get(&member.id).copied(), load)
        }).collect::<Vec<_>>(),
        "groups": groups.collect::<Vec<_>>(),
        "slots_without_group": topology.slots.count(None),
        "pins": topology.placement.pins.iter().map(|pin| json!({
            "range": pin.range.to_string(),
            "group": pin.group.0,
            "reason": reason_name(topology, MoveReason::Pin, pin.range),
            "has_arrived": topology.misplaced().all(|(_, waiting, _)| waiting != pin),
        })).collect::<Vec<_>>(),
        "handovers": topology.handovers.iter().map(|handover| {
            describe_handover(node, topology, handover, now)
        }).collect::<Vec<_>>(),
    })
}

/// Why the cluster does not accept this node as a member, and what to do about it.
pub fn rejection(node: &ClusterNode) -> Option<String> {
    let topology = node.topology()?;
    let up = topology.nodes.iter().filter(|member| member.is_up).count();
    (up >= NODES_MAX && topology.node(node.id()).is_none()).then(|| {
        format!(
            "the cluster has the maximum of {NODES_MAX} nodes, so this node only forwards \
             requests: drain and stop another node to let it join"
        )
    })
}

/// The slots that are still warmed, and those of them whose primaries cannot fetch at the moment.
/// `None`: warming is off.
fn describe_warming(node: &ClusterNode, topology: &Topology, sight: &Sight<'_>) -> Option<Value> {
    let servers = Some(topology.settings.fields.warm_from()).filter(|all| !all.is_empty())?;
    let (mut slots, mut paused_slots, mut paused_nodes) = (0, 0, vec![]);
    for group in topology.groups.iter().filter(|group| sight.is_working(group.primary)) {
        let Some(heard) = node.observations().heartbeat(group.primary) else { continue };
        let count = heard.fields.warmable_slots().min(topology.slots.count(Some(group.id)));
        slots += count;
        if count > 0 && !heard.fields.is_answered_by(&servers) {
            paused_slots += count;
            paused_nodes.push(address(topology, group.primary));
        }
    }
    Some(json!({ "slots": slots, "paused_slots": paused_slots, "paused_nodes": paused_nodes }))
}

fn describe_locks(node: &ClusterNode, now: Time) -> Value {
    let (ranges, left) = node.quiet_slots(now).unwrap_or_default();
    json!({
        "quiet_slots": ranges.iter().map(|range| range.count).sum::<u16>(),
        "quiet_ranges": ranges.iter().map(SlotRange::to_string).collect::<Vec<_>>(),
        "quiet_seconds": left.as_secs_f64(),
    })
}

fn describe_formats(formats: NodeFormats) -> Value {
    formats.into_iter().map(|(address, format)| (address.to_string(), format)).collect()
}

fn describe_handover(
    node: &ClusterNode,
    topology: &Topology,
    handover: &Handover,
    now: Time,
) -> Value {
    match &handover.transfer {
        Transfer::Slots { range, source, target, reason } => {
            let target_node = topology.group(*target).map(|group| group.primary);
            let observations = node.observations();
            let copy = target_node.and_then(|target| observations.copy(target, handover.number));
            json!({
                "number": handover.number,
                "slots": range.count,
                "from_group": source.map(|group| group.0),
                "to_group": target.0,
                "range": range.to_string(),
                "reason": reason_name(topology, *reason, *range),
                "received_bytes": copy.map(|copy| copy.received_bytes),
                "expected_bytes": copy.map(|copy| copy.expected_bytes),
                "seconds": observations.time_in_handover(handover.number, now).as_secs_f64(),
            })
        }
        Transfer::Role { group, target } => json!({
            "number": handover.number,
            "role_of_group": group.0,
            "to": address(topology, *target),
        }),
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

fn describe_member(
    topology: &Topology,
    sight: &Sight<'_>,
    member: &Member,
    lag: Option<u64>,
    load: NodeLoad,
) -> Value {
    let group = topology.group_of(member.id);
    let role = match group {
        _ if member.is_witness => "witness",
        None => "spare",
        Some(group) if group.primary == member.id => "primary",
        Some(_) => "replica",
    };
    let slots = group
        .filter(|group| group.primary == member.id)
        .map(|group| topology.slots.count(Some(group.id)));
    let is_up = sight.is_working(member.id);
    let followed = group.filter(|_| role == "replica");
    let is_in_sync = followed.map(|group| is_up && group.in_sync.contains(&member.id));
    json!({
        "address": &*member.address,
        "client_port": member.client_port,
        "is_up": is_up,
        "is_reachable": sight.is_reachable(member.id),
        "is_blocked": sight.is_blocked(member.id),
        "zone": member.fields.zone(),
        "machine": member.fields.machine().map(|machine| format!("{:016x}", machine.0)),
        "role": role,
        "group": group.map(|group| group.id.0),
        "slots": slots,
        "is_in_sync": is_in_sync,
        "lag_ms": lag.filter(|_| role == "replica" && is_up),
        "is_drained": topology.is_drained(member.id),
        "restart": RestartStage::of(sight, member.id).map(RestartStage::name),
        "load": (is_up && load.memory_bytes > 0).then(|| json!({
            "requests_per_second": load.rate.requests,
            "bytes_per_second": load.rate.bytes,
            "cpu_percent": load.cpu_percent,
            "record_bytes": load.record_bytes,
            "memory_bytes": load.memory_bytes,
        })),
        "is_voter": topology.voters.iter().any(|voter| sight.member_of(voter) == Some(member)),
    })
}

fn describe_group(
    topology: &Topology,
    sight: &Sight<'_>,
    group: &Group,
    state: &GroupVerdict,
) -> Value {
    let ranges = topology.slots.of_group(group.id);
    json!({
        "group": group.id.0,
        "primary": address(topology, group.primary),
        "replicas": group.replicas.iter().map(|node| address(topology, *node)).collect::<Vec<_>>(),
        "in_sync": state.in_sync,
        "is_served": sight.is_working(group.primary),
        "is_degraded": state.is_degraded,
        "slots": topology.slots.count(Some(group.id)),
        "ranges": ranges.map(|range| range.to_string()).collect::<Vec<_>>(),
        "term": group.term,
    })
}

/// Describes which node serves a slot.
pub fn explain(node: &ClusterNode, slot: u16, now: Time) -> Value {
    let topology = node.topology();
    let owner = topology.and_then(|topology| topology.owner(slot).map(|group| (topology, group)));
    let Some((topology, group)) = owner else {
        return json!({ "slot": slot, "group": null, "node": null });
    };
    json!({
        "slot": slot,
        "group": group.id.0,
        "node": address(topology, group.primary),
        "is_up": Sight::new(node, topology, now).is_working(group.primary),
        "replicas": group.replicas.iter().map(|node| address(topology, *node)).collect::<Vec<_>>(),
        "is_this_node": node.served_slots().contains(slot)
            && node.serves_until().is_none_or(|end| now < end),
    })
}
