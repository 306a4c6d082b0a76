//! Decides whether a cluster is whole. The nodes' verdict must agree, but is not trusted: the
//! topology is compared with the machines as they are, and clients try every node.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use ringcache_test_support::cluster::health::unhealthy_reason;
use ringcache_test_support::error::KitError;
use ringcache_test_support::writers::client::OperationClient;
use ringcache_test_support::writers::ledger::{ClientOperation, StoredValue};
use ringcache_test_support::writers::records::value_key_number;
use serde_json::Value;

use super::ClusterSite;
use super::key_ledger::KEYS;
use crate::error::BenchError;

/// The roles of the nodes in a whole cluster.
#[derive(Clone, Debug)]
pub struct SiteRoles {
    /// The groups.
    pub groups: Vec<SiteGroup>,
    /// The nodes that vote.
    pub voters: Vec<usize>,
}

/// A primary with its replica.
#[derive(Clone, Debug)]
pub struct SiteGroup {
    /// The primary comes first.
    pub members: Vec<usize>,
    /// The slots of the group.
    pub ranges: Vec<RangeInclusive<u16>>,
}

/// Waits until the cluster is whole. Errors: that takes longer than [`HEALING_TIME_MAX`].
pub fn await_whole(site: &mut ClusterSite) -> Result<SiteRoles, BenchError> {
    let (started, mut last_damage) = (Instant::now(), String::new());
    loop {
        site.check_processes()?;
        let damage = match check_whole(site) {
            Ok(roles) => return Ok(roles),
            Err(damage) => damage,
        };
        if started.elapsed() > HEALING_TIME_MAX {
            let seconds = HEALING_TIME_MAX.as_secs();
            return Err(BenchError::Violation(format!("not healed after {seconds} s: {damage}")));
        }
        if damage != last_damage {
            site.note(&format!("not whole: {damage}"));
        }
        last_damage = damage;
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn check_whole(site: &ClusterSite) -> Result<SiteRoles, String> {
    let first = status_of(site, 0)?;
    let roles = roles(site, &first)?;
    check_placement(site, &roles)?;
    site.plan.nodes().try_for_each(|node| check_service(site, node))?;
    for node in site.plan.nodes() {
        let status = status_of(site, node)?;
        if (&status["cluster"], &status["epoch"]) != (&first["cluster"], &first["epoch"]) {
            return Err(format!("node{node} has another topology than node0 had"));
        }
    }
    Ok(roles)
}

/// The status of a node that finds nothing wrong.
fn status_of(site: &ClusterSite, node: usize) -> Result<Value, String> {
    let mut status =
        site.nodes[node].admin.cluster().map_err(|error| format!("node{node}: {error}"))?;
    // A node that has left for good may stay in the list, as down.
    if let Some(nodes) = status.get_mut("nodes").and_then(Value::as_array_mut) {
        nodes.retain(|it| it["is_up"] == true || it["is_voter"] == true || !it["group"].is_null());
    }
    let verdict = &status["verdict"];
    let is_exposed = |cost: &&Value| cost["lost_slots"] != 0 || cost["failing_slots"] != 0;
    let zone_loss = items(&verdict["next_failures"]).filter(|cost| cost["unit"] == "zone");
    let damage = unhealthy_reason(&status, site.plan.nodes().len())
        .or_else(|| {
            let is_member = site.node_at(&status["this_node"]) == Some(node);
            (!is_member).then(|| format!("it is known as {}", status["this_node"]))
        })
        .or_else(|| verdict["restart_waits_for"].as_str().map(str::to_string))
        .or_else(|| zone_loss.filter(is_exposed).map(|cost| format!("it expects {cost}")).next());
    damage.map_or(Ok(status), |damage| Err(format!("node{node}: {damage}")))
}

fn roles(site: &ClusterSite, status: &Value) -> Result<SiteRoles, String> {
    let node_at = |address: &Value| site.node_at(address).ok_or(format!("no node is at {address}"));
    let group = |group: &Value| {
        let members = std::iter::once(&group["primary"]).chain(items(&group["replicas"]));
        let ranges = items(&group["ranges"]).map(|text| {
            text.as_str().and_then(parse_range).ok_or(format!("{text} is no range of slots"))
        });
        Ok(SiteGroup {
            members: members.map(node_at).collect::<Result<_, _>>()?,
            ranges: ranges.collect::<Result<_, _>>()?,
        })
    };
    let voters = items(&status["nodes"]).filter(|node| node["is_voter"] == true);
    Ok(SiteRoles {
        groups: items(&status["groups"]).map(group).collect::<Result<_, String>>()?,
        voters: voters.map(|node| node_at(&node["address"])).collect::<Result<_, _>>()?,
    })
}

/// Every plan has enough machines and zones to separate each replica from its primary.
fn check_placement(site: &ClusterSite, roles: &SiteRoles) -> Result<(), String> {
    for SiteGroup { members, .. } in &roles.groups {
        let domains: BTreeSet<usize> = members.iter().map(|it| site.plan.domain_of(*it)).collect();
        if (members.len(), domains.len()) != (2, 2) {
            return Err(format!("the group {members:?} is not on two machines or in two zones"));
        }
    }
    Ok(())
}

/// Writes and reads keys that are not in the ledger. They are enough to reach every group.
fn check_service(site: &ClusterSite, node: usize) -> Result<(), String> {
    let failed = |error: KitError| format!("client of node{node}: {error}");
    let mut client = OperationClient::connect(site.nodes[node].address()).map_err(failed)?;
    let operations = [ClientOperation::Set(StoredValue::Value(1), 0), ClientOperation::Read];
    let numbers = (KEYS..KEYS + PROBED_KEYS).map(value_key_number);
    let all: Vec<_> = numbers.flat_map(|number| operations.map(|it| (number, it))).collect();
    let is_served = client.execute_all(&all).map_err(failed)?;
    is_served.then_some(()).ok_or(format!("a client of node{node} gets errors"))
}

/// The elements of an array; none for other values.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// A cluster must be whole this long after the last fault.
pub const HEALING_TIME_MAX: Duration = Duration::from_secs(30);
const PROBED_KEYS: u32 = 24;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
