//! The results of `ringctl cluster` as text for people.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::iter::once;

use console::{Alignment, measure_text_width, pad_str};
use ringcache_cluster::limits::SLOTS;
use ringcache_cluster::move_plan::MovePreview;
use ringcache_cluster::status::{
    ClusterStatus, FormedCluster, HandoverStatus, MemberStatus, SlotsHandover, WarmingStatus,
};
use ringcache_cluster::verdict::{ClusterHealth, ClusterProblem, ProblemStatus, VerdictStatus};
use ringcache_monitor::admin::{ClusterHotEntry, ClusterHotReport};
use ringcache_monitor::key_text::printable;
use ringcache_monitor::layout::MoveProgress;
use ringcache_monitor::overview::{SELECTED_NODES_MAX, SHOWN_NODES_MAX};
use ringcache_monitor::report::ReadOrigins;

use crate::answer::sentence;
use crate::keys;
use crate::result::TypedResult;

/// The hand-overs that the status of a large cluster describes.
const HANDOVERS_MAX: usize = 8;
const COLUMNS_MAX: usize = 100;

/// Formats a status, a plan or a list of hot keys. Returns `None` for other results.
pub fn table(result: &TypedResult) -> Option<String> {
    Some(join(match result {
        TypedResult::Cluster(ClusterStatus::Formed(cluster)) => status(cluster),
        TypedResult::Cluster(ClusterStatus::Unformed(node)) => {
            let mut paragraphs = verdict(Some(node.verdict.as_ref()?));
            // The verdict has the same reason, but scripts read this line.
            let waits_for = node.waits_for.iter().filter(|_| !io::stdout().is_terminal());
            paragraphs
                .extend(waits_for.map(|reason| text(format!("{:<24} {reason}", "waits_for"))));
            paragraphs
        }
        TypedResult::Preview(preview) => <[_; 2]>::from(plan(preview)).concat(),
        TypedResult::ClusterHot(report) => hot(report),
        _ => return None,
    }))
}

/// Formats the result of `--dry-run` for a terminal.
pub fn plan_with_summary_first(result: &MovePreview) -> String {
    let (details, summary) = plan(result);
    join([summary, details].concat())
}

fn join(paragraphs: Vec<String>) -> String {
    let paragraphs: Vec<_> = paragraphs.into_iter().filter(|text| !text.is_empty()).collect();
    paragraphs.join("\n\n") + "\n"
}

/// Describes a status that allows a restart.
pub fn end_of_wait(verdict: &VerdictStatus) -> String {
    let warning = " Without replicas it loses its records, unless you drain it first, or it has -e \
                   and --keep always.";
    let warning = match verdict.problems.iter().find(|problem| problem.kind == "small_replica") {
        Some(small) => format!(" But {}. {}", text(&small.text), text(&verdict.risk)),
        None if verdict.is_lossy() => warning.to_owned(),
        None => String::new(),
    };
    format!("The cluster is ready. You may restart one node.{warning}\n")
}

/// Other nodes choose their addresses and zones, so any text may have control characters.
fn text(value: impl ToString) -> String {
    printable(&value.to_string())
}

fn optional(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), text)
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / 1e6)
}

/// Aligns the rows below their titles, numbers to the right. Without rows, the text is empty.
pub fn columns<const N: usize>(
    titles: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = once(titles.map(str::to_owned)).chain(rows).collect();
    let mut lines = vec![String::new(); rows.len()];
    for column in 0..N {
        let cells = || rows.iter().map(|row| &row[column]);
        let width = cells().map(|cell| measure_text_width(cell)).max().unwrap_or(0);
        let has_numbers = cells().skip(1).all(|cell| cell == "-" || cell.parse::<f64>().is_ok());
        let alignment = if has_numbers { Alignment::Right } else { Alignment::Left };
        for (line, cell) in lines.iter_mut().zip(cells()) {
            *line += &format!("{}  ", pad_str(cell, width, alignment, None));
        }
    }
    let lines = lines.iter().map(|line| line.trim_end()).filter(|_| rows.len() > 1);
    lines.collect::<Vec<_>>().join("\n")
}

