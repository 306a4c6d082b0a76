//! The commands `run` and `check`: starts a thread per pipeline, and waits until the pipelines end
//! or a signal arrives.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::checkpoint::{Checkpoint, CheckpointFile};
use crate::config::{Config, ErrorPolicy, PipelineConfig};
use crate::endpoints::{SourceConfig, TargetConfig};
use crate::error::{Error, ErrorContext, Result};
use crate::metrics::{self, log_progress};
use crate::pipeline::{PipelineContext, block_on};
use crate::postgres::FollowerPosition;
use crate::runner::Runner;
use crate::signals::StopSignals;

const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

type Threads = JoinSet<(ErrorPolicy, Result<()>)>;

#[derive(Clone, Copy, clap::Args)]
#[group(multiple = false)]
pub(crate) struct RunOptions {
    /// Print the changes as JSON lines instead of writing them; save and commit nothing
    #[arg(long)]
    dry_run: bool,
    /// Discard the checkpoints
    #[arg(long)]
    restart: bool,
    /// Use the checkpoints although `from` or `to` has changed
    #[arg(long)]
    resume: bool,
}

/// Opens both ends of every pipeline as for a dry run, and logs each result.
pub(crate) async fn check(config: &Config) -> Result<()> {
    let mut result = Ok(());
    for (name, pipeline) in &config.pipelines {
        let cx = pipeline.context(name, true);
        // Only the checkpoint shows that a missing replication slot or offset has existed.
        let saved = match pipeline.from {
            SourceConfig::PostgresChanges(_) | SourceConfig::Kafka(_) => {
                CheckpointFile::peek(&config.state, name).ok()
            }
            _ => None,
        };
        let source = saved.flatten().and_then(|saved| saved.source);
        match Runner::new(pipeline, &cx, None, Checkpoint { source, ..Default::default() })
            .check()
            .await
        {
            Ok(()) => tracing::info!("{name}: ok"),
            Err(error) => {
                tracing::error!("{name}: {error}");
                result = Err(Error::fatal("the check failed"));
            }
        }
    }
    result
}

/// Runs all pipelines until they have ended, one of them stops the bridge, or a signal arrives.
pub(crate) async fn run(config: Config, options: RunOptions) -> Result<()> {
    let mut signals = StopSignals::new()?;
    let pipelines = config.pipelines.iter();
    let contexts: Vec<_> =
        pipelines.map(|(name, pipeline)| pipeline.context(name, options.dry_run)).collect();
    if let Some(address) = config.http.as_ref().filter(|_| !options.dry_run) {
        metrics::serve(address, contexts.clone())?;
    }
    let threads = start(config, &contexts, options);
    tokio::spawn(log_progress(contexts.clone()));
    tokio::select! {
        result = join(threads) => result,
        () = signals.next() => stop(&contexts),
    }
}

fn start(config: Config, contexts: &[PipelineContext], options: RunOptions) -> Threads {
    let followers: Vec<_> = (config.pipelines.values().zip(contexts))
        .filter(|(pipeline, _)| matches!(pipeline.from, SourceConfig::PostgresChanges(_)))
        .map(|(_, cx)| cx.clone())
        .collect();
    let mut threads = JoinSet::new();
    for (pipeline, cx) in config.pipelines.into_values().zip(contexts.iter().cloned()) {
        let state = config.state.clone();
        // A change between a load's snapshot and the creation of a slot would be lost.
        let is_load = matches!(pipeline.from, SourceConfig::Sql(_));
        let awaited = if is_load { followers.clone() } else { Vec::new() };
        threads.spawn_blocking(move || {
            let result = awaited.iter().try_for_each(wait_until_up);
            let result = result.and_then(|()| run_pipeline(&pipeline, &cx, &state, options));
            cx.progress.update(|counts| {
                (counts.is_up, counts.has_failed) = (result.is_ok(), result.is_err());
                counts.blocked_since = counts.has_failed.then(Instant::now);
            });
            (pipeline.on_error, result.map_err(|error| error.context(&cx.name)))
        });
    }
    threads
}

