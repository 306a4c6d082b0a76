//! Delays the hand-overs between two groups after one was cancelled.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{GroupId, Time};
use crate::timing;
use crate::topology::{Topology, Transfer};

/// Cancelled hand-overs, by source and target.
#[derive(Clone, Debug, Default)]
pub(crate) struct HandoverRetries(BTreeMap<(GroupId, GroupId), Retry>);

#[derive(Clone, Debug)]
struct Retry {
    failures: u32,
    not_before: Time,
}

impl HandoverRetries {
    /// A cancelled hand-over is not tried again at once. Others may begin meanwhile. The command of
    /// an operator ends all such waits.
    pub fn learn(&mut self, old: &Topology, new: &Topology, now: Time) {
        if old.settings_term != new.settings_term {
            return self.0.clear();
        }
        let kept: BTreeSet<u64> = new.handovers.iter().map(|it| it.number).collect();
        for handover in old.handovers.iter().filter(|old| !kept.contains(&old.number)) {
            let (groups, is_done) = match handover.transfer {
                Transfer::Slots { source: None, .. } => continue,
                Transfer::Slots { range, source: Some(source), target, .. } => {
                    ((source, target), new.slots.owner(range.first) == Some(target))
                }
                Transfer::Role { group, target } => {
                    ((group, group), new.group(group).is_some_and(|group| group.primary == target))
                }
            };
            if is_done {
                self.0.remove(&groups);
                continue;
            }
            let retry = self.0.entry(groups).or_insert(Retry { failures: 0, not_before: now });
            let wait = timing::HANDOVER_RETRY * 2_u32.pow(retry.failures.min(6));
            retry.not_before = now + wait.min(timing::HANDOVER_RETRY_MAX);
            retry.failures += 1;
        }
        self.0.retain(|(source, target), _| new.group(*source).and(new.group(*target)).is_some());
    }

    pub fn allows(&self, groups: (GroupId, GroupId), now: Time) -> bool {
        self.0.get(&groups).is_none_or(|retry| now >= retry.not_before)
    }
}