/// The health with the keys that fail, the cost of the next failure, and each problem with advice.
fn verdict(verdict: Option<&VerdictStatus>) -> Vec<String> {
    let Some(VerdictStatus { health, summary, risk, problems, machines_down, .. }) = verdict else {
        return vec!["This node's version does not report health: ask an upgraded node.".into()];
    };
    let mut problems = Vec::from_iter(problems);
    if let Some(machines) = machines_down {
        problems.retain(|problem| !ClusterProblem::is_effect_of_machine(&problem.kind));
        problems.insert(0, machines);
    }
    // One dead node is one problem: the missing voter and replica are its effects.
    let down = problems.iter().copied().find(|problem| problem.kind == "node_down");
    let is_effect = |problem: &&ProblemStatus| {
        down.is_some() && ClusterProblem::EFFECTS_OF_NODE_DOWN.contains(&&problem.kind[..])
    };
    let (effects, causes): (Vec<_>, Vec<_>) = problems.into_iter().partition(is_effect);
    let problems = causes.into_iter().map(|problem| {
        if Some(problem) == down
            && let Some(last) = effects.last()
        {
            let lines = effects.iter().map(|it| format!("  Also: {}.\n", text(&it.text)));
            return format!(
                "Problem: {}.\n{}  Advice: {}.",
                text(&problem.text),
                String::from_iter(lines),
                text(&last.advice)
            );
        }
        if Some(problem) == machines_down.as_ref() {
            return format!(
                "{}\n  Advice: {}.",
                sentence(&text(&problem.text)),
                text(&problem.advice)
            );
        }
        let label = if problem.health == ClusterHealth::Healthy { "Note" } else { "Problem" };
        format!("{label}: {}.\n  Advice: {}.", text(&problem.text), text(&problem.advice))
    });
    let head = format!("{}: {}\n{}", health.name(), text(summary), text(risk));
    vec![head.trim_end().to_owned(), problems.collect::<Vec<_>>().join("\n")]
}

fn status(status: &FormedCluster) -> Vec<String> {
    let (cluster, epoch) = (text(&status.cluster), status.epoch);
    let leader = optional(status.leader.as_ref());
    let settings: Vec<_> =
        status.settings.iter().map(|(name, value)| text(format!("{name} {value}"))).collect();
    let pins = status.pins.iter().map(|pin| {
        let state = if pin.has_arrived { "there" } else { "not there yet" };
        [text(&pin.range), text(pin.group), text(&pin.reason), state.to_owned()]
    });
    let mut paragraphs: Vec<_> = status.repair.iter().map(text).collect();
    paragraphs.extend(verdict(status.verdict.as_ref()));
    let is_large = status.nodes.len() > SHOWN_NODES_MAX;
    paragraphs.extend([
        format!("cluster {cluster}, epoch {epoch}, leader {leader}"),
        if is_large {
            summary(&status.nodes)
        } else {
            let mut nodes = status.nodes.clone();
            nodes.sort_by(|one, other| one.address.cmp(&other.address));
            node_table(&nodes)
        },
        releases(&status.nodes),
        forwarding(status),
        columns(["PINNED SLOTS", "GROUP", "REASON", "STATE"], pins),
    ]);
    // The summary of a large cluster must fit on one screen.
    paragraphs.push(if is_large { settings.join(", ") } else { wrapped(&settings) });
    paragraphs.extend(status.warming.iter().map(warming));
    let shown = if is_large { HANDOVERS_MAX } else { usize::MAX };
    paragraphs.extend(status.handovers.iter().take(shown).map(|handover| match handover {
        HandoverStatus::Slots(handover) => describe_move(handover),
        HandoverStatus::Role { role_of_group: group, .. } => {
            format!("Group {group} gets another primary.")
        }
        HandoverStatus::Unknown {} => "A hand-over of a newer version is in progress.".to_owned(),
    }));
    let more = status.handovers.len().saturating_sub(shown);
    paragraphs.extend((more > 0).then(|| format!("{more} more hand-overs are in progress.")));
    paragraphs
}

/// Separates the items with commas, in lines of at most [`COLUMNS_MAX`] if they fit.
fn wrapped(items: &[String]) -> String {
    let mut lines: Vec<String> = vec![];
    for item in items {
        match lines.last_mut() {
            Some(line) if line.len() + item.len() + 3 <= COLUMNS_MAX => {
                *line += &format!(", {item}")
            }
            _ => lines.push(item.clone()),
        }
    }
    lines.join(",\n")
}

fn forwarding(status: &FormedCluster) -> String {
    let client = status.client_hashing.as_deref().and_then(|rule| rule.split(' ').next());
    let share = status.forwarded_share.map(|share| {
        let advice = match client {
            None if share > 0.25 => {
                " Proxies avoid that for any client, and --client-hashing for some \
                 (docs/connecting.md)."
            }
            _ => "",
        };
        format!("{:.0} % of the commands are forwarded.{advice}", 100.0 * share)
    });
    let client =
        client.map(|name| format!("Keys are placed to match the hashing of {}.", text(name)));
    Vec::from_iter(client.into_iter().chain(share)).join(" ")
}

