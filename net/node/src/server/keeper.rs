//! Keeps the note in the memory file true, so that the records outlast a kill: from the start with
//! `--keep always`, and otherwise from SIGUSR1 on. It also notices a file that is gone or broken.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use ringcache_cluster::Claim;
use ringcache_engine::OpenError;
use ringcache_uring::{queued_stderr, sys};
use ringcache_worker::clock::Clock;
use ringcache_worker::shared::WorkerShared;

use super::error::{ServeError, start_thread};
use super::memory_file::abandon;
use super::memory_file::mount::{MountIdentity, crash_warning};
use super::memory_file::run_note::{RunNote, RunPhase, file_id};
use super::memory_file::saved_stop::SavedStop;
use super::restart::trace::AddressState;
use super::saved_state;
use crate::config::EXIT_SYSTEM;
use crate::files;
use crate::node::Node;
use crate::omissions::Omissions;

/// The precision with which the next start knows the downtime.
const INTERVAL: Duration = Duration::from_secs(1);
/// A process that has run this long was not brought down by the records that it has recovered.
const PROBATION: Duration = Duration::from_secs(10);
const FILE_IS_GONE: &str = "The file of -e was removed or replaced, so no record will survive a \
                            restart. systemd-logind does that in /dev/shm when an ordinary user \
                            logs out";

pub(super) struct Keeper {
    shared: Arc<WorkerShared>,
    omissions: Arc<Omissions>,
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
        (path, file): (PathBuf, File),
        note: RunNote,
        addresses: AddressState,
    ) -> Result<Arc<Self>, ServeError> {
        let note = RunNote { file: file_id(&file), ..note };
        let keeps_always = node.decisions.memory.keeps_always;
        crash_warning(&file).iter().for_each(|text| node.omissions.set(text, keeps_always));
        // A descriptor of its own, because each reports a lost write only once.
        let watched = File::open(&path).map_err(OpenError::File)?;
        let keeper = Arc::new(Self {
            shared: Arc::clone(&node.shared),
            omissions: Arc::clone(&node.omissions),
            addresses,
            needs_claim: node.cluster.is_some(),
            state: Mutex::new(Some(KeptFile { file, note, claim: None })),
        });
        let written = if keeps_always { keeper.arm() } else { keeper.update(|_| ()) };
        written.map_err(|source| ServeError::System {
            what: "cannot write the memory file",
            source,
        })?;
        if let Some(cluster) = &node.cluster {
            let of_role = Arc::clone(&keeper);
            _ = cluster.on_role.set(Box::new(move || warn(of_role.update(|_| ()))));
            let keeper = Arc::clone(&keeper);
            _ = cluster
                .on_claim
                .set(Box::new(move |claim| warn(keeper.update(|it| it.claim = claim))));
        }
        let own = Arc::clone(&keeper);
        start_thread("keeper", move || {
            while own.state().is_some() {
                own.watch_file(&path, &watched);
                own.renew();
                // A new replica learns its history in the first moments.
                thread::sleep((own.shared.began.elapsed() / 8).clamp(INTERVAL / 100, INTERVAL));
            }
        })?;
        Ok(keeper)
    }

    fn state(&self) -> MutexGuard<'_, Option<KeptFile>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn watch_file(&self, path: &Path, file: &File) {
        self.omissions.set(FILE_IS_GONE, !files::is_at(path, file));
        if let Some(error) = sys::writeback_error(file)
            && let Some(state) = &*self.state()
        {
            tracing::error!(
                %error,
                "the disk of -e has lost a write, so its records may be outdated: exiting"
            );
            abandon(path, &state.file);
            queued_stderr::flush();
            std::process::exit(EXIT_SYSTEM);
        }
    }

    /// Updates the time in the note, and lists the records again if the state folder was cleaned.
    fn renew(&self) {
        let note = self.state().as_ref().map(|it| it.note.clone());
        let Some(RunNote { phase: RunPhase::Running, at, listed_in, .. }) = note else { return };
        let is_unlisted = listed_in.is_some_and(|it| AddressState::is_outdated(&it, at).is_none());
        // Once it stops, another process may serve the address.
        if is_unlisted && !self.shared.stopping.load(Ordering::SeqCst) {
            let listed_in = self.addresses.list(at);
            warn(self.update(|it| it.note.listed_in = listed_in));
        }
        warn(self.update(|_| ()));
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
        let state = self.state().take();
        if let Some((state, (at, listed_in))) = state.zip(stop) {
            warn(RunNote { at, listed_in, ..RunNote::default() }.write(&state.file));
        }
    }

    fn update(&self, change: impl FnOnce(&mut KeptFile)) -> io::Result<()> {
        let followed = saved_state::followed(&self.shared).unwrap_or_default();
        let Some(state) = &mut *self.state() else {
            return Ok(());
        };
        // Under the lock, so that a former role never replaces a newer one.
        let positions = saved_state::written(&self.shared).unwrap_or(followed);
        change(state);
        let (KeptFile { file, note, claim }, shared) = (state, &self.shared);
        if note.phase != RunPhase::Running || self.needs_claim && claim.is_none() {
            return RunNote::default().write(file);
        }
        if shared.began.elapsed() >= PROBATION {
            note.recoveries = 0;
        }
        let engine = &shared.engine.crash_metadata().expect("the memory is in a file");
        note.mount = MountIdentity::of(file);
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
