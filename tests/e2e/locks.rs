//! Locks with fencing tokens, as clients see them.

mod failures;

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::text;

use crate::frames::{Frame, code, status};
use crate::server::{Connection, Server};
use crate::upstream::exchange;
use crate::wait::await_that;

const FLAGS: [&str; 6] = ["--lock-prefix", "lock:", "-t", "2", "-m", "16"];

fn formed(count: usize, flags: &[&str]) -> Cluster {
    let nodes = Cluster::formed(count, &[&FLAGS[..], flags].concat());
    await_granted(&mut nodes.node(0).connect(), "lock:first", 1);
    nodes
}

/// Enough keys to reach every worker of every node.
fn keys(name: &str) -> Vec<String> {
    (0..24).map(|number| format!("lock:{name}{number}")).collect()
}

/// The token of a new lock, or the reply.
fn acquire(client: &mut Connection, key: &str, seconds: u32) -> Result<u64, String> {
    let reply = client.ask(&format!("ms {key} 3 ME T{seconds} c\r\nann"));
    reply.strip_prefix("HD c").map(|token| token.parse().expect("a number")).ok_or(reply)
}

fn await_granted(client: &mut Connection, key: &str, seconds: u32) -> u64 {
    crate::wait::await_some("the lock is granted", || acquire(client, key, seconds).ok())
}

fn renew(client: &mut Connection, key: &str, token: u64) -> String {
    client.ask(&format!("ms {key} 3 C{token} T30\r\nann"))
}

fn look(client: &mut Connection, key: &str) -> Option<u64> {
    client.ask(&format!("mg {key} c")).strip_prefix("HD c").map(|it| it.parse().expect("a number"))
}

fn ask_frame(client: &mut Connection, request: Frame) -> Frame {
    client.send(request.bytes());
    let mut bytes = client.receive(24);
    let body = u32::from_be_bytes(bytes[8..12].try_into().expect("four bytes"));
    bytes.extend(client.receive(body as usize));
    Frame::read(&bytes).expect("a whole frame").0
}

/// Goal: each protocol acquires, renews and releases at any node, with tokens that grow and that a
/// double holds exactly.
#[test]
fn all_protocols_share_the_locks_of_a_cluster() {
    let nodes = formed(4, &["--replicas", "1", "--replication-mode", "semi-sync"]);
    let [mut meta, mut classic, mut binary] = [0, 1, 2].map(|at| nodes.node(at).connect());
    for key in keys("job") {
        let first = await_granted(&mut meta, &key, 30);
        assert_eq!(first as f64 as u64, first);
        assert_eq!(classic.ask(&format!("add {key} 0 30 3\r\nbob")), "NOT_STORED");
        assert_eq!(
            (&*renew(&mut meta, &key, first), look(&mut classic, &key)),
            ("HD", Some(first))
        );
        assert_eq!(meta.ask(&format!("md {key} C{first}")), "HD");
        assert_eq!(meta.ask(&format!("md {key} C{first}")), "NF");

        assert_eq!(classic.ask(&format!("add {key} 5 30 3\r\nbob")), "STORED");
        let second = look(&mut meta, &key).expect("it is held");
        let value = exchange(&mut classic, format!("gets {key}\r\n"), "END\r\n");
        assert_eq!(value, format!("VALUE {key} 5 3 {second}\r\nbob\r\nEND\r\n"));
        assert_eq!((&*renew(&mut meta, &key, first), second > first), ("EX", true));
        assert_eq!(classic.ask(&format!("cas {key} 0 -1 3 {first}\r\nann")), "EXISTS");
        for exptime in [30, -1] {
            assert_eq!(classic.ask(&format!("cas {key} 5 {exptime} 3 {second}\r\nbob")), "STORED");
        }
        assert_eq!(classic.ask(&format!("cas {key} 5 30 3 {second}\r\nbob")), "NOT_FOUND");

        let store = |opcode| Frame::store(opcode, &key, 0, 30, "cem");
        let third = ask_frame(&mut binary, store(code::ADD)).cas;
        assert!(third > second);
        assert_eq!(ask_frame(&mut binary, store(code::ADD)).status, status::EXISTS.0);
        assert_eq!(ask_frame(&mut binary, store(code::SET).cas(third)).cas, third);
        for (token, status) in [(second, status::EXISTS.0), (third, 0)] {
            let delete = Frame::request(code::DELETE).key(&key).cas(token);
            assert_eq!(ask_frame(&mut binary, delete).status, status);
        }
        let pipeline =
            format!("add {key} 0 9 1\r\nx\r\nget {key}\r\ndelete {key}\r\nget {key}\r\nmn\r\n");
        let replies = format!("STORED\r\nVALUE {key} 0 1\r\nx\r\nEND\r\nDELETED\r\nEND\r\nMN\r\n");
        assert_eq!(exchange(&mut classic, pipeline, "MN\r\n"), replies);
    }
}

