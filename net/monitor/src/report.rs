//! Records a node's history and events, and builds the report from which any node of the cluster
//! creates its overview.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::events::{self, ClusterEvent, Event, Notice, Severity};
use crate::history::{ChartPeriod, Sample, SampleHistory};
use crate::latency::LatencySums;
use crate::layout::{ClusterLayout, ShownRole, SlotMove};
use crate::memory::FlashUsage;

/// Events that are kept in each list, and that an overview shows.
pub(crate) const EVENTS_MAX: usize = 50;

/// The counters of a node since its start, and its present state.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the names are those of `stats`, or say what is counted")]
pub struct NodeReading {
    pub hits: u64,
    pub misses: u64,
    pub copy_reads: u64,
    pub replica_reads: u64,
    pub other_zone_reads: u64,
    pub forwarded: u64,
    pub writes: u64,
    pub evictions: u64,
    pub flushes: u64,
    pub writes_refused: u64,
    pub writes_in_doubt: u64,
    pub store_no_memory: u64,
    pub forward_errors: u64,
    pub rejected_connections: u64,
    pub damaged_records: u64,
    pub differing_moves: u64,
    pub flash_errors: u64,
    pub flash_skipped: u64,
    pub cpu_micros: u64,
    pub memory_bytes: u64,
    pub limit_bytes: u64,
    pub lag_millis: u64,
    pub latency: LatencySums,
    pub facts: NodeSummary,
}

/// The current state of a node, without history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSummary {
    /// Ringcache's version.
    pub version: String,
    /// Its role in replication.
    pub role: ShownRole,
    /// Time since the start.
    pub uptime_seconds: u64,
    /// Worker threads.
    pub workers: u16,
    /// Connected clients.
    pub connections: u64,
    /// Live records.
    pub records: u64,
    /// The locks among them.
    pub locks: u64,
    /// With a flash tier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flash: Option<FlashUsage>,
    /// Why `/readyz?scope=node` fails.
    pub unready: Option<String>,
    /// Whether that is because a worker is blocked; `None` from older nodes.
    pub is_blocked: Option<bool>,
}

impl NodeSummary {
    /// Whether a worker is blocked.
    pub fn has_blocked_worker(&self) -> bool {
        // The text of older nodes no longer changes.
        self.is_blocked.unwrap_or_else(|| self.unready.as_deref() == Some("a worker is blocked"))
    }
}

/// A problem that a node has at the moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeProblem {
    pub(crate) severity: Severity,
    /// It continues a sentence that starts with the node's name.
    pub text: String,
    /// `None` from older nodes.
    advice: Option<String>,
}

impl NodeProblem {
    /// What an operator can do. It names a command.
    pub(crate) fn advice(&self) -> &str {
        let by_text = || SYMPTOMS.iter().find(|it| it.text == self.text).map(|it| it.advice);
        self.advice.as_deref().or_else(by_text).unwrap_or("run `ringctl status` on that node")
    }
}

/// The keys, prefixes and slots with the most requests, each with its requests per second.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HotSpots {
    /// Keys as printable text. `None` if the node does not reveal keys.
    pub keys: Option<Vec<(String, u64)>>,
    /// Prefixes as printable text. Empty if the node does not reveal keys.
    pub prefixes: Vec<(String, u64)>,
    /// The numbers of slots.
    pub slots: Vec<(String, u64)>,
}

/// The reads of the last second, including those that proxies have reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReadOrigins {
    /// Hits and misses.
    pub all: u64,
    /// Those that a copy has answered.
    pub copies: u64,
    /// Those that a replica has answered.
    pub replicas: u64,
    /// Reads and checks that a node of another zone has answered.
    pub other_zones: u64,
}

impl ReadOrigins {
    /// The sum of two nodes.
    pub fn plus(self, other: Self) -> Self {
        Self {
            all: self.all + other.all,
            copies: self.copies + other.copies,
            replicas: self.replicas + other.replicas,
            other_zones: self.other_zones + other.other_zones,
        }
    }

    /// A sentence with the shares; `None` without reads.
    pub fn describe(self) -> Option<String> {
        let [copies, replicas, other_zones] = [self.copies, self.replicas, self.other_zones]
            .map(|part| crate::units::percent((part as f64 / self.all as f64).min(1.0)));
        (self.all > 0).then(|| {
            format!(
                "Of {} reads a second, {copies} came from hot-key caches and {replicas} from \
                 replicas. {other_zones} asked a node of another zone.",
                self.all
            )
        })
    }
}

