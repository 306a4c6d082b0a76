//! `ringctl cluster hot`: the busiest slots and keys of all nodes, and where reads come from.

use std::cmp::Reverse;
use std::time::Duration;

use ringcache_cluster::{RequestRate, status};
use ringcache_monitor::admin::{
    ClusterHotEntry, ClusterHotReport, HotEntry, HotQuery, HotRanking, HotReport,
};
use ringcache_monitor::report::ReadOrigins;

use super::{ClusterContext, snapshot};
use crate::admin::AdminError;
use crate::admin::members::ask_each;

/// Length of each list.
const LIMIT: usize = 10;
const REPLY_TIME_MAX: Duration = Duration::from_secs(3);

/// Asks all primaries, and all other nodes that are up, at the same time. Those that do not answer
/// are named in the result.
pub(in crate::admin) fn hot(
    ClusterContext { cluster, members, .. }: ClusterContext<'_>,
    own_report: &(dyn Fn(usize) -> Result<HotReport, AdminError> + Sync),
) -> Result<ClusterHotReport, AdminError> {
    let (topology, _) = snapshot(cluster)?;
    let own = status::address(&topology, cluster.call(|node, _| node.id())?);
    let asked = topology.nodes.iter().filter(|it| it.is_up || topology.led_by(it.id).is_some());
    let nodes = asked.filter_map(|member| status::address(&topology, member.id));
    let report_of = move |node| match Some(node) == own {
        true => own_report(LIMIT),
        false => members.ask(node, &HotQuery(LIMIT), REPLY_TIME_MAX),
    };
    let (mut reports, mut errors) = (Vec::new(), Vec::new());
    for (node, result) in ask_each(nodes, report_of) {
        match result {
            Ok(report) => reports.push((node, report)),
            Err(reason) => errors.push(format!("{node}: {reason}")),
        }
    }
    let groups = topology.groups.len();
    Ok(ClusterHotReport {
        reads: reports.iter().filter_map(|(_, report)| report.reads).reduce(ReadOrigins::plus),
        slots: ranking(&reports, groups, |report| &report.slots, |entry| &mut entry.slot),
        keys: ranking(&reports, groups, |report| &report.keys, |entry| &mut entry.key),
        errors,
    })
}

fn rate(requests: f64, bytes: f64) -> RequestRate {
    RequestRate { requests: requests as u64, bytes: bytes as u64 }
}

/// The entries with the highest cost. `name` selects the field for their names.
fn ranking(
    reports: &[(&str, HotReport)],
    groups: usize,
    list: fn(&HotReport) -> &HotRanking,
    name: fn(&mut ClusterHotEntry) -> &mut Option<String>,
) -> Vec<ClusterHotEntry> {
    let totals = reports.iter().map(|(_, all)| rate(all.requests_per_second, all.bytes_per_second));
    let total = totals.map(|total| total.cost() as f64).sum::<f64>().max(1.0);
    let mut entries: Vec<(&str, &HotEntry, RequestRate)> = Vec::new();
    for (node, report) in reports {
        let HotRanking { by_requests, by_bytes } = list(report);
        let all =
            by_requests.iter().chain(by_bytes.iter().filter(|entry| !by_requests.contains(entry)));
        entries.extend(
            all.map(|entry| {
                (*node, entry, rate(entry.requests_per_second, entry.bytes_per_second))
            }),
        );
    }
    entries.sort_by_key(|(.., rate)| Reverse(rate.cost()));
    let describe = |(node, entry, rate): (&str, &HotEntry, RequestRate)| {
        let share = rate.cost() as f64 / total;
        let is_too_hot = rate.cost() >= RequestRate::BUSY_COST && share * groups as f64 > 1.0;
        let mut described = ClusterHotEntry {
            node: node.to_owned(),
            requests_per_second: rate.requests,
            bytes_per_second: rate.bytes,
            memory_bytes: entry.memory_bytes,
            percent: (1000.0 * share).round() / 10.0,
            is_too_hot,
            ..ClusterHotEntry::default()
        };
        *name(&mut described) = Some(entry.name.clone());
        described
    };
    entries.into_iter().take(LIMIT).map(describe).collect()
}
