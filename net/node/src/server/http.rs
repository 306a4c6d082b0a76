//! Opens the port of `--http`, and starts its thread.

use std::os::fd::OwnedFd;

use ringcache_http::HttpServer;
use ringcache_uring::sys;

use super::ServeError;
use super::addresses::Group;
use crate::admin::AdminContext;
use crate::config::Config;
use crate::http::{HttpAccess, NodeSite};
use crate::threads;

/// Nice value of the thread, so that workers run first. With `SCHED_IDLE`, probes of a busy node
/// would time out.
const NICE: i32 = 15;

/// Opens the listening sockets. There are none without `--http`.
pub(super) fn listen(config: &Config) -> Result<Vec<OwnedFd>, ServeError> {
    let Some(options) = &config.http else { return Ok(Vec::new()) };
    let group = match &options.host {
        Some(host) => Group::of_host(host, options.port)?,
        None => Group::loopback(options.port),
    };
    group.open("HTTP", |address| sys::listen_tcp(address, config.sockets.backlog))
}

/// The bound port before it accepts connections.
pub(super) struct HttpPort {
    sockets: Vec<OwnedFd>,
    access: HttpAccess,
}

impl HttpPort {
    /// Returns `None` if there are no sockets.
    pub(super) fn new(sockets: Vec<OwnedFd>, access: HttpAccess) -> Option<Self> {
        (!sockets.is_empty()).then_some(Self { sockets, access })
    }

    /// Starts the thread. It runs until the process ends.
    pub(super) fn start(self, context: AdminContext) -> Result<(), ServeError> {
        let site = NodeSite::new(context, self.access);
        let started = HttpServer::new(self.sockets).and_then(|server| {
            threads::spawn("http", move || {
                sys::yield_processor(NICE);
                server.run(Box::new(site));
            })
        });
        started.map(drop).map_err(|source| ServeError::System { what: "cannot serve HTTP", source })
    }
}
