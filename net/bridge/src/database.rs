//! The interface of a SQL database: its settings, its dialect, and the trait for its connections.
//!
//! `postgres` and `sql` implement the trait. This module opens no connection itself.

use std::num::NonZeroU16;

use async_trait::async_trait;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use url::Url;

use crate::change::{Action, Change, Condition, Rejection};
use crate::error::{Error, Result};
use crate::prefetch::PartSink;
use crate::rows::{Row, RowFormat, RowMapper};
use crate::template::Template;
use crate::tls::TlsConfig;

const ROW_MIB_MAX: u16 = 16;
/// The beginnings of URL parameters that only tune a driver or its pool, in lower case and without
/// underscores. The bridge always uses UTF-8, and has its own timeouts.
const DRIVER_PARAMETERS: &str = "allowpublickeyretrieval autoreconnect cacheprepstmts \
    characterencoding charset clientencoding collation connectionlimit connmaxage encoding \
    interpolateparams keepalives loc logintimeout multistatements parsetime pgbouncer pool \
    preparedstatement preparethreshold readtimeout reconnect rewritebatched servertimezone \
    serverversion sockettimeout statementcache tcpusertimeout timeout useunicode writetimeout";

// Advice that is appended to the errors of a server.
pub(crate) const CHECK_LOGIN: &str = "check the user, password and database in `url`";
pub(crate) const INVALID_URL: &str = "`url` is not SCHEME://USER@HOST:PORT/DATABASE (put a \
    password with special characters into `password`)";
pub(crate) const MATCH_SCHEMA: &str = "correct the configuration or the table";
pub(crate) const GRANT_RIGHT: &str = "GRANT this right to the user in `url`";

/// The address and credentials of a database.
#[derive(Clone, Deserialize)]
pub(crate) struct DatabaseConfig {
    pub(crate) url: String,
    /// Overrides the password in the URL, and needs no percent-encoding.
    pub(crate) password: Option<String>,
    pub(crate) tls: Option<TlsConfig>,
    /// The size in MiB above which a row is not read into memory.
    max_row_mib: Option<NonZeroU16>,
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

/// A connection to a database. It must be dropped after an error or a cancelled call, which
/// cancels its statement in the server.
#[async_trait(?Send)]
pub(crate) trait Database {
    /// The server's number for this session.
    fn session(&self) -> Option<u32>;

    /// Describes what another `session` of this user waits for, if the server shows that.
    async fn activity(&mut self, session: u32) -> Result<Option<String>>;

    /// Checks that the user may run a statement that writes, without running it.
    async fn check_rights(&mut self, statement: &str) -> Result<()>;

    /// Checks that the user may create `table`, which `statement` would do.
    async fn check_creation(&mut self, _table: &str, statement: &str) -> Result<()> {
        self.columns(statement).await.map(drop)
    }

    /// Checks a statement without running it, and returns the names of its result's columns.
    async fn columns(&mut self, statement: &str) -> Result<Vec<String>>;

    /// Runs a statement, and collects all of its rows in memory.
    async fn query(&mut self, statement: &str) -> Result<Vec<Row>>;

    /// Streams the rows of a query to `sink`. It must be the last query of a transaction.
    async fn scan(&mut self, query: &str, sink: &mut RowSink<'_>) -> Result<()>;

    /// Runs a statement once for each row of `parameters`. Stops at the first row that is refused.
    async fn execute(&mut self, statement: &str, parameters: &[Row]) -> Result<StatementResult>;
}

impl DatabaseConfig {
    pub(crate) fn dialect(&self) -> Result<Dialect> {
        let url = self.url.strip_prefix("jdbc:").unwrap_or(&self.url);
        // A scheme such as `postgresql+psycopg` also names a driver.
        match url.split([':', '+']).next() {
            Some("postgres" | "postgresql" | "postgis") => Ok(Dialect::Postgres),
            Some("mysql" | "mysql2" | "mariadb") => Ok(Dialect::Mysql),
            _ if self.url.starts_with("sqlite:") => Ok(Dialect::Sqlite),
            _ => Err(Error::fatal("`url` must begin with postgres://, mysql:// or sqlite:")),
        }
    }

