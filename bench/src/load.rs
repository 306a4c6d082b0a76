//! `ringbench load`: stores the keys, runs the load, and reports the results.
//!
//! Other commands use [`preload`] and [`measure`] for their loads.
//!
//! ```text
//! load -> driver (one per thread) -> ClientRing (the sockets)
//!           |-> encoder, mix, keys, values, schedule    the requests and their times
//!           '-> reply_checker, reply                    the replies
//! ```

use std::path::PathBuf;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use clap::Args;
use ringcache_test_support::server::ServerAddress;
use rustls::ClientConfig;

use crate::driver::{IdleStrategy, LoadDriver, LoopMode, ReplyMode, StopAfter};
use crate::encoder::Encoder;
use crate::error::BenchError;
use crate::figures::{Figures, LoadResult};
use crate::handshake_flood::HandshakeFlood;
use crate::keys::Distribution;
use crate::mix::{Mix, Operation};
use crate::plot::{self, Curve, PlotKind};
use crate::process::{CpuTime, allow_open_files, minimize_timer_slack, pin_thread};
use crate::progress::LoadProgress;
use crate::protocol::Protocol;
use crate::reply::Syntax;
use crate::report;
use crate::schedule::Schedule;
use crate::tls::client_config;
use crate::trace::Replay;
use crate::values::{Sizes, VERIFIED_BYTES_MIN, ValueBytes};
use crate::workload::Workload;

/// Options of `ringbench load`.
#[derive(Args, Debug)]
pub struct LoadArgs {
    /// The server: HOST:PORT or unix:PATH
    #[arg(long)]
    server: ServerAddress,
    /// Connections, all threads together
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    connections: u32,
    /// Requests in flight on each connection
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    depth: u32,
    /// Duration of the measured run, in seconds
    #[arg(long, default_value_t = 5.0, allow_negative_numbers = true)]
    seconds: f64,
    /// Shares of get, set, delete, incr, decr, touch, and of the meta commands mg, ms, md, ma, mt
    /// (mg with T)
    #[arg(long, default_value = "get=90,set=10")]
    mix: Mix,
    /// Lengths of the values: BYTES, log-normal:MEAN or log-normal:MEAN:SIGMA, cluster:NUMBER (of
    /// Twitter's) or trace. A key's value always has the same length
    #[arg(long, default_value = "100")]
    value_bytes: ValueBytes,
    /// Number of different keys
    #[arg(
        long,
        default_value_t = 100_000,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000_000)
    )]
    keys: u32,
    /// uniform or zipf:EXPONENT
    #[arg(long, default_value = "uniform")]
    key_distribution: Distribution,
    /// Take the keys from this trace, in order and repeatedly: FILE.u32.gz or FILE.u32size.gz
    #[arg(long, conflicts_with_all = ["keys", "key_distribution"])]
    trace: Option<PathBuf>,
    /// Runs with different seeds draw different keys
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..1 << 40))]
    seed: u64,
    /// Keys in one get
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    multiget: u32,
    /// Load threads, each with its own ring
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    threads: u32,
    /// Protocol of the requests
    #[arg(long, value_enum, default_value = "text")]
    protocol: Protocol,
    /// Compare every value with the expected one; exit code 1 if one differs
    #[arg(long)]
    verify: bool,
    /// Only count the bytes of replies, which is the cheapest client
    #[arg(long, conflicts_with = "verify")]
    blind: bool,
    /// Open loop: requests per second, all threads together; latency counts from the time a request
    /// was due
    #[arg(long, allow_negative_numbers = true)]
    rate: Option<f64>,
    /// Never sleep while waiting for replies, so that latencies do not include the client's wake-up
    /// time
    #[arg(long)]
    poll: bool,
    /// Pin thread i to the i-th of these CPUs
    #[arg(long, value_delimiter = ',')]
    pin: Vec<usize>,
    /// The server's process, to report its CPU time per request
    #[arg(long)]
    pid: Option<u32>,
    /// Encrypt every connection with TLS 1.3 and AES-256-GCM; the server's certificate is not
    /// verified
    #[arg(long)]
    tls: bool,
    /// Additional full TLS handshakes per second, each on a new connection
    #[arg(long, default_value_t = 0, requires = "tls")]
    handshakes: u32,
    /// Do not store the keys before the run
    #[arg(long)]
    no_preload: bool,
    /// Report as JSON
    #[arg(long)]
    json: bool,
    /// Plot the latency percentiles into this file, as SVG
    #[arg(long)]
    plot: Option<PathBuf>,
}

