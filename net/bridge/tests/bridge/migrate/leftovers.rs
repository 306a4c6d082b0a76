//! A migration succeeds only if it is complete, or if the user has accepted what it leaves behind.

use std::io::{Read, Write};
use std::net::TcpStream;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::{Connection, Directory};

use super::{OldServer, READY, migrate, switch_over};
use crate::harness::{Bridge, Node, millis, wait_for};

fn send(client: &mut Connection, requests: &str) {
    for request in requests.split(';') {
        let reply = client.ask(request);
        assert!(!reply.starts_with('-'), "{request}: {reply}");
    }
}

/// The reply to a Redis command that returns one string.
fn text(client: &mut Connection, request: &str) -> String {
    client.send(format!("{request}\r\nPING\r\n").as_bytes());
    std::iter::repeat_with(|| client.try_receive_line().unwrap())
        .take_while(|line| line != "+PONG")
        .collect()
}

/// Waits for a failure with all `texts` in the output. Returns the flag that its last line names.
#[track_caller]
fn remedy(mut bridge: Bridge, texts: &[&str]) -> String {
    assert_eq!(bridge.process.wait().code(), Some(1));
    let log = bridge.process.log();
    texts.iter().for_each(|text| assert!(log.contains(text), "`{text}` is not in {log}"));
    log.rsplit_once("accept that with ").unwrap().1.trim().to_owned()
}

