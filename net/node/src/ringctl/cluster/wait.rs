//! `ringctl cluster wait`. It polls the status, so it outlasts a restart of the node.

use std::io::ErrorKind;
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use ringcache_cluster::status::ClusterStatus;
use ringcache_cluster::verdict::{NOTICE_TIME, VerdictStatus};
use ringcache_monitor::admin::{AdminRequest, FailureCode};
use serde::Deserialize;
use serde_json::Value;

use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::printer::Printer;

/// The wait after a change of the machines. The replicas of a full cluster may need a full sync.
pub const READY_TIME_MAX: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A longer silence of the node is an obstacle. A busy one answers operators late.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Returns the status and its verdict when a restart has been safe for [`NOTICE_TIME`]. Fails at
/// the first obstacle after the timeout, so a timeout of 0 checks once.
pub fn until_restart_is_safe(
    timeout: Duration,
    connect: impl Fn() -> Result<NodeConnection, RequestError> + Send + 'static,
    printer: &Printer,
) -> Result<(Value, VerdictStatus), RequestError> {
    let (began, mut calm_since) = (Instant::now(), None);
    // A frozen node blocks its reader, so that is another thread.
    let (sender, statuses) = mpsc::sync_channel(0);
    thread::spawn(move || poll(&connect, &sender));
    loop {
        let reason = match statuses.recv_timeout(SILENCE_MAX) {
            Ok(Ok(status)) => match verdict_of(&status)? {
                VerdictStatus { restart_waits_for: Some(reason), .. } => reason,
                _ if calm_since.get_or_insert_with(Instant::now).elapsed() < NOTICE_TIME => {
                    continue;
                }
                verdict => return Ok((status, verdict)),
            },
            Ok(Err(error)) if is_temporary(&error) => error.to_string(),
            Ok(Err(error)) => return Err(error),
            Err(_) => "the node does not answer".to_owned(),
        };
        calm_since = None;
        if began.elapsed() >= timeout {
            let seconds = timeout.as_secs();
            return Err(RequestError::Failed(format!("still waiting after {seconds} s: {reason}")));
        }
        printer.waiting(&reason);
    }
}

fn poll(
    connect: &dyn Fn() -> Result<NodeConnection, RequestError>,
    statuses: &SyncSender<Result<Value, RequestError>>,
) {
    let mut open = None;
    loop {
        let status = open.take().map_or_else(connect, Ok).and_then(|mut connection| {
            let status =
                connection.execute(&AdminRequest::ClusterStatus {}, &Printer::new(true))?;
            open = Some(connection);
            Ok(status)
        });
        if statuses.send(status).is_err() {
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn verdict_of(status: &Value) -> Result<VerdictStatus, RequestError> {
    let too_old = "this node's version cannot tell when a restart is safe: ask an upgraded node";
    let verdict = ClusterStatus::deserialize(status)?.verdict().cloned();
    verdict.ok_or_else(|| RequestError::Failed(too_old.to_owned()))
}

/// Whether the error is usual while a node restarts.
fn is_temporary(error: &RequestError) -> bool {
    match error {
        RequestError::Socket { source, .. } => {
            matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
        }
        RequestError::Refused { is_temporary, .. } => *is_temporary,
        RequestError::NotFound { .. } | RequestError::Ended | RequestError::Broken(_) => true,
        RequestError::Node(failure) => failure.code == FailureCode::Stopping,
        RequestError::Failed(_)
        | RequestError::Usage(_)
        | RequestError::Missing(_)
        | RequestError::InvalidReply(_)
        | RequestError::Output(_) => false,
    }
}
