//! Reads the state of a server, its tables, a publication and a slot. No query locks a table, so
//! none waits for the application's `ALTER TABLE`.

use postgres_protocol::escape::escape_literal;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::PostgresConnection;
use super::pgoutput::Lsn;
use super::shape::{DetachedTable, RelationShape, SHAPE};
use super::wire::{Oid, malformed};
use crate::database::Database;
use crate::error::Result;

#[derive(Deserialize)]
pub(super) struct ServerFacts {
    /// As in `server_version_num`: 150004 is 15.4.
    pub(super) version: u32,
    pub(super) encoding: String,
    pub(super) wal_level: String,
    pub(super) wal_senders_max: u32,
    pub(super) slots_max: u32,
    pub(super) slots: u32,
    pub(super) is_standby: bool,
    pub(super) synchronous_standbys: String,
    /// Whether the user has the right `CREATE` in the database.
    pub(super) may_create: bool,
}

const SERVER: &str = "
    SELECT current_setting('server_version_num')::int AS version,
        current_setting('server_encoding') AS encoding,
        current_setting('wal_level') AS wal_level,
        current_setting('max_wal_senders')::int AS wal_senders_max,
        current_setting('max_replication_slots')::int AS slots_max,
        (SELECT count(*) FROM pg_replication_slots) AS slots,
        pg_is_in_recovery() AS is_standby,
        current_setting('synchronous_standby_names') AS synchronous_standbys,
        has_database_privilege(current_database(), 'CREATE') AS may_create";

/// A table or a partition.
#[derive(Deserialize)]
pub(super) struct TableFacts {
    pub(super) oid: Oid,
    /// In SQL syntax.
    pub(super) name: String,
    pub(super) is_partitioned: bool,
    pub(super) is_foreign: bool,
    pub(super) is_logged: bool,
    pub(super) is_owned: bool,
    /// Whether other tables inherit from it.
    pub(super) has_children: bool,
    /// Whether the replica identity is the whole row.
    pub(super) is_full: bool,
    /// The columns of the index that is the replica identity, if there is one.
    pub(super) identity: Vec<String>,
    pub(super) primary_key: Vec<String>,
    /// Those of the requested columns that exist and are not generated.
    pub(super) ordinary: Vec<String>,
    pub(super) stored_generated: Vec<String>,
    pub(super) virtual_generated: Vec<String>,
    pub(super) memberships: Vec<PublicationMembership>,
    pub(super) shape: RelationShape,
}

/// How a publication includes a table.
#[derive(Deserialize)]
pub(super) struct PublicationMembership {
    pub(super) publication: String,
    /// Changes if the table leaves the publication and returns, or if an option is changed.
    pub(super) stamp: String,
    /// Whether changes are published under the name of a table that this one is a partition of.
    pub(super) is_via_parent: bool,
    pub(super) columns: Option<Vec<String>>,
    pub(super) is_filtered: bool,
    /// Whether PostgreSQL 18 or later refuses updates if a stored generated column is part of the
    /// replica identity.
    pub(super) refuses_generated: bool,
}

/// The table `$name` and then its partitions. `to_jsonb` reads columns that older versions lack.
const TABLES: &str = "
    WITH RECURSIVE tree (oid, depth) AS (
        SELECT oid, 0 FROM pg_class WHERE oid = to_regclass($name) AND relkind IN ('r', 'p')
        UNION ALL
        SELECT c.oid, depth + 1 FROM tree JOIN pg_inherits ON inhparent = tree.oid
        JOIN pg_class c ON c.oid = inhrelid AND c.relispartition)
    SELECT c.oid::int8 AS oid, c.oid::regclass::text AS name, relkind = 'p' AS is_partitioned,
        relkind = 'f' AS is_foreign, relpersistence = 'p' AS is_logged,
        pg_has_role(relowner, 'USAGE') AS is_owned,
        relhassubclass AND relkind = 'r' AS has_children, relreplident = 'f' AS is_full,
        ARRAY($indexed AND CASE relreplident WHEN 'd' THEN indisprimary
            WHEN 'i' THEN indisreplident END) AS identity,
        ARRAY($indexed AND indisprimary) AS primary_key,
        ARRAY($columns AND attgenerated = '' AND attname::text = ANY ($requested)) AS ordinary,
        ARRAY($columns AND attgenerated = 's') AS stored_generated,
        ARRAY($columns AND attgenerated = 'v') AS virtual_generated,
        ARRAY(
            SELECT json_build_object('publication', pubname,
                'stamp', concat_ws('/', c.oid, p.xmin::text, min(entry.oid::int8)),
                'is_via_parent', bool_or(pubviaroot AND up.oid <> c.oid),
                'columns', (array_agg(to_jsonb(ARRAY(
                    SELECT attname FROM pg_attribute
                    WHERE attrelid = up.oid AND details->'prattrs' @> to_jsonb(attnum))))
                    FILTER (WHERE details->>'prattrs' IS NOT NULL))[1],
                'is_filtered', bool_or(details->>'prqual' IS NOT NULL),
                'refuses_generated', bool_or((pubupdate OR pubdelete)
                    AND coalesce(to_jsonb(p)->>'pubgencols', 's') <> 's'))
            FROM pg_publication p
            JOIN pg_class up ON up.oid = ANY (
                c.oid || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid)))
            LEFT JOIN LATERAL (
                SELECT r.oid, to_jsonb(r) AS details FROM pg_publication_rel r
                WHERE prpubid = p.oid AND prrelid = up.oid $schemas) entry ON true
            WHERE puballtables OR entry.oid IS NOT NULL
            GROUP BY pubname, p.xmin::text) AS memberships,
        $shape AS shape
    FROM tree JOIN pg_class c USING (oid) ORDER BY depth, c.oid";