#[test]
fn every_key_that_stays_in_redis_is_counted() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "") else { return };
    let (node, mut source) = (Node::start(&folder, &[]), Connection::to_port(old.port));
    let long = "k".repeat(251);
    send(&mut source, &format!(r#"SET a 1;SET empty "";SET {long} 1;HSET h a 1;SADD s 1"#));
    send(&mut source, "SET late 1 EX 3000000000;SETRANGE large 2000000 x;SELECT 3;SET b 1;SET a 2");
    let run = |from: &str, flags: &str| migrate(&folder, from, &node, flags);
    let texts = [
        "2 keys left behind: add database 3 to --from",
        "2 keys left behind: only strings",
        "1 key left behind: the value is too large",
        "1 key left behind: a key has 1 to 250 bytes",
        "6 keys left behind",
    ];
    let flag = remedy(run(&old.url, "--once"), &texts);
    assert_eq!(flag, "--leave-behind large-values,long-keys,other-databases,other-types");
    assert_eq!(["empty", "late"].map(|key| node.connect().get(key).unwrap()), ["", "1"]);
    assert_eq!(remedy(run(&old.url, "--verify"), &texts), flag);
    assert_eq!(remedy(switch_over(run(&old.url, "")), &texts), flag);
    run(&old.url, "--once --leave-behind other-types").fails_with("4 keys left behind");
    run(&old.url, &format!("--verify {flag}")).succeeds();

    // Without INFO and GETRANGE, the result is the same.
    send(&mut source, "ACL SETUSER plain on >p ~* +@all -@dangerous -getrange");
    let plain = old.url.replace("//", "//plain:p@");
    assert_eq!(remedy(run(&plain, "--verify"), &texts), flag);
    send(&mut source, "ACL SETUSER plain -select");
    remedy(run(&plain, "--verify --prefix a"), &["the other databases are unknown: allow INFO"]);
    send(&mut source, "ACL SETUSER plain +info");
    remedy(run(&plain, "--verify --prefix a"), &["add database 3"]);

    let both = format!("{0} {0}/3", old.url);
    let texts = ["1 key left behind: another server or database has a different value"];
    assert_eq!(remedy(run(&both, "--once --prefix a b"), &texts), "--leave-behind duplicates");
    assert_eq!(node.connect().get("a"), None);
    send(&mut source, "SELECT 0;DEL a");
    run(&both, "--once --prefix a b").succeeds();
    assert_eq!(["a", "b"].map(|key| node.connect().get(key).unwrap()), ["2", "1"]);
    let roomy = Node::start(&folder, &["-I", "4m"]);
    let log = migrate(&folder, &both, &roomy, "--once --prefix large --max-value-size 3000000");
    assert!(log.succeeds().contains("0 equal, 1 copied"));
}

#[test]
fn records_from_before_a_rollback_fail_the_next_migration() {
    let folder = Directory::create();
    let Some(mut old) = OldServer::memcached(&folder) else { return };
    let node = Node::start(&folder, &[]);
    let url = old.url.clone();
    let run = |flags: &str| migrate(&folder, &url, &node, flags);
    old.connect().set("key", "copied");
    run("--once").succeeds();
    node.connect().set("key", "written after the switch");
    // Longer than the tolerance for clocks, which count whole seconds.
    std::thread::sleep(millis(5500));
    assert!(run("--once").succeeds().contains("that state may be stale"));

    let texts = ["1 key left behind: the new cache has a different value from before"];
    assert_eq!(old.connect().ask("flush_all"), "OK");
    // memcached may also flush what is written in the same second.
    std::thread::sleep(millis(2000));
    old.connect().set("key", "written after the rollback");
    for flags in ["--once", "--verify"] {
        assert_eq!(remedy(run(flags), &texts), "--leave-behind stale-records");
    }
    old.process.kill();
    let old = old.ready();
    old.connect().set("key", "written after the restart");
    remedy(switch_over(run("")), &texts);

    assert_eq!(node.connect().ask("flush_all"), "OK");
    run("--once").succeeds();
    assert_eq!(node.connect().get("key").as_deref(), Some("written after the restart"));
}

#[test]
fn every_primary_of_a_redis_cluster_is_needed() {
    let (folder, buses) = (Directory::create(), [free_port(), free_port()]);
    let start = |bus| {
        let flags =
            format!("--cluster-enabled yes --cluster-port {bus} --cluster-config-file {bus}");
        OldServer::redis(&folder, &flags)
    };
    let [Some(one), Some(other)] = buses.map(start) else { return };
    let mut clients = [one.port, other.port].map(Connection::to_port);
    send(&mut clients[1], "CLUSTER ADDSLOTSRANGE 8192 16383");
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", other.port, buses[1]);
    send(&mut clients[0], &format!("CLUSTER ADDSLOTSRANGE 0 8191;{meet}"));
    for (client, request) in clients.iter_mut().zip(["SET b 1", "MSET a 1 {a}2 2"]) {
        wait_for("the cluster", || client.ask(request) == "+OK");
    }
    let node = Node::start(&folder, &[]);
    let run = |from: &str, flags: &str| migrate(&folder, from, &node, flags);
    let text = format!("{}: 2 keys left behind: add this primary", other.port);
    let flag = remedy(run(&one.url, "--once"), &[&text]);
    assert_eq!(remedy(run(&one.url, "--verify"), &[&text]), flag);
    run(&one.url, &format!("--verify {flag}")).succeeds();
    // A primary is recognized under any address.
    run(&format!("{} redis://localhost:{}", one.url, other.port), "--once").succeeds();
    assert_eq!(node.connect().get("{a}2").as_deref(), Some("2"));
    send(&mut clients[0], "ACL SETUSER default -cluster");
    remedy(run(&one.url, "--verify"), &["allow CLUSTER NODES"]);
}

#[test]
fn the_keys_of_a_resynchronization_are_copied() {
    let folder = Directory::create();
    let start = |name| {
        OldServer::redis(&folder, &format!("--repl-diskless-sync-delay 0 --dbfilename {name}"))
    };
    let [Some(mut primary), Some(replica)] = ["primary", "replica"].map(start) else { return };
    let (node, mut source) = (Node::start(&folder, &[]), Connection::to_port(replica.port));
    send(&mut Connection::to_port(primary.port), "SET new 1");
    send(&mut source, "SET old 1");
    let mut bridge = migrate(&folder, &replica.url, &node, "--check-every 3600");
    bridge.process.wait_for_log(READY);
    send(&mut source, &format!("REPLICAOF 127.0.0.1 {}", primary.port));
    let mut target = node.connect();
    wait_for("the new keys", || target.get("new").is_some() && target.get("old").is_none());

    primary.process.kill();
    wait_for("the lost link", || text(&mut source, "INFO").contains("master_link_status:down"));
    let verification = migrate(&folder, &replica.url, &node, "--verify");
    assert_eq!(remedy(verification, &["no link to its primary"]), "--leave-behind lost-changes");
}

#[test]
fn a_switch_over_finds_unreported_keys_and_keeps_the_deletes_of_clients() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "") else { return };
    let (node, mut source) = (Node::start(&folder, &[]), Connection::to_port(old.port));
    send(&mut source, "SET a 1;SELECT 1;SET a 1;SET b 2");
    let flags = "--check-every 3600 --leave-behind other-databases";
    let mut bridge = migrate(&folder, &old.url, &node, flags);
    bridge.process.wait_for_log(READY);
    send(&mut source, "SWAPDB 0 1");
    assert_eq!(node.connect().ask("md a"), "HD");
    switch_over(bridge).succeeds();
    assert_eq!(["a", "b"].map(|key| node.connect().get(key)), [None, Some("2".into())]);
}

#[test]
fn a_restarted_cache_is_filled_again_and_a_flushed_one_is_reported() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "") else { return };
    let mut node = Node::start(&folder, &[]);
    send(&mut old.connect(), "SET a 1");
    let mut bridge = migrate(&folder, &old.url, &node, "--check-every 1");
    bridge.process.wait_for_log(READY);
    node.restart();
    wait_for("the second copy", || bridge.process.log().matches(READY).count() == 2);
    node.wait_for_value("a", Some("1"));
    assert_eq!(node.connect().ask("flush_all"), "OK");
    assert_eq!(remedy(switch_over(bridge), &["1 key left behind"]), "--leave-behind no-room");
}

