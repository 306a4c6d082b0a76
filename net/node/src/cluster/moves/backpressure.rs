//! Slows down clients that write to moving slots faster than the target can receive.
//!
//! The source pauses the slots repeatedly, each time for longer, until the target has caught up. A
//! thread times the pauses, because the target's requests are late on a congested link.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::duties::pause_length;
use ringcache_cluster::{SlotRange, Time, timing};
use ringcache_uring::sys;
use ringcache_worker::limits::{FORWARD_RETRY_PAUSE, FORWARD_TIME_MAX};

use super::MoveContext;
use crate::cluster::ClusterStopped;
use crate::threads;

/// Pauses end when the target has been silent for this time.
const SILENCE_MAX: Duration = Duration::from_secs(2);
// A request must be able to wait for two pauses without timing out.
const _: () = assert!(3 * timing::MOVE_PAUSE_MAX.as_millis() <= FORWARD_TIME_MAX.as_millis());
/// Time between two pauses, in which other nodes retry their commands.
const SERVING_TIME: Duration = FORWARD_RETRY_PAUSE.saturating_mul(3);

/// The pauses for one target. Dropping this ends them.
#[derive(Default)]
pub(super) struct Backpressure {
    /// Keeps the pausing thread running; `None` until it is started.
    renewals: Option<Sender<()>>,
}

impl Backpressure {
    /// Begins or continues the pauses. `since` is when the target first asked for a fence.
    pub fn renew(&mut self, context: &MoveContext, slots: SlotRange, since: Time) {
        let is_running = self.renewals.as_ref().is_some_and(|renewals| renewals.send(()).is_ok());
        if is_running {
            return;
        }
        let context = context.clone();
        let (renewals, received) = mpsc::channel();
        let run = move || {
            // Fails only if the node stops.
            let _ = pause_repeatedly(&context, slots, since, &received);
        };
        // If no thread can be started, the next request tries again.
        let started = threads::spawn("backpressure", run);
        self.renewals = started.is_ok().then_some(renewals);
    }
}

fn pause_repeatedly(
    context: &MoveContext,
    slots: SlotRange,
    since: Time,
    renewals: &Receiver<()>,
) -> Result<(), ClusterStopped> {
    let pause = |slots| {
        context.cluster.call(move |node, _| node.pause(slots))?;
        context.cluster.await_effects()
    };
    let mut renewed = Instant::now();
    while renewed.elapsed() < SILENCE_MAX {
        pause(Some(slots))?;
        let end = Instant::now() + pause_length(sys::boot_time().saturating_sub(since));
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            match renewals.recv_timeout(left) {
                Ok(()) => renewed = Instant::now(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return pause(None),
            }
        }
        pause(None)?;
        // On a busy machine, a worker could otherwise miss the time between two pauses.
        context.tasks.run_on_all(|_| ())?;
        thread::sleep(SERVING_TIME);
    }
    Ok(())
}
