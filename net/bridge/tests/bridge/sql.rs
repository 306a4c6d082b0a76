//! Loading from and writing to each kind of database.

use ringcache_test_support::server::Directory;

use crate::harness::{Bridge, Database, Node};

pub fn load(database: &Database, settings: &str, to: &str) -> String {
    format!("[pipeline.p]\nfrom = {{ type = 'sql', url = '{}', {settings} }}\n{to}\n", database.url)
}

/// Runs the checks that all databases must pass. `binary` is the type and a literal of FF 00.
fn check_all(database: &Database, prelude: &str, binary: (&str, &str)) {
    let (kind, bytes) = binary;
    database.query(&format!(
        "{prelude}CREATE TABLE items (id bigint, name text, price float, data {kind}, day date);
         INSERT INTO items VALUES (-5, 'a\"é', 1.5, {bytes}, '2020-01-02');
         INSERT INTO items (id, name) VALUES (NULL, 'b'), (0, 'c'), (1, 'd'), (5, 'e'), (2, NULL);
         CREATE TABLE own (name varchar(9) PRIMARY KEY, amount int CHECK (amount > 0))"
    ));
    rows_are_loaded(database);
    the_highest_version_stays_in_the_table(database);
    refused_rows_are_isolated(database);
}

fn rows_are_loaded(database: &Database) {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    let run = |settings: &str, policy: &str| {
        let config = load(database, settings, &node.as_target()) + policy;
        Bridge::start_with(&folder, &config, &["run", "--restart"])
    };
    let all = "query = 'SELECT * FROM items;', key = '{name}', split_by = 'id', parallel = 4";
    node.connect().set("c", "older");
    run(all, "").fails_with("`name` is NULL");
    assert!(run(all, "on_error = 'skip'").succeeds().contains(": 5 changes"));
    let mut client = node.connect();
    let expected = r#"{"id":-5,"name":"a\"é","price":1.5,"data":"/wA=","day":"2020-01-02"}"#;
    assert_eq!(client.get("a\"é").unwrap(), expected);
    assert!(["b", "c", "d", "e"].iter().all(|key| client.get(key).unwrap().contains(":null")));
    let one = "query = 'SELECT * FROM items WHERE id < 0', key = '{id}', value = '{data}'";
    run(one, "").succeeds();
    assert_eq!(client.get_bytes("-5").unwrap(), b"\xff\0");
    run(&one.replace("{id}", "{di}"), "").fails_with("no column `di` among (id, name");
    run(&one.replace("value", "valeu"), "").fails_with("unknown field `valeu`");
    run("query = 'DELETE FROM items RETURNING id', key = '{id}'", "").fails_with("ERROR");
    assert_eq!(database.query("SELECT count(*) FROM items"), ["6"]);
}

/// Writes CSV lines with event, key, value, version and cause.
fn write(database: &Database, settings: &str, lines: &str) -> String {
    let folder = Directory::create();
    folder.write("in.csv", format!("event,key,value,version,cause\n{lines}"));
    let from = "[pipeline.p]\non_error = 'skip'\nfrom = { type = 'file', path = 'in.csv' }";
    let to = format!("[pipeline.p.to]\ntype = 'sql'\nurl = '{}'\n{settings}", database.url);
    Bridge::start(&folder, &format!("{from}\n{to}")).succeeds()
}

fn the_highest_version_stays_in_the_table(database: &Database) {
    for (lines, expected) in [
        ("set,k,a,9,\nset,k,b',10,\nset,k,ccc,8,", "2|10"),
        ("delete,k,,11,expired\ndelete,k,,12,evicted\nclear,,,13,\ndelete,k,,7,", "2|10"),
        ("delete,k,,14,discarded", "2|10"),
        ("delete,k,,20,\nset,k,a,19,", "-1|20"),
        ("set,k,,21,", "0|21"),
    ] {
        write(database, "table = 'kept'", lines);
        let query = "SELECT coalesce(length(value), -1), version FROM kept WHERE cache_key = 'k'";
        assert_eq!(database.query(query), [expected], "{lines}");
    }
}