#[test]
fn a_switch_over_fails_while_reports_are_being_lost() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "") else { return };
    let (node, mut source) = (Node::start(&folder, &[]), Connection::to_port(old.port));
    send(&mut source, "SET a 1;SELECT 1");
    let mut bridge = switch_over(migrate(&folder, &old.url, &node, "--rate 8"));
    // The report of a flush names no database, so each one is a gap.
    while bridge.process.is_running() {
        send(&mut source, "FLUSHDB");
        std::thread::sleep(millis(2));
    }
    assert_eq!(remedy(bridge, &["stop its writes"]), "--leave-behind lost-changes");
    switch_over(migrate(&folder, &old.url, &node, "")).succeeds();
}

#[test]
fn a_cache_that_is_too_small_fails_the_migration() {
    let folder = Directory::create();
    let Some(old) = OldServer::memcached(&folder) else { return };
    let mut source = Connection::to_port(old.port);
    (0..300).for_each(|key| source.set(&key.to_string(), vec![b'x'; 100_000]));
    for flags in [&["-m", "16"][..], &["-m", "16", "-M"]] {
        let node = Node::start(&folder, flags);
        let run = |flags: &str| migrate(&folder, &old.url, &node, flags);
        let mut bridge = run("--once");
        bridge.process.wait();
        let copies = node.connect().get_all((0..300).map(|key| key.to_string()));
        let lost = copies.iter().filter(|copy| copy.is_none()).count();
        let flag = remedy(bridge, &[&format!("{lost} keys left behind"), "raise its -m"]);
        run("--verify").fails_with(&format!("{lost} keys differ"));
        run(&format!("--once {flag}")).succeeds();
        if !flags.contains(&"-M") {
            run(&format!("--verify {flag}")).succeeds();
        }
    }
    migrate(&folder, &old.url, &Node::start(&folder, &[]), "--once").succeeds();
}

#[test]
fn a_cache_that_forbids_dumps_is_filled() {
    let folder = Directory::create();
    let Some(old) = OldServer::memcached(&folder) else { return };
    let (node, mut source) =
        (Node::start(&folder, &["--disable-admin"]), Connection::to_port(old.port));
    source.set("early", "1");
    let mut bridge = migrate(&folder, &old.url, &node, "--check-every 3600");
    bridge.process.wait_for_log("forbids dumps");
    bridge.process.wait_for_log(READY);
    source.set("late", "1");
    let mut target = node.connect();
    wait_for("the copies", || target.get("early").is_some() && target.get("late").is_some());
    // memcached does not report this.
    assert_eq!(source.ask("flush_all"), "OK");
    switch_over(bridge).succeeds();
    assert_eq!(["early", "late"].map(|key| target.get(key)), [None, None]);

    target.set("own", "1");
    let flag = remedy(migrate(&folder, &old.url, &node, "--once"), &["from an earlier run"]);
    migrate(&folder, &old.url, &node, &format!("--once {flag}")).succeeds();
}

#[test]
fn keys_of_the_binary_protocol_are_copied_and_progress_is_shown() {
    let folder = Directory::create();
    let Some(old) = OldServer::memcached(&folder) else { return };
    let mut source = TcpStream::connect(("127.0.0.1", old.port)).unwrap();
    let keys: [&[u8]; 5] = [b"a c", b"YQ== b", b"x\r\nEN", b"y\nEND\n", b"\0\xff%20"];
    for key in keys.into_iter().chain([&[b' '; 187][..]]) {
        let (mut set, length) = ([0; 32], key.len() as u8);
        (set[0], set[1], set[3], set[4], set[11]) = (0x80, 1, length, 8, length + 9);
        source.write_all(&[&set, key, b"v"].concat()).unwrap();
        source.read_exact(&mut [0; 24]).unwrap();
    }
    let node = Node::start(&folder, &[]);
    let texts = ["5 copied", "1 key left behind", " of 6 keys), about ", "% ("];
    remedy(migrate(&folder, &old.url, &node, "--once --rate 4"), &texts);
    for key in ["YSBj", "WVE9PSBi", "eA0KRU4=", "eQpFTkQK", "AP8lMjA="] {
        assert_eq!(node.connect().get(&format!("{key} b")).as_deref(), Some("v"), "{key}");
    }
}

#[test]
fn a_password_in_a_variable_needs_no_encoding() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "--requirepass a/b+@#?%41") else { return };
    let node = Node::start(&folder, &[]);
    let run = |password: &str| {
        let (mut command, from) = (Bridge::command(), old.url.replace("//", "//:${SECRET}@"));
        command.args(["migrate", "--once", "--from", &from, "--to", &node.address().to_string()]);
        command.env("SECRET", password);
        Bridge { process: Process::spawn(folder.path(), command) }
    };
    run("a/b+@#?%41").fails_with("write % as %25");
    run("a/b+@#?%2541").succeeds();
}
