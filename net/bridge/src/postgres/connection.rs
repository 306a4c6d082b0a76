//! A connection to PostgreSQL. Parameters and results are in text format, so every type works.

mod rights;

use std::io;

use async_trait::async_trait;
use bytes::{Buf, BytesMut};
use postgres_protocol::IsNull;
use postgres_protocol::message::frontend;

use super::charset::{self, Charset};
use super::settings::PostgresSettings;
use super::transport::{PostgresCanceller, PostgresRoute};
use super::wire::{BYTEA, Columns, Fields, Oid, ServerError, malformed};
use crate::cancel;
use crate::cancel::CancelGuard;
use crate::database::{Database, DatabaseConfig, RowSink, StatementResult, too_large};
use crate::error::{Error, ErrorContext, Result};
use crate::rows::Row;
use crate::socket::BufferedSocket;

/// The type and the length of a message.
const HEADER_BYTES: usize = 5;
/// The server's own limit.
const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// Of a row that is too large, cells up to this size are kept, which suffices for its key.
const KEPT_CELL_BYTES_MAX: usize = 512;
/// The unnamed statement and portal, which the server replaces on each use.
const UNNAMED: &str = "";
const INVALID_REQUEST: &str = "invalid request for PostgreSQL";

const DATA_ROW: u8 = b'D';
const ERROR: u8 = b'E';
const PARAMETER_DESCRIPTION: u8 = b't';
const READY: u8 = b'Z';
const ROW_DESCRIPTION: u8 = b'T';

const BACKEND_KEY: u8 = b'K';
const PARAMETER_STATUS: u8 = b'S';

/// The next part of a result.
enum ResultPart {
    Row,
    /// A row of more than `max_row_mib`, whose large cells were replaced by NULL.
    Oversized,
    End(StatementResult),
}

pub(crate) struct PostgresConnection {
    socket: BufferedSocket,
    /// The size of the last returned message, which is still at the start of the input.
    returned_bytes: usize,
    /// The parameter types and result columns of the last statement.
    parameter_types: Vec<Oid>,
    columns: Columns,
    row_bytes_max: usize,
    /// The number of requests that the server has not completed.
    unanswered: usize,
    /// `None` during the login.
    guard: Option<CancelGuard>,
    process: u32,
    server_encoding: String,
    /// Whether a refused write means that the server is no longer the primary.
    expects_primary: bool,
}

impl PostgresConnection {
    /// Sends `count` requests, each of which the server completes with `ReadyForQuery`.
    async fn request(&mut self, count: usize, requests: &[u8]) -> Result<()> {
        self.unanswered += count;
        if let Some(guard) = self.guard.as_ref().filter(|_| count > 0) {
            guard.begin().await;
        }
        self.socket.send(requests).await
    }

    async fn start(&mut self, statement: &str) -> Result<()> {
        self.request(1, &encoded(|out| frontend::query(statement, out))?).await
    }

    /// Sends a message that starts nothing that would have to be cancelled.
    pub(super) async fn send(
        &mut self,
        encode: impl FnOnce(&mut BytesMut) -> io::Result<()>,
    ) -> Result<()> {
        self.request(0, &encoded(encode)?).await
    }

    /// The size of the next message, if all of it has arrived. Of a row that is too large, only the
    /// header counts.
    fn buffered_bytes(&self) -> Result<Option<usize>> {
        let input = &self.socket.input[self.returned_bytes..];
        let Some(length) = input.get(1..HEADER_BYTES) else { return Ok(None) };
        match Fields(length).u32()? as usize + 1 {
            bytes if bytes > self.row_bytes_max && input[0] == DATA_ROW => Ok(Some(HEADER_BYTES)),
            bytes @ HEADER_BYTES..=MESSAGE_BYTES_MAX => Ok((bytes <= input.len()).then_some(bytes)),
            _ => Err(malformed()),
        }
    }

    /// The socket, for a caller that reads all further messages itself.
    pub(super) fn socket(&mut self) -> &mut BufferedSocket {
        self.socket.input.advance(std::mem::take(&mut self.returned_bytes));
        &mut self.socket
    }

