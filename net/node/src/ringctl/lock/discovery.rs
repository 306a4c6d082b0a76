//! Finds the client ports of a cluster's nodes.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use ringcache_cluster::status::{FormedCluster, MemberStatus};
use ringcache_monitor::admin::{AdminQuery, AdminRequest, FailureCode, NodeStatus};
use ringcache_node::admin::client::ClusterQuery;
use ringcache_node::threads;

use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::{Cli, DEFAULT_PORT};

const STATUS_TIME_MAX: Duration = Duration::from_secs(10);
const LOOPBACK: &str = "127.0.0.1";

struct StatusQuery;

impl AdminQuery for StatusQuery {
    type Result = NodeStatus;

    fn request(&self) -> AdminRequest {
        AdminRequest::Status {}
    }
}

/// Returns at least one HOST:PORT: those of `--server`, or else those of the node that the other
/// flags select, and of its cluster.
pub fn addresses(servers: &[String], cli: &Cli) -> Result<Vec<String>, RequestError> {
    let selectors = [cli.socket.is_some() || cli.port.is_some(), cli.remote.has_host()];
    if selectors.into_iter().chain([!servers.is_empty()]).filter(|given| *given).count() > 1 {
        let reason = "only one of --server, --host, and --socket or --port can be used";
        return Err(RequestError::Usage(reason.to_owned()));
    }
    if !servers.is_empty() {
        return servers.iter().map(|server| with_port(server.trim())).collect();
    }
    let status = match ask(cli, |node| node.ask(&ClusterQuery)) {
        // An application's user may not open the socket, and the port may be a tunnel.
        Err(RequestError::NotFound { port, .. }) => return Ok(vec![format!("{LOOPBACK}:{port}")]),
        Err(reason) if reason.code() == Some(FailureCode::NoCluster) => {
            let Some(proxy) = ask(cli, |node| node.ask(&StatusQuery))?.proxy else {
                return Err(RequestError::Failed(format!("{reason}, which locks need")));
            };
            let reason = "this proxy has no TCP port: name nodes with --server";
            return Ok(vec![proxy.client_address.ok_or(RequestError::Failed(reason.to_owned()))?]);
        }
        status => status?.into_formed().unwrap_or_default(),
    };
    let addresses = client_ports(&status, cli.remote.host().map_or(LOOPBACK, host));
    if addresses.is_empty() {
        let reason = "the cluster is not formed, or no node has a TCP port for clients: see \
                      `ringctl cluster status`";
        return Err(RequestError::Failed(reason.to_owned()));
    }
    Ok(addresses)
}

fn with_port(server: &str) -> Result<String, RequestError> {
    match server.rsplit_once(':') {
        _ if server.parse::<Ipv6Addr>().is_ok() => Ok(format!("[{server}]:{DEFAULT_PORT}")),
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(server.into()),
        Some(_) if server.ends_with(']') => Ok(format!("{server}:{DEFAULT_PORT}")),
        None if !server.is_empty() => Ok(format!("{server}:{DEFAULT_PORT}")),
        _ => Err(RequestError::Usage(format!("--server takes HOST:PORT, not '{server}'"))),
    }
}

/// Asks on another thread, because a node that hangs still accepts connections to its socket.
fn ask<T: Send + 'static>(
    cli: &Cli,
    question: fn(&mut NodeConnection) -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let (remote, socket, port) = (cli.remote.clone(), cli.socket.clone(), cli.port);
    let ask = move || {
        // Without --host, the certificates are for the client ports.
        let stream = if remote.has_host() { remote.dial(Duration::ZERO)? } else { None };
        let mut connection = match stream {
            Some(stream) => NodeConnection::over(stream),
            None => NodeConnection::open(socket.as_deref(), port.unwrap_or(DEFAULT_PORT))?,
        };
        question(&mut connection)
    };
    let silent = "the node does not answer: name other nodes with --server";
    threads::within(STATUS_TIME_MAX, ask).ok_or_else(|| RequestError::Failed(silent.to_owned()))?
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// The client ports in the status of a node that was reached at `reached_at`. That node comes
/// first, and nodes that are down come last.
fn client_ports(status: &FormedCluster, reached_at: &str) -> Vec<String> {
    let is_asked = |node: &MemberStatus| status.this_node.as_ref() == Some(&node.address);
    let mut nodes: Vec<_> = status.nodes.iter().filter(|node| node.client_port > 0).collect();
    nodes.sort_by_key(|node| (!is_asked(node), !node.is_up));
    let listed = nodes.iter().map(|node| match host(&node.address) {
        listed if is_loopback(listed) && !is_loopback(reached_at) => (reached_at, node),
        listed => (listed, node),
    });
    // Its client port may not be open on the address that it has for other nodes.
    let asked = nodes.iter().filter(|node| is_asked(node)).map(|node| (reached_at, node));
    let mut addresses = Vec::new();
    for (host, node) in listed.chain(asked) {
        let address = format!("{host}:{}", node.client_port);
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_asked_node_comes_first_and_loopback_means_its_machine() {
        let nodes = [("a:9", 1), ("[::1]:9", 2), ("c:9", 3), ("witness:9", 0)]
            .map(|(at, port)| json!({ "address": at, "client_port": port, "is_up": port != 1 }));
        let status = json!({ "this_node": "c:9", "nodes": nodes });
        let status = serde_json::from_value(status).expect("a status");
        assert_eq!(client_ports(&status, LOOPBACK), ["c:3", "[::1]:2", "a:1", "127.0.0.1:3"]);
        assert_eq!(client_ports(&status, "c"), ["c:3", "c:2", "a:1"]);
    }

    #[test]
    fn a_server_may_lack_its_port() {
        let complete = ["a", "a:1", "::1", "[::1]", "[::1]:2", "", ":1", "a:b"]
            .map(|server| with_port(server).unwrap_or("-".into()));
        assert_eq!(complete.join(" "), "a:11211 a:1 [::1]:11211 [::1]:11211 [::1]:2 - - -");
    }
}
