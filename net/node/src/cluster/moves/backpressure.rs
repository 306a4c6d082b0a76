//! Slows down clients that write to moving slots faster than the target can receive.
//!
//! The source pauses the slots repeatedly, each time for longer, until the target has caught up. A
//! thread times the pauses, because the target's requests are late on a congested link.

use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::SlotRange;
use ringcache_worker::channel::{self, Receiver, RecvTimeoutError, Sender};
use ringcache_worker::limits::{FORWARD_RETRY_PAUSE, FORWARD_TIME_MAX};

use super::MoveContext;
use crate::cluster::ClusterStopped;
use crate::threads;

/// Pauses begin when the target has waited for this time.
const BEGIN_AFTER: Duration = Duration::from_secs(1);
/// Pauses end when the target has been silent for this time.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// A pause lasts as long as the target has waited, divided by this number.
const PAUSE_DIVISOR: u32 = 25;
/// Longest pause: short enough that a request can wait for two pauses without timing out.
const PAUSE_MAX: Duration = FORWARD_TIME_MAX.checked_div(3).expect("not zero");
/// Time between two pauses, in which other nodes retry their commands.
const SERVING_TIME: Duration = FORWARD_RETRY_PAUSE.saturating_mul(3);

/// The pauses for one target. Dropping this ends them.
pub(super) struct Backpressure {
    waits_since: Instant,
    /// Keeps the pausing thread running; `None` until it is started.
    renewals: Option<Sender<()>>,
}

impl Backpressure {
    /// Call this when the target first asks for a fence.
    pub fn new() -> Self {
        Self { waits_since: Instant::now(), renewals: None }
    }

    /// How long the target has waited for the fence.
    pub fn waited(&self) -> Duration {
        self.waits_since.elapsed()
    }

    /// Begins or continues the pauses, because the target is still too far behind.
    pub fn renew(&mut self, context: &MoveContext, slots: SlotRange) {
        let is_running = self.renewals.as_ref().is_some_and(|renewals| renewals.send(()).is_ok());
        if is_running || self.waited() < BEGIN_AFTER {
            return;
        }
        let (context, since) = (context.clone(), self.waits_since);
        let (renewals, received) = channel::unbounded();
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
    since: Instant,
    renewals: &Receiver<()>,
) -> Result<(), ClusterStopped> {
    let mut renewed = Instant::now();
    while renewed.elapsed() < SILENCE_MAX {
        context.cluster.pause_slots(Some(slots))?;
        let end = Instant::now() + (since.elapsed() / PAUSE_DIVISOR).min(PAUSE_MAX);
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            match renewals.recv_timeout(left) {
                Ok(()) => renewed = Instant::now(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return context.cluster.pause_slots(None),
            }
        }
        context.cluster.pause_slots(None)?;
        // On a busy machine, a worker could otherwise miss the time between two pauses.
        context.tasks.run_on_all(|_| ())?;
        thread::sleep(SERVING_TIME);
    }
    Ok(())
}
