//! Measurements with PostgreSQL (docs/benchmarks.md). They print figures, and assert no time.

use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::harness::{Bridge, DEADLINE, Database, millis};
use crate::postgres::{INVALIDATE, Shop};
use crate::sql::load;

const ROWS: &str = "SET ROLE app; CREATE TABLE people AS
    SELECT id, md5(id::text) AS name, 'user' || id || '@example.com' AS email,
           (id * 0.37)::numeric(12, 2) AS balance, now() - id * interval '1 s' AS created
    FROM generate_series(1, 1000000) id;
    ALTER TABLE people ADD PRIMARY KEY (id); VACUUM (FREEZE, ANALYZE) people; RESET ROLE; \
    CHECKPOINT";

/// Queries, each with further settings.
const LOADS: [(&str, &str); 5] = [
    ("SELECT * FROM people", ""),
    ("SELECT * FROM people", ", split_by = 'id'"),
    ("SELECT id, row_to_json(people) AS json FROM people", ", value = '{json}'"),
    ("SELECT id, row_to_json(people) AS json FROM people", ", value = '{json}', split_by = 'id'"),
    ("SELECT id, name FROM people", ", value = '{name}'"),
];

fn seconds(command: &mut Command) -> f64 {
    let started = Instant::now();
    assert!(command.stdout(Stdio::null()).output().unwrap().status.success());
    started.elapsed().as_secs_f64()
}

#[test]
#[ignore = "a measurement"]
fn a_million_rows_compared_with_copy() {
    let Some(mut shop) = Database::postgres().map(Shop::new) else { return };
    shop.database.query(ROWS);
    for (query, more) in LOADS {
        let settings = format!("query = '{query}', key = 'user:{{id}}'{more}");
        let config = load(&shop.database, &settings, &shop.node.as_target());
        let mut bridge = Bridge::command();
        bridge.arg("run").arg(shop.folder.write("load.toml", config));
        let mut runs = [(); 5].map(|()| {
            shop.node.restart();
            let copy = seconds(shop.database.client().arg(format!("-cCOPY ({query}) TO STDOUT")));
            let empty = seconds(&mut bridge);
            assert!(
                ["user:1", "user:1000000"].iter().all(|key| shop.node.connect().get(key).is_some())
            );
            (copy / empty, copy, empty)
        });
        runs.sort_by(|one, other| one.0.total_cmp(&other.0));
        let ([(min, ..), _, (ratio, copy, empty), _, (max, ..)], again) =
            (runs, seconds(&mut bridge));
        println!("{query}{more}\n  COPY {copy:.2} s, bridge {empty:.2} s, again {again:.2} s");
        println!("  ratio {ratio:.2} ({min:.2} to {max:.2})");
    }
}

/// A latency starts when its change is due, so it includes the statement and its commit.
#[test]
#[ignore = "a measurement"]
fn latency_of_a_thousand_invalidations_per_second() {
    let database = Database::postgres_with("wal_level = logical\nfsync = on");
    let Some(shop) = database.map(Shop::new) else { return };
    let (ids, mut client) = (100..20_100_u64, shop.node.connect());
    ids.clone().for_each(|id| client.set(&format!("user:{id}"), "old"));
    let _bridge = shop.follow(INVALIDATE).running();
    let mut writers = [(); 8].map(|()| shop.database.session());
    writers.iter_mut().for_each(|writer| drop(writer.query("")));
    let (sender, changes) = mpsc::channel::<(u64, Instant)>();
    let observer = std::thread::spawn(move || {
        let wait = |(id, due): (u64, Instant)| {
            while client.get(&format!("user:{id}")).is_some() {
                assert!(due.elapsed() < DEADLINE);
                std::thread::sleep(millis(1) / 5);
            }
            due.elapsed()
        };
        changes.into_iter().map(wait).collect::<Vec<Duration>>()
    });
    let started = Instant::now();
    for id in ids {
        let due = started + millis(id);
        std::thread::sleep(due - Instant::now());
        writers[id as usize % 8].start(&format!("INSERT INTO users VALUES ({id})"));
        sender.send((id, due)).unwrap();
    }
    drop(sender);
    let mut latencies = observer.join().unwrap();
    latencies.sort();
    let [p50, p99, max] = [50, 99, 100].map(|rank| latencies[latencies.len() * rank / 100 - 1]);
    println!("p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}");
}
