//! `postgres-changes` notices a slot that has missed changes, and neither gets stuck nor holds up
//! the database.

use rustix::process::Signal;

use crate::harness::{Bridge, Database, wait_for};
use crate::postgres::{INVALIDATE, Shop, follow};

#[test]
fn a_slot_that_was_replaced_or_advanced_is_a_gap() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    let config = follow(&shop.database, INVALIDATE, &shop.node.as_target());
    let copying =
        config.replace("type = 'postgres-changes'", "on_gap = 'copy'\ntype = 'postgres-changes'");
    let (advance, replace) = (
        "SELECT pg_replication_slot_advance('ringcache_f', pg_current_wal_lsn())",
        "SELECT pg_drop_replication_slot('ringcache_f');
         SELECT pg_create_logical_replication_slot('ringcache_f', 'pgoutput')",
    );
    let mut bridge = Bridge::start(&shop.folder, &config).running();
    shop.expect("UPDATE teams SET name = ''", "- - -");
    for (fault, remedy, flag) in [(advance, &config, "--restart"), (replace, &copying, "--resume")]
    {
        drop(bridge);
        shop.wait_until_unused();
        shop.fill();
        shop.database.query("UPDATE users SET name = 'new' WHERE id = 1");
        shop.database.query(fault);
        Bridge::start_with(&shop.folder, &config, &["check"]).fails_with("created again, advanced");
        Bridge::start(&shop.folder, &config).fails_with("so changes were missed");
        bridge = Bridge::start_with(&shop.folder, remedy, &["run", flag]).running();
        shop.expect("UPDATE teams SET name = ''", "- - -");
    }
}

#[test]
fn a_promoted_server_is_a_gap_although_it_has_the_slot() {
    let Some(mut shop) = Database::postgres().map(Shop::new) else { return };
    let config = follow(&shop.database, INVALIDATE, &shop.node.as_target());
    let bridge = Bridge::start(&shop.folder, &config).running();
    shop.expect("UPDATE teams SET name = ''", "- - -");
    bridge.stop();
    shop.database.query("COPY (SELECT) TO PROGRAM 'cat > standby.signal'");
    shop.database.restart();
    assert_eq!(shop.database.query("SELECT pg_promote()"), ["t"]);
    shop.fill();
    let mut bridge = Bridge::start(&shop.folder, &config);
    bridge.process.wait_for_log("a standby of PostgreSQL has taken over");
    wait_for("the prefix is deleted", || shop.node.connect().get("user:1").is_none());
}

#[test]
fn refreshes_that_together_exceed_the_timeout_make_progress() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    shop.database.query("INSERT INTO users SELECT id, 'old' FROM generate_series(100, 199) id");
    // The first queries are fast, so that the batches have grown when the slow ones begin.
    let rule = "key = 'user:{id}'\ntables.users = {}\nvalue = '{name}'\nquery = 'SELECT name FROM \
        users, pg_sleep(CASE WHEN id < 175 THEN 0 ELSE 0.25 END) WHERE id = {id}'";
    let config = follow(&shop.database, rule, &(shop.node.as_target() + "\ntimeout = 4"));
    let _bridge = Bridge::start(&shop.folder, &config).running();
    shop.expect("UPDATE users SET name = 'new'", "new new new");
    assert_eq!(shop.node.connect().get("user:199").as_deref(), Some("new"));
}

#[test]
fn a_cache_that_hangs_does_not_delay_a_shutdown() {
    let Some(mut shop) = Database::postgres().map(Shop::new) else { return };
    // The server would wait for this long, which exceeds the deadline of the test.
    let config = follow(&shop.database, INVALIDATE, &(shop.node.as_target() + "\ntimeout = 600"));
    let _bridge = Bridge::start(&shop.folder, &config).running();
    shop.expect("UPDATE teams SET name = ''", "- - -");
    shop.node.signal("STOP");
    shop.database.query("UPDATE users SET name = 'new'");
    let is_sent = "SELECT 1 FROM pg_stat_replication WHERE sent_lsn >= pg_current_wal_lsn()";
    wait_for("the change", || !shop.database.query(is_sent).is_empty());
    let server = shop.database.server.as_mut().unwrap();
    let pid = rustix::process::Pid::from_raw(server.pid() as i32).unwrap();
    rustix::process::kill_process(pid, Signal::INT).unwrap();
    assert!(server.wait().success());
}

const VISIT: &str =
    "ALTER TABLE t ATTACH PARTITION d FOR VALUES IN (9); ALTER TABLE t DETACH PARTITION d";

