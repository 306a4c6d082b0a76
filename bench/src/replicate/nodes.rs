//! Starts primaries and replicas with one worker each, pinned to a CPU. Call these functions only
//! from the main thread.

use std::time::Duration;

use ringcache_test_support::admin::number;
use ringcache_test_support::server::{Directory, Launch, Server};

use crate::child::pinned;
use crate::compare::setup::Setup;
use crate::error::BenchError;

fn launch(
    setup: &Setup,
    cpu: usize,
    memory_mib: usize,
    flags: &[&str],
) -> Result<Launch, BenchError> {
    let own = format!("-t 1 -m {memory_mib} -c 1024 --node-file {{node}}.name");
    let flags = [&Vec::from_iter(own.split(' ')), flags].concat();
    let launch = Launch::new(setup.ringcached.clone(), Directory::try_create()?, &flags);
    Ok(Launch { wrapper: pinned(&[cpu])?, ..launch })
}

/// Starts a primary on the servers' CPU.
pub fn start_primary(
    setup: &Setup,
    memory_mib: usize,
    flags: &[&str],
) -> Result<Server, BenchError> {
    let flags = [&["--replication-port", "-1"], flags].concat();
    Ok(Server::try_start(launch(setup, setup.server_cpu, memory_mib, &flags)?)?)
}

/// Starts a replica of `source` on the client's CPU, and waits until its copy is complete.
pub fn start_replica(
    setup: &Setup,
    source: &str,
    memory_mib: usize,
    flags: &[&str],
) -> Result<Server, BenchError> {
    let flags = [&["--replica-of", source], flags].concat();
    let node = Server::try_start(launch(setup, setup.client_cpu, memory_mib, &flags)?)?;
    node.admin.await_copy(COPY_TIME_MAX)?;
    Ok(node)
}

/// Starts an empty node on the client's CPU, which can then be told to replicate another one.
pub fn start_empty(
    setup: &Setup,
    memory_mib: usize,
    is_low_priority: bool,
) -> Result<Server, BenchError> {
    let mut launch = launch(setup, setup.client_cpu, memory_mib, &["--replication-port", "-1"])?;
    if is_low_priority {
        // `nice` is not enough: a client that wakes up would still wait for the rest of the node's
        // time slice.
        launch.wrapper.extend(["chrt", "--idle", "0"].map(Into::into));
    }
    Ok(Server::try_start(launch)?)
}

/// Records that a replica has received over its newest link.
pub fn applied_records(replica: &Server) -> Result<u64, BenchError> {
    Ok(replica.admin.link()?.map_or(0, |link| number(&link, "applied")))
}

/// Timeout of a full copy.
pub const COPY_TIME_MAX: Duration = Duration::from_secs(60);
