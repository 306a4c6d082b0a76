//! Fleets with leftovers, and new caches that are too small.

use std::collections::BTreeMap;

use ringcache_test_support::random::Random;
use ringcache_test_support::server::{Connection, Directory};
use rustix::process::Signal;

use super::{OldServer, READY, home, migrate, switch_over, urls};
use crate::harness::{Node, wait_for};

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

fn store(client: &mut Connection, keys: &[String], value: &str) {
    let set = |key| format!("set {key} 0 0 {} noreply\r\n{value}\r\n", value.len());
    client.send(String::from_iter(keys.iter().map(set)));
    assert_eq!(client.ask("mn"), "MN");
}

/// Counts the keys without using them.
fn present(client: &mut Connection, keys: &[String]) -> usize {
    client.send(String::from_iter(keys.iter().map(|key| format!("mg {key} u\r\n"))));
    keys.iter().filter(|_| client.receive_line() == "HD").count()
}

/// Clients of three full servers, which were two before, and of the new cache.
struct Clients {
    random: Random,
    old: Vec<Connection>,
    new: Connection,
    /// The latest value of each key.
    latest: BTreeMap<String, String>,
    /// What clients have in the new cache, which the bridge leaves alone.
    own: BTreeMap<String, String>,
}

impl Clients {
    fn write(&mut self, key: &str, server: Option<usize>) {
        let value = format!("{:4000}", self.random.next());
        server.map_or(&mut self.new, |at| &mut self.old[at]).set(key, &value);
        self.own.extend(server.is_none().then(|| (key.into(), value.clone())));
        self.latest.insert(key.into(), value);
    }

    fn use_old_servers(&mut self, keys: &[String], knows_hashing: bool) {
        let ejected = self.random.index(4);
        for _ in 0..150 {
            let key = self.random.pick(keys);
            let is_home = home(key, 3) != ejected;
            let server = if is_home { home(key, 3) } else { (ejected + 1) % 3 };
            if self.random.percent(70) {
                self.write(key, Some(server));
            } else if self.old[server].ask(&format!("delete {key}")) == "DELETED"
                || knows_hashing && is_home
            {
                // Any other delete leaves no trace, and the old fleet returns the value too.
                self.latest.remove(key);
            }
        }
        // A write to one side and a delete on the other have no order while a report is on its way.
        // The first barrier can overtake the keys of its own page.
        for server in [0, 1, 2, 0, 1, 2] {
            let candidates = std::iter::repeat_with(|| format!("barrier{}", self.random.next()));
            let key = candidates.into_iter().find(|key| home(key, 3) == server).unwrap();
            self.write(&key, Some(server));
            wait_for("the reports", || self.new.get(&key).is_some());
        }
    }

    fn use_new_cache(&mut self, keys: &[String]) {
        for _ in 0..40 {
            let key = self.random.pick(keys);
            self.write(key, None);
            if self.random.one_in(2) {
                self.new.ask(&format!("delete {key}"));
                (_, _) = (self.latest.remove(key), self.own.remove(key));
            }
        }
    }
}

/// `RINGCACHE_MIGRATION_SEEDS` runs more.
#[test]
fn no_replaced_or_deleted_value_returns() {
    let seeds = std::env::var("RINGCACHE_MIGRATION_SEEDS").map_or(4, |it| it.parse().unwrap());
    for seed in 0..seeds {
        let (folder, knows_hashing, keys) = (Directory::create(), seed % 2 == 0, keys("k", 900));
        let Some(old) = OldServer::fleet(&folder, 3, "-m 2") else { return };
        let node = Node::start(&folder, &["-t", "1", "-m", if seed % 4 < 2 { "64" } else { "2" }]);
        let (connections, (latest, own)) = (old.iter().map(OldServer::connect), Default::default());
        let mut clients = Clients {
            random: Random(seed),
            old: connections.collect(),
            new: node.connect(),
            latest,
            own,
        };
        keys.iter().for_each(|key| clients.write(key, Some(home(key, 2))));
        // Only the hashing shows that a key's single value is a leftover.
        clients.latest.retain(|key, _| home(key, 2) == home(key, 3));
        for key in keys.iter().step_by(1 + usize::from(knows_hashing)) {
            clients.write(key, Some(home(key, 3)));
        }
        let hashing = if knows_hashing { "gomemcache" } else { "none" };
        let flags =
            format!("--client-hashing {hashing} --check-every 1 --leave-behind duplicates,no-room");
        let mut bridge = migrate(&folder, &urls(&old), &node, &flags);
        bridge.process.wait_for_log(READY);
        for _ in 0..6 {
            clients.use_old_servers(&keys, knows_hashing);
            clients.use_new_cache(&keys);
        }
        switch_over(bridge).succeeds();
        assert_ne!(clients.old[0].stat("stats", "evictions").unwrap(), "0");
        let mut copies = 0;
        for (key, value) in keys.iter().zip(clients.new.get_all(keys.clone())) {
            if value.is_some() && value.as_ref() != clients.own.get(key) {
                assert!(value.as_ref() == clients.latest.get(key), "seed {seed}: {key} is old");
                copies += 1;
            }
        }
        assert!(copies > 150, "seed {seed}: {copies} copies");
    }
}

