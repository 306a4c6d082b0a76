//! Recognizes the changes of a table that alter its rows, but are missing in the log. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};

use super::rules::Rule;
use super::wire::Oid;

/// The IDs of two types.
const TEXT: &str = "25";
const VARCHAR: &str = "1043";

/// The shape of the relation `c` as JSON.
///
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
    'is_compacted', false,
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
    /// Unused. Releases up to 0.6.0 cannot read a shape without it.
    is_compacted: bool,
    /// Changes if a partition is detached and attached again.
    link: Option<String>,
    /// Whether it was a table of its own before, so that it may have brought rows.
    is_attached: bool,
    /// Whether the partition had no rows when it was probed, and the log has shown none since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_empty: bool,
}

impl RelationShape {
    /// The first file of a table has the table's `id`, and a partitioned table has none.
    fn has_first_file(&self, id: Oid) -> bool {
        [0, id].contains(&self.file)
    }
}

/// A table that may have been a partition a short time ago.
#[derive(Serialize, Deserialize)]
pub(super) struct DetachedTable {
    oid: Oid,
    file: Oid,
    /// Changes if it is attached and detached again.
    version: String,
}

/// What a look into partitions has shown.
#[derive(Default)]
pub(super) struct ProbeResults {
    pub(super) empty: BTreeSet<Oid>,
    /// Those that still have a row from before the earlier shape was read.
    pub(super) with_old_rows: BTreeSet<Oid>,
}

#[derive(Clone, Serialize, Deserialize)]
struct ColumnShape {
    /// Its number and its type.
    kind: String,
    /// Changes with any `ALTER` of the column. So does the first `VACUUM FULL` after the column
    /// was added with a default, which therefore cannot be told from a conversion.
    version: String,
}

impl ColumnShape {
    /// Its number and its type, without what a conversion can change while it keeps all values:
    /// the limits of a length or a precision, and the choice between `varchar` and `text`.
    fn family(&self) -> [Option<&str>; 2] {
        let mut parts = self.kind.split('/');
        let number = parts.next();
        let kind = parts.next().map(|kind| if kind == VARCHAR { TEXT } else { kind });
        [number, kind]
    }
}

/// A table with its partitions.
#[derive(Serialize, Deserialize)]
pub(super) struct TableShape {
    root: RelationShape,
    partitions: BTreeMap<Oid, RelationShape>,
    /// All transactions before this one had ended when the partitions were read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    horizon: Option<u32>,
    /// The tables that may have been detached since the horizon of the shape before this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) detached: Vec<DetachedTable>,
}

impl TableShape {
    pub(super) fn new<'s>(
        root: &RelationShape,
        partitions: impl Iterator<Item = (Oid, &'s RelationShape)>,
        horizon: u32,
    ) -> Self {
        // A partition has the columns of its table.
        let short = |it: &RelationShape| RelationShape {
            columns: BTreeMap::new(),
            labels: Vec::new(),
            link: it.link.clone(),
            ..*it
        };
        let partitions = BTreeMap::from_iter(partitions.map(|(id, shape)| (id, short(shape))));
        // A partitioned table has no file.
        let horizon = (root.file == 0).then_some(horizon);
        Self { root: root.clone(), partitions, horizon, detached: Vec::new() }
    }

    /// For a partitioned table: the transaction from which on detached tables are unknown, and the
    /// number of columns that they had.
    pub(super) fn detach_search(&self) -> Option<(u32, usize)> {
        Some((self.horizon?, self.root.columns.len()))
    }

    /// The tables that were detached after the shape `before` was read.
    fn detached_since(&self, before: &Self) -> impl Iterator<Item = &DetachedTable> {
        self.detached.iter().filter(|table| {
            !before.detached.iter().any(|old| old.oid == table.oid && old.version == table.version)
        })
    }

    /// The partitions and detached tables that may have got rows since the shape `before`.
    pub(super) fn unknown_tables(&self, before: Option<&Self>) -> BTreeSet<Oid> {
        let is_known = |id, now| before.is_some_and(|shape| shape.has_same(id, now));
        let partitions = self.partitions.iter().filter(|(id, now)| !is_known(**id, now));
        let detached = before.into_iter().flat_map(|shape| self.detached_since(shape));
        partitions.map(|(id, _)| *id).chain(detached.map(|table| table.oid)).collect()
    }

    /// Whether it has a partition with this ID, which has kept its file and stayed attached.
    fn has_same(&self, id: Oid, now: &RelationShape) -> bool {
        self.partitions.get(&id).is_some_and(|old| old.file == now.file && old.link == now.link)
    }

    /// If a partition may have had rows: those of transactions before this one were among them.
    pub(super) fn horizon_of_rows(&self, id: Oid) -> Option<u32> {
        self.partitions.get(&id).filter(|partition| !partition.is_empty).and(self.horizon)
    }

