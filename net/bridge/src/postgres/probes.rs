//! Looks into partitions that are new, have a new file or were detached, because neither the
//! catalogs nor the log say whether their rows have changed.
//!
//! These queries can wait for a lock, lack a right, or take long. So they have a connection of
//! their own, and a failure counts as a change.

use std::collections::BTreeSet;

use super::PostgresConnection;
use super::catalog::TableFacts;
use super::shape::{ProbeResults, TableShape};
use super::wire::Oid;
use crate::database::{Database, DatabaseConfig};
use crate::error::Result;

const LIMITS: &str = "SET lock_timeout = '300ms'; SET statement_timeout = '1s'";

/// Probes what differs between the `earlier` and the present `shape` of a table with `partitions`.
pub(super) async fn probe(
    config: &DatabaseConfig,
    partitions: &[TableFacts],
    shape: &TableShape,
    earlier: Option<&TableShape>,
) -> ProbeResults {
    let mut results = ProbeResults::default();
    let unknown = shape.unknown_tables(earlier);
    if let Err(error) = run(config, partitions, &unknown, earlier, &mut results).await {
        tracing::warn!("cannot look into a partition, so its rows count as changed: {error}");
    }
    results
}

async fn run(
    config: &DatabaseConfig,
    partitions: &[TableFacts],
    unknown: &BTreeSet<Oid>,
    earlier: Option<&TableShape>,
    results: &mut ProbeResults,
) -> Result<()> {
    if unknown.is_empty() {
        return Ok(());
    }
    let mut database = PostgresConnection::open(config, &[]).await?;
    database.query(LIMITS).await?;
    let ids = Vec::from_iter(unknown.iter().map(Oid::to_string)).join(",");
    let query =
        format!("SELECT id FROM unnest('{{{ids}}}'::oid[]) id WHERE pg_relation_size(id) = 0");
    let rows = database.query(&query).await?;
    let empty = rows.iter().filter_map(|row| str::from_utf8(row.get(0)?).ok()?.parse().ok());
    results.empty = BTreeSet::from_iter(empty);
    for table in partitions.iter().filter(|table| unknown.contains(&table.oid)) {
        let Some(horizon) = earlier.and_then(|shape| shape.horizon_of_rows(table.oid)) else {
            continue;
        };
        // A truncation would have removed such a row. `VACUUM FULL` keeps its `xmin`.
        let query = format!(
            "SELECT 1 FROM ONLY {} WHERE age(xmin) > age('{horizon}'::xid) LIMIT 1",
            table.name
        );
        if database.query(&query).await?.is_empty() {
            return Ok(());
        }
        results.with_old_rows.insert(table.oid);
    }
    Ok(())
}
