//! The threads behind the live page and `ringctl top`.
//!
//! ```text
//! counters, topology --> thread "monitor" --> NodeRecorder --+
//!                                                            +--> CollectedReports --> overview
//! reports of other nodes --> a thread "collector" for each --+
//! ```
//!
//! Every node records its own history. It collects the reports of others every second while
//! somebody watches. With `--http` it otherwise does so every 3 seconds, so that it has the
//! history of a node that fails. Workers use none of these locks.

mod density;

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant, SystemTime};

use ringcache_cluster::Observations;
use ringcache_monitor::admin::{HotRanking, ReportQuery};
use ringcache_monitor::layout::ClusterLayout;
use ringcache_monitor::overview::{
    ChartQuery, CollectedReports, HOT_ROWS, Overview, REPORTED_PREFIXES, SHOWN_NODES_MAX,
};
use ringcache_monitor::report::{HotSpots, MonitorReport, NodeRecorder, ReadOrigins};
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::TaskSender;

use super::AdminError;
use super::members::{MemberConnection, MemberDialler};
use crate::cluster::Cluster;
use crate::health::{NodeHealth, ReadinessScope, Unready};
use crate::{machine, readings, threads};
use density::RecordDensity;

/// How often a node of a cluster checks for a new topology.
const TOPOLOGY_INTERVAL: Duration = Duration::from_millis(100);
/// How often reports are collected while nobody watches.
const UNWATCHED_EVERY_MILLIS: u64 = 3000;
/// Reports are requested this long after a full second, when the other node has its new sample.
const COLLECT_DELAY: Duration = Duration::from_millis(50);
/// Ranking the hot keys takes milliseconds, so all readers share one ranking for this time.
const HOT_EVERY_MILLIS: u64 = 2000;
/// The page counts as watched for this time after the last request for an overview.
const WATCH_TIME: Duration = Duration::from_secs(15);
/// The busiest nodes of a large cluster are chosen again after this time.
const CHOICE_TIME: Duration = Duration::from_secs(60);
/// Timeout for the report of another node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The options of the [`Monitor`].
#[derive(Clone, Copy, Debug)]
pub struct MonitorOptions {
    /// `-p`: outside of a cluster, the port is part of the node's name.
    pub port: Option<u16>,
    /// `--http`: collect the reports of other nodes even while nobody watches.
    pub always_collects: bool,
    /// Whether reports may name hot keys. `-X` and `-W` forbid that.
    pub shows_keys: bool,
}

/// The history of this node, and the reports that it has collected from the others.
pub struct Monitor {
    options: MonitorOptions,
    shared: Arc<WorkerShared>,
    cluster: Option<Arc<Cluster>>,
    health: Arc<NodeHealth>,
    members: MemberDialler,
    /// The start time by the monotonic and the system clock. Later changes of the system clock
    /// therefore do not affect the charts.
    epoch: (Instant, Duration),
    state: Mutex<MonitorState>,
    /// The last ranking, with the number of its period.
    hot: Mutex<(u64, HotSpots)>,
}

struct MonitorState {
    recorder: NodeRecorder,
    reports: CollectedReports,
    watched_at: Option<Instant>,
    /// The addresses of all other nodes that are up, or of the busiest in a large cluster.
    others: HashSet<String>,
    is_large: bool,
    /// When the busiest were chosen.
    chosen_at: Option<Instant>,
    collectors: HashMap<String, Thread>,
}

impl MonitorState {
    fn is_watched(&self) -> bool {
        self.watched_at.is_some_and(|at| at.elapsed() < WATCH_TIME)
    }
}

impl Monitor {
    /// Creates an empty history. [`Monitor::start`] fills it.
    pub fn new(
        options: MonitorOptions,
        shared: Arc<WorkerShared>,
        cluster: Option<Arc<Cluster>>,
        health: Arc<NodeHealth>,
        members: MemberDialler,
    ) -> Self {
        let epoch = (Instant::now(), SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
        let state = MonitorState {
            recorder: NodeRecorder::new(readings::read_node(&shared), epoch.1.as_millis() as u64),
            reports: CollectedReports::default(),
            watched_at: None,
            others: HashSet::new(),
            is_large: false,
            chosen_at: None,
            collectors: HashMap::new(),
        };
        Self {
            options,
            shared,
            cluster,
            health,
            members,
            epoch,
            state: Mutex::new(state),
            hot: Mutex::default(),
        }
    }

    /// The address of this node in its cluster, or else its host name and port.
    fn name(&self) -> String {
        match (&self.cluster, self.options.port) {
            (Some(cluster), _) => cluster.address().to_string(),
            (None, Some(port @ 1..)) => format!("{}:{port}", machine::host_name()),
            (None, _) => machine::host_name(),
        }
    }

    /// Whether the page may name keys and their prefixes.
    pub(super) fn shows_keys(&self) -> bool {
        self.options.shows_keys
    }

    /// Where the reads of the last second came from. `None` outside a cluster.
    pub(super) fn read_origins(&self) -> Option<ReadOrigins> {
        self.shared.routing.as_ref().map(|_| self.lock().recorder.read_origins())
    }

    fn millis(&self) -> u64 {
        (self.epoch.0.elapsed() + self.epoch.1).as_millis() as u64
    }

    fn until_multiple_of(&self, millis: u64) -> Duration {
        Duration::from_millis(millis - self.millis() % millis)
    }

    fn lock(&self) -> MutexGuard<'_, MonitorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn layout(&self) -> Option<ClusterLayout> {
        self.cluster.as_deref().and_then(readings::read_topology)
    }

