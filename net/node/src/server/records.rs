//! The records with which a node starts, and what becomes of them when it stops.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use ringcache_cluster::Claim;
use ringcache_engine::{Engine, EngineOptions, HashSeed, LoadOptions, OpenError, Shard};
use ringcache_monitor::admin::SaveOutcome;
use ringcache_protocol::tuning::Tuning;
use ringcache_worker::clock::Clock;
use ringcache_worker::shared::WorkerShared;

use super::flash_files::{FlashFiles, FormerFlash};
use super::keeper::Keeper;
use super::memory_file::allocator::AllocatorThread;
use super::memory_file::run_note::RunNote;
use super::memory_file::{InitialState, LockedMemoryFile, MemoryFileError, OpenMemoryFile};
use super::restart::trace::AddressState;
use super::restart::{Continuity, LoadedTiers, RestartFacts};
use super::restoring::VerifiedBackups;
use super::saved_state::SavedState;
use super::signals::{StopRequest, stop_step};
use super::{ServeError, hash_seed};
use crate::backup::restore::maintain_alone;
use crate::cluster::{Cluster, ClusterError};
use crate::config;
use crate::node::Node;

/// How often a node that waits for its cluster checks whether it has found one.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Rounds of maintenance without progress after which a start leaves the rest to the workers.
const IDLE_ROUNDS_MAX: u32 = 10_000;

/// Where the records are stored.
pub(super) enum Records {
    /// In anonymous memory, which is lost when the process ends.
    Anonymous(Engine, Vec<Shard>),
    /// In the memory file of `-e`.
    File(Box<LockedMemoryFile>),
}

/// The inputs from which the records of a new node come.
pub(super) struct RecordSources {
    pub options: EngineOptions,
    /// The hash seed, if flags or other nodes determine it.
    pub seed: Option<HashSeed>,
    pub backups: VerifiedBackups,
    pub flash: Option<FlashFiles>,
    pub trace: AddressState,
    pub memory: config::MemoryOptions,
    pub how: LoadOptions<'static>,
}

