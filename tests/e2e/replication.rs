//! Replication between real processes: copies stay equal, roles change, replies wait for replicas,
//! and invalid connections are refused.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{await_complete_copy, await_equal, records, write_some};
use ringcache_test_support::text;

use crate::frames::{Frame, code};
use crate::ports::free_port;
use crate::server::{Directory, Server, send_signal};
use crate::wait::await_that;

const DOUBT: &str =
    "SERVER_ERROR write in doubt: done here, not confirmed by enough replicas in time";
const REPLICA: &str = "SERVER_ERROR this node is a replica: write to its primary";

/// A node's links of one kind: `replica` or `primary`.
fn links(node: &Server, kind: &str) -> Vec<serde_json::Value> {
    let links = node.status()["replication"]["links"].as_array().expect("links").clone();
    links.into_iter().filter(|link| link["link"] == kind).collect()
}

/// Goal: a write that waits for the only replica makes no other shard send its position.
#[test]
fn a_confirmed_write_costs_the_same_bytes_with_any_number_of_workers() {
    let [one, many] = ["1", "16"].map(|workers| {
        let primary = Server::primary(&["--replication-mode", "semi-sync", "-t", workers]);
        let replica = Server::replica_of(primary.replication_port(), &["-t", "1"]);
        await_complete_copy(&primary, &replica);
        let mut connection = primary.connect();
        await_that("writes are accepted", || connection.ask("set key 0 0 1\r\nx") == "STORED");
        let sent = || -> u64 {
            let bytes = primary.connect().stat("stats replication", "sent_bytes");
            bytes.expect("it is a primary").parse().expect("a number")
        };
        let before = sent();
        (0..1000).for_each(|key| connection.set(&format!("key{key}"), "x"));
        sent() - before
    });
    assert!(many < 2 * one, "{many} bytes with 16 workers, and {one} with one");
}

#[test]
fn replicas_are_equal_with_any_number_of_workers() {
    for (ours, theirs) in [("1", "1"), ("1", "3"), ("2", "1"), ("3", "2")] {
        let primary = Server::primary(&["-t", ours, "-I", "2m"]);
        let mut connection = primary.connect();
        write_some(&mut connection, 0, 2_000);
        let large = "x".repeat(1_500_000);
        assert_eq!(connection.ask(&format!("set large 0 0 {}\r\n{large}", large.len())), "STORED");
        let replica = Server::replica_of(primary.replication_port(), &["-t", theirs, "-I", "2m"]);
        await_equal(&primary, &replica);
        write_some(&mut connection, 1_000, 3_000);
        assert_eq!(connection.ask("delete large"), "DELETED");
        assert_eq!(connection.ask("set large2 5 0 5\r\nlarge"), "STORED");
        await_equal(&primary, &replica);
        let mut other = replica.connect();
        other.send("get large2\r\n");
        assert_eq!(other.receive_until(b"END\r\n"), b"VALUE large2 5 5\r\nlarge\r\nEND\r\n");
        assert_eq!(connection.ask("flush_all"), "OK");
        assert_eq!(connection.ask("set after 0 0 1\r\nx"), "STORED");
        await_equal(&primary, &replica);
        assert_eq!(records(&replica).len(), 1);
    }
}

#[test]
fn a_replica_answers_reads_and_refuses_every_write() {
    let primary = Server::primary(&[]);
    assert_eq!(primary.ask("set k 0 0 1\r\n5"), "STORED");
    let replica = Server::replica_of(primary.replication_port(), &[]);
    await_equal(&primary, &replica);
    let mut connection = replica.connect();
    for write in [
        "set k 0 0 1\r\nx",
        "add n 0 0 1\r\nx",
        "append k 0 0 1\r\nx",
        "cas k 0 0 1 1\r\nx",
        "delete k",
        "incr k 1",
        "touch k 0",
        "gat 0 k",
        "flush_all",
        "ms k 1\r\nx",
        "md k",
        "ma k",
        "mg k v T0",
        "mg k v T-1",
        "gat -1 k",
        "mg n N30",
    ] {
        assert_eq!(connection.ask(write), REPLICA, "{write}");
    }
    assert_eq!(connection.ask("mg k v"), "VA 1");
    assert_eq!(connection.receive(3), b"5\r\n");
    assert_eq!(records(&primary), records(&replica));
}

