//! Discovers the primaries of a cache and the slots that each one owns, and polls for changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::status::{ClusterStatus, GroupStatus};
use ringcache_monitor::admin::{AdminQuery, AdminRequest, FailureCode, ReplyError, ReplyLine};
use ringcache_replication::bookmark::SourceEpochs;
use ringcache_replication::wire::greeting::Purpose;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::SourceEvent;
use super::connection::{NodeConnection, NodeDialler};
use super::slots::SlotSet;
use crate::error::{Error, ErrorContext, Result};

/// Changes in a slot that has moved are delayed by up to this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REPLY_TIME_MAX: Duration = Duration::from_secs(5);

/// The primaries of a cache.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Layout {
    /// The ID of the cluster, if the nodes form one.
    pub cluster: Option<String>,
    pub epoch: u64,
    pub groups: BTreeMap<u64, Primary>,
    pub site: Option<u8>,
    takeover: Option<u64>,
    loss: Option<u64>,
    members: Vec<String>,
}

/// The primary of a group.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Primary {
    /// Outside of a cluster: all nodes that may be the primary.
    pub addresses: Vec<String>,
    pub slots: SlotSet,
    /// The text of the cluster's slot rule, if it has `--client-hashing`.
    pub slot_rule: Option<Arc<str>>,
}

impl Layout {
    /// Whether the primaries and their slots can change.
    pub fn is_cluster(&self) -> bool {
        self.cluster.is_some()
    }

    pub fn epochs(&self) -> SourceEpochs<'_> {
        let Self { epoch, takeover, loss, .. } = *self;
        SourceEpochs { cluster: self.cluster.as_deref(), epoch, takeover, loss }
    }

    fn of(status: ClusterStatus) -> Result<Self> {
        let status = status
            .into_formed()
            .ok_or_else(|| Error::transient("its cluster is not formed yet"))?;
        let (mut groups, rule) = (BTreeMap::new(), status.client_hashing.map(Arc::from));
        for GroupStatus { group, primary, ranges, .. } in status.groups {
            let slots =
                SlotSet::of(ranges.iter().map(String::as_str)).or_retry("invalid topology")?;
            groups.insert(
                group.into(),
                Primary { addresses: vec![primary], slots, slot_rule: rule.clone() },
            );
        }
        let members = status.nodes.into_iter().map(|node| node.address).collect();
        let site = status.settings.get("site").and_then(|site| site.parse().ok());
        let (cluster, takeover) = (Some(status.cluster), status.last_takeover);
        Ok(Self {
            cluster,
            epoch: status.epoch,
            groups,
            site,
            takeover,
            loss: status.last_loss,
            members,
        })
    }
}

/// [`AdminRequest::ClusterStatus`].
pub(crate) struct TopologyQuery;

impl AdminQuery for TopologyQuery {
    type Result = ClusterStatus;

    fn request(&self) -> AdminRequest {
        AdminRequest::ClusterStatus {}
    }
}

/// Sends `cluster_status`. Returns `None` if the node belongs to no cluster.
async fn request_status(node: &mut NodeConnection) -> Result<Option<ClusterStatus>> {
    node.send_request(&TopologyQuery.request()).await;
    let what = "cannot read the topology";
    let line = timeout(REPLY_TIME_MAX, node.read_reply()).await.or_retry(what)?.or_retry(what)?;
    match ReplyLine::decode(&line) {
        Ok(ReplyLine::Result(result)) => TopologyQuery::decode(result).map(Some).or_retry(what),
        Ok(ReplyLine::Interim(_)) => Err(Error::transient(format!("{what}: an unexpected reply"))),
        Err(ReplyError::Failed(failure)) if failure.code == FailureCode::NoCluster => Ok(None),
        Err(error) => Err(Error::transient(format!("{what}: {error}"))),
    }
}

/// Returns the layout according to the first of `nodes` that answers.
pub(super) async fn discover(dialler: &NodeDialler, nodes: &[String]) -> Result<Layout> {
    let mut last = Error::fatal("`nodes` is empty: name the replication port of a node");
    for address in nodes {
        let discovery = async {
            let status =
                request_status(&mut dialler.dial(address, Purpose::Monitoring, 0).await?).await;
            let layout = status.and_then(|status| status.map(Layout::of).transpose());
            layout.or_retry(address)
        };
        match discovery.await {
            Ok(Some(layout)) => return Ok(layout),
            Ok(None) => {
                let primary =
                    Primary { addresses: nodes.to_vec(), slots: SlotSet::all(), slot_rule: None };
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
            && status.formed().is_some_and(|cluster| cluster.has_majority)
            && let Ok(layout) = Layout::of(status)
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