fn wait_until_up(other: &PipelineContext) -> Result<()> {
    while !other.progress.counts().is_up {
        if other.progress.counts().has_failed {
            return Err(Error::fatal(format!("not started, because {} has failed", other.name)));
        }
        std::thread::sleep(START_POLL_INTERVAL);
    }
    Ok(())
}

fn run_pipeline(
    pipeline: &PipelineConfig,
    cx: &PipelineContext,
    state: &Path,
    options: RunOptions,
) -> Result<()> {
    let started = Instant::now();
    let file = (!options.dry_run).then(|| CheckpointFile::lock(state, &cx.name)).transpose()?;
    let saved = match &file {
        Some(file) if options.restart => restart(file, pipeline)?,
        Some(file) => file.load()?,
        None => None,
    };
    // The position of a broker names its queue or topic, and a watch notices another target.
    let is_queue = matches!(pipeline.from, SourceConfig::Rabbitmq(_) | SourceConfig::Kafka(_));
    let is_file = matches!(pipeline.to, TargetConfig::File(_));
    let is_bound = |saved: &&Checkpoint| {
        is_file && saved.target.is_some() || !is_queue && saved.source.is_some()
    };
    if let Some(saved) = saved.as_ref().filter(is_bound).filter(|_| !options.restart) {
        if saved.fingerprint != pipeline.fingerprint && !options.resume {
            return Err(Error::fatal(
                "`from` or `to` has changed since the checkpoint: add --resume or --restart",
            ));
        }
        tracing::info!("{}: resuming at the checkpoint", cx.name);
    } else if let Some(cache) = pipeline.to.cache().filter(|_| !options.dry_run) {
        cache.workload.discard_journal()?;
    }
    let checkpoint = Checkpoint { fingerprint: pipeline.fingerprint, ..saved.unwrap_or_default() };
    block_on(Runner::new(pipeline, cx, file, checkpoint).run())?;
    tracing::info!("{}: done in {:.2?}: {}", cx.name, started.elapsed(), cx.progress.counts());
    Ok(())
}

/// Discards a checkpoint, and returns what replaces it.
fn restart(file: &CheckpointFile, pipeline: &PipelineConfig) -> Result<Option<Checkpoint>> {
    let position = file.load().ok().flatten().and_then(|saved| saved.source);
    let source = position.as_ref().and_then(FollowerPosition::after_restart);
    if source.is_none() || !matches!(pipeline.from, SourceConfig::PostgresChanges(_)) {
        return file.remove().map(|()| None);
    }
    let checkpoint = Checkpoint { fingerprint: pipeline.fingerprint, source, target: None };
    file.stage(checkpoint.clone());
    file.save(true).map(|()| Some(checkpoint))
}

async fn join(mut threads: Threads) -> Result<()> {
    let mut result = Ok(());
    while let Some(ended) = threads.join_next().await {
        match ended.or_stop("a pipeline crashed")? {
            (_, Ok(())) => {}
            (ErrorPolicy::Stop, Err(error)) => return Err(error),
            (ErrorPolicy::Skip, Err(error)) => {
                tracing::error!("{error}");
                result = Err(Error::fatal("not all pipelines have completed"));
            }
        }
    }
    result
}

/// A signal is the normal end of a pipeline that follows changes, but a script must not mistake
/// an interrupted load for a complete one.
fn stop(contexts: &[PipelineContext]) -> Result<()> {
    let mut result = Ok(());
    for cx in contexts {
        let counts = cx.progress.counts();
        tracing::info!("{}: stopped after {counts}", cx.name);
        if counts.is_incomplete || !counts.is_up || counts.site.is_some_and(|it| !it.is_connected) {
            result =
                Err(Error::fatal("interrupted: run the same command again to resume")
                    .context(&cx.name));
        }
    }
    result
}