#[test]
fn a_report_or_the_hashing_decides_between_servers() {
    let (folder, keys) = (Directory::create(), keys("k", 600));
    let Some(old) = OldServer::fleet(&folder, 3, "-m 64") else { return };
    let mut sources = Vec::from_iter(old.iter().map(OldServer::connect));
    keys.iter().for_each(|key| sources[home(key, 3)].set(key, "current"));
    keys[..2].iter().for_each(|key| sources[(home(key, 3) + 1) % 3].set(key, "old"));
    let (node, from) = (Node::start(&folder, &[]), urls(&old));
    let run = |flags| migrate(&folder, &from, &node, flags);
    let mut bridge = run("--client-hashing none");
    bridge.process.wait_for_log(READY);
    assert_eq!(present(&mut node.connect(), &keys), 598);
    sources[home("k0", 3)].set("k0", "newest");
    switch_over(bridge).fails_with("ERROR 1 key left behind");
    assert_eq!(["k0", "k1"].map(|key| node.connect().get(key)), [Some("newest".into()), None]);
    run("--once --client-hashing gomemcache").succeeds();
    assert_eq!(node.connect().get("k1").as_deref(), Some("current"));
    run("--verify --client-hashing gomemcache").succeeds();
    // The library is recognized, also in another order, so a leftover is not taken for the value.
    sources[home("k1", 3)].ask("delete k1");
    let (rotated, empty) =
        (format!("{} {}", urls(&old[1..]), old[0].url), Node::start(&folder, &[]));
    migrate(&folder, &rotated, &empty, "--once").fails_with("--leave-behind duplicates");
    assert_eq!((present(&mut empty.connect(), &keys), empty.connect().get("k1")), (599, None));
    run("--once --client-hashing dalli").fails_with("--leave-behind misplaced");
}

#[test]
fn the_keys_of_a_second_client_are_copied_or_fail_the_migration() {
    let folder = Directory::create();
    let pages = keys("page:", 3000);
    let Some(old) = OldServer::fleet(&folder, 3, "-m 64") else { return };
    let mut sources = Vec::from_iter(old.iter().map(OldServer::connect));
    pages.iter().for_each(|key| sources[home(key, 3)].set(key, "1"));
    // One client lists only one server, and another has the prefix of the first.
    let others = [keys("session:", 60), keys("page:x", 30)].concat();
    store(&mut sources[1], &others, "1");
    let node = Node::start(&folder, &[]);
    let run = |flags: &str| migrate(&folder, &urls(&old), &node, flags);
    let strays =
        |prefix| others.iter().filter(|key| key.starts_with(prefix) && home(key, 3) != 1).count();
    let advice =
        format!("{} `session:*`, {} `page:*`. If a second", strays("session:"), strays("page:"));
    for flags in
        ["--once", "--once --client-hashing gomemcache", "--verify --client-hashing gomemcache"]
    {
        run(&format!("{flags} --leave-behind duplicates")).fails_with(&advice);
    }
    run("--once --client-hashing none --prefix session: page:x").succeeds();
    run("--once --exclude-prefix session: page:x").succeeds();
    assert_eq!(present(&mut node.connect(), &others), others.len());
}

