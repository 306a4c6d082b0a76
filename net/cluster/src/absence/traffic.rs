//! Predicts the commands of a group from those of the other groups.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::{GroupId, NodeId};
use crate::staleness::CommandCounts;
use crate::topology::Topology;

/// Traffic loses half of its weight in the usual rates after this time.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// The commands of some period.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// Those of the watched group.
    pub own: u64,
    others: BTreeMap<GroupId, u64>,
    /// Those of any group that have deleted or changed a value.
    pub invalidations: u64,
    /// The reads from hot-key caches, whose groups are unknown.
    cached: u64,
}

impl Traffic {
    pub fn add_own(&mut self, now: CommandCounts, before: CommandCounts) {
        self.own += now.commands.saturating_sub(before.commands);
        self.add_any(now, before);
    }

    pub fn add_other(&mut self, group: GroupId, now: CommandCounts, before: CommandCounts) {
        *self.others.entry(group).or_default() += now.commands.saturating_sub(before.commands);
        self.add_any(now, before);
    }

    fn add_any(&mut self, now: CommandCounts, before: CommandCounts) {
        self.invalidations += now.invalidations.saturating_sub(before.invalidations);
        self.cached += now.cached.saturating_sub(before.cached);
    }

    /// Like [`Traffic::add_other`], while this group has no live primary. Its commands can only
    /// fail then, and those of proxies fail where no node counts them.
    pub fn add_witness(&mut self, group: GroupId, now: CommandCounts, before: CommandCounts) {
        let relayed = now.relayed.saturating_sub(before.relayed);
        self.add_other(group, now, CommandCounts { commands: before.commands + relayed, ..before });
        self.own += now.failed.saturating_sub(before.failed);
    }

    pub fn add(&mut self, later: &Self) {
        self.own += later.own;
        self.invalidations += later.invalidations;
        self.cached += later.cached;
        for (group, commands) in &later.others {
            *self.others.entry(*group).or_default() += commands;
        }
    }

    /// The ratio of the watched group's commands to those of the others, if these have got at least
    /// `others_min`.
    pub fn share(&self, others_min: f64) -> Option<f64> {
        (self.of_others() >= others_min).then(|| self.own as f64 / self.of_others())
    }

    fn of_others(&self) -> f64 {
        self.others.values().sum::<u64>() as f64
    }
}

/// The traffic of the last minutes without an outage.
#[derive(Debug, Default)]
pub(super) struct Usual {
    own: f64,
    others: f64,
    cached: f64,
    seconds: f64,
}

impl Usual {
    pub fn add(&mut self, traffic: &Traffic, time: Duration) {
        let weight = 0.5_f64.powf(time.div_duration_f64(HALF_LIFE));
        self.own = weight * self.own + traffic.own as f64;
        self.others = weight * self.others + traffic.of_others();
        self.cached = weight * self.cached + traffic.cached as f64;
        self.seconds = weight * self.seconds + time.as_secs_f64();
    }

    /// The commands of the watched group in `traffic`. If clients skip its listed node, the hot-key
    /// caches of the other nodes answer some of them, so a rise of such reads counts too.
    pub fn arrived(&self, traffic: &Traffic) -> f64 {
        let usual_cached = traffic.of_others() * self.cached / self.others.max(1.0);
        traffic.own as f64 + (traffic.cached as f64 - usual_cached).max(0.0)
    }

    /// The commands of the watched group per second.
    pub fn rate(&self) -> f64 {
        self.own / self.seconds.max(1.0)
    }

    /// The ratio of the watched group's commands to those of the others, if these have got any.
    pub fn share(&self) -> Option<f64> {
        (self.others >= 1.0).then(|| self.own / self.others)
    }
}

/// The slots of the watched group, and of those that clients can reach.
#[derive(Debug)]
pub(super) struct Shares {
    pub group: GroupId,
    slots: u16,
    reachable: Vec<(GroupId, u16)>,
}

impl Shares {
    /// `listed` has the node of each entry of the clients' list, if it is up.
    pub fn of(group: GroupId, topology: &Topology, listed: &[Option<NodeId>]) -> Self {
        let groups = listed.iter().flatten().filter_map(|node| topology.group_of(*node));
        let others = groups.map(|other| other.id).filter(|other| *other != group);
        let reachable = others.map(|other| (other, topology.slots.count(Some(other))));
        let reachable = reachable.filter(|(_, slots)| *slots > 0).collect();
        Self { group, slots: topology.slots.count(Some(group)), reachable }
    }

    /// The commands that the group should have got: the lower of what its slots and its `share`
    /// predict. So neither a hot key that ends nor an uneven load looks like missing commands.
    pub fn predict(
        &self,
        traffic: &Traffic,
        share: Option<f64>,
        is_heard: impl Fn(GroupId) -> bool,
    ) -> f64 {
        let heard = self.reachable.iter().filter(|(group, _)| is_heard(*group));
        let mut rates = Vec::from_iter(heard.map(|(group, slots)| {
            traffic.others.get(group).map_or(0.0, |commands| *commands as f64) / f64::from(*slots)
        }));
        rates.sort_by(f64::total_cmp);
        // The lower median, because a hot key that begins raises the rate of one group.
        let per_slot = rates.get(rates.len().saturating_sub(1) / 2).copied().unwrap_or(0.0);
        let by_slots = per_slot * f64::from(self.slots);
        share.map_or(by_slots, |share| by_slots.min(share * traffic.of_others()))
    }
}