fn refused_rows_are_isolated(database: &Database) {
    let statements = "set = 'INSERT INTO own VALUES ({key}, {value})'\n\
        delete = 'DELETE FROM own WHERE name = {key}'";
    let lines = "set,a,1,,\nset,b,2,,\nset,bad,-1,,\ndelete,a,,,\nset,c,3,,";
    let log = write(database, statements, lines);
    assert!(log.contains("skipped key bad") && log.contains("1 skipped"), "{log}");
    assert_eq!(database.query("SELECT * FROM own ORDER BY name"), ["b|2", "c|3"]);
}

/// The user `guest` has the password `p@ss`, needs TLS, and may only read the table `own`.
fn logins_and_rights_are_checked(database: &Database) {
    let folder = Directory::create();
    let ca = format!("tls.ca = '{}/cert.pem'", database.folder.path().display());
    let settings = format!("query = 'SELECT * FROM own', key = '{{name}}', {ca}");
    let config = load(database, &settings, "to = { type = 'file', path = 'out.csv' }");
    let config = config.replace("app@", "guest:p%40ss@");
    let check = |old: &str, new| Bridge::start_with(&folder, &config.replace(old, new), &["check"]);
    Bridge::start(&folder, &config).succeeds();
    check("p%40ss", "wrong").fails_with("check the user, password");
    check(&ca, "tls = {}").fails_with("certificate");
    check("FROM own", "FROM items").fails_with("GRANT this right");
}

#[test]
fn postgres_is_a_source_and_a_target() {
    let Some(database) = Database::postgres() else { return };
    check_all(&database, "SET ROLE app;", ("bytea", "'\\xff00'"));
    database.query("CREATE ROLE guest LOGIN; GRANT SELECT ON own TO guest");
    for method in ["scram-sha-256", "md5"] {
        database.query(&format!(
            "SET password_encryption = '{method}'; ALTER ROLE guest PASSWORD 'p@ss'"
        ));
        logins_and_rights_are_checked(&database);
    }
}

#[test]
fn mariadb_is_a_source_and_a_target() {
    let Some(database) = Database::mariadb() else { return };
    check_all(&database, "SET NAMES utf8mb4;", ("blob", "x'ff00'"));
    database.query("GRANT SELECT ON own TO guest IDENTIFIED BY 'p@ss' REQUIRE SSL");
    logins_and_rights_are_checked(&database);
    database.query("SET GLOBAL max_allowed_packet = 32768");
    let log = write(&database, "table = 'kept'", &format!("set,k,{:40000},,", ""));
    assert!(log.contains("raise max_allowed_packet"), "{log}");
    let many: String = (0..300).map(|key| format!("set,{key},{:9000},,\n", "")).collect();
    assert!(write(&database, "table = 'kept'", &many).contains(" 0 skipped"));
    assert_eq!(database.query("SELECT count(*) FROM kept"), ["301"]);
}

#[test]
fn sqlite_is_a_source_and_a_target() {
    let Some(database) = Database::sqlite() else { return };
    check_all(&database, "", ("blob", "x'ff00'"));
}

#[test]
fn a_load_resumes_after_its_completed_ranges() {
    let Some(database) = Database::sqlite() else { return };
    database.query("CREATE TABLE t (id, v); INSERT INTO t VALUES (1, 'first'), (500000, NULL)");
    let settings = "query = 'SELECT * FROM t', key = '{v}', split_by = 'id', parallel = 1";
    let config = load(&database, settings, "to = { type = 'file', path = 'out.csv' }");
    Bridge::start(&database.folder, &config).fails_with("`v` is NULL");
    database.query("UPDATE t SET v = 'second'");
    Bridge::start(&database.folder, &config).succeeds();
    let lines = std::fs::read_to_string(database.folder.path().join("out.csv")).unwrap();
    let keys: Vec<_> = lines.lines().filter_map(|line| line.split(',').nth(1)).collect();
    assert_eq!(keys, ["key", "first", "second"]);
}
