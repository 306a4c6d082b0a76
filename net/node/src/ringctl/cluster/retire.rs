//! `ringctl cluster retire`: takes all nodes of a machine out of the cluster.
//!
//! Drains alone would leave groups without replicas, because the cluster merges none. So this also
//! dissolves the groups for which too few nodes remain.

use std::collections::BTreeSet;

use ringcache_cluster::host;
use ringcache_cluster::status::{FormedCluster, MemberRole, MemberStatus};

use super::operator::ClusterOperator;
use super::wait::{READY_TIME_MAX, until_restart_is_safe};
use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;

/// The arguments of the command.
#[derive(Clone, clap::Args)]
pub struct RetireArgs {
    /// The host in the addresses of its nodes
    machine: String,
    /// Continue even if a node must evict records to make room
    #[arg(long)]
    evict: bool,
}

impl RetireArgs {
    /// Returns when the machine has no role, and the cluster is ready. It can be repeated.
    pub fn run(
        &self,
        connect: impl Fn() -> Result<NodeConnection, RequestError> + Send + 'static,
        printer: &Printer,
    ) -> Result<(), RequestError> {
        self.take_roles(&ClusterOperator {
            connect: Box::new(&connect),
            evicts: self.evict,
            printer,
        })?;
        let (status, _) = until_restart_is_safe(READY_TIME_MAX, connect, printer)?;
        let text = format!(
            "Machine {} is retired, and gets no role again. You may stop its nodes.",
            self.machine
        );
        printer.lines_or_result(&text, &status);
        Ok(())
    }

    fn take_roles(&self, operator: &ClusterOperator<'_>) -> Result<(), RequestError> {
        let cluster = operator.formed()?;
        self.check(&cluster).map_err(RequestError::Failed)?;
        self.other_nodes(&cluster).try_for_each(|node| operator.cancel_drain(&node.address))?;
        // The clients of spymemcached-ketama list `NAME/ADDRESS:PORT`.
        let is_listed = |entry: &String| host(entry).split('/').any(|name| self.is_named(name));
        operator.change_client_servers(|servers| servers.retain(|entry| !is_listed(entry)))?;
        let own = Vec::from_iter(cluster.nodes.iter().filter(|node| self.has(node)));
        for node in &own {
            operator.drain(&node.address)?;
            if let Err(error) = self.dissolve_surplus_group(operator) {
                own.iter().try_for_each(|node| operator.cancel_drain(&node.address))?;
                return Err(error);
            }
        }
        operator.change_retired(|retired| retired.insert(0, self.machine.to_ascii_lowercase()))
    }

    fn check(&self, cluster: &FormedCluster) -> Result<(), String> {
        let name = &self.machine;
        if !cluster.nodes.iter().any(|node| self.has(node)) && !is_retired(cluster, name) {
            return Err(format!("no node has the host {name} in its address"));
        }
        let others = Vec::from_iter(self.other_nodes(cluster));
        let is_up = |address: &str| others.iter().any(|node| node.is_up && node.address == address);
        let machines = BTreeSet::from_iter(others.iter().map(|node| host(&node.address)));
        let holders = others.iter().filter(|node| node.role != MemberRole::Witness);
        let holders = BTreeSet::from_iter(holders.map(|node| host(&node.address)));
        // An interrupted run has drained a node of this machine first.
        let is_drained = cluster.nodes.iter().any(|node| self.has(node) && node.is_drained);
        let has_begun = is_drained && !is_retired(cluster, name);
        if machines.len() < 3 || holders.len() < 2 {
            Err(format!(
                "without {name}, too few machines remain to survive a failure: add one first, or \
                 use `ringctl cluster drain`"
            ))
        } else if let Some(node) = others.iter().find(|node| !is_up(&node.address)) {
            Err(format!("{} is down: start it, or replace its machine first", node.address))
        } else if let Some(node) = others.iter().find(|node| node.is_drained && !has_begun) {
            Err(format!(
                "{0} is drained: run `ringctl cluster drain --cancel {0}` first",
                node.address
            ))
        } else {
            Ok(())
        }
    }

    /// The nodes of the machines that stay.
    fn other_nodes<'c>(
        &self,
        cluster: &'c FormedCluster,
    ) -> impl Iterator<Item = &'c MemberStatus> {
        cluster
            .nodes
            .iter()
            .filter(|node| !self.has(node) && !is_retired(cluster, host(&node.address)))
    }

    /// Turns the members of the smallest group into spares, if not all groups can have replicas.
    fn dissolve_surplus_group(&self, operator: &ClusterOperator<'_>) -> Result<(), RequestError> {
        let members = self.surplus_group(&operator.formed()?);
        let drained = members.iter().try_for_each(|address| operator.drain(address));
        members.iter().try_for_each(|address| operator.cancel_drain(address))?;
        drained
    }

    /// The addresses of its members on other machines, the primary last.
    fn surplus_group(&self, cluster: &FormedCluster) -> Vec<String> {
        let replicas =
            cluster.settings.get("replicas").and_then(|count| count.parse::<usize>().ok());
        let staying = Vec::from_iter(
            self.other_nodes(cluster).filter(|node| node.role != MemberRole::Witness),
        );
        // A restarted node can be listed twice.
        let addresses = BTreeSet::from_iter(staying.iter().map(|node| &node.address));
        let groups_max = (addresses.len() / (1 + replicas.unwrap_or(0))).max(1);
        // With a list for direct clients, that decides on the groups.
        if cluster.groups.len() <= groups_max || cluster.client_hashing.is_some() {
            return Vec::new();
        }
        let members_of = |id| Vec::from_iter(staying.iter().filter(|node| node.group == Some(id)));
        let is_free =
            |id| !cluster.nodes.iter().any(|node| node.group == Some(id) && self.has(node));
        let free = cluster.groups.iter().map(|status| status.group).filter(|id| is_free(*id));
        let mut members = free.map(members_of).min_by_key(Vec::len).unwrap_or_default();
        members.sort_by_key(|node| node.role == MemberRole::Primary);
        members.iter().map(|node| node.address.clone()).collect()
    }

    fn has(&self, node: &MemberStatus) -> bool {
        self.is_named(host(&node.address))
    }

    fn is_named(&self, name: &str) -> bool {
        name.eq_ignore_ascii_case(&self.machine)
    }
}

fn is_retired(cluster: &FormedCluster, name: &str) -> bool {
    let retired = cluster.settings.get("retired-machines").unwrap_or_default();
    retired.split(',').any(|entry| entry.eq_ignore_ascii_case(name))
}
