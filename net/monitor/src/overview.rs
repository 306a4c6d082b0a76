//! The state of a whole cluster at one moment: everything that the page and `ringctl top` show.

mod charts;
mod hot;
mod large;
mod reports;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::events::{Event, Notice, Severity};
use crate::history::Sample;
use crate::layout::{ClusterLayout, MemberCondition, MemberLayout, ShownRole};
use crate::report::{EVENTS_MAX, MonitorReport, NodeSummary, second};
pub use charts::ChartQuery;
pub(crate) use charts::Charts;
use hot::HotPrefix;
pub(crate) use hot::HotRow;
pub use hot::{HOT_ROWS, REPORTED_PREFIXES};
pub use large::{SELECTED_NODES_MAX, SHOWN_NODES_MAX};
pub use reports::CollectedReports;

/// Nodes learn of a change of the topology within this time of each other.
const SAME_EVENT_MILLIS: u64 = 5000;

/// A cluster, or a single node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// Unix seconds.
    pub(crate) time: u32,
    pub(crate) this_node: String,
    pub(crate) cluster: Option<ClusterLayout>,
    /// `None` without `--cluster`, and from older nodes.
    pub(crate) verdict: Option<ShownVerdict>,
    /// Sorted by severity, highest first.
    pub(crate) problems: Vec<Notice>,
    /// The last second of all nodes together.
    pub(crate) totals: BTreeMap<String, f64>,
    /// The records of the answering nodes, without replicas and copies that a move has made.
    #[serde(default)]
    pub(crate) records: u64,
    /// The locks of the answering primaries. A lock that is being moved can count twice.
    #[serde(default)]
    pub(crate) locks: u64,
    /// By group, primaries first.
    pub(crate) nodes: Vec<NodeRow>,
    /// `None` if this node does not reveal keys.
    pub(crate) hot_keys: Option<Vec<HotRow>>,
    /// `None` like `hot_keys`, and from older nodes.
    pub(crate) hot_prefixes: Option<Vec<HotPrefix>>,
    pub(crate) hot_slots: Vec<HotRow>,
    /// The newest first.
    pub(crate) events: Vec<Event>,
    pub(crate) charts: Charts,
}

/// The verdict of `ringctl cluster status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ShownVerdict {
    /// The state in one word.
    pub health: String,
    /// The urgency of that state.
    pub severity: Severity,
    /// Which keys fail now.
    pub summary: String,
    /// What one more failure would cost.
    pub risk: String,
    /// Each with its advice. The overview lists them together with those of single nodes.
    #[serde(skip)]
    pub problems: Vec<(Severity, String)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeRow {
    pub address: String,
    pub role: ShownRole,
    pub group: Option<u16>,
    pub zone: Option<String>,
    /// One or two words.
    pub state: Notice,
    /// `None` if the node does not answer. `figures` is then empty.
    pub facts: Option<NodeSummary>,
    pub figures: BTreeMap<String, f64>,
}

impl Overview {
    /// Encodes the overview as JSON.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("plain data")
    }

    /// The same JSON as a value.
    pub fn to_json(&self) -> Value {
        serde_json::from_str(&self.encode()).expect("it is JSON")
    }

    /// Reads the result of [`Overview::to_json`].
    pub fn decode(json: Value) -> Result<Self, serde_json::Error> {
        serde_json::from_value(json)
    }
}