/// Goal: what libraries do with a plain key works with a lock, also on its replica.
#[test]
fn a_touch_renews_a_lock_and_a_unix_time_acquires_one() {
    let nodes = formed(2, &["--replicas", "1", "--replication-mode", "semi-sync"]);
    let [mut client, mut binary] = [0, 1].map(|at| nodes.node(at).connect());
    let left = |client: &mut Connection, key: &str| -> u32 {
        client.ask(&format!("mg {key} t")).trim_start_matches("HD t").parse().expect("a number")
    };
    for (number, key) in keys("touched").iter().enumerate() {
        assert_eq!(client.ask(&format!("touch {key} 30")), "NOT_FOUND");
        let soon = nodes.node(0).stat_number("time") + 12;
        assert_eq!(client.ask(&format!("add {key} 7 {soon} 3\r\nann")), "STORED");
        let token = look(&mut client, key).expect("it is held");
        assert!(left(&mut client, key) <= 14);
        let touch = |opcode| Frame::request(opcode).extras(30_u32.to_be_bytes()).key(key);
        match number % 4 {
            0 => assert_eq!(client.ask(&format!("touch {key} 30")), "TOUCHED"),
            1 => assert_eq!(client.ask(&format!("mg {key} T30 c")), format!("HD c{token}")),
            2 => assert_eq!(ask_frame(&mut binary, touch(code::TOUCH)).status, 0),
            _ => assert_eq!(ask_frame(&mut binary, touch(code::GAT)).cas, token),
        }
        assert_eq!(client.ask(&format!("touch {key} 1")), "TOUCHED");
        assert!(left(&mut client, key) > 14, "a touch never shortens a lock");
        let value = exchange(&mut client, format!("gets {key}\r\n"), "END\r\n");
        assert_eq!(value, format!("VALUE {key} 7 3 {token}\r\nann\r\nEND\r\n"));
        assert_eq!(client.ask(&format!("add {key} 0 30 3\r\nbob")), "NOT_STORED");
    }
    await_that("both have the locks", || {
        nodes.running().all(|node| node.stat_number("ringcache_locks") >= 20)
    });
}

/// Other writes to `KEY`, whose token is `TOKEN`, and a word of their errors.
const REFUSED: [(&str, &str); 29] = [
    ("set KEY 0 10 1\r\nx", "is a lock"),
    ("replace KEY 0 10 1\r\nx", "is a lock"),
    ("append KEY 0 10 1\r\nx", "is a lock"),
    ("prepend KEY 0 10 1\r\nx", "is a lock"),
    ("incr KEY 1", "is a lock"),
    ("touch KEY -1", "is a lock"),
    ("gat -1 other KEY", "is a lock"),
    ("gats 10 KEY", "is a lock"),
    ("ma KEY N10", "is a lock"),
    ("mg KEY T-1", "is a lock"),
    ("mg KEY N10", "is a lock"),
    ("ms KEY 1 T10\r\nx", "is a lock"),
    ("ms KEY 1 ME T10 E7\r\nx", "is a lock"),
    ("ms KEY 1 ME T10 N10\r\nx", "is a lock"),
    ("ms KEY 1 CTOKEN T10 I\r\nx", "is a lock"),
    ("ms KEY 1 MA CTOKEN\r\nx", "is a lock"),
    ("md KEY I", "is a lock"),
    ("md KEY x", "is a lock"),
    ("md KEY E7", "is a lock"),
    ("add KEY 0 0 1\r\nx", "time to live"),
    ("add KEY 0 -1 1\r\nx", "time to live"),
    ("add KEY 0 31 1\r\nx", "time to live"),
    ("add KEY 0 4000000000 1\r\nx", "time to live"),
    ("cas KEY 0 0 3 TOKEN\r\nann", "time to live"),
    ("cas KEY 0 1700000000 3 TOKEN\r\nann", "time to live"),
    ("ms KEY 3 CTOKEN\r\nann", "time to live"),
    ("touch KEY 0", "time to live"),
    ("touch KEY 31", "time to live"),
    ("mg KEY T31", "time to live"),
];

