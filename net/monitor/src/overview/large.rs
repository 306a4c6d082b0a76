//! What the overview shows of a cluster that is too large to collect the reports of all nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::events::{Notice, Severity};
use crate::layout::{ClusterLayout, MemberCondition, MemberLayout, ShownRole};

/// Up to this size, all nodes are shown.
pub const SHOWN_NODES_MAX: usize = 64;
/// In a larger cluster: the number of busy nodes that are shown, and that of nodes with problems.
pub const SELECTED_NODES_MAX: usize = 32;

impl ClusterLayout {
    /// Whether only some nodes are shown.
    pub fn is_large(&self) -> bool {
        self.members.len() > SHOWN_NODES_MAX
    }

    /// The nodes whose reports are worth collecting in a large cluster.
    pub fn busiest(&self) -> impl Iterator<Item = &MemberLayout> {
        let mut up: Vec<_> = self.members.iter().filter(|member| member.is_up).collect();
        up.sort_by_key(|member| (Reverse(member.requests), member.role != ShownRole::Primary));
        up.into_iter().take(SELECTED_NODES_MAX)
    }

    /// The first nodes that need attention. Those that have a role come first.
    pub(super) fn troubled(&self) -> impl Iterator<Item = &MemberLayout> {
        let is_troubled = |it: &&MemberLayout| {
            it.condition != MemberCondition::Working
                || it.role == ShownRole::Replica && !it.is_in_sync
        };
        let mut troubled: Vec<_> = self.members.iter().filter(is_troubled).collect();
        troubled.sort_by_key(|member| member.role);
        troubled.into_iter().take(SELECTED_NODES_MAX)
    }

    /// Says what the figures cover, and gives the totals of each zone.
    pub(super) fn summary(&self, answering: usize) -> Vec<Notice> {
        let mut zones = BTreeMap::<Option<&str>, Vec<&MemberLayout>>::new();
        self.members.iter().for_each(|it| zones.entry(it.zone.as_deref()).or_default().push(it));
        let totals = zones.iter().take(SELECTED_NODES_MAX).map(|(zone, all)| {
            let up = all.iter().filter(|member| member.condition != MemberCondition::Down);
            let primaries = up.clone().filter(|member| member.role == ShownRole::Primary);
            format!(
                "{}: {} of {} nodes are up. {} primaries have {:.1} MB and {} requests/s.",
                zone.map_or("Without a zone".to_owned(), |zone| format!("Zone {zone}")),
                up.count(),
                all.len(),
                primaries.clone().count(),
                primaries.clone().map(|member| member.record_bytes).sum::<u64>() as f64 / 1e6,
                primaries.map(|member| member.requests).sum::<u64>(),
            )
        });
        let scope = format!(
            "The other figures, the charts and the hot keys cover {answering} of {} nodes: this \
             one and the busiest.",
            self.members.len()
        );
        totals.chain([scope]).map(|text| Severity::Normal.notice(text)).collect()
    }
}
