//! Recognizes the changes of a table that alter its rows, but are missing in the log. No I/O.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rules::Rule;
use super::wire::Oid;

/// The shape of the relation `c` as JSON.
///
/// `TRUNCATE` and `VACUUM FULL` both give a table a new file. Only the latter counts the rows, and
/// creates a temporary table whose two types take the numbers before those of the indexes' files.
/// `ATTACH PARTITION` updates all columns, which otherwise are as old as the system columns.
pub(super) const SHAPE: &str = "json_build_object(
    'columns', (SELECT coalesce(json_object_agg(attname, json_build_object(
            'kind', concat_ws('/', attnum, atttypid, atttypmod),
            'version', xmin::text)), '{}')
        FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
    'labels', ARRAY(
        WITH RECURSIVE used (oid) AS (
            SELECT c.reltype
            UNION
            SELECT unnest(ARRAY[typelem, typbasetype]
                || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid))
            FROM used JOIN pg_type USING (oid))
        SELECT e.oid || '/' || enumlabel FROM used JOIN pg_enum e ON enumtypid = used.oid),
    'file', c.relfilenode::int8,
    'is_compacted', (c.reltuples >= 0 AND c.relfilenode::int8 + 2 < (
        SELECT min(relfilenode::int8) FROM pg_class WHERE oid = ANY (c.reltoastrelid
            || ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = c.oid)))) IS TRUE,
    'link', (SELECT min(xmin::text) FROM pg_inherits WHERE inhrelid = c.oid),
    'is_attached', NOT EXISTS (
        SELECT FROM pg_attribute a JOIN pg_attribute s USING (attrelid)
        WHERE attrelid = c.oid AND a.attnum > 0 AND s.attnum = -1
            AND a.xmin = s.xmin AND a.cmin = s.cmin))";

/// A table or one of its partitions.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RelationShape {
    columns: BTreeMap<String, ColumnShape>,
    /// Those of all enums in the columns, each with its ID.
    labels: Vec<String>,
    file: Oid,
    /// Whether the file looks like the result of `VACUUM FULL`, `CLUSTER` or pg_repack.
    is_compacted: bool,
    /// Changes if a partition is detached and attached again.
    link: Option<String>,
    /// Whether it was a table of its own before, so that it may have brought rows.
    is_attached: bool,
}

#[derive(Clone, Serialize, Deserialize)]
struct ColumnShape {
    /// Its number and its type.
    kind: String,
    /// Changes with any `ALTER` of the column. So does the first `VACUUM FULL` after the column
    /// was added with a default, which therefore cannot be told from a conversion.
    version: String,
}

/// A table with its partitions.
#[derive(Serialize, Deserialize)]
pub(super) struct TableShape {
    root: RelationShape,
    partitions: BTreeMap<Oid, RelationShape>,
}

impl TableShape {
    pub(super) fn new<'s>(
        root: &RelationShape,
        partitions: impl Iterator<Item = (Oid, &'s RelationShape)>,
    ) -> Self {
        // A partition has the columns of its table.
        let short = |it: &RelationShape| RelationShape {
            columns: BTreeMap::new(),
            labels: Vec::new(),
            link: it.link.clone(),
            ..*it
        };
        Self {
            root: root.clone(),
            partitions: partitions.map(|(id, it)| (id, short(it))).collect(),
        }
    }

    /// Says why the values of `rule` may differ from those `before`.
    pub(super) fn change_since(&self, before: &Self, rule: &Rule) -> Option<&'static str> {
        let (old, new) = (&before.root, &self.root);
        let kept = || before.partitions.iter().map(|(id, old)| (old, self.partitions.get(id)));
        let is_rewritten = old.file != new.file
            || kept().any(|(old, new)| new.is_some_and(|new| new.file != old.file));
        let is_converted = |(name, old): (&String, &ColumnShape)| {
            // Only a query can put the name into a value.
            let renamed =
                || new.columns.values().find(|it| it.kind == old.kind && rule.refresh.is_none());
            new.columns.get(name).or_else(renamed).is_none_or(|new| {
                new.kind != old.kind || is_rewritten && new.version != old.version
            })
        };
        let has_lost_rows = |(old, new): (&RelationShape, Option<&RelationShape>)| {
            new.is_none_or(|new| new.link != old.link || new.file != old.file && !new.is_compacted)
        };
        let mut added = self.partitions.iter().filter(|it| !before.partitions.contains_key(it.0));
        if old.columns.iter().any(is_converted) {
            Some("has a column that was converted, renamed or dropped")
        } else if rule.may_use_all_columns() && new.columns.len() > old.columns.len() {
            Some("has a new column")
        } else if old.labels.iter().any(|label| !new.labels.contains(label)) {
            Some("has an enum whose value was renamed")
        } else if kept().any(has_lost_rows) || added.any(|(_, it)| it.is_attached) {
            Some("has a partition that was attached, detached, dropped or truncated")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::postgres::position::FollowerPosition;

    /// A shape that cannot be read would hide the changes of the schema during an upgrade.
    #[test]
    fn the_shape_of_bd6f15cd_is_read_whole() {
        let fixture = include_str!("../../../../tests/released/bd6f15cd/postgres-checkpoint.json");
        let checkpoint: Value = fixture.parse().unwrap();
        let position = FollowerPosition::decode(&checkpoint["source"]).unwrap();
        let text = &position.stamps["shape of users"];
        let shape: TableShape = serde_json::from_str(text).unwrap();
        assert_eq!(shape.root.labels, ["16388/guest", "16386/admin"]);
        assert_eq!(json!(shape), text.parse::<Value>().unwrap());
    }
}
