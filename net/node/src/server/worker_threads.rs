//! The workers' threads. Each one creates its driver and then waits for its shard. With io_uring it
//! is the thread of a glommio executor, and with epoll a plain one.
//!
//! The system may refuse threads, rings or events. They are therefore created before the memory
//! file is opened: if the start fails, the records of an earlier process remain available to the
//! next one.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use glommio::{ExecutorJoinHandle, Placement};
use ringcache_engine::Shard;
use ringcache_uring::driver::{self, Driver, IoInterface, UnsupportedMachine};
use ringcache_uring::sys;
use ringcache_uring::wakers::Wakers;
use ringcache_worker::worker::{Worker, WorkerInit, WorkerIo};

use super::ServeError;
use crate::config::Config;
use crate::limits::OTHER_THREADS_MAX;
use crate::threads;

/// A worker's thread with its driver, waiting for [`WorkerThread::launch`]. If this is dropped
/// instead, the thread ends.
pub(super) struct WorkerThread {
    thread: RunningWorker,
    init_sender: mpsc::Sender<WorkerInit>,
}

/// The thread of a running worker.
pub(super) enum RunningWorker {
    Executor(ExecutorJoinHandle<Option<Shard>>),
    Plain(JoinHandle<Option<Shard>>),
}

/// Chooses io_uring if it works, and otherwise epoll, unless `--io` has `requested` one of them.
///
/// Errors: io_uring was requested, and does not work.
pub(super) fn choose_io(requested: Option<IoInterface>) -> Result<IoInterface, UnsupportedMachine> {
    match requested {
        Some(IoInterface::Epoll) => Ok(IoInterface::Epoll),
        Some(IoInterface::Uring) => driver::check_uring().map(|()| IoInterface::Uring),
        None => Ok(driver::check_uring().map_or_else(
            |reason| {
                tracing::warn!("serving with epoll because {reason}");
                IoInterface::Epoll
            },
            |()| IoInterface::Uring,
        )),
    }
}

impl WorkerThread {
    /// Starts one thread for each element of `datagram_sockets`. Returns when all of them have
    /// created their drivers.
    ///
    /// Errors: there are too few cores to pin the workers; the system refuses a thread, a ring or
    /// the memory for either.
    pub(super) fn spawn_all(
        datagram_sockets: Vec<Vec<OwnedFd>>,
        wakers: &Arc<Wakers>,
        config: &Config,
        interface: IoInterface,
        flash_files: Option<&Arc<[File]>>,
    ) -> Result<Vec<WorkerThread>, ServeError> {
        let (cores, workers) = (sys::allowed_processors(), datagram_sockets.len());
        let is_pinned = config.process.pins_workers;
        if is_pinned && cores.len() < workers {
            return Err(ServeError::TooFewCores { cores: cores.len(), workers });
        }
        check_threads(workers, config.handshake_threads(), interface)?;
        let buffer_bytes = config.worker_options().queue_bytes as u64;
        let (ready, all_ready) = mpsc::channel();
        let mut worker_threads = Vec::with_capacity(workers);
        for (number, sockets) in (0..).zip(datagram_sockets) {
            let ((init_sender, init), ready) = (mpsc::channel(), ready.clone());
            let (wakers, flash_files) = (Arc::clone(wakers), flash_files.cloned());
            let run = move || {
                let created =
                    Driver::new(interface, &wakers, number, buffer_bytes).and_then(|mut driver| {
                        let mut files = flash_files.iter();
                        let used = files.try_for_each(|it| driver.use_files(it, &wakers, number));
                        used.map_err(UnsupportedMachine::Epoll)?;
                        WorkerIo::new(driver, sockets)
                    });
                let (io, result) = match created {
                    Ok(io) => (Some(io), Ok(())),
                    Err(refusal) => (None, Err(refusal)),
                };
                // The receiver is gone if another thread was refused.
                let _ = ready.send(result);
                drop(ready);
                Some(Worker::new(init.recv().ok()?, io?).run())
            };
            let core = is_pinned.then(|| cores[usize::from(number)]);
            let thread = RunningWorker::spawn(number, interface, core, run)?;
            worker_threads.push(WorkerThread { thread, init_sender });
        }
        drop(ready);
        all_ready.iter().collect::<Result<(), UnsupportedMachine>>()?;
        Ok(worker_threads)
    }

    /// Starts serving with the given shard.
    pub(super) fn launch(self, init: WorkerInit) -> RunningWorker {
        self.init_sender.send(init).expect("a worker thread with a driver waits for its shard");
        self.thread
    }
}

impl RunningWorker {
    fn spawn(
        number: u16,
        interface: IoInterface,
        core: Option<usize>,
        run: impl FnOnce() -> Option<Shard> + Send + 'static,
    ) -> Result<Self, ServeError> {
        let name = format!("worker-{number}");
        if interface == IoInterface::Uring {
            let executor =
                threads::executor(&name, core.map_or(Placement::Unbound, Placement::Fixed));
            let spawned = executor.spawn(async move || run()).map(RunningWorker::Executor);
            return spawned.map_err(|error| ServeError::Executor(error.to_string()));
        }
        let spawned = thread::Builder::new().name(name).spawn(move || {
            if let Some(Err(error)) = core.map(sys::pin_thread) {
                tracing::warn!(%error, worker = number, "--pin-workers: cannot pin a worker");
            }
            run()
        });
        spawned.map(RunningWorker::Plain).map_err(|error| ServeError::Executor(error.to_string()))
    }

    /// Waits until the node has stopped, and returns the worker's shard.
    pub(super) fn join(self) -> Result<Option<Shard>, ServeError> {
        let joined = match self {
            RunningWorker::Executor(thread) => thread.join().map_err(|error| error.to_string()),
            RunningWorker::Plain(thread) => thread.join().map_err(|_| "it has panicked".to_owned()),
        };
        joined.map_err(ServeError::Executor)
    }
}

/// Checks that the system allows all threads of a node. An executor has two.
fn check_threads(
    workers: usize,
    handshakes: usize,
    interface: IoInterface,
) -> Result<(), ServeError> {
    let per_worker = if interface == IoInterface::Uring { 2 } else { 1 };
    let count = per_worker * workers + handshakes.saturating_sub(1) + OTHER_THREADS_MAX;
    threads::check_room(count).map_err(|error| {
        let advice = "raise the limit of processes (ulimit -u, TasksMax=) or lower -t";
        ServeError::Executor(format!("{count} threads are needed ({error}): {advice}"))
    })
}
