//! Opens the port of `--http`, and starts its thread.

use std::os::fd::OwnedFd;
use std::thread;

use ringcache_http::HttpServer;
use ringcache_uring::sys;

use super::ServeError;
use super::addresses::Group;
use crate::config::Config;
use crate::http::NodeSite;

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
    group.open("HTTP", |address| sys::listen_tcp(address, config.backlog))
}

/// Starts the thread if there are sockets. It runs until the process ends.
pub(super) fn start(sockets: Vec<OwnedFd>, site: NodeSite) -> Result<(), ServeError> {
    if sockets.is_empty() {
        return Ok(());
    }
    let started = HttpServer::new(sockets).and_then(|server| {
        thread::Builder::new().name("http".to_owned()).spawn(move || {
            sys::yield_processor(NICE);
            server.run(Box::new(site));
        })
    });
    started.map(drop).map_err(|source| ServeError::System { what: "cannot serve HTTP", source })
}