#[test]
fn other_writes_flushes_and_full_memory_change_no_lock() {
    let nodes = formed(2, &[]);
    let [mut client, mut binary] = [0, 1].map(|at| nodes.node(at).connect());
    let keys = keys("kept");
    let tokens: Vec<u64> = keys.iter().map(|key| await_granted(&mut client, key, 30)).collect();
    let store = |command: String, bytes| format!("{command} {bytes}\r\n{}", "x".repeat(bytes));
    for (key, token) in keys.iter().zip(&tokens).take(12) {
        for (command, word) in REFUSED {
            let reply =
                client.ask(&command.replace("KEY", key).replace("TOKEN", &token.to_string()));
            assert!(
                reply.starts_with("CLIENT_ERROR") && reply.contains(word),
                "{command}: {reply}"
            );
        }
        for bytes in [257, 200_000] {
            assert!(client.ask(&store(format!("add {key}new 0 9"), bytes)).contains("256 bytes"));
        }
        // Such a store removes the value of an ordinary key, also on another node.
        assert!(client.ask(&store(format!("set {key} 0 9"), 1 << 21)).contains("too large"));
        let touch = |opcode| Frame::request(opcode).extras(2_592_001_u32.to_be_bytes()).key(key);
        for request in
            [Frame::store(code::SETQ, key, 0, 9, "x"), touch(code::TOUCH), touch(code::GAT)]
        {
            assert_eq!(ask_frame(&mut binary, request).status, status::INVALID.0);
        }
    }
    let invalid: u64 = nodes.running().map(|it| it.stat_number("ringcache_lock_invalid")).sum();
    assert!(invalid >= 12 * REFUSED.len() as u64, "{invalid}");
    assert_eq!(client.ask("flush_all"), "OK");
    for number in 0..400 {
        assert_eq!(client.ask(&store(format!("set fill{number} 0 30"), 100_000)), "STORED");
    }
    assert!(nodes.running().all(|node| node.stat_number("evictions") > 0));
    let long = |number| format!("lock:{number:0200}");
    let refusal = (0..10_000).find_map(|number| acquire(&mut client, &long(number), 30).err());
    assert_eq!(refusal.as_deref(), Some("SERVER_ERROR out of memory: locks may take 1 % of -m"));
    for (key, token) in keys.iter().zip(tokens) {
        assert_eq!(renew(&mut client, key, token), "HD", "{key}");
    }
}

#[test]
fn a_wait_ends_with_the_release_or_the_expiry_and_holds_up_nobody() {
    let nodes = formed(2, &[]);
    let waiters =
        || nodes.running().map(|it| it.stat_number("ringcache_lock_waiters")).sum::<u64>();
    let mut owner = nodes.node(1).connect();
    let mut waiting: Vec<_> = (0..24).map(|_| nodes.node(0).connect()).collect();
    let keys = keys("awaited");
    // A wait also ends after a second, so a slow machine has to try again.
    await_that("all wait, and are woken by the releases", || {
        keys.iter().for_each(|key| _ = await_granted(&mut owner, key, 30));
        for (client, key) in waiting.iter_mut().zip(&keys) {
            client.send(format!("mg {key} Lwait Oo\r\nmn\r\n"));
        }
        let are_waiting = (0..20).any(|_| keys.len() as u64 == waiters());
        keys.iter().for_each(|key| assert_eq!(owner.ask(&format!("md {key}")), "HD"));
        let replies = waiting.iter_mut().map(|client| text(&client.receive_until(b"MN\r\n")));
        replies.filter(|reply| reply == "EN Oo\r\nMN\r\n").count() == keys.len() && are_waiting
    });
    let (client, token) = (&mut waiting[0], await_granted(&mut owner, "lock:held", 30));
    assert_eq!(client.ask("mg lock:held Lwait c"), format!("HD c{token}"), "after a second");
    assert_eq!(client.ask("mg other Lwait"), "EN");
    await_granted(&mut owner, "lock:brief", 1);
    assert!((0..4).any(|_| client.ask("mg lock:brief Lwait") == "EN"), "it does not poll");
    client.send("mg lock:held Lwait\r\n");
    drop(waiting);
    await_that("the wait of a closed connection has ended", || waiters() == 0);
}

#[test]
fn no_lock_is_read_from_an_old_fleet() {
    let Some(old) = Server::memcached(&["-t", "1"]) else { return };
    for key in ["lock:old", "value"] {
        assert_eq!(old.connect().ask(&format!("set {key} 0 0 1\r\nx")), "STORED");
    }
    let nodes = formed(1, &["--warm-from", &format!("127.0.0.1:{}", old.port())]);
    let mut client = nodes.node(0).connect();
    await_that("values are fetched", || client.ask("mg value") == "HD");
    assert_eq!(client.ask("mg lock:old"), "EN");
}