    fn collects(&self, state: &MonitorState) -> bool {
        state.is_watched() || self.options.always_collects && !state.is_large
    }

    /// Starts the thread that records the history. It ends when the node stops.
    pub fn start(self: Arc<Self>, tasks: TaskSender) -> io::Result<()> {
        threads::spawn("monitor", move || self.record(&tasks)).map(drop)
    }

    fn record(self: &Arc<Self>, tasks: &TaskSender) {
        sys::use_short_slices();
        let mut second = self.millis() / 1000;
        let (mut density, mut has_moves, mut unready) = (RecordDensity::default(), false, None);
        // Four queues for each worker, and as much for all other threads.
        let free_bytes_max = 4 * self.shared.options.queue_bytes * (self.shared.workers.len() + 1);
        let mut heap_limit = sys::HeapLimit::default();
        while !self.shared.stopping.load(Ordering::Relaxed) {
            let every = self.cluster.as_ref().map(|cluster| cluster.pace(TOPOLOGY_INTERVAL));
            thread::sleep(self.until_multiple_of(every.map_or(1000, |it| it.as_millis() as u64)));
            for topology in self.cluster.iter().flat_map(|it| it.event_log.take_topologies()) {
                let layout = readings::layout_of(
                    &topology,
                    &Observations::new(Duration::ZERO),
                    Duration::ZERO,
                );
                has_moves = !layout.moves.is_empty();
                self.record_topology(layout);
            }
            if let Some(routes) = self.shared.routing.as_ref().map(|routing| routing.routes()) {
                let per_slot = density.update(&self.shared, tasks, routes, has_moves);
                self.lock().recorder.record_density(per_slot);
            }
            let millis = self.millis();
            if std::mem::replace(&mut second, millis / 1000) != second {
                let mut reading = readings::read_node(&self.shared);
                // The cost of this check grows with the cluster.
                let size = self.cluster.as_ref().map_or(0, |cluster| cluster.size());
                if second.is_multiple_of(1 + (size / SHOWN_NODES_MAX) as u64) {
                    unready = self.health.check_ready(ReadinessScope::Node).err();
                }
                reading.facts.unready = unready.as_ref().map(|reason| reason.to_string());
                reading.facts.is_blocked = Some(unready == Some(Unready::Blocked));
                self.lock().recorder.record(reading, millis);
                readings::update_sizing(&self.shared);
                sys::release_freed_buffers();
                heap_limit.update(free_bytes_max);
            }
            self.start_collectors();
        }
    }

    fn record_topology(&self, layout: ClusterLayout) {
        let others =
            layout.members.iter().filter(|member| member.is_up && member.address != self.name());
        let mut state = self.lock();
        let others = others.filter(|it| !layout.is_large() || state.others.contains(&it.address));
        state.others = others.map(|member| member.address.clone()).collect();
        if layout.is_large() && !state.is_large {
            (state.others, state.chosen_at) = (HashSet::new(), None);
        }
        state.is_large = layout.is_large();
        let epoch = layout.epoch;
        let own = self.shared.replication.as_ref().map(|replication| replication.node as u64);
        if own.is_some_and(|own| state.recorder.has_missed_changes(own, &layout)) {
            tracing::info!(epoch, "other nodes have logged the changes that this one has missed");
            state.recorder.record_layout(layout, self.millis());
            return;
        }
        for event in state.recorder.record_layout(layout, self.millis()) {
            self.cluster.iter().for_each(|cluster| cluster.event_log.add(epoch, &event));
        }
    }