/// This must also work with different hash seeds, which assign keys to different shards.
#[test]
fn after_a_promotion_siblings_resume_without_a_full_copy() {
    for seeds in [["1", "1"], ["100", "200"]] {
        assert_siblings_resume(seeds);
    }
}

fn assert_siblings_resume(seeds: [&str; 2]) {
    let primary = Server::primary(&["-t", "2", "--hash-seed", "1"]);
    write_some(&mut primary.connect(), 0, 500);
    let [first, second] = seeds.map(|seed| {
        Server::replica_of(primary.replication_port(), &["-t", "2", "--hash-seed", seed])
    });
    await_equal(&primary, &first);
    await_equal(&primary, &second);
    // Full copies are not enough for the replicas to resume from each other. They need later writes
    // in common.
    write_some(&mut primary.connect(), 2_000, 100);
    await_equal(&primary, &first);
    await_equal(&primary, &second);
    drop(primary);
    first.control(&["promote"]);
    write_some(&mut first.connect(), 500, 200);
    second.control(&["replicate", &format!("127.0.0.1:{}", first.replication_port())]);
    await_equal(&first, &second);
    assert_eq!(second.ask("set x 0 0 1\r\nx"), REPLICA);
    for link in links(&first, "replica") {
        assert_eq!(
            (link["resumes"].as_u64(), &link["full_copies"]),
            (Some(1), &serde_json::json!({})),
            "{link}"
        );
    }
    assert!(first.stderr().contains("the role has changed role=\"primary\""));
}

#[test]
fn a_sibling_receives_old_records_that_were_restored_after_the_promotion() {
    let directory = Directory::create();
    let backup = directory.path().join("backup").display().to_string();
    let [primary, other] = [0; 2].map(|_| Server::primary(&["-t", "1"]));
    let [first, second] =
        [0; 2].map(|_| Server::replica_of(primary.replication_port(), &["-t", "1"]));
    primary.connect().set("key", "old");
    [&first, &second].into_iter().for_each(|replica| await_complete_copy(&primary, replica));
    // The version of the new value must lie between those of the primary's two writes.
    std::thread::sleep(Duration::from_millis(20));
    other.connect().set("key", "new");
    other.control(&["backup", &backup]);
    primary.connect().set("later", "x");
    [&first, &second].into_iter().for_each(|replica| await_equal(&primary, replica));
    drop(primary);
    first.control(&["promote"]);
    first.control(&["restore", &backup]);
    second.control(&["replicate", &format!("127.0.0.1:{}", first.replication_port())]);
    first.connect().set("last", "x");
    await_that("it follows", || second.connect().get("last").is_some());
    assert_eq!([&first, &second].map(|it| it.connect().get("key").unwrap()), ["new"; 2]);
}

