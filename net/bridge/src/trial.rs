//! `trial`: forecasts Ringcache's hits from the traffic of running memcached servers.
//!
//! Each `server` reports its requests, from which `events` selects those for a share of the keys.
//! `application` turns them into commands. `replay` sends those to local `nodes` of several sizes,
//! and counts where they differ. `forecast` scales that to the fleet, and `report` words it.
//! docs/decisions/0077-trial.md has the reasons.

mod application;
mod events;
mod forecast;
mod hits;
mod nodes;
mod replay;
mod report;
mod server;
mod values;

use std::io::Write;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use ringcache_monitor::units;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, ErrorContext, Result};
use crate::fleet::{KeyFilter, KeyOrder, KeySorter, PlacementOptions, dump_keys, run_listings};
use crate::server_url::{self, ServerUrl};
use crate::signals::StopSignals;
use crate::tls::TlsConfig;
use forecast::{FleetCounts, History, Snapshot};
use nodes::LocalNodes;
use replay::Replay;
use report::TrialReport;
use server::WatchedServer;

/// For one request to a server or a node.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time to read the notice about the cost, in which the usual CPU time is measured.
const NOTICE_TIME: Duration = Duration::from_secs(2);
const SIGNAL_DELAY_MAX: Duration = Duration::from_secs(1);
const ROUND: Duration = Duration::from_millis(20);
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The default share is a tenth, as far as the largest node gets a size in this range.
const NODE_BYTES: [f64; 2] = [(32 << 20) as f64, (512 << 20) as f64];

#[derive(clap::Args)]
pub(crate) struct TrialOptions {
    /// All servers of one pool: `memcached://[USER:PASSWORD@]HOST[:PORT]`, or memcacheds:// for TLS
    #[arg(long, value_name = "URL", num_args = 1.., required = true)]
    from: Vec<String>,
    /// How long to watch once the local nodes are filled. SIGINT or SIGTERM ends it earlier
    #[arg(long, value_name = "SECONDS", default_value = "600")]
    duration: NonZeroU32,
    /// The fraction of the keys to sample, up to 1. The local nodes use twice that fraction of the
    /// servers' memory [default: 0.1, adjusted to use between 64 MiB and 1 GiB]
    #[arg(long, value_name = "FRACTION", value_parser = fraction)]
    share: Option<f64>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    placement: PlacementOptions,
    /// The ringcached binary for the local nodes [default: next to this binary, or in PATH]
    #[arg(long, value_name = "FILE")]
    ringcached: Option<PathBuf>,
    /// For TLS: the CA certificates to trust instead of the system's (PEM)
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// For TLS: a client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// For TLS: the private key of --cert (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

fn fraction(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|it| *it > 0.0 && *it <= 1.0);
    number.ok_or("expected a number above 0 and up to 1, such as 0.1")
}

struct Trial {
    servers: Vec<WatchedServer>,
    replay: Replay,
    history: History,
}

/// Runs a trial, and prints its result. Errors: there is no verdict.
pub(crate) async fn run(options: &TrialOptions) -> Result<()> {
    let result = evaluate(options).await;
    let text = match &result {
        Ok(report) if options.json => format!("{:#}\n", serde_json::json!(report)),
        Ok(report) => report.to_string(),
        Err(error) if options.json => {
            format!("{:#}\n", serde_json::json!({"verdict": null, "reason": error.to_string()}))
        }
        Err(_) => String::new(),
    };
    std::io::stdout().write_all(text.as_bytes()).or_stop("cannot print the result")?;
    result.map(drop).map_err(|error| error.context("no verdict"))
}

