//! Notes on groups whose commands stay away, that have lately evicted their records, or that may
//! return stale ones.

use super::ClusterHealth::Healthy;
use super::{ClusterProblem, Sight};
use crate::staleness::StaleCause;

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    [absent_clients(sight), stale_groups(sight)].into_iter().flatten().collect()
}

fn absent_clients(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let heartbeats = sight.node.observations().recent_heartbeats(sight.now);
    let lacking = heartbeats.filter(|heartbeat| heartbeat.fields.lacks_clients());
    let groups = lacking.filter_map(|heartbeat| sight.topology.led_by(heartbeat.node));
    let notes = groups.map(|group| {
        let text = format!(
            "the listed node of group {} is down, and its clients have not failed over to another \
             node, so they get no hits from the replica",
            group.id.0
        );
        ClusterProblem::new(Healthy, "clients_stay_away", text, StaleCause::AbsentClients.advice())
    });
    notes.collect()
}

fn stale_groups(sight: &Sight<'_>) -> Vec<ClusterProblem> {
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