    pub(crate) fn row_bytes_max(&self) -> usize {
        usize::from(self.max_row_mib.map_or(ROW_MIB_MAX, NonZeroU16::get)) << 20
    }
}

/// The parameters of a URL. A `+` is a space, except in a password.
pub(crate) fn url_parameters(url: &Url) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    url.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()).map(move |pair| {
        match pair.split_once('=').unwrap_or((pair, "")) {
            (name @ "password", value) => (name.to_owned(), decode(value)),
            (name, value) => (decode(name), decode(&value.replace('+', " "))),
        }
    })
}

/// Whether a parameter of a URL is meant for an application's driver, and can be ignored.
pub(crate) fn is_driver_parameter(name: &str) -> bool {
    let name = name.to_lowercase().replace('_', "");
    DRIVER_PARAMETERS.split(' ').any(|start| name.starts_with(start))
}

/// The reason for refusing a row of more than `bytes_max`.
pub(crate) fn too_large(bytes_max: usize) -> String {
    format!("the row has more than {} MiB: raise `max_row_mib`, or select less", bytes_max >> 20)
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
    /// Renders only the key, to name a row that is too large.
    key_mapper: RowMapper,
    condition: Condition,
    deletes_oversized: bool,
    /// The beginning of the last key.
    last_key: Vec<u8>,
    sink: &'a mut PartSink,
}

impl<'a> RowSink<'a> {
    /// Every change gets `version` as its condition. With `deletes_oversized`, a row that is too
    /// large deletes the older value of its key.
    pub(crate) fn new(
        (format, columns): (&RowFormat, &[String]),
        version: u64,
        deletes_oversized: bool,
        sink: &'a mut PartSink,
    ) -> Result<Self> {
        let only_key = RowFormat { value: Some(Template::default()), ..format.clone() };
        Ok(Self {
            mapper: RowMapper::new(format, columns)?,
            key_mapper: RowMapper::new(&only_key, columns)?,
            condition: Condition::Version(version),
            deletes_oversized,
            last_key: Vec::new(),
            sink,
        })
    }

    /// Adds the change for `row`. Waits while the queue to the target is full.
    pub(crate) async fn add(&mut self, row: &Row) -> Result<()> {
        match self.mapper.change(row, self.condition) {
            Ok(change) => {
                self.last_key.clear();
                self.last_key.extend_from_slice(&change.key[..change.key.len().min(250)]);
                self.sink.add(Ok(change), String::new).await
            }
            Err(reason) => {
                let origin = self.next_row();
                // The reason can quote a cell of any size.
                self.sink.add(Err(format!("{reason:.500}")), || origin).await
            }
        }
    }

    /// Rejects a row of more than `bytes_max`. In `row`, the large cells are NULL.
    pub(crate) async fn add_oversized(&mut self, row: &Row, bytes_max: usize) -> Result<()> {
        let key = self.key_mapper.change(row, self.condition).ok().map(|change| change.key);
        let origin = key.as_ref().map_or_else(|| self.next_row(), |key| name_of(key));
        self.sink.add(Err(too_large(bytes_max)), || origin).await?;
        let Some(key) = key.filter(|_| self.deletes_oversized) else { return Ok(()) };
        self.sink.add(Ok(Change::new(key, Action::Delete, self.condition)), String::new).await
    }

    /// The error for a row of more than `bytes_max` that has ended the query.
    pub(crate) fn cannot_skip(&self, bytes_max: usize) -> Error {
        let advice = "This database cannot skip such a row, but a condition such as \
            WHERE octet_length(COLUMN) < 1000000 does";
        Error::fatal(format!("{}: {}. {advice}", self.next_row(), too_large(bytes_max)))
    }

    /// Names the row that is being read, for a message.
    pub(crate) fn next_row(&self) -> String {
        match self.last_key.is_empty() {
            true => "a row".to_owned(),
            false => format!("a row after {}", name_of(&self.last_key)),
        }
    }
}

fn name_of(key: &[u8]) -> String {
    Rejection::key(key, "").origin
}
