//! Turns the changes of a cluster's topology into sentences for operators.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::layout::{ClusterLayout, MemberLayout, ShownRole};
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

type MembersById<'a> = BTreeMap<u64, &'a MemberLayout>;

/// Describes the differences between two topologies, causes first.
pub(crate) fn changes(before: &ClusterLayout, after: &ClusterLayout) -> Vec<Notice> {
    let [old, new]: [MembersById<'_>; 2] =
        [before, after].map(|layout| layout.members.iter().map(|it| (it.id, it)).collect());
    let (members, primaries) = (after.members.iter(), before.primaries());
    let mut notices: Vec<Notice> =
        members.clone().filter_map(|member| change_of_state(&old, member)).collect();
    notices.extend(members.clone().filter_map(|it| change_of_role((&old, &primaries), &new, it)));
    let addresses: BTreeSet<&String> = members.map(|member| &member.address).collect();
    for gone in &before.members {
        if !addresses.contains(&gone.address) {
            notices.push(Severity::Normal.notice(format!("{} was removed.", gone.address)));
        }
    }
    notices.extend(changes_of_owners(before, after));
    notices.extend(changes_of_moves(before, after));
    notices
}

fn change_of_state(before: &MembersById<'_>, member: &MemberLayout) -> Option<Notice> {
    let (severity, what) = match (before.get(&member.id).map(|old| old.is_up), member.is_up) {
        (None, true) => (Severity::Normal, "joined the cluster"),
        (Some(true), false) => (Severity::Warning, "went down"),
        (Some(false), true) => (Severity::Normal, "is up again"),
        _ => return None,
    };
    Some(severity.notice(format!("{} {what}.", member.address)))
}

fn change_of_role(
    (before, primaries): (&MembersById<'_>, &BTreeMap<u16, &MemberLayout>),
    after: &MembersById<'_>,
    member: &MemberLayout,
) -> Option<Notice> {
    let (name, group) = (&member.address, member.group.filter(|_| member.is_up)?);
    if member.role == ShownRole::Replica {
        let was_in_sync = before.get(&member.id).is_some_and(|old| old.is_in_sync);
        return match (was_in_sync, member.is_in_sync) {
            (false, true) => {
                Some(Severity::Normal.notice(format!("{name} is in sync with group {group}.")))
            }
            (true, false) => Some(
                Severity::Warning
                    .notice(format!("{name} is no longer in sync with group {group}.")),
            ),
            _ => None,
        };
    }
    let Some(former) = primaries.get(&group) else {
        return Some(Severity::Normal.notice(format!("{name} formed group {group}.")));
    };
    let text = format!("{name} took over group {group} from {}", former.address);
    // A primary that hands its role over stays in sync. So does a failed one, for a moment.
    let was_planned = after.get(&former.id).is_some_and(|it| it.is_in_sync && !it.has_failed);
    (former.id != member.id).then(|| match was_planned {
        true => Severity::Normal.notice(format!("{text}, as planned.")),
        false => Severity::Warning.notice(format!("Failover: {text}.")),
    })
}

fn changes_of_owners(before: &ClusterLayout, after: &ClusterLayout) -> Vec<Notice> {
    let mut counts = BTreeMap::new();
    for owners in before.owners().zip(after.owners()).filter(|(from, to)| from != to) {
        *counts.entry(owners).or_insert(0) += 1;
    }
    let describe =
        |(owners, count)| {
            let slots = slots(count);
            Some(match owners {
                (Some(from), Some(to)) => Severity::Normal
                    .notice(format!("{slots} moved from group {from} to group {to}.")),
                (None, Some(to)) => Severity::Normal
                    .notice(format!("Group {to} took over {slots} without records.")),
                (Some(from), None) => Severity::Critical
                    .notice(format!("Group {from} was lost, with the records of {slots}.")),
                (None, None) => return None,
            })
        };
    counts.into_iter().filter_map(describe).collect()
}

fn changes_of_moves(before: &ClusterLayout, after: &ClusterLayout) -> Vec<Notice> {
    let has =
        |layout: &ClusterLayout, number| layout.moves.iter().any(|other| other.number == number);
    let changed = before.moves.iter().chain(&after.moves).filter_map(|moving| {
        let (severity, what) = match (has(before, moving.number), has(after, moving.number)) {
            (false, true) => (Severity::Normal, "began"),
            (true, false) if after.owners().nth(moving.first.into())? != Some(moving.to) => {
                (Severity::Warning, "was cancelled")
            }
            _ => return None,
        };
        let (slots, from, to) = (slots(moving.count), moving.from, moving.to);
        Some(severity.notice(format!("A move of {slots} from group {from} to group {to} {what}.")))
    });
    changed.collect()
}
