//! The `postgres-changes` source, and the PostgreSQL recipes of docs/bridge.md.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use ringcache_test_support::server::{Connection, Directory};
use rustix::process::Signal;

use crate::harness::{Bridge, DEADLINE, Database, Node, Session, millis, recipe, wait_for};
use crate::sql::load;

const SCHEMA: &str = "SET ROLE app;
    CREATE TABLE teams (id int PRIMARY KEY, name text);
    CREATE TABLE users (id int PRIMARY KEY, name text, team int);
    CREATE TABLE orders (id int PRIMARY KEY, user_id int);
    INSERT INTO teams VALUES (7, 'red');
    INSERT INTO users VALUES (1, 'Ada', 7), (2, 'Bo', 7), (3, 'Cy', NULL);
    RESET ROLE";

pub const INVALIDATE: &str = "key = 'user:{id}'\ntables.users = {}";
pub const REFRESH: &str = "key = 'user:{id}'\ntables.users = {}\nvalue = '{name}'\n\
    query = 'SELECT * FROM users WHERE id = {id}'";

/// A pipeline with one entry of `keys`. `to` may have further settings of the pipeline.
pub fn follow(database: &Database, rule: &str, to: &str) -> String {
    let from = format!("type = 'postgres-changes'\nurl = '{}'", database.url);
    format!("[pipeline.f]\n{to}\n[pipeline.f.from]\n{from}\n[[pipeline.f.from.keys]]\n{rule}\n")
}

/// A database with [`SCHEMA`], and a node.
pub struct Shop {
    pub node: Node,
    pub database: Database,
    pub folder: Directory,
}

impl Shop {
    pub fn new(database: Database) -> Self {
        let folder = Directory::create();
        database.query(SCHEMA);
        Self { node: Node::start(&folder, &[]), database, folder }
    }

    pub fn follow(&self, rule: &str) -> Bridge {
        Bridge::start(&self.folder, &follow(&self.database, rule, &self.node.as_target()))
    }

    /// Drops the slot, the publication and the checkpoint of a stopped pipeline.
    pub fn reset(&self) {
        self.wait_until_unused();
        self.database.query(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots;
             SET client_min_messages = error; DROP PUBLICATION IF EXISTS ringcache_f",
        );
        let _ = std::fs::remove_dir_all(self.folder.path().join("state"));
    }

    /// Waits until the bridge has no session left.
    pub fn wait_until_unused(&self) {
        let sessions = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'ringcache-bridge'";
        wait_for("the end of the sessions", || self.database.query(sessions).is_empty());
    }

    fn run_recipe(&self, heading: &str) -> Bridge {
        let config = recipe(heading, "toml").replace(":5432", &format!(":{}", self.database.port));
        Bridge::start(&self.folder, &config.replace(":11211", &format!(":{}", self.node.port())))
    }

    pub fn fill(&self) {
        (1..=3).for_each(|id| self.node.connect().set(&format!("user:{id}"), "old"));
    }

    /// The values of users 1 to 3, with `-` for a miss.
    pub fn values(&self) -> String {
        let values = self.node.connect().get_all((1..=3).map(|id| format!("user:{id}")));
        values.iter().map(|value| value.as_deref().unwrap_or("-")).collect::<Vec<_>>().join(" ")
    }

    /// Runs `statements`, and compares the values once the bridge has confirmed them.
    #[track_caller]
    pub fn expect(&self, statements: &str, values: &str) {
        let mut session = self.database.session();
        let end =
            session.query(&format!("{statements}; SELECT pg_current_wal_lsn()")).pop().unwrap();
        let query = format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots");
        wait_for("the confirmation", || session.query(&query) == ["t"]);
        assert_eq!(self.values(), values, "after {statements}");
    }

    pub fn wait_for_blocked_query(&self, event: &str) {
        let query = format!("SELECT 1 FROM pg_stat_activity WHERE wait_event = '{event}'");
        wait_for(event, || !self.database.query(&query).is_empty());
    }
}

