//! Loads and write-behind with locked tables, missing rights, odd data, and the URLs of
//! applications.

use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::Directory;
use rustix::process::Signal;

use crate::harness::{Bridge, Database, Node, wait_for};

/// A database, a node, and a folder for bridges.
struct Site {
    database: Database,
    node: Node,
    folder: Directory,
}

const ITEMS: &str = "query = 'SELECT * FROM items', key = 'item:{id}', value = '{name}'";
const SKIP: &str = "on_error = 'skip'";

impl Site {
    fn new(database: Database) -> Self {
        let folder = Directory::create();
        let site = Self { database, node: Node::start(&folder, &[]), folder };
        site.as_owner("CREATE TABLE items (id int, name text); INSERT INTO items VALUES (1, 'a')");
        site.folder.write("in.csv", "key,value\nk,v\n");
        site
    }

    fn is_postgres(&self) -> bool {
        self.database.url.starts_with("postgres")
    }

    fn as_owner(&self, statements: &str) {
        let role = if self.is_postgres() { "SET ROLE app;" } else { "" };
        self.database.query(&format!("{role}{statements}"));
    }

    fn load_config(&self, url: &str, settings: &str, pipeline: &str) -> String {
        let from = format!("from = {{ type = 'sql', url = '{url}', {settings} }}");
        format!("[pipeline.p]\n{pipeline}\n{from}\n{}", self.node.as_target())
    }

    fn load(&self, settings: &str, pipeline: &str) -> Bridge {
        self.run(&self.load_config(&self.database.url, settings, pipeline))
    }

    fn write(&self, table: &str, pipeline: &str) -> Bridge {
        self.run(&write_config(&self.database.url, table, pipeline))
    }

    fn run(&self, config: &str) -> Bridge {
        Bridge::start_with(&self.folder, config, &["run", "--restart"])
    }

    fn check(&self, config: &str) -> Bridge {
        Bridge::start_with(&self.folder, config, &["check"])
    }

    fn cached(&self, key: &str) -> Option<String> {
        self.node.connect().get(key)
    }

    /// The number of the bridge's sessions that wait for a lock.
    fn busy_sessions(&self) -> usize {
        let sessions = match self.is_postgres() {
            true => "pg_stat_activity WHERE usename = 'app' AND wait_event_type = 'Lock'",
            false => "information_schema.processlist WHERE info LIKE 'INS%' OR state LIKE '%lock'",
        };
        self.database.query(&format!("SELECT 1 FROM {sessions}")).len()
    }

    fn stop(&self, bridge: Bridge) {
        wait_for("a waiting session", || self.busy_sessions() > 0);
        bridge.process.signal(Signal::TERM);
        bridge.fails_with("interrupted");
        wait_for("the end of the session", || self.busy_sessions() == 0);
    }
}

fn write_config(url: &str, table: &str, pipeline: &str) -> String {
    let to = format!("to = {{ type = 'sql', url = '{url}', table = '{table}' }}");
    format!("[pipeline.p]\n{pipeline}\nfrom = {{ type = 'file', path = 'in.csv' }}\n{to}")
}

/// Waits for a successful end. Returns the output, and the peak memory in MiB.
fn measure(mut bridge: Bridge) -> (String, u64) {
    let mut peak = 0;
    wait_for("the end of the bridge", || {
        peak = bridge.process.peak_mib().unwrap_or(peak);
        !bridge.process.is_running()
    });
    (bridge.succeeds(), peak)
}

fn abandoned_writes_are_cancelled(site: &Site) {
    site.write("locked", "").succeeds();
    let mut holder = site.database.session();
    holder.query("BEGIN; UPDATE locked SET flags = 1");
    let mut bridge = site.write("locked", "timeout = 1");
    wait_for("two timeouts", || bridge.process.log().matches("retrying").count() >= 2);
    wait_for("the next attempt", || site.busy_sessions() > 0);
    assert!(site.busy_sessions() <= 1 && bridge.process.is_running());
    site.stop(bridge);
}

fn a_load_waits_and_says_for_what(site: &Site, lock: &str, reason: &str) {
    let mut holder = site.database.session();
    holder.query(lock);
    site.stop(site.load(ITEMS, ""));
    let mut bridge = site.load(&format!("{ITEMS}, split_by = 'id'"), "timeout = 1");
    bridge.process.wait_for_log(reason);
    drop(holder);
    bridge.succeeds();
    assert_eq!(site.cached("item:1").unwrap(), "a");
}

/// Follows the advice of `check` one right at a time.
fn check_finds_missing_rights(site: &Site, create: &[&str]) {
    let url = site.database.url.replace("app@", "guest:pw@") + "?sslmode=prefer";
    site.write("kept", "").succeeds();
    let (write, load) = (write_config(&url, "kept", ""), site.load_config(&url, ITEMS, ""));
    let mut writing = vec!["SELECT ON kept", "INSERT ON kept", "UPDATE ON kept"];
    if site.is_postgres() {
        site.as_owner("ALTER TABLE kept ADD id serial");
        writing.push("USAGE ON SEQUENCE kept_id_seq");
    }
    let missing = write_config(&url, "missing", "");
    for (config, rights) in
        [(&write, &writing[..]), (&load, &["SELECT ON items"]), (&missing, create)]
    {
        for right in rights {
            site.check(config).fails_with("GRANT this right");
            site.database.query(&format!("GRANT {right} TO guest"));
        }
        site.check(config).succeeds();
        site.run(config).succeeds();
    }
}

