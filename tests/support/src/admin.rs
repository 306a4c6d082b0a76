//! A client for a node's admin socket. It sends the same JSON requests as `ringctl`.

use std::io::{BufRead, BufReader, Write};
use std::ops::RangeInclusive;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::error::KitError;

/// A client for the admin socket of one node. Each method opens a new connection.
#[derive(Clone, Debug)]
pub struct Admin {
    socket: PathBuf,
}

impl Admin {
    /// Creates a client for the socket at this path, without connecting.
    pub fn new(socket: PathBuf) -> Admin {
        Admin { socket }
    }

    /// The path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The node's status, as `ringctl --json status` prints it.
    pub fn status(&self) -> Result<Value, KitError> {
        self.call(&json!({ "command": "status" }))
    }

    /// What fills the memory, as `ringctl --json memory` prints it.
    pub fn memory(&self) -> Result<Value, KitError> {
        self.call(&json!({ "command": "memory" }))
    }

    /// Tells the node to replicate the primary at `address`.
    pub fn replicate(&self, address: &str) -> Result<(), KitError> {
        self.call(&json!({ "command": "replicate", "of": address })).map(drop)
    }

    /// Promotes a replica to a primary.
    pub fn promote(&self) -> Result<(), KitError> {
        self.call(&json!({ "command": "promote" })).map(drop)
    }

    /// Compares the node's records with those of the node at `address`.
    pub fn verify(&self, address: &str) -> Result<Value, KitError> {
        self.connect(LONG_TIME_MAX)?.call(&json!({ "command": "verify", "with": address }))
    }

    /// The cluster as the node sees it, as `ringctl --json cluster status` prints it.
    pub fn cluster(&self) -> Result<Value, KitError> {
        self.call(&json!({ "command": "cluster_status" }))
    }

    /// The replication address of the node that serves a key.
    pub fn owner(&self, key: &str) -> Result<String, KitError> {
        let explained = self.call(&json!({ "command": "cluster_explain", "key": key }))?;
        Ok(explained["node"].as_str().unwrap_or_default().to_string())
    }

    /// The slot of each key.
    pub fn slots(&self, keys: impl Iterator<Item = String>) -> Result<Vec<u16>, KitError> {
        let mut connection = self.connect(REPLY_TIME_MAX)?;
        let slots = keys.map(|key| {
            let explained =
                connection.call(&json!({ "command": "cluster_explain", "key": key }))?;
            Ok(number(&explained, "slot") as u16)
        });
        slots.collect()
    }

    /// Moves the records of the node to others, and waits until it has none.
    pub fn drain(&self) -> Result<(), KitError> {
        self.connect(LONG_TIME_MAX)?.call(&json!({ "command": "cluster_drain" })).map(drop)
    }

    /// Cancels a drain, so that the node receives its share of the slots again.
    pub fn cancel_drain(&self) -> Result<(), KitError> {
        self.call(&json!({ "command": "cluster_drain", "cancel": true })).map(drop)
    }

    /// Makes all nodes save their records. The node that receives this exits last, after its reply.
    pub fn stop_cluster(&self) -> Result<Value, KitError> {
        self.connect(LONG_TIME_MAX)?.call(&json!({ "command": "cluster_stop" }))
    }

    /// Moves slots to the node with this replication address, and waits until it has them. After
    /// `timeout` this fails, but the move continues.
    pub fn move_slots(
        &self,
        slots: RangeInclusive<u16>,
        node: &str,
        timeout: Duration,
    ) -> Result<(), KitError> {
        self.connect(timeout)?
            .call(
                &json!({ "command": "cluster_move", "slots": [slots.into_inner()], "node": node }),
            )
            .map(drop)
    }

    /// Changes a setting of the cluster.
    pub fn set(&self, name: &str, value: &str) -> Result<(), KitError> {
        self.call(&json!({ "command": "cluster_set", "name": name, "value": value })).map(drop)
    }