    /// Moves to the next message, and returns its type. Cancel-safe.
    async fn advance(&mut self) -> Result<u8> {
        self.socket.input.advance(std::mem::take(&mut self.returned_bytes));
        loop {
            if let Some(bytes) = self.buffered_bytes()? {
                self.returned_bytes = bytes;
                let kind = self.socket.input[0];
                if matches!(kind, READY | ERROR) {
                    self.note_answer(kind);
                }
                return Ok(kind);
            }
            self.socket.receive().await?;
        }
    }

    fn note_answer(&mut self, kind: u8) {
        // An error ends its request too, but the caller may never read the `ReadyForQuery`.
        if let Some(guard) = self.guard.as_ref().filter(|_| self.unanswered <= 1) {
            guard.end();
        }
        self.unanswered = self.unanswered.saturating_sub(usize::from(kind == READY));
    }

    async fn receive_at_least(&mut self, bytes: usize) -> Result<()> {
        while self.socket.input.len() < bytes {
            self.socket.receive().await?;
        }
        Ok(())
    }

    /// Reads the row whose header was just returned, and discards its large cells as they arrive.
    async fn skim_row(&mut self, row: &mut Row) -> Result<()> {
        row.clear();
        let mut discarded = std::mem::take(&mut self.returned_bytes) + size_of::<u16>();
        for type_oid in self.columns.types.clone() {
            self.discard(discarded).await?;
            self.receive_at_least(size_of::<u32>()).await?;
            let length = Fields(&self.socket.input).u32()?.cast_signed().max(0) as usize;
            discarded = size_of::<u32>() + length;
            if length > KEPT_CELL_BYTES_MAX {
                row.push_null();
            } else {
                self.receive_at_least(discarded).await?;
                Fields(&self.socket.input).cell(type_oid, row)?;
            }
        }
        self.discard(discarded).await
    }

    async fn discard(&mut self, mut bytes: usize) -> Result<()> {
        while bytes > self.socket.input.len() {
            bytes -= self.socket.input.len();
            self.socket.input.clear();
            self.socket.receive().await?;
        }
        self.socket.input.advance(bytes);
        Ok(())
    }

