//! The latest reports about the memory, for the live page. However many browsers ask, a node takes
//! one sample of its records per scope in 30 seconds, and none while nobody asks.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ringcache_monitor::memory::{MemoryQuery, MemoryReport, MemoryScope};
use ringcache_uring::sys;
use serde_json::json;

use super::MemorySurvey;
use crate::admin::AdminContext;
use crate::threads;

/// An older report is renewed.
const RENEWAL_AGE: Duration = Duration::from_secs(30);
/// A report without records is renewed sooner, because a new cache fills within seconds.
const RENEWAL_AGE_IF_EMPTY: Duration = Duration::from_secs(2);
/// An older report is not shown while it is renewed.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Takes samples in the background, and keeps their reports.
pub struct LatestMemoryReports {
    survey: MemorySurvey,
    cluster: Arc<Mutex<Latest>>,
    node: Arc<Mutex<Latest>>,
}

#[derive(Default)]
struct Latest {
    /// A report as JSON, and when it was made.
    report: Option<(String, Instant)>,
    is_empty: bool,
    is_renewing: bool,
}

impl LatestMemoryReports {
    /// Takes no sample yet.
    pub fn new(context: &AdminContext) -> Self {
        Self { survey: context.memory_survey(), cluster: Arc::default(), node: Arc::default() }
    }

    /// Returns a recent report as JSON, or `None` if the caller must ask again. Never waits.
    pub fn get(&self, scope: MemoryScope) -> Option<String> {
        let shared = if scope == MemoryScope::Cluster { &self.cluster } else { &self.node };
        let mut latest = lock(shared);
        latest.report.take_if(|(_, made)| made.elapsed() > AGE_MAX);
        let age = if latest.is_empty { RENEWAL_AGE_IF_EMPTY } else { RENEWAL_AGE };
        let is_fresh = latest.report.as_ref().is_some_and(|(_, made)| made.elapsed() < age);
        if !is_fresh && !latest.is_renewing {
            let query = MemoryQuery { scope, is_for_page: true, ..MemoryQuery::default() };
            let (survey, shared) = (self.survey.clone(), Arc::clone(shared));
            // After a failure, the next call tries again.
            latest.is_renewing =
                threads::spawn("memory", move || renew(&survey, query, &shared)).is_ok();
        }
        latest.report.as_ref().map(|(text, _)| text.clone())
    }
}

fn renew(survey: &MemorySurvey, query: MemoryQuery, latest: &Mutex<Latest>) {
    sys::run_in_background();
    let report = survey.report(query).unwrap_or_else(|error| MemoryReport {
        errors: vec![error.0.reason],
        ..MemoryReport::default()
    });
    let is_empty = report.total.records == 0;
    let report = Some((json!(report).to_string(), Instant::now()));
    *lock(latest) = Latest { report, is_empty, is_renewing: false };
}

fn lock(latest: &Mutex<Latest>) -> MutexGuard<'_, Latest> {
    latest.lock().unwrap_or_else(PoisonError::into_inner)
}
