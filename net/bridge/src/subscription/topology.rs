//! Discovers the primaries of a cache and the slots that each one owns, and polls for changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringcache_replication::wire::greeting::Purpose;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, AsyncReadExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::SourceEvent;
use super::connection::{NodeConnection, NodeDialler};
use super::slots::SlotSet;
use crate::error::{Error, ErrorContext, Result};

/// Changes in a slot that has moved are delayed by up to this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REPLY_TIME_MAX: Duration = Duration::from_secs(5);
const REPLY_BYTES_MAX: u64 = 4 << 20;

/// The primaries of a cache.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Layout {
    /// The ID of the cluster, if the nodes form one.
    pub cluster: Option<String>,
    pub epoch: u64,
    pub groups: BTreeMap<u64, Primary>,
    members: Vec<String>,
}

/// The primary of a group.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Primary {
    /// Outside of a cluster: all nodes that may be the primary.
    pub addresses: Vec<String>,
    pub slots: SlotSet,
}

impl Layout {
    /// Whether the primaries and their slots can change.
    pub fn is_cluster(&self) -> bool {
        self.cluster.is_some()
    }
}

/// The reply to `cluster_status`, reduced to the fields that the bridge needs.
#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum StatusReply {
    Done { result: ClusterStatus },
    Failed { reason: String },
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClusterStatus {
    cluster: Option<String>,
    epoch: u64,
    has_majority: bool,
    nodes: Vec<NodeStatus>,
    groups: Vec<GroupStatus>,
}

#[derive(Deserialize)]
struct NodeStatus {
    address: String,
}

#[derive(Deserialize)]
struct GroupStatus {
    group: u64,
    primary: String,
    ranges: Vec<String>,
}

impl ClusterStatus {
    fn into_layout(self) -> Result<Layout> {
        let cluster =
            self.cluster.ok_or_else(|| Error::transient("its cluster is not formed yet"))?;
        let mut groups = BTreeMap::new();
        for GroupStatus { group, primary, ranges } in self.groups {
            let slots =
                SlotSet::of(ranges.iter().map(String::as_str)).or_retry("invalid topology")?;
            groups.insert(group, Primary { addresses: vec![primary], slots });
        }
        let members = self.nodes.into_iter().map(|node| node.address).collect();
        Ok(Layout { cluster: Some(cluster), epoch: self.epoch, groups, members })
    }
}

/// Sends `cluster_status`. Returns `None` if the node belongs to no cluster.
async fn request_status(node: &mut NodeConnection) -> Result<Option<ClusterStatus>> {
    let mut line = Vec::new();
    // A node outside of a cluster replies at once, and may have closed the connection already.
    let _ = node.send(b"{\"command\":\"cluster_status\"}\n").await;
    let mut reply = (&mut node.stream).take(REPLY_BYTES_MAX);
    let what = "cannot read the topology";
    timeout(REPLY_TIME_MAX, reply.read_until(b'\n', &mut line))
        .await
        .or_retry(what)?
        .or_retry(what)?;
    match serde_json::from_slice(&line).or_retry(what)? {
        StatusReply::Done { result } => Ok(Some(result)),
        StatusReply::Failed { reason } if reason.contains("no cluster") => Ok(None),
        StatusReply::Failed { reason } => Err(Error::transient(format!("{what}: {reason}"))),
    }
}

/// Returns the layout according to the first of `nodes` that answers.
pub(super) async fn discover(dialler: &NodeDialler, nodes: &[String]) -> Result<Layout> {
    let mut last = Error::fatal("`nodes` is empty: name the replication port of a node");
    for address in nodes {
        let discovery = async {
            let status =
                request_status(&mut dialler.dial(address, Purpose::Monitoring, 0).await?).await;
            let layout =
                status.and_then(|status| status.map(ClusterStatus::into_layout).transpose());
            layout.or_retry(address)
        };
        match discovery.await {
            Ok(Some(layout)) => return Ok(layout),
            Ok(None) => {
                let primary = Primary { addresses: nodes.to_vec(), slots: SlotSet::all() };
                return Ok(Layout { groups: [(0, primary)].into(), ..Layout::default() });
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Returns the newest layout that a primary of `known` has.
pub(super) async fn newest_layout(dialler: &NodeDialler, known: &Layout) -> Result<Layout> {
    let mut newest = known.clone();
    for primary in known.groups.values() {
        let layout = discover(dialler, &primary.addresses).await?;
        newest = std::cmp::max_by_key(newest, layout, |layout| layout.epoch);
    }
    Ok(newest)
}

/// Sends each new layout of a cluster to `queue`. Polls the same node until it fails or loses
/// contact with the majority.
pub(super) async fn watch(
    dialler: Arc<NodeDialler>,
    mut known: Layout,
    queue: mpsc::Sender<SourceEvent>,
) {
    for attempt in 0.. {
        let Some(address) = known.members.get(attempt % known.members.len().max(1)) else { return };
        let mut node = dialler.dial(address, Purpose::Monitoring, 0).await;
        sleep(POLL_INTERVAL).await;
        while let Ok(node) = &mut node
            && let Ok(Some(status)) = request_status(node).await
            && status.has_majority
            && let Ok(layout) = status.into_layout()
        {
            if layout.epoch > known.epoch || layout.cluster != known.cluster {
                known = layout.clone();
                // The source stops this task when it is dropped.
                let _ = queue.send(SourceEvent::Layout(layout)).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