/// The validated options of a load.
#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// The requests.
    pub workload: Workload,
    /// How replies are read.
    pub reply_mode: ReplyMode,
    /// Connections, all threads together.
    pub connections: usize,
    /// Requests in flight on each connection.
    pub depth: usize,
    /// Load threads.
    pub threads: usize,
    /// The CPUs that the threads are pinned to; empty if they are not pinned.
    pub pin: Vec<usize>,
    /// Duration of the measured run.
    pub duration: Duration,
    /// Requests per second of an open loop.
    pub rate: Option<f64>,
    /// How a thread waits.
    pub idle: IdleStrategy,
    /// The TLS configuration; `None` without encryption.
    pub tls: Option<Arc<ClientConfig>>,
    /// Additional full TLS handshakes per second.
    pub handshakes: u32,
}

/// Runs the command.
pub fn run(args: &LoadArgs) -> Result<(), BenchError> {
    let plan = LoadPlan::from_args(args)?;
    allow_open_files(u64::from(args.connections) + OTHER_FILES)?;
    if !args.no_preload {
        preload(&args.server, &plan)?;
    }
    let measured = measure(&args.server, &plan, args.pid)?;
    check_rate(&plan, &measured)?;
    if let Some(path) = &args.plot {
        let name = args.server.to_string();
        let curve = Curve {
            plot: PlotKind::LatencyByPercentile,
            name,
            points: measured.figures.percentiles_us(),
        };
        plot::write(path, "Latency", &[curve])?;
    }
    if args.json {
        report::print(&format!("{:#}", measured.json()))?;
    } else {
        report::print(&measured.text())?;
    }
    measured.check()
}

impl Default for LoadPlan {
    /// 50 connections with one request in flight on each, from one thread, in a closed loop, for
    /// three seconds.
    fn default() -> LoadPlan {
        LoadPlan {
            workload: Workload::default(),
            reply_mode: ReplyMode::Parsed,
            connections: 50,
            depth: 1,
            threads: 1,
            pin: Vec::new(),
            duration: Duration::from_secs(3),
            rate: None,
            idle: IdleStrategy::Adaptive,
            tls: None,
            handshakes: 0,
        }
    }
}

impl LoadPlan {
    fn from_args(args: &LoadArgs) -> Result<LoadPlan, BenchError> {
        let workload = workload(args)?;
        let plan = LoadPlan {
            reply_mode: match (args.verify, args.blind) {
                (true, _) => ReplyMode::Verified(workload.sizes.clone()),
                (false, true) => ReplyMode::Blind,
                (false, false) => ReplyMode::Parsed,
            },
            workload,
            connections: args.connections as usize,
            depth: args.depth as usize,
            threads: args.threads as usize,
            pin: args.pin.clone(),
            duration: checked_duration(args.seconds)?,
            rate: args.rate,
            idle: if args.poll { IdleStrategy::Poll } else { IdleStrategy::Adaptive },
            tls: args.tls.then(client_config),
            handshakes: args.handshakes,
        };
        plan.check()?;
        Ok(plan)
    }

