//! Notes on groups that have lately evicted their records, or may return stale ones.

use super::ClusterHealth::Healthy;
use super::{ClusterProblem, Sight};

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let heartbeats = sight.node.observations().recent_heartbeats(sight.now);
    let notes = heartbeats.filter_map(|heartbeat| {
        let (stale, age) = heartbeat.fields.stale_group()?;
        let group = sight.topology.group_of(heartbeat.node)?.id;
        let kind = if stale.is_evicted { "group_evicted" } else { "maybe_stale" };
        let when = match age.as_secs() / 60 {
            0 => "within the last minute".to_owned(),
            minutes => format!("{minutes} min ago"),
        };
        let text = format!("{} ({when})", stale.describe(group.0));
        Some(ClusterProblem::new(Healthy, kind, text, stale.cause.advice()))
    });
    notes.collect()
}
