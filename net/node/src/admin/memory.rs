//! `ringctl memory`: what fills the memory of this node or its cluster, and whether more helps.
//!
//! - `sampling`: the sample of this node's records.
//! - `latest`: the reports of the live page, which never waits for a sample.
//!
//! `ringcache_monitor::memory` sums the sample by prefix, size and time to live. The hit ratios at
//! other sizes come from a thread that replays sampled accesses in the engine's miniature caches.

mod latest;
mod sampling;

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use ringcache_engine::Slot;
use ringcache_engine::limits::SLOTS;
use ringcache_monitor::admin::FailureCode;
use ringcache_monitor::memory::{MemoryQuery, MemoryReport, MemoryScope};
use ringcache_worker::routes::{Destination, Routes};
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::tasks::TaskSender;

use super::AdminError;
use super::members::MemberDialler;
use crate::readings;
pub use latest::LatestMemoryReports;

/// The most prefixes in a report. Other nodes are asked for as many, so that a prefix of the whole
/// cluster is complete even where it is small.
const PREFIXES_MAX: usize = 1000;
/// Several times as long as a sample may take.
const REPLY_TIME_MAX: Duration = Duration::from_secs(5);

/// The parts of a node that a report about its memory needs.
#[derive(Clone)]
pub struct MemorySurvey {
    pub(super) shared: Arc<WorkerShared>,
    pub(super) tasks: TaskSender,
    pub(super) members: MemberDialler,
    /// Whether the page may show keys of this node.
    pub(super) shows_keys: bool,
}

impl MemorySurvey {
    /// Answers a request. Unless it may ask others, a node reports only its part of a cluster.
    pub(super) fn answer(
        &self,
        query: MemoryQuery,
        asks_others: bool,
    ) -> Result<MemoryReport, AdminError> {
        let is_part = !asks_others && query.scope == MemoryScope::Cluster;
        self.report(if is_part {
            MemoryQuery { scope: MemoryScope::Served, ..query }
        } else {
            query
        })
    }

    /// Takes a sample, at all primaries at once if the scope is a cluster. The report names the
    /// nodes that do not answer.
    pub(super) fn report(&self, query: MemoryQuery) -> Result<MemoryReport, AdminError> {
        let delimiter = query.delimiter.unwrap_or(self.shared.traffic.prefix_delimiter);
        let query = MemoryQuery { delimiter: Some(delimiter), ..query };
        let routes = self.shared.routing.as_ref().map(|routing| routing.routes());
        let mut report = match (query.scope, routes) {
            (MemoryScope::Node, _) | (_, None) => self.own_part(query, None)?,
            (MemoryScope::Served, routes) => self.own_part(query, routes)?,
            (MemoryScope::Cluster, Some(routes)) => self.whole_cluster(query, routes)?,
        };
        let hides_keys = query.is_for_page && !self.shows_keys;
        report.finish(if hides_keys { 0 } else { query.limit.min(PREFIXES_MAX) });
        Ok(report)
    }

    /// With `routes`, counts only the slots that this node serves.
    fn own_part(
        &self,
        query: MemoryQuery,
        routes: Option<Arc<Routes>>,
    ) -> Result<MemoryReport, AdminError> {
        let report = sampling::sample(&self.shared.engine, &self.tasks, query, routes)?;
        readings::update_sizing(&self.shared);
        let micros: u64 = self.shared.workers.iter().map(|it| it.packing_micros.value()).sum();
        Ok(MemoryReport {
            nodes: 1,
            compression_cpu_seconds: self
                .shared
                .engine
                .compression_stats()
                .is_on
                .then_some(micros as f64 / 1e6),
            limit_bytes: self.shared.engine.memory_limit(),
            sizing: self.shared.traffic.sizing.report(),
            ..report
        })
    }

    fn whole_cluster(
        &self,
        query: MemoryQuery,
        routes: Arc<Routes>,
    ) -> Result<MemoryReport, AdminError> {
        let query = MemoryQuery { scope: MemoryScope::Served, limit: PREFIXES_MAX, ..query };
        let mut report = MemoryReport::default();
        thread::scope(|scope| {
            let ask = |address| {
                let request = move || self.request(address, query);
                (address, thread::Builder::new().spawn_scoped(scope, request))
            };
            let others: Vec<_> = routes.owners.iter().map(|owner| ask(&*owner.address)).collect();
            if !routes.served.is_empty() {
                report.add(self.own_part(query, Some(Arc::clone(&routes)))?);
            }
            for (address, thread) in others {
                let thread = thread.map_err(AdminError::new);
                match thread.and_then(|thread| thread.join().expect("a request does not panic")) {
                    Ok(part) => report.add(part),
                    Err(reason) => report.errors.push(format!("{address}: {reason}")),
                }
            }
            Ok::<(), AdminError>(())
        })?;
        let is_served = |slot: &u16| {
            matches!(routes.destination(Slot(*slot)), Destination::Here | Destination::Node(_))
        };
        let unserved = SLOTS - (0..SLOTS as u16).filter(is_served).count();
        if unserved > 0 {
            report.errors.push(format!("{unserved} slots have no node at the moment"));
        }
        Ok(report)
    }

    fn request(&self, address: &str, query: MemoryQuery) -> Result<MemoryReport, AdminError> {
        self.members.ask(address, &query, REPLY_TIME_MAX).or_else(|error| match error.0.code {
            FailureCode::UnknownRequest if query.is_unsplit => {
                self.request(address, MemoryQuery { is_unsplit: false, ..query })
            }
            FailureCode::UnknownRequest => {
                Err(AdminError::new("its release has no `ringctl memory`: upgrade it"))
            }
            _ => Err(error),
        })
    }
}
