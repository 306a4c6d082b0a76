//! `postgres-changes` with odd and with huge rows.

use crate::harness::{Bridge, Database, wait_for};
use crate::postgres::{INVALIDATE, REFRESH, Shop, follow};

const MEMORY_MIB_MAX: u64 = 128;

#[test]
fn odd_rows_leave_no_key_stale() {
    Database::each_postgres("", |database| {
        let shop = Shop::new(database);
        null_value(&shop);
        large_rows(&shop, 20, 2);
        odd_bytes(&shop, "SQL_ASCII", r"\303\251");
        odd_bytes(&shop, "WIN1252", r"\351");
    });
}

#[test]
#[ignore = "moves several GB"]
fn memory_is_bounded() {
    let Some(shop) = Database::postgres().map(Shop::new) else { return };
    large_rows(&shop, 1000, 250);
    shop.reset();
    let rule = format!("{INVALIDATE}\ntables.teams = 'SELECT generate_series(4, {{id}}) AS id'");
    let bridge = shop.follow(&rule).running();
    shop.fill();
    shop.expect("INSERT INTO users SELECT generate_series(10000, 1009999)", "old old old");
    shop.expect("INSERT INTO teams VALUES (499000)", "old old old");
    shop.expect("INSERT INTO teams VALUES (2000000)", "- - -");
    assert_bounded(&bridge);
}

fn assert_bounded(bridge: &Bridge) {
    let peak = bridge.process.peak_mib().unwrap();
    println!("peak memory: {peak} MiB");
    assert!(peak <= MEMORY_MIB_MAX);
}

fn null_value(shop: &Shop) {
    let bridge = shop.follow(REFRESH).running();
    shop.fill();
    shop.database.query(
        "BEGIN; UPDATE users SET name = CASE WHEN id > 1 THEN 'new' END;
         INSERT INTO users SELECT generate_series(1000, 1999), 'new'; COMMIT",
    );
    bridge.fails_with("key user:1: `name` is NULL");
    assert_eq!(shop.values(), "- new new");
    assert!(shop.node.connect().get("user:1999").is_some());
    shop.follow(REFRESH).fails_with("is NULL");
    shop.database.query("UPDATE users SET name = 'Ada' WHERE id = 1");
    let _bridge = shop.follow(REFRESH).running();
    shop.expect("DELETE FROM users WHERE id > 3", "Ada new new");
}

/// Refreshes `count` values of 1 MB, and then a row of `huge_mb`.
fn large_rows(shop: &Shop, count: usize, huge_mb: usize) {
    shop.reset();
    shop.database.query("ALTER TABLE users REPLICA IDENTITY FULL");
    let config = follow(&shop.database, REFRESH, &(shop.node.as_target() + "\non_error = 'skip'"));
    let bridge = Bridge::start(&shop.folder, &config).running();
    shop.fill();
    // Small values first, so that the bridge asks for many at once.
    let insert = format!(
        "INSERT INTO users SELECT generate_series(1000, 1999), 'x';
         INSERT INTO users SELECT 2000 + generate_series(1, {count}), repeat('x', 1000000)"
    );
    shop.expect(&insert, "old old old");
    for id in count.saturating_sub(20)..count {
        let value = shop.node.connect().get(&format!("user:{}", 2001 + id));
        assert_eq!(value.map(|value| value.len()), Some(1_000_000));
    }
    let huge = format!("UPDATE users SET name = repeat('x', {huge_mb}000000) WHERE id = 1");
    shop.expect(&huge, "- old old");
    shop.expect("UPDATE users SET name = 'small' WHERE id = 1", "small old old");
    assert_bounded(&bridge);
}

/// `accent` is `é` as the database stores it. The byte 0x81 has no equivalent in UTF-8.
fn odd_bytes(shop: &Shop, encoding: &str, accent: &str) {
    shop.reset();
    let name = encoding.to_lowercase();
    let mut session = shop.database.session();
    session.query(&format!(
        "CREATE DATABASE {name} OWNER app ENCODING '{encoding}' TEMPLATE template0;\n\\c {name}
         SET client_encoding = 'UTF8'; SET ROLE app;
         CREATE TABLE users (clé text PRIMARY KEY, name text)"
    ));
    let rule = "key = 'user:{id}'\ntables.users = { id = 'clé' }";
    let config = follow(&shop.database, rule, &shop.node.as_target());
    let _bridge =
        Bridge::start(&shop.folder, &config.replace("/shop", &format!("/{name}"))).running();
    let mut cache = shop.node.connect();
    cache.set("user:zoé", "old");
    shop.fill();
    session.query(&format!(r"INSERT INTO users VALUES ('1', E'\201'), (E'zo{accent}', '')"));
    wait_for("the key with an accent", || cache.get("user:zoé").is_none());
    shop.expect("", "- old old");
    session.query(r"INSERT INTO users VALUES (E'\201', ''), ('2', '')");
    wait_for("the change after an odd key", || cache.get("user:2").is_none());
}