fn postgres_urls_work(site: &Site) {
    site.as_owner("CREATE SCHEMA \"Other\"; CREATE TABLE \"Other\".only_here AS SELECT 1 AS id");
    site.database.query("ALTER ROLE app SET statement_timeout = 200");
    let (closed, port) = (free_port(), site.database.port);
    let url = format!(
        "postgresql+psycopg://127.0.0.1:{closed},127.0.0.1:{port}/shop?user=app&schema=Other\
         &application_name=shop&connect_timeout=60&connection_limit=5&sslmode=prefer\
         &target_session_attrs=read-write"
    );
    let settings = "query = \"SELECT current_setting('application_name') AS name, ssl \
        FROM only_here, pg_sleep(0.3), pg_stat_ssl WHERE pid = pg_backend_pid()\", key = 'url'";
    site.run(&site.load_config(&url, settings, "")).succeeds();
    site.database.query("ALTER ROLE app RESET statement_timeout");
    assert_eq!(site.cached("url").unwrap(), r#"{"name":"shop","ssl":true}"#);
}

fn a_read_only_server_is_retried(site: &Site) {
    let mut holder = site.database.session();
    site.write("moved", "").succeeds();
    site.as_owner(
        "DELETE FROM moved; CREATE FUNCTION demoted() RETURNS trigger LANGUAGE plpgsql AS
         $$ BEGIN RAISE 'demoted' USING ERRCODE = '25006'; END $$;
         CREATE TRIGGER demoted BEFORE INSERT ON moved EXECUTE FUNCTION demoted()",
    );
    let mut bridge = site.write("moved", "");
    bridge.process.wait_for_log("demoted; retrying");
    holder.query("ALTER ROLE app SET default_transaction_read_only = on");
    bridge.process.wait_for_log("must lead to the primary; retrying");
    holder.query("DROP TRIGGER demoted ON moved; ALTER ROLE app RESET ALL");
    bridge.succeeds();
    assert_eq!(holder.query("SELECT count(*) FROM moved"), ["1"]);
}

fn an_odd_byte_is_one_bad_row(site: &Site) {
    for (encoding, good) in [("SQL_ASCII", "e282ac"), ("WIN1252", "80")] {
        let name = encoding.to_lowercase();
        site.database
            .query(&format!("CREATE DATABASE {name} ENCODING {encoding} TEMPLATE template0"));
        let url = site.database.url.replace("shop", &name);
        let query = format!(
            "query = '''SELECT id, convert_from(decode(hex, 'hex'), '{encoding}') || '€' AS name \
             FROM (VALUES (1, '41'), (2, '4181'), (3, '{good}')) AS t (id, hex)''', \
             key = '{name}:{{id}}'"
        );
        let as_text = site.load_config(&url, &format!("{query}, value = '{{name}}'"), "");
        site.run(&as_text).fails_with(&format!("not UTF-8 in `name` (key {name}:2)"));
        let log = site.run(&site.load_config(&url, &query, SKIP)).succeeds();
        assert!(log.contains(": 2 changes") && log.contains(" 1 skipped"), "{log}");
        assert_eq!(site.cached(&format!("{name}:3")).unwrap(), r#"{"id":3,"name":"€€"}"#);
    }
}

fn postgres_skips_a_huge_row(site: &Site) {
    site.node.connect().set("huge:2", "older");
    let rows = "query = '''SELECT repeat('xxxxxxxxxx', size) AS name, id \
        FROM (VALUES (1, 1), (2, 15000000), (3, 1)) AS t (id, size)''', key = 'huge:{id}'";
    let (log, peak) = measure(site.load(rows, SKIP));
    assert!(log.contains("skipped key huge:2: the row has more than 16 MiB"), "{log}");
    assert!(peak <= 128, "{peak} MiB");
    let cached = ["huge:1", "huge:2", "huge:3"].map(|key| site.cached(key).is_some());
    assert_eq!(cached, [true, false, true]);
}

/// Follows both remedies for a row that is too large.
fn a_huge_row_is_refused(site: &Site, table: &str) {
    site.as_owner(&format!("CREATE TABLE large AS {table}"));
    let rows = "query = 'SELECT * FROM large', key = '{id}', value = '', max_row_mib = 1";
    site.load(rows, SKIP).fails_with("a row after key 1: the row has more than 1 MiB");
    assert!(site.load(&rows.replace("= 1", "= 3"), "").succeeds().contains(": 2 changes"));
    let filtered = rows.replace("large", "large WHERE octet_length(name) < 1000000");
    assert!(site.load(&filtered, "").succeeds().contains(": 1 changes"));
}

#[test]
fn postgres_is_left_unharmed_and_its_data_is_read_with_care() {
    Database::each_postgres("client_connection_check_interval = 1h", |database| {
        let site = Site::new(database);
        // SCRAM is slow in a debug build.
        site.database.query("SET password_encryption = md5; CREATE ROLE guest LOGIN PASSWORD 'pw'");
        abandoned_writes_are_cancelled(&site);
        a_load_waits_and_says_for_what(&site, "BEGIN; LOCK items", "waits for a lock of process");
        check_finds_missing_rights(&site, &["CREATE ON SCHEMA public"]);
        postgres_urls_work(&site);
        a_read_only_server_is_retried(&site);
        an_odd_byte_is_one_bad_row(&site);
        postgres_skips_a_huge_row(&site);
    });
}

fn mariadb_truncates_nothing(site: &Site) {
    site.database.query(
        "SET GLOBAL sql_mode = 'EMPTY_STRING_IS_NULL', GLOBAL group_concat_max_len = 10;
         CREATE TABLE narrow (cache_key varbinary(250) PRIMARY KEY, value varchar(3),
             flags bigint, expires bigint, version bigint)",
    );
    site.folder.write("in.csv", "key,value\nempty,\nlong,abcd\nshort,abc\n");
    assert!(site.write("narrow", SKIP).succeeds().contains("skipped key long"));
    let stored = site.database.query("SELECT cache_key, length(value) FROM narrow");
    assert_eq!(stored, ["empty|0", "short|3"]);
    let joined = "query = 'SELECT group_concat(seq) AS ids FROM seq_1_to_9', key = 'ids'";
    site.load(joined, "").fails_with("raise group_concat_max_len");
    site.database.query("SET GLOBAL group_concat_max_len = 100");
    site.load(joined, "").succeeds();
    assert_eq!(site.cached("ids").unwrap(), r#"{"ids":"1,2,3,4,5,6,7,8,9"}"#);
}

fn an_unfit_key_column_is_reported(site: &Site) {
    site.database.query(
        "CREATE TABLE loose (cache_key varchar(9), value blob,
             flags bigint, expires bigint, version bigint)",
    );
    site.folder.write("in.csv", "key,value\nk,1\nK,2\nk,3\n");
    let log = site.check(&write_config(&site.database.url, "loose", "")).succeeds();
    for remedy in log.lines().filter_map(|line| Some(&line[line.find("ALTER")?..])) {
        site.database.query(remedy);
    }
    assert!(!site.write("loose", "").succeeds().contains("ALTER"));
    assert_eq!(site.database.query("SELECT value FROM loose ORDER BY value"), ["2", "3"]);
}

#[test]
fn mariadb_is_left_unharmed_and_its_data_is_read_with_care() {
    let Some(site) = Database::mariadb().map(Site::new) else { return };
    site.database.query(
        "SET GLOBAL innodb_lock_wait_timeout = 1000; CREATE TABLE other (id int);
         GRANT SELECT ON other TO guest IDENTIFIED BY 'pw' REQUIRE SSL",
    );
    abandoned_writes_are_cancelled(&site);
    a_load_waits_and_says_for_what(&site, "LOCK TABLES items WRITE", "table metadata lock");
    check_finds_missing_rights(&site, &["SELECT, CREATE ON shop.*", "INSERT, UPDATE ON shop.*"]);
    let url = site.database.url.replace("mysql://app@", "mysql+pymysql://")
        + "?user=guest&password=pw&charset=utf8mb4&ssl-mode=PREFERRED&connect_timeout=9";
    site.run(&site.load_config(&url, ITEMS, "")).succeeds();
    a_huge_row_is_refused(
        &site,
        "SELECT 1 AS id, 'a' AS name UNION ALL SELECT 2, repeat('x', 2e6)",
    );
    mariadb_truncates_nothing(&site);
    an_unfit_key_column_is_reported(&site);
    site.database.query("SET GLOBAL read_only = 1");
    let mut bridge = site.write("kept", "");
    bridge.process.wait_for_log("must lead to the primary");
    bridge.process.wait_for_log("retrying");
    site.database.query("SET GLOBAL read_only = 0");
    bridge.succeeds();
}

#[test]
fn sqlite_refuses_a_huge_row() {
    let Some(site) = Database::sqlite().map(Site::new) else { return };
    a_huge_row_is_refused(&site, "SELECT 1 AS id, 'a' AS name UNION ALL SELECT 2, zeroblob(2e6)");
}

#[test]
fn many_threads_load_large_values_within_128_mib() {
    let Some(site) = Database::sqlite().map(Site::new) else { return };
    let rows = "query = '''WITH RECURSIVE t (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM t \
        WHERE id < 200) SELECT id, zeroblob(1000000) AS name FROM t''', key = '{id}', \
        value = '{name}', split_by = 'id', parallel = 100";
    let (log, peak) = measure(site.load(rows, ""));
    assert!(log.contains(": 200 changes") && peak <= 128, "{peak} MiB: {log}");
}