impl CollectedReports {
    /// Combines the reports as the node with the address `this_node` sees them.
    pub fn overview(
        &self,
        this_node: &str,
        mut cluster: Option<ClusterLayout>,
        verdict: Option<ShownVerdict>,
        query: &ChartQuery,
    ) -> Overview {
        let own = self.0.get(this_node).map(|node| &node.report);
        for moving in cluster.iter_mut().flat_map(|cluster| &mut cluster.moves) {
            let reported = self.answering().flat_map(|(_, report)| &report.moves);
            let mut same = reported.filter(|other| other.number == moving.number);
            moving.progress = moving.progress.or_else(|| same.find_map(|other| other.progress));
        }
        let nodes = self.rows(this_node, cluster.as_ref());
        let mut totals = Sample::default();
        let latest = self.answering().filter_map(|(_, report)| report.history.latest());
        latest.for_each(|sample| totals.add(sample, 1.0));
        let primaries = nodes.iter().filter(|row| row.role == ShownRole::Primary);
        let shows_keys = own.is_some_and(|own| own.hot.keys.is_some());
        let mut problems = self.problems(verdict.as_ref(), &nodes);
        let large = cluster.iter().filter(|cluster| cluster.is_large());
        problems.extend(large.flat_map(|cluster| cluster.summary(self.answering().count())));
        Overview {
            time: own.map_or(0, |own| second(own.millis)),
            this_node: this_node.to_owned(),
            problems,
            totals: charts::figures(&totals),
            records: self.records(cluster.as_ref(), &nodes),
            locks: primaries.filter_map(|row| Some(row.facts.as_ref()?.locks)).sum(),
            hot_keys: shows_keys
                .then(|| self.hottest(|report| report.hot.keys.clone().unwrap_or_default())),
            hot_prefixes: shows_keys.then(|| self.hottest_prefixes()),
            hot_slots: self.hottest(|report| report.hot.slots.clone()),
            events: self.events(own),
            charts: self.charts(query),
            cluster,
            verdict,
            nodes,
        }
    }

    fn rows(&self, this_node: &str, cluster: Option<&ClusterLayout>) -> Vec<NodeRow> {
        let Some(cluster) = cluster else {
            let role = self.0.get(this_node).map(|node| node.report.facts.role).unwrap_or_default();
            let address = this_node.to_owned();
            return vec![self.row(&MemberLayout {
                address,
                role,
                is_up: true,
                ..MemberLayout::default()
            })];
        };
        let troubled: BTreeSet<u64> = cluster.troubled().map(|member| member.id).collect();
        let is_shown = |it: &&MemberLayout| {
            !cluster.is_large() || troubled.contains(&it.id) || self.0.contains_key(&it.address)
        };
        let mut rows: Vec<_> =
            cluster.members.iter().filter(is_shown).map(|it| self.row(it)).collect();
        rows.sort_by_key(|row| (row.group.is_none(), row.group, row.role));
        rows
    }

    fn row(&self, member: &MemberLayout) -> NodeRow {
        let is_down = member.condition == MemberCondition::Down;
        let collected = self.0.get(&member.address).filter(|_| member.is_up && !is_down);
        let report = collected.filter(|node| node.error.is_none()).map(|node| &node.report);
        let is_unready = report.is_some_and(|report| report.facts.unready.is_some());
        let state = match member.role {
            _ if is_down => Severity::Critical.notice("down"),
            _ if member.condition == MemberCondition::Blocked => {
                Severity::Critical.notice("blocked")
            }
            _ if member.condition == MemberCondition::NotServing => {
                Severity::Critical.notice("failing")
            }
            _ if collected.is_some() && report.is_none() => Severity::Warning.notice("no answer"),
            ShownRole::Replica if member.is_in_sync => Severity::Normal.notice("in sync"),
            ShownRole::Replica if member.group.is_some() => Severity::Warning.notice("catching up"),
            _ if is_unready => Severity::Warning.notice("not ready"),
            ShownRole::Replica => Severity::Normal.notice("in sync"),
            ShownRole::Spare | ShownRole::Witness | ShownRole::Unknown => {
                Severity::Normal.notice("up")
            }
            _ => Severity::Normal.notice("serving"),
        };
        NodeRow {
            address: member.address.clone(),
            role: member.role,
            group: member.group,
            zone: member.zone.clone(),
            state,
            facts: report.map(|report| report.facts.clone()),
            figures: report
                .and_then(|report| report.history.latest())
                .map(charts::figures)
                .unwrap_or_default(),
        }
    }