/// The release of all nodes that are up, or the nodes of each release.
fn releases(nodes: &[MemberStatus]) -> String {
    let mut all = BTreeMap::<_, Vec<String>>::new();
    for node in nodes.iter().filter(|node| node.is_up) {
        all.entry(node.release.as_deref()).or_default().push(text(&node.address));
    }
    let lines = all.iter().map(|(release, names)| {
        let nodes = match names.len() {
            _ if all.len() == 1 => "all nodes".to_owned(),
            count if count > SELECTED_NODES_MAX => format!("{count} nodes"),
            _ => names.join(", "),
        };
        format!("Release {}: {nodes}.", text(release.unwrap_or("before 0.4.0")))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Describes how many slots are still warmed.
pub fn warming(WarmingStatus { slots, paused_slots, paused_nodes }: &WarmingStatus) -> String {
    let mut lines = vec![format!("Warming {slots} of {SLOTS} slots.")];
    if *slots < SLOTS {
        lines.push(
            "The other slots have failed over, restarted, moved after a write or been flushed, so \
             warming them could bring back stale values."
                .to_owned(),
        );
    }
    if *paused_slots > 0 {
        lines.push(format!(
            "Paused for {paused_slots} of them: a server of warm-from does not answer {}, or \
             writes are refused there. The log names the server: start it, or remove it from the \
             list.",
            text(paused_nodes.join(", "))
        ));
    }
    lines.join("\n")
}

/// For a large cluster: the totals of each zone, the nodes that need attention, and the voters.
fn summary(nodes: &[MemberStatus]) -> String {
    let mut zones = BTreeMap::<_, Vec<&MemberStatus>>::new();
    nodes.iter().for_each(|node| zones.entry(&node.zone).or_default().push(node));
    let totals = zones.iter().map(|(zone, all)| {
        let sum = |of: &dyn Fn(&MemberStatus) -> u64| all.iter().map(|node| of(node)).sum::<u64>();
        [
            optional(zone.as_ref()),
            text(all.len()),
            text(sum(&|node| node.is_up.into())),
            text(sum(&|node| node.slots.is_some().into())),
            text(sum(&|node| node.slots.unwrap_or(0).into())),
            megabytes(sum(&|node| node.load.map_or(0, |load| load.record_bytes))),
            text(sum(&|node| node.load.map_or(0, |load| load.requests_per_second))),
        ]
    });
    let totals = columns(["ZONE", "NODES", "UP", "PRIMARIES", "SLOTS", "MB", "REQUESTS/S"], totals);
    let needs_attention = |node: &&MemberStatus| {
        !node.is_up
            || node.is_drained
            || [node.is_reachable, node.is_in_sync].contains(&Some(false))
    };
    let (mut troubled, others): (Vec<_>, Vec<_>) = nodes.iter().partition(needs_attention);
    troubled.sort_by_key(|node| (node.slots.is_none(), node.group.is_none()));
    let count = troubled.len();
    let shown = troubled.into_iter().take(SELECTED_NODES_MAX);
    let shown: Vec<_> = shown.chain(others.into_iter().filter(|it| it.is_voter)).cloned().collect();
    let scope = match count {
        0 => "No node needs attention. These are the voters".to_owned(),
        1..=SELECTED_NODES_MAX => "These nodes need attention or are voters".to_owned(),
        _ => format!("{count} nodes need attention. These are the first, and the voters"),
    };
    format!("{totals}\n\n{scope}; --json lists all {}.\n{}", nodes.len(), node_table(&shown))
}

fn node_table(nodes: &[MemberStatus]) -> String {
    let titles = ["NODE", "ROLE", "GROUP", "SLOTS", "MB", "REQUESTS/S", "CPU %", "STATE"];
    // A restarted node comes after its predecessor, which matters only while that has a role.
    let is_replaced = |at: usize| {
        let node = &nodes[at];
        !node.is_up
            && node.group.is_none()
            && nodes[at + 1..].iter().any(|later| later.address == node.address)
    };
    let nodes =
        Vec::from_iter((0..nodes.len()).filter(|at| !is_replaced(*at)).map(|at| nodes[at].clone()));
    if nodes.iter().all(|node| node.zone.is_none()) {
        return columns(titles, nodes.iter().map(node_row));
    }
    let rows = nodes.iter().map(|node| with_zone(node_row(node), optional(node.zone.as_ref())));
    columns(with_zone(titles, "ZONE"), rows)
}

/// Inserts the zone before the state, so that the other columns keep their numbers.
fn with_zone<T>(cells: [T; 8], zone: T) -> [T; 9] {
    let [address, role, group, slots, megabytes, requests, cpu, state] = cells;
    [address, role, group, slots, megabytes, requests, cpu, zone, state]
}

fn node_row(node: &MemberStatus) -> [String; 8] {
    let is_free = node.group.is_none() && !node.is_voter;
    let states = [
        (
            !node.is_up && !node.has_successor,
            if node.is_blocked == Some(true) { "blocked" } else { "down" },
        ),
        (node.has_successor, "restarted, waits to join"),
        (node.is_up, "up"),
        (node.is_up && node.is_reachable == Some(false), "no link from here"),
        (node.is_in_sync == Some(false), "not in sync"),
        (node.is_in_sync == Some(true), "in sync"),
        (node.is_voter, "voter"),
        (node.is_drained, if is_free { "drained" } else { "draining" }),
    ];
    let mut states: Vec<String> =
        states.iter().filter(|(holds, _)| *holds).map(|(_, name)| (*name).to_owned()).collect();
    // Only a replica and its primary know its lag, so a zero would appear in some rows only.
    states.extend(node.lag_ms.filter(|lag| *lag > 0).map(|lag| format!("{lag} ms behind")));
    [
        text(&node.address),
        node.role.name(),
        optional(node.group),
        optional(node.slots),
        optional(node.load.map(|load| megabytes(load.record_bytes))),
        optional(node.load.map(|load| load.requests_per_second)),
        optional(node.load.map(|load| load.cpu_percent)),
        states.join(", "),
    ]
}

/// The paragraphs with the details, and those with the summary.
fn plan(plan: &MovePreview) -> (Vec<String>, Vec<String>) {
    let moves = plan.moves.iter().map(|planned| {
        let [range, from, to] = [&planned.range, &planned.from, &planned.to].map(text);
        [range, from, to, megabytes(planned.bytes), text(&planned.reason)]
    });
    let mut paragraphs = vec![columns(["SLOTS", "FROM", "TO", "MB", "REASON"], moves)];
    let roles = plan.roles.iter();
    paragraphs
        .extend(roles.map(|it| text(format!("{} would replace {} as primary.", it.to, it.from))));
    let mut summary = vec![format!(
        "{} slots with about {} MB would move, in {:.1} s at {} MB/s. Nothing was changed.",
        plan.slots,
        megabytes(plan.bytes),
        plan.seconds,
        plan.megabytes_per_second
    )];
    summary.extend(plan.warning.iter().map(|warning| text(warning) + "."));
    (paragraphs, summary)
}

fn hot(hot: &ClusterHotReport) -> Vec<String> {
    let name = |it: &ClusterHotEntry| keys::shown(&optional(it.key.as_ref().or(it.slot.as_ref())));
    let row = |entry: &ClusterHotEntry| {
        [
            name(entry),
            text(&entry.node),
            text(entry.requests_per_second),
            megabytes(entry.bytes_per_second),
            format!("{:.1}", entry.percent),
            entry.memory_bytes.map(|bytes| text(bytes.div_ceil(1000))).unwrap_or_default(),
        ]
    };
    let titles = |first, last| [first, "NODE", "REQUESTS/S", "MB/S", "% OF ALL LOAD", last];
    let mut paragraphs = vec![
        columns(titles("SLOT", "MEMORY KB"), hot.slots.iter().map(row)),
        columns(titles("KEY", ""), hot.keys.iter().map(row)),
    ];
    if paragraphs.iter().all(String::is_empty) {
        paragraphs.push("No key stands out at the moment.".to_owned());
    }
    paragraphs.extend(hot.keys.iter().filter(|key| key.is_too_hot).map(|key| {
        format!(
            "Moving slots cannot help with {}: this key alone has more than one node's share of \
             the load. Read it through proxies (`ringcached --proxy`), with `ringctl cluster set \
             read-lag`.",
            name(key)
        )
    }));
    paragraphs.extend(hot.reads.and_then(ReadOrigins::describe));
    paragraphs.extend(hot.errors.iter().map(|error| format!("Not included: {}.", text(error))));
    paragraphs
}

/// Describes a hand-over of slots. If it copies records, this includes the rate and the remaining
/// time.
fn describe_move(handover: &SlotsHandover) -> String {
    let SlotsHandover { slots, to_group: to, range, reason, .. } = handover;
    let Some(from) = handover.from_group else {
        return format!("{slots} slots without a group go to group {to}.");
    };
    let mut text =
        text(format!("{slots} slots move from group {from} to group {to} ({range}, {reason})"));
    if let Some((received, expected)) = handover.received_bytes.zip(handover.expected_bytes) {
        let progress = MoveProgress::new(received, expected, handover.seconds);
        let [received, expected, rate] =
            [received, progress.expected_bytes, progress.bytes_per_second]
                .map(|it| it as f64 / 1e6);
        text += &format!(": {received:.0} of about {expected:.0} MB, {rate:.0} MB/s");
        if let Some(seconds @ 1..) = progress.seconds_left {
            text += &format!(", {seconds} s left");
        }
    }
    text + "."
}