#[test]
fn schema_changes_that_alter_rows_are_gaps_and_maintenance_is_not() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    let run = |statements: &str| shop.database.query(&format!("SET ROLE app; {statements}"));
    run("CREATE TYPE mood AS ENUM ('sad');
         CREATE TABLE t (id int PRIMARY KEY, cost numeric, moods mood[], note varchar(9),
             seen timestamp) PARTITION BY LIST (id);
         CREATE TABLE a PARTITION OF t FOR VALUES IN (7); INSERT INTO t VALUES (7, 1)");
    let rule = "key = 'user:{id}'\ntables.t = {}\nquery = 'SELECT * FROM t WHERE id = {id}'";
    let mut bridge = shop.follow(rule).running();
    shop.expect("UPDATE teams SET name = ''", "- - -");
    for (statements, is_gap) in [
        ("VACUUM FULL ANALYZE t", false),
        ("ALTER TYPE mood ADD VALUE 'ok'; ALTER TABLE t ALTER cost SET DEFAULT 1", false),
        ("CREATE TABLE b PARTITION OF t FOR VALUES IN (8)", false),
        ("ALTER TABLE t ALTER cost TYPE int USING cost * 100", true),
        ("ALTER TABLE t ALTER cost TYPE int USING cost * 100", true),
        ("ALTER TABLE t ADD more int DEFAULT 1", true),
        ("ALTER TABLE t RENAME more TO less", true),
        ("ALTER TABLE t DROP less", true),
        ("ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'", true),
        ("ALTER TABLE t DETACH PARTITION a", true),
        ("ALTER TABLE t ATTACH PARTITION a FOR VALUES IN (7)", true),
        ("TRUNCATE a; ANALYZE a", true),
        (
            "CREATE TABLE c (LIKE t INCLUDING ALL);
             ALTER TABLE t ATTACH PARTITION c FOR VALUES IN (9)",
            false,
        ),
        ("TRUNCATE c", false),
        ("DROP TABLE c", false),
        ("CREATE TABLE c PARTITION OF t FOR VALUES IN (9)", false),
        (
            "ALTER TABLE t DETACH PARTITION c; INSERT INTO c VALUES (9);
             ALTER TABLE t ATTACH PARTITION c FOR VALUES IN (9)",
            true,
        ),
        ("DROP TABLE c", true),
        ("CREATE TABLE d (LIKE t INCLUDING ALL)", false),
        (VISIT, false),
        ("INSERT INTO d VALUES (9); ALTER TABLE d ADD CHECK (id = 9)", false),
        (VISIT, true),
        ("ANALYZE d", false),
        (&format!("{VISIT}; TRUNCATE d"), true),
        ("VACUUM FULL d", false),
        (&format!("INSERT INTO d VALUES (9); {VISIT}; ALTER TABLE d ADD archived date"), true),
        ("CREATE TABLE e (LIKE t INCLUDING ALL); INSERT INTO e VALUES (9)", false),
        ("ALTER TABLE t ATTACH PARTITION e FOR VALUES IN (9); TRUNCATE e", true),
        ("INSERT INTO t VALUES (7, 1), (8, 1)", false),
        ("DROP TABLE b", true),
        ("ALTER TABLE t ALTER note TYPE varchar(99)", false),
        ("ALTER TABLE t ALTER note TYPE text", false),
        ("ALTER TABLE t ALTER note TYPE varchar(50) USING 'other'", true),
        ("ALTER TABLE t ALTER seen TYPE timestamptz", true),
        ("TRUNCATE a; INSERT INTO t VALUES (7, 2); CLUSTER a USING a_pkey; ANALYZE a", true),
        ("CLUSTER a USING a_pkey", false),
    ] {
        // A start reads the catalog at once.
        bridge.stop();
        shop.wait_until_unused();
        shop.fill();
        run(statements);
        bridge = shop.follow(rule).running();
        let change = format!("UPDATE teams SET name = '' /* {statements} */");
        shop.expect(&change, if is_gap { "- - -" } else { "old old old" });
    }
    run("BEGIN; ALTER TABLE t RENAME TO former; CREATE TABLE t (id int PRIMARY KEY); COMMIT");
    bridge.fails_with("ADD TABLE t; then start again");
}

#[test]
fn the_rows_of_a_partition_with_a_short_life_leave_the_cache() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    let run = |statements: &str| shop.database.query(&format!("SET ROLE app; {statements}"));
    run("CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id)");
    let _bridge = shop.follow("key = 'user:{id}'\ntables.t = {}").running();
    let mut cache = shop.node.connect();
    for (name, end) in [("a", "DROP TABLE a"), ("b", "TRUNCATE b")] {
        cache.set("user:7", "absent");
        run(&format!(
            "CREATE TABLE {name} PARTITION OF t FOR VALUES IN (7); INSERT INTO t VALUES (7)"
        ));
        wait_for("the insert", || cache.get("user:7").is_none());
        cache.set("user:7", "present");
        run(end);
        wait_for("the prefix is deleted", || cache.get("user:7").is_none());
    }
}
