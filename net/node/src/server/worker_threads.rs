//! The workers' threads. Each one creates its io_uring ring and then waits for its shard.
//!
//! The system may refuse threads, rings or events. They are therefore created before the memory
//! file is opened: if the start fails, the records of an earlier process remain available to the
//! next one.

use std::os::fd::OwnedFd;
use std::sync::{Arc, RwLock};
use std::thread;

use glommio::{ExecutorJoinHandle, LocalExecutorBuilder, Placement};
use ringcache_engine::Shard;
use ringcache_uring::driver::{Driver, UnsupportedMachine};
use ringcache_uring::sys;
use ringcache_uring::wakers::Wakers;
use ringcache_worker::channel;
use ringcache_worker::limits::buffer_bytes_max;
use ringcache_worker::worker::{Worker, WorkerInit};

use super::ServeError;
use crate::limits::{
    EXECUTOR_BYTES, EXECUTOR_PREEMPT_TIME, EXECUTOR_RING_DEPTH, OTHER_THREADS_MAX,
};

/// A worker's thread with its ring, waiting for [`WorkerThread::launch`]. If this is dropped
/// instead, the thread ends.
pub(super) struct WorkerThread {
    thread: ExecutorJoinHandle<Option<Shard>>,
    init_sender: channel::Sender<WorkerInit>,
}

/// The thread of a running worker. It returns its shard after the node has stopped.
pub(super) type RunningWorker = ExecutorJoinHandle<Option<Shard>>;

/// Checks that the system allows all threads of a node. glommio starts a second thread for each
/// worker and panics if it cannot.
fn check_threads(workers: usize) -> Result<(), ServeError> {
    let count = 2 * workers + OTHER_THREADS_MAX;
    let gate = RwLock::new(());
    let closed = gate.write().expect("no other thread uses it");
    let started = thread::scope(|scope| {
        let start = |_| thread::Builder::new().spawn_scoped(scope, || drop(gate.read())).map(drop);
        let started = (0..count).try_for_each(start);
        drop(closed);
        started
    });
    started.map_err(|error| {
        let advice = "raise the limit of processes (ulimit -u, TasksMax=) or lower -t";
        ServeError::Executor(format!("{count} threads are needed ({error}): {advice}"))
    })
}

impl WorkerThread {
    /// Starts one thread for each element of `datagram_sockets`; with `is_pinned`, each on its own
    /// core. Returns when all of them have created their rings.
    ///
    /// Errors: there are too few cores to pin the workers; the system refuses a thread, a ring or
    /// the memory for either.
    pub(super) fn spawn_all(
        datagram_sockets: Vec<Vec<OwnedFd>>,
        wakers: &Arc<Wakers>,
        is_pinned: bool,
        memory_bytes: u64,
    ) -> Result<Vec<WorkerThread>, ServeError> {
        let (cores, workers) = (sys::allowed_processors(), datagram_sockets.len());
        if is_pinned && cores.len() < workers {
            return Err(ServeError::TooFewCores { cores: cores.len(), workers });
        }
        check_threads(workers)?;
        let buffer_bytes = (buffer_bytes_max(memory_bytes) / workers) as u64;
        let (ready, all_ready) = channel::unbounded();
        let mut worker_threads = Vec::with_capacity(datagram_sockets.len());
        for (number, sockets) in datagram_sockets.into_iter().enumerate() {
            let placement =
                if is_pinned { Placement::Fixed(cores[number]) } else { Placement::Unbound };
            worker_threads.push(WorkerThread::spawn(
                number as u16,
                placement,
                sockets,
                buffer_bytes,
                Arc::clone(wakers),
                ready.clone(),
            )?);
        }
        drop(ready);
        all_ready.iter().collect::<Result<(), UnsupportedMachine>>()?;
        Ok(worker_threads)
    }

    fn spawn(
        number: u16,
        placement: Placement,
        sockets: Vec<OwnedFd>,
        buffer_bytes: u64,
        wakers: Arc<Wakers>,
        ready: channel::Sender<Result<(), UnsupportedMachine>>,
    ) -> Result<WorkerThread, ServeError> {
        let (init_sender, init) = channel::unbounded();
        let thread = LocalExecutorBuilder::new(placement)
            .name(&format!("worker-{number}"))
            .io_memory(EXECUTOR_BYTES)
            .ring_depth(EXECUTOR_RING_DEPTH)
            .preempt_timer(EXECUTOR_PREEMPT_TIME)
            .spawn(move || async move {
                let created = Driver::new(wakers.event(number), buffer_bytes)
                    .and_then(|driver| Worker::prepare(driver, sockets));
                let (prepared, result) = match created {
                    Ok(prepared) => (Some(prepared), Ok(())),
                    Err(refusal) => (None, Err(refusal)),
                };
                // The receiver is gone if another thread was refused.
                let _ = ready.send(result);
                drop(ready);
                Some(Worker::new(init.recv().ok()?, prepared?).run())
            })
            .map_err(|error| ServeError::Executor(error.to_string()))?;
        Ok(WorkerThread { thread, init_sender })
    }

    /// Starts serving with the given shard.
    pub(super) fn launch(self, init: WorkerInit) -> RunningWorker {
        self.init_sender
            .send(init)
            .map_err(|_| ())
            .expect("a worker thread with a ring waits for its shard");
        self.thread
    }
}