#[test]
fn status_shows_lag_and_traffic() {
    let primary = Server::primary(&["-t", "2"]);
    let number = |node: &Server, name: &str| -> f64 {
        let value =
            node.connect().stat("stats replication", name).unwrap_or_else(|| panic!("no {name}"));
        value.parse().unwrap_or_else(|_| panic!("{name} is {value}"))
    };
    let replica = Server::replica_of(primary.replication_port(), &["-t", "1"]);
    write_some(&mut primary.connect(), 0, 500);
    await_equal(&primary, &replica);
    let lag = || {
        links(&primary, "replica")
            .iter()
            .filter_map(|link| link["lag_records"].as_u64())
            .sum::<u64>()
    };
    await_that("the lag is zero", || {
        lag() == 0 && links(&primary, "replica").iter().all(|link| link["lag_ms"] == 0)
    });
    replica.signal("STOP");
    for key in 0..100 {
        assert_eq!(primary.ask(&format!("set lag{key} 0 0 1\r\nx")), "STORED");
    }
    await_that("the lag is 100 records", || lag() == 100 && number(&primary, "lag_ms") > 0.0);
    assert!(number(&primary, "lag_records") > 0.0);
    replica.signal("CONT");
    await_that("the replica has caught up", || lag() == 0);
    assert!(number(&primary, "sent_bytes") > number(&primary, "record_bytes"));
    let amplification = number(&primary, "amplification");
    assert!((1.0..2.0).contains(&amplification), "{amplification}");
    assert!(
        number(&primary, "full_copies_new") >= 2.0 && number(&replica, "applied_records") >= 100.0
    );
    assert!(number(&primary, "lag_max_ms") >= number(&primary, "lag_p50_ms"));
    for (count, write) in ["set k 0 0 1\r\nx", "gat 0 k", "flush_all"].into_iter().enumerate() {
        assert_eq!(replica.ask(write), REPLICA);
        assert_eq!(number(&replica, "writes_refused"), count as f64 + 1.0, "{write}");
    }
    let (sent, records) = (number(&primary, "sent_bytes"), number(&primary, "record_bytes"));
    drop(replica);
    await_that("the links are closed", || number(&primary, "replicas") == 0.0);
    assert_eq!(number(&primary, "record_bytes"), records, "closed links are still counted");
    assert!(number(&primary, "sent_bytes") >= sent, "heartbeats can only add to this one");
}

/// Operators need the position to choose a replica for promotion, when all its links are closed.
#[test]
fn a_replica_reports_its_position_without_its_primary() {
    let primary = Server::primary(&["-t", "2"]);
    write_some(&mut primary.connect(), 0, 500);
    let replica = Server::replica_of(primary.replication_port(), &["-t", "1"]);
    await_equal(&primary, &replica);
    let number =
        |value: &serde_json::Value| value.as_str().and_then(|text| text.parse::<u64>().ok());
    let status = || replica.status()["replication"].clone();
    await_that("the copy of both shards is complete", || number(&status()["position"]).is_some());
    let before = number(&status()["position"]);
    drop(primary);
    await_that("the links are closed", || links(&replica, "primary").is_empty());
    let after = status();
    let positions = after["positions"].as_array().expect("by shard").iter().map(number);
    let positions: Vec<Option<u64>> = positions.collect();
    assert_eq!((positions.len(), positions.iter().min()), (2, Some(&number(&after["position"]))));
    assert!(number(&after["position"]) >= before, "{after} was {before:?}");
    assert!(after["follows"][0]["lag_ms"].is_u64(), "{after}");
    replica.control(&["promote"]);
    assert!(status()["position"].is_null(), "a primary follows nobody");
}

#[test]
fn a_demoted_primary_drops_writes_that_no_other_node_has() {
    let old = Server::primary(&[]);
    write_some(&mut old.connect(), 0, 300);
    let new = Server::replica_of(old.replication_port(), &[]);
    await_equal(&old, &new);
    new.control(&["promote"]);
    assert_eq!(old.ask("set lost 0 0 1\r\nx"), "STORED", "it is not demoted yet");
    assert_eq!(new.ask("set kept 0 0 1\r\nx"), "STORED");
    old.control(&["demote", "--of", &format!("127.0.0.1:{}", new.replication_port())]);
    await_equal(&new, &old);
    assert!(!records(&old).contains_key("lost"));
    assert!(records(&new).contains_key("kept"));
}

#[test]
fn an_interrupted_link_resumes_at_its_position() {
    let primary = Server::primary(&["-t", "2"]);
    let mut connection = primary.connect();
    write_some(&mut connection, 0, 3_000);
    let proxy = Proxy::start(primary.replication_port());
    let replica = Server::replica_of(proxy.port(), &["-t", "2"]);
    await_equal(&primary, &replica);
    await_that("the copy is complete", || !replica.status()["replication"]["position"].is_null());
    let sent = |kind: &str| -> u64 {
        links(&primary, "replica").iter().map(|link| link[kind].as_u64().expect("a number")).sum()
    };
    assert!(sent("record_bytes") > 500_000);
    proxy.cut();
    write_some(&mut connection, 10_000, 50);
    await_equal(&primary, &replica);
    assert_eq!(sent("resumes"), 2, "one for each shard");
    assert!(sent("record_bytes") < 100_000, "only what changed: {}", sent("record_bytes"));
}

