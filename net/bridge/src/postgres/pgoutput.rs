//! Decodes the messages of the `pgoutput` plugin, in version 1 of its protocol. No I/O.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use super::framing::DISCARDED_CELL;
use super::wire::{Fields, Oid, malformed};
use crate::error::Result;
use crate::rows::Row;

/// A position in the write-ahead log.
pub(super) type Lsn = u64;

/// A table as it was when a change was made.
pub(super) struct Relation {
    pub(super) oid: Oid,
    columns: Vec<RelationColumn>,
}

#[derive(Clone)]
struct RelationColumn {
    /// In the encoding of the log.
    name: Vec<u8>,
    type_oid: Oid,
    is_identity: bool,
    /// Whether it is also in the identity of every partition, so that its old value is known.
    is_logged: bool,
}

/// An insert, update or delete.
pub(super) struct RowChange {
    pub(super) relation: Rc<Relation>,
    /// The old row, the new row, or both in this order.
    rows: Vec<Row>,
    is_insert: bool,
    has_old_row: bool,
    /// The columns whose values are missing because they are large.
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
    /// The table whose description directly precedes the next message.
    described: Option<Oid>,
    /// All tables and partitions that were described, which precedes their first change.
    pub(super) changed: HashSet<Oid>,
    /// For a partitioned table, its partitions whose identity lacks columns, with that identity.
    partitions: HashMap<Oid, HashMap<Oid, Vec<Vec<u8>>>>,
}

impl WalDecoder {
    /// Returns `None` for a metadata message, such as the description of a table.
    pub(super) fn decode(&mut self, mut fields: Fields<'_>) -> Result<Option<WalEvent>> {
        let described = self.described.take();
        Ok(Some(match fields.u8()? {
            b'B' => {
                let _commit_lsn = fields.u64()?;
                WalEvent::Begin { committed_at: fields.u64()?, xid: fields.u32()? }
            }
            b'C' => {
                let _flags_and_commit_lsn = fields.bytes(9)?;
                WalEvent::Commit { end: fields.u64()? }
            }
            kind @ (b'I' | b'U' | b'D') => {
                let oid = fields.u32()?;
                if let Some(described) = described {
                    self.note_partition(oid, described);
                }
                let relation = self.relations.get(&oid).ok_or_else(malformed)?;
                WalEvent::Row(RowChange::decode(relation.clone(), kind == b'I', fields)?)
            }
            b'T' => {
                let (tables, _options) = (fields.u32()?, fields.u8()?);
                WalEvent::Truncate((0..tables).map(|_| fields.u32()).collect::<Result<_>>()?)
            }
            b'R' => {
                let relation = Relation::decode(fields)?;
                self.described = Some(relation.oid);
                self.changed.insert(relation.oid);
                self.insert(relation);
                return Ok(None);
            }
            b'O' | b'Y' => return Ok(None),
            _ => return Err(malformed()),
        }))
    }

    fn insert(&mut self, mut relation: Relation) {
        if let Some(partitions) = self.partitions.get(&relation.oid) {
            for column in &mut relation.columns {
                let has_column = |identity: &Vec<_>| identity.contains(&column.name);
                column.is_logged = column.is_identity && partitions.values().all(has_column);
            }
        }
        self.relations.insert(relation.oid, Rc::new(relation));
    }

    /// A change of a partition names the root table, but its old row follows the partition's
    /// replica identity. The partition is described only once, right before its first change, so
    /// any later change of `root` may be one of it.
    fn note_partition(&mut self, root: Oid, partition: Oid) {
        if root == partition {
            return;
        }
        let (Some(partition), Some(relation)) =
            (self.relations.remove(&partition), self.relations.get(&root))
        else {
            return;
        };
        let identity = partition.columns.iter().filter(|column| column.is_identity);
        let identity: Vec<_> = identity.map(|column| column.name.clone()).collect();
        let partitions = self.partitions.entry(root).or_default();
        match identity.len() < partition.columns.len() {
            true => partitions.insert(partition.oid, identity),
            false => partitions.remove(&partition.oid),
        };
        self.insert(Relation { oid: root, columns: relation.columns.clone() });
    }
}

impl Relation {
    fn decode(mut fields: Fields<'_>) -> Result<Self> {
        let oid = fields.u32()?;
        let (_schema, _name, _identity) = (fields.string()?, fields.string()?, fields.u8()?);
        let mut columns = Vec::new();
        for _ in 0..fields.u16()? {
            let is_identity = fields.u8()? & 1 != 0;
            let name = fields.bytes(memchr::memchr(0, fields.0).ok_or_else(malformed)?)?.to_vec();
            let (_end, type_oid, _modifier) = (fields.u8()?, fields.u32()?, fields.u32()?);
            columns.push(RelationColumn { name, type_oid, is_identity, is_logged: is_identity });
        }
        Ok(Self { oid, columns })
    }
}

impl RowChange {
    fn decode(relation: Rc<Relation>, is_insert: bool, mut fields: Fields<'_>) -> Result<Self> {
        let (mut rows, mut omitted) = (Vec::<Row>::new(), Vec::new());
        let has_old_row = matches!(fields.0.first(), Some(b'K' | b'O'));
        while !fields.0.is_empty() {
            let (_old_or_new, _cells) = (fields.u8()?, fields.u16()?);
            let mut row = Row::default();
            for (at, column) in relation.columns.iter().enumerate() {
                match (fields.u8()?, rows.first().and_then(|old| old.cell(at))) {
                    (b't', _) => fields.cell(column.type_oid, &mut row)?,
                    (b'n', _) => row.push_null(),
                    (b'u', Some((kind, old))) => row.push(kind, old),
                    (b'u' | DISCARDED_CELL, _) => {
                        omitted.push(at);
                        row.push_null();
                    }
                    _ => return Err(malformed()),
                }
            }
            rows.push(row);
        }
        Ok(Self { relation, rows, is_insert, has_old_row, omitted })
    }

    /// The values of the columns `names` before and after the change, or `None` if the log lacks
    /// one of them.
    pub(super) fn select(&self, names: &[Vec<u8>]) -> Option<Vec<Row>> {
        let columns = &self.relation.columns;
        let find = |name: &Vec<u8>| {
            let at = columns.iter().position(|column| column.name == *name)?;
            // Outside the identity, NULL means a value that was not logged.
            let has_old_value = self.has_old_row && self.rows[0].get(at).is_some();
            let is_known = self.is_insert || columns[at].is_logged || has_old_value;
            (is_known && !self.omitted.contains(&at)).then_some(at)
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
