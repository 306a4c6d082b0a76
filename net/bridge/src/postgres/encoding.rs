//! Converts the text of the log to UTF-8.
//!
//! If the server converted the whole log, one byte without an equivalent would stop the stream for
//! good, in whichever column. So the log arrives unconverted, and the server converts only the
//! cells that keys need.

use super::PostgresConnection;
use crate::database::Database;
use crate::error::{ErrorContext, Result};
use crate::rows::{CellKind, Row};

/// The encoding in which the log arrives.
pub(super) struct WalEncoding(String);

impl WalEncoding {
    /// `publication` is sent in the same encoding, so a name outside ASCII needs UTF-8.
    pub(super) fn new(server_encoding: &str, publication: &str) -> Self {
        let is_usable = publication.is_ascii() || server_encoding == "SQL_ASCII";
        Self(if is_usable { server_encoding } else { "UTF8" }.to_owned())
    }

    pub(super) fn name(&self) -> &str {
        &self.0
    }

    /// SQL_ASCII stores the bytes of its clients as they are.
    fn is_verbatim(&self) -> bool {
        matches!(self.name(), "UTF8" | "SQL_ASCII")
    }

    /// The name of a column as the log spells it.
    pub(super) async fn encode(
        &self,
        database: &mut PostgresConnection,
        name: &str,
    ) -> Result<Vec<u8>> {
        let mut encoded = name.as_bytes().to_vec();
        if !self.is_verbatim() && !name.is_ascii() {
            database.columns("SELECT convert_to($1, getdatabaseencoding())").await?;
            database.start_each(&[parameter(name.as_bytes())], 0).await?;
            let accept = |row: &Row| encoded = row.get(0).unwrap_or_default().to_vec();
            database.read_result(accept).await?.or_stop(name)?;
        }
        Ok(encoded)
    }

    /// Returns `rows` in UTF-8, or `None` if a cell has no equivalent. Cost: two round trips if a
    /// cell needs conversion.
    pub(super) async fn decode(
        &self,
        database: &mut PostgresConnection,
        rows: Vec<Row>,
    ) -> Result<Option<Vec<Row>>> {
        if self.is_verbatim() {
            return Ok(Some(rows));
        }
        let all = rows.iter().flat_map(cells).flatten();
        let parameters: Vec<_> = all.filter(is_encoded).map(|(_, text)| parameter(text)).collect();
        if parameters.is_empty() {
            return Ok(Some(rows));
        }
        database.columns("SELECT convert_from($1, getdatabaseencoding())").await?;
        database.start_each(&parameters, 0).await?;
        let (mut decoded, mut is_complete) = (Vec::new(), true);
        for row in &rows {
            let mut new = Row::default();
            for cell in cells(row) {
                match cell {
                    Some(cell) if is_encoded(&cell) => {
                        let accept = |text: &Row| new.push(cell.0, text.text(0).as_bytes());
                        is_complete &= database.read_result(accept).await?.is_ok();
                    }
                    Some((kind, bytes)) => new.push(kind, bytes),
                    None => new.push_null(),
                }
            }
            decoded.push(new);
        }
        Ok(is_complete.then_some(decoded))
    }
}

fn cells(row: &Row) -> impl Iterator<Item = Option<(CellKind, &[u8])>> {
    (0..row.cells().count()).map(|column| row.cell(column))
}

/// Every encoding of a server is a superset of ASCII.
fn is_encoded((kind, bytes): &(CellKind, &[u8])) -> bool {
    *kind != CellKind::Binary && !bytes.is_ascii()
}

fn parameter(bytes: &[u8]) -> Row {
    let mut row = Row::default();
    row.push(CellKind::Binary, bytes);
    row
}