    fn start_collectors(self: &Arc<Self>) {
        let state = &mut *self.lock();
        if !self.collects(state) {
            return state.reports = CollectedReports::default();
        }
        for address in &state.others {
            if state.collectors.contains_key(address) {
                continue;
            }
            let (monitor, other) = (Arc::clone(self), address.clone());
            let started = threads::spawn("collector", move || monitor.collect(&other));
            // After a failure, the next call tries again.
            state.collectors.extend(started.map(|thread| (address.clone(), thread)));
        }
    }

    /// Collects the reports of a node until it is down, or nobody needs them.
    fn collect(&self, address: &str) {
        let mut connection = None;
        loop {
            let mut state = self.lock();
            if !self.collects(&state) || !state.others.contains(address) {
                match state.is_large {
                    true => state.reports.forget(address),
                    false => state.reports.retire(address),
                }
                state.collectors.remove(address);
                return;
            }
            let (seconds, is_watched) =
                (state.reports.missing_seconds(address, self.millis()), state.is_watched());
            drop(state);
            let report =
                self.fetch(address, &mut connection, &ReportQuery { seconds, hot: is_watched });
            let every = if is_watched || report.is_err() { 1000 } else { UNWATCHED_EVERY_MILLIS };
            self.lock().reports.add(address, report.map_err(|error| error.0.reason), self.millis());
            thread::park_timeout(self.until_multiple_of(every) + COLLECT_DELAY);
        }
    }

    fn fetch(
        &self,
        address: &str,
        cached: &mut Option<MemberConnection>,
        request: &ReportQuery,
    ) -> Result<MonitorReport, AdminError> {
        let opened =
            cached.take().map_or_else(|| self.members.connect(address, REPORT_TIMEOUT), Ok);
        let mut connection = opened?;
        let report = connection.ask(request, |_| Ok::<_, AdminError>(()))?;
        *cached = Some(connection);
        Ok(report)
    }

    /// Returns this node's report about the last `seconds`. With `hot`, it includes the hottest
    /// keys, prefixes and slots.
    pub(super) fn report(&self, seconds: u32, hot: bool) -> MonitorReport {
        let mut report = self.lock().recorder.report(seconds, self.millis());
        report.moves = self.layout().map(|layout| layout.moves).unwrap_or_default();
        if hot {
            report.hot = self.hot_spots();
        }
        report
    }

    fn hot_spots(&self) -> HotSpots {
        let (ranked_in, spots) = &mut *self.hot.lock().unwrap_or_else(PoisonError::into_inner);
        let period = self.millis() / HOT_EVERY_MILLIS;
        if std::mem::replace(ranked_in, period) != period {
            let hottest = self.shared.traffic.hottest(REPORTED_PREFIXES, None);
            let rates = |ranking: HotRanking, rows| {
                let entries = ranking.by_requests.into_iter().take(rows);
                entries.map(|entry| (entry.name, entry.requests_per_second.ceil() as u64)).collect()
            };
            let shows_keys = self.options.shows_keys;
            *spots = HotSpots {
                keys: shows_keys.then(|| rates(hottest.keys, HOT_ROWS)),
                prefixes: rates(hottest.prefixes, if shows_keys { REPORTED_PREFIXES } else { 0 }),
                slots: rates(hottest.slots, HOT_ROWS),
            };
        }
        spots.clone()
    }

    /// Returns this node's current view of the cluster. Waits for no report, so in the first
    /// overview after a pause the figures of others are missing, or up to 3 seconds old.
    pub fn overview(&self, query: &ChartQuery) -> Overview {
        // If the node is stopping, there is no layout either.
        self.cluster.iter().for_each(|cluster| _ = cluster.call_surveyed(|_, _| ()));
        let (verdict, layout) = self.cluster.as_deref().and_then(readings::read_cluster).unzip();
        let layout = layout.flatten();
        let (verdict, hot) = (verdict.as_ref().map(readings::show_verdict), self.hot_spots());
        let mut state = self.lock();
        if !state.is_watched() {
            state.collectors.values().for_each(Thread::unpark);
        }
        state.watched_at = Some(Instant::now());
        if let Some(layout) = layout.as_ref().filter(|layout| layout.is_large())
            && state.chosen_at.is_none_or(|at| at.elapsed() >= CHOICE_TIME)
        {
            let busiest = layout.busiest().map(|member| member.address.clone());
            state.others = busiest.filter(|address| *address != self.name()).collect();
            state.chosen_at = state.watched_at;
        }
        let millis = self.millis();
        let mut own =
            state.recorder.report(state.reports.missing_seconds(&self.name(), millis), millis);
        own.hot = hot;
        state.reports.add(&self.name(), Ok(own), millis);
        state.reports.overview(&self.name(), layout, verdict, query)
    }
}
