//! The interface of a SQL database: its settings, its dialect, and the trait for its connections.
//!
//! `postgres` and `sql` implement the trait. This module opens no connection itself.

use async_trait::async_trait;
use serde::Deserialize;

use crate::change::Condition;
use crate::error::{Error, Result};
use crate::prefetch::PartSink;
use crate::rows::{Row, RowMapper};
use crate::tls::TlsConfig;

// Advice that is appended to the errors of a server.
pub(crate) const CHECK_LOGIN: &str = "check the user, password and database in `url`";
pub(crate) const MATCH_SCHEMA: &str = "correct the configuration or the table";
pub(crate) const GRANT_RIGHT: &str = "GRANT this right to the user in `url`";

/// The address and credentials of a database.
#[derive(Clone, Deserialize)]
pub(crate) struct DatabaseConfig {
    pub(crate) url: String,
    /// Overrides the password in the URL, and needs no percent-encoding.
    pub(crate) password: Option<String>,
    pub(crate) tls: Option<TlsConfig>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Postgres,
    Mysql,
    Sqlite,
}

/// `Err` has the database's reason for refusing the data of a statement, such as a violated
/// constraint. The connection remains usable.
pub(crate) type StatementResult = Result<(), String>;

/// A connection to a database. It must be dropped after an error or a cancelled call.
#[async_trait(?Send)]
pub(crate) trait Database {
    /// Checks a statement without running it, and returns the names of its result's columns.
    async fn columns(&mut self, statement: &str) -> Result<Vec<String>>;

    /// Runs a statement, and collects all of its rows in memory.
    async fn query(&mut self, statement: &str) -> Result<Vec<Row>>;

    /// Streams the rows of a query to `sink`.
    async fn scan(&mut self, query: &str, sink: &mut RowSink<'_>) -> Result<()>;

    /// Runs a statement once for each row of `parameters`. Stops at the first row that is refused.
    async fn execute(&mut self, statement: &str, parameters: &[Row]) -> Result<StatementResult>;
}

impl DatabaseConfig {
    pub(crate) fn dialect(&self) -> Result<Dialect> {
        match self.url.split_once(':').map(|(scheme, _)| scheme) {
            Some("postgres" | "postgresql") => Ok(Dialect::Postgres),
            Some("mysql" | "mariadb") => Ok(Dialect::Mysql),
            Some("sqlite") => Ok(Dialect::Sqlite),
            _ => Err(Error::fatal("`url` must begin with postgres://, mysql:// or sqlite:")),
        }
    }
}

impl Dialect {
    /// The placeholder of a parameter, counted from 1.
    pub(crate) fn parameter(self, number: usize) -> String {
        match self {
            Self::Postgres => format!("${number}"),
            Self::Mysql | Self::Sqlite => "?".to_owned(),
        }
    }
}

/// Converts the rows of a query to changes, and passes them to the pipeline.
pub(crate) struct RowSink<'a> {
    mapper: RowMapper,
    version: u64,
    sink: &'a mut PartSink,
}

impl<'a> RowSink<'a> {
    /// Every change gets `version` as its condition.
    pub(crate) fn new(mapper: RowMapper, version: u64, sink: &'a mut PartSink) -> Self {
        Self { mapper, version, sink }
    }

    /// Adds the change for `row`. Waits while the queue to the target is full.
    pub(crate) async fn add(&mut self, row: &Row) -> Result<()> {
        let change = self.mapper.change(row, Condition::Version(self.version));
        self.sink.add(change, || "a row".to_owned()).await
    }
}
