//! Waits for the transactions of other sessions.

use std::time::{Duration, Instant};

use super::PostgresConnection;
use super::wire::malformed;
use crate::database::Database;
use crate::error::{Error, Result, with_timeout};
use crate::pipeline::PipelineContext;
use crate::rows::Row;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

const OPEN_TRANSACTIONS: &str =
    "FROM pg_locks WHERE locktype = 'transactionid' AND mode = 'ExclusiveLock' AND granted";
/// Describes the sessions in the column `pid`.
const SESSIONS: &str = "string_agg(DISTINCT CASE WHEN pid > 0 THEN 'process ' || pid
    ELSE 'a prepared transaction' END, ', ')";
const NO_TIMEOUTS: &str = "SELECT pg_backend_pid(), set_config(name, '0', false) FROM pg_settings
    WHERE name IN ('statement_timeout', 'lock_timeout', 'transaction_timeout')";
/// Shortens the time in which a statement could still complete after the bridge was killed.
const WATCH_CLIENT: &str = "SELECT set_config(name, '100', false) FROM pg_settings
    WHERE name = 'client_connection_check_interval' AND setting <> '0'";

/// A wait without a time limit. It logs what it waits for, and notices a dead server.
pub(super) struct LongWait<'a> {
    cx: &'a PipelineContext,
    /// A connection for the queries that watch the wait.
    monitor: &'a mut PostgresConnection,
    /// What the wait delays, such as "creating the publication".
    purpose: &'static str,
    reported_at: Option<Instant>,
}

impl<'a> LongWait<'a> {
    pub(super) fn new(
        cx: &'a PipelineContext,
        monitor: &'a mut PostgresConnection,
        purpose: &'static str,
    ) -> Self {
        Self { cx, monitor, purpose, reported_at: None }
    }

    /// Waits until the write transactions that are open now have ended.
    pub(super) async fn for_open_transactions(&mut self) -> Result<()> {
        let xids = format!("SELECT ARRAY(SELECT transactionid {OPEN_TRANSACTIONS})");
        let xids = self.query(&xids).await?.unwrap_or_default();
        let open = format!(
            "SELECT {SESSIONS} {OPEN_TRANSACTIONS} AND transactionid = ANY ('{xids}'::xid[])"
        );
        let mut is_first = true;
        while let Some(sessions) = self.query(&open).await?.filter(|it| !it.is_empty()) {
            if !std::mem::take(&mut is_first) {
                self.report(&sessions);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs `statement` on `worker`, which keeps its lifted timeouts, and returns the rows.
    pub(super) async fn for_statement(
        &mut self,
        worker: &mut PostgresConnection,
        statement: &str,
    ) -> Result<Vec<Row>> {
        let prepare = async {
            worker.query(WATCH_CLIENT).await?;
            worker
                .query(NO_TIMEOUTS)
                .await?
                .pop()
                .and_then(|row| row.integer(0))
                .ok_or_else(malformed)
        };
        let pid = with_timeout(self.cx.timeout, "PostgreSQL", prepare).await?;
        let blockers = format!(
            "SELECT (SELECT {SESSIONS} FROM unnest(pg_blocking_pids({pid})) pid)
             FROM pg_stat_activity WHERE pid = {pid}"
        );
        let mut work = worker.query(statement);
        loop {
            if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut work).await {
                return result;
            }
            match self.query(&blockers).await? {
                Some(sessions) if sessions.is_empty() => {}
                Some(sessions) => self.report(&sessions),
                None => return Err(Error::transient("the session ended").context(self.purpose)),
            }
        }
    }

    /// Returns the first cell of a result.
    async fn query(&mut self, query: &str) -> Result<Option<String>> {
        let rows = with_timeout(self.cx.timeout, "PostgreSQL", self.monitor.query(query)).await?;
        Ok(rows.first().map(|row| row.text(0).to_owned()))
    }

    fn report(&mut self, sessions: &str) {
        if self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.reported_at = Some(Instant::now());
            tracing::warn!(
                "{}: {} waits for open transactions to end (see pg_stat_activity): {sessions:.300}",
                self.cx.name,
                self.purpose
            );
        }
    }
}

/// Waits until the transactions `xids` are visible to queries. A commit appears in the log before
/// it becomes visible, a whole round trip earlier with a synchronous standby. A query in between
/// would cache the old row again.
pub(super) async fn wait_until_visible(
    database: &mut PostgresConnection,
    xids: &[u32],
) -> Result<()> {
    loop {
        let snapshot =
            database.query("SELECT pg_current_snapshot()").await?.pop().unwrap_or_default();
        if sees_all(snapshot.text(0), xids).ok_or_else(malformed)? {
            return Ok(());
        }
        tokio::time::sleep(VISIBILITY_POLL_INTERVAL).await;
    }
}

/// `snapshot` is `XMIN:XMAX:RUNNING,...` with 64-bit numbers. The log only has their low 32 bits.
fn sees_all(snapshot: &str, xids: &[u32]) -> Option<bool> {
    let numbers = snapshot.split_terminator([':', ',']).skip(1);
    let numbers: Vec<_> =
        numbers.map(|number| Some(number.parse::<u64>().ok()? as u32)).collect::<Option<_>>()?;
    let (xmax, running) = numbers.split_first()?;
    Some(xids.iter().all(|xid| xid.wrapping_sub(*xmax).cast_signed() < 0 && !running.contains(xid)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visibility_survives_the_wraparound() {
        let snapshot = "4294967290:4294967306:4294967290,4294967300";
        for (xid, is_visible) in [(u32::MAX, true), (u32::MAX - 5, false), (4, false), (9, true)] {
            assert_eq!(sees_all(snapshot, &[xid]), Some(is_visible), "{xid}");
        }
        assert_eq!(sees_all("10:10:", &[9, 10]), Some(false));
    }
}
