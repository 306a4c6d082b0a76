//! Checks that a database logs every change that the rules need, and creates the publication and
//! the replication slot if they are missing.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::PostgresConnection;
use super::rules::{Dependency, Rule};
use super::wire::{Oid, malformed};
use crate::database::Database;
use crate::error::{Error, Result};
use crate::rows::Row;

const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// For the table `$table` and each of its partitions: its name, each column that is replicated, and
/// whether the replica identity contains that column.
const COLUMNS: &str = "
    SELECT c.oid::regclass, a.attname, c.relreplident = 'f' OR EXISTS (
        SELECT FROM pg_index i
        WHERE i.indrelid = c.oid AND i.indimmediate AND i.indisvalid
          AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])
          AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END)
    FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
    WHERE c.oid IN (SELECT $table::oid UNION SELECT relid FROM pg_partition_tree($table::oid))
      AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = ''
    ORDER BY c.oid";

/// The names of a pipeline's replication slot and publication.
pub(super) struct Subscription {
    pub(super) slot: String,
    pub(super) publication: String,
}

/// The first row of a result, or an empty row.
async fn first_row(database: &mut PostgresConnection, query: &str) -> Result<Row> {
    Ok(database.query(query).await?.into_iter().next().unwrap_or_default())
}

/// Errors: logical replication is off.
pub(super) async fn check_server(database: &mut PostgresConnection) -> Result<()> {
    if first_row(database, "SHOW wal_level").await?.text(0) != "logical" {
        let advice = "run ALTER SYSTEM SET wal_level = logical, and restart PostgreSQL";
        return Err(Error::fatal(advice).context("logical replication is off"));
    }
    Ok(())
}

/// Finds the tables of all rules, and checks their columns.
pub(super) async fn check_tables(
    database: &mut PostgresConnection,
    rules: &mut [Rule],
) -> Result<()> {
    for dependency in rules.iter_mut().flat_map(|rule| &mut rule.dependencies) {
        let oid = find_table(database, &dependency.table).await?;
        if *dependency.oid.get_or_insert(oid) != oid {
            let advice = "the table was replaced: start again, and delete its keys from the cache";
            return Err(Error::fatal(advice).context(&dependency.table));
        }
        let columns = database.query(&COLUMNS.replace("$table", &oid.to_string())).await?;
        for table in columns.chunk_by(|one, next| one.text(0) == next.text(0)) {
            check_identity(table, dependency)?;
        }
    }
    Ok(())
}

async fn find_table(database: &mut PostgresConnection, name: &str) -> Result<Oid> {
    let query = format!(
        "SELECT oid FROM pg_class WHERE oid = to_regclass({}) AND relkind IN ('r', 'p')",
        escape_literal(name)
    );
    let oid = first_row(database, &query).await?.text(0).parse();
    oid.map_err(|_| Error::fatal(format!("there is no table {name}: correct `tables`")))
}

/// `columns` are the rows of [`COLUMNS`] for one table.
fn check_identity(columns: &[Row], dependency: &Dependency) -> Result<()> {
    let table = columns[0].text(0);
    let is_identity = |column: &Row| column.text(2) == "true";
    let advice = || Error::fatal(format!("run ALTER TABLE {table} REPLICA IDENTITY FULL"));
    for name in &dependency.columns {
        let column = columns.iter().find(|column| column.text(1) == name).ok_or_else(|| {
            Error::fatal(format!("{table} has no ordinary column `{name}`: correct `tables`"))
        })?;
        if !is_identity(column) {
            return Err(advice().context(format!("old values of {table}.{name} are not logged")));
        }
    }
    // PostgreSQL would refuse the application's updates of such a table once it is published.
    if !columns.iter().any(is_identity) {
        return Err(advice().context(format!("{table} has no primary key")));
    }
    Ok(())
}

impl Subscription {
    /// Returns the statement that creates the publication, or `None` if the publication exists.
    pub(super) async fn missing_publication(
        &self,
        database: &mut PostgresConnection,
        rules: &[Rule],
    ) -> Result<Option<String>> {
        let name = escape_literal(&self.publication);
        let found =
            database.query(&format!("SELECT FROM pg_publication WHERE pubname = {name}")).await?;
        let dependencies = rules.iter().flat_map(|rule| &rule.dependencies);
        let tables: BTreeSet<_> =
            dependencies.map(|dependency| format!("ONLY {}", dependency.table)).collect();
        Ok(found.is_empty().then(|| {
            format!(
                "CREATE PUBLICATION {} FOR TABLE {} WITH (publish_via_partition_root = true)",
                escape_identifier(&self.publication),
                Vec::from_iter(tables).join(", "),
            )
        }))
    }

    /// Errors: the publication lacks a table of `rules`, or one kind of change.
    pub(super) async fn check_publication(
        &self,
        database: &mut PostgresConnection,
        rules: &[Rule],
    ) -> Result<()> {
        let query = format!(
            "SELECT c.oid, pubinsert AND pubupdate AND pubdelete AND pubtruncate
             FROM pg_publication JOIN pg_publication_tables USING (pubname)
             JOIN pg_namespace n ON n.nspname = schemaname
             JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = tablename
             WHERE pubname = {}",
            escape_literal(&self.publication)
        );
        let published = database.query(&query).await?;
        for Dependency { table, oid, .. } in rules.iter().flat_map(|rule| &rule.dependencies) {
            let remedy = match published.iter().find(|row| row.text(0).parse().ok() == *oid) {
                Some(row) if row.text(1) == "true" => continue,
                Some(_) => "SET (publish = 'insert, update, delete, truncate')".to_owned(),
                None => format!("ADD TABLE {table}"),
            };
            let name = escape_identifier(&self.publication);
            let advice = Error::fatal(format!("run ALTER PUBLICATION {name} {remedy}"));
            return Err(advice.context(format!("changes of {table} are not published")));
        }
        Ok(())
    }

    /// Waits up to `limit` until the server has noticed that the slot's last reader disconnected.
    /// The timeout is fatal: a retry could take over the slot of another pipeline while that
    /// pipeline reconnects.
    pub(super) async fn wait_until_unused(
        &self,
        database: &mut PostgresConnection,
        limit: Duration,
    ) -> Result<()> {
        let (name, started) = (escape_literal(&self.slot), Instant::now());
        let query = format!("SELECT FROM pg_replication_slots WHERE slot_name = {name} AND active");
        while !database.query(&query).await?.is_empty() {
            if started.elapsed() > limit {
                return Err(Error::fatal(format!("the slot {name} is in use: set another `slot`")));
            }
            tokio::time::sleep(SLOT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Creates the slot if it is missing. Returns whether it is new.
    ///
    /// Errors: changes were lost. Either the slot is missing although it `has_existed`, or the
    /// server has removed log segments that the slot needs.
    pub(super) async fn prepare_slot(
        &self,
        database: &mut PostgresConnection,
        has_existed: bool,
    ) -> Result<bool> {
        let name = escape_literal(&self.slot);
        let query = format!("SELECT wal_status FROM pg_replication_slots WHERE slot_name = {name}");
        match database.query(&query).await?.first() {
            Some(slot) if slot.text(0) != "lost" => Ok(false),
            None if !has_existed => {
                let create =
                    format!("SELECT pg_create_logical_replication_slot({name}, 'pgoutput')");
                database.query(&create).await.map(|_| true)
            }
            _ => Err(Error::fatal(format!(
                "the replication slot {name} is lost, so changes were missed: drop it if it \
                 exists, start with --restart, and then delete these keys from the cache"
            ))),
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
        let snapshot = first_row(database, "SELECT pg_current_snapshot()").await?;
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