async fn evaluate(options: &TrialOptions) -> Result<TrialReport> {
    let TrialOptions { ca, cert, key, .. } = options;
    let tls = TlsConfig { ca: ca.clone(), cert: cert.clone(), key: key.clone() };
    let urls = server_url::parse_fleet(&options.from, &tls)?;
    let list = options.placement.list(&urls)?;
    let mut servers = try_join_all(urls.iter().map(WatchedServer::connect)).await?;
    server::check_distinct(&mut servers).await?;
    let memory = servers.iter().map(|server| server.memory_bytes).sum::<u64>() as f64;
    let usual = (memory / 10.0).clamp(NODE_BYTES[0], NODE_BYTES[1]) / memory;
    let share = options.share.unwrap_or(usual.min(1.0));
    let item_bytes = servers.iter().map(|server| server.item_bytes_max).max().unwrap_or(0);
    let mut signals = StopSignals::new()?;
    let nodes =
        LocalNodes::start(options.ringcached.as_deref(), memory * share, item_bytes).await?;
    // The figures are above those of docs/benchmarks.md, because they vary between machines.
    tracing::info!(
        "in {} s, the servers start to report each request, which costs a busy one about 30 % more \
         CPU time, and a quiet one 5 % of a core; this machine needs about {} for {} of the keys; \
         Ctrl-C stops the trial",
        NOTICE_TIME.as_secs(),
        units::bytes(2.0 * memory * share),
        units::percent(share),
    );
    let replay = Replay::new(nodes, (memory * share) as usize);
    let mut trial = Trial { servers, replay, history: History::default() };
    let selects: KeyFilter = Arc::new(move |key| xxh3_64(key) as f64 <= share * u64::MAX as f64);
    let unwatched = tokio::select! {
        unwatched = trial.begin(&urls, &selects) => unwatched?,
        () = signals.next() => return Err(Error::fatal("stopped too early")),
    };
    let watched = tokio::select! {
        result = trial.watch(Duration::from_secs(options.duration.get().into()), share) => result,
        () = signals.next() => Ok(()),
    };
    // systemd signals the local nodes too, and their end can be noticed first.
    if let Err(error) = watched {
        tokio::time::timeout(SIGNAL_DELAY_MAX, signals.next()).await.or(Err(error))?;
    }
    let Trial { servers, replay, history } = trial;
    let window = history.window().ok_or_else(|| Error::fatal("stopped too early"))?;
    let forecast = window.forecast(share).map_err(Error::fatal)?;
    let clients = (replay.incompressible_share(), replay.placement.detect(&list));
    Ok(TrialReport::new(&servers, forecast, clients, &window.fleet, &unwatched))
}

impl Trial {
    /// Starts to watch, and fills the nodes with the sampled records. Returns the counts of a
    /// moment before that.
    async fn begin(&mut self, urls: &[ServerUrl], selects: &KeyFilter) -> Result<FleetCounts> {
        let before = self.count_fleet().await?;
        sleep(NOTICE_TIME).await;
        let unwatched = self.count_fleet().await?.since(&before);
        let (sorter, mut dumps) = (KeySorter::new(KeyOrder::OldestFirst)?, Vec::new());
        for ((at, url), server) in (0..).zip(urls).zip(&mut self.servers) {
            server.watch(url, Arc::clone(selects), urls.len()).await?;
            let sink = sorter.sink(at, Arc::clone(selects));
            dumps.push(dump_keys(url.access.clone(), url.address().to_owned(), TIMEOUT, sink));
        }
        tracing::info!("listing the keys");
        self.replay_until(run_listings(dumps)).await??;
        let (mut keys, mut count, mut logged) = (sorter.sorted(), 0, Instant::now());
        while let Some(page) = self.replay_until(keys.next_page()).await?? {
            count += page.len() as u64;
            self.replay.fill(&mut self.servers, page).await?;
            // Requests are replayed first, so the fill would never end if the replay is too slow.
            let counts = self.servers.iter().map(WatchedServer::count_events);
            let events = counts.fold(FleetCounts::default(), |sum, counts| sum.plus(&counts));
            events.check_pace().map_err(Error::fatal)?;
            if logged.elapsed() >= PROGRESS_INTERVAL {
                tracing::info!("filling the local nodes: {}", units::counted(count, "record"));
                logged = Instant::now();
            }
        }
        tracing::info!(
            "watching; the local nodes were filled with {}",
            units::counted(count, "record")
        );
        Ok(unwatched)
    }

    async fn watch(&mut self, duration: Duration, share: f64) -> Result<()> {
        let (started, mut logged) = (Instant::now(), Instant::now());
        loop {
            let (fleet, sizes) = (self.count_fleet().await?, self.replay.nodes.count().await?);
            self.history.add(Snapshot { fleet, sizes });
            let Some(left) = duration.checked_sub(started.elapsed()) else { return Ok(()) };
            if logged.elapsed() >= PROGRESS_INTERVAL
                && let Some(window) = self.history.window()
            {
                tracing::info!(
                    "{} left: {}",
                    units::seconds(left.as_secs()),
                    window.progress(share)
                );
                logged = Instant::now();
            }
            self.replay_until(sleep(SNAPSHOT_INTERVAL)).await?;
        }
    }

    async fn replay_until<T>(&mut self, event: impl Future<Output = T>) -> Result<T> {
        let mut event = std::pin::pin!(event);
        loop {
            self.replay.catch_up(&mut self.servers).await?;
            if let Ok(result) = tokio::time::timeout(ROUND, &mut event).await {
                return Ok(result);
            }
        }
    }

    async fn count_fleet(&mut self) -> Result<FleetCounts> {
        let counts = try_join_all(self.servers.iter_mut().map(WatchedServer::count)).await?;
        let own = FleetCounts {
            skipped_steps: self.replay.skipped_steps as f64,
            ..FleetCounts::default()
        };
        Ok(counts.iter().fold(own, |sum, counts| sum.plus(counts)))
    }
}
