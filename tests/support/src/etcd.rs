//! An etcd on loopback.

use std::fs::File;
use std::path::Path;

use crate::child::{ServerProcess, free_ports};
use crate::error::BenchError;
use crate::folder::TempFolder;
use crate::target::ServerAddress;

/// The running members of an etcd. Dropping it ends the processes and removes their data.
pub struct EtcdCluster {
    members: Vec<ServerProcess>,
    _folder: TempFolder,
}

impl EtcdCluster {
    /// Starts `count` members of `program`, with their data in a new folder in `parent`. They may
    /// not have a leader yet when this returns. Call this only from the main thread.
    pub fn start(program: &Path, count: usize, parent: &Path) -> Result<Self, BenchError> {
        let (client_ports, peer_ports) = (free_ports(count)?, free_ports(count)?);
        let folder = TempFolder::inside(parent, &format!("etcd{}", client_ports[0]))?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let entry = |index: usize| format!("member{index}={}", url(peer_ports[index]));
        let list = (0..count).map(entry).collect::<Vec<_>>().join(",");
        let members = (0..count).map(|index| {
            let (clients, peers) = (url(client_ports[index]), url(peer_ports[index]));
            let files = folder.path().join(format!("member{index}"));
            let arguments = [
                format!("--name=member{index}"),
                format!("--data-dir={}", files.display()),
                format!("--listen-client-urls={clients}"),
                format!("--advertise-client-urls={clients}"),
                format!("--listen-peer-urls={peers}"),
                format!("--initial-advertise-peer-urls={peers}"),
                format!("--initial-cluster={list}"),
            ];
            let log = File::create(files.with_extension("log"))
                .map_err(BenchError::os_error("cannot write a log"))?;
            let target = ServerAddress::Tcp(([127, 0, 0, 1], client_ports[index]).into());
            ServerProcess::start_at(target, program, &arguments, &[], log)
        });
        Ok(Self { members: members.collect::<Result<_, _>>()?, _folder: folder })
    }

    /// The addresses for clients.
    pub fn targets(&self) -> Vec<ServerAddress> {
        self.members.iter().map(|member| member.target().clone()).collect()
    }

    /// The value of `--cluster` for the cluster with this name.
    pub fn cluster_url(&self, name: &str) -> String {
        let addresses: Vec<String> = self.targets().iter().map(ToString::to_string).collect();
        format!("etcd://{}/{name}", addresses.join(","))
    }
}