const COLUMNS: &str =
    "SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped";

const INDEXED_COLUMNS: &str = "
    SELECT attname FROM pg_index JOIN pg_attribute ON attrelid = indrelid
    WHERE indrelid = c.oid AND indimmediate AND indisvalid
      AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])";

/// `FOR TABLES IN SCHEMA`, which exists since version 15.
const SCHEMA_ENTRIES: &str = "
    UNION ALL SELECT oid, NULL FROM pg_publication_namespace
    WHERE pnpubid = p.oid AND pnnspid = up.relnamespace";

/// The tables that may have been partitions of `$root` since the transaction `$horizon`. No catalog
/// names the former parent. But a partition has the columns of its parent, of which there were at
/// least `$count`, and `DETACH PARTITION` updates all of them. It may have got others since.
const DETACHED: &str = "
    SELECT c.oid::int8 AS oid, relfilenode::int8 AS file, min(a.xmin::text) AS version
    FROM pg_class c
    JOIN pg_attribute system ON system.attrelid = c.oid AND system.attnum = -1
    JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
    JOIN pg_attribute parent ON parent.attrelid = $root
        AND (parent.attname, parent.atttypid) = (a.attname, a.atttypid)
    WHERE relkind IN ('r', 'p', 'f') AND NOT relispartition AND c.oid <> $root
        AND age(c.xmin) <= age('$horizon'::xid)
    GROUP BY c.oid, relfilenode
    HAVING count(*) >= $count
        AND bool_and(NOT a.xmin = system.xmin AND age(a.xmin) <= age('$horizon'::xid))";

#[derive(Deserialize)]
pub(super) struct PublicationFacts {
    pub(super) has_all_operations: bool,
    pub(super) is_via_root: bool,
    /// As in [`PublicationMembership`].
    pub(super) refuses_generated: bool,
}

const PUBLICATION: &str = "
    SELECT pubinsert AND pubupdate AND pubdelete AND pubtruncate AS has_all_operations,
        pubviaroot AS is_via_root,
        coalesce(to_jsonb(p)->>'pubgencols', 's') <> 's' AS refuses_generated
    FROM pg_publication p WHERE pubname = ";

#[derive(Deserialize)]
pub(super) struct SlotFacts {
    pub(super) is_active: bool,
    pub(super) is_lost: bool,
    /// Whether it is a slot of this database, with the plugin `pgoutput`.
    pub(super) is_suitable: bool,
    pub(super) confirmed: Lsn,
}

const SLOT: &str = "
    SELECT active AS is_active, (wal_status = 'lost') IS TRUE AS is_lost,
        (plugin = 'pgoutput' AND database = current_database()) IS TRUE AS is_suitable,
        coalesce(confirmed_flush_lsn - '0/0', 0) AS confirmed
    FROM pg_replication_slots WHERE slot_name = ";

pub(super) async fn server(database: &mut PostgresConnection) -> Result<ServerFacts> {
    read(database, SERVER).await?.pop().ok_or_else(malformed)
}

/// The oldest transaction that may still be running.
pub(super) async fn horizon(database: &mut PostgresConnection) -> Result<u32> {
    let rows =
        database.query("SELECT txid_snapshot_xmin(txid_current_snapshot()) % 4294967296").await?;
    let number = rows.first().and_then(|row| str::from_utf8(row.get(0)?).ok()?.parse().ok());
    number.ok_or_else(malformed)
}

/// Returns the table `name` and then its partitions, or nothing if there is no such table.
pub(super) async fn tables(
    database: &mut PostgresConnection,
    server: &ServerFacts,
    name: &str,
    columns: &[String],
) -> Result<Vec<TableFacts>> {
    let columns: Vec<_> = columns.iter().map(|column| escape_literal(column)).collect();
    let query = TABLES
        .replace("$shape", SHAPE)
        .replace("$indexed", INDEXED_COLUMNS)
        .replace("$columns", COLUMNS)
        .replace("$schemas", if server.version >= 150_000 { SCHEMA_ENTRIES } else { "" })
        .replace("$requested", &format!("ARRAY[{}]::text[]", columns.join(", ")))
        .replacen("$name", &escape_literal(name), 1);
    read(database, &query).await
}

/// Returns the tables that may have been detached from `root` since the transaction `horizon`, when
/// it had this number of `columns`.
pub(super) async fn detached(
    database: &mut PostgresConnection,
    root: Oid,
    columns: usize,
    horizon: u32,
) -> Result<Vec<DetachedTable>> {
    let query = DETACHED
        .replace("$root", &format!("'{root}'::oid"))
        .replace("$count", &columns.to_string())
        .replace("$horizon", &horizon.to_string());
    read(database, &query).await
}

pub(super) async fn publication(
    database: &mut PostgresConnection,
    name: &str,
) -> Result<Option<PublicationFacts>> {
    Ok(read(database, &format!("{PUBLICATION}{}", escape_literal(name))).await?.pop())
}

pub(super) async fn slot(
    database: &mut PostgresConnection,
    name: &str,
) -> Result<Option<SlotFacts>> {
    Ok(read(database, &format!("{SLOT}{}", escape_literal(name))).await?.pop())
}

/// Returns the rows of `query`, whose columns are the fields of `T`.
async fn read<T: DeserializeOwned>(
    database: &mut PostgresConnection,
    query: &str,
) -> Result<Vec<T>> {
    let rows = database.query(&format!("SELECT to_json(facts) FROM ({query}) facts")).await?;
    let texts = rows.iter().map(|row| String::from_utf8_lossy(row.get(0).unwrap_or_default()));
    texts.map(|text| serde_json::from_str(&text).map_err(|_| malformed())).collect()
}
