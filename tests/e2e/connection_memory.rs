//! The memory of all connections together is limited, and clients that use little of it are not
//! affected.

use std::time::Duration;

use crate::server::{Connection, Directory, Server};
use crate::wait::await_that;

const MEMORY_MIB: u64 = 64;
const FLAGS: [&str; 6] = ["-m", "64", "-t", "2", "-c", "4000"];
const VALUE_BYTES: usize = 1_000_000;

/// Memory that the server may use in addition to `-m`, regardless of its clients.
const OVERHEAD_MIB: u64 = 64;

fn assert_memory(server: &Server) {
    let mib = server.resident_bytes() >> 20;
    assert!(mib <= MEMORY_MIB + OVERHEAD_MIB, "{mib} MiB are resident");
}

fn set(key: usize, value_bytes: usize) -> Vec<u8> {
    let mut command = format!("set key{key} 0 0 {value_bytes}\r\n").into_bytes();
    command.resize(command.len() + value_bytes, b'x');
    command.extend_from_slice(b"\r\n");
    command
}

/// Sends from a separate thread, because the server may delay the data or close the connection.
fn send_in_background(connection: &Connection, bytes: Vec<u8>) -> std::thread::JoinHandle<()> {
    let mut connection = connection.duplicate();
    std::thread::spawn(move || {
        // This fails if the server closes the idle connection.
        let _ = connection.try_send(bytes);
    })
}

#[test]
fn silent_uploads_release_their_memory() {
    let server = Server::ringcached(&FLAGS);
    let silent: Vec<Connection> = (0..100).map(|_| server.connect()).collect();
    let sends: Vec<_> = silent
        .iter()
        .enumerate()
        .map(|(key, connection)| {
            let mut command = set(key, VALUE_BYTES);
            command.truncate(VALUE_BYTES);
            send_in_background(connection, command)
        })
        .collect();
    await_that("a silent upload is closed for lack of memory", || {
        server.stat_number("ringcache_silent_kicks") > 0
    });
    let mut honest = server.connect();
    honest.send(set(1_000, VALUE_BYTES));
    assert_eq!(honest.receive_line(), "STORED");
    assert_memory(&server);
    drop(silent);
    drop(server);
    sends.into_iter().for_each(|send| send.join().expect("the thread does not panic"));
}

/// Goal: a client is not silent or idle while the kernel collects its value. Method: it sends a
/// part every 10 ms, until a silent one has been closed.
#[test]
fn a_slow_upload_survives_while_silent_ones_are_closed() {
    let server = Server::ringcached(&["-m", "64", "-t", "1", "-o", "idle_timeout=4"]);
    let (mut slow, command) = (server.connect(), set(1_000, VALUE_BYTES));
    let mut rest = &command[..];
    let mut trickle = |bytes: usize| {
        slow.send(rest.split_off(..bytes).expect("the value is long enough"));
        std::thread::sleep(Duration::from_millis(10));
    };
    (0..600).for_each(|_| trickle(100));
    let mut silent: Vec<Connection> = (0..60).map(|_| server.connect()).collect();
    for (key, client) in silent.iter_mut().enumerate() {
        trickle(100);
        client.send(format!("set key{key} 0 0 {VALUE_BYTES}\r\nx"));
    }
    while server.stat_number("ringcache_silent_kicks") == 0 {
        (0..50).for_each(|_| trickle(100));
        // This avoids the idle timeout, but is too little to count as progress.
        silent.iter_mut().for_each(|client| _ = client.try_send("x"));
    }
    slow.send(rest);
    assert_eq!(slow.receive_line(), "STORED");
}

/// Goal: neither the end of a value nor what follows it waits for more input.
#[test]
fn a_value_in_many_parts_is_stored_with_its_last_byte() {
    let server = Server::ringcached(&["-t", "1"]);
    let mut client = server.connect();
    for value_bytes in [60_000, 300_000] {
        let command = set(0, value_bytes);
        let (most, last) = command.split_at(command.len() - 1);
        for part in most.chunks(value_bytes / 200).chain([last]) {
            client.send(part);
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(client.receive_line(), "STORED");
        assert_eq!(client.ask("mn"), "MN");
    }
}

#[test]
fn many_uploads_at_once_all_succeed() {
    let server = Server::ringcached(&FLAGS);
    let uploads: Vec<_> = (0..50)
        .map(|key| {
            let mut connection = server.connect();
            std::thread::spawn(move || {
                for _ in 0..4 {
                    connection.send(set(key, VALUE_BYTES));
                    assert_eq!(connection.receive_line(), "STORED");
                }
            })
        })
        .collect();
    uploads.into_iter().for_each(|upload| upload.join().expect("every value is stored"));
    assert_memory(&server);
}

#[test]
fn unread_replies_are_limited() {
    let server = Server::ringcached(&FLAGS);
    let mut honest = server.connect();
    for (key, value_bytes) in [(0, 15_000), (1, 500_000)] {
        honest.send(set(key, value_bytes));
        assert_eq!(honest.receive_line(), "STORED");
    }
    let greedy: Vec<Connection> = (0..500).map(|_| server.connect()).collect();
    let sends: Vec<_> = greedy
        .iter()
        .enumerate()
        .map(|(number, connection)| {
            send_in_background(connection, format!("mg key{} v\r\n", number % 2).repeat(600).into())
        })
        .collect();
    for _ in 0..1_000 {
        assert_eq!(honest.ask("set small 0 0 1\r\nx"), "STORED");
    }
    assert_memory(&server);
    drop(greedy);
    drop(server);
    sends.into_iter().for_each(|send| send.join().expect("the thread does not panic"));
}

/// Goal: the limit holds although one read from flash wakes all sessions at once.
#[test]
fn unread_replies_from_flash_are_limited() {
    let directory = Directory::create();
    let flags = ["-m", "64", "-t", "1", "-c", "4000"];
    let server = Server::ringcached_on_flash(&directory.path().join("flash"), &flags);
    let mut honest = server.connect();
    honest.send(set(0, 15_000));
    assert_eq!(honest.receive_line(), "STORED");
    await_that("it is on flash", || server.stat_number("extstore_objects_used") == 1);
    let mut greedy: Vec<Connection> = (0..700).map(|_| server.connect()).collect();
    await_that("all are accepted", || server.stat_number("curr_connections") > 700);
    server.signal("STOP");
    greedy.iter_mut().for_each(|connection| connection.send("mg key0 v\r\n".repeat(20)));
    server.signal("CONT");
    await_that("all have replies", || server.stat_number("get_hits") >= 1400);
    let peak = server.peak_mib();
    assert!(peak <= OVERHEAD_MIB + 16, "{peak} MiB were resident");
}

/// A buffer that the allocator maps for each reply would take 35 page faults per request.
#[test]
fn long_replies_reuse_their_memory() {
    let server = Server::ringcached(&["-t", "1"]);
    let page_faults = || -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", server.pid())).unwrap();
        stat.rsplit(") ").next().unwrap().split(' ').nth(7).unwrap().parse().unwrap()
    };
    let mut client = server.connect();
    client.set("key", "x".repeat(8_000));
    let before = page_faults();
    for _ in 0..500 {
        client.send(format!("get{}\r\n", " key".repeat(20)));
        assert!(client.receive_until(b"END\r\n").len() > 160_000);
    }
    let faults = page_faults() - before;
    assert!(faults < 2_000, "{faults} page faults");
}
