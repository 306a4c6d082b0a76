//! The threads behind the live page and `ringctl top`.
//!
//! ```text
//! counters, topology --> thread "monitor" --> NodeRecorder --> report --+
//!                                                                       +--> CollectedReports --> overview
//! reports of other nodes --> one thread "collector" for each -----------+
//! ```
//!
//! Every node records its own history. It collects the reports of others every second while
//! somebody watches. With `--http` it otherwise does so every 3 seconds, so that it has the
//! history of a node that fails. Workers use none of these locks.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant, SystemTime};

use ringcache_monitor::admin::{AdminRequest, HotRanking};
use ringcache_monitor::overview::{ChartQuery, CollectedReports, HOT_ROWS, Overview};
use ringcache_monitor::report::{HotSpots, MonitorReport, NodeRecorder};
use ringcache_uring::sys;

use super::members::MemberConnection;
use super::{AdminContext, NICE};
use crate::node::Node;
use crate::threads;
use crate::{health, machine, readings};

/// How often a node of a cluster checks for a new topology.
const TOPOLOGY_EVERY_MILLIS: u64 = 100;
/// How often reports are collected while nobody watches.
const UNWATCHED_EVERY_MILLIS: u64 = 3000;
/// Reports are requested this long after a full second, when the other node has its new sample.
const COLLECT_DELAY: Duration = Duration::from_millis(50);
/// Ranking the hot keys takes milliseconds, so all readers share one ranking for this time.
const HOT_EVERY_MILLIS: u64 = 2000;
/// Somebody counts as watching for this time after the last overview.
const WATCH_TIME: Duration = Duration::from_secs(15);
/// Time that another node has for its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The history of this node, and what it knows about the others.
pub struct Monitor {
    /// The address of this node in its cluster, or else its host name and port.
    name: String,
    /// The same moment by two clocks. Setting the system clock later changes no chart.
    epoch: (Instant, Duration),
    state: Mutex<MonitorState>,
    /// The last ranking, with the number of its period.
    hot: Mutex<(u64, HotSpots)>,
}

struct MonitorState {
    recorder: NodeRecorder,
    reports: CollectedReports,
    watched_at: Option<Instant>,
    /// The addresses of all other nodes that are up.
    others: HashSet<String>,
    collectors: HashMap<String, Thread>,
}

impl MonitorState {
    fn is_watched(&self) -> bool {
        self.watched_at.is_some_and(|at| at.elapsed() < WATCH_TIME)
    }

    fn collects(&self, node: &Node) -> bool {
        self.is_watched() || node.config.http.is_some()
    }
}