    fn fields(&self) -> Fields<'_> {
        Fields(&self.socket.input[HEADER_BYTES..self.returned_bytes])
    }

    /// Returns the type and content of the next message. Cancel-safe.
    pub(super) async fn message(&mut self) -> Result<(u8, Fields<'_>)> {
        match self.advance().await? {
            ERROR => Err(ServerError::decode(self.fields())?.into()),
            kind => Ok((kind, self.fields())),
        }
    }

    /// Reads the next row into `row`. After the last row, returns the statement's result.
    async fn next_row(&mut self, row: &mut Row) -> Result<ResultPart> {
        let mut result = Ok(());
        loop {
            let (kind, mut fields) = (self.advance().await?, self.fields());
            match kind {
                DATA_ROW if fields.0.is_empty() => {
                    return self.skim_row(row).await.map(|()| ResultPart::Oversized);
                }
                DATA_ROW => return self.columns.decode_row(fields, row).map(|()| ResultPart::Row),
                READY => return Ok(ResultPart::End(result)),
                ROW_DESCRIPTION => self.columns = Columns::decode(fields)?,
                PARAMETER_DESCRIPTION => {
                    let types = (0..fields.u16()?).map(|_| fields.u32());
                    self.parameter_types = types.collect::<Result<_>>()?;
                }
                ERROR => match ServerError::decode(fields)? {
                    error if error.is_about_data() => result = Err(error.message),
                    error if error.is_read_only() && self.expects_primary => {
                        return Err(Error::transient(error.message).context("PostgreSQL"));
                    }
                    error => return Err(error.into()),
                },
                _ => {}
            }
        }
    }

    /// Passes the rows of the next result to `accept`.
    pub(super) async fn read_result(
        &mut self,
        mut accept: impl FnMut(&Row),
    ) -> Result<StatementResult> {
        let (mut row, mut fits) = (Row::default(), Ok(()));
        loop {
            match self.next_row(&mut row).await? {
                ResultPart::Row => accept(&row),
                ResultPart::Oversized => fits = Err(too_large(self.row_bytes_max)),
                ResultPart::End(result) => return Ok(result.and(fits)),
            }
        }
    }

    async fn collect_rows(&mut self) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.read_result(|row| rows.push(row.clone())).await?.or_stop("PostgreSQL")?;
        Ok(rows)
    }

    /// Sends one execution of the statement last passed to [`Database::columns`] for each row of
    /// `parameters`. Each returns up to `limit` rows, or all if `limit` is 0. The caller must call
    /// [`Self::read_result`] once per execution. A failed execution does not affect the others.
    pub(super) async fn start_each(&mut self, parameters: &[Row], limit: i32) -> Result<()> {
        let mut out = BytesMut::new();
        for row in parameters {
            self.encode_run(row, limit, &mut out)?;
            frontend::sync(&mut out);
        }
        self.request(parameters.len(), &out).await
    }

    fn encode_run(&self, parameters: &Row, limit: i32, out: &mut BytesMut) -> Result<()> {
        let is_binary = self.parameter_types.iter().map(|oid| i16::from(*oid == BYTEA));
        let encode = |cell: Option<&[u8]>, out: &mut BytesMut| {
            out.extend_from_slice(cell.unwrap_or_default());
            Ok(if cell.is_some() { IsNull::No } else { IsNull::Yes })
        };
        if self.parameter_types.len() != parameters.cells().count() {
            return Err(Error::fatal(
                "write each parameter of a statement as {name}, without quotes",
            ));
        }
        frontend::bind(UNNAMED, UNNAMED, is_binary, parameters.cells(), encode, [], out)
            .map_err(|_| Error::fatal("the parameters are too large for PostgreSQL"))?;
        frontend::execute(UNNAMED, limit, out).or_stop(INVALID_REQUEST)
    }

    /// Logs in to the first suitable host of the URL, with additional `settings` for the session.
    pub(crate) async fn open(config: &DatabaseConfig, settings: &[(&str, &str)]) -> Result<Self> {
        let parsed = PostgresSettings::parse(config)?;
        cancel::wait_for_abandoned(&config.url).await;
        let mut result = Err(Error::fatal("`url` has no host"));
        for server in parsed.servers() {
            let opening = Self::open_at(config, &parsed, server, settings);
            result = match parsed.connect_timeout {
                Some(limit) => tokio::time::timeout(limit, opening).await.unwrap_or_else(|_| {
                    Err(Error::transient("no answer within `connect_timeout`").context(server.0))
                }),
                None => opening.await,
            };
            if !result.as_ref().is_err_and(Error::is_transient) {
                break;
            }
        }
        result
    }

    /// Opens a connection for writes. A read-only server is a transient error, because the name in
    /// the URL can lead to the former primary during a switchover.
    pub(crate) async fn open_primary(config: &DatabaseConfig) -> Result<Self> {
        let mut connection = Self::open(config, &[]).await?;
        connection.expect_read_only(false).await?;
        connection.expects_primary = true;
        Ok(connection)
    }

    async fn open_at(
        config: &DatabaseConfig,
        parsed: &PostgresSettings,
        server: (&str, u16),
        settings: &[(&str, &str)],
    ) -> Result<Self> {
        let (route, socket) = PostgresRoute::connect(parsed, server).await?;
        let mut connection = Self {
            socket,
            returned_bytes: 0,
            parameter_types: Vec::new(),
            columns: Columns::default(),
            row_bytes_max: config.row_bytes_max(),
            unanswered: 0,
            guard: None,
            process: 0,
            server_encoding: String::new(),
            expects_primary: false,
        };
        parsed.log_in(&mut connection, settings).await?;
        connection.start_session(&config.url, route).await?;
        if let Some(read_only) = parsed.read_only {
            connection.expect_read_only(read_only).await?;
        }
        Ok(connection)
    }

    /// Reads the server's messages after the login.
    async fn start_session(&mut self, url: &str, route: PostgresRoute) -> Result<()> {
        let (mut key, mut version) = ((0, 0), None);
        loop {
            match self.message().await? {
                (BACKEND_KEY, mut fields) => key = (fields.u32()?, fields.u32()?),
                (PARAMETER_STATUS, mut fields) => match (&*fields.string()?, fields.string()?) {
                    ("server_encoding", name) => self.server_encoding = name,
                    ("server_version", text) => version = text.get(..2).map(str::parse::<u8>),
                    _ => {}
                },
                (READY, _) => break,
                _ => {}
            }
        }
        let (process, secret) = (key.0.cast_signed(), key.1.cast_signed());
        self.process = key.0;
        self.guard = Some(CancelGuard::new(url, PostgresCanceller { route, process, secret }));
        if let Some(Ok(14..)) = version {
            // This ends a statement even if the bridge was killed. A pooler has other process
            // numbers, and would pass the setting on to its other clients.
            let name = "'client_connection_check_interval'";
            self.start(&format!(
                "SELECT set_config({name}, '1s', false) \
                 WHERE current_setting({name}, true) = '0' AND pg_backend_pid() = {process}"
            ))
            .await?;
            // Some operating systems lack the feature.
            let _ = self.read_result(|_| {}).await?;
        }
        Ok(())
    }

    async fn expect_read_only(&mut self, expected: bool) -> Result<()> {
        let rows = self.query("SHOW transaction_read_only").await?;
        let problem = match (rows.first().is_some_and(|row| row.text(0) == "on"), expected) {
            (true, false) => "is read-only: `url` must lead to the primary",
            (false, true) => "is not a standby, as `url` demands",
            _ => return Ok(()),
        };
        Err(Error::transient(format!("PostgreSQL at {} {problem}", self.socket.address)))
    }
}

