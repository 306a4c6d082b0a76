//! What keeps `postgres-changes` from starting: `check` finds it, the application is not harmed,
//! and the remedy in the message works.

use rustix::process::Signal;

use crate::harness::{Bridge, Database};
use crate::postgres::{INVALIDATE, REFRESH, Shop, follow};

const BY_OWNER: &str = "key = 'user:{id}'\ntables.t = { id = 'owner' }";
const BY_ID: &str = "key = 'user:{id}'\ntables.t = {}";

impl Shop {
    fn command(&self, rule: &str, arguments: &[&str]) -> Bridge {
        let config = follow(&self.database, rule, &(self.node.as_target() + "\ntimeout = 60"));
        Bridge::start_with(&self.folder, &config, arguments)
    }

    /// Expects `check` and `run` to fail with `cause`, and returns the message.
    #[track_caller]
    fn refusal(&self, rule: &str, cause: &str) -> String {
        let mut check = self.command(rule, &["check"]);
        check.process.wait();
        let message = check.process.log().lines().find(|it| it.contains(cause)).map(String::from);
        check.fails_with(cause);
        self.follow(rule).fails_with(cause);
        message.unwrap()
    }

    /// Runs the statements at the end of the refusal.
    #[track_caller]
    fn obey(&self, rule: &str, cause: &str) {
        self.database.query(self.refusal(rule, cause).rsplit_once("run ").unwrap().1);
    }

    /// Starts over with a new table `t`.
    fn create(&self, statements: &str) {
        self.reset();
        let drop = "SET client_min_messages = error; DROP TABLE IF EXISTS t CASCADE";
        self.database.query(&format!("{drop}; SET ROLE app; {statements}"));
        self.fill();
    }

    /// Runs the pipeline until it has saved its checkpoint.
    fn run_once(&self, rule: &str) {
        let bridge = self.follow(rule).running();
        self.fill();
        self.expect("UPDATE teams SET name = ''", "old old old");
        drop(bridge);
        self.wait_until_unused();
    }

    fn has_slot(&self) -> bool {
        !self.database.query("SELECT 1 FROM pg_replication_slots").is_empty()
    }
}

#[test]
fn remedies_work_and_the_application_can_always_update() {
    Database::each_postgres("max_replication_slots = 1", |database| {
        let shop = Shop::new(database);
        rights_and_slots(&shop);
        open_transactions(&shop);
        new_partitions(&shop);
        foreign_publications(&shop);
        missed_changes(&shop);
        stored_columns(&shop);
        if shop.database.query("SHOW server_version_num")[0].as_str() >= "180000" {
            generated_columns_of_version_18(&shop);
        }
    });
}

fn rights_and_slots(shop: &Shop) {
    let database = &shop.database;
    database.query("SELECT pg_create_physical_replication_slot('ringcache_f')");
    shop.refusal(INVALIDATE, "belongs to another database or program");
    shop.reset();
    database.query("SELECT pg_create_physical_replication_slot('other')");
    shop.refusal(INVALIDATE, "no replication slot is free");
    assert!(database.query("TABLE pg_publication").is_empty());
    shop.reset();
    database.query("ALTER DATABASE shop OWNER TO postgres");
    shop.refusal(INVALIDATE, "lacks the right CREATE");
    database.query("ALTER DATABASE shop OWNER TO app; ALTER TABLE users OWNER TO postgres");
    shop.obey(INVALIDATE, "does not own users");
    shop.refusal(REFRESH, "permission denied for table users");
    assert!(!shop.has_slot());
    database.query("GRANT SELECT ON users TO app");
    let _bridge = shop.follow(REFRESH).running();
    shop.expect("UPDATE users SET name = 'new'", "new new new");
    database.query("ALTER TABLE users OWNER TO app");
}