#[test]
fn the_recipes_load_and_invalidate_exactly_the_changed_keys() {
    let Some(mut shop) = Database::postgres_with("").map(Shop::new) else { return };
    shop.database.query("ALTER ROLE app NOREPLICATION");
    shop.run_recipe("Load from PostgreSQL").succeeds();
    assert_eq!(shop.node.connect().get("user:1").unwrap(), r#"{"id":1,"name":"Ada"}"#);
    let heading = "Invalidate from PostgreSQL";
    let advice = ["SET wal_level = logical", "... REPLICATION", "orders REPLICA IDENTITY FULL"];
    for (statement, advice) in recipe(heading, "sql").lines().zip(advice) {
        shop.run_recipe(heading).fails_with(advice);
        shop.database.query(statement);
        shop.database.restart();
    }
    let _bridge = shop.run_recipe(heading).running();
    shop.node.connect().set("other", "stays");
    for (statements, values) in [
        ("UPDATE users SET name = 'Al' WHERE id = 1", "- old old"),
        ("BEGIN; DELETE FROM users; ROLLBACK; UPDATE teams SET name = ''", "old old old"),
        ("INSERT INTO orders VALUES (1, 2), (3, NULL)", "old - old"),
        ("UPDATE orders SET user_id = 3 WHERE id = 1", "old - -"),
        ("DELETE FROM orders", "old old -"),
        ("UPDATE users SET id = 9 WHERE id = 2", "old - old"),
        ("TRUNCATE orders", "- - -"),
    ] {
        shop.fill();
        shop.expect(statements, values);
    }
    assert!(shop.node.connect().get("other").is_some());
    let second = follow(&shop.database, INVALIDATE, &(shop.node.as_target() + "\ntimeout = 3"));
    let second = second.replace("pipeline.f", "pipeline.users");
    Bridge::start(&Directory::create(), &second).fails_with("set another `slot`");
}

#[test]
fn values_of_several_tables_are_refreshed() {
    Database::each_postgres("", |database| refresh_several_tables(&Shop::new(database)));
}

fn refresh_several_tables(shop: &Shop) {
    let rule = "key = 'user:{id}'\nvalue = '{name}/{color}'\ntables.users = {}
        tables.teams = 'SELECT id FROM users WHERE team = {id}'
        query = 'SELECT u.*, t.name color FROM users u JOIN teams t ON t.id = team \
        WHERE u.id = {id}'";
    let config = follow(&shop.database, rule, &(shop.node.as_target() + "\non_error = 'skip'"));
    let _bridge = Bridge::start(&shop.folder, &config).running();
    shop.expect("UPDATE teams SET name = 'blue'", "Ada/blue Bo/blue -");
    shop.expect(
        "ALTER TABLE users ADD age int; UPDATE users SET team = 7",
        "Ada/blue Bo/blue Cy/blue",
    );
    shop.expect("UPDATE users SET name = NULL WHERE id = 1", "- Bo/blue Cy/blue");
    shop.expect("UPDATE users SET name = repeat('x', 2000000) WHERE id = 2", "- - Cy/blue");
    shop.expect("INSERT INTO users SELECT generate_series(9, 2999), 'x', 7", "- - Cy/blue");
    let values = || shop.node.connect().get_all((9..3000).map(|id| format!("user:{id}")));
    assert!(values().iter().all(Option::is_some));
    shop.expect("DELETE FROM teams", "- - -");
    assert!(values().iter().all(Option::is_none));
}

#[test]
fn a_schema_that_does_not_fit_stops_the_bridge_without_loss() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    shop.database.query("CREATE TABLE others (id int)");
    shop.follow("key = 'k'\ntables.missing = {}").fails_with("there is no table missing");
    shop.follow("key = 'k'\ntables.others = {}").fails_with("others has no primary key");
    shop.database.query("ALTER TABLE others ADD PRIMARY KEY (id)");
    shop.follow("key = 'k'\ntables.others = {}").fails_with("must run CREATE PUBLICATION");
    let bridge = shop.follow(INVALIDATE).running();
    shop.database
        .query("ALTER TABLE users RENAME id TO number; DELETE FROM users WHERE number = 1");
    bridge.fails_with("users has no ordinary column `id`");
    shop.fill();
    let adapted = INVALIDATE.replace("{}", "{ id = 'number' }");
    let bridge = shop.follow(&adapted).running();
    shop.expect("", "- old old");
    drop(bridge);
    shop.database
        .query("DELETE FROM users WHERE number = 2; ALTER TABLE users RENAME number TO id");
    let bridge = shop.follow(INVALIDATE).running();
    shop.expect("", "- - -");
    shop.database.query("ALTER PUBLICATION ringcache_f DROP TABLE users");
    bridge.fails_with("ADD TABLE users");
    shop.database.query("ALTER PUBLICATION ringcache_f ADD TABLE users");
    let unused =
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active";
    wait_for("the slot", || !shop.database.query(unused).is_empty());
    shop.follow(INVALIDATE).fails_with("changes were missed");
}

