//! Runs the queries of the rules: lookups of keys, and refreshes of values.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::PostgresConnection;
use super::rules::Rule;
use crate::change::{Action, Rejection};
use crate::database::Database;
use crate::error::{Result, with_timeout};
use crate::rows::{Row, RowMapper, find_columns};

/// The maximum number of queries in one round trip.
pub(super) const QUERIES_MAX: usize = 128;
const PEER: &str = "PostgreSQL";

/// The value of a key, `None` if it has no row, or why its row is rejected.
pub(super) type RefreshedValue = Result<Option<Action>, String>;

/// Checks the columns of a rule's queries, and the user's right to run them.
pub(super) async fn check(database: &mut PostgresConnection, rule: &Rule) -> Result<()> {
    if let Some((query, _)) = &rule.refresh {
        RowMapper::of_values(&rule.format, &database.columns(query).await?)?;
        database.check_rights(query).await?;
    }
    for dependency in &rule.dependencies {
        if let Some(lookup) = &dependency.lookup {
            find_columns(rule.format.key.fields(), &database.columns(lookup).await?)?;
            database.check_rights(lookup).await?;
        }
    }
    Ok(())
}

/// Runs the refresh query of `rule` for each of `keys`, and passes the results to `accept` in the
/// same order. Each query has its own `timeout`.
pub(super) async fn refresh(
    database: &mut PostgresConnection,
    rule: &Rule,
    keys: &BTreeMap<Bytes, Row>,
    timeout: Duration,
    mut accept: impl FnMut(RefreshedValue),
) -> Result<()> {
    let Some((query, fields)) = &rule.refresh else { return Ok(()) };
    let columns = with_timeout(timeout, PEER, database.columns(query)).await?;
    let mut mapper = RowMapper::of_values(&rule.format, &columns)?;
    let parameters: Vec<_> = keys.values().map(|key| key.select(fields)).collect();
    with_timeout(timeout, PEER, database.start_each(&parameters, 2)).await?;
    for _ in keys {
        let mut value = None;
        let read = |row: &Row| match value {
            None => value = Some(mapper.set(row)),
            Some(_) => value = Some(Err("`query` returns more than one row".to_owned())),
        };
        accept(
            with_timeout(timeout, PEER, database.read_result(read)).await?.and(value.transpose()),
        );
    }
    Ok(())
}

/// Runs pending lookups of a dependency, and adds their keys to the rule. Returns the rejections.
pub(super) async fn look_up(
    database: &mut PostgresConnection,
    rule: &mut Rule,
    at: usize,
    timeout: Duration,
) -> Result<Vec<Rejection>> {
    let dependency = &mut rule.dependencies[at];
    let parameters: Vec<_> = dependency.pending.extract_if(|_| true).take(QUERIES_MAX).collect();
    let columns = database.columns(dependency.lookup.as_deref().unwrap_or_default());
    let columns = with_timeout(timeout, PEER, columns).await?;
    let fields = find_columns(rule.format.key.fields(), &columns)?;
    with_timeout(timeout, PEER, database.start_each(&parameters, 0)).await?;
    let mut rejected = Vec::new();
    for _ in &parameters {
        let accept = |row: &Row| {
            if !rule.pending.is_overfull() {
                rule.pending.insert(&row.select(&fields));
            }
        };
        if let Err(reason) = with_timeout(timeout, PEER, database.read_result(accept)).await? {
            let origin = format!("a change of {}", rule.dependencies[at].table);
            rejected.push(Rejection { origin, reason, key: None });
        }
    }
    if rule.pending.is_overfull() {
        rule.pending = Default::default();
        rule.add_all_keys(at, "has changes for more keys than fit into memory");
    }
    Ok(rejected)
}