fn open_transactions(shop: &Shop) {
    shop.reset();
    let mut job = shop.database.session();
    let pid = job.query("BEGIN; UPDATE teams SET name = ''; SELECT pg_backend_pid()").remove(0);
    for (lock, signal) in [("LOCK users IN SHARE MODE", Signal::KILL), ("", Signal::TERM)] {
        job.query(&format!("SAVEPOINT locked; {lock}"));
        let mut bridge = shop.follow(INVALIDATE);
        bridge.process.wait_for_log(&format!("process {pid}"));
        bridge.process.signal(signal);
        shop.wait_until_unused();
        assert!(!shop.has_slot());
        job.query("ROLLBACK TO locked");
    }
    shop.command(INVALIDATE, &["check"]).succeeds();

    // The second transaction begins after the bridge has looked, so the server waits for it.
    let mut bridge = shop.follow(INVALIDATE);
    bridge.process.wait_for_log("creating the replication slot waits");
    let mut later = shop.database.session();
    later.query("BEGIN; INSERT INTO orders VALUES (1, 1)");
    job.query("COMMIT");
    shop.wait_for_blocked_query("transactionid");
    bridge.process.kill();
    shop.wait_until_unused();
    assert!(!shop.has_slot());

    let mut bridge = shop.follow(INVALIDATE);
    bridge.process.wait_for_log("creating the replication slot waits");
    later.query("ALTER TABLE users RENAME id TO number; COMMIT");
    bridge.fails_with("no ordinary column");
    assert!(!shop.has_slot());

    later.query("ALTER TABLE users RENAME number TO id; BEGIN; DELETE FROM orders");
    let mut bridge = shop.follow(INVALIDATE);
    bridge.process.wait_for_log("creating the replication slot waits");
    later.query("COMMIT");
    let _bridge = bridge.running();
    shop.fill();
    shop.expect("UPDATE users SET name = '' WHERE id = 1", "- old old");
}

fn new_partitions(shop: &Shop) {
    shop.create(
        "CREATE TABLE t (id int, owner int) PARTITION BY LIST (id);
         ALTER TABLE t REPLICA IDENTITY FULL",
    );
    shop.refusal(BY_OWNER, "a new partition has no replica identity");
    shop.database.query("ALTER TABLE t ADD PRIMARY KEY (id)");
    shop.run_once(BY_OWNER);
    for (id, change, values) in
        [(1, "DELETE FROM t", "old old old"), (2, "UPDATE t SET owner = 3", "old old -")]
    {
        shop.database.query(&format!(
            "CREATE TABLE t{id} PARTITION OF t FOR VALUES IN ({id});
             INSERT INTO t VALUES ({id}, 9); {change}"
        ));
        shop.obey(BY_OWNER, "does not inherit the replica identity");
        let _bridge = shop.follow(BY_OWNER).running();
        shop.expect("", "- - -");
        shop.fill();
        let insert = format!("INSERT INTO t VALUES ({id}, NULL) ON CONFLICT (id) DO NOTHING");
        shop.expect(&format!("{insert}; UPDATE t SET owner = NULL WHERE id = {id}"), values);
        shop.fill();
        shop.expect(&format!("UPDATE t SET owner = 2 WHERE id = {id}"), "old - old");
    }
    shop.refusal(&format!("{BY_OWNER}\ntables.t1 = {{}}"), "list only the parent");
}

fn foreign_publications(shop: &Shop) {
    shop.create(
        "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id);
         CREATE TABLE rest PARTITION OF t DEFAULT;
         RESET ROLE; CREATE PUBLICATION ringcache_f FOR ALL TABLES;
         SELECT pg_create_logical_replication_slot('ringcache_f', 'pgoutput');
         INSERT INTO t VALUES (1)",
    );
    shop.obey(BY_ID, "not published under its own name");
    shop.refusal(&BY_ID.replace(".t", ".rest"), "list its parent");
    let bridge = shop.follow(BY_ID).running();
    shop.expect("INSERT INTO t VALUES (2)", "- - old");
    drop(bridge);

    shop.create(
        "CREATE UNLOGGED TABLE t (id int PRIMARY KEY, owner int);
         CREATE TABLE child () INHERITS (t); CREATE PUBLICATION ringcache_f",
    );
    shop.obey(BY_ID, "are not logged");
    shop.obey(BY_ID, "are not published");
    shop.database.query("UPDATE child SET id = 1");
    shop.database.query("ALTER PUBLICATION ringcache_f SET TABLE ONLY t (id)");
    shop.command(BY_ID, &["check"]).succeeds();
    shop.refusal(BY_OWNER, "first remove its column list");
    shop.database.query("ALTER TABLE t REPLICA IDENTITY FULL");
    shop.obey(BY_OWNER, "lists only some of its columns");
    let _bridge = shop.follow(BY_OWNER).running();
    shop.expect("INSERT INTO t VALUES (9, 1); UPDATE t SET owner = 2", "- - old");
}