    fn check(&self) -> Result<(), BenchError> {
        let usage = |text: String| Err(BenchError::Usage(text));
        if self.threads > self.connections {
            return usage(format!("{} threads need at least as many connections", self.threads));
        }
        if let Some(rate) = self.rate
            && !(rate > 0.0 && rate <= RATE_MAX)
        {
            return usage(format!("the rate must be above 0 and at most {RATE_MAX:e} requests/s"));
        }
        let Workload { sizes, mix, protocol, .. } = &self.workload;
        if self.workload.verify && sizes.smallest() < VERIFIED_BYTES_MIN {
            return usage(format!("verified values must have at least {VERIFIED_BYTES_MIN} bytes"));
        }
        if matches!(self.reply_mode, ReplyMode::Blind)
            && mix.has(|choice| choice.operation == Operation::Delete)
        {
            return usage(
                "--blind requires every key to exist, so the mix can't have deletes".to_string(),
            );
        }
        let is_text = matches!(protocol, Protocol::Text | Protocol::Meta);
        if !is_text && mix.has(|choice| choice.protocol.is_some()) {
            return usage("meta commands require the text or meta protocol".to_string());
        }
        Ok(())
    }

    fn loop_mode(&self, thread: usize, duration: Duration) -> LoopMode {
        self.rate.map_or(LoopMode::Closed, |rate| {
            LoopMode::Open(Schedule::new(rate, thread, self.threads, duration))
        })
    }

    fn syntax(&self) -> Syntax {
        match self.workload.protocol {
            Protocol::Text | Protocol::Meta => Syntax::Memcached,
            Protocol::Binary => Syntax::Binary,
            Protocol::Resp => Syntax::Resp,
        }
    }

    /// The connections of one thread: an even share.
    fn connections_of(&self, thread: usize) -> usize {
        self.connections / self.threads + usize::from(thread < self.connections % self.threads)
    }
}

fn workload(args: &LoadArgs) -> Result<Workload, BenchError> {
    let trace = args
        .trace
        .as_ref()
        .map(|path| Replay::from_file(path, usize::MAX, TRACE_BYTES))
        .transpose()?;
    if trace.is_none() && args.value_bytes == ValueBytes::Trace {
        return Err(BenchError::Usage("--value-bytes trace needs a --trace".to_string()));
    }
    // A verified value must have room for its key and version. Only random lengths are raised to
    // that minimum; a fixed length that is too short is refused.
    let least = if args.verify { VERIFIED_BYTES_MIN } else { 0 };
    let (keys, of_trace) = match &trace {
        Some(trace) => trace.sizes_by_key()?,
        None => (args.keys, Vec::new()),
    };
    Ok(Workload {
        mix: args.mix.clone(),
        multiget: args.multiget,
        sizes: Sizes::new(&args.value_bytes, &of_trace, least),
        keys,
        distribution: args.key_distribution,
        trace: trace
            .map(|trace| trace.requests.iter().map(|request| request.key).collect::<Arc<[u32]>>()),
        seed: args.seed,
        protocol: args.protocol,
        verify: args.verify,
    })
}

/// Converts `seconds` to the duration of a run. Fails unless it is positive and at most a day.
pub fn checked_duration(seconds: f64) -> Result<Duration, BenchError> {
    if seconds > 0.0 && seconds <= SECONDS_MAX {
        return Ok(Duration::from_secs_f64(seconds));
    }
    Err(BenchError::Usage(format!(
        "the duration of a run must be above 0 and at most {SECONDS_MAX} seconds"
    )))
}

/// Stores every key once. Fails if the server refuses one.
pub fn preload(target: &ServerAddress, plan: &LoadPlan) -> Result<(), BenchError> {
    // Large values are sent one by one, so that only about a mebibyte is in flight.
    let depth = ((1 << 20) / plan.workload.sizes.largest().max(1)).clamp(1, 64);
    let encoder = Encoder::in_order(&plan.workload);
    let mut driver = LoadDriver::connect(
        target,
        1,
        depth,
        plan.syntax(),
        &ReplyMode::Parsed,
        encoder,
        plan.tls.as_ref(),
    )?;
    let keys = plan.workload.preloads();
    driver.progress = LoadProgress::start("storing the keys");
    let figures = driver.run(LoopMode::Closed, StopAfter::Requests(keys))?;
    driver.progress.finish();
    if figures.errors == 0 {
        return Ok(());
    }
    Err(BenchError::Preload { refused: figures.errors, keys, reply: figures.first_error })
}

