//! Turns the changes of a cluster's topology into sentences for operators.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::layout::{ClusterLayout, LayoutRecord, MemberLayout, ShownRole};
use crate::units::slots;

/// The urgency of an event or a problem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", from = "String")]
pub enum Severity {
    /// No action is needed.
    #[default]
    Normal,
    /// An operator should investigate.
    Warning,
    /// Clients get errors, or records are lost.
    Critical,
}

/// An unknown severity from a newer node counts as a warning.
impl From<String> for Severity {
    fn from(word: String) -> Self {
        match word.as_str() {
            "normal" => Self::Normal,
            "critical" => Self::Critical,
            _ => Self::Warning,
        }
    }
}

/// A text for operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notice {
    pub severity: Severity,
    pub text: String,
}

impl Severity {
    pub(crate) fn notice(self, text: impl Into<String>) -> Notice {
        Notice { severity: self, text: text.into() }
    }
}

/// A notice with the time at which it occurred.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Event {
    /// Unix time in milliseconds, unique within each list of a node.
    pub millis: u64,
    pub notice: Notice,
}

/// A kind of change, by its name in the log and in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventKind(pub &'static str, pub Severity);

const NODE_JOINED: EventKind = EventKind("node_joined", Severity::Normal);
const NODE_DOWN: EventKind = EventKind("node_down", Severity::Warning);
const NODE_STOPPED: EventKind = EventKind("node_stopped", Severity::Normal);
const NODE_UP: EventKind = EventKind("node_up", Severity::Normal);
const NODE_REMOVED: EventKind = EventKind("node_removed", Severity::Normal);
const FAILOVER: EventKind = EventKind("failover", Severity::Warning);
const RECORDS_LOST: EventKind = EventKind("records_lost", Severity::Critical);
const ROLE_CHANGED: EventKind = EventKind("role_changed", Severity::Normal);
const REPLICA_IN_SYNC: EventKind = EventKind("replica_in_sync", Severity::Normal);
const REPLICA_OUT_OF_SYNC: EventKind = EventKind("replica_out_of_sync", Severity::Warning);
const MOVE_BEGAN: EventKind = EventKind("move_began", Severity::Normal);
const MOVE_CANCELLED: EventKind = EventKind("move_cancelled", Severity::Warning);
const SLOTS_MOVED: EventKind = EventKind("slots_moved", Severity::Normal);
const SETTING_CHANGED: EventKind = EventKind("setting_changed", Severity::Normal);
const VOTERS_CHANGED: EventKind = EventKind("voters_changed", Severity::Normal);
const FORMAT_RAISED: EventKind = EventKind("format_raised", Severity::Normal);
/// A replaced primary has had the keys of its last writes evicted.
pub const KEYS_EVICTED: EventKind = EventKind("keys_evicted", Severity::Warning);
/// A group has evicted all of its records, because it has missed writes to unknown keys.
pub const GROUP_EVICTED: EventKind = EventKind("group_evicted", Severity::Warning);
/// Writes were missed, and their keys are not evicted.
pub const MAYBE_STALE: EventKind = EventKind("maybe_stale", Severity::Critical);
/// Writes may have been missed, and a node of an earlier release cannot tell.
const STALENESS_UNKNOWN: EventKind = EventKind("staleness_unknown", Severity::Warning);

/// All kinds of changes.
pub const EVENT_KINDS: [EventKind; 20] = [
    NODE_JOINED,
    NODE_STOPPED,
    NODE_DOWN,
    NODE_UP,
    NODE_REMOVED,
    FAILOVER,
    RECORDS_LOST,
    ROLE_CHANGED,
    REPLICA_IN_SYNC,
    REPLICA_OUT_OF_SYNC,
    MOVE_BEGAN,
    MOVE_CANCELLED,
    SLOTS_MOVED,
    SETTING_CHANGED,
    VOTERS_CHANGED,
    FORMAT_RAISED,
    KEYS_EVICTED,
    GROUP_EVICTED,
    MAYBE_STALE,
    STALENESS_UNKNOWN,
];

/// A change of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// Its name and severity.
    pub kind: EventKind,
    /// Its sentence.
    pub text: String,
    /// The address of the node that has changed.
    pub node: Option<String>,
    /// The group that has changed. For a move, that is its target.
    pub group: Option<u16>,
}

impl EventKind {
    /// An event that concerns no particular node or group.
    pub fn of_cluster(self, text: String) -> ClusterEvent {
        ClusterEvent { kind: self, text, node: None, group: None }
    }

    /// An event of a group.
    pub fn of_group(self, group: u16, text: String) -> ClusterEvent {
        ClusterEvent { group: Some(group), ..self.of_cluster(text) }
    }

    fn of_node(self, node: &MemberLayout, text: String) -> ClusterEvent {
        ClusterEvent { kind: self, text, node: Some(node.address.clone()), group: node.group }
    }
}

type MembersById<'a> = BTreeMap<u64, &'a MemberLayout>;
type Primaries<'a> = BTreeMap<u16, &'a MemberLayout>;

