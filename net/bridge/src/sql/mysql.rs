//! Implements [`Database`] for MySQL and MariaDB, with `mysql_async`.

use std::hash::{BuildHasher, RandomState};

use async_trait::async_trait;
use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable;
use mysql_async::{Column, Conn, DriverError, IoError, Opts, OptsBuilder, SslOpts, Value};

use super::mysql_url;
use crate::cancel::{self, CancelGuard, Canceller};
use crate::database::{
    CHECK_LOGIN, Database, DatabaseConfig, GRANT_RIGHT, MATCH_SCHEMA, RowSink, StatementResult,
};
use crate::error::{Error, Result};
use crate::rows::{CellKind, Row};

const BINARY_CHARACTER_SET: u16 = 63;
/// Room for everything in a packet except the parameters.
const PACKET_OVERHEAD_BYTES: usize = 1024;
/// Disk full, too many connections (3 codes), table full, lock timeout, read-only (twice).
const TRANSIENT_CODES: [u16; 8] = [1021, 1040, 1203, 1226, 1114, 1205, 1290, 1836];
/// Bad data without a specific SQLSTATE: truncated, wrong value, failed check.
const DATA_CODES: [u16; 3] = [1265, 1366, 3819];
const READ_ONLY_TRANSACTION: u16 = 1792;

/// Without strict mode, the server truncates a value that does not fit. With the other mode, an
/// empty value would look like a deleted one.
const WRITER_SETTINGS: &str = "SET sql_mode = CONCAT_WS(',', \
    NULLIF(REPLACE(@@sql_mode, 'EMPTY_STRING_IS_NULL', ''), ''), 'STRICT_ALL_TABLES')";
/// Lifts the time limits, because a load can take long and stops reading while its target is down.
/// The first setting exists only in MariaDB, the second only in MySQL.
const READER_SETTINGS: [&str; 3] = [
    "SET max_statement_time = 0",
    "SET max_execution_time = 0",
    "SET net_write_timeout = GREATEST(@@net_write_timeout, 3600)",
];

pub(super) struct MysqlConnection {
    connection: Conn,
    guard: CancelGuard,
    /// For a writer, the server closes the connection after a larger request. For a reader, the
    /// library refuses a larger row.
    packet_bytes_max: usize,
    may_write: bool,
}

pub(super) async fn connect(config: &DatabaseConfig, may_write: bool) -> Result<MysqlConnection> {
    let (mut options, prefers_tls) = mysql_url::parse(config)?;
    if !may_write {
        options = options.max_allowed_packet(Some(config.row_bytes_max()));
    }
    cancel::wait_for_abandoned(&config.url).await;
    let mut connection = open(options, prefers_tls).await?;
    let lock = format!("'ringcache-bridge-{:x}'", RandomState::new().hash_one(()));
    try_statement(&mut connection, &format!("DO GET_LOCK({lock}, 0)")).await?;
    let mut packet_bytes_max = config.row_bytes_max();
    if may_write {
        connection.query_drop(WRITER_SETTINGS).await?;
        let limit = connection.query_first("SELECT @@max_allowed_packet").await?;
        let limit = limit.and_then(|limit| convert(&limit).text(0).parse().ok());
        packet_bytes_max = limit.unwrap_or(usize::MAX);
    } else {
        for setting in READER_SETTINGS {
            try_statement(&mut connection, setting).await?;
        }
    }
    let canceller = MysqlCanceller { options: connection.opts().clone(), lock };
    let guard = CancelGuard::new(&config.url, canceller);
    Ok(MysqlConnection { connection, guard, packet_bytes_max, may_write })
}

async fn open(options: OptsBuilder, prefers_tls: bool) -> mysql_async::Result<Conn> {
    if prefers_tls {
        let unverified = SslOpts::default()
            .with_danger_accept_invalid_certs(true)
            .with_danger_skip_domain_validation(true);
        match Conn::new(options.clone().ssl_opts(unverified)).await {
            Err(mysql_async::Error::Driver(DriverError::NoClientSslFlagFromServer)) => {}
            result => return result,
        }
    }
    Conn::new(options).await
}

/// Runs a statement that the server may refuse.
async fn try_statement(connection: &mut Conn, statement: &str) -> Result<()> {
    match connection.query_drop(statement).await {
        Err(mysql_async::Error::Server(_)) => Ok(()),
        result => Ok(result?),
    }
}

struct MysqlCanceller {
    options: Opts,
    /// The name of a lock that only the session holds. After a restart or a failover, the session's
    /// number could be that of another client.
    lock: String,
}

#[async_trait(?Send)]
impl Canceller for MysqlCanceller {
    async fn cancel(&self) -> Result<()> {
        let mut connection = Conn::new(self.options.clone()).await?;
        let holder = connection.query_first(format!("SELECT IS_USED_LOCK({})", self.lock)).await?;
        if let Some(session) = holder.and_then(|holder| convert(&holder).integer(0)) {
            // The session may have ended meanwhile.
            try_statement(&mut connection, &format!("KILL {session}")).await?;
        }
        Ok(connection.disconnect().await?)
    }
}

impl MysqlConnection {
    /// Ends a request that began with [`CancelGuard::begin`].
    fn finish<T>(&self, result: mysql_async::Result<T>) -> Result<T> {
        if matches!(result, Ok(_) | Err(mysql_async::Error::Server(_))) {
            self.guard.end();
        }
        match result {
            Err(mysql_async::Error::Server(error))
                if error.code == READ_ONLY_TRANSACTION && self.may_write =>
            {
                Err(Error::transient(error.message).context("MySQL"))
            }
            result => Ok(result?),
        }
    }

