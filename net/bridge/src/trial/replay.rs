//! Repeats requests on the local nodes, with the values that the servers have.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use ringcache_protocol::client::MetaRequest;

use super::application::{EvictedKeys, NodeCommand};
use super::hits::Differences;
use super::nodes::LocalNodes;
use super::server::WatchedServer;
use super::values::ValueModel;
use crate::cache::{push_command, push_number, push_store};
use crate::change::{Action, expires_after};
use crate::error::Result;
use crate::fleet::{ListedKey, PAGE_KEYS, PlacementSample};

/// The values of a batch. A node gets its missing records only at the end of one.
const BATCH_BYTES: usize = 256 << 10;
/// What a value of unknown size counts in a batch.
const UNKNOWN_BYTES: usize = 16 << 10;
/// A value that was gone before it could be read has a substitute for this long.
const SUBSTITUTE_SECONDS: u32 = 5;

pub(super) struct Replay {
    pub nodes: LocalNodes,
    pub placement: PlacementSample,
    /// The steps whose keys no meta command can carry.
    pub skipped_steps: usize,
    evicted: EvictedKeys,
    values: ValueModel,
}

#[derive(Clone)]
struct ReplayStep {
    command: NodeCommand,
    key: Bytes,
    server: u16,
    value_bytes: Option<usize>,
}

type Records = HashMap<Bytes, Action>;

impl Replay {
    pub fn new(nodes: LocalNodes, node_bytes: usize) -> Self {
        let (placement, values) = Default::default();
        Self { nodes, placement, skipped_steps: 0, evicted: EvictedKeys::new(node_bytes), values }
    }

    /// The part of the bytes that does not shrink, as if the clients had compressed it.
    pub fn incompressible_share(&self) -> f64 {
        self.values.evaluate().incompressible
    }

    pub async fn fill(
        &mut self,
        servers: &mut [WatchedServer],
        keys: Vec<ListedKey>,
    ) -> Result<()> {
        let step = |ListedKey { key, server, bytes, .. }| ReplayStep {
            command: NodeCommand::Refill,
            key,
            server,
            value_bytes: Some(bytes as usize),
        };
        self.run(servers, keys.into_iter().map(step).collect()).await
    }

    /// Repeats the requests that the servers have reported so far.
    pub async fn catch_up(&mut self, servers: &mut [WatchedServer]) -> Result<()> {
        let reported = try_join_all(servers.iter_mut().map(WatchedServer::take_events)).await?;
        let mut steps = Vec::new();
        for ((server, events), watched) in (0..).zip(reported).zip(&*servers) {
            let mut latest = None;
            for event in events {
                latest = latest.max(Some(event.received));
                for &command in
                    self.evicted.translate(&event.key, event.kind, watched.has_hidden_deletes)
                {
                    self.placement.add(&event.key, server);
                    let (key, value_bytes) = (event.key.clone(), event.value_bytes);
                    steps.push((latest, ReplayStep { command, key, server, value_bytes }));
                }
            }
        }
        steps.sort_by_key(|(received, _)| *received);
        self.run(servers, steps.into_iter().map(|(_, step)| step).collect()).await
    }

    async fn run(
        &mut self,
        servers: &mut [WatchedServer],
        mut steps: Vec<ReplayStep>,
    ) -> Result<()> {
        self.skipped_steps +=
            steps.extract_if(.., |step| !MetaRequest::is_valid_key(&step.key)).count();
        let (mut start, mut bytes) = (0, 0);
        for end in 1..=steps.len() {
            bytes += steps[end - 1].value_bytes.unwrap_or(UNKNOWN_BYTES);
            if end == steps.len() || end - start == PAGE_KEYS || bytes >= BATCH_BYTES {
                self.run_batch(servers, &steps[start..end]).await?;
                (start, bytes) = (end, 0);
            }
        }
        Ok(())
    }