/// Connects, warms up, and measures one run. With `server`, also measures the CPU time of that
/// process.
pub fn measure(
    target: &ServerAddress,
    plan: &LoadPlan,
    server: Option<u32>,
) -> Result<LoadResult, BenchError> {
    // Every thread passes every barrier, even after a failure. Otherwise, the others would wait
    // forever.
    let barrier = Barrier::new(plan.threads + 1);
    let mut flood = HandshakeFlood::start(target, plan.tls.as_ref(), plan.handshakes)?;
    let progress = LoadProgress::start("measuring");
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..plan.threads)
            .map(|thread| {
                let (barrier, progress) = (&barrier, &progress);
                scope.spawn(move || {
                    let warm = prepare(target, plan, thread);
                    barrier.wait();
                    barrier.wait();
                    let run = warm.and_then(|mut driver| {
                        driver.progress = progress.clone();
                        run_once(&mut driver, plan, thread)
                    });
                    barrier.wait();
                    run
                })
            })
            .collect();
        barrier.wait();
        let before = server.map(CpuTime::of).transpose();
        flood.start_counting();
        let start = Instant::now();
        barrier.wait();
        barrier.wait();
        let seconds = start.elapsed().as_secs_f64();
        let after = server.map(CpuTime::of).transpose();
        progress.finish();
        let handshakes = flood.stop(seconds)?;
        let (mut figures, mut client) = (Figures::new(), CpuTime::default());
        for thread in threads {
            let (counted, used) = thread.join().expect("a load thread does not panic")?;
            figures.add(&counted);
            client.add(&used);
        }
        let server = before?.zip(after?).map(|(before, after)| after.since(&before));
        Ok(LoadResult { figures, seconds, server, client, handshakes })
    })
}

fn prepare(
    target: &ServerAddress,
    plan: &LoadPlan,
    thread: usize,
) -> Result<LoadDriver, BenchError> {
    if !plan.pin.is_empty() {
        pin_thread(&[plan.pin[thread % plan.pin.len()]])?;
    }
    if plan.rate.is_some() {
        minimize_timer_slack()?;
    }
    let encoder = Encoder::new(&plan.workload, thread, plan.threads);
    let connections = plan.connections_of(thread);
    let mut driver = LoadDriver::connect(
        target,
        connections,
        plan.depth,
        plan.syntax(),
        &plan.reply_mode,
        encoder,
        plan.tls.as_ref(),
    )?;
    driver.idle = plan.idle;
    let warm_up = WARM_UP.min(plan.duration);
    driver.run(plan.loop_mode(thread, warm_up), StopAfter::Elapsed(warm_up))?;
    Ok(driver)
}

/// Performs the measured run of one thread. Returns its counts and CPU time.
fn run_once(
    driver: &mut LoadDriver,
    plan: &LoadPlan,
    thread: usize,
) -> Result<(Figures, CpuTime), BenchError> {
    let before = CpuTime::of_thread()?;
    let figures =
        driver.run(plan.loop_mode(thread, plan.duration), StopAfter::Elapsed(plan.duration))?;
    Ok((figures, CpuTime::of_thread()?.since(&before)))
}

fn check_rate(plan: &LoadPlan, measured: &LoadResult) -> Result<(), BenchError> {
    match plan.rate {
        Some(requested)
            if measured.figures.unsent > 0 || measured.rate() < requested * RATE_REACHED_MIN =>
        {
            Err(BenchError::RateNotReached { requested, reached: measured.rate() })
        }
        _ => Ok(()),
    }
}

/// Files that a process has open in addition to its connections.
pub const OTHER_FILES: u64 = 64;
const WARM_UP: Duration = Duration::from_millis(200);
const SECONDS_MAX: f64 = 86_400.0;
const RATE_MAX: f64 = 1e8;
/// Total size of the values of a trace without sizes.
const TRACE_BYTES: u64 = 512 << 20;
/// Minimum share of the rate that an open loop must reach.
const RATE_REACHED_MIN: f64 = 0.95;

#[cfg(test)]
mod tests;