    pub(super) fn filled_partitions(&self) -> impl Iterator<Item = Oid> {
        self.partitions.iter().filter(|(_, partition)| !partition.is_empty).map(|(id, _)| *id)
    }

    /// Marks the partitions that the `probes` have found empty, or that were empty `before`.
    pub(super) fn note_empty(&mut self, before: Option<&Self>, probes: &ProbeResults) {
        for (id, partition) in &mut self.partitions {
            let same = before.filter(|shape| shape.has_same(*id, partition));
            let was_empty = same.is_some_and(|shape| shape.partitions[id].is_empty);
            partition.is_empty = was_empty || probes.empty.contains(id);
        }
    }

    /// A partition for which the log has changes counts as having rows. Changes that are read only
    /// after their partition is gone do no harm: their keys are deleted afterwards.
    pub(super) fn note_changes(&mut self, changed: &HashSet<Oid>) {
        for (id, partition) in &mut self.partitions {
            partition.is_empty &= !changed.contains(id);
        }
    }

    /// Says why the values of `rule` may differ from those `before`.
    pub(super) fn change_since(
        &self,
        before: &Self,
        rule: &Rule,
        probes: &ProbeResults,
    ) -> Option<&'static str> {
        let (old, new) = (&before.root, &self.root);
        let added = || self.partitions.iter().filter(|(id, _)| !before.partitions.contains_key(id));
        let is_rewritten = old.file != new.file
            || self
                .partitions
                .iter()
                .any(|(id, now)| !before.has_same(*id, now) && !now.has_first_file(*id));
        let is_converted = |(name, old): (&String, &ColumnShape)| {
            // Only a query can put the name into a value.
            let renamed =
                || new.columns.values().find(|it| it.kind == old.kind && rule.refresh.is_none());
            new.columns.get(name).or_else(renamed).is_none_or(|new| {
                new.family() != old.family() || is_rewritten && new.version != old.version
            })
        };
        let has_lost_rows = |(id, old): (&Oid, &RelationShape)| {
            let Some(new) = self.partitions.get(id) else { return !old.is_empty };
            let has_kept_rows =
                new.file == old.file || old.is_empty || probes.with_old_rows.contains(id);
            new.link != old.link || !has_kept_rows
        };
        // An attached table brings its own partitions, which may have been truncated since.
        let has_new_rows = added().any(|(_, new)| new.is_attached)
            && added().any(|(id, new)| !new.is_empty || !new.has_first_file(*id));
        // It may have been attached in between, and truncated afterwards.
        let may_have_lent_rows = |table: &DetachedTable| {
            let first_file = before.partitions.get(&table.oid).map_or(table.oid, |old| old.file);
            table.file != first_file || !probes.empty.contains(&table.oid)
        };
        if old.columns.iter().any(is_converted) {
            Some("has a column that was converted, renamed or dropped")
        } else if rule.may_use_all_columns() && new.columns.len() > old.columns.len() {
            Some("has a new column")
        } else if old.labels.iter().any(|label| !new.labels.contains(label)) {
            Some("has an enum whose value was renamed")
        } else if before.partitions.iter().any(has_lost_rows) || has_new_rows {
            Some("has a partition that was attached, detached, dropped, or perhaps truncated")
        } else if self.detached_since(before).any(may_have_lent_rows) {
            Some("may have had a partition that was attached and detached again")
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
    fn read_whole(fixture: &str) -> TableShape {
        let checkpoint: Value = fixture.parse().unwrap();
        let position = FollowerPosition::decode(&checkpoint["source"]).unwrap();
        let text = &position.stamps["shape of users"];
        let shape: TableShape = serde_json::from_str(text).unwrap();
        assert_eq!(json!(shape), text.parse::<Value>().unwrap());
        shape
    }

    #[test]
    fn the_shape_of_bd6f15cd_is_read_whole() {
        let fixture = include_str!("../../../../tests/released/bd6f15cd/postgres-checkpoint.json");
        assert_eq!(read_whole(fixture).root.labels, ["16388/guest", "16386/admin"]);
    }

    #[test]
    fn the_shape_with_partitions_of_cdd4f531_is_read_whole() {
        let fixture = include_str!("../../../../tests/released/cdd4f531/postgres-checkpoint.json");
        assert_eq!(read_whole(fixture).partitions.len(), 2);
    }

    #[test]
    fn the_shape_with_a_detached_table_of_5156f8ec_is_read_whole() {
        let fixture = include_str!("../../../../tests/released/5156f8ec/postgres-checkpoint.json");
        let shape = read_whole(fixture);
        assert_eq!((shape.partitions.len(), shape.detached.len()), (1, 1));
    }
}
