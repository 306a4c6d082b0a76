//! Reads the counters of a node and the topology of its cluster, for `net/monitor`. No worker is
//! involved.

use std::sync::atomic::Ordering;

use ringcache_cluster::status::MemberRole;
use ringcache_cluster::verdict::{ClusterHealth, ClusterProblem, ClusterVerdict};
use ringcache_cluster::{
    ClusterNode, Handover, Member, Observations, Time, Topology, Transfer, settings,
};
use ringcache_monitor::events::Severity;
use ringcache_monitor::latency::LatencySums;
use ringcache_monitor::layout::{
    ClusterLayout, LayoutRecord, MemberCondition, MemberLayout, MoveProgress, OwnedSlots,
    ShownRole, SlotMove,
};
use ringcache_monitor::memory::FlashUsage;
use ringcache_monitor::overview::ShownVerdict;
use ringcache_monitor::report::{NodeReading, NodeSummary};
use ringcache_replication::role::Role;
use ringcache_uring::sys;
use ringcache_worker::counters::Baseline;
use ringcache_worker::shared::WorkerShared;

use crate::cluster::Cluster;
use crate::stats;

/// Brings the estimates for other amounts of memory up to date.
pub fn update_sizing(shared: &WorkerShared) {
    shared.traffic.sizing.update(&shared.engine, shared.clock.now(), || {
        let NodeReading { hits, misses, .. } = read_node(shared);
        let commands = Baseline::take(&shared.workers, &shared.engine).counters.commands;
        (hits.saturating_sub(commands.peek_hits), misses.saturating_sub(commands.peek_misses))
    });
}

/// Reads the counters. `stats reset` does not affect them. Readiness is left to the caller, because
/// its check needs the cluster thread.
pub fn read_node(shared: &WorkerShared) -> NodeReading {
    let Baseline { counters, records } = Baseline::take(&shared.workers, &shared.engine);
    let (commands, (user, system)) = (&counters.commands, sys::cpu_times());
    let deletes = commands.delete_hits + commands.delete_misses;
    let arithmetic =
        commands.incr_hits + commands.incr_misses + commands.decr_hits + commands.decr_misses;
    let flash = shared.engine.flash_stats();
    NodeReading {
        // `gat` and `mg` with a new time to live count only as touches.
        hits: commands.get_hits + commands.touch_hits + counters.proxy_copy_reads,
        copy_reads: commands.copy_reads + counters.proxy_copy_reads,
        replica_reads: commands.replica_reads,
        other_zone_reads: counters.other_zone_reads + counters.proxy_other_zone_reads,
        misses: commands.get_misses + commands.touch_misses,
        writes: commands.cmd_set + deletes + arithmetic,
        evictions: records.evictions,
        flushes: commands.cmd_flush,
        writes_refused: commands.writes_refused,
        writes_in_doubt: counters.writes_in_doubt,
        store_no_memory: commands.store_no_memory,
        forwarded: counters.forwarded,
        forward_errors: counters.forward_errors,
        rejected_connections: counters.rejected_connections,
        damaged_records: records.damaged,
        differing_moves: shared
            .replication
            .as_ref()
            .map_or(0, |links| links.comparisons.different.load(Ordering::Relaxed)),
        flash_errors: flash.map_or(0, |flash| flash.errors + flash.corrupted),
        flash_skipped: flash.map_or(0, |flash| flash.skipped),
        cpu_micros: (user + system).as_micros() as u64,
        memory_bytes: shared.engine.memory_used(),
        limit_bytes: shared.engine.memory_limit(),
        lag_millis: shared
            .replication
            .as_ref()
            .map_or(0, |links| stats::lag_millis(links, shared.began.elapsed())),
        latency: LatencySums::of(shared.workers.iter().flat_map(|worker| &worker.latency)),
        facts: NodeSummary {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: role(shared),
            uptime_seconds: shared.began.elapsed().as_secs(),
            workers: shared.workers.len() as u16,
            connections: counters.curr_connections,
            records: records.items,
            locks: shared.engine.lock_usage().count,
            flash: flash.map(FlashUsage::of),
            unready: None,
            is_blocked: None,
        },
    }
}

/// The node's role in replication. In a cluster this returns `Spare`; callers override it with the
/// role in the topology.
pub fn role(shared: &WorkerShared) -> ShownRole {
    match &shared.replication {
        None if shared.routing.is_some() => ShownRole::Proxy,
        _ if shared.routing.is_some() => ShownRole::Spare,
        None => ShownRole::Standalone,
        Some(replication) => shown_role(replication.role()),
    }
}

/// A role in replication, as results and the page name it.
pub fn shown_role(role: Role) -> ShownRole {
    match role {
        Role::Primary => ShownRole::Primary,
        Role::Replica => ShownRole::Replica,
        Role::Peer => ShownRole::Peer,
    }
}

/// Asks the cluster thread for the topology. Returns `None` if the node has no topology yet, or is
/// stopping. The layout lacks what only the verdict knows.
pub fn read_topology(cluster: &Cluster) -> Option<ClusterLayout> {
    cluster.call(|node, now| layout(node, now)).ok()?
}

/// Asks the cluster thread for the verdict, and for the topology if there is one. Returns `None` if
/// the node is stopping.
pub fn read_cluster(cluster: &Cluster) -> Option<(ClusterVerdict, Option<ClusterLayout>)> {
    let read = cluster.call(|node, now| (ClusterVerdict::of(node, now), layout(node, now)));
    let (verdict, mut layout) = read.ok()?;
    if let Some(layout) = &mut layout {
        layout.has_majority = verdict.has_majority;
        for (member, node) in layout.members.iter_mut().zip(&verdict.nodes) {
            let mut failing = verdict.groups.iter().filter(|group| !group.is_serving);
            let is_primary = member.role == ShownRole::Primary;
            member.condition = if node.is_blocked {
                MemberCondition::Blocked
            } else if !node.is_working {
                MemberCondition::Down
            } else if is_primary && failing.any(|it| member.group == Some(it.id.0)) {
                MemberCondition::NotServing
            } else {
                MemberCondition::Working
            };
        }
    }
    Some((verdict, layout))
}