    /// The problems of the verdict, and those that only the reports of the nodes show.
    fn problems(&self, verdict: Option<&ShownVerdict>, nodes: &[NodeRow]) -> Vec<Notice> {
        let judged = verdict.iter().flat_map(|verdict| &verdict.problems);
        let mut problems: Vec<_> = judged.map(|(severity, text)| severity.notice(text)).collect();
        for row in nodes.iter().filter(|row| row.state.severity == Severity::Warning) {
            let error = self.0.get(&row.address).and_then(|node| node.error.as_ref());
            let unready = row.facts.as_ref().and_then(|facts| facts.unready.as_ref());
            let what = match (error, unready) {
                (Some(error), _) => format!("sends no figures: {error}"),
                (_, Some(reason)) => format!("is not ready: {reason}"),
                _ => continue,
            };
            let text =
                format!("{} {what}. Advice: run `ringctl status` on that node.", row.address);
            problems.push(Severity::Warning.notice(text));
        }
        // A failure often has the same effect on all nodes.
        let mut affected = BTreeMap::<(&str, Severity, &str), Vec<&str>>::new();
        for (address, report) in self.answering() {
            for problem in &report.problems {
                affected
                    .entry((&problem.text, problem.severity, problem.advice()))
                    .or_default()
                    .push(address);
            }
        }
        problems.extend(affected.iter().map(|((text, severity, advice), nodes)| {
            let subject = match nodes[..] {
                [node] => node.to_owned(),
                _ => format!("Each of {} nodes", nodes.len()),
            };
            severity.notice(format!("{subject} {text} Advice: {advice}."))
        }));
        problems.sort_by_key(|problem| Reverse(problem.severity));
        problems
    }

    fn records(&self, cluster: Option<&ClusterLayout>, nodes: &[NodeRow]) -> u64 {
        let originals = nodes.iter().filter_map(|row| {
            let all = row.facts.as_ref()?.records;
            let Some(cluster) = cluster else { return Some(all as f64) };
            let slots = cluster.slots_of(row.group);
            // The reports differ in age, so all slots are counted by this node's topology.
            let per_slot = self.0.get(&row.address)?.report.records_per_slot;
            let owned = per_slot.map_or(all as f64, |records| records * f64::from(slots));
            (row.role == ShownRole::Primary && slots > 0).then_some(owned.min(all as f64))
        });
        originals.sum::<f64>().round() as u64
    }

    fn events(&self, own: Option<&MonitorReport>) -> Vec<Event> {
        let mut events = own.map(|own| self.cluster_events(own)).unwrap_or_default();
        let mut of_nodes: Vec<(&String, &Event)> = Vec::new();
        for (address, node) in &self.0 {
            of_nodes.extend(node.report.own_events.iter().map(|event| (address, event)));
        }
        of_nodes.sort_by_key(|(_, event)| Reverse(event.millis));
        events.extend(of_nodes.iter().take(EVENTS_MAX).map(
            |(address, Event { millis, notice })| Event {
                millis: *millis,
                notice: notice.severity.notice(format!("{address} {}", notice.text)),
            },
        ));
        events.sort_by_key(|event| Reverse(event.millis));
        events.truncate(EVENTS_MAX);
        events
    }

    /// The changes that this node has seen, and earlier ones that the oldest node has seen.
    fn cluster_events(&self, own: &MonitorReport) -> Vec<Event> {
        let first_seen = own.cluster_events.front().map_or(own.millis, |event| event.millis);
        let is_known = |event: &Event| {
            let mut same = own.cluster_events.iter().filter(|seen| seen.notice == event.notice);
            same.any(|seen| seen.millis.abs_diff(event.millis) < SAME_EVENT_MILLIS)
        };
        let reports = self.0.values().map(|node| &node.report);
        let oldest = reports.min_by_key(|report| {
            report.cluster_events.front().map_or(u64::MAX, |event| event.millis)
        });
        let earlier = oldest.into_iter().flat_map(|report| &report.cluster_events);
        let earlier = earlier.filter(|event| event.millis < first_seen && !is_known(event));
        earlier.chain(&own.cluster_events).cloned().collect()
    }
}
