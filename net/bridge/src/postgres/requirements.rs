//! Decides whether a server and its tables can be followed, and names the remedy if not. No I/O.
//!
//! PostgreSQL refuses `UPDATE` and `DELETE` of a published table unless the table has a replica
//! identity, and every publication of it includes all columns of that identity. Neither the
//! bridge's publication nor one of its remedies may cause that.

use std::collections::BTreeSet;

use postgres_protocol::escape::escape_identifier;

use super::catalog::{PublicationFacts, PublicationMembership, ServerFacts, TableFacts};
use crate::error::{Error, Result};

/// The maximum number of partitions that one message has a remedy for.
const REMEDIES_MAX: usize = 20;

fn refuse<T>(cause: impl AsRef<str>, remedy: impl AsRef<str>) -> Result<T> {
    Err(Error::fatal(remedy.as_ref()).context(cause.as_ref()))
}

impl ServerFacts {
    pub(super) fn check(&self) -> Result<()> {
        let set = |setting| format!("run ALTER SYSTEM SET {setting}, and restart PostgreSQL");
        if self.version < 130_000 {
            return refuse("the server is too old", "following needs PostgreSQL 13 or later");
        }
        if self.wal_level != "logical" {
            return refuse("logical replication is off", set("wal_level = logical"));
        }
        if self.wal_senders_max == 0 {
            return refuse("replication is off", set("max_wal_senders = 10"));
        }
        if self.version < 160_000 {
            self.check_primary()?;
        }
        let is_bridge = |name: &str| name == "*" || name.eq_ignore_ascii_case("ringcache-bridge");
        if self.synchronous_standbys.split([',', ' ', '(', ')', '"']).any(is_bridge) {
            let cause =
                "synchronous_standby_names matches the bridge, so commits would wait for it";
            return refuse(cause, "list the real standbys there by name");
        }
        Ok(())
    }

    /// The error is transient, because a name may lead to a standby during a switchover.
    pub(super) fn check_primary(&self) -> Result<()> {
        match self.is_standby {
            true => Err(Error::transient("the server is a standby: set `url` to the primary")),
            false => Ok(()),
        }
    }

    pub(super) fn check_free_slot(&self) -> Result<()> {
        if self.slots < self.slots_max {
            return Ok(());
        }
        let remedy = format!(
            "drop an unused one of pg_replication_slots, or run ALTER SYSTEM SET \
             max_replication_slots = {}, and restart PostgreSQL",
            self.slots_max + 10
        );
        refuse("no replication slot is free", remedy)
    }

    /// Returns the statement that publishes `tables`.
    ///
    /// Errors: the user may not run it, or it would endanger updates.
    pub(super) fn publish(&self, publication: &str, tables: &[FollowedTable]) -> Result<String> {
        self.check_primary()?;
        let roots = || tables.iter().map(|table| &table.root);
        let names: BTreeSet<_> = roots().map(|table| format!("ONLY {}", table.name)).collect();
        let create = format!(
            "CREATE PUBLICATION {} FOR TABLE {} WITH (publish_via_partition_root = true{})",
            escape_identifier(publication),
            Vec::from_iter(names).join(", "),
            if self.version >= 180_000 { ", publish_generated_columns = stored" } else { "" },
        );
        if let Some(risk) = tables.iter().find_map(FollowedTable::risk_of_new_partitions) {
            let remedy = "add a primary key. If you give every new partition REPLICA IDENTITY FULL";
            return refuse(
                risk,
                format!("{remedy} as you create it, you can instead run {create}"),
            );
        }
        let cause = match roots().find(|table| !table.is_owned) {
            Some(table) => format!("the user does not own {}", table.name),
            None if !self.may_create => "the user lacks the right CREATE on the database".into(),
            None => return Ok(create),
        };
        refuse(cause, format!("a superuser, or an owner with CREATE, must run {create}"))
    }
}

/// An entry of `tables`, as the catalog describes it.
pub(super) struct FollowedTable {
    pub(super) root: TableFacts,
    pub(super) partitions: Vec<TableFacts>,
    /// The columns whose old and new values the rule needs.
    pub(super) columns: Vec<String>,
}

impl FollowedTable {
    /// The tables whose settings decide what is logged.
    fn members(&self) -> impl Iterator<Item = &TableFacts> {
        let leaves = self.partitions.iter().filter(|partition| !partition.is_partitioned);
        std::iter::once(&self.root).chain(leaves)
    }