/// The verdict for the page and `ringctl top`.
pub fn show_verdict(verdict: &ClusterVerdict) -> ShownVerdict {
    let severity = |health| match health {
        ClusterHealth::Healthy => Severity::Normal,
        ClusterHealth::Exposed | ClusterHealth::Degraded => Severity::Warning,
        ClusterHealth::Failing => Severity::Critical,
    };
    // The main problem stays first when they are sorted by severity.
    let problems = verdict.grouped_problems().into_iter().enumerate().map(|(at, problem)| {
        let is_main = at == 0 && verdict.main_problem().is_some();
        (severity(if is_main { verdict.health } else { problem.health }), with_command(&problem))
    });
    ShownVerdict {
        health: verdict.health.name().to_owned(),
        severity: severity(verdict.health),
        summary: verdict.summary(),
        risk: verdict.risk(),
        problems: problems.collect(),
    }
}

/// The sentences of a problem. If its advice names no command, a third sentence does.
fn with_command(problem: &ClusterProblem) -> String {
    let command = match problem.health {
        _ if ["`ringctl ", "`etcdctl "].iter().any(|name| problem.advice.contains(name)) => {
            return problem.sentences();
        }
        ClusterHealth::Healthy | ClusterHealth::Exposed => {
            "Check the result with `ringctl cluster status`."
        }
        ClusterHealth::Degraded | ClusterHealth::Failing => {
            "`ringctl cluster wait` returns when the cluster has recovered."
        }
    };
    format!("{} {command}", problem.sentences())
}

fn layout(node: &ClusterNode, now: Time) -> Option<ClusterLayout> {
    let quiet_slots = node.lock_view().map(|it| it.quiet.iter().map(|range| range.count).sum());
    Some(ClusterLayout { quiet_slots, ..layout_of(node.topology()?, node.observations(), now) })
}

/// The layout of any topology, with the loads and the progress that were `seen`.
pub fn layout_of(topology: &Topology, seen: &Observations, now: Time) -> ClusterLayout {
    let ranges = topology.slots.ranges().map(|(range, group)| OwnedSlots {
        first: range.first,
        count: range.count,
        group: group.map(|group| group.0),
    });
    let heartbeats = topology.nodes.iter().filter_map(|member| seen.heartbeat(member.id));
    let outdated = heartbeats.filter(|heartbeat| heartbeat.fields.keeps_missed_writes());
    ClusterLayout {
        id: format!("{:016x}", topology.cluster.0),
        epoch: topology.epoch,
        has_majority: false,
        replicas: topology.settings.replicas,
        members: topology
            .nodes
            .iter()
            .map(|member| member_layout(seen, topology, member))
            .collect(),
        ranges: ranges.collect(),
        moves: topology
            .handovers
            .iter()
            .filter_map(|handover| slot_move(topology, seen, handover, now))
            .collect(),
        quiet_slots: None,
        record: LayoutRecord {
            format: topology.format,
            settings: settings::describe(&topology.settings)
                .iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            settings_term: topology.settings_term,
            author: topology.settings.fields.author().map(|(term, it)| (term, it.to_owned())),
            voters: topology.voters.iter().map(|voter| voter.address.to_string()).collect(),
            last_loss: topology.last_loss(),
            last_takeover: topology.fields.last_takeover(),
            listed: seen.listed_nodes(topology).map(|node| node.0).collect(),
            outdated: outdated.map(|heartbeat| heartbeat.node.0).collect(),
        },
    }
}

fn member_layout(seen: &Observations, topology: &Topology, member: &Member) -> MemberLayout {
    let load = seen.activity(member.id).load;
    let group = topology.group_of(member.id);
    MemberLayout {
        id: member.id.0,
        address: member.address.to_string(),
        role: match MemberRole::of(topology, member) {
            MemberRole::Primary => ShownRole::Primary,
            MemberRole::Replica => ShownRole::Replica,
            MemberRole::Spare => ShownRole::Spare,
            MemberRole::Witness => ShownRole::Witness,
            MemberRole::Unknown => ShownRole::Unknown,
        },
        group: group.map(|group| group.id.0),
        zone: member.fields.zone().map(str::to_owned),
        is_up: member.is_up,
        condition: MemberCondition::default(),
        is_in_sync: group.is_some_and(|group| group.in_sync.contains(&member.id)),
        has_failed: !member.is_up && group.is_some_and(|group| group.term > member.term),
        has_exited: member.fields.has_exited(),
        was_primary: member.fields.failed_group().is_some(),
        resumed: member.fields.resumed().map(|former| former.0),
        requests: load.rate.requests,
        record_bytes: load.record_bytes,
    }
}

/// Describes a hand-over of slots. Returns `None` for hand-overs that copy no records.
fn slot_move(
    topology: &Topology,
    seen: &Observations,
    handover: &Handover,
    now: Time,
) -> Option<SlotMove> {
    let Transfer::Slots { range, source, target, .. } = &handover.transfer else { return None };
    let copy = seen.copy(topology.group(*target)?.primary, handover.number);
    let seconds = seen.time_in_handover(handover.number, now).as_secs_f64();
    Some(SlotMove {
        number: handover.number,
        first: range.first,
        count: range.count,
        from: (*source)?.0,
        to: target.0,
        progress: copy
            .map(|copy| MoveProgress::new(copy.received_bytes, copy.expected_bytes, seconds)),
    })
}
