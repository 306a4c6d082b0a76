//! Decodes the messages of the `pgoutput` plugin, in version 1 of its protocol. No I/O.

use std::collections::HashMap;
use std::rc::Rc;

use super::wire::{Columns, Fields, Oid, malformed};
use crate::error::Result;
use crate::rows::Row;

/// A position in the write-ahead log.
pub(super) type Lsn = u64;

/// A table as it was when a change was made.
pub(super) struct Relation {
    pub(super) oid: Oid,
    columns: Columns,
    /// Whether each column is in the replica identity, so that its old value is known.
    is_identity: Vec<bool>,
}

/// An insert, update or delete.
pub(super) struct RowChange {
    pub(super) relation: Rc<Relation>,
    /// The old row, the new row, or both in this order.
    rows: Vec<Row>,
    /// The columns whose values the log omits, because they are large (TOAST) and unchanged.
    omitted: Vec<usize>,
}

pub(super) enum WalEvent {
    /// `committed_at` is in microseconds since the year 2000.
    Begin {
        xid: u32,
        committed_at: u64,
    },
    Commit {
        end: Lsn,
    },
    Row(RowChange),
    Truncate(Vec<Oid>),
}

#[derive(Default)]
pub(super) struct WalDecoder {
    relations: HashMap<Oid, Rc<Relation>>,
}

impl WalDecoder {
    /// Returns `None` for a metadata message, such as the description of a table.
    pub(super) fn decode(&mut self, mut fields: Fields<'_>) -> Result<Option<WalEvent>> {
        Ok(Some(match fields.u8()? {
            b'B' => {
                let _commit_lsn = fields.u64()?;
                WalEvent::Begin { committed_at: fields.u64()?, xid: fields.u32()? }
            }
            b'C' => {
                let _flags_and_commit_lsn = fields.bytes(9)?;
                WalEvent::Commit { end: fields.u64()? }
            }
            b'I' | b'U' | b'D' => {
                let relation = self.relations.get(&fields.u32()?).ok_or_else(malformed)?;
                WalEvent::Row(RowChange::decode(relation.clone(), fields)?)
            }
            b'T' => {
                let (tables, _options) = (fields.u32()?, fields.u8()?);
                WalEvent::Truncate((0..tables).map(|_| fields.u32()).collect::<Result<_>>()?)
            }
            b'R' => {
                let relation = Relation::decode(fields)?;
                self.relations.insert(relation.oid, Rc::new(relation));
                return Ok(None);
            }
            b'O' | b'Y' => return Ok(None),
            _ => return Err(malformed()),
        }))
    }
}

impl Relation {
    fn decode(mut fields: Fields<'_>) -> Result<Self> {
        let oid = fields.u32()?;
        let (_schema, _name, _identity) = (fields.string()?, fields.string()?, fields.u8()?);
        let (mut columns, mut is_identity) = (Columns::default(), Vec::new());
        for _ in 0..fields.u16()? {
            is_identity.push(fields.u8()? & 1 != 0);
            columns.names.push(fields.string()?);
            columns.types.push(fields.u32()?);
            let _modifier = fields.u32()?;
        }
        Ok(Self { oid, columns, is_identity })
    }
}

impl RowChange {
    fn decode(relation: Rc<Relation>, mut fields: Fields<'_>) -> Result<Self> {
        let (mut rows, mut omitted) = (Vec::<Row>::new(), Vec::new());
        while !fields.0.is_empty() {
            let (_old_or_new, _cells) = (fields.u8()?, fields.u16()?);
            let mut row = Row::default();
            for (column, type_oid) in relation.columns.types.iter().enumerate() {
                match (fields.u8()?, rows.first().and_then(|old| old.cell(column))) {
                    (b't', _) => fields.cell(*type_oid, &mut row)?,
                    (b'n', _) => row.push_null(),
                    (b'u', Some((kind, old))) => row.push(kind, old),
                    (b'u', None) => {
                        omitted.push(column);
                        row.push_null();
                    }
                    _ => return Err(malformed()),
                }
            }
            rows.push(row);
        }
        Ok(Self { relation, rows, omitted })
    }

    /// The values of the columns `names` before and after the change, or `None` if the log lacks
    /// one of them.
    pub(super) fn select(&self, names: &[String]) -> Option<Vec<Row>> {
        let find = |name| {
            let column = self.relation.columns.names.iter().position(|other| other == name)?;
            (self.relation.is_identity[column] && !self.omitted.contains(&column)).then_some(column)
        };
        let columns: Vec<_> = names.iter().map(find).collect::<Option<_>>()?;
        Some(self.rows.iter().map(|row| row.select(&columns)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A table with the text columns `a`, which is its identity, and `b`.
    const RELATION: &[u8] = b"R\0\0\0\x07s\0t\0d\0\x02\x01a\0\0\0\0\x19....\0b\0\0\0\0\x19....";
    const UPDATE: &[u8] = b"U\0\0\0\x07K\0\x02t\0\0\0\x01xnN\0\x02ut\0\0\0\x01y";

    fn select(relation: &[u8], change: &[u8], column: &str) -> Option<Vec<String>> {
        let mut decoder = WalDecoder::default();
        decoder.decode(Fields(relation)).ok()?;
        let WalEvent::Row(change) = decoder.decode(Fields(change)).ok()?? else { return None };
        Some(change.select(&[column.into()])?.iter().map(|row| row.text(0).into()).collect())
    }

    #[test]
    fn only_columns_with_known_old_and_new_values_are_selected() {
        assert_eq!(select(RELATION, UPDATE, "a").unwrap(), ["x", "x"]);
        assert_eq!(select(RELATION, UPDATE, "b"), None);
        assert_eq!(select(RELATION, b"U\0\0\0\x07N\0\x02un", "a"), None);
    }

    #[test]
    fn corrupted_messages_never_panic() {
        let intact = [RELATION, UPDATE].concat();
        for (at, byte) in (0..intact.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut bytes = intact.clone();
            bytes[at] = byte;
            let (relation, update) = bytes.split_at(RELATION.len());
            select(relation, update, "a");
        }
    }
}
