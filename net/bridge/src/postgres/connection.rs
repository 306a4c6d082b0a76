//! A connection to PostgreSQL. Parameters and results are in text format, so every type works.

use std::io;

use async_trait::async_trait;
use bytes::{Buf, BytesMut};
use postgres_protocol::IsNull;
use postgres_protocol::message::frontend;

use super::login::Login;
use super::wire::{BYTEA, Columns, Fields, Oid, ServerError, malformed};
use crate::database::{Database, DatabaseConfig, RowSink, StatementResult};
use crate::error::{Error, ErrorContext, Result};
use crate::rows::Row;
use crate::socket::BufferedSocket;

/// The type and the length of a message.
const HEADER_BYTES: usize = 5;
/// The server's own limit.
const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// The unnamed statement and portal, which the server replaces on each use.
const UNNAMED: &str = "";

const DATA_ROW: u8 = b'D';
const ERROR: u8 = b'E';
const PARAMETER_DESCRIPTION: u8 = b't';
const READY: u8 = b'Z';
const ROW_DESCRIPTION: u8 = b'T';

pub(crate) struct PostgresConnection {
    socket: BufferedSocket,
    /// The size of the last returned message, which is still at the start of the input.
    returned_bytes: usize,
    /// The parameter types and result columns of the last statement.
    parameter_types: Vec<Oid>,
    columns: Columns,
}

impl PostgresConnection {
    /// Logs in, with additional `settings` for the session.
    pub(crate) async fn open(config: &DatabaseConfig, settings: &[(&str, &str)]) -> Result<Self> {
        let login = Login::parse(config)?;
        let (socket, columns) = (login.connect().await?, Columns::default());
        let mut connection =
            Self { socket, returned_bytes: 0, parameter_types: Vec::new(), columns };
        login.log_in(&mut connection, settings).await?;
        connection.collect_rows().await?;
        Ok(connection)
    }

    pub(super) async fn send(
        &mut self,
        encode: impl FnOnce(&mut BytesMut) -> io::Result<()>,
    ) -> Result<()> {
        let mut out = BytesMut::new();
        encode(&mut out).or_stop("invalid request for PostgreSQL")?;
        self.socket.send(&out).await
    }

    /// The size of the next message, if all of it has arrived.
    fn buffered_bytes(&self) -> Result<Option<usize>> {
        let input = &self.socket.input[self.returned_bytes..];
        let Some(length) = input.get(1..HEADER_BYTES) else { return Ok(None) };
        match Fields(length).u32()? as usize + 1 {
            bytes @ HEADER_BYTES..=MESSAGE_BYTES_MAX => Ok((bytes <= input.len()).then_some(bytes)),
            _ => Err(malformed()),
        }
    }

    /// Whether [`Self::message`] returns without waiting.
    pub(super) fn has_message(&self) -> bool {
        !matches!(self.buffered_bytes(), Ok(None))
    }

    /// Moves to the next message, and returns its type. Cancel-safe.
    async fn advance(&mut self) -> Result<u8> {
        self.socket.input.advance(std::mem::take(&mut self.returned_bytes));
        loop {
            if let Some(bytes) = self.buffered_bytes()? {
                self.returned_bytes = bytes;
                return Ok(self.socket.input[0]);
            }
            self.socket.receive().await?;
        }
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

    /// Reads the next row into `row` and returns `None`. After the last row, returns the
    /// statement's result.
    async fn next_row(&mut self, row: &mut Row) -> Result<Option<StatementResult>> {
        let mut result = Ok(());
        loop {
            let (kind, mut fields) = (self.advance().await?, self.fields());
            match kind {
                DATA_ROW => return self.columns.decode_row(fields, row).map(|()| None),
                READY => return Ok(Some(result)),
                ROW_DESCRIPTION => self.columns = Columns::decode(fields)?,
                PARAMETER_DESCRIPTION => {
                    let types = (0..fields.u16()?).map(|_| fields.u32());
                    self.parameter_types = types.collect::<Result<_>>()?;
                }
                ERROR => match ServerError::decode(fields)? {
                    error if error.is_about_data() => result = Err(error.message),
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
        let mut row = Row::default();
        loop {
            match self.next_row(&mut row).await? {
                None => accept(&row),
                Some(result) => return Ok(result),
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
        self.socket.send(&out).await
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
        frontend::execute(UNNAMED, limit, out).or_stop("invalid request for PostgreSQL")
    }
}

#[async_trait(?Send)]
impl Database for PostgresConnection {
    async fn columns(&mut self, statement: &str) -> Result<Vec<String>> {
        let describe = |out: &mut BytesMut| {
            frontend::parse(UNNAMED, statement, [], out)?;
            frontend::describe(b'S', UNNAMED, out).map(|()| frontend::sync(out))
        };
        self.columns = Columns::default();
        self.send(describe).await?;
        self.collect_rows().await?;
        Ok(self.columns.names.clone())
    }

    async fn query(&mut self, statement: &str) -> Result<Vec<Row>> {
        self.send(|out| frontend::query(statement, out)).await?;
        self.collect_rows().await
    }

    async fn scan(&mut self, query: &str, sink: &mut RowSink<'_>) -> Result<()> {
        self.send(|out| frontend::query(query, out)).await?;
        let mut row = Row::default();
        loop {
            match self.next_row(&mut row).await? {
                None => sink.add(&row).await?,
                Some(result) => return result.or_stop("PostgreSQL"),
            }
        }
    }

    async fn execute(&mut self, statement: &str, parameters: &[Row]) -> Result<StatementResult> {
        self.columns(statement).await?;
        let mut out = BytesMut::new();
        parameters.iter().try_for_each(|row| self.encode_run(row, 0, &mut out))?;
        frontend::sync(&mut out);
        self.socket.send(&out).await?;
        self.read_result(|_| {}).await
    }
}
