//! Detects workers that do not finish a turn. Even an idle worker has one turn per second. A longer
//! pause means that the worker is blocked or that the machine gives it no processor time.
//!
//! The watchdog only reads counters that workers maintain anyway, so it adds no cost to them.

mod stalls;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_engine::Engine;
use ringcache_uring::sys;
use ringcache_uring::wakers::Wakers;
use ringcache_worker::shared::WorkerShared;

use super::ServeError;
use super::error::start_thread;
use crate::cluster::Cluster;
use crate::health::{BLOCKED_AFTER, NodeHealth};
use crate::node::Node;
use stalls::{ClusterStall, Stalls};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A sleeping worker without a turn for this long has missed its timer and is woken.
const SLEEP_TIME_MAX: Duration = Duration::from_secs(3);

/// The number of turns at the last check, and since when it has not changed.
#[derive(Clone, Copy)]
struct TurnCount {
    turns: u64,
    since: Instant,
}

/// Starts the threads. They end when the node stops.
pub(super) fn start(node: &Node, wakers: Arc<Wakers>) -> Result<(), ServeError> {
    if let Some(cluster) = node.cluster.clone() {
        let (shared, wakers) = (Arc::clone(&node.shared), Arc::clone(&wakers));
        start_thread("stalls", move || watch_for_cluster(&shared, &wakers, &cluster))?;
    }
    let (shared, health) = (Arc::clone(&node.shared), Arc::clone(&node.health));
    start_thread("watchdog", move || watch(&shared, &health, &wakers))
}

/// Tells the cluster while a worker is blocked, so that a replica takes over, and reports
/// a stuck cluster thread. It does not share a thread with [`watch`], whose reads of
/// `/proc` can block together with the worker.
fn watch_for_cluster(shared: &WorkerShared, wakers: &Wakers, cluster: &Cluster) {
    let (mut stalls, mut was_blocked) = (Stalls::new(shared.workers.len()), false);
    let mut cluster_stall = ClusterStall::default();
    while !shared.stopping.load(Ordering::Relaxed) {
        let is_stuck = cluster_stall.check(cluster.turns());
        if cluster.set_stuck(is_stuck) {
            match is_stuck {
                true => tracing::error!("the cluster thread is stuck: this node serves no keys"),
                false => tracing::warn!("the cluster thread runs again"),
            }
        }
        let turns = shared.workers.iter().map(|worker| worker.turns.value());
        let blocked = stalls.check(turns, |worker| sys::signal_event(wakers.event(worker)));
        let is_blocked = blocked.is_some();
        if was_blocked != is_blocked && cluster.report_blocked(is_blocked) {
            was_blocked = is_blocked;
            match blocked {
                Some(worker) => {
                    tracing::error!(worker, "a worker is blocked: this node is treated as down");
                }
                None => tracing::warn!("all workers run again: this node rejoins the cluster"),
            }
        }
        thread::sleep(stalls::CHECK_INTERVAL);
    }
}

fn watch(shared: &WorkerShared, health: &NodeHealth, wakers: &Wakers) {
    let (mut checked_at, mut shortages) = (Instant::now(), Shortages::default());
    let mut counts = vec![TurnCount { turns: u64::MAX, since: checked_at }; shared.workers.len()];
    while !shared.stopping.load(Ordering::Relaxed) {
        thread::sleep(CHECK_INTERVAL);
        let now = Instant::now();
        let pause = now.duration_since(std::mem::replace(&mut checked_at, now));
        let was_paused = pause > 3 * CHECK_INTERVAL;
        if was_paused {
            tracing::warn!(
                millis = pause.as_millis(),
                "the process was paused: it was stopped, or the machine is overloaded"
            );
        }
        for (worker, count) in counts.iter_mut().enumerate() {
            let turns = shared.workers[worker].turns.value();
            if turns != count.turns || was_paused {
                *count = TurnCount { turns, since: now };
            }
        }
        let (worker, oldest) = counts
            .iter()
            .enumerate()
            .min_by_key(|(_, count)| count.since)
            .expect("a node has workers");
        let pause = now.duration_since(oldest.since);
        health.set_has_blocked_worker(pause >= BLOCKED_AFTER);
        report(worker as u16, pause, shared, wakers);
        shortages.log_changes(&shared.engine);
    }
}

/// The problems that were logged, so that each is logged once.
#[derive(Default)]
struct Shortages {
    is_disk_stalled: bool,
    lacks_space: bool,
}

impl Shortages {
    fn log_changes(&mut self, engine: &Engine) {
        let is_disk_stalled = engine.flash_stats().is_some_and(|flash| flash.stalled > 0);
        match (std::mem::replace(&mut self.is_disk_stalled, is_disk_stalled), is_disk_stalled) {
            (false, true) => {
                tracing::warn!("the flash disk has stalled: reads of its records are misses")
            }
            (true, false) => tracing::warn!("the flash disk responds again"),
            _ => {}
        }
        let usable = engine.restricted_limit();
        if let (false, Some(usable_bytes)) = (self.lacks_space, usable) {
            tracing::warn!(
                usable_bytes,
                "the node evicts before -m is full: the file system of -e has no space, or the \
                 process no address space"
            );
        }
        self.lacks_space = usable.is_some();
    }
}

/// Logs the state of the worker whose last turn was longest ago, if it exceeds the limit.
fn report(worker: u16, pause: Duration, shared: &WorkerShared, wakers: &Wakers) {
    let is_asleep = wakers.sleep_flag(worker).is_asleep();
    if pause < if is_asleep { SLEEP_TIME_MAX } else { CHECK_INTERVAL }
        || shared.stopping.load(Ordering::Relaxed)
    {
        return;
    }
    let thread = thread_state(&format!("worker-{worker}")).unwrap_or_default();
    let connections = shared.workers[usize::from(worker)].curr_connections.value();
    tracing::warn!(
        worker,
        millis = pause.as_millis(),
        is_asleep,
        thread,
        connections,
        "a worker is stalled"
    );
    if is_asleep {
        sys::signal_event(wakers.event(worker));
    }
}

/// Returns the kernel's information about a thread of this process: its state (R: running or ready;
/// S and D: waiting), its processor time in ticks, and the kernel function in which it waits.
fn thread_state(name: &str) -> Option<String> {
    let has_name = |path: &PathBuf| {
        // The executor appends a number to the name.
        let comm = fs::read_to_string(path.join("comm")).unwrap_or_default();
        comm.trim().strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    };
    let threads =
        fs::read_dir("/proc/self/task").ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    let path = threads.into_iter().find(has_name)?;
    let stat = fs::read_to_string(path.join("stat")).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let wchan = fs::read_to_string(path.join("wchan")).unwrap_or_default();
    Some(format!(
        "{} user={} system={} wchan={wchan}",
        fields.first()?,
        fields.get(11)?,
        fields.get(12)?
    ))
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::thread_state;

    #[test]
    fn a_thread_is_found_by_its_name() {
        let named = thread::Builder::new().name("some-name".to_owned());
        let state =
            named.spawn(|| thread_state("some-name")).expect("a thread").join().expect("no panic");
        let state = state.expect("it runs");
        assert!(state.starts_with("R user="), "{state}");
        assert_eq!(thread_state("no-such-name"), None);
    }
}
