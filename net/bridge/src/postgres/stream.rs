//! A logical replication connection: receives committed changes, and confirms positions.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::message::frontend::{self, CopyData};

use super::PostgresConnection;
use super::encoding::WalEncoding;
use super::framing::WalFramer;
use super::pgoutput::{Lsn, WalDecoder, WalEvent};
use super::position::LogMark;
use super::subscription::Subscription;
use super::waits::LongWait;
use super::wire::{Fields, Oid, ServerError, malformed};
use crate::change::unix_time;
use crate::database::{Database, DatabaseConfig};
use crate::error::{Error, Result, with_timeout};
use crate::pipeline::PipelineContext;

/// The Unix time of 2000-01-01, from which PostgreSQL counts.
const POSTGRES_EPOCH: Duration = Duration::from_secs(946_684_800);
/// The time between status messages, which are also the heartbeat.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);

const COPY_BOTH_RESPONSE: u8 = b'W';
const COPY_DATA: u8 = b'd';
const ERROR: u8 = b'E';
const NOTICE: u8 = b'N';

/// Created by [`Self::connect`]. It receives changes after [`Self::start`].
pub(super) struct WalStream {
    connection: PostgresConnection,
    subscription: Subscription,
    framer: WalFramer,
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
    pub(super) async fn connect(
        config: &DatabaseConfig,
        subscription: &Subscription,
        cx: &PipelineContext,
    ) -> Result<Self> {
        // While it decodes a large transaction, the server only answers after half of this time.
        let millis = cx.timeout.as_millis().min(i32::MAX as u128).to_string();
        let settings = [
            ("replication", "database"),
            ("wal_sender_timeout", &millis),
            // PostgreSQL 18 reports a missing publication only in a warning.
            ("client_min_messages", "warning"),
        ];
        let connection = PostgresConnection::open(config, &settings).await.map_err(|error| {
            let context = match error.is_transient() {
                true => "cannot replicate (the bridge needs one of max_wal_senders)",
                false => "cannot replicate (the user needs ALTER ROLE ... REPLICATION)",
            };
            error.context(context)
        })?;
        Ok(Self {
            connection,
            subscription: subscription.clone(),
            framer: WalFramer::default(),
            decoder: WalDecoder::default(),
            timeout: cx.timeout,
            last_status: Instant::now(),
            open_xid: None,
            received: 0,
            confirmed: 0,
        })
    }

    /// Runs the `statement` that creates the publication. It waits for locks on the tables.
    pub(super) async fn create_publication(
        &mut self,
        statement: &str,
        monitor: &mut PostgresConnection,
        cx: &PipelineContext,
    ) -> Result<()> {
        let mut wait = LongWait::new(cx, monitor, "creating the publication");
        let created = wait.for_statement(&mut self.connection, statement).await;
        created.map(drop).map_err(|error| error.context(format!("cannot run {statement}")))
    }

    /// Creates the slot, or a temporary one for a dry run. This waits for all write transactions.
    pub(super) async fn create_slot(
        &mut self,
        monitor: &mut PostgresConnection,
        cx: &PipelineContext,
    ) -> Result<()> {
        let name = match cx.dry_run {
            true => "'ringcache_dry_run_' || pg_backend_pid()".to_owned(),
            false => escape_literal(&self.subscription.slot),
        };
        let create = format!(
            "SELECT slot_name FROM pg_create_logical_replication_slot({name}, 'pgoutput', {})",
            cx.dry_run
        );
        let mut wait = LongWait::new(cx, monitor, "creating the replication slot");
        // The server would wait too, but with a slot that already retains the log.
        wait.for_open_transactions().await?;
        let created = wait.for_statement(&mut self.connection, &create).await?;
        self.subscription.slot = created.first().map_or("", |row| row.text(0)).to_owned();
        Ok(())
    }

    /// Returns the end of the server's log. It must precede [`Self::start`].
    pub(super) async fn end_of_log(&mut self) -> Result<LogMark> {
        let row = self.connection.query("IDENTIFY_SYSTEM").await?.pop().unwrap_or_default();
        let half = |text| Lsn::from_str_radix(text, 16).ok();
        let lsn = row
            .text(2)
            .split_once('/')
            .and_then(|(high, low)| Some(half(high)? << 32 | half(low)?));
        Ok(LogMark {
            timeline: row.text(1).parse().ok(),
            system: row.text(0).to_owned(),
            lsn: lsn.ok_or_else(malformed)?,
        })
    }

    /// Drops the slot that [`Self::create_slot`] has created.
    pub(super) async fn drop_slot(&mut self) -> Result<()> {
        let statement =
            format!("DROP_REPLICATION_SLOT {}", escape_identifier(&self.subscription.slot));
        with_timeout(self.timeout, "PostgreSQL", self.connection.query(&statement)).await.map(drop)
    }

