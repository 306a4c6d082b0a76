//! The HTTP endpoints of `--http`: metrics, health probes and the live page. Nothing here changes
//! the node.
//!
//! - `access`: access control.
//! - `metrics`: the values of `/metrics`.

mod access;
mod metrics;
mod password;

use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use ringcache_http::{HttpRequest, HttpResponse, Site, StatusCode, header};
use ringcache_monitor::history::ChartPeriod;
use ringcache_monitor::memory::MemoryScope;
use ringcache_monitor::metrics::MetricsFormat;
use ringcache_monitor::overview::ChartQuery;
use ringcache_worker::shared::WorkerShared;

use crate::admin::AdminContext;
use crate::admin::memory::LatestMemoryReports;
use crate::admin::monitor::Monitor;
use crate::health::{NodeHealth, ReadinessScope, Unready};
use crate::stats::NodeStats;
use access::Content;
pub use access::HttpAccess;
use metrics::Exporter;

/// Routes the HTTP requests of a node.
pub struct NodeSite {
    shared: Arc<WorkerShared>,
    health: Arc<NodeHealth>,
    monitor: Arc<Monitor>,
    memory: LatestMemoryReports,
    access: HttpAccess,
    exporter: Exporter,
}

impl NodeSite {
    /// Creates the site of a running node.
    pub fn new(
        mut access: HttpAccess,
        admin: &AdminContext,
        stats: Arc<NodeStats>,
        health: Arc<NodeHealth>,
    ) -> Self {
        let AdminContext { shared, cluster, monitor, .. } = admin.clone();
        if let Some(cluster) = &cluster {
            access.allow_name(ringcache_cluster::host(&cluster.address()));
        }
        let exporter = Exporter::new(Arc::clone(&shared), cluster, stats, Arc::clone(&health));
        Self { shared, health, monitor, memory: LatestMemoryReports::new(admin), access, exporter }
    }

    fn readiness(&self, request: &HttpRequest) -> HttpResponse {
        let scope = match request.parameter("scope") {
            None => ReadinessScope::Keys,
            Some("node") => ReadinessScope::Node,
            Some(_) => return HttpResponse::text(StatusCode::BAD_REQUEST, "scope takes only node"),
        };
        answer_probe(self.health.check_ready(scope))
    }

    fn metrics(&self, request: &HttpRequest) -> Result<HttpResponse, HttpResponse> {
        self.access.check(&self.shared.clock, request, Content::Metrics)?;
        let format = MetricsFormat::accepted(request.header("accept").unwrap_or_default());
        Ok(HttpResponse::ok(format.content_type(), self.exporter.export(format)))
    }

    fn page(&self, request: &HttpRequest) -> Result<HttpResponse, HttpResponse> {
        self.access.check(&self.shared.clock, request, Content::Page)?;
        match request.path() {
            "/api/overview" => return self.overview(request),
            "/api/memory" => return Ok(self.memory(request)),
            _ => {}
        }
        let (content_type, text) =
            ringcache_monitor::page_file(request.path()).ok_or_else(|| {
                HttpResponse::text(StatusCode::NOT_FOUND, "try /, /metrics, /healthz or /readyz")
            })?;
        Ok(HttpResponse::ok(content_type, text.to_owned()))
    }

    fn memory(&self, request: &HttpRequest) -> HttpResponse {
        let scope = match request.parameter("scope") {
            None | Some("cluster") => MemoryScope::Cluster,
            Some("node") => MemoryScope::Node,
            Some(_) => {
                return HttpResponse::text(StatusCode::BAD_REQUEST, "scope takes cluster or node");
            }
        };
        match self.memory.get(scope) {
            Some(report) => HttpResponse::ok("application/json", report),
            None => HttpResponse::ok("application/json", "null".to_owned())
                .with_status(StatusCode::ACCEPTED),
        }
    }

    fn overview(&self, request: &HttpRequest) -> Result<HttpResponse, HttpResponse> {
        let query = chart_query(request).ok_or_else(|| {
            HttpResponse::text(
                StatusCode::BAD_REQUEST,
                "period takes minutes or hour, after a Unix time",
            )
        })?;
        let body = self.monitor.overview(&query).encode();
        let mut hasher = DefaultHasher::new();
        hasher.write(body.as_bytes());
        let tag = format!("\"{:x}\"", hasher.finish());
        let response = match request.header("if-none-match") == Some(&tag) {
            true => HttpResponse::text(StatusCode::NOT_MODIFIED, ""),
            false => HttpResponse::ok("application/json", body),
        };
        Ok(response.with_header(header::ETAG, &tag))
    }
}

impl Site for NodeSite {
    fn respond(&self, request: &HttpRequest) -> HttpResponse {
        match request.path() {
            "/healthz" => answer_probe(self.health.check_alive()),
            "/readyz" => self.readiness(request),
            "/metrics" => self.metrics(request).unwrap_or_else(|refusal| refusal),
            _ => self.page(request).unwrap_or_else(|refusal| refusal),
        }
    }

    fn is_urgent(&self, path: &str) -> bool {
        matches!(path, "/healthz" | "/readyz")
    }

    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        self.access.tls()
    }
}

fn chart_query(request: &HttpRequest) -> Option<ChartQuery> {
    let period = match request.parameter("period") {
        None | Some("minutes") => ChartPeriod::Minutes,
        Some("hour") => ChartPeriod::Hour,
        Some(_) => return None,
    };
    let after = request.parameter("after").unwrap_or("0").parse().ok()?;
    Some(ChartQuery { period, node: request.parameter("node").map(str::to_owned), after })
}

fn answer_probe(result: Result<(), Unready>) -> HttpResponse {
    match result {
        Ok(()) => HttpResponse::text(StatusCode::OK, "ok"),
        Err(reason) => HttpResponse::text(StatusCode::SERVICE_UNAVAILABLE, &reason.to_string()),
    }
}