impl Records {
    /// Creates the engine in anonymous memory, and restores the backups unless they need flash.
    pub fn anonymous(sources: &RecordSources, clock: &Clock) -> Result<Self, ServeError> {
        hash_seed::set(sources.seed.or_else(|| sources.flash.as_ref()?.seed()));
        let (engine, mut shards) = Engine::open(&sources.options, sources.options.shards)?;
        sources
            .memory
            .compression
            .iter()
            .for_each(|except| engine.add_compression(&mut shards, except));
        if sources.flash.is_none() {
            sources.backups.install(&engine, &mut shards, (clock, &[]))?;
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
                cluster.retire(false, || ());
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

    /// Collects what the files show. Also returns a flash file that the flags no longer name.
    fn facts(&self, sources: &RecordSources, clock: &Clock) -> (RestartFacts, Option<FormerFlash>) {
        let flash = sources.flash.as_ref();
        let mut facts = RestartFacts {
            flash: flash.map(|flash| flash.found.clone()).unwrap_or_default(),
            outdated: sources.trace.outdated(),
            expired: sources.trace.expired(clock, sources.memory.downtime_max),
            replicates: flash.is_some_and(FlashFiles::replicates),
            ..RestartFacts::default()
        };
        let Records::File(file) = self else { return (facts, None) };
        facts.memory = file.found.clone();
        let memory = &sources.memory;
        let downtime_max =
            if file.recovers { memory.crash_downtime_max } else { memory.downtime_max };
        // The folder of the trace may be gone, but the saved clock tells the downtime too.
        let stops = [&facts.memory.stop, &facts.flash.stop]
            .into_iter()
            .flatten()
            .filter(|_| file.claim.is_none());
        facts.expired.extend(
            stops
                .filter(|stop| Clock::uptime_since(&stop.clock) > Some(downtime_max))
                .map(|stop| stop.at),
        );
        if let Some(list) = &file.note.listed_in {
            let has_moved = AddressState::is_of_machine(list)
                && facts.memory.stop.as_ref().is_some_and(|stop| {
                    Clock::uptime_since(&stop.clock).is_none()
                        && clock.downtime_since(&stop.clock) <= Some(downtime_max)
                });
            match AddressState::is_outdated(list, file.note.at) {
                Some(is_outdated) => facts.outdated.extend(is_outdated.then_some(file.note.at)),
                None if downtime_max == Duration::MAX || has_moved => {}
                None => facts.unlisted = Some(file.note.at),
            }
        }
        let Some(companion) = &file.companion else {
            facts.had_flash = facts.flash.stop.is_some() && facts.flash.stop == facts.memory.stop;
            return (facts, None);
        };
        facts.had_flash = companion.records > 0;
        facts.was_incomplete = !companion.is_complete;
        let is_named = flash.is_some_and(|flash| flash.begins_with(&companion.path));
        let former = (!is_named).then(|| FormerFlash::open(&companion.path)).flatten();
        if let Some(former) = former.as_ref().filter(|_| facts.flash.stop.is_none()) {
            facts.flash = former.found.clone();
        }
        (facts, former)
    }

    /// Opens the engine. This consumes the records of an earlier process: if the start fails after
    /// this call, they are lost. `has_replicas`: the node's cluster has replicas.
    pub fn open(
        self,
        (sources, clock): (&mut RecordSources, &Clock),
        tuning: &Tuning,
        has_replicas: bool,
    ) -> Result<(InitialState, Continuity), ServeError> {
        let (facts, former_flash) = self.facts(sources, clock);
        let facts = RestartFacts { has_replicas, ..facts };
        let plan = facts.plan();
        let RecordSources { options, seed, backups, flash, trace, memory, how } = sources;
        former_flash.into_iter().for_each(|former| former.outdate(facts.memory.stop.as_ref()));
        flash.iter_mut().zip(plan.discards_flash).for_each(|(flash, why)| flash.discard(why));
        let mut state = match self {
            Records::Anonymous(engine, shards) => InitialState {
                engine,
                shards,
                replication_state: SavedState::default(),
                loaded: None,
                discarded: None,
                memory_file: None,
            },
            Records::File(mut file) => {
                file.discards = file.discards.or(plan.discards_memory);
                let seeds = (*seed, flash.as_ref().and_then(FlashFiles::seed));
                let mut state = file.open(options, seeds, *how, clock)?;
                memory
                    .compression
                    .iter()
                    .for_each(|except| state.engine.add_compression(&mut state.shards, except));
                state
            }
        };
        let (is_loaded, mut is_flash_loaded) = (state.loaded.is_some(), false);
        if let Some(flash) = flash {
            facts.discards_flash(is_loaded).into_iter().for_each(|why| flash.discard(why));
            is_flash_loaded = flash.open((&state.engine, &mut state.shards), clock)?;
            if memory.keeps_always {
                state.engine.mirror_flash(&mut state.shards).map_err(OpenError::File)?;
            }
            config::tune_flash(&state.engine, tuning);
            move_excess(&state.engine, &mut state.shards, &flash.files, clock);
        }
        if facts.had_flash && !is_flash_loaded {
            tracing::warn!("the records that the last stop saved on flash are not loaded");
        }
        if flash.is_some() || state.memory_file.is_some() {
            let files: &[File] = flash.as_ref().map_or(&[], |it| &it.files);
            backups.install(&state.engine, &mut state.shards, (clock, files))?;
        }
        let continuity = facts.continuity(LoadedTiers {
            memory: is_loaded,
            flash: flash.is_some().then_some(is_flash_loaded),
            is_empty: state.engine.node_stats().items == 0,
            has_backups: !backups.is_empty(),
        });
        if !continuity.keeps_positions {
            state.replication_state.positions = Default::default();
        }
        trace.note_start(continuity.consumed);
        Ok((state, continuity))
    }
}

/// Moves the loaded records that exceed `-m` to flash, at the speed of the disk. Workers would
/// evict them rather than let clients wait.
fn move_excess(engine: &Engine, shards: &mut [Shard], files: &[File], clock: &Clock) {
    let (mut least, mut idle_rounds) = (u64::MAX, 0);
    while engine.memory_used() > engine.memory_limit() && idle_rounds < IDLE_ROUNDS_MAX {
        shards.iter_mut().for_each(|shard| _ = maintain_alone(shard, files, clock.now()));
        idle_rounds = if engine.memory_used() < least { 0 } else { idle_rounds + 1 };
        least = least.min(engine.memory_used());
    }
    let dropped = engine.node_stats().evictions;
    if dropped > 0 {
        tracing::warn!(dropped, "saved records fit neither into the memory of -m nor on flash");
    }
}

/// The files in which a stop can save records.
pub(super) struct SavingFiles {
    pub memory: Option<OpenMemoryFile>,
    pub flash: Option<FlashFiles>,
    pub trace: AddressState,
    pub keeper: Option<Arc<Keeper>>,
    _state_folder: Option<File>,
}

impl SavingFiles {
    pub fn new(
        node: &Node,
        mut memory: Option<OpenMemoryFile>,
        sources: RecordSources,
    ) -> Result<Self, ServeError> {
        let RecordSources { flash, trace, .. } = sources;
        let keeper = memory.as_mut().map(|memory| {
            memory.allocator =
                AllocatorThread::start(&node.shared, &memory.file).map_err(OpenError::File)?;
            let note = RunNote {
                recoveries: memory.recoveries,
                flash: flash.as_ref().map(FlashFiles::for_note),
                ..RunNote::default()
            };
            Keeper::start(
                node,
                (memory.path.clone(), memory.file.try_clone().map_err(OpenError::File)?),
                note,
                trace.clone(),
            )
        });
        Ok(Self {
            keeper: keeper.transpose()?,
            _state_folder: trace.hold_folder(),
            memory,
            flash,
            trace,
        })
    }

    /// Saves the clock, and notes the stop in the trace. Returns the clock, its time, and the file
    /// that lists it.
    fn begin(&self, stop: &StopRequest, shared: &WorkerShared) -> (Vec<u8>, u64, Option<PathBuf>) {
        stop.is_saving.store(true, Ordering::SeqCst);
        let clock = shared.clock.save();
        let at = Clock::saved_at(&clock).expect("it was just saved");
        let trace = self.trace.clone();
        let listed_in =
            stop_step("recording the stop in the state folder", move || trace.note_stop(at));
        (clock, at, listed_in.flatten())
    }
}

/// Like [`Records::explain`], after the records of the memory file at `path` were loaded.
fn explain_late(error: ClusterError, path: Option<&Path>) -> ServeError {
    match (error, path) {
        (ClusterError::Claim(reason), Some(path)) => ServeError::MemoryFile {
            path: path.display().to_string(),
            source: MemoryFileError::Rejected { reason, file: path.to_owned() },
        },
        (error, _) => error.into(),
    }
}

/// How a node of a cluster ends. `path` is its memory file.
pub(super) fn result_in_cluster(
    cluster: &Cluster,
    outcome: SaveOutcome,
    path: Option<&Path>,
) -> Result<(), ServeError> {
    match (cluster.take_failure(), outcome) {
        (Some(error), _) => Err(explain_late(error, path)),
        (None, SaveOutcome::Failed { reason }) => Err(ServeError::Save(reason)),
        (None, SaveOutcome::Skipped { .. }) if cluster.has_missed_hand_over() => {
            Err(ServeError::HandOver)
        }
        (None, _) => Ok(()),
    }
}

/// Saves the records on flash of a node without a memory file, if it was asked to. Call this after
/// the workers have ended.
pub(super) fn save_flash_alone(
    files: &mut SavingFiles,
    stop: &StopRequest,
    shared: &WorkerShared,
    shards: &[Shard],
) -> Result<(), ServeError> {
    let stands_alone = files.flash.as_ref().is_some_and(FlashFiles::stands_alone);
    if files.memory.is_some() || !stands_alone || !stop.keeps_records() {
        return Ok(());
    }
    let (clock, ..) = files.begin(stop, shared);
    files.flash.iter_mut().try_for_each(|flash| flash.save(&shared.engine, shards, &clock))
}

/// Saves the records of both tiers for the next start, if the node has a memory file and was asked
/// to. Call this after the workers have ended.
pub(super) fn save(
    files: &mut SavingFiles,
    stop: &StopRequest,
    shared: &WorkerShared,
    cluster: Option<&Cluster>,
    shards: Vec<Shard>,
) -> SaveOutcome {
    let skipped = |reason: &str| SaveOutcome::Skipped { reason: reason.to_owned() };
    if files.memory.is_none() {
        return skipped("it was started without -e");
    }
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
    let records = shared.engine.node_stats().items;
    let (stop_clock, at, listed_in) = files.begin(stop, shared);
    let file = files.memory.as_mut().expect("checked above");
    let on_flash = files.flash.as_mut().map_or(Ok(()), |flash| {
        let saved = flash.save(&shared.engine, &shards, &stop_clock);
        if let Err(error) = flash.companion(&shared.engine, at, saved.is_ok()).write(&file.path) {
            tracing::warn!(%error, "cannot note the flash file next to the memory file");
        }
        saved
    });
    let saved = file.save(shared, (stop_clock, claim), shards);
    if let Some(keeper) = &files.keeper {
        keeper.close(saved.is_ok().then_some((at, listed_in)));
    }
    match (saved, on_flash) {
        (Ok(()), Ok(())) => SaveOutcome::Saved { records },
        (Err(error), _) => SaveOutcome::Failed { reason: error.to_string() },
        (_, Err(error)) => SaveOutcome::Failed { reason: format!("flash: {error}") },
    }
}
