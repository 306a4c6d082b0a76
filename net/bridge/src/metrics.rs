//! Shows the counters of pipelines: in the log, at `/metrics` for Prometheus, and at `/health`.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ringcache_http::{HttpRequest, HttpResponse, HttpServer, Site, StatusCode};
use ringcache_uring::queued_stderr::dropped_lines;

use crate::error::{ErrorContext, Result};
use crate::pipeline::{PipelineContext, spawn_thread};
use crate::progress::PipelineCounts;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// A pipeline is down after a stall of this length, or of its `timeout`.
const STALL_MAX: Duration = Duration::from_secs(10);

type MetricGetter = fn(&PipelineCounts) -> Option<f64>;

/// Name, help text and value. Names that end with `_total` are counters, the others gauges.
const METRICS: [(&str, &str, MetricGetter); 13] = [
    ("up", "0 while the pipeline retries or stalls, or has failed.", |counts| {
        Some(counts.is_up.into())
    }),
    ("changes_total", "Changes sent to the target.", |counts| Some(counts.changes as f64)),
    ("bytes_total", "Bytes of keys and values sent.", |counts| Some(counts.bytes as f64)),
    ("superseded_total", "Changes for which the target had the same or a newer state.", |counts| {
        Some(counts.superseded as f64)
    }),
    ("skipped_total", "Bad inputs that were skipped.", |counts| Some(counts.skipped as f64)),
    ("expired_total", "Values that expired before they were written to a table.", |counts| {
        Some(counts.expired as f64)
    }),
    ("refused_total", "Values that packed delete markers or another site refused.", |counts| {
        Some(counts.refused as f64)
    }),
    ("retries_total", "Failed attempts.", |counts| Some(counts.retries as f64)),
    ("gaps_total", "Gaps in the source or the target.", |counts| Some(counts.gaps as f64)),
    ("lag_seconds", "How far the target is behind the source.", |counts| {
        Some(counts.total_lag(Instant::now())?.as_secs_f64())
    }),
    ("spool_bytes", "Changes that another site still needs.", |counts| {
        Some(counts.site?.spool_bytes as f64)
    }),
    ("spool_max_bytes", "The setting spool_max.", |counts| {
        Some(counts.site?.spool_bytes_max as f64)
    }),
    ("dropped_values_total", "Values for which the spool or another site had no room.", |counts| {
        Some(counts.site?.dropped_values as f64)
    }),
];

/// Serves the metrics of `pipelines` on a new thread until the process ends.
pub(crate) fn serve(address: &str, pipelines: Vec<PipelineContext>) -> Result<()> {
    let listener = TcpListener::bind(address).or_stop(format!("cannot listen on {address}"))?;
    spawn_thread("http", move || match HttpServer::new(vec![listener.into()]) {
        Ok(server) => server.run(Box::new(MetricsSite(pipelines))),
        Err(error) => tracing::error!("cannot serve metrics: {error}"),
    })
}

struct MetricsSite(Vec<PipelineContext>);

impl MetricsSite {
    fn metrics(&self) -> HttpResponse {
        let mut text = String::new();
        for (name, help, getter) in METRICS {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let name = format!("ringcache_bridge_{name}");
            text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
            for pipeline in &self.0 {
                if let Some(value) = getter(&shown_counts(pipeline)) {
                    text += &format!("{name}{{pipeline=\"{}\"}} {value}\n", pipeline.name);
                }
            }
        }
        let (name, count) = ("ringcache_bridge_log_lines_dropped_total", dropped_lines());
        text += &format!("# HELP {name} Lines of the log that nobody read in time.\n");
        text += &format!("# TYPE {name} counter\n{name} {count}\n");
        HttpResponse::ok("text/plain; version=0.0.4", text)
    }

    fn health(&self) -> HttpResponse {
        let down = self.0.iter().find(|pipeline| !shown_counts(pipeline).is_up);
        let (status, first) = match down {
            Some(down) => (StatusCode::SERVICE_UNAVAILABLE, format!("{} is down", down.name)),
            None => (StatusCode::OK, "ok".to_owned()),
        };
        let lines =
            Vec::from_iter([first].into_iter().chain(self.0.iter().filter_map(describe_site)));
        HttpResponse::text(status, &lines.join("\n"))
    }
}

fn shown_counts(pipeline: &PipelineContext) -> PipelineCounts {
    let counts = pipeline.progress.counts();
    let has_stalled = counts.stall(Instant::now()) > STALL_MAX.min(pipeline.timeout);
    let is_up = counts.is_up && !has_stalled && site_problem(pipeline, &counts).is_none();
    PipelineCounts { is_up, ..counts }
}

fn site_problem(pipeline: &PipelineContext, counts: &PipelineCounts) -> Option<&'static str> {
    counts.site?.problem(Instant::now(), STALL_MAX.min(pipeline.timeout))
}

/// The line of `/health` for a pipeline to another site.
fn describe_site(pipeline: &PipelineContext) -> Option<String> {
    let (name, counts) = (&pipeline.name, pipeline.progress.counts());
    let (bytes, gaps, lag) =
        (counts.site?.spool_bytes, counts.gaps, counts.total_lag(Instant::now())?);
    let problem = site_problem(pipeline, &counts).map_or(String::new(), |it| format!("; {it}"));
    Some(format!(
        "{name}: lag {:.3} s, spool {bytes} bytes, gaps {gaps}{problem}",
        lag.as_secs_f64()
    ))
}

impl Site for MetricsSite {
    fn respond(&self, request: &HttpRequest) -> HttpResponse {
        match request.path() {
            "/metrics" => self.metrics(),
            "/health" => self.health(),
            _ => HttpResponse::text(StatusCode::NOT_FOUND, "try /metrics or /health"),
        }
    }

    fn is_urgent(&self, path: &str) -> bool {
        path == "/health"
    }

    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        None
    }
}

/// Logs the counters of each pipeline that has made progress, every 5 seconds. Never returns.
pub(crate) async fn log_progress(contexts: Vec<PipelineContext>) {
    let mut logged = vec![0; contexts.len()];
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        for (cx, logged) in contexts.iter().zip(&mut logged) {
            let counts = cx.progress.counts();
            if counts.changes > *logged {
                let rate = (counts.changes - *logged) / PROGRESS_INTERVAL.as_secs();
                tracing::info!("{}: {counts}, {rate} changes/s", cx.name);
                *logged = counts.changes;
            }
        }
    }
}
