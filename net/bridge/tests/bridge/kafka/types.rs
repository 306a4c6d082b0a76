//! The types of both databases through the real Debezium, in a snapshot and in the log. Each gives
//! the key and the value of the SQL source, or an error that names its column.
//!
//! A line of `types-*.txt` has a type and two values. `!` marks those that are refused.

use std::collections::BTreeSet;

use super::Case;
use super::debezium::connect;
use crate::harness::{Database, Node, peer, wait_for};

/// The columns in one key.
const KEY_COLUMNS: usize = 4;

pub fn each_type_of_postgres_is_right_or_refused(case: &mut Case<'_>) {
    let Some(database) = Database::postgres_with("wal_level = logical\ntimezone = UTC") else {
        return;
    };
    database.query(
        "CREATE EXTENSION hstore; CREATE EXTENSION ltree; CREATE EXTENSION citext;
         CREATE TYPE mood AS ENUM ('sad', 'ok'); GRANT pg_read_all_data TO app",
    );
    case.topic.name = "types.public.t".into();
    compare(case, &database, include_str!("types-postgres.txt"), "");
}

pub fn each_type_of_mysql_is_right_or_refused(case: &mut Case<'_>) {
    let Some(database) = Database::mysql() else { return };
    case.topic.name = "types.shop.t".into();
    let connector = "connector.class=io.debezium.connector.mysql.MySqlConnector
        database.user=root\ndatabase.server.id=7\ninclude.schema.changes=false
        schema.history.internal=io.debezium.relational.history.MemorySchemaHistory";
    compare(case, &database, include_str!("types-mysql.txt"), connector);
}

fn compare(case: &Case<'_>, database: &Database, table: &str, connector: &str) {
    let Some(jars) = peer("debezium") else { return };
    let types = Vec::from_iter(table.lines().map(|line| Vec::from_iter(line.split(" | "))));
    let columns = types
        .iter()
        .enumerate()
        .map(|(at, it)| format!(", c{at} {}", it[0].trim_start_matches('!')));
    database.query(&format!("CREATE TABLE t (id int PRIMARY KEY{})", String::from_iter(columns)));
    let insert = |id: usize| {
        let values = String::from_iter(types.iter().map(|it| format!(", {}", it[1 + id % 2])));
        database.query(&format!("INSERT INTO t VALUES ({id}{values})"));
    };
    (0..2).for_each(insert);
    case.topic.create(1, &[]);
    let _connect = connect(case, &jars, database, &format!("topic.prefix=types\n{connector}"));

    let (refused, right): (Vec<_>, Vec<_>) =
        (0..types.len()).partition(|at| types[*at][0].starts_with('!'));
    let rule = |columns: &[usize]| {
        let fields = String::from_iter(columns.iter().map(|at| format!(":{{c{at}}}")));
        format!("key = 'c{}:{{id}}{fields}', value = '{fields}'", columns[0])
    };
    let rules = Vec::from_iter(right.chunks(KEY_COLUMNS).map(rule));
    let pipeline = |name: usize, rule: &str| {
        let from = case
            .topic
            .settings(&format!(", group = '{}{name}', debezium = {{ {rule} }}", case.topic.name));
        format!("[pipeline.p{name}]\nfrom = {{ {from} }}\n{}\n", case.node.as_target())
    };
    let mut bridge =
        case.start(&String::from_iter((0..).zip(&rules).map(|(at, it)| pipeline(at, it))));
    let mut await_rows = |rows| {
        wait_for("the rows", || {
            assert!(bridge.process.is_running());
            records(&case.node).len() == rows * rules.len()
        })
    };
    await_rows(2);
    (2..4).for_each(insert);
    await_rows(4);

    let loaded = Node::start(&case.folder, &[]);
    let from = format!("type = 'sql', url = '{}', query = 'SELECT * FROM t'", database.url);
    let load = |(at, rule)| {
        format!("[pipeline.l{at}]\nfrom = {{ {from}, {rule} }}\n{}\n", loaded.as_target())
    };
    case.start(&String::from_iter(rules.iter().enumerate().map(load))).succeeds();
    let [found, expected] = [&case.node, &loaded].map(records);
    assert!(found == expected, "{:#?} instead of {:#?}", &found - &expected, &expected - &found);
    let bridges =
        Vec::from_iter(refused.iter().map(|at| case.start(&pipeline(*at, &rule(&[*at])))));
    bridges.into_iter().zip(refused).for_each(|(it, at)| it.fails_with(&format!("column `c{at}`")));
}

fn records(node: &Node) -> BTreeSet<String> {
    let mut client = node.connect();
    let mut ask = |command: &str, end: &[u8]| {
        client.send(command);
        String::from_utf8_lossy(&client.receive_until(end)).into_owned()
    };
    let dump = ask("lru_crawler mgdump hash\r\n", b"EN\r\n");
    let gets = dump.lines().filter(|line| line.starts_with("mg ") && !line.contains("~bridge"));
    gets.map(|get| ask(&format!("{get} k v\r\nmn\r\n"), b"MN\r\n")).collect()
}