#[test]
fn a_dry_run_consumes_nothing_of_a_partitioned_table() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    shop.database.query(
        r#"SET ROLE app; CREATE TABLE "Visits" (id int PRIMARY KEY) PARTITION BY LIST (id);
           CREATE TABLE rest PARTITION OF "Visits" DEFAULT"#,
    );
    let rule = INVALIDATE.replace("users", r#"'public."Visits"'"#);
    let config = follow(&shop.database, &rule, &shop.node.as_target());
    Bridge::start_with(&shop.folder, &config, &["check"]).succeeds();
    assert!(shop.database.query("TABLE pg_publication; TABLE pg_replication_slots").is_empty());
    drop(shop.follow(&rule).running());
    shop.fill();
    let mut dry = Bridge::start_with(&shop.folder, &config, &["run", "--dry-run"]).running();
    shop.database.query("INSERT INTO rest VALUES (2)");
    dry.process.wait_for_log(r#"{"event":"delete","key":"user:2"}"#);
    dry.process.signal(Signal::TERM);
    dry.succeeds();
    assert_eq!(shop.values(), "old old old");
    let _bridge = shop.follow(&rule);
    shop.expect("", "old - old");
}

#[test]
fn a_commit_is_awaited_until_queries_see_it() {
    let settings =
        "wal_level = logical\nsynchronous_standby_names = absent\nsynchronous_commit = local";
    let Some(shop) = Database::postgres_with(settings).map(Shop::new) else { return };
    let _bridge = shop.follow(REFRESH).running();
    let mut writer = shop.database.session();
    writer.start("SET synchronous_commit = on; UPDATE users SET name = 'new' WHERE id = 1");
    shop.wait_for_blocked_query("SyncRep");
    // Time for a faulty bridge to read the old row.
    std::thread::sleep(millis(300));
    let release =
        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    shop.expect(release, "new - -");
}

#[test]
fn a_slow_load_restores_neither_an_old_nor_a_deleted_row() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    let mut lock = shop.database.session();
    lock.query("SELECT pg_advisory_lock(1)");
    let slow =
        "query = 'SELECT *, pg_advisory_lock(1) FROM users', key = 'user:{id}', value = '{name}'";
    let to = shop.node.as_target();
    let both = load(&shop.database, slow, &to) + &follow(&shop.database, REFRESH, &to);
    let mut bridge = Bridge::start(&shop.folder, &both);
    shop.wait_for_blocked_query("advisory");
    shop.expect(
        "UPDATE users SET name = 'new' WHERE id = 1; DELETE FROM users WHERE id = 2",
        "new - -",
    );
    drop(lock);
    bridge.process.wait_for_log("p: done");
    assert_eq!(shop.values(), "new - Cy");
}

