//! Starts primaries and replicas with one worker each, pinned to a CPU.

use std::path::Path;
use std::time::Duration;

use crate::admin::{Admin, number};
use crate::child::ServerProcess;
use crate::compare::setup::Setup;
use crate::error::BenchError;
use crate::folder::TempFolder;
use crate::load::{LoadPlan, preload};
use crate::target::ServerAddress;

/// How a node is started.
pub struct PinnedLaunch<'a> {
    /// Name of the node, used for its files. Must be unique among the running nodes.
    pub name: &'a str,
    /// CPU of the node.
    pub cpu: usize,
    /// Memory limit (`-m`) in MiB.
    pub memory_mib: usize,
    /// Whether it runs at the lowest priority.
    pub is_low_priority: bool,
    /// Additional arguments.
    pub extra_arguments: &'a [&'a str],
}

/// A running node with one worker.
pub struct PinnedNode {
    /// The process, which is killed when dropped.
    pub server: ServerProcess,
    /// The node's admin socket.
    pub admin: Admin,
}

impl PinnedNode {
    /// Starts a node. Call this only from the main thread.
    pub fn start(
        setup: &Setup,
        folder: &TempFolder,
        start: &PinnedLaunch<'_>,
    ) -> Result<PinnedNode, BenchError> {
        let file = |kind: &str| folder.path().join(format!("{}.{kind}", start.name));
        let socket = file("socket");
        let line = format!(
            "-l 127.0.0.1 -p {{port}} -t 1 -m {} -c 1024 --admin-socket {} --node-file {}",
            start.memory_mib,
            socket.display(),
            file("name").display()
        );
        let program = setup.ringcached.display().to_string();
        // `nice` is not enough: a client that wakes up would still wait for the rest of the node's
        // time slice.
        let idle_priority = ["--idle", "0", &program];
        let mut arguments: Vec<&str> =
            if start.is_low_priority { idle_priority.to_vec() } else { Vec::new() };
        arguments.extend(line.split(' '));
        arguments.extend(start.extra_arguments);
        let path = if start.is_low_priority { Path::new("chrt") } else { &setup.ringcached };
        let server = ServerProcess::start(path, &arguments, &[start.cpu])?;
        Ok(PinnedNode { server, admin: Admin::new(socket) })
    }

    /// Starts a primary on the servers' CPU.
    pub fn primary(
        setup: &Setup,
        folder: &TempFolder,
        name: &str,
        memory_mib: usize,
        extra_arguments: &[&str],
    ) -> Result<PinnedNode, BenchError> {
        let extra_arguments = [&["--replication-port", "-1"], extra_arguments].concat();
        let start = PinnedLaunch {
            name,
            cpu: setup.server_cpu,
            memory_mib,
            is_low_priority: false,
            extra_arguments: &extra_arguments,
        };
        PinnedNode::start(setup, folder, &start)
    }

    /// Starts a replica of `source` on the client's CPU, and waits until its copy is complete.
    pub fn replica(
        setup: &Setup,
        folder: &TempFolder,
        name: &str,
        source: &str,
        memory_mib: usize,
        extra_arguments: &[&str],
    ) -> Result<PinnedNode, BenchError> {
        let extra_arguments = [&["--replica-of", source], extra_arguments].concat();
        let start = PinnedLaunch {
            name,
            cpu: setup.client_cpu,
            memory_mib,
            is_low_priority: false,
            extra_arguments: &extra_arguments,
        };
        let node = PinnedNode::start(setup, folder, &start)?;
        node.admin.await_copy(COPY_TIME_MAX)?;
        Ok(node)
    }

    /// Starts an empty node on the client's CPU, which can then be told to replicate another one.
    pub fn empty(
        setup: &Setup,
        folder: &TempFolder,
        memory_mib: usize,
        is_low_priority: bool,
    ) -> Result<PinnedNode, BenchError> {
        let extra_arguments = &["--replication-port", "-1"];
        let start = PinnedLaunch {
            name: "replica",
            cpu: setup.client_cpu,
            memory_mib,
            is_low_priority,
            extra_arguments,
        };
        PinnedNode::start(setup, folder, &start)
    }

    /// Records that this replica has received over its newest link.
    pub fn applied(&self) -> Result<u64, BenchError> {
        Ok(self.admin.link()?.map_or(0, |link| number(&link, "applied")))
    }

    /// Stores the keys of `plan`.
    pub fn fill(&self, plan: &LoadPlan) -> Result<(), BenchError> {
        preload(self.target(), plan)
    }

    /// The address for clients.
    pub fn target(&self) -> &ServerAddress {
        self.server.target()
    }
}

/// Timeout of a full copy.
pub const COPY_TIME_MAX: Duration = Duration::from_secs(60);