fn encoded(encode: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<BytesMut> {
    let mut out = BytesMut::new();
    encode(&mut out).or_stop(INVALID_REQUEST).map(|()| out)
}

#[async_trait(?Send)]
impl Database for PostgresConnection {
    fn session(&self) -> Option<u32> {
        Some(self.process)
    }

    async fn activity(&mut self, session: u32) -> Result<Option<String>> {
        let session = session.cast_signed();
        let query = format!("SELECT array_to_string(pg_blocking_pids({session}), ', ')");
        Ok(Some(match self.query(&query).await?.pop().unwrap_or_default().text(0) {
            "" => format!("PostgreSQL's process {session} is running the query"),
            others => {
                format!("PostgreSQL's process {session} waits for a lock of process {others}")
            }
        }))
    }

    async fn check_rights(&mut self, statement: &str) -> Result<()> {
        self.check_plan(statement).await
    }

    async fn check_creation(&mut self, table: &str, _statement: &str) -> Result<()> {
        self.check_schema(table).await
    }

    async fn columns(&mut self, statement: &str) -> Result<Vec<String>> {
        let describe = |out: &mut BytesMut| {
            frontend::parse(UNNAMED, statement, [], out)?;
            frontend::describe(b'S', UNNAMED, out).map(|()| frontend::sync(out))
        };
        self.columns = Columns::default();
        self.request(1, &encoded(describe)?).await?;
        self.collect_rows().await?;
        Ok(self.columns.names.clone())
    }

    async fn query(&mut self, statement: &str) -> Result<Vec<Row>> {
        self.start(statement).await?;
        self.collect_rows().await
    }

    async fn scan(&mut self, query: &str, sink: &mut RowSink<'_>) -> Result<()> {
        let mut charset = None;
        if charset::has_gaps(&self.server_encoding) {
            charset = Some(Charset::new(&self.query(charset::TABLE_QUERY).await?)?);
        }
        // The server converts the text of a request when it arrives, so both go into one.
        let is_raw = charset.is_some() || self.server_encoding == "SQL_ASCII";
        let prelude = if is_raw { "SET LOCAL client_encoding = 'SQL_ASCII';" } else { "" };
        self.start(&format!("{prelude}{query}")).await?;
        let mut row = Row::default();
        loop {
            let part = self.next_row(&mut row).await?;
            if let ResultPart::End(result) = part {
                return result.or_stop(format!("PostgreSQL: {}", sink.next_row()));
            }
            if let Some(charset) = &mut charset {
                charset.convert(&mut row);
            }
            match part {
                ResultPart::Oversized => sink.add_oversized(&row, self.row_bytes_max).await?,
                _ => sink.add(&row).await?,
            }
        }
    }

    async fn execute(&mut self, statement: &str, parameters: &[Row]) -> Result<StatementResult> {
        self.columns(statement).await?;
        let mut out = BytesMut::new();
        parameters.iter().try_for_each(|row| self.encode_run(row, 0, &mut out))?;
        frontend::sync(&mut out);
        self.request(1, &out).await?;
        self.read_result(|_| {}).await
    }
}
