//! `ringctl cluster leave`. It repeats its request until nothing has blocked the stop for 1.5 s.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::status::DepartureStatus;
use ringcache_cluster::verdict::NOTICE_TIME;
use ringcache_monitor::admin::{AdminRequest, FailureCode};
use serde::Deserialize;

use super::stateful_set::StatefulSet;
use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time in which Kubernetes takes a pod out of its Services.
const ENDPOINT_TIME: Duration = Duration::from_secs(5);

/// The flags of the command.
#[derive(clap::Args)]
pub struct LeaveArgs {
    /// Fail if records could still be lost after this time
    #[arg(long, default_value_t = 600, value_name = "SECONDS")]
    timeout: u32,
    /// In a pod: ask Kubernetes for the size of this StatefulSet, and drain the pods beyond it
    #[arg(long, value_name = "NAME")]
    stateful_set: Option<String>,
    /// Continue even if a node must evict records to make room; this is the default
    #[arg(long)]
    evict: bool,
    /// Fail if a node would have to evict records, and keep them on this node
    #[arg(long, overrides_with = "evict", conflicts_with = "stateful_set")]
    no_evict: bool,
}

impl LeaveArgs {
    /// Returns when the node may be stopped.
    pub fn run(&self, node: &mut NodeConnection, printer: &Printer) -> Result<(), RequestError> {
        let mut set = self.stateful_set.as_deref().map(StatefulSet::of_this_pod).transpose()?;
        let shortest = if set.is_some() { ENDPOINT_TIME } else { Duration::ZERO };
        let (began, mut calm_since, mut evicts) = (Instant::now(), None, None);
        let mut evictions_before = BTreeMap::new();
        // An older node does not report evictions. Only its refusal shows that they are needed.
        let mut is_probing = !self.no_evict && set.is_none() && node.is_before_0_6()?;
        loop {
            let size = set.as_mut().map(StatefulSet::size).transpose()?;
            let status = match size {
                Some(Err(reason)) => {
                    DepartureStatus { waits_for: Some(reason), ..Default::default() }
                }
                size => {
                    let stateful_set = self.stateful_set.clone().zip(size.and_then(Result::ok));
                    match ask(node, stateful_set, !self.no_evict && !is_probing) {
                        Err(RequestError::Node(refusal)) if is_probing => {
                            is_probing = false;
                            if refusal.code != FailureCode::UnknownRequest {
                                evicts = Some("another node has too little room".to_owned());
                            }
                            continue;
                        }
                        status => status?,
                    }
                }
            };
            evicts = evicts.or(status.evicts.clone());
            match &status.waits_for {
                Some(reason) if began.elapsed().as_secs() >= self.timeout.into() => {
                    let text = format!("still waiting after {} s: {reason}", self.timeout);
                    return Err(RequestError::Failed(text));
                }
                Some(reason) => {
                    calm_since = None;
                    if evictions_before.is_empty() {
                        evictions_before.clone_from(&status.evictions);
                    }
                    printer.waiting(reason);
                }
                // The leader may have planned a change before it has heard of the departure.
                None if calm_since.get_or_insert_with(Instant::now).elapsed() < NOTICE_TIME => {}
                None if began.elapsed() < shortest => {}
                // In a StatefulSet, the operator has asked for one pod or none.
                None if status.loses_records && set.is_none() => {
                    let text =
                        "this is the last node, so a stop loses its records: add a node first";
                    return Err(RequestError::Failed(text.to_owned()));
                }
                None => {
                    let evicted = growth(&evictions_before, &status.evictions);
                    let has_evicted = evicted.map_or(evicts.is_some(), |count| count > 0);
                    let status = DepartureStatus {
                        loses_records: status.loses_records || has_evicted,
                        evicts,
                        evicted,
                        evictions: BTreeMap::new(),
                        ..status
                    };
                    let text = loss_of(&status) + "The node may be stopped.\n";
                    printer.text_or_result(Some(text), &serde_json::to_value(&status)?);
                    return Ok(());
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// `None` unless each of the earlier counters is known, and has continued.
fn growth(before: &BTreeMap<String, u64>, after: &BTreeMap<String, u64>) -> Option<u64> {
    let parts = before.iter().map(|(node, count)| after.get(node)?.checked_sub(*count));
    parts.sum::<Option<u64>>().filter(|_| !before.is_empty())
}

fn loss_of(status: &DepartureStatus) -> String {
    match (status.evicted, &status.evicts) {
        (Some(0), _) | (None, None) => String::new(),
        (Some(count), _) => {
            format!("Records that the other nodes have evicted meanwhile: {count}.\n")
        }
        (None, Some(excess)) => {
            format!("Records may have been evicted: {excess}. Its log has their number.\n")
        }
    }
}

fn ask(
    node: &mut NodeConnection,
    stateful_set: Option<(String, u16)>,
    evict: bool,
) -> Result<DepartureStatus, RequestError> {
    let mut send = |evict| {
        let request = AdminRequest::ClusterLeave { stateful_set: stateful_set.clone(), evict };
        node.execute(&request, &Printer::new(true))
    };
    // A node of 0.5.0 evicts only with this field. One of 0.4.0 refuses it, and always evicts.
    let result = match send(Some(evict)) {
        Err(error) if evict && error.code() == Some(FailureCode::UnknownRequest) => send(None)?,
        result => result?,
    };
    Ok(DepartureStatus::deserialize(result)?)
}
