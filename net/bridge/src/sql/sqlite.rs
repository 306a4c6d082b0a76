//! Implements [`Database`] for SQLite, with `rusqlite`. Its calls block, which delays only the
//! calling pipeline.

use async_trait::async_trait;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, MAIN_DB, OpenFlags, params_from_iter};

use crate::database::{Database, DatabaseConfig, RowSink, StatementResult};
use crate::error::{Error, Result};
use crate::rows::{CellKind, Row};

/// Opens the existing file of `sqlite:PATH` or `sqlite://PATH`.
pub(super) fn open(config: &DatabaseConfig, may_write: bool) -> Result<Connection> {
    let path = config.url.trim_start_matches("sqlite:");
    let flags = match may_write {
        true => OpenFlags::SQLITE_OPEN_READ_WRITE,
        false => OpenFlags::SQLITE_OPEN_READ_ONLY,
    };
    let connection = Connection::open_with_flags(path.strip_prefix("//").unwrap_or(path), flags)?;
    if !may_write {
        // SQLite checks the limit before it reads a cell into memory.
        let bytes_max = config.row_bytes_max().try_into().unwrap_or(i32::MAX);
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, bytes_max)?;
    } else if connection.is_readonly(MAIN_DB)? {
        return Err(Error::denied("SQLite: the file in `url` is read-only: allow writing to it"));
    }
    Ok(connection)
}

#[async_trait(?Send)]
impl Database for Connection {
    fn session(&self) -> Option<u32> {
        None
    }

    async fn activity(&mut self, _session: u32) -> Result<Option<String>> {
        Ok(None)
    }

    async fn check_rights(&mut self, statement: &str) -> Result<()> {
        self.columns(statement).await.map(drop)
    }

    async fn columns(&mut self, statement: &str) -> Result<Vec<String>> {
        Ok(self.prepare(statement)?.column_names().map(String::from).collect())
    }

    async fn query(&mut self, statement: &str) -> Result<Vec<Row>> {
        Ok(self.prepare(statement)?.query_map([], convert)?.collect::<Result<_, _>>()?)
    }

    async fn scan(&mut self, query: &str, sink: &mut RowSink<'_>) -> Result<()> {
        for row in self.prepare(query)?.query_map([], convert)? {
            match row {
                Err(error) if error.sqlite_error_code() == Some(ErrorCode::TooBig) => {
                    return Err(sink.cannot_skip(self.limit(Limit::SQLITE_LIMIT_LENGTH)? as usize));
                }
                row => sink.add(&row?).await?,
            }
        }
        Ok(())
    }

    async fn execute(&mut self, statement: &str, parameters: &[Row]) -> Result<StatementResult> {
        use ErrorCode::{ConstraintViolation, TooBig, TypeMismatch};
        let mut statement = self.prepare(statement)?;
        for row in parameters {
            if let Err(error) = statement.execute(params_from_iter(values_of(row))) {
                return match error.sqlite_error_code() {
                    Some(ConstraintViolation | TooBig | TypeMismatch) => Ok(Err(error.to_string())),
                    _ => Err(error.into()),
                };
            }
        }
        Ok(Ok(()))
    }
}

/// Binds UTF-8 as text, because a blob never equals a string in a user's query.
fn values_of(row: &Row) -> impl Iterator<Item = ValueRef<'_>> {
    row.cells().enumerate().map(|(column, cell)| match (row.integer(column), cell) {
        (Some(number), _) => ValueRef::Integer(number),
        (_, None) => ValueRef::Null,
        (_, Some(text)) if str::from_utf8(text).is_ok() && !text.contains(&0) => {
            ValueRef::Text(text)
        }
        (_, Some(bytes)) => ValueRef::Blob(bytes),
    })
}

fn convert(received: &rusqlite::Row<'_>) -> rusqlite::Result<Row> {
    let mut row = Row::default();
    for column in 0..received.as_ref().column_count() {
        match received.get_ref(column)? {
            ValueRef::Null => row.push_null(),
            ValueRef::Integer(number) => row.push(CellKind::Json, number.to_string().as_bytes()),
            ValueRef::Real(number) => row.push(CellKind::Json, format!("{number:?}").as_bytes()),
            ValueRef::Text(text) => row.push(CellKind::Text, text),
            ValueRef::Blob(bytes) => row.push(CellKind::Binary, bytes),
        }
    }
    Ok(row)
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        let converted = match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DiskFull) => Self::transient(error),
            _ => Self::fatal(error),
        };
        converted.context("SQLite")
    }
}
