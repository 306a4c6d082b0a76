//! Decodes PostgreSQL's messages: fields, cells and errors. No I/O.

use crate::database::{CHECK_LOGIN, GRANT_RIGHT, MATCH_SCHEMA};
use crate::error::{Error, Result};
use crate::rows::{CellKind, Row};

/// The identifier of a table or type.
pub(super) type Oid = u32;

const BOOLEAN: Oid = 16;
pub(super) const BYTEA: Oid = 17;
/// int8, int2, int4, oid, json, float4, float8, numeric and jsonb.
const JSON_TYPES: [Oid; 9] = [20, 21, 23, 26, 114, 700, 701, 1700, 3802];

/// The error for a message that violates the protocol.
pub(super) fn malformed() -> Error {
    Error::fatal("unexpected message from the server: is `url` that of PostgreSQL 13 or later?")
}

/// The unread part of a message. Each method consumes one field, and fails if it is truncated.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn bytes(&mut self, count: usize) -> Result<&'a [u8]> {
        self.0.split_off(..count).ok_or_else(malformed)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.bytes(N)?.try_into().map_err(|_| malformed())
    }

    pub(super) fn u8(&mut self) -> Result<u8> {
        self.array().map(u8::from_be_bytes)
    }

    pub(super) fn u16(&mut self) -> Result<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub(super) fn string(&mut self) -> Result<String> {
        let end = memchr::memchr(0, self.0).ok_or_else(malformed)?;
        Ok(String::from_utf8_lossy(&self.bytes(end + 1)?[..end]).into_owned())
    }

    /// Adds a cell in text format to `row`. Queries and replication both use this, so they agree
    /// on every key.
    pub(super) fn cell(&mut self, type_oid: Oid, row: &mut Row) -> Result<()> {
        let Ok(length) = usize::try_from(self.u32()?.cast_signed()) else {
            row.push_null();
            return Ok(());
        };
        match (type_oid, self.bytes(length)?) {
            (BOOLEAN, b"t") => row.push(CellKind::Json, b"true"),
            (BOOLEAN, _) => row.push(CellKind::Json, b"false"),
            (BYTEA, text) => row.push(CellKind::Binary, &decode_bytea(text)?),
            (_, text) if JSON_TYPES.contains(&type_oid) => row.push(CellKind::Json, text),
            (_, text) => row.push(CellKind::Text, text),
        }
        Ok(())
    }
}

pub(super) fn decode_bytea(text: &[u8]) -> Result<Vec<u8>> {
    // The server writes only the digits 0-9 and a-f.
    let digit = |digit: u8| (digit & 0xf) + 9 * (digit >> 6 & 1);
    let byte = |&[high, low]: &[u8; 2]| digit(high) << 4 | digit(low);
    let bytes = text.strip_prefix(b"\\x").map(|hex| hex.as_chunks().0.iter().map(byte).collect());
    bytes.ok_or_else(|| Error::fatal("run ALTER ROLE CURRENT_USER SET bytea_output = 'hex'"))
}

/// The columns of a result or table.
#[derive(Default)]
pub(super) struct Columns {
    pub(super) names: Vec<String>,
    pub(super) types: Vec<Oid>,
}

impl Columns {
    /// Decodes a `RowDescription`.
    pub(super) fn decode(mut fields: Fields<'_>) -> Result<Self> {
        let mut columns = Self::default();
        for _ in 0..fields.u16()? {
            columns.names.push(fields.string()?);
            let _table_and_number = fields.bytes(6)?;
            columns.types.push(fields.u32()?);
            let _size_modifier_and_format = fields.bytes(8)?;
        }
        Ok(columns)
    }

    /// Decodes a `DataRow` into `row`.
    pub(super) fn decode_row(&self, mut fields: Fields<'_>, row: &mut Row) -> Result<()> {
        row.clear();
        let _cells = fields.u16()?;
        self.types.iter().try_for_each(|type_oid| fields.cell(*type_oid, row))
    }
}

/// An `ErrorResponse`.
#[derive(Default)]
pub(super) struct ServerError {
    /// The SQLSTATE.
    code: String,
    pub(super) message: String,
    /// The function that raised the error. Unlike the message, it is not translated.
    routine: String,
}

impl ServerError {
    pub(super) fn decode(mut fields: Fields<'_>) -> Result<Self> {
        let mut error = Self::default();
        while let kind @ 1.. = fields.u8()? {
            match (kind, fields.string()?) {
                (b'C', code) => error.code = code,
                (b'M', message) => error.message = format!("{message:.500}"),
                (b'H', hint) => error.message += &format!(" ({hint})"),
                (b'R', routine) => error.routine = routine,
                _ => {}
            }
        }
        Ok(error)
    }

    fn class(&self) -> &str {
        self.code.get(..2).unwrap_or_default()
    }

    /// Whether the same statement can succeed with other data: a wrong number of rows, an invalid
    /// value, a constraint, a size limit, or an exception of a trigger.
    pub(super) fn is_about_data(&self) -> bool {
        matches!(self.class(), "21" | "22" | "23" | "54" | "P0")
    }

    /// Whether a write was refused because the server or the transaction is read-only.
    pub(super) fn is_read_only(&self) -> bool {
        self.code == "25006"
    }
}

impl From<ServerError> for Error {
    fn from(error: ServerError) -> Self {
        let message = format!("PostgreSQL: {}", error.message);
        match (error.class(), error.code.as_str()) {
            // Connection, deadlock, resources, shutdown, I/O; a slot in use, the timeouts of locks
            // and of transactions.
            ("08" | "40" | "53" | "57" | "58", _) | (_, "55006" | "55P03" | "25P03" | "25P04") => {
                Self::transient(message)
            }
            // The columns of a table have changed since the statement was prepared.
            _ if error.routine == "RevalidateCachedQuery" => Self::transient(message),
            ("28" | "3D", _) => Self::fatal(CHECK_LOGIN).context(message),
            (_, "42501") => Self::denied(GRANT_RIGHT).context(message),
            (_, "42703" | "42P01") => Self::fatal(MATCH_SCHEMA).context(message),
            _ => Self::fatal(message),
        }
    }
}