#[test]
fn data_damaged_on_a_link_is_detected_and_repeated() {
    let primary = Server::primary(&["-t", "2"]);
    let proxy = Proxy::start(primary.replication_port());
    proxy.corrupt_every(40_000);
    let replica = Server::replica_of(proxy.port(), &["-t", "1"]);
    let mut connection = primary.connect();
    for round in 0..20 {
        write_some(&mut connection, round * 500, 700);
    }
    let large = "y".repeat(600_000);
    assert_eq!(connection.ask(&format!("set large 0 0 {}\r\n{large}", large.len())), "STORED");
    await_that("bits are flipped", || proxy.disturbed() > 20);
    proxy.corrupt_every(0);
    await_equal(&primary, &replica);
}

#[test]
fn semi_synchronous_replies_wait_for_a_replica_or_report_doubt() {
    let flags = ["--replication-mode", "semi-sync", "--sync-timeout-ms", "2000", "-t", "2"];
    let primary = Server::primary(&flags);
    let mut connection = primary.connect();
    let none = "SERVER_ERROR not enough replicas are connected: nothing was written";
    for key in 0..4 {
        assert_eq!(connection.ask(&format!("set k{key} 0 0 1\r\nx")), none);
    }
    let replica = Server::replica_of(primary.replication_port(), &["-t", "2"]);
    await_that("writes are acknowledged", || {
        (0..4).all(|key| primary.ask(&format!("set k{key} 0 0 1\r\nx")) == "STORED")
    });
    let mut batch = String::new();
    (0..500).for_each(|key| batch += &format!("set n{key} 0 0 1\r\nx\r\nget n{key}\r\n"));
    connection.send(&batch);
    let each = "STORED\r\nVALUE n0 0 1\r\nx\r\nEND\r\n";
    for key in 0..500 {
        let expected = each.replace("n0", &format!("n{key}"));
        assert_eq!(text(&connection.receive(expected.len())), expected);
    }
    assert_eq!(records(&primary), records(&replica), "acknowledged writes are on the replica");
    replica.signal("STOP");

    connection.send("set k0 0 0 1\r\ny\r\ngat 99 k1\r\ngat 99 none k2 none\r\ngat 99 none\r\n");
    for expected in [DOUBT, DOUBT, DOUBT, "END"] {
        assert_eq!(connection.receive_line().trim_end(), expected);
    }
    assert_eq!(
        connection.ask("incr missing 1"),
        "NOT_FOUND",
        "nothing was changed, nothing is in doubt"
    );
    replica.signal("CONT");
    await_that("writes are acknowledged again", || primary.ask("set k1 0 0 1\r\nz") == "STORED");
    await_equal(&primary, &replica);
}

/// A failover would bring the value back, although the client was told that it is gone.
#[test]
fn a_write_that_misses_after_a_delete_in_doubt_is_in_doubt_too() {
    let flags = ["--replication-mode", "semi-sync", "-t", "2", "--sync-timeout-ms", "50"];
    for (verb, value) in [("delete", ""), ("replace", " 0 0 1\r\ny")] {
        let primary = Server::primary(&flags);
        let replica = Server::replica_of(primary.replication_port(), &flags);
        let mut connection = primary.connect();
        // Some keys belong to the connection's own worker, and some to the other one.
        let keys = Vec::from_iter((0..6).map(|key| format!("k{key}")));
        await_that("writes are acknowledged", || {
            keys.iter().all(|key| connection.ask(&format!("set {key} 0 0 1\r\nx")) == "STORED")
        });
        replica.signal("STOP");
        for key in &keys {
            assert_eq!(connection.ask(&format!("delete {key}")), DOUBT);
            assert_eq!(connection.ask(&format!("{verb} {key}{value}")), DOUBT, "{verb} {key}");
        }
        replica.signal("CONT");
        await_that("the replica confirms the delete", || {
            connection.ask(&format!("{verb} k0{value}")).starts_with("NOT_")
        });
    }
}

