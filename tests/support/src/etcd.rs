//! An etcd on loopback.

use std::path::Path;

use crate::error::{KitError, or_panic};
use crate::ports::free_port;
use crate::server::{Directory, Launch, Server, ServerAddress, peer_program};

/// The members of an etcd. Dropping it ends the processes and removes their data.
pub struct EtcdCluster {
    /// The members. Flags that are added to one override those of the kit.
    pub members: Vec<Server>,
    /// Their ports for clients.
    pub ports: Vec<u16>,
}

impl EtcdCluster {
    /// One member of the installed etcd, which is not started yet. Returns `None` if there is none,
    /// which is an error in CI.
    pub fn installed() -> Option<Self> {
        Some(or_panic(Self::prepare(&peer_program("etcd")?, 1, &std::env::temp_dir())))
    }

    /// Chooses the ports of `count` members of `program`, whose data is in a new folder in
    /// `parent`. Starts none of them.
    pub fn prepare(program: &Path, count: usize, parent: &Path) -> Result<Self, KitError> {
        let directory = Directory::inside(parent)?;
        let [ports, peer_ports] = [(); 2].map(|()| Vec::from_iter((0..count).map(|_| free_port())));
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let entry = |index: usize| format!("member{index}={}", url(peer_ports[index]));
        let list = (0..count).map(entry).collect::<Vec<_>>().join(",");
        let members = (0..count).map(|index| {
            let (clients, peers) = (url(ports[index]), url(peer_ports[index]));
            let line = format!(
                "--name=member{index} --data-dir={{node}} --initial-cluster={list} \
                 --listen-client-urls={clients} --advertise-client-urls={clients} \
                 --listen-peer-urls={peers} --initial-advertise-peer-urls={peers}"
            );
            let arguments = Vec::from_iter(line.split(' '));
            let address = ServerAddress::loopback(ports[index]);
            let launch = Launch::other(program.into(), directory.clone(), &arguments, address);
            Server::prepare(Launch { name: format!("member{index}"), ..launch })
        });
        Ok(Self { members: members.collect(), ports })
    }

    /// Starts all members with the data that they had before. They may not have a leader yet when
    /// this returns.
    pub fn start(&mut self) -> Result<(), KitError> {
        self.members.iter_mut().try_for_each(Server::try_restart)
    }

    /// The addresses for clients.
    pub fn targets(&self) -> Vec<ServerAddress> {
        self.ports.iter().copied().map(ServerAddress::loopback).collect()
    }

    /// The value of `--cluster` for the cluster with this name.
    pub fn cluster_url(&self, name: &str) -> String {
        let addresses: Vec<String> = self.targets().iter().map(ToString::to_string).collect();
        format!("etcd://{}/{name}", addresses.join(","))
    }
}