#[test]
fn a_slow_refresh_does_not_replace_a_clients_newer_value() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    let mut locks = shop.database.session();
    locks.query("SELECT pg_advisory_lock(1), pg_advisory_lock(2)");
    let _bridge = shop.follow(&REFRESH.replace('*', "*, pg_advisory_lock(name::int)")).running();
    shop.database.query("UPDATE users SET name = 1 WHERE id = 1");
    shop.wait_for_blocked_query("advisory");
    shop.database.query("UPDATE users SET name = 2 WHERE id = 1");
    shop.node.connect().set("user:1", "2");
    locks.query("SELECT pg_advisory_unlock(1)");
    let waiting = "SELECT objid FROM pg_locks WHERE NOT granted";
    wait_for("the second query", || locks.query(waiting) == ["2"]);
    assert_eq!(shop.values(), "- - -");
    drop(locks);
    shop.expect("", "2 - -");
}

#[test]
fn silent_servers_are_noticed() {
    let Some(mut shop) = Database::postgres().map(Shop::new) else { return };
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let to = shop.node.as_target().replace(']', &format!(", '{}']", silent.local_addr().unwrap()));
    let config = follow(&shop.database, REFRESH, &(to + "\ntimeout = 3"));
    let mut bridge = Bridge::start(&shop.folder, &config).running();
    shop.expect("UPDATE users SET name = 'old'", "old old old");
    let server = shop.database.server.as_mut().unwrap();
    server.signal(Signal::STOP);
    bridge.process.wait_for_log("did not answer within 3s");
    server.signal(Signal::CONT);
    shop.expect("UPDATE users SET name = 'new'", "new new new");
}

/// One attempt to read through the cache with a lease, as docs/bridge/sql.md describes it.
fn read_through(cache: &mut Connection, database: &mut Session) -> Option<u64> {
    let line = cache.ask("mg user:1 v c N100");
    let value = String::from_utf8(cache.value(&line)?).unwrap();
    if !line.contains(" W") {
        return value.parse().ok();
    }
    let cas = line.split(' ').find_map(|flag| flag.strip_prefix('c')).unwrap();
    let name = database.query("SELECT name FROM users WHERE id = 1").remove(0);
    let reply = cache.ask(&format!("ms user:1 {} C{cas}\r\n{name}", name.len()));
    (reply == "HD").then(|| name.parse().unwrap())
}

/// Reads until the value is `last`. `highest` is the highest value that any client has read.
fn read_until(shop: &Shop, last: u64, highest: &AtomicU64) {
    let (mut cache, mut database) = (shop.node.connect(), shop.database.session());
    let (mut changed, mut values) = (Instant::now(), Vec::new());
    while values.last() != Some(&last) {
        assert!(changed.elapsed() < DEADLINE, "the value stays old");
        let earlier = highest.load(Ordering::SeqCst);
        if let Some(value) = read_through(&mut cache, &mut database) {
            assert!(value >= earlier, "read {value} after {earlier}");
            highest.fetch_max(value, Ordering::SeqCst);
            if values.last() != Some(&value) {
                changed = Instant::now();
            }
            values.push(value);
        }
        std::thread::sleep(millis(1) / 10);
    }
    println!("{} reads of {} values", values.len(), values.chunk_by(u64::eq).count());
}

#[test]
fn no_client_reads_an_older_value_after_a_newer_one() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    let mut writer = shop.database.session();
    writer.query("UPDATE users SET name = 0");
    for (rule, last) in [(INVALIDATE, 10_000), (REFRESH, 20_000)] {
        let (mut bridge, highest) = (shop.follow(rule).running(), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| read_until(&shop, last, &highest));
            }
            for _ in 0..4 {
                bridge.restart();
                writer.query(&"UPDATE users SET name = name::int + 1 WHERE id = 1;\n".repeat(2500));
            }
        });
    }
}