impl Monitor {
    /// Creates an empty history. [`start`] fills it.
    pub fn new(node: &Node) -> Self {
        let name = match (&node.cluster, node.config.sockets.port) {
            (Some(cluster), _) => cluster.address.to_string(),
            (None, Some(port @ 1..)) => format!("{}:{port}", machine::host_name()),
            (None, _) => machine::host_name(),
        };
        let epoch = (Instant::now(), SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
        let state = MonitorState {
            recorder: NodeRecorder::new(readings::read_node(node), epoch.1.as_millis() as u64),
            reports: CollectedReports::default(),
            watched_at: None,
            others: HashSet::new(),
            collectors: HashMap::new(),
        };
        Self { name, epoch, state: Mutex::new(state), hot: Mutex::default() }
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
}

/// Starts the thread that records the history. It ends when the node stops.
pub fn start(context: AdminContext) -> io::Result<()> {
    threads::spawn("monitor", move || record(&context)).map(drop)
}

fn record(context: &AdminContext) {
    sys::yield_processor(NICE);
    let AdminContext { node, monitor, .. } = context;
    let every = if node.cluster.is_some() { TOPOLOGY_EVERY_MILLIS } else { 1000 };
    let (mut second, mut routes_version) = (monitor.millis() / 1000, 0);
    while !node.shared.stopping.load(Ordering::Relaxed) {
        thread::sleep(monitor.until_multiple_of(every));
        if let Some((version, _)) =
            node.cluster.as_ref().and_then(|cluster| cluster.routing.newer_routes(routes_version))
        {
            routes_version = version;
            record_topology(context);
        }
        let millis = monitor.millis();
        if std::mem::replace(&mut second, millis / 1000) != second {
            let mut reading = readings::read_node(node);
            reading.facts.unready =
                health::check_ready(node).err().map(|reason| reason.to_string());
            monitor.lock().recorder.record(reading, millis);
        }
        start_collectors(context);
    }
}

fn record_topology(AdminContext { node, monitor, .. }: &AdminContext) {
    let Some(layout) = readings::read_cluster(node) else { return };
    let others =
        layout.members.iter().filter(|member| member.is_up && member.address != monitor.name);
    let mut state = monitor.lock();
    state.others = others.map(|member| member.address.clone()).collect();
    state.recorder.record_layout(layout, monitor.millis());
}

fn start_collectors(context: &AdminContext) {
    let state = &mut *context.monitor.lock();
    if !state.collects(&context.node) {
        return state.reports = CollectedReports::default();
    }
    for address in &state.others {
        if state.collectors.contains_key(address) {
            continue;
        }
        let (context, other) = (context.clone(), address.clone());
        let started = threads::spawn("collector", move || collect(&context, &other));
        // After a failure, the next call tries again.
        state.collectors.extend(started.map(|thread| (address.clone(), thread)));
    }
}

/// Collects the reports of a node until it is down, or nobody needs them.
fn collect(context: &AdminContext, address: &str) {
    let (monitor, mut connection) = (&context.monitor, None);
    loop {
        let mut state = monitor.lock();
        if !state.collects(&context.node) || !state.others.contains(address) {
            state.reports.retire(address);
            state.collectors.remove(address);
            return;
        }
        let (seconds, is_watched) =
            (state.reports.missing_seconds(address, monitor.millis()), state.is_watched());
        drop(state);
        let report = fetch(
            context,
            address,
            &mut connection,
            &AdminRequest::Report { seconds, hot: is_watched },
        );
        let every = if is_watched || report.is_err() { 1000 } else { UNWATCHED_EVERY_MILLIS };
        monitor.lock().reports.add(address, report, monitor.millis());
        thread::park_timeout(monitor.until_multiple_of(every) + COLLECT_DELAY);
    }
}

fn fetch(
    context: &AdminContext,
    address: &str,
    kept: &mut Option<MemberConnection>,
    request: &AdminRequest,
) -> Result<MonitorReport, String> {
    let opened = kept.take().map_or_else(|| context.members.connect(address, REPORT_TIMEOUT), Ok);
    let mut connection = opened.map_err(|failure| failure.0)?;
    let result = connection.ask(request).map_err(|failure| failure.0)?;
    *kept = Some(connection);
    MonitorReport::decode(result.as_str().unwrap_or_default()).map_err(|error| error.to_string())
}

/// This node's report about the last `seconds`, if `hot` with its hottest keys and slots.
pub(super) fn report(context: &AdminContext, seconds: u32, hot: bool) -> MonitorReport {
    let mut report = context.monitor.lock().recorder.report(seconds, context.monitor.millis());
    report.moves =
        readings::read_cluster(&context.node).map(|layout| layout.moves).unwrap_or_default();
    if hot {
        report.hot = hot_spots(context);
    }
    report
}

fn hot_spots(AdminContext { node, monitor, .. }: &AdminContext) -> HotSpots {
    let (ranked_in, spots) = &mut *monitor.hot.lock().unwrap_or_else(PoisonError::into_inner);
    let period = monitor.millis() / HOT_EVERY_MILLIS;
    if std::mem::replace(ranked_in, period) != period {
        let hottest = node.shared.traffic.hottest(HOT_ROWS);
        let rates = |ranking: HotRanking| {
            let entries = ranking.by_requests.into_iter();
            entries.map(|entry| (entry.name, entry.requests_per_second.ceil() as u64)).collect()
        };
        let shows_keys = node.config.sessions.dump_enabled && node.config.sessions.watch_enabled;
        *spots =
            HotSpots { keys: shows_keys.then(|| rates(hottest.keys)), slots: rates(hottest.slots) };
    }
    spots.clone()
}

/// The cluster as this node knows it now. Never waits for another node, so in the first overview
/// after a pause the figures of others are missing, or up to 3 seconds old.
pub fn overview(context: &AdminContext, query: &ChartQuery) -> Overview {
    let AdminContext { node, monitor, .. } = context;
    let (layout, hot) = (readings::read_cluster(node), hot_spots(context));
    let mut state = monitor.lock();
    if !state.is_watched() {
        state.collectors.values().for_each(Thread::unpark);
    }
    state.watched_at = Some(Instant::now());
    let millis = monitor.millis();
    let mut own =
        state.recorder.report(state.reports.missing_seconds(&monitor.name, millis), millis);
    own.hot = hot;
    state.reports.add(&monitor.name, Ok(own), millis);
    state.reports.overview(&monitor.name, layout, query)
}
