//! The topology of a cluster in etcd (`--cluster etcd://...`): one key, which changes by
//! compare-and-set. A thread executes the requests of the cluster thread, one at a time.

mod failure_log;
mod gateway;

use std::io;
use std::sync::Arc;
use std::time::Instant;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ringcache_cluster::{
    DecodeError, FormatRange, Revision, StoreContent, StoreReply, StoreRequest, Topology,
};
use serde_json::{Value, json};

use super::latest::Latest;
use crate::threads;
use failure_log::FailureLog;
use gateway::Gateway;
pub use gateway::{EtcdCredentials, EtcdOptions, GatewayError};

/// Precedes the name of the cluster in its key.
const KEY_PREFIX: &str = "ringcache/";
/// Precedes the topology in the value. It identifies the value, for operators and as a check that
/// no other program uses the key.
const VALUE_PREFIX: &[u8] = b"ringcache cluster\n";

/// A value of this length is read only if its revision has changed, which takes a second request.
const LONG_VALUE_BYTES: usize = 4096;

/// Why the topology could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// etcd does not answer, or refuses the request.
    #[error(transparent)]
    Gateway(#[from] GatewayError),
    /// Another program uses the key.
    #[error(
        "the key {0} in etcd does not belong to Ringcache: choose another name for the cluster"
    )]
    ForeignValue(String),
    /// The value is damaged, or a newer version wrote it.
    #[error("the key {key} in etcd: {source}")]
    Value {
        /// The key.
        key: String,
        /// What is wrong with its value.
        source: DecodeError,
    },
}

/// The client of etcd.
pub struct Etcd {
    gateway: Gateway,
    key: String,
    readable: FormatRange,
    /// Whether the key has had a topology.
    has_cluster: bool,
    /// The last content, if it is long. A failed request drops it: etcd may have been restored from
    /// a backup meanwhile, and then uses revisions again.
    known: Option<StoreContent>,
}

impl Etcd {
    /// Creates a client. It connects at the first request.
    pub fn new(options: &EtcdOptions) -> Self {
        Self {
            gateway: Gateway::new(options),
            key: format!("{KEY_PREFIX}{}", options.name),
            readable: FormatRange::RELEASED,
            has_cluster: false,
            known: None,
        }
    }

    pub(super) fn reading(self, readable: FormatRange) -> Self {
        Self { readable, ..self }
    }

    /// Starts the thread that executes requests, and returns its inbox. `on_reply` gets the
    /// outcomes, and returns false when the thread must end. `on_fatal` gets the error if this node
    /// can never join the cluster.
    pub fn start(
        mut self,
        on_reply: impl Fn(StoreReply) -> bool + Send + 'static,
        on_fatal: impl Fn(EtcdError) + Send + 'static,
    ) -> io::Result<Arc<Latest<StoreRequest>>> {
        let requests = Arc::new(Latest::<StoreRequest>::default());
        let inbox = Arc::clone(&requests);
        let run = move || {
            let mut log = FailureLog::default();
            loop {
                let request = inbox.take();
                let result = match self.execute(&request) {
                    Err(error) if self.is_fatal(&error) => return on_fatal(error),
                    result => result,
                };
                log.record(request.write.is_some(), result.as_ref().err(), Instant::now());
                let content = result.ok();
                if !on_reply(StoreReply { number: request.number, content }) {
                    return;
                }
            }
        };
        threads::spawn("etcd", run)?;
        Ok(requests)
    }

    /// Whether the error prevents this node from ever joining: the key has a foreign or invalid
    /// value. A node that has already read a topology keeps serving.
    fn is_fatal(&self, error: &EtcdError) -> bool {
        !self.has_cluster && !matches!(error, EtcdError::Gateway(_))
    }

    /// Executes a request. Blocks for up to 1.6 s, plus name lookups and a login if it must
    /// connect first.
    ///
    /// Errors: there is no valid answer. A write may have been executed nevertheless.
    pub fn execute(&mut self, request: &StoreRequest) -> Result<StoreContent, EtcdError> {
        let key = BASE64_STANDARD.encode(&self.key);
        if let Some(known) = self.known.take().filter(|_| request.write.is_none()) {
            let reply = self.gateway.post("kv/range", &json!({ "key": key, "keys_only": true }))?;
            if read_revision(&reply["kvs"][0]["mod_revision"]).ok() == Some(known.revision) {
                return Ok(self.known.insert(known).clone());
            }
        }
        // Reads in etcd are linearizable by default.
        let read = json!({ "key": key });
        let Some((revision, topology)) = &request.write else {
            let reply = self.gateway.post("kv/range", &read)?;
            return self.content(&reply);
        };
        let value = BASE64_STANDARD.encode([VALUE_PREFIX, &topology.encode()].concat());
        let transaction = json!({
            "compare": [{
                "key": key, "target": "MOD", "result": "EQUAL", "mod_revision": revision.to_string()
            }],
            "success": [{ "request_put": { "key": key, "value": value } }],
            "failure": [{ "request_range": read }],
        });
        let reply = self.gateway.post("kv/txn", &transaction)?;
        if reply["succeeded"] == true {
            let revision = read_revision(&reply["header"]["revision"])?;
            return Ok(StoreContent { revision, topology: Some(Arc::clone(topology)) });
        }
        self.content(&reply["responses"][0]["response_range"])
    }

    /// The content of the key in a reply to a read.
    fn content(&mut self, reply: &Value) -> Result<StoreContent, EtcdError> {
        // Only a reply has a header. Without this check, anything else would mean "no such key".
        read_revision(&reply["header"]["revision"])?;
        let Some(found) = reply["kvs"].get(0) else { return Ok(StoreContent::default()) };
        let value = BASE64_STANDARD.decode(found["value"].as_str().unwrap_or_default());
        let value = value.map_err(|_| GatewayError::Reply)?;
        let topology = value
            .strip_prefix(VALUE_PREFIX)
            .ok_or_else(|| EtcdError::ForeignValue(self.key.clone()))?;
        let topology = Topology::decode(topology, self.readable)
            .map_err(|source| EtcdError::Value { key: self.key.clone(), source })?;
        self.has_cluster = true;
        let revision = read_revision(&found["mod_revision"])?;
        let content = StoreContent { revision, topology: Some(Arc::new(topology)) };
        self.known = (value.len() >= LONG_VALUE_BYTES).then(|| content.clone());
        Ok(content)
    }
}

/// JSON numbers are too small for revisions, so etcd sends them as strings.
fn read_revision(value: &Value) -> Result<Revision, GatewayError> {
    value.as_str().and_then(|text| text.parse().ok()).ok_or(GatewayError::Reply)
}