/// Its reply is encoded before the outcome is known.
#[test]
fn a_read_with_a_touch_into_the_past_reports_doubt() {
    let flags = ["--replication-mode", "semi-sync", "-t", "2", "--replication-timeout-ms", "60000"];
    let primary = Server::primary(&flags);
    let replica = Server::replica_of(primary.replication_port(), &flags);
    let mut connection = primary.connect();
    await_that("writes are acknowledged", || {
        (0..8).all(|key| primary.ask(&format!("set n{key} 0 0 1\r\nx")) == "STORED")
    });
    assert_eq!(["mg n0 s T-1", "mg n0 s T-1"].map(|it| connection.ask(it)), ["HD s1", "EN"]);
    replica.signal("STOP");
    connection.send("gat -1 n1\r\nmn\r\nmg n2 v T-1\r\nmg n3\r\ngats -1 n4 n5\r\nmg n6 q T-1\r\n");
    for expected in [DOUBT, "MN", DOUBT, "HD", DOUBT, DOUBT] {
        assert_eq!(connection.receive_line().trim_end(), expected);
    }
    let (mut binary, past) = (primary.connect(), 1_000_000_000_u32.to_be_bytes());
    binary.send(Frame::request(code::GAT).extras(past).key("n7").bytes());
    binary.send(Frame::request(code::NOOP).bytes());
    let error = Frame::error(code::GAT, (0x86, DOUBT.trim_start_matches("SERVER_ERROR ")));
    for expected in [error.bytes(), Frame::response(code::NOOP).bytes()] {
        assert_eq!(binary.receive(expected.len()), expected);
    }
}

#[test]
fn no_acknowledged_write_is_lost_with_a_killed_primary() {
    for round in 0..5 {
        let primary = Server::primary(&["--replication-mode", "semi-sync", "-t", "2"]);
        let replica = Server::replica_of(primary.replication_port(), &["-t", "2"]);
        await_that("writes are acknowledged", || {
            (0..8).all(|key| primary.ask(&format!("set k{key} 0 0 1\r\nx")) == "STORED")
        });
        let mut connection = primary.connect();
        connection.set_timeouts(Duration::from_secs(2));
        let killer = std::thread::spawn({
            let pid = primary.pid().to_string();
            move || {
                std::thread::sleep(Duration::from_millis(20 + 13 * round));
                send_signal("KILL", pid);
            }
        });
        let mut acknowledged = Vec::new();
        for number in 0.. {
            if connection.try_send(format!("set n{number} 0 0 2\r\nab\r\n")).is_err()
                || connection.receive_until(b"\r\n") != b"STORED\r\n"
            {
                break;
            }
            acknowledged.push(format!("n{number}"));
        }
        killer.join().expect("the thread does not panic");
        replica.control(&["promote"]);
        let records = records(&replica);
        let lost: Vec<&String> =
            acknowledged.iter().filter(|key| !records.contains_key(*key)).collect();
        assert!(lost.is_empty(), "{} of {} are lost: {lost:?}", lost.len(), acknowledged.len());
    }
}

#[test]
fn invalid_replication_clients_are_refused() {
    let directory = crate::server::Directory::create();
    let secret = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).expect("the directory is writable");
        path.to_str().expect("UTF-8").to_owned()
    };
    let (right, wrong) = (secret("right", "open sesame\n"), secret("wrong", "open barley"));
    let primary = Server::primary(&["--replication-secret", &right]);
    assert_eq!(primary.ask("set k 0 0 1\r\nx"), "STORED");
    let port = primary.replication_port();
    for bytes in [&b"get k\r\n"[..], b"RINGLINK", &[0; 200], b""] {
        let mut stream =
            TcpStream::connect(("127.0.0.1", port)).expect("the server accepts connections");
        stream.write_all(bytes).expect("the socket accepts a few bytes");
        stream.shutdown(std::net::Shutdown::Write).expect("the connection is open");
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        assert!(answer.is_empty(), "{answer:?}");
    }
    let refused = Server::replica_of(port, &["--replication-secret", &wrong]);
    await_that("the log has the reason", || {
        refused.stderr().contains("does not have the same secret")
    });
    let without = Server::replica_of(port, &[]);
    await_that("the other log has the reason too", || {
        without.stderr().contains("does not have the same secret")
    });
    let good = Server::replica_of(port, &["--replication-secret", &right]);
    await_equal(&primary, &good);
    // A replica has no log to send, and says so to other replicas.
    let second = Server::replica_of(good.replication_port(), &["--replication-secret", &right]);
    await_that("the log has the reason", || {
        second.stderr().contains("the node is a replica itself")
    });
    // A server that accepts connections, but never replies.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let waiting = Server::replica_of(silent.local_addr().expect("the socket is bound").port(), &[]);
    assert_eq!(waiting.ask("get k"), "END");
    assert_eq!(primary.ask("set k 0 0 1\r\ny"), "STORED");
}