fn missed_changes(shop: &Shop) {
    shop.reset();
    let change = "UPDATE users SET name = '' WHERE id = 1";
    shop.run_once(INVALIDATE);
    shop.database.query(&format!("ALTER PUBLICATION ringcache_f DROP TABLE users; {change}"));
    shop.obey(INVALIDATE, "are not published");
    let bridge = shop.follow(INVALIDATE).running();
    shop.expect("", "- - -");
    drop(bridge);

    let restart = |values| {
        let _bridge = shop.command(INVALIDATE, &["run", "--restart"]).running();
        shop.expect(change, values);
    };
    shop.run_once(INVALIDATE);
    restart("- old old");
    shop.wait_until_unused();
    shop.database.query(&format!("DROP PUBLICATION ringcache_f; {change}"));
    shop.command(INVALIDATE, &["run", "--restart"]).fails_with("pg_drop_replication_slot");
    shop.obey(INVALIDATE, "changes were missed");
    restart("- - -");

    shop.run_once(INVALIDATE);
    shop.database.query(&format!(
        "DROP PUBLICATION ringcache_f; {change}; CREATE PUBLICATION ringcache_f FOR TABLE users"
    ));
    shop.follow(INVALIDATE).fails_with("pg_drop_replication_slot");
    shop.wait_until_unused();
    shop.database.query("SELECT pg_drop_replication_slot('ringcache_f')");
    shop.refusal(INVALIDATE, "is lost");
    shop.fill();
    restart("- - -");
}

fn stored_columns(shop: &Shop) {
    shop.create(
        "CREATE TABLE t (id int PRIMARY KEY, owner int,
             twice int GENERATED ALWAYS AS (id * 2) STORED);
         INSERT INTO t VALUES (9, 1); CREATE PUBLICATION others FOR TABLE t",
    );
    // psql continues after the statement that this user may not run.
    shop.database.query("ALTER PUBLICATION others OWNER TO postgres");
    let refusal = shop.refusal(BY_OWNER, "are not logged");
    let remedy = refusal.rsplit_once("run ").unwrap().1;
    shop.database.query(&format!("\\set ON_ERROR_STOP 0\nSET ROLE app; {remedy}"));
    shop.database.query("UPDATE t SET owner = 1");
    shop.database.query(remedy);
    let _bridge = shop.follow(BY_OWNER).running();
    shop.expect("UPDATE t SET owner = 2", "- - old");
}

fn generated_columns_of_version_18(shop: &Shop) {
    shop.database.query("ALTER PUBLICATION ringcache_f SET (publish_generated_columns = none)");
    shop.obey(BY_OWNER, "without the generated column `twice`");
    shop.database.query("UPDATE t SET owner = 3");
    let table =
        "CREATE TABLE t (id int PRIMARY KEY, owner int, half int GENERATED ALWAYS AS (id / 2));
        INSERT INTO t VALUES (9, 1)";
    let full = "ALTER TABLE t REPLICA IDENTITY FULL";
    for (rule, identity, values) in
        [(BY_OWNER, "", "- - old"), (BY_OWNER, full, "- - old"), (BY_ID, full, "old - old")]
    {
        shop.create(&format!("{table}; {identity}"));
        shop.obey(rule, "virtual column `half`");
        let _bridge = shop.follow(rule).running();
        shop.expect("UPDATE t SET id = 2, owner = 2", values);
    }
}

#[test]
fn the_bridge_does_not_become_a_synchronous_standby() {
    let settings =
        "wal_level = logical\nsynchronous_commit = local\nsynchronous_standby_names = '*'";
    let Some(shop) = Database::postgres_with(settings).map(Shop::new) else { return };
    shop.refusal(INVALIDATE, "synchronous_standby_names matches the bridge");
}
