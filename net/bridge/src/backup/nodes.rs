//! The requests of a backup to the replication ports of nodes.

use std::time::Duration;

use ringcache_monitor::admin::{
    AdminReply, AdminRequest, BackupLayout, DATA_BYTES_MAX, PartOutcome,
};
use ringcache_replication::wire::greeting::Purpose;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt};

use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::subscription::{NodeConnection, NodeDialler};

const LINE_BYTES_MAX: u64 = 4 << 20;

/// An operator's connection to a node. It must be dropped after an error.
pub(super) struct AdminConnection {
    node: NodeConnection,
    address: String,
    timeout: Duration,
    data: Vec<u8>,
}

/// One step of the reply to a request for a part.
pub(super) enum PartEvent<'a> {
    Data(&'a [u8]),
    End(PartOutcome),
}

impl AdminConnection {
    pub async fn open(dialler: &NodeDialler, address: &str, timeout: Duration) -> Result<Self> {
        let node = dialler.dial(address, Purpose::Administration, 0).await.map_err(name_flags)?;
        Ok(Self { node, address: address.to_owned(), timeout, data: vec![0; DATA_BYTES_MAX] })
    }

    pub async fn layout(&mut self) -> Result<BackupLayout> {
        let result = self.ask(&AdminRequest::BackupLayout {}).await?;
        serde_json::from_value(result).or_stop(&self.address)
    }

    /// Returns the settings of the node's cluster, or null.
    pub async fn settings(&mut self) -> Value {
        let status = self.ask(&AdminRequest::ClusterStatus {}).await.unwrap_or_default();
        status.get("settings").cloned().unwrap_or_default()
    }

    async fn ask(&mut self, request: &AdminRequest) -> Result<Value> {
        self.send(request).await;
        loop {
            if let AdminReply::Done { result } = self.reply().await? {
                return Ok(result);
            }
        }
    }

    /// A failure shows in the reply: a node that refuses the connection says why, and closes it.
    pub async fn send(&mut self, request: &AdminRequest) {
        let _ = self.node.send(&request.encode().expect("the request has no path")).await;
    }

    pub async fn next_of_part(&mut self) -> Result<PartEvent<'_>> {
        match self.reply().await? {
            AdminReply::Data { bytes } if bytes as usize <= DATA_BYTES_MAX => {
                let Self { node, address, timeout, data } = self;
                let data = &mut data[..bytes as usize];
                let reading = async { node.stream.read_exact(data).await.or_retry(&address) };
                with_timeout(*timeout, address, reading).await?;
                Ok(PartEvent::Data(data))
            }
            AdminReply::Done { result } => {
                serde_json::from_value(result).map(PartEvent::End).or_stop(&self.address)
            }
            _ => Err(Error::fatal(format!("{} sent an unexpected reply", self.address))),
        }
    }

    async fn reply(&mut self) -> Result<AdminReply> {
        let Self { node, address, timeout, .. } = self;
        let (mut stream, mut line) = ((&mut node.stream).take(LINE_BYTES_MAX), Vec::new());
        let reading = async { stream.read_until(b'\n', &mut line).await.or_retry(&address) };
        if with_timeout(*timeout, address, reading).await? == 0 {
            return Err(Error::transient(format!("{address} closed the connection")));
        }
        match AdminReply::decode(&line).or_retry(&address)? {
            AdminReply::Failed { reason } => Err(refusal(&reason).context(address)),
            reply => Ok(reply),
        }
    }
}

fn refusal(reason: &str) -> Error {
    let reason = reason.replace(char::is_control, " ");
    if reason.starts_with("not a request") {
        Error::fatal("this node is too old: upgrade it, or run `ringctl backup` on its machine")
    } else if reason.contains("--replication-secret") || reason.contains("--admin-socket") {
        Error::fatal(reason)
    } else {
        Error::transient(reason)
    }
}

/// The dialler's messages name the settings of a pipeline.
fn name_flags(error: Error) -> Error {
    let text = error.to_string().replace("`secret_file`", "--secret").replace("`tls`", "--tls");
    if error.is_transient() { Error::transient(text) } else { Error::fatal(text) }
}
