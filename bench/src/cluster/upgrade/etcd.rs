//! An etcd with one member, on loopback.

use std::fs::File;
use std::path::Path;

use crate::child::{ServerProcess, free_ports};
use crate::error::BenchError;
use crate::folder::TempFolder;
use crate::target::ServerAddress;

/// A running etcd. Dropping it ends the process and removes its data.
pub struct EtcdProcess {
    _server: ServerProcess,
    _folder: TempFolder,
    port: u16,
}

impl EtcdProcess {
    /// Starts `program`. Call this only from the main thread.
    pub fn start(program: &Path) -> Result<Self, BenchError> {
        let (folder, ports) = (TempFolder::new("etcd")?, free_ports(2)?);
        let [clients, peers] = [0, 1].map(|at| format!("http://127.0.0.1:{}", ports[at]));
        let arguments = [
            format!("--data-dir={}", folder.path().join("data").display()),
            format!("--listen-client-urls={clients}"),
            format!("--advertise-client-urls={clients}"),
            format!("--listen-peer-urls={peers}"),
            format!("--initial-advertise-peer-urls={peers}"),
            format!("--initial-cluster=default={peers}"),
        ];
        let log = File::create(folder.path().join("etcd.log"))
            .map_err(BenchError::os_error("cannot write a log"))?;
        let target = ServerAddress::Tcp(([127, 0, 0, 1], ports[0]).into());
        let server = ServerProcess::start_at(target, program, &arguments, &[], log)?;
        Ok(Self { _server: server, _folder: folder, port: ports[0] })
    }

    /// The value of `--cluster` for the cluster with this name.
    pub fn cluster_url(&self, name: &str) -> String {
        format!("etcd://127.0.0.1:{}/{name}", self.port)
    }
}