/// Describes the differences between two topologies, causes first. Others may lie between them.
pub(crate) fn changes(before: &ClusterLayout, after: &ClusterLayout) -> Vec<ClusterEvent> {
    let [old, new]: [MembersById<'_>; 2] =
        [before, after].map(|layout| layout.members.iter().map(|it| (it.id, it)).collect());
    let (members, lost) = (after.members.iter(), lost_groups(before, after));
    let mut events = changes_of_record(&before.record, &after.record, before.epoch);
    events.extend(members.clone().filter_map(|member| change_of_state(&old, member)));
    let mut primaries = before.primaries();
    let sources: Vec<_> = before
        .owners()
        .zip(after.owners())
        .map(|(from, to)| from.filter(|group| to.is_some() && !lost.contains(group)))
        .collect();
    let mut losses = BTreeMap::new();
    for (from, _) in before.owners().zip(&sources).filter(|(_, kept)| kept.is_none()) {
        from.inspect(|group| *losses.entry(*group).or_insert(0) += 1);
    }
    primaries.retain(|group, _| !lost.contains(group));
    for (group, slots) in losses.into_iter().map(|(group, count)| (group, slots(count))) {
        events.push(
            RECORDS_LOST
                .of_group(group, format!("Group {group} was lost, with the records of {slots}.")),
        );
    }
    let is_lossy = after.record.last_takeover > before.record.last_takeover;
    let has_failed = |former: u64| match (new.get(&former), after.epoch > before.epoch + 1) {
        // A primary that hands its role over stays in sync. So does a failed one, for a moment.
        (former, false) => former.is_none_or(|it| !it.is_in_sync || it.has_failed),
        (former, true) => is_lossy || former.is_some_and(|it| it.was_primary),
    };
    events.extend(
        members.clone().filter_map(|it| change_of_role((&old, &primaries), has_failed, it)),
    );
    if is_lossy {
        let failovers = events.iter_mut().filter(|event| event.kind == FAILOVER);
        failovers.for_each(|event| event.text += " The last writes may be lost.");
    }
    let failovers = events.iter().filter(|event| event.kind == FAILOVER);
    let failed_groups = Vec::from_iter(failovers.filter_map(|event| event.group));
    events.extend(unchecked_failovers(before, &failed_groups));
    events.extend(unchecked_returns(before, after));
    let addresses: BTreeSet<&String> = members.map(|member| &member.address).collect();
    for gone in before.members.iter().filter(|it| !addresses.contains(&it.address)) {
        events.push(NODE_REMOVED.of_node(gone, format!("{} was removed.", gone.address)));
    }
    events.extend(changes_of_owners(sources, after));
    events.extend(changes_of_moves(before, after));
    events
}

/// Reports those of `failed_groups` whose former primary will not pass its last writes on.
fn unchecked_failovers(before: &ClusterLayout, failed_groups: &[u16]) -> Vec<ClusterEvent> {
    let primaries = before.primaries();
    let failed = failed_groups.iter().filter_map(|group| primaries.get(group));
    let outdated = failed.filter(|former| before.record.outdated.contains(&former.id));
    let describe = |former: &&MemberLayout| {
        let text = format!(
            "{} is of an earlier release, and does not evict the keys of writes that its \
             successor lacks. They may have stale values.",
            former.address
        );
        STALENESS_UNKNOWN.of_node(former, text)
    };
    outdated.map(describe).collect()
}

/// Reports the listed nodes that return while the cluster cannot notice absent clients.
fn unchecked_returns(before: &ClusterLayout, after: &ClusterLayout) -> Vec<ClusterEvent> {
    let is_outdated = |primary: &&MemberLayout| before.record.outdated.contains(&primary.id);
    if !before.primaries().values().any(is_outdated) {
        return vec![];
    }
    let returned = after.record.listed.difference(&before.record.listed);
    let describe = |member: &MemberLayout| {
        let text = format!(
            "Primaries of an earlier release cannot notice writes that clients have lost while {} \
             was away. If the clients do not skip a dead server, they may read stale values.",
            member.address
        );
        STALENESS_UNKNOWN.of_node(member, text)
    };
    returned.filter_map(|id| after.member(*id)).map(describe).collect()
}

/// The groups whose slots have lost their records. They may have a new owner already, even a new
/// group with the same number.
fn lost_groups(before: &ClusterLayout, after: &ClusterLayout) -> BTreeSet<u16> {
    if after.record.last_loss.is_some_and(|epoch| epoch <= before.epoch) {
        return BTreeSet::new();
    }
    let primaries = after.primaries();
    let heirs = primaries.values().flat_map(|it| [Some(it.id), it.resumed]).flatten();
    let drained = after.members.iter().filter(|it| it.is_up).map(|it| it.id);
    let remaining: BTreeSet<u64> = heirs.chain(drained).collect();
    let holders = before.members.iter().filter(|it| it.role == ShownRole::Primary || it.is_in_sync);
    let kept: BTreeSet<_> =
        holders.filter(|it| remaining.contains(&it.id)).map(|it| it.group).collect();
    before.owners().filter(|group| !kept.contains(group)).flatten().collect()
}

/// `epoch` is that of `before`.
fn changes_of_record(before: &LayoutRecord, after: &LayoutRecord, epoch: u64) -> Vec<ClusterEvent> {
    let author = after.author.as_ref().filter(|(term, _)| *term >= before.settings_term);
    let by = author.map_or(String::new(), |(_, author)| format!(" by {author}"));
    let mut events = vec![];
    for ((name, old), new) in before.settings.iter().zip(after.settings.values()) {
        if old != new {
            events
                .push(SETTING_CHANGED.of_cluster(format!(
                    "The setting {name} was changed from {old} to {new}{by}."
                )));
        }
    }
    if before.format != after.format {
        // The first topology has the oldest format, which every founder can read.
        events.push(FORMAT_RAISED.of_cluster(match epoch {
            1 => format!("The cluster has formed, and uses format {}.", after.format),
            _ => format!("The format rose from {} to {}.", before.format, after.format),
        }));
    }
    if before.voters != after.voters {
        let names = Vec::from_iter(after.voters.iter().cloned()).join(", ");
        events.push(VOTERS_CHANGED.of_cluster(format!("The voters are now {names}.")));
    }
    events
}

fn change_of_state(before: &MembersById<'_>, member: &MemberLayout) -> Option<ClusterEvent> {
    let (kind, what) = match (before.get(&member.id).map(|old| old.is_up), member.is_up) {
        (None, true) if member.resumed.is_some() => (NODE_UP, "restarted with its records"),
        (None, true) => (NODE_JOINED, "joined the cluster"),
        (Some(true), false) if member.has_exited => (NODE_STOPPED, "was stopped"),
        (Some(true), false) => (NODE_DOWN, "went down"),
        (Some(false), true) => (NODE_UP, "is up again"),
        _ => return None,
    };
    let event = kind.of_node(member, format!("{} {what}.", member.address));
    // A node that is down may have left its group already.
    Some(ClusterEvent { group: event.group.or_else(|| before.get(&member.id)?.group), ..event })
}

fn change_of_role(
    (before, primaries): (&MembersById<'_>, &Primaries<'_>),
    has_failed: impl Fn(u64) -> bool,
    member: &MemberLayout,
) -> Option<ClusterEvent> {
    let (name, group) = (&member.address, member.group.filter(|_| member.is_up)?);
    if member.role == ShownRole::Replica {
        let was_in_sync = before.get(&member.id).is_some_and(|old| old.is_in_sync);
        return match (was_in_sync, member.is_in_sync) {
            (false, true) => Some(
                REPLICA_IN_SYNC.of_node(member, format!("{name} is in sync with group {group}.")),
            ),
            (true, false) => Some(
                REPLICA_OUT_OF_SYNC
                    .of_node(member, format!("{name} is no longer in sync with group {group}.")),
            ),
            _ => None,
        };
    }
    let Some(former) = primaries.get(&group) else {
        return Some(ROLE_CHANGED.of_node(member, format!("{name} formed group {group}.")));
    };
    let text = format!("{name} took over group {group} from {}", former.address);
    let was_planned = !has_failed(former.id);
    (former.id != member.id && member.resumed != Some(former.id)).then(|| match was_planned {
        true => ROLE_CHANGED.of_node(member, format!("{text}, as planned.")),
        false => FAILOVER.of_node(member, format!("Failover: {text}.")),
    })
}

/// `sources` has the former group of each slot that has kept its records.
fn changes_of_owners(sources: Vec<Option<u16>>, after: &ClusterLayout) -> Vec<ClusterEvent> {
    let mut counts = BTreeMap::new();
    for owners in sources.into_iter().zip(after.owners()).filter(|(from, to)| from != to) {
        *counts.entry(owners).or_insert(0) += 1;
    }
    let describe =
        |(owners, count)| {
            let slots = slots(count);
            Some(match owners {
                (Some(from), Some(to)) => SLOTS_MOVED
                    .of_group(to, format!("{slots} moved from group {from} to group {to}.")),
                (None, Some(to)) => SLOTS_MOVED
                    .of_group(to, format!("Group {to} took over {slots} without records.")),
                (_, None) => return None,
            })
        };
    counts.into_iter().filter_map(describe).collect()
}

fn changes_of_moves(before: &ClusterLayout, after: &ClusterLayout) -> Vec<ClusterEvent> {
    let has =
        |layout: &ClusterLayout, number| layout.moves.iter().any(|other| other.number == number);
    let changed = before.moves.iter().chain(&after.moves).filter_map(|moving| {
        let (kind, what) = match (has(before, moving.number), has(after, moving.number)) {
            (false, true) => (MOVE_BEGAN, "began"),
            (true, false) if after.owners().nth(moving.first.into())? != Some(moving.to) => {
                (MOVE_CANCELLED, "was cancelled")
            }
            _ => return None,
        };
        let (slots, from, to) = (slots(moving.count), moving.from, moving.to);
        Some(
            kind.of_group(to, format!("A move of {slots} from group {from} to group {to} {what}.")),
        )
    });
    changed.collect()
}