/// One node's state, history and events. Missing and unknown fields are accepted, because the nodes
/// of a cluster have different versions during an upgrade.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MonitorReport {
    /// The node's clock when it made the report, in Unix milliseconds.
    pub(crate) millis: u64,
    /// Its state without history.
    pub facts: NodeSummary,
    pub(crate) history: SampleHistory,
    /// Events of the node. Their texts continue a sentence that starts with its name.
    pub(crate) own_events: VecDeque<Event>,
    /// Changes of the topology, which all nodes see.
    pub(crate) cluster_events: VecDeque<Event>,
    /// Its current problems.
    pub problems: Vec<NodeProblem>,
    /// The average of the slots that the node serves. `None` if it serves none, and from older
    /// nodes.
    pub(crate) records_per_slot: Option<f64>,
    /// The moves in the cluster, for nodes that do not know their progress.
    pub moves: Vec<SlotMove>,
    /// Its hottest keys, prefixes and slots.
    pub hot: HotSpots,
}

impl MonitorReport {
    /// Encodes the report as JSON: 200 KB at most with the whole hour.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("plain data")
    }

    /// Decodes the result of [`MonitorReport::encode`].
    pub fn decode(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }
}

/// A counter that causes an event when it starts to grow.
struct Symptom {
    count: fn(&NodeReading) -> u64,
    severity: Severity,
    /// An episode ends when the counter has not grown for this number of seconds.
    quiet_seconds: u32,
    text: &'static str,
    /// What an operator can do about a problem. It names a command.
    advice: &'static str,
}

impl Symptom {
    const fn problem(
        count: fn(&NodeReading) -> u64,
        text: &'static str,
        advice: &'static str,
    ) -> Self {
        Self { count, severity: Severity::Warning, quiet_seconds: 10, text, advice }
    }

    const fn news(count: fn(&NodeReading) -> u64, quiet_seconds: u32, text: &'static str) -> Self {
        Self { count, severity: Severity::Normal, quiet_seconds, text, advice: "" }
    }
}

const SYMPTOMS: [Symptom; 11] = [
    Symptom::problem(
        |node| node.writes_refused,
        "refused writes, because it lacks replicas or is not the primary.",
        "`ringctl status` on that node shows its role and its replicas",
    ),
    Symptom::problem(
        |node| node.store_no_memory,
        "refused writes, because its memory is full.",
        "`ringctl memory` shows what fills it, and whether a larger -m would help",
    ),
    Symptom::problem(
        |node| node.writes_in_doubt,
        "had writes that its replicas did not confirm in time.",
        "`ringctl status` on that node shows the lag of each replica",
    ),
    Symptom::problem(
        |node| node.forward_errors,
        "returned errors, because the node with the key did not answer.",
        "`ringctl cluster status` shows the nodes that do not answer",
    ),
    Symptom::problem(
        |node| node.rejected_connections,
        "refused clients, because it has reached the limit of -c.",
        "close idle clients, or restart it with a larger `ringcached -c`",
    ),
    Symptom::problem(
        |node| node.damaged_records,
        "found corrupted records. Its memory may be faulty.",
        "look for memory errors with `journalctl -k` on its machine",
    ),
    Symptom::problem(
        |node| node.differing_moves,
        "cancelled a move of slots, because its copy differed from the source.",
        "`ringctl cluster status` names the slots and the remedy",
    ),
    Symptom::problem(
        |node| node.flash_errors,
        "missed records on flash, because its disk failed, hung or returned other bytes.",
        "look for disk errors in its log, and with `journalctl -k` on its machine",
    ),
    Symptom::problem(
        |node| node.flash_skipped,
        "evicted records that flash did not take: its disk is slow, failing or at its wear limit.",
        "`ringctl status` on that node shows whether flash is paused or limited",
    ),
    Symptom::news(|node| node.evictions, 600, "is full and began to evict records."),
    Symptom::news(|node| node.flushes, 10, "received flush_all, which deletes all records."),
];

/// Turns the readings and topologies of a node into its history and its events. All times are Unix
/// milliseconds of a clock that never jumps.
pub struct NodeRecorder {
    /// The history and events so far. Its `millis` is the time of `last`.
    recorded: MonitorReport,
    last: NodeReading,
    layout: Option<ClusterLayout>,
    /// For each of [`SYMPTOMS`], the second in which its episode ends.
    episodes: [u32; SYMPTOMS.len()],
}

impl NodeRecorder {
    /// Starts with the first reading of a node.
    pub fn new(first: NodeReading, millis: u64) -> Self {
        let mut recorded = MonitorReport { millis, ..MonitorReport::default() };
        let text = match first.facts.records {
            0 => "started.".to_owned(),
            records => format!("started with {records} records."),
        };
        add_event(&mut recorded.own_events, millis, Severity::Normal.notice(text));
        Self { recorded, last: first, layout: None, episodes: Default::default() }
    }

