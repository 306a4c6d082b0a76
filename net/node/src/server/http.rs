//! Opens the port of `--http`, and starts its thread.

use std::os::fd::OwnedFd;

use ringcache_http::HttpServer;
use ringcache_uring::sys;

use super::ServeError;
use super::addresses::AddressGroup;
use crate::config::HttpOptions;
use crate::http::NodeSite;
use crate::threads;

/// Opens the listening sockets. There are none without `--http`.
pub(super) fn listen(
    options: Option<&HttpOptions>,
    backlog: u32,
) -> Result<Vec<OwnedFd>, ServeError> {
    let Some(options) = options else { return Ok(Vec::new()) };
    addresses(options)?.open("HTTP", |address| sys::listen_tcp(address, backlog))
}

pub(super) fn addresses(options: &HttpOptions) -> Result<AddressGroup, ServeError> {
    match &options.host {
        Some(host) => AddressGroup::of_host(host, options.port),
        None => Ok(AddressGroup::loopback(options.port)),
    }
}

/// Starts the thread that serves `site` on `sockets`. It runs until the process ends.
pub(super) fn start(sockets: Vec<OwnedFd>, site: NodeSite) -> Result<(), ServeError> {
    let started = HttpServer::new(sockets).and_then(|server| {
        threads::spawn("http", move || {
            sys::use_short_slices();
            server.run(Box::new(site));
        })
    });
    started.map(drop).map_err(|source| ServeError::System { what: "cannot serve HTTP", source })
}
