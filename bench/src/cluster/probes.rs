//! Clients that send requests of any protocol at a constant rate, and record the latency of each.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::error::BenchError;
use crate::process::minimize_timer_slack;
use crate::schedule::Schedule;

/// Sends one request and waits for the reply. Returns whether it was a hit or was stored.
pub type Probe<'a> = Box<dyn FnMut() -> Result<bool, BenchError> + Send + 'a>;

/// One request of a [`Probe`].
pub struct ProbeSample {
    /// From the time when it was due until its reply.
    pub time: Range<Instant>,
    /// Whether the request was a hit or was stored.
    pub is_success: bool,
}

/// Runs `work` on this thread, while the probes together send `rate` requests per second.
pub fn probe_during<T>(
    probes: Vec<Probe<'_>>,
    rate: f64,
    work: impl FnOnce() -> Result<T, BenchError>,
) -> Result<(T, Vec<ProbeSample>), BenchError> {
    let (started, count, is_done) = (Instant::now(), probes.len(), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let start = |(number, probe)| {
            let schedule = Schedule::new(rate, number, count, Duration::from_secs(86_400));
            scope.spawn(move || run(probe, schedule, started, is_done))
        };
        let threads: Vec<_> = probes.into_iter().enumerate().map(start).collect();
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        let mut samples = Vec::new();
        for thread in threads {
            samples.extend(thread.join().expect("a probe does not panic")?);
        }
        Ok((result?, samples))
    })
}

fn run(
    mut probe: Probe<'_>,
    mut schedule: Schedule,
    started: Instant,
    is_done: &AtomicBool,
) -> Result<Vec<ProbeSample>, BenchError> {
    minimize_timer_slack()?;
    let (mut samples, now_ns) = (Vec::new(), || started.elapsed().as_nanos() as u64);
    while !is_done.load(Ordering::Relaxed) {
        match schedule.take(now_ns()) {
            Some(due_ns) => {
                let (due, is_success) = (started + Duration::from_nanos(due_ns), probe()?);
                samples.push(ProbeSample { time: due..Instant::now(), is_success });
            }
            None => std::thread::sleep(schedule.pause(now_ns())),
        }
    }
    Ok(samples)
}

/// The latencies in nanoseconds, sorted.
pub fn latencies<'a>(samples: impl IntoIterator<Item = &'a ProbeSample>) -> Vec<u64> {
    let wait = |sample: &ProbeSample| (sample.time.end - sample.time.start).as_nanos() as u64;
    let mut latencies: Vec<u64> = samples.into_iter().map(wait).collect();
    latencies.sort_unstable();
    latencies
}
