//! A read-only HTTP server on one thread, with limits on every resource that an attacker could
//! exhaust. hyper implements the protocol. This crate knows nothing about caches: a [`Site`]
//! provides the content.
//!
//! - `limits`: connections, bytes, times and rates.
//! - `request`: the path, headers and credentials of a request.
//! - `pacer`: the rate limiter.
//! - `server`: accepts and serves connections, with and without TLS on the same port.
//!
//! No public function is generic, so all code of hyper and tokio is compiled here
//! (`docs/decisions/0040-http.md`).

#![forbid(unsafe_code)]

pub mod limits;
mod pacer;
mod request;
mod server;

use std::sync::Arc;

use hyper::header::{CONTENT_TYPE, HeaderValue};
pub use hyper::{StatusCode, header};
pub use request::HttpRequest;
pub use server::HttpServer;

/// The content of a server. All methods run on the server's thread, so they should not block for
/// more than a few milliseconds.
pub trait Site: Send {
    /// Answers a GET or HEAD request.
    fn respond(&self, request: &HttpRequest) -> HttpResponse;

    /// Whether requests for a path have a rate limit of their own, so that they never wait for
    /// other requests.
    fn is_urgent(&self, path: &str) -> bool;

    /// The settings for a connection that starts a TLS handshake. `None` closes it.
    fn tls(&self) -> Option<Arc<rustls::ServerConfig>>;
}

/// These headers forbid browsers to load other origins, to embed a response in another site, and to
/// cache it.
const HEADERS_OF_ALL_RESPONSES: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// A complete response.
#[derive(Debug)]
pub struct HttpResponse(Box<hyper::Response<String>>);

impl HttpResponse {
    /// A successful response.
    pub fn ok(content_type: &str, body: String) -> Self {
        let mut response = hyper::Response::new(body);
        for (name, value) in HEADERS_OF_ALL_RESPONSES {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        Self(Box::new(response)).with_header(CONTENT_TYPE, content_type)
    }

    /// A response with one line of plain text.
    pub fn text(status: StatusCode, line: &str) -> Self {
        Self::ok("text/plain; charset=utf-8", format!("{line}\n")).with_status(status)
    }

    /// Sets the status.
    pub fn with_status(mut self, status: StatusCode) -> Self {
        *self.0.status_mut() = status;
        self
    }

    /// Sets a header, unless the value contains characters that HTTP forbids.
    pub fn with_header(mut self, name: header::HeaderName, value: &str) -> Self {
        if let Ok(value) = HeaderValue::from_str(value) {
            self.0.headers_mut().insert(name, value);
        }
        self
    }
}