    /// Cancels all moves of slots.
    pub fn cancel_moves(&self) -> Result<(), KitError> {
        self.call(&json!({ "command": "cluster_cancel" })).map(drop)
    }

    /// Releases all pinned slots.
    pub fn unpin(&self) -> Result<(), KitError> {
        self.call(&json!({ "command": "cluster_unpin", "slots": [[0, 16383]] })).map(drop)
    }

    fn call(&self, request: &Value) -> Result<Value, KitError> {
        self.connect(REPLY_TIME_MAX)?.call(request)
    }

    fn connect(&self, timeout: Duration) -> Result<AdminConnection, KitError> {
        let stream = UnixStream::connect(&self.socket).map_err(KitError::disconnected)?;
        stream.set_read_timeout(Some(timeout)).map_err(KitError::disconnected)?;
        Ok(AdminConnection(BufReader::new(stream)))
    }

    /// The part of the status about replication.
    pub fn replication(&self) -> Result<Value, KitError> {
        Ok(self.status()?["replication"].take())
    }

    /// The port to which replicas connect.
    pub fn replication_port(&self) -> Result<u16, KitError> {
        let port = self.replication()?["port"].as_u64().map(|port| port as u16);
        port.ok_or_else(|| KitError::Failed("the node has no replication port".to_owned()))
    }

    /// The address to which replicas on loopback connect.
    pub fn replication_address(&self) -> Result<String, KitError> {
        Ok(format!("127.0.0.1:{}", self.replication_port()?))
    }

    /// The status of the newest replication link, if there is one.
    pub fn link(&self) -> Result<Option<Value>, KitError> {
        Ok(newest_link(&self.status()?))
    }

    /// Waits until a full copy to this node is complete. Returns the number of completed copies on
    /// its link. Sends all requests over one connection, because a node accepts only a few admin
    /// connections, and a busy node is slow to notice closed connections.
    pub fn await_copy(&self, timeout: Duration) -> Result<u64, KitError> {
        let (start, mut connection) = (Instant::now(), self.connect(REPLY_TIME_MAX)?);
        loop {
            let status = connection.call(&json!({ "command": "status" }))?;
            let copies = newest_link(&status).map_or(0, |link| number(&link, "copies"));
            if copies > 0 {
                return Ok(copies);
            }
            if start.elapsed() > timeout {
                return Err(KitError::Violation(format!(
                    "the full copy did not finish within {} s",
                    timeout.as_secs()
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// A connection to the admin socket.
struct AdminConnection(BufReader<UnixStream>);

impl AdminConnection {
    fn call(&mut self, request: &Value) -> Result<Value, KitError> {
        self.0
            .get_mut()
            .write_all(format!("{request}\n").as_bytes())
            .map_err(KitError::disconnected)?;
        let (started, timeout) =
            (Instant::now(), self.0.get_ref().read_timeout().map_err(KitError::disconnected)?);
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).map_err(KitError::disconnected)?;
            let mut reply: Value = serde_json::from_str(&line).unwrap_or_default();
            match reply["event"].as_str() {
                Some("progress") if timeout.is_none_or(|timeout| started.elapsed() < timeout) => {}
                Some("done") => return Ok(reply["result"].take()),
                _ => return Err(KitError::Failed(format!("an admin request has failed: {line}"))),
            }
        }
    }
}

fn newest_link(status: &Value) -> Option<Value> {
    status["replication"]["links"].as_array()?.last().cloned()
}

/// The numeric field `name` of a status, or 0 if it is missing.
pub fn number(value: &Value, name: &str) -> u64 {
    value[name].as_u64().unwrap_or(0)
}

/// Interval between two status requests; short compared with every copy that is timed.
pub const POLL_INTERVAL: Duration = Duration::from_millis(3);
const REPLY_TIME_MAX: Duration = Duration::from_secs(15);
/// The timeout of commands that report progress. A cancelled hand-over is tried again after 10 and
/// 20 seconds.
const LONG_TIME_MAX: Duration = Duration::from_secs(120);
