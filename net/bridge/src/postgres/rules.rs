//! The rules that map a changed row to the cache keys that depend on it. No I/O.

use std::collections::{BTreeMap, HashSet};

use serde::Deserialize;

use super::pending::PendingKeys;
use super::pgoutput::RowChange;
use super::wire::Oid;
use crate::database::Dialect;
use crate::error::{Error, ErrorContext, Result};
use crate::rows::{Row, RowFormat, find_columns};
use crate::template::Template;

/// One entry of `keys`: a kind of key, and the tables that its value depends on.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RuleConfig {
    #[serde(flatten)]
    format: RowFormat,
    /// The query that returns the row of one key. If it is missing, keys are only invalidated.
    query: Option<Template>,
    tables: BTreeMap<String, KeyFields>,
}

/// How the fields of a key are derived from a changed row.
#[derive(Deserialize)]
#[serde(untagged, expecting = "each of `tables` is {}, { field = \"column\" } or a query")]
enum KeyFields {
    /// Maps fields to columns. A field that is not listed uses the column of the same name.
    Columns(BTreeMap<String, String>),
    /// A query with columns of the row as parameters, which returns the fields.
    Lookup(String),
}

/// A validated [`RuleConfig`] with its pending work.
pub(super) struct Rule {
    pub(super) format: RowFormat,
    /// The refresh query, and for each of its parameters the index of a field of the key.
    pub(super) refresh: Option<(String, Vec<usize>)>,
    pub(super) dependencies: Vec<Dependency>,
    pub(super) pending: PendingKeys,
    /// If set, all keys of this rule must be deleted, for this reason.
    pub(super) clear: Option<String>,
}

/// A table that the values of a rule depend on.
#[derive(Default)]
pub(super) struct Dependency {
    /// The table's name in SQL syntax.
    pub(super) table: String,
    /// Set by the first check of the catalog.
    pub(super) oid: Option<Oid>,
    /// Changes name these tables if they were made without `publish_via_partition_root`.
    pub(super) partitions: HashSet<Oid>,
    /// The columns that supply the parameters of `lookup` or, without one, the fields of the key.
    pub(super) columns: Vec<String>,
    /// The names of `columns` in the encoding of the log.
    pub(super) logged_columns: Vec<Vec<u8>>,
    /// Old and new values of `columns` in the encoding of the log, for [`Rule::add_changed`].
    pub(super) changed: Vec<Row>,
    pub(super) lookup: Option<String>,
    /// Parameters for which `lookup` has not run yet.
    pub(super) pending: HashSet<Row>,
}

impl RuleConfig {
    /// Whether all keys of the rule can be found by a prefix.
    pub(super) fn has_prefix(&self) -> bool {
        !self.format.key.prefix().is_empty()
    }
}

impl Rule {
    pub(super) fn new(config: &RuleConfig) -> Result<Self> {
        let RuleConfig { format, query, tables } = config;
        if tables.is_empty() {
            return Err(Error::fatal("a key needs at least one entry in `tables`"));
        }
        if query.is_none() && (format.value.is_some() || format.ttl != 0 || format.flags != 0) {
            return Err(Error::fatal("`value`, `ttl` and `flags` need `query`"));
        }
        let fields: Vec<_> = format.key.fields().map(String::from).collect();
        let refresh = query.as_ref().map(|query| {
            let parameters = find_columns(query.fields(), &fields);
            parameters.map(|parameters| (statement(query), parameters))
        });
        let dependencies =
            tables.iter().map(|(table, key_fields)| Dependency::new(table, key_fields, &fields));
        Ok(Self {
            format: format.clone(),
            refresh: refresh
                .transpose()
                .map_err(|error| error.context("`query` and `key` differ"))?,
            dependencies: dependencies.collect::<Result<_>>()?,
            pending: PendingKeys::default(),
            clear: None,
        })
    }

    pub(super) fn handle_row(&mut self, change: &RowChange) {
        for at in 0..self.dependencies.len() {
            let dependency = &mut self.dependencies[at];
            if !dependency.includes(change.relation.oid) {
                continue;
            }
            match change.select(&dependency.logged_columns) {
                Some(rows) => dependency.changed.extend(rows),
                None => self.add_all_keys(at, "has a change without the columns of the key"),
            }
        }
    }

    pub(super) fn handle_truncate(&mut self, tables: &[Oid]) {
        let is_truncated =
            |dependency: &Dependency| tables.iter().any(|oid| dependency.includes(*oid));
        if let Some(at) = self.dependencies.iter().position(is_truncated) {
            self.add_all_keys(at, "was truncated");
        }
    }

    /// Schedules the keys or the lookups for values of a dependency's columns.
    pub(super) fn add_changed(&mut self, dependency: usize, rows: Vec<Row>) {
        match &mut self.dependencies[dependency] {
            Dependency { lookup: Some(_), pending, .. } => pending.extend(rows),
            _ => rows.iter().for_each(|fields| self.pending.insert(fields)),
        }
    }

    /// Schedules all keys of the rule, after an `event` in a dependency that may affect any of
    /// them.
    pub(super) fn add_all_keys(&mut self, dependency: usize, event: &str) {
        if self.format.key.fields().next().is_none() {
            return self.pending.insert(&Row::default());
        }
        self.clear = Some(format!("{} {event}", self.dependencies[dependency].table));
    }

    /// Whether a new column can change a value. A function or a cast can take a whole row, and
    /// without a query, only the application knows.
    pub(super) fn may_use_all_columns(&self) -> bool {
        self.refresh.as_ref().is_none_or(|(query, _)| {
            query.contains('(')
                || query.contains("::")
                || query.contains('*') && self.format.value.is_none()
        })
    }

    /// The index of a dependency with pending lookups.
    pub(super) fn next_lookup(&self) -> Option<usize> {
        self.dependencies.iter().position(|dependency| !dependency.pending.is_empty())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.clear.is_none() && self.next_lookup().is_none()
    }
}

impl Dependency {
    fn new(table: &str, key_fields: &KeyFields, fields: &[String]) -> Result<Self> {
        let (columns, lookup) = match key_fields {
            KeyFields::Columns(renamed) => {
                if let Some(name) = renamed.keys().find(|name| !fields.contains(name)) {
                    return Err(Error::fatal(format!("tables.{table}: the key has no {{{name}}}")));
                }
                let column = |field| renamed.get(field).unwrap_or(field).clone();
                (fields.iter().map(column).collect(), None)
            }
            KeyFields::Lookup(query) => {
                let query = Template::try_from(query.clone()).or_stop(table)?;
                (query.fields().map(String::from).collect(), Some(statement(&query)))
            }
        };
        Ok(Self { table: table.to_owned(), columns, lookup, ..Self::default() })
    }

    fn includes(&self, table: Oid) -> bool {
        self.oid == Some(table) || self.partitions.contains(&table)
    }
}

fn statement(query: &Template) -> String {
    query.statement(|number| Dialect::Postgres.parameter(number))
}
