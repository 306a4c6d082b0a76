//! Tasks: short steps of work that other threads hand to a worker.
//!
//! Backup, restore, replication and the operator's commands run on their own threads, but only the
//! worker that owns a shard may change it. So each step is sent to the worker, runs during one of
//! its turns, and its result is sent back:
//!
//! ```text
//! thread     TaskSender::start -- channel --> WorkerQueue ... the worker's turn: step(context)
//!            PendingResult::wait <--- result -------------------------------'
//! ```
//!
//! Keep a step about as short as serving one receive buffer, such as a few hundred KiB of records:
//! all connections of the worker wait for it. The sending thread loops over the steps.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use crossbeam_utils::CachePadded;
use ringcache_engine::{Now, Reader, Shard};
use ringcache_replication::links::unconfirmed::UnconfirmedWrites;
use ringcache_replication::verify::VerifyError;
use ringcache_uring::sys;
use ringcache_uring::wakers::Wakers;

/// The pause before the next step of a cursor that waits for the disk: about one read.
const FLASH_PAUSE: Duration = Duration::from_micros(100);

/// The state that a task can access while it runs on a worker.
pub struct ShardContext<'a> {
    /// The worker's shard.
    pub shard: &'a mut Shard,
    /// Reads all shards.
    pub reader: &'a Reader,
    /// Number of the worker and of its shard.
    pub number: u16,
    /// Time of the current turn.
    pub now: Now,
    /// Records from other nodes wait to be installed in the shard.
    pub has_installs: bool,
    /// A replica lags so far that a restore should wait.
    pub delays_restore: bool,
    /// The writes to the shard that no replica has confirmed.
    pub unconfirmed: &'a UnconfirmedWrites,
}

/// A task that another thread hands to a worker.
pub type Task = Box<dyn FnOnce(&mut ShardContext<'_>) + Send>;

/// The worker has exited because the node is stopping: the task did not run, or its result is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node is stopping")]
pub struct Stopped;

impl From<Stopped> for VerifyError {
    fn from(_: Stopped) -> Self {
        VerifyError::Stopped
    }
}

/// Sends values from any thread to the workers, and wakes them. Cheap to clone.
pub struct WorkerSender<T> {
    queues: Arc<[QueueEnd<T>]>,
    wakers: Arc<Wakers>,
}

/// Sends tasks to all workers.
pub type TaskSender = WorkerSender<Task>;

struct QueueEnd<T> {
    sender: mpsc::Sender<T>,
    waiting: Arc<QueueLength>,
}

/// Number of values in a worker's queue. Workers check it in every turn, so it has its own cache
/// line.
type QueueLength = CachePadded<AtomicUsize>;

/// The values that other threads have sent to one worker, in order.
pub struct WorkerQueue<T> {
    receiver: mpsc::Receiver<T>,
    waiting: Arc<QueueLength>,
}

/// Creates the queues of `workers` workers. The receivers are in the order of the workers.
pub fn queues<T>(workers: u16, wakers: Arc<Wakers>) -> (WorkerSender<T>, Vec<WorkerQueue<T>>) {
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..workers)
        .map(|_| {
            let (sender, receiver) = mpsc::channel();
            let waiting = Arc::new(QueueLength::default());
            (QueueEnd { sender, waiting: Arc::clone(&waiting) }, WorkerQueue { receiver, waiting })
        })
        .unzip();
    (WorkerSender { queues: senders.into(), wakers }, receivers)
}

impl<T: 'static> WorkerQueue<T> {
    /// Removes the oldest value. Costs one atomic load when the queue is empty.
    #[inline]
    pub fn take(&self) -> Option<T> {
        if self.is_empty() {
            return None;
        }
        let value = self.receiver.try_recv().ok()?;
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        Some(value)
    }

    /// Whether no value is pending.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiting.load(Ordering::Acquire) == 0
    }
}

impl<T> Clone for WorkerSender<T> {
    fn clone(&self) -> Self {
        Self { queues: Arc::clone(&self.queues), wakers: Arc::clone(&self.wakers) }
    }
}

impl<T: Send + 'static> WorkerSender<T> {
    /// Number of workers.
    pub fn workers(&self) -> u16 {
        self.queues.len() as u16
    }

    /// Sends a value to a worker and wakes it. Costs one system call and never blocks.
    pub fn send(&self, worker: u16, value: T) -> Result<(), Stopped> {
        let queue = &self.queues[usize::from(worker)];
        queue.sender.send(value).map_err(|_| Stopped)?;
        // The order matters: a worker that sees the count must find the value, and a worker that
        // the signal wakes must see the count.
        queue.waiting.fetch_add(1, Ordering::Release);
        sys::signal_event(self.wakers.event(worker));
        Ok(())
    }
}

