//! Implements [`Database`] for MySQL and MariaDB, with `mysql_async`.

use async_trait::async_trait;
use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable;
use mysql_async::{
    ClientIdentity, Column, Conn, DriverError, IoError, Opts, OptsBuilder, SslOpts, Value,
};

use crate::database::{
    CHECK_LOGIN, Database, DatabaseConfig, GRANT_RIGHT, MATCH_SCHEMA, RowSink, StatementResult,
};
use crate::error::{Error, ErrorContext, Result};
use crate::rows::{CellKind, Row};
use crate::tls::{KEEPALIVE, TlsConfig, read_pem};

const BINARY_CHARACTER_SET: u16 = 63;
/// Room for everything in a packet except the parameters.
const PACKET_OVERHEAD_BYTES: usize = 1024;
/// Disk full, too many connections (twice), table full, lock timeout, read-only (twice).
const TRANSIENT_CODES: [u16; 7] = [1021, 1040, 1203, 1114, 1205, 1290, 1836];
/// Bad data without a specific SQLSTATE: truncated, wrong value, failed check.
const DATA_CODES: [u16; 3] = [1265, 1366, 3819];

pub(super) struct MysqlConnection {
    connection: Conn,
    /// The server closes the connection after a larger request.
    packet_bytes_max: usize,
}

pub(super) async fn connect(config: &DatabaseConfig) -> Result<MysqlConnection> {
    let url = format!("mysql:{}", config.url.split_once(':').unwrap_or_default().1);
    let options = OptsBuilder::from_opts(Opts::from_url(&url).or_stop("invalid `url`")?);
    let mut options = options.prefer_socket(false).tcp_keepalive(Some(KEEPALIVE));
    if config.password.is_some() {
        options = options.pass(config.password.clone());
    }
    if let Some(tls) = &config.tls {
        options = options.ssl_opts(tls_options(tls)?);
    }
    let mut connection = Conn::new(options).await?;
    let limit = connection.query_first("SELECT @@max_allowed_packet").await?;
    let limit = limit.and_then(|limit| convert(&limit).text(0).parse().ok());
    Ok(MysqlConnection { connection, packet_bytes_max: limit.unwrap_or(usize::MAX) })
}

fn tls_options(tls: &TlsConfig) -> Result<SslOpts> {
    // The library would report a mistake in the files as a network error.
    tls.client()?;
    let roots = tls.authorities()?.iter().map(|root| root.to_vec().into()).collect();
    let identity = match (&tls.cert, &tls.key) {
        (Some(cert), Some(key)) => {
            Some(ClientIdentity::new(read_pem(cert)?.into(), read_pem(key)?.into()))
        }
        _ => None,
    };
    let options = SslOpts::default().with_disable_built_in_roots(true);
    Ok(options.with_root_certs(roots).with_client_identity(identity))
}

#[async_trait(?Send)]
impl Database for MysqlConnection {
    async fn columns(&mut self, statement: &str) -> Result<Vec<String>> {
        let prepared = self.connection.prep(statement).await?;
        Ok(prepared.columns().iter().map(|column| column.name_str().into_owned()).collect())
    }

    async fn query(&mut self, statement: &str) -> Result<Vec<Row>> {
        Ok(self.connection.query(statement).await?.iter().map(convert).collect())
    }

    async fn scan(&mut self, query: &str, sink: &mut RowSink<'_>) -> Result<()> {
        let mut rows = self.connection.query_iter(query).await?;
        while let Some(row) = rows.next().await? {
            sink.add(&convert(&row)).await?;
        }
        Ok(())
    }

    async fn execute(&mut self, statement: &str, parameters: &[Row]) -> Result<StatementResult> {
        let bytes = |row: &Row| row.cells().flatten().map(<[u8]>::len).sum::<usize>();
        if parameters.iter().any(|row| bytes(row) + PACKET_OVERHEAD_BYTES > self.packet_bytes_max) {
            return Ok(Err("the value is too large: raise max_allowed_packet".into()));
        }
        match self.connection.exec_batch(statement, parameters.iter().map(values_of)).await {
            Err(mysql_async::Error::Server(error))
                if matches!(error.state.get(..2), Some("22" | "23" | "45"))
                    || DATA_CODES.contains(&error.code) =>
            {
                Ok(Err(error.message))
            }
            result => Ok(result.map(Ok)?),
        }
    }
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
                (1142 | 1143, _) => Self::fatal(GRANT_RIGHT).context(error.message),
                (1054 | 1146, _) => Self::fatal(MATCH_SCHEMA).context(error.message),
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
