//! Keys are hashed with a secret seed that nodes share.

use ringcache_test_support::records::await_equal;

use crate::server::{Connection, Directory, Server};

/// Keys with the same hash under XXH3: their first eight bytes cancel the part in which they
/// differ.
fn colliding_key(number: usize) -> Vec<u8> {
    [&b"\xb8\xfe\x6c\x39\x23\xa4\x4b\xbe"[..], format!("{number:08}................").as_bytes()]
        .concat()
}

#[test]
fn keys_with_colliding_hashes_evict_nothing() {
    const CHOSEN: usize = 64;
    const OTHERS: usize = 50_000;
    let server = Server::ringcached(&["-m", "64", "-t", "2"]);
    let mut connection = server.connect();
    for number in 0..CHOSEN {
        connection.send([&b"set "[..], &colliding_key(number), b" 0 0 1\r\nx\r\n"].concat());
        assert_eq!(connection.receive_line(), "STORED");
    }
    let value = "v".repeat(1_000);
    for first in (0..OTHERS).step_by(500) {
        let set = |key| format!("set key{key} 0 0 1000 noreply\r\n{value}\r\n");
        connection.send((first..first + 500).map(set).collect::<String>());
    }
    assert!(connection.ask("version").starts_with("VERSION"));
    assert_eq!(server.stat_number("curr_items"), (CHOSEN + OTHERS) as u64);
    assert_eq!(server.stat_number("ringcache_index_crowded"), 0);
}

const KEYS: usize = 2_000;

fn fill(connection: &mut Connection) {
    connection.send(
        (0..KEYS).map(|key| format!("set key{key} 0 0 1 noreply\r\nx\r\n")).collect::<String>(),
    );
    assert!(connection.ask("version").starts_with("VERSION"));
}

/// The position of each key in a dump, which lists keys in the order of their hashes.
fn positions(connection: &mut Connection) -> Vec<usize> {
    connection.send("lru_crawler metadump hash\r\n");
    let dump = String::from_utf8(connection.receive_until(b"END\r\n")).expect("a dump is text");
    let mut positions = vec![0; KEYS];
    for (position, line) in dump.lines().filter_map(|line| line.strip_prefix("key=key")).enumerate()
    {
        let (key, _) = line.split_once(' ').expect("more fields follow");
        positions[key.parse::<usize>().expect("a number")] = position;
    }
    positions
}

/// Whether two dumps are from nodes with the same seed. Keys with similar hashes may change places.
fn have_same_seed(one: &[usize], other: &[usize]) -> bool {
    one.iter().zip(other).all(|(one, other)| one.abs_diff(*other) < KEYS / 20)
}

#[test]
fn a_replica_uses_the_hash_seed_of_its_primary() {
    let primary = Server::primary(&["-t", "1"]);
    fill(&mut primary.connect());
    let replica = Server::replica_of(primary.replication_port(), &["-t", "1"]);
    await_equal(&primary, &replica);
    let expected = positions(&mut primary.connect());
    assert!(have_same_seed(&expected, &positions(&mut replica.connect())));

    let unrelated = Server::primary(&["-t", "1"]);
    fill(&mut unrelated.connect());
    assert!(!have_same_seed(&expected, &positions(&mut unrelated.connect())), "seeds are random");
}

#[test]
fn a_memory_file_keeps_its_records_under_another_seed() {
    let directory = Directory::create();
    let file = directory.path().join("memory").to_str().expect("UTF-8").to_owned();
    let start = |flags: &[&str]| Server::ringcached(&[&["-t", "1", "-e", &file], flags].concat());
    let stop = |mut server: Server| {
        server.signal("USR1");
        assert_eq!(server.wait().code(), Some(0), "{}", server.stderr());
    };
    let first = start(&[]);
    fill(&mut first.connect());
    let before = positions(&mut first.connect());
    stop(first);
    let second = start(&[]);
    assert!(have_same_seed(&before, &positions(&mut second.connect())));
    stop(second);
    let third = start(&["--hash-seed", "7"]);
    let mut connection = third.connect();
    assert!((0..KEYS).all(|key| connection.ask(&format!("mg key{key}")) == "HD"));
}