impl TaskSender {
    /// Makes every worker run a turn, so that it sees a change of shared state. Does not wait.
    pub fn wake_all(&self) {
        for worker in 0..self.workers() {
            // Fails only if the worker has exited.
            let _ = self.send(worker, Box::new(|_| ()));
        }
    }

    /// Starts a step on a worker; [`PendingResult::wait`] returns its result. To keep the worker
    /// busy, start the next step before you process the result of this one.
    pub fn start<R: Send + 'static>(
        &self,
        worker: u16,
        step: impl FnOnce(&mut ShardContext<'_>) -> R + Send + 'static,
    ) -> PendingResult<R> {
        let result = Arc::new(Mutex::new(None));
        let result_sender =
            ResultSender { result: Some(Arc::clone(&result)), waiting: thread::current() };
        let run = move |context: &mut ShardContext<'_>| {
            result_sender.return_result((step(context), context.shard.is_walk_waiting()))
        };
        // If the worker has exited, this drops the step and its result sender, and `wait` returns
        // `Stopped`.
        let _ = self.send(worker, Box::new(run));
        PendingResult { result, of_this_thread: PhantomData }
    }

    /// Runs a step on a worker and waits for its result.
    pub fn run_on<R: Send + 'static>(
        &self,
        worker: u16,
        step: impl FnOnce(&mut ShardContext<'_>) -> R + Send + 'static,
    ) -> Result<R, Stopped> {
        self.start(worker, step).wait()
    }

    /// Runs a step on all workers concurrently and returns the results in the order of the workers.
    pub fn run_on_all<R: Send + 'static>(
        &self,
        step: impl Fn(&mut ShardContext<'_>) -> R + Clone + Send + 'static,
    ) -> Result<Vec<R>, Stopped> {
        let pending: Vec<_> =
            (0..self.workers()).map(|worker| self.start(worker, step.clone())).collect();
        pending.into_iter().map(PendingResult::wait).collect()
    }
}

/// The worker's half of a step's result. Neither half waits for a lock: the waiting thread may have
/// a low priority, and a worker that waited for a lock held by that thread would stall until the
/// machine has spare CPU time.
struct ResultSender<R> {
    /// `None` only while this is being dropped.
    result: Option<Arc<Mutex<Option<R>>>>,
    waiting: Thread,
}

impl<R> ResultSender<R> {
    fn return_result(self, result: R) {
        let shared = self.result.as_ref().expect("the result is shared until the drop");
        // The lock is never contended: the other half reads the result only when it is the sole
        // owner.
        *shared.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
    }
}

impl<R> Drop for ResultSender<R> {
    fn drop(&mut self) {
        // Release the result before waking the other half, which checks whether it is the sole
        // owner.
        drop(self.result.take());
        self.waiting.unpark();
    }
}

/// The result of a step in flight, for the thread that started it.
pub struct PendingResult<R> {
    /// With whether a cursor of the shard waits for flash.
    result: Arc<Mutex<Option<(R, bool)>>>,
    of_this_thread: PhantomData<*const ()>,
}

impl<R> PendingResult<R> {
    /// Waits for the result.
    pub fn wait(self) -> Result<R, Stopped> {
        let mut result = self.result;
        loop {
            match Arc::try_unwrap(result) {
                Ok(result) => {
                    let result = result.into_inner().unwrap_or_else(PoisonError::into_inner);
                    let (result, waits_for_flash) = result.ok_or(Stopped)?;
                    if waits_for_flash {
                        thread::sleep(FLASH_PAUSE);
                    }
                    return Ok(result);
                }
                Err(shared) => result = shared,
            }
            thread::park();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Task, WorkerQueue, queues};
    use crate::mesh::mesh;

    #[test]
    fn tasks_wait_in_order_and_are_counted() {
        let (_, wakers) = mesh::<()>(2).expect("eventfds can be created");
        let (tasks, task_queues) = queues::<Task>(2, wakers);
        assert!(task_queues.iter().all(WorkerQueue::is_empty));
        let pending = tasks.start(1, |context| context.number);
        tasks.send(1, Box::new(|_| ())).expect("the queue is open");
        assert!(task_queues[0].is_empty() && !task_queues[1].is_empty());
        assert!(
            task_queues[1].take().is_some()
                && task_queues[1].take().is_some()
                && task_queues[1].take().is_none()
        );
        assert!(pending.wait().is_err(), "the task was taken but did not run");
    }

    #[test]
    fn a_stopped_worker_accepts_no_tasks() {
        let (_, wakers) = mesh::<()>(1).expect("eventfds can be created");
        let (tasks, task_queues) = queues::<Task>(1, wakers);
        let pending = tasks.start(0, |context| context.number);
        drop(task_queues);
        assert!(pending.wait().is_err(), "the worker has exited");
        assert!(tasks.run_on(0, |context| context.number).is_err());
        assert!(tasks.run_on_all(|context| context.number).is_err());
    }
}
