//! The requests of a backup to the replication ports of nodes.

use std::time::Duration;

use ringcache_monitor::admin::{
    AdminFailure, AdminQuery, AdminReply, AdminRequest, BackupLayout, DATA_BYTES_MAX, FailureCode,
    LayoutQuery, PartOutcome, ReplyError, ReplyLine,
};
use ringcache_replication::wire::greeting::Purpose;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use crate::error::{Error, ErrorContext, Result, with_timeout};
use crate::subscription::{NodeConnection, NodeDialler, TopologyQuery};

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
        let node = dialler.dial(address, Purpose::Administration, 0).await?;
        Ok(Self { node, address: address.to_owned(), timeout, data: vec![0; DATA_BYTES_MAX] })
    }

    pub async fn layout(&mut self) -> Result<BackupLayout> {
        self.ask(&LayoutQuery).await
    }

    /// Returns the settings of the node's cluster, or null.
    pub async fn settings(&mut self) -> Value {
        let status = self.ask(&TopologyQuery).await.ok();
        json!(status.and_then(|status| Some(status.into_formed()?.settings)))
    }

    async fn ask<Q: AdminQuery>(&mut self, query: &Q) -> Result<Q::Result> {
        self.send(&query.request()).await;
        loop {
            if let ReplyLine::Result(result) = self.reply().await? {
                return Q::decode(result).or_stop(&self.address);
            }
        }
    }

    pub async fn send(&mut self, request: &AdminRequest) {
        self.node.send_request(request).await;
    }

    pub async fn next_of_part(&mut self) -> Result<PartEvent<'_>> {
        match self.reply().await? {
            ReplyLine::Interim(AdminReply::Data { bytes }) if bytes as usize <= DATA_BYTES_MAX => {
                let Self { node, address, timeout, data } = self;
                let data = &mut data[..bytes as usize];
                let reading = async { node.stream.read_exact(data).await.or_retry(&address) };
                with_timeout(*timeout, address, reading).await?;
                Ok(PartEvent::Data(data))
            }
            ReplyLine::Result(result) => {
                serde_json::from_value(result).map(PartEvent::End).or_stop(&self.address)
            }
            _ => Err(Error::fatal(format!("{} sent an unexpected reply", self.address))),
        }
    }

    async fn reply(&mut self) -> Result<ReplyLine> {
        let Self { node, address, timeout, .. } = self;
        let reading = async { node.read_reply().await.or_retry(&address) };
        match ReplyLine::decode(&with_timeout(*timeout, address, reading).await?) {
            Err(ReplyError::Closed) => {
                Err(Error::transient(format!("{address} closed the connection")))
            }
            Err(ReplyError::Failed(failure)) => Err(refusal(&failure).context(address)),
            line => line.or_retry(&address),
        }
    }
}

fn refusal(failure: &AdminFailure) -> Error {
    let reason = failure.reason.replace(char::is_control, " ");
    match failure.code {
        FailureCode::UnknownRequest => {
            Error::fatal("this node is too old: upgrade it, or run `ringctl backup` on its machine")
        }
        FailureCode::NeedsSecret | FailureCode::CommandsOff => Error::fatal(reason),
        FailureCode::NoCluster | FailureCode::Stopping | FailureCode::Other => {
            Error::transient(reason)
        }
    }
}
