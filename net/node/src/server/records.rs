//! The records with which a node starts, and what becomes of them when it stops.

use std::path::Path;
use std::thread;
use std::time::Duration;

use ringcache_cluster::Claim;
use ringcache_engine::{Engine, EngineOptions, HashSeed, Shard};
use ringcache_monitor::admin::SaveOutcome;
use ringcache_protocol::tuning::Tuning;
use ringcache_replication::history::ReplicationState;
use ringcache_worker::clock::Clock;
use ringcache_worker::shared::WorkerShared;

use super::flash_files::FlashFiles;
use super::memory_file::{InitialState, LockedMemoryFile, MemoryFileError, OpenMemoryFile};
use super::restoring::VerifiedBackups;
use super::signals::StopRequest;
use super::{ServeError, hash_seed};
use crate::cluster::{Cluster, ClusterError};
use crate::config;

/// How often a node that waits for its cluster checks whether it has found one.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Where the records are stored.
pub(super) enum Records {
    /// In anonymous memory, which is lost when the process ends.
    Anonymous(Engine, Vec<Shard>),
    /// In the memory file of `-e`.
    File(LockedMemoryFile),
}

/// The inputs from which the records of a new node come.
pub(super) struct RecordSources<'a> {
    pub options: EngineOptions,
    /// The hash seed, if flags or other nodes determine it.
    pub seed: Option<HashSeed>,
    pub backups: VerifiedBackups,
    pub clock: &'a Clock,
    pub flash: Option<FlashFiles>,
}

impl Records {
    /// Creates the engine in anonymous memory, and restores the backups unless they need flash.
    pub fn anonymous(sources: &RecordSources<'_>) -> Result<Self, ServeError> {
        hash_seed::set(sources.seed.or_else(|| sources.flash.as_ref()?.seed()), None);
        let (engine, mut shards) = Engine::open(&sources.options, sources.options.shards)?;
        if sources.flash.is_none() {
            sources.backups.install(&engine, &mut shards, (sources.clock, &[]))?;
        }
        Ok(Records::Anonymous(engine, shards))
    }

    /// The claim that an earlier process of a cluster has saved with its records.
    pub fn claim(&self) -> Option<Claim> {
        match self {
            Records::Anonymous(..) => None,
            Records::File(file) => file.claim,
        }
    }

    /// Waits until the claim, if there is one, is known to belong to the node's cluster. Without a
    /// voter file, that takes an answer of another node or of etcd. Returns false if the node is
    /// stopped before.
    ///
    /// Errors: the claim is wrong, or the node cannot take part in its cluster.
    pub fn await_cluster(&self, cluster: &Cluster, stop: &StopRequest) -> Result<bool, ServeError> {
        let Some(claim) = self.claim() else { return Ok(true) };
        loop {
            let checked = cluster.check_claim(claim);
            let failure = checked.and_then(Result::err).map(ClusterError::from);
            if let Some(error) = failure.or_else(|| cluster.take_failure()) {
                cluster.retire(false);
                return Err(self.explain(error));
            }
            if checked.is_some() || stop.is_received() {
                return Ok(checked.is_some());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Names the memory file in an error that concerns it.
    pub fn explain(&self, error: ClusterError) -> ServeError {
        match (self, error) {
            (Records::File(file), ClusterError::Claim(reason)) => file.refuse(reason),
            (_, error) => error.into(),
        }
    }

    /// Opens the engine. This consumes the records of an earlier process: if the start fails after
    /// this call, they are lost.
    pub fn open(
        self,
        sources: &mut RecordSources<'_>,
        tuning: &Tuning,
    ) -> Result<InitialState, ServeError> {
        let RecordSources { options, seed, backups, clock, flash } = sources;
        let mut state = match self {
            Records::Anonymous(engine, shards) => InitialState {
                engine,
                shards,
                replication_state: ReplicationState::default(),
                is_loaded: false,
                stop_clock: None,
                memory_file: None,
            },
            Records::File(file) => file.open(options, *seed, clock)?,
        };
        let InitialState { engine, shards, replication_state, stop_clock, memory_file, .. } =
            &mut state;
        if let Some(flash) = flash {
            let memory = memory_file.as_ref().map(|_| stop_clock.as_deref());
            if !flash.open((engine, shards), memory, clock)? {
                // The saved positions would claim the records that were on flash.
                *replication_state = ReplicationState::default();
            }
            config::tune_flash(engine, tuning);
        }
        if flash.is_some() || memory_file.is_some() {
            backups.install(engine, shards, (clock, flash.as_ref().map_or(&[], |it| &it.files)))?;
        }
        Ok(state)
    }
}

/// Like [`Records::explain`], after the records of the memory file at `path` were loaded.
pub(super) fn explain_late(error: ClusterError, path: Option<&Path>) -> ServeError {
    match (error, path) {
        (ClusterError::Claim(reason), Some(path)) => ServeError::MemoryFile {
            path: path.display().to_string(),
            source: MemoryFileError::Rejected { reason, file: path.to_owned() },
        },
        (error, _) => error.into(),
    }
}

/// Saves the records on flash of a node without a memory file, if it was asked to. Call this after
/// the workers have ended.
pub(super) fn save_flash_alone(
    flash: Option<&FlashFiles>,
    stop: &StopRequest,
    shared: &WorkerShared,
    shards: &[Shard],
) -> Result<(), ServeError> {
    let flash = flash.filter(|flash| flash.stands_alone() && stop.keeps_records());
    flash.map_or(Ok(()), |flash| flash.save(&shared.engine, shards, &shared.clock.save()))
}

/// Saves the records of both tiers for the next start, if the node has a memory file and was asked
/// to. Call this after the workers have ended.
pub(super) fn save(
    (file, flash): (Option<&mut OpenMemoryFile>, Option<&FlashFiles>),
    stop: &StopRequest,
    shared: &WorkerShared,
    cluster: Option<&Cluster>,
    shards: Vec<Shard>,
) -> SaveOutcome {
    let skipped = |reason: &str| SaveOutcome::Skipped { reason: reason.to_owned() };
    let Some(file) = file else { return skipped("it was started without -e") };
    // A node that ends because of a wrong --cluster must not lose the records that it has loaded.
    if !stop.keeps_records() && !cluster.is_some_and(Cluster::has_failed) {
        return skipped("it was stopped with SIGTERM");
    }
    let claim = match cluster.map(Cluster::leave_claim).transpose() {
        Ok(claim) => claim,
        Err(outcome) => {
            if let SaveOutcome::Skipped { reason } = &outcome {
                tracing::info!("no records are saved: {reason}");
            }
            return outcome;
        }
    };
    let stats = shards.iter().map(|shard| shared.engine.stats(shard.id()));
    let records = stats.map(|shard| shard.items).sum();
    let stop_clock = shared.clock.save();
    let on_flash = flash.map_or(Ok(()), |flash| flash.save(&shared.engine, &shards, &stop_clock));
    match (file.save(shared, (stop_clock, claim), shards), on_flash) {
        (Ok(()), Ok(())) => SaveOutcome::Saved { records },
        (Err(error), _) => SaveOutcome::Failed { reason: error.to_string() },
        (_, Err(error)) => SaveOutcome::Failed { reason: error.to_string() },
    }
}