    /// Checks that all changes are logged with the needed columns, and that the table can be
    /// published. `all` are the tables of the pipeline.
    pub(super) fn check(&self, all: &[Self]) -> Result<()> {
        let name = &self.root.name;
        let is_parent = |other: &&Self| other.partitions.iter().any(|it| it.oid == self.root.oid);
        if let Some(parent) = all.iter().find(is_parent) {
            let cause = format!("{name} is a partition of {}", parent.root.name);
            return refuse(cause, "list only the parent in `tables`");
        }
        if let Some(column) = self.columns.iter().find(|it| !self.root.ordinary.contains(it)) {
            let remedy = "correct `tables`, which cannot use generated columns";
            return refuse(format!("{name} has no ordinary column `{column}`"), remedy);
        }
        self.members().try_for_each(|table| table.check_logged(&self.columns))?;
        let mut lacking = self.members().filter(|table| table.lack(&self.columns).is_some());
        let Some(first) = lacking.next() else { return Ok(()) };
        let mut cause = first.lack(&self.columns).unwrap_or_default();
        if first.oid != self.root.oid {
            cause += &format!(" (a partition does not inherit the replica identity of {name})");
        }
        if !first.virtual_generated.is_empty() {
            return refuse(cause, first.remedy_without_full(&self.columns));
        }
        let mut statements = Vec::new();
        for table in std::iter::once(first).chain(lacking).take(REMEDIES_MAX) {
            for statement in table.statements_for_full().map_err(|error| error.context(&cause))? {
                if !statements.contains(&statement) {
                    statements.push(statement);
                }
            }
        }
        let all = statements.join("; ");
        if statements.iter().all(|statement| statement.starts_with("ALTER TABLE")) {
            return refuse(cause, format!("run {all}"));
        }
        // Updates would fail if a table were changed although its publication refuses the user.
        refuse(
            cause,
            format!("the publication's owner or a superuser must run BEGIN; {all}; COMMIT"),
        )
    }

    /// Says why a future partition would refuse updates, if it would.
    pub(super) fn risk_of_new_partitions(&self) -> Option<String> {
        let TableFacts { name, is_partitioned, primary_key, .. } = &self.root;
        (*is_partitioned && primary_key.is_empty()).then(|| {
            format!(
                "{name} has no primary key, so a new partition has no replica identity, and \
                 refuses UPDATE and DELETE while {name} is published"
            )
        })
    }

    /// Checks that the publication `name` has all changes of the table, and allows its updates.
    pub(super) fn check_published(
        &self,
        name: &str,
        publication: &PublicationFacts,
    ) -> Result<&PublicationMembership> {
        let table = &self.root.name;
        let alter = format!("ALTER PUBLICATION {}", escape_identifier(name));
        let unpublished = format!("changes of {table} are not published");
        let set = |option| {
            format!(
                "if {name} has other subscribers, set another `publication`. Otherwise run \
                {alter} SET ({option})"
            )
        };
        let membership = self.root.memberships.iter().find(|it| it.publication == name);
        let listed = membership.and_then(|membership| membership.columns.as_ref());
        let generated = self.members().find_map(|it| it.in_identity(&it.stored_generated));
        if let Some(column) =
            generated.filter(|_| publication.refuses_generated && listed.is_none())
        {
            let cause = format!(
                "UPDATE and DELETE of {table} fail while {name} publishes it without the generated \
                 column `{column}`"
            );
            return refuse(cause, set("publish_generated_columns = stored"));
        }
        if !publication.has_all_operations {
            return refuse(unpublished, set("publish = 'insert, update, delete, truncate'"));
        }
        if self.root.is_partitioned && !publication.is_via_root {
            let cause = format!("{unpublished} under its own name");
            return refuse(cause, set("publish_via_partition_root = true"));
        }
        // Without ONLY, children that may have no replica identity would be published too.
        let only = if self.root.has_children { "ONLY " } else { "" };
        let add = format!("{alter} ADD TABLE {only}{table}");
        let Some(membership) = membership else { return refuse(unpublished, format!("run {add}")) };
        if membership.is_via_parent {
            let cause = format!("{unpublished} under its own name");
            return refuse(cause, "list its parent in `tables`");
        }
        let is_enough = |listed: &Vec<String>| {
            let has_identity =
                |it: &TableFacts| !it.is_full && it.identity.iter().all(|it| listed.contains(it));
            self.members().all(has_identity)
        };
        if !listed.is_none_or(is_enough) {
            let cause = format!(
                "UPDATE and DELETE of {table} fail, because {name} lists only some of its columns"
            );
            let remedy = format!("run BEGIN; {alter} DROP TABLE {only}{table}; {add}; COMMIT");
            return refuse(cause, remedy);
        }
        Ok(membership)
    }
}

