//! The steps by which `join` and `cluster retire` change the machines of a cluster.

use std::collections::BTreeSet;

use ringcache_cluster::status::{ClusterStatus, FormedCluster};
use ringcache_monitor::admin::{AdminRequest, MoveOptions};
use serde::Deserialize;

use crate::bundle::RETIRED_MAX;
use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;

/// Sends each command over a new connection to one node.
pub struct ClusterOperator<'a> {
    pub connect: Box<dyn Fn() -> Result<NodeConnection, RequestError> + 'a>,
    /// Whether moves may evict records to make room.
    pub evicts: bool,
    pub printer: &'a Printer,
}

impl ClusterOperator<'_> {
    pub fn status(&self) -> Result<ClusterStatus, RequestError> {
        let status = (self.connect)()?.execute(&AdminRequest::ClusterStatus {}, self.printer)?;
        Ok(ClusterStatus::deserialize(status)?)
    }

    pub fn formed(&self) -> Result<FormedCluster, RequestError> {
        let formed = self.status()?.into_formed();
        formed.ok_or_else(|| RequestError::Failed("the node is in no formed cluster".to_owned()))
    }

    /// Does nothing if the cluster has no such node.
    pub fn drain(&self, address: &str) -> Result<(), RequestError> {
        self.change_drain(address, false)
    }

    pub fn cancel_drain(&self, address: &str) -> Result<(), RequestError> {
        self.change_drain(address, true)
    }

    fn change_drain(&self, address: &str, cancel: bool) -> Result<(), RequestError> {
        let nodes = self.formed()?.nodes;
        if nodes.iter().any(|node| node.address == address && (node.is_drained || !cancel)) {
            let options = MoveOptions { evict: self.evicts, ..MoveOptions::default() };
            self.execute(&AdminRequest::ClusterDrain {
                node: Some(address.to_owned()),
                cancel,
                options,
            })?;
        }
        Ok(())
    }

    /// The latest machine should come first, because the last ones may be forgotten.
    pub fn change_retired(&self, change: impl Fn(&mut Vec<String>)) -> Result<(), RequestError> {
        self.change_list("retired-machines", |retired| {
            change(retired);
            let mut seen = BTreeSet::new();
            retired.retain(|name| seen.insert(name.clone()));
            retired.truncate(RETIRED_MAX);
        })
    }

    /// Does nothing unless the cluster has a list for direct clients.
    pub fn change_client_servers(
        &self,
        change: impl Fn(&mut Vec<String>),
    ) -> Result<(), RequestError> {
        if self.formed()?.client_hashing.is_none() {
            return Ok(());
        }
        self.change_list("client-servers", change)
    }

    fn change_list(
        &self,
        name: &str,
        change: impl Fn(&mut Vec<String>),
    ) -> Result<(), RequestError> {
        let Some(before) = self.formed()?.settings.get(name) else { return Ok(()) };
        let mut entries =
            Vec::from_iter(before.split(',').filter(|entry| *entry != "off").map(str::to_owned));
        change(&mut entries);
        let value = if entries.is_empty() { "off".to_owned() } else { entries.join(",") };
        if value == before {
            return Ok(());
        }
        self.execute(&AdminRequest::ClusterSet { name: name.to_owned(), value, evict: self.evicts })
    }

    fn execute(&self, request: &AdminRequest) -> Result<(), RequestError> {
        (self.connect)()?.execute(request, self.printer).map(drop)
    }
}
