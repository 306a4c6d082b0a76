//! Keeps the note in the memory file true, so that the records outlast a kill: from the start with
//! `--keep always`, and otherwise from SIGUSR1 on.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use ringcache_cluster::Claim;
use ringcache_worker::clock::Clock;
use ringcache_worker::shared::WorkerShared;

use super::error::{ServeError, start_thread};
use super::memory_file::run_note::{RunNote, RunPhase, file_id};
use super::memory_file::saved_stop::SavedStop;
use super::restart::trace::AddressState;
use super::saved_state;
use crate::node::Node;

/// The precision with which the next start knows the downtime.
const INTERVAL: Duration = Duration::from_secs(1);
/// A process that has run this long was not brought down by the records that it has recovered.
const PROBATION: Duration = Duration::from_secs(10);

pub(super) struct Keeper {
    shared: Arc<WorkerShared>,
    addresses: AddressState,
    needs_claim: bool,
    /// `None` once the file may belong to the next process.
    state: Mutex<Option<KeptFile>>,
}

struct KeptFile {
    file: File,
    note: RunNote,
    claim: Option<Claim>,
}

impl Keeper {
    /// Call this before the workers start. `note` has the fields that never change.
    pub fn start(
        node: &Node,
        file: File,
        note: RunNote,
        addresses: AddressState,
    ) -> Result<Arc<Self>, ServeError> {
        let note = RunNote { file: file_id(&file), ..note };
        let (shared, state) =
            (Arc::clone(&node.shared), Mutex::new(Some(KeptFile { file, note, claim: None })));
        let keeper =
            Arc::new(Self { shared, addresses, needs_claim: node.cluster.is_some(), state });
        let keeps_always = node.config.memory.keeps_always;
        let written = if keeps_always { keeper.arm() } else { keeper.update(|_| ()) };
        written.map_err(|source| ServeError::System {
            what: "cannot write the memory file",
            source,
        })?;
        if let Some(cluster) = &node.cluster {
            let keeper = Arc::clone(&keeper);
            _ = cluster
                .on_claim
                .set(Box::new(move |claim| warn(keeper.update(|it| it.claim = claim))));
        }
        if keeps_always {
            let keeper = Arc::clone(&keeper);
            start_thread("keeper", move || {
                loop {
                    // A new replica learns its history in the first moments.
                    thread::sleep(
                        (keeper.shared.began.elapsed() / 8).clamp(INTERVAL / 100, INTERVAL),
                    );
                    warn(keeper.update(|_| ()));
                }
            })?;
        }
        Ok(keeper)
    }

    /// From now on, the next start recovers the records.
    pub fn arm(&self) -> io::Result<()> {
        // The state folder may hang, so the lock is not held.
        let at = Clock::saved_at(&self.shared.clock.save()).expect("it was just saved");
        let listed_in = self.addresses.list(at);
        self.update(|KeptFile { note, .. }| {
            (note.phase, note.at, note.listed_in) = (RunPhase::Running, at, listed_in)
        })
    }

    /// Stops writing. `stop`: `FILE.meta` has been written with this time, which that file lists.
    pub fn close(&self, stop: Option<(u64, Option<PathBuf>)>) {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some((state, (at, listed_in))) = state.zip(stop) {
            warn(RunNote { at, listed_in, ..RunNote::default() }.write(&state.file));
        }
    }

    fn update(&self, change: impl FnOnce(&mut KeptFile)) -> io::Result<()> {
        let positions = saved_state::followed(&self.shared).unwrap_or_default();
        let Some(state) = &mut *self.state.lock().unwrap_or_else(PoisonError::into_inner) else {
            return Ok(());
        };
        change(state);
        let (KeptFile { file, note, claim }, shared) = (state, &self.shared);
        if note.phase != RunPhase::Running || self.needs_claim && claim.is_none() {
            return RunNote::default().write(file);
        }
        if shared.began.elapsed() >= PROBATION {
            note.recoveries = 0;
        }
        let engine = &shared.engine.crash_metadata().expect("the memory is in a file");
        note.stop = SavedStop {
            clock: &shared.clock.save(),
            replication: saved_state::SavedState {
                positions,
                ..saved_state::without_positions(shared)
            },
            claim: *claim,
            engine,
        }
        .to_bytes();
        note.write(file)
    }
}

pub(super) fn warn(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot write the memory file: a crash may lose its records");
    }
}