    /// Starts at the confirmed position of the slot.
    pub(super) async fn start(&mut self, encoding: &WalEncoding) -> Result<()> {
        let Self { connection, subscription, .. } = self;
        let set = format!("SET client_encoding = {}", escape_literal(encoding.name()));
        let start = format!(
            "START_REPLICATION SLOT {} LOGICAL 0/0 (proto_version '1', publication_names '{}')",
            escape_identifier(&subscription.slot),
            escape_identifier(&subscription.publication).replace('\'', "''"),
        );
        let starting = async {
            connection.query(&set).await?;
            connection.send(|out| frontend::query(&start, out)).await?;
            while connection.message().await?.0 != COPY_BOTH_RESPONSE {}
            Ok(())
        };
        with_timeout(self.timeout, "PostgreSQL", starting).await
    }

    /// Waits for a message, and decodes all that are buffered. An idle server answers the
    /// heartbeat, which results in an empty batch.
    pub(super) async fn receive(&mut self) -> Result<WalBatch> {
        let mut batch = WalBatch { events: Vec::new(), xids: Vec::from_iter(self.open_xid) };
        let (mut heard_at, mut has_message) = (Instant::now(), false);
        loop {
            self.send_status_if_due().await?;
            while let Some((kind, content)) =
                self.framer.next(&mut self.connection.socket().input)?
            {
                self.handle_message(kind, &content, &mut batch)?;
                has_message = true;
            }
            if has_message {
                return Ok(batch);
            }
            match tokio::time::timeout(STATUS_INTERVAL, self.connection.socket().receive()).await {
                Ok(result) => heard_at = result.map(|()| Instant::now())?,
                Err(_) if heard_at.elapsed() < self.timeout => {}
                Err(_) => return Err(Error::timeout("PostgreSQL", self.timeout)),
            }
        }
    }

    fn handle_message(&mut self, kind: u8, content: &[u8], batch: &mut WalBatch) -> Result<()> {
        match kind {
            COPY_DATA => self.handle_data(Fields(content), batch),
            ERROR | NOTICE if is_about_missing_publication(content) => {
                Err(self.subscription.publication_is_missing())
            }
            ERROR => Err(ServerError::decode(Fields(content))?.into()),
            _ => Ok(()),
        }
    }

    fn handle_data(&mut self, mut fields: Fields<'_>, batch: &mut WalBatch) -> Result<()> {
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

    /// The tables and partitions of which this connection has read a change.
    pub(super) fn changed_tables(&self) -> &HashSet<Oid> {
        &self.decoder.changed
    }

    /// The transaction of which only a part was returned, if any.
    pub(super) fn open_xid(&self) -> Option<u32> {
        self.open_xid
    }

    /// All transactions up to this position were returned.
    pub(super) fn received(&self) -> Lsn {
        self.received
    }

    /// Allows the server to discard the log up to `position`.
    pub(super) fn confirm(&mut self, position: Lsn) {
        self.confirmed = position;
    }

    /// Keeps the connection open while nothing is received. Returns when that fails.
    pub(super) async fn keep_alive(&mut self) -> Error {
        loop {
            tokio::time::sleep_until((self.last_status + STATUS_INTERVAL).into()).await;
            if let Err(error) = self.send_status(false).await {
                return error;
            }
        }
    }

    pub(super) async fn send_status_if_due(&mut self) -> Result<()> {
        let is_due = self.last_status.elapsed() >= STATUS_INTERVAL;
        if is_due { self.send_status(true).await } else { Ok(()) }
    }

    async fn send_status(&mut self, wants_reply: bool) -> Result<()> {
        self.last_status = Instant::now();
        let now = unix_time().saturating_sub(POSTGRES_EPOCH).as_micros() as u64;
        let (written, flushed, applied) = (self.received, self.confirmed, self.confirmed);
        let fields = [written, flushed, applied, now].map(u64::to_be_bytes);
        let status = [b"r", fields.as_flattened(), &[wants_reply.into()]].concat();
        self.connection.send(|out| CopyData::new(&status[..]).map(|data| data.write(out))).await
    }
}

/// Recognizes the error or warning by the function that raises it, whose name is not translated.
fn is_about_missing_publication(report: &[u8]) -> bool {
    let routines = [&b"RLoadPublications"[..], b"Rget_publication_oid", b"RGetPublicationByName"];
    report.split(|byte| *byte == 0).any(|field| routines.contains(&field))
}

/// The time since the timestamp of a commit.
pub(super) fn age(committed_at: u64) -> Duration {
    unix_time().saturating_sub(POSTGRES_EPOCH + Duration::from_micros(committed_at))
}