#[test]
fn a_switch_without_a_pause_follows_deletes_and_warns_of_counters() {
    let folder = Directory::create();
    let Some(old) = OldServer::memcached(&folder) else { return };
    let node = Node::start(&folder, &[]);
    let mut source = old.connect();
    source.ask("ms session 1 T5000\r\n1");
    source.set("version", "1");
    let mut bridge = migrate(&folder, &old.url, &node, "--check-every 3600");
    bridge.process.wait_for_log(READY);
    assert!(!bridge.process.log().contains("not safe"));
    assert_eq!(node.connect().ask("touch session 9000"), "TOUCHED");
    source.ask("delete session");
    source.ask("incr version 1");
    bridge
        .process
        .wait_for_log("not safe for this traffic: the old servers do not report counters");
    switch_over(bridge).succeeds();
    assert_eq!(node.connect().get("session"), None);
}

#[test]
fn copies_evict_neither_keys_in_use_nor_the_records_of_clients() {
    let (folder, value) = (Directory::create(), "x".repeat(4000));
    let Some(old) = OldServer::memcached(&folder) else { return };
    let (all, own, later) = (keys("k", 12_000), keys("own", 300), keys("later", 1000));
    let in_use = Vec::from_iter(all.iter().step_by(20).cloned());
    store(&mut old.connect(), &all, &value);
    (0..3).for_each(|_| drop(old.connect().get_all(in_use.clone())));
    let nodes = Node::cluster_of(
        4,
        &folder,
        "a secret that only these tests use",
        &["-m", "8", "--replicas", "1"],
    );
    let mut target = nodes[0].connect();
    store(&mut target, &own, &value);
    for _ in 0..2 {
        migrate(&folder, &old.url, &nodes[0], "--once --leave-behind no-room").succeeds();
        store(&mut target, &later, &value);
        let kept = [&in_use, &own].map(|keys| present(&mut target, keys) * 100 / keys.len());
        assert!(kept[0] >= 97 && kept[1] >= 97, "{kept:?} %");
    }
}

#[test]
fn a_switch_over_reads_only_what_has_changed() {
    let folder = Directory::create();
    let Some(old) = OldServer::fleet(&folder, 4, "-m 64") else { return };
    old.iter().for_each(|it| store(&mut it.connect(), &keys(&format!("{}:", it.port), 500), "1"));
    let node = Node::start(&folder, &[]);
    let mut bridge = migrate(&folder, &urls(&old), &node, "--check-every 3600");
    bridge.process.wait_for_log("would pause the writes");
    let hits = || {
        [old[0].connect(), node.connect()]
            .map(|mut it| it.stat("stats", "get_hits").unwrap().parse::<u64>().unwrap())
    };
    let (before, key) = (hits(), format!("{}:0", old[0].port));
    old[0].connect().ask(&format!("incr {key} 1"));
    switch_over(bridge).succeeds();
    // A dump can skip a key that memcached has locked, which is then read too.
    let after = hits();
    assert!((0..2).all(|side| (2..10).contains(&(after[side] - before[side]))), "{after:?}");
    assert_eq!(node.connect().get(&key).as_deref(), Some("2"));
}

#[test]
fn a_verification_tells_lagging_counters_from_a_stuck_migration() {
    let folder = Directory::create();
    let Some(old) = OldServer::memcached(&folder) else { return };
    let (node, mut source) = (Node::start(&folder, &[]), old.connect());
    source.set("visits", "1000000");
    let mut bridge = migrate(&folder, &old.url, &node, "--check-every 1");
    bridge.process.wait_for_log(READY);
    bridge.process.signal(Signal::STOP);
    source.ask("incr visits 1");
    migrate(&folder, &old.url, &node, "--verify --check-every 1").fails_with("1 keys differ");
    let mut verification = migrate(&folder, &old.url, &node, "--verify");
    verification.process.wait_for_log("waiting up to");
    bridge.process.signal(Signal::CONT);
    wait_for("the verdict", || {
        source.ask("incr visits 1");
        !verification.process.is_running()
    });
    verification.succeeds();
}
