//! What a node serves on the port of `--http`.

use std::sync::Arc;

use ringcache_http::{HttpRequest, HttpResponse, Site, StatusCode};

use crate::health::{self, Unready};
use crate::node::Node;

/// The paths of a node.
pub struct NodeSite {
    /// The node.
    pub node: Arc<Node>,
}

impl Site for NodeSite {
    fn respond(&self, request: &HttpRequest) -> HttpResponse {
        match request.path() {
            "/healthz" => answer_probe(health::check_alive(&self.node)),
            "/readyz" => answer_probe(health::check_ready(&self.node)),
            _ => HttpResponse::text(StatusCode::NOT_FOUND, "not found"),
        }
    }

    fn is_urgent(&self, path: &str) -> bool {
        matches!(path, "/healthz" | "/readyz")
    }

    fn tls(&self) -> Option<Arc<rustls::ServerConfig>> {
        None
    }
}

fn answer_probe(result: Result<(), Unready>) -> HttpResponse {
    match result {
        Ok(()) => HttpResponse::text(StatusCode::OK, "ok"),
        Err(reason) => HttpResponse::text(StatusCode::SERVICE_UNAVAILABLE, &reason.to_string()),
    }
}
