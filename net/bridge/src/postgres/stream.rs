//! A logical replication connection: receives committed changes, and confirms positions.

use std::time::{Duration, Instant};

use postgres_protocol::escape::escape_identifier;
use postgres_protocol::message::frontend::{self, CopyData};

use super::PostgresConnection;
use super::catalog::Subscription;
use super::pgoutput::{Lsn, WalDecoder, WalEvent};
use crate::change::unix_time;
use crate::database::{Database, DatabaseConfig};
use crate::error::{Error, Result};
use crate::pipeline::PipelineContext;

/// The Unix time of 2000-01-01, from which PostgreSQL counts.
const POSTGRES_EPOCH: Duration = Duration::from_secs(946_684_800);
/// The time between status messages, which are also the heartbeat.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);

const COPY_BOTH_RESPONSE: u8 = b'W';
const COPY_DATA: u8 = b'd';

pub(super) struct WalStream {
    connection: PostgresConnection,
    decoder: WalDecoder,
    timeout: Duration,
    last_status: Instant,
    /// The transaction whose changes are arriving.
    open_xid: Option<u32>,
    /// All transactions up to this position were returned.
    received: Lsn,
    confirmed: Lsn,
}

/// Changes that have arrived together. A large transaction spans several of these.
#[derive(Default)]
pub(super) struct WalBatch {
    pub(super) events: Vec<WalEvent>,
    /// The transactions that the events belong to.
    pub(super) xids: Vec<u32>,
}

impl WalStream {
    /// Starts at the confirmed position of the slot. A dry run uses a temporary slot instead.
    pub(super) async fn start(
        config: &DatabaseConfig,
        subscription: &Subscription,
        cx: &PipelineContext,
    ) -> Result<Self> {
        let mut connection = connect(config, cx).await?;
        let mut slot = subscription.slot.clone();
        if cx.dry_run {
            let create = "SELECT slot_name FROM pg_create_logical_replication_slot(\
                'ringcache_dry_run_' || pg_backend_pid(), 'pgoutput', true)";
            slot = connection.query(create).await?.pop().unwrap_or_default().text(0).to_owned();
        }
        let start = format!(
            "START_REPLICATION SLOT {} LOGICAL 0/0 (proto_version '1', publication_names '{}')",
            escape_identifier(&slot),
            escape_identifier(&subscription.publication).replace('\'', "''"),
        );
        connection.send(|out| frontend::query(&start, out)).await?;
        while connection.message().await?.0 != COPY_BOTH_RESPONSE {}
        Ok(Self {
            connection,
            decoder: WalDecoder::default(),
            timeout: cx.timeout,
            last_status: Instant::now(),
            open_xid: None,
            received: 0,
            confirmed: 0,
        })
    }

    /// Waits for a message, and decodes all that are buffered. An idle server answers the
    /// heartbeat, which results in an empty batch.
    pub(super) async fn receive(&mut self) -> Result<WalBatch> {
        let mut batch = WalBatch { events: Vec::new(), xids: Vec::from_iter(self.open_xid) };
        let waiting_since = Instant::now();
        loop {
            self.send_status_if_due().await?;
            match tokio::time::timeout(STATUS_INTERVAL, self.receive_message(&mut batch)).await {
                Ok(result) => break result?,
                Err(_) if waiting_since.elapsed() < self.timeout => {}
                Err(_) => return Err(Error::timeout("PostgreSQL", self.timeout)),
            }
        }
        while self.connection.has_message() {
            self.receive_message(&mut batch).await?;
        }
        Ok(batch)
    }

    async fn receive_message(&mut self, batch: &mut WalBatch) -> Result<()> {
        let (COPY_DATA, mut fields) = self.connection.message().await? else { return Ok(()) };
        let (kind, position) = (fields.u8()?, fields.u64()?);
        if kind == b'k' {
            // A keepalive advances the position. Otherwise the slot would retain the log for as
            // long as only other tables change.
            if self.open_xid.is_none() {
                self.received = self.received.max(position);
            }
            return Ok(());
        }
        let _end_and_time = fields.bytes(16)?;
        let event = self.decoder.decode(fields)?;
        match event {
            Some(WalEvent::Begin { xid, .. }) => batch.xids.push(*self.open_xid.insert(xid)),
            Some(WalEvent::Commit { end }) => (self.open_xid, self.received) = (None, end),
            _ => {}
        }
        batch.events.extend(event);
        Ok(())
    }

    /// Allows the server to discard all complete transactions that were returned.
    pub(super) fn confirm(&mut self) {
        self.confirmed = self.received;
    }

    pub(super) async fn send_status_if_due(&mut self) -> Result<()> {
        if self.last_status.elapsed() < STATUS_INTERVAL {
            return Ok(());
        }
        self.last_status = Instant::now();
        let now = unix_time().saturating_sub(POSTGRES_EPOCH).as_micros() as u64;
        let (written, flushed, applied) = (self.received, self.confirmed, self.confirmed);
        let fields = [written, flushed, applied, now].map(u64::to_be_bytes);
        let wants_reply = 1;
        let status = [b"r", fields.as_flattened(), &[wants_reply]].concat();
        self.connection.send(|out| CopyData::new(&status[..]).map(|data| data.write(out))).await
    }
}

/// Opens a replication connection.
pub(super) async fn connect(
    config: &DatabaseConfig,
    cx: &PipelineContext,
) -> Result<PostgresConnection> {
    // While it decodes a large transaction, the server only answers after half of this time.
    let millis = cx.timeout.as_millis().min(i32::MAX as u128).to_string();
    let settings = [("replication", "database"), ("wal_sender_timeout", &millis)];
    PostgresConnection::open(config, &settings).await
}

/// The time since the timestamp of a commit.
pub(super) fn age(committed_at: u64) -> Duration {
    unix_time().saturating_sub(POSTGRES_EPOCH + Duration::from_micros(committed_at))
}
