//! The replication slot and the publication of a pipeline: checks them and their tables.

use std::time::{Duration, Instant};

use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::PostgresConnection;
use super::catalog::{self, ServerFacts, SlotFacts};
use super::requirements::FollowedTable;
use super::rules::Rule;
use crate::error::{Error, Result};
use crate::pipeline::PipelineContext;

const SLOT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The names of a pipeline's replication slot and publication.
#[derive(Clone)]
pub(super) struct Subscription {
    pub(super) slot: String,
    pub(super) publication: String,
}

/// Finds and checks the table of each dependency of `rules`. Returns them in the same order.
pub(super) async fn find_tables(
    database: &mut PostgresConnection,
    server: &ServerFacts,
    publication: &str,
    rules: &mut [Rule],
) -> Result<Vec<FollowedTable>> {
    let mut tables = Vec::new();
    for dependency in rules.iter_mut().flat_map(|rule| &mut rule.dependencies) {
        let (name, columns) = (&dependency.table, dependency.columns.clone());
        let mut partitions = catalog::tables(database, server, name, &columns).await?;
        if partitions.is_empty() {
            return Err(Error::fatal(format!("there is no table {name}: correct `tables`")));
        }
        let root = partitions.remove(0);
        if *dependency.oid.get_or_insert(root.oid) != root.oid {
            let first = match root.memberships.iter().any(|it| it.publication == publication) {
                true => String::new(),
                false => {
                    let publication = escape_identifier(publication);
                    format!("run ALTER PUBLICATION {publication} ADD TABLE {}; then ", root.name)
                }
            };
            let advice =
                format!("the table was replaced: {first}start again, which deletes its keys");
            return Err(Error::fatal(advice).context(name));
        }
        dependency.partitions = partitions.iter().map(|partition| partition.oid).collect();
        tables.push(FollowedTable { root, partitions, columns });
    }
    tables.iter().try_for_each(|table| table.check(&tables))?;
    Ok(tables)
}

impl Subscription {
    /// Returns the slot if it exists. `has_existed` says that this pipeline has read it before.
    ///
    /// Errors: the slot is not this pipeline's, or the server has given it up.
    pub(super) async fn find_slot(
        &self,
        database: &mut PostgresConnection,
        cx: &PipelineContext,
        has_existed: bool,
    ) -> Result<Option<SlotFacts>> {
        let is_valid = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        if self.slot.is_empty() || !self.slot.bytes().all(is_valid) {
            return Err(self.unusable("may only have lowercase letters, digits and underscores"));
        }
        let started = Instant::now();
        loop {
            let Some(slot) = catalog::slot(database, &self.slot).await? else { return Ok(None) };
            if !slot.is_suitable {
                return Err(self.unusable("belongs to another database or program"));
            }
            if slot.is_lost {
                return Err(self.missed_changes("the server has removed log that the slot needs"));
            }
            if !slot.is_active || has_existed || cx.dry_run {
                return Ok(Some(slot));
            }
            // The server may not have noticed yet that the last reader is gone. The timeout is
            // fatal: a retry could take over the slot of another pipeline while that reconnects.
            if started.elapsed() > cx.timeout / 2 {
                return Err(self.unusable("is in use"));
            }
            tokio::time::sleep(SLOT_POLL_INTERVAL).await;
        }
    }

    /// The error for a slot that this pipeline must leave alone.
    pub(super) fn unusable(&self, reason: &str) -> Error {
        Error::fatal(format!(
            "the slot {} {reason}: set another `slot`",
            escape_literal(&self.slot)
        ))
    }

    /// The error for a slot that has changes from a time when the publication did not exist.
    /// PostgreSQL 18 skips these changes, and older versions fail at them.
    pub(super) fn publication_is_missing(&self) -> Error {
        let publication = &self.publication;
        self.missed_changes(&format!("the publication {publication} is or was missing"))
    }

    fn missed_changes(&self, cause: &str) -> Error {
        let slot = escape_literal(&self.slot);
        Error::fatal(format!(
            "the replication slot {slot} is lost, because {cause}, so changes were missed: start \
             with --restart, which deletes the pipeline's keys from the cache, but first run \
             SELECT pg_drop_replication_slot({slot})"
        ))
    }
}