    async fn run_batch(
        &mut self,
        servers: &mut [WatchedServer],
        steps: &[ReplayStep],
    ) -> Result<()> {
        let records = fetch(servers, steps).await?;
        for (key, record) in &records {
            if let Action::Set { value, .. } = record {
                self.values.add(key, value);
            }
        }
        let commands = encode(steps, &records, &mut self.values);
        let executing = self.nodes.0.iter_mut().map(async |node| {
            let results = node.execute(&commands, steps.len()).await?;
            Result::<_>::Ok(score(steps, results, &mut node.differences))
        });
        let repairs = try_join_all(executing).await?;
        let records = fetch(servers, &repairs.concat()).await?;
        let repairing = self.nodes.0.iter_mut().zip(&repairs).map(|(node, steps)| {
            let commands = encode(steps, &records, &mut self.values);
            async move { node.execute(&commands, steps.len()).await }
        });
        try_join_all(repairing).await.map(drop)
    }
}

/// Counts the reads that a node has answered differently. Returns what the application would have
/// sent after its additional misses: a store, which turns the next reads into hits.
fn score(
    steps: &[ReplayStep],
    results: Vec<bool>,
    differences: &mut Differences,
) -> Vec<ReplayStep> {
    let (mut missed, mut repairs) = (HashSet::new(), Vec::new());
    for (step, is_hit) in steps.iter().zip(results) {
        match (step.command, is_hit) {
            (NodeCommand::Read(false), true) => differences.gained += 1.0,
            (NodeCommand::Read(true), false) if missed.insert(&step.key) => {
                differences.lost += 1.0;
                repairs.push(ReplayStep { command: NodeCommand::Refill, ..step.clone() });
            }
            (NodeCommand::Read(true), false) => repairs.push(step.clone()),
            _ => {}
        }
    }
    repairs
}

/// Reads the records that `steps` store, or may have touched.
async fn fetch(servers: &mut [WatchedServer], steps: &[ReplayStep]) -> Result<Records> {
    let mut keys = vec![HashSet::new(); servers.len()];
    let is_needed = |step: &&ReplayStep| match step.command {
        NodeCommand::Set | NodeCommand::Refill => true,
        NodeCommand::Read(was_hit) => was_hit && servers[usize::from(step.server)].has_touches,
        NodeCommand::Delete => false,
    };
    for step in steps.iter().filter(is_needed) {
        keys[usize::from(step.server)].insert(step.key.clone());
    }
    let reading =
        servers.iter_mut().zip(keys).map(async |(it, keys)| it.fetch(&Vec::from_iter(keys)).await);
    let records = try_join_all(reading).await?.into_iter().flatten().flatten();
    Ok(records.map(|record| (record.key, record.action)).collect())
}

fn encode(steps: &[ReplayStep], records: &Records, values: &mut ValueModel) -> Vec<u8> {
    let mut out = Vec::new();
    for ReplayStep { command, key, value_bytes, .. } in steps {
        match command {
            NodeCommand::Read(was_hit) => {
                push_command(&mut out, b"mg ", key, None);
                match records.get(key) {
                    // The `add` after a miss counts as a use already.
                    _ if !was_hit => out.extend_from_slice(b" u"),
                    Some(Action::Set { expires, .. }) => {
                        push_number(&mut out, b" T", local_expiry(*expires).into())
                    }
                    _ => {}
                }
            }
            NodeCommand::Delete => push_command(&mut out, b"md ", key, None),
            NodeCommand::Set | NodeCommand::Refill => {
                let substitute;
                let (value, flags, expires) = match records.get(key) {
                    Some(Action::Set { value, flags, expires }) => {
                        (&value[..], *flags, local_expiry(*expires))
                    }
                    _ => {
                        substitute = values.substitute(key, *value_bytes);
                        (&substitute[..], 0, expires_after(SUBSTITUTE_SECONDS))
                    }
                };
                push_store(&mut out, key, value.len(), flags, expires);
                out.extend_from_slice(if *command == NodeCommand::Set {
                    b"\r\n"
                } else {
                    b" ME\r\n"
                });
                out.extend_from_slice(value);
            }
        }
        out.extend_from_slice(b"\r\n");
    }
    out
}

/// A second later, because clocks tick apart, and the server reports when its record has expired.
fn local_expiry(expires: u32) -> u32 {
    expires.saturating_add((expires > 0).into())
}
