//! The state that all sessions of a node share across workers.

use std::sync::{Mutex, MutexGuard};

use crate::dump::Crawls;
use crate::fetch::FetchableShards;
use crate::observe::Observers;
use crate::options::SessionOptions;
use crate::tuning::Tuning;

/// The settings and the shared mutable state of all sessions. A node has one instance.
pub struct SharedState {
    /// The settings of the node.
    pub options: SessionOptions,
    /// Event streams of `watch`, and counters per key prefix.
    pub observers: Observers,
    /// Running dumps of `lru_crawler`.
    pub crawls: Crawls,
    /// The shards whose missing keys can be fetched, if the node has an upstream.
    pub fetchable: Option<FetchableShards>,
    /// Only administrative commands lock it.
    tuning: Mutex<Tuning>,
}

impl SharedState {
    /// Creates the state of a node with `workers` workers.
    pub fn new(options: SessionOptions, workers: u16, tuning: Tuning) -> Self {
        Self {
            observers: Observers::new(&options, workers),
            crawls: Crawls::default(),
            fetchable: options.has_upstream.then(|| FetchableShards::new(workers)),
            tuning: Mutex::new(tuning),
            options,
        }
    }

    /// Settings changed by `slabs`, `lru` and similar commands, for `stats settings`.
    pub fn tuning(&self) -> MutexGuard<'_, Tuning> {
        self.tuning.lock().expect("no thread panics while it holds the lock")
    }
}