#[test]
fn nodes_that_follow_each_other_report_it_and_serve() {
    let ports = [free_port(), free_port()];
    let start = |own: usize| {
        let (port, of) = (ports[own].to_string(), format!("127.0.0.1:{}", ports[1 - own]));
        Server::verbose(&["--replication-port", &port, "--replica-of", &of])
    };
    let [one, other] = [start(0), start(1)];
    for node in [&one, &other] {
        await_that("the log has the reason", || {
            node.stderr().contains("the node is a replica itself")
        });
        assert_eq!(node.ask("mg k"), "EN");
        assert_eq!(node.ask("set k 0 0 1\r\ny"), REPLICA);
    }
    other.control(&["promote", "--force"]);
    assert_eq!(other.ask("set k 0 0 1\r\ny"), "STORED");
    await_equal(&other, &one);
}

#[test]
fn a_replica_with_less_memory_evicts_and_reports_it() {
    let primary = Server::primary(&["-t", "1"]);
    let replica = Server::replica_of(primary.replication_port(), &["-t", "1", "-m", "8"]);
    let value = "v".repeat(1_000);
    let sets: String =
        (0..20_000).map(|key| format!("set key{key} 0 0 1000 noreply\r\n{value}\r\n")).collect();
    let mut connection = primary.connect();
    connection.send(sets + "mn\r\n");
    assert_eq!(connection.receive_line(), "MN");
    await_that("the log reports evictions", || replica.stderr().contains("replica is evicting"));
    assert_eq!(records(&primary).len(), 20_000);
    let kept = records(&replica).len();
    assert!((1_000..10_000).contains(&kept), "{kept} records in 8 MiB");
}

/// Goal: a client that retries its writes gets no confirmation in the former mode.
#[test]
fn the_mode_of_a_promotion_applies_to_the_first_write() {
    let primary = Server::primary(&["-t", "1"]);
    primary.connect().set("key", "old");
    for _ in 0..10 {
        let replica = Server::replica_of(primary.replication_port(), &["-t", "1"]);
        await_complete_copy(&primary, &replica);
        let mut client = replica.connect();
        std::thread::scope(|scope| {
            let promoting = scope.spawn(|| replica.control(&["promote", "--mode", "semi-sync"]));
            while !promoting.is_finished() {
                let reply = client.ask("set key 0 0 3\r\nnew");
                assert!(reply.starts_with("SERVER_ERROR"), "{reply} without a replica");
            }
        });
    }
}

/// Goal: evicted values that the replica has received take little memory from live ones.
#[test]
fn a_full_primary_holds_nearly_as_many_records_as_a_single_node() {
    let flags = ["-t", "1", "-m", "64"];
    let single = Server::ringcached(&flags);
    let primary = Server::primary(&[&flags[..], &["--replication-mode", "semi-sync"]].concat());
    let _replica = Server::replica_of(primary.replication_port(), &flags);
    await_that("writes are accepted", || primary.ask("set key 0 0 1\r\nx") == "STORED");
    let [alone, replicated] = [&single, &primary].map(|node| {
        let (mut client, value) = (node.connect(), "x".repeat(40_000));
        (0..3_000).for_each(|key| client.set(&format!("key{key}"), &value));
        node.stat_number("curr_items")
    });
    assert!(replicated * 100 >= alone * 97, "{replicated} records, and {alone} without a replica");
}