    /// Records a reading. Call this once per second; seconds without a call get the average.
    pub fn record(&mut self, reading: NodeReading, millis: u64) {
        let (before, now) = (second(self.recorded.millis), second(millis));
        if now <= before {
            return;
        }
        let sample = self.sample(&reading, (millis - self.recorded.millis) as f32 / 1000.0);
        for time in before.max(now.saturating_sub(ChartPeriod::Hour.seconds())) + 1..=now {
            self.recorded.history.record(Sample { time, ..sample.clone() });
        }
        for (symptom, end) in SYMPTOMS.iter().zip(&mut self.episodes) {
            let has_grown = (symptom.count)(&reading) > (symptom.count)(&self.last);
            if has_grown && std::mem::replace(end, now + symptom.quiet_seconds) <= now {
                add_event(
                    &mut self.recorded.own_events,
                    millis,
                    symptom.severity.notice(symptom.text),
                );
            }
        }
        if self.layout.is_none() && reading.facts.role != self.last.facts.role {
            let text = format!("became a {}.", reading.facts.role.name());
            add_event(&mut self.recorded.own_events, millis, Severity::Normal.notice(text));
        }
        (self.last, self.recorded.millis) = (reading, millis);
    }

    fn sample(&self, reading: &NodeReading, seconds: f32) -> Sample {
        let rate = |count: &dyn Fn(&NodeReading) -> u64| {
            count(reading).saturating_sub(count(&self.last)) as f32 / seconds
        };
        Sample {
            time: 0,
            hits: rate(&|node| node.hits),
            misses: rate(&|node| node.misses),
            copy_reads: rate(&|node| node.copy_reads),
            replica_reads: rate(&|node| node.replica_reads),
            forwarded: rate(&|node| node.forwarded),
            other_zone_reads: rate(&|node| node.other_zone_reads),
            writes: rate(&|node| node.writes),
            evictions: rate(&|node| node.evictions),
            errors: rate(&|node| {
                node.writes_refused
                    + node.writes_in_doubt
                    + node.store_no_memory
                    + node.forward_errors
            }),
            cores: rate(&|node| node.cpu_micros) / 1e6,
            memory_bytes: reading.memory_bytes as f32,
            limit_bytes: reading.limit_bytes as f32,
            lag_millis: reading.lag_millis as f32,
            latency: std::array::from_fn(|at| rate(&|node| node.latency.buckets[at])),
        }
    }

    /// Where the reads of the last sample came from.
    pub fn read_origins(&self) -> ReadOrigins {
        self.recorded.history.latest().map_or_else(ReadOrigins::default, |sample| ReadOrigins {
            all: (sample.hits + sample.misses) as u64,
            copies: sample.copy_reads as u64,
            replicas: sample.replica_reads as u64,
            other_zones: sample.other_zone_reads as u64,
        })
    }

    /// Whether the process `own` has skipped topologies before this one, because it was away.
    pub fn has_missed_changes(&self, own: u64, layout: &ClusterLayout) -> bool {
        let is_up = |layout: &ClusterLayout| {
            layout.members.iter().any(|member| member.id == own && member.is_up)
        };
        let before = self.layout.as_ref().filter(|before| layout.epoch > before.epoch + 1);
        before.is_some_and(|before| !is_up(before) || !is_up(layout))
    }

    /// Records what has changed since the last topology.
    pub fn record_layout(&mut self, layout: ClusterLayout, millis: u64) -> Vec<ClusterEvent> {
        let changes =
            self.layout.as_ref().map_or(vec![], |before| events::changes(before, &layout));
        for ClusterEvent { kind, text, .. } in &changes {
            add_event(&mut self.recorded.cluster_events, millis, kind.1.notice(text));
        }
        self.layout = Some(layout);
        changes
    }

    /// Records the average number of records in the slots that the node serves.
    pub fn record_density(&mut self, records_per_slot: Option<f64>) {
        self.recorded.records_per_slot = records_per_slot;
    }

    /// Reports the present state, and the samples and events of the last `seconds`.
    pub fn report(&self, seconds: u32, millis: u64) -> MonitorReport {
        // Counted from the last reading, so that late samples are not skipped.
        let since = second(self.recorded.millis).saturating_sub(seconds);
        let recent = |events: &VecDeque<Event>| {
            events.iter().filter(|event| second(event.millis) >= since).cloned().collect()
        };
        let problems = SYMPTOMS
            .iter()
            .zip(self.episodes)
            .filter(|(symptom, end)| symptom.severity > Severity::Normal && *end > second(millis));
        let problems = problems.map(|(&Symptom { severity, text, advice, .. }, _)| NodeProblem {
            severity,
            text: text.to_owned(),
            advice: Some(advice.to_owned()),
        });
        MonitorReport {
            millis,
            facts: self.last.facts.clone(),
            records_per_slot: self.recorded.records_per_slot,
            history: self.recorded.history.after(since),
            own_events: recent(&self.recorded.own_events),
            cluster_events: recent(&self.recorded.cluster_events),
            problems: problems.collect(),
            ..MonitorReport::default()
        }
    }
}

pub(crate) fn second(millis: u64) -> u32 {
    (millis / 1000) as u32
}

pub(crate) fn add_event(events: &mut VecDeque<Event>, millis: u64, notice: Notice) {
    let millis = events.back().map_or(millis, |last| millis.max(last.millis.saturating_add(1)));
    if events.len() == EVENTS_MAX {
        events.pop_front();
    }
    events.push_back(Event { millis, notice });
}