    /// The server reports a cell that it has cut or replaced by NULL only as a warning.
    async fn check_warnings(&mut self) -> Result<()> {
        for warning in self.query("SHOW WARNINGS").await? {
            let variable = match warning.text(1) {
                "1260" => "group_concat_max_len",
                "1301" => "max_allowed_packet",
                _ => continue,
            };
            let advice =
                format!("values are incomplete: raise {variable}, and load with --restart");
            return Err(Error::fatal(advice).context(warning.text(2)).context("MySQL"));
        }
        Ok(())
    }
}

#[async_trait(?Send)]
impl Database for MysqlConnection {
    fn session(&self) -> Option<u32> {
        Some(self.connection.id())
    }

    async fn activity(&mut self, session: u32) -> Result<Option<String>> {
        let query =
            format!("SELECT state FROM information_schema.processlist WHERE id = {session}");
        let describe =
            |row: Row| format!("MySQL's session {session} is in state `{}`", row.text(0));
        Ok(self.query(&query).await?.pop().map(describe))
    }

    async fn check_rights(&mut self, statement: &str) -> Result<()> {
        self.columns(statement).await.map(drop)
    }

    async fn columns(&mut self, statement: &str) -> Result<Vec<String>> {
        self.guard.begin().await;
        let prepared = self.connection.prep(statement).await;
        let prepared = self.finish(prepared)?;
        Ok(prepared.columns().iter().map(|column| column.name_str().into_owned()).collect())
    }

    async fn query(&mut self, statement: &str) -> Result<Vec<Row>> {
        self.guard.begin().await;
        let rows = self.connection.query(statement).await;
        Ok(self.finish(rows)?.iter().map(convert).collect())
    }

    async fn scan(&mut self, query: &str, sink: &mut RowSink<'_>) -> Result<()> {
        self.guard.begin().await;
        let mut rows = self.connection.query_iter(query).await?;
        loop {
            match rows.next().await {
                Ok(Some(row)) => sink.add(&convert(&row)).await?,
                Ok(None) => break,
                Err(error) if is_too_large(&error) => {
                    return Err(sink.cannot_skip(self.packet_bytes_max));
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.check_warnings().await
    }

    async fn execute(&mut self, statement: &str, parameters: &[Row]) -> Result<StatementResult> {
        let bytes = |row: &Row| row.cells().flatten().map(<[u8]>::len).sum::<usize>();
        if parameters.iter().any(|row| bytes(row) + PACKET_OVERHEAD_BYTES > self.packet_bytes_max) {
            return Ok(Err("the value is too large: raise max_allowed_packet".into()));
        }
        self.guard.begin().await;
        let result =
            match self.connection.exec_batch(statement, parameters.iter().map(values_of)).await {
                Err(mysql_async::Error::Server(error))
                    if matches!(error.state.get(..2), Some("22" | "23" | "45"))
                        || DATA_CODES.contains(&error.code) =>
                {
                    Ok(Err(error.message))
                }
                result => result.map(Ok),
            };
        self.finish(result)
    }
}

/// The library does not export the type of this error.
fn is_too_large(error: &mysql_async::Error) -> bool {
    matches!(error, mysql_async::Error::Io(_))
        && error.to_string().contains("larger than max_allowed")
}

fn values_of(row: &Row) -> Vec<Value> {
    let value = |(column, cell)| row.integer(column).map_or_else(|| Value::from(cell), Value::Int);
    row.cells().enumerate().map(value).collect()
}

/// Converts a row of the text protocol, in which every cell is bytes or NULL.
fn convert(received: &mysql_async::Row) -> Row {
    let mut row = Row::default();
    for (at, column) in received.columns_ref().iter().enumerate() {
        match received.as_ref(at) {
            Some(Value::Bytes(cell)) => row.push(kind_of(column), cell),
            _ => row.push_null(),
        }
    }
    row
}

fn kind_of(column: &Column) -> CellKind {
    use ColumnType::*;
    match column.column_type() {
        kind if kind.is_numeric_type() || kind == MYSQL_TYPE_JSON => CellKind::Json,
        MYSQL_TYPE_DATE | MYSQL_TYPE_TIME | MYSQL_TYPE_DATETIME | MYSQL_TYPE_TIMESTAMP => {
            CellKind::Text
        }
        _ if column.character_set() == BINARY_CHARACTER_SET => CellKind::Binary,
        _ => CellKind::Text,
    }
}

impl From<mysql_async::Error> for Error {
    fn from(error: mysql_async::Error) -> Self {
        use mysql_async::Error::{Driver, Io, Server};
        let converted = match error {
            Server(error) => match (error.code, error.state.get(..2)) {
                (1044 | 1045 | 1049 | 1698, _) => Self::fatal(CHECK_LOGIN).context(error.message),
                (1142 | 1143 | 1370, _) => Self::denied(GRANT_RIGHT).context(error.message),
                (1054 | 1146, _) => Self::fatal(MATCH_SCHEMA).context(error.message),
                (1364, _) => Self::fatal("give the column a DEFAULT").context(error.message),
                (code, _) if TRANSIENT_CODES.contains(&code) => Self::transient(error.message),
                (_, Some("08" | "40" | "70")) => Self::transient(error.message),
                _ => Self::fatal(error.message),
            },
            Io(IoError::Io(error)) if error.kind() != std::io::ErrorKind::InvalidData => {
                Self::transient(error)
            }
            Driver(DriverError::ConnectionClosed) => Self::transient(error),
            _ => Self::fatal(error),
        };
        converted.context("MySQL")
    }
}