impl TableFacts {
    /// The first of `columns` that is part of the replica identity.
    fn in_identity<'a>(&self, columns: &'a [String]) -> Option<&'a String> {
        columns.iter().find(|column| self.is_full || self.identity.contains(column))
    }

    fn check_logged(&self, columns: &[String]) -> Result<()> {
        let name = &self.name;
        if self.is_foreign {
            let cause = format!("changes of the foreign partition {name} are not logged");
            return refuse(cause, "list the other partitions in `tables`");
        }
        if !self.is_logged {
            let cause = format!("changes of {name} are not logged");
            return refuse(cause, format!("run ALTER TABLE {name} SET LOGGED"));
        }
        let Some(column) = self.in_identity(&self.virtual_generated) else { return Ok(()) };
        let cause = format!(
            "UPDATE and DELETE of {name} fail while it is published, because its replica identity \
             includes `{column}`"
        );
        refuse(cause, self.remedy_without_full(columns))
    }

    /// Says what the replica identity lacks, if it does not cover `columns`.
    fn lack(&self, columns: &[String]) -> Option<String> {
        let name = &self.name;
        match columns.iter().find(|column| !self.identity.contains(column)) {
            _ if self.is_full => None,
            Some(column) => Some(format!("old values of {name}.{column} are not logged")),
            None if !self.identity.is_empty() => None,
            None if self.primary_key.is_empty() => Some(format!("{name} has no primary key")),
            None => Some(format!("{name} has no replica identity")),
        }
    }

    /// The statements that make the whole row the replica identity, and keep updates working.
    fn statements_for_full(&self) -> Result<Vec<String>> {
        let (name, mut statements) = (&self.name, Vec::new());
        for membership in &self.memberships {
            let publication = escape_identifier(&membership.publication);
            if membership.columns.is_some() {
                let cause = format!("a wider replica identity would make updates of {name} fail");
                return refuse(cause, format!("first remove its column list from {publication}"));
            }
            if membership.refuses_generated && !self.stored_generated.is_empty() {
                statements.push(format!(
                    "ALTER PUBLICATION {publication} SET (publish_generated_columns = stored)"
                ));
            }
        }
        statements.push(format!("ALTER TABLE {name} REPLICA IDENTITY FULL"));
        Ok(statements)
    }

    /// The remedy for a table with a virtual column, which no publication can include.
    fn remedy_without_full(&self, columns: &[String]) -> String {
        let (name, generated) = (&self.name, self.virtual_generated.join("`, `"));
        let stored = format!("replace the virtual column `{generated}` by a STORED one");
        if self.primary_key.is_empty() {
            return format!("{stored}, or add a primary key");
        }
        let added: BTreeSet<_> = (columns.iter().chain(&self.identity))
            .filter(|column| !self.primary_key.contains(column))
            .map(|column| escape_identifier(column))
            .collect();
        if added.is_empty() {
            return format!("{stored}, or run ALTER TABLE {name} REPLICA IDENTITY DEFAULT");
        }
        let not_null: Vec<_> = added.iter().map(|it| format!("ALTER {it} SET NOT NULL")).collect();
        let index = format!("ringcache_identity_{}_{}", self.oid, added.len());
        let key = self.primary_key.iter().map(|column| escape_identifier(column));
        format!(
            "{stored}. Or, if these columns are never NULL, run ALTER TABLE {name} {}; \
             CREATE UNIQUE INDEX {}{index} ON {name} ({}); \
             ALTER TABLE {name} REPLICA IDENTITY USING INDEX {index}",
            not_null.join(", "),
            if self.is_partitioned { "" } else { "CONCURRENTLY " },
            key.chain(added).collect::<Vec<_>>().join(", "),
        )
    }
}
