//! Clients that transfer large values slowly but without a pause, and what others notice.
//!
//! A Unix socket takes about 200 KB, like one on a real network.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use ringcache_test_support::text;

use super::{MEGABYTE, assert_reply, cluster_on_unix_sockets, hit, set, value};
use crate::server::{Connection, Server, Transport, run_ringcached};
use crate::wait::await_that;

const PAUSE: Duration = Duration::from_millis(20);
/// A slow transfer has this many pieces, and so takes at least 16 s.
const PIECES: usize = 800;

/// Asserts that an attempt of the `neighbour` succeeds before any of `count` slow clients has
/// ended. Each of them runs `transfer` with its key, and with the pause to make after each piece.
fn assert_passes(
    node: &Server,
    count: usize,
    transfer: impl Fn(usize, &mut Connection, &dyn Fn()) + Sync,
    neighbour: impl Fn(&mut Connection) -> bool,
) {
    let has_passed = AtomicBool::new(false);
    let pause = || {
        if !has_passed.load(Ordering::Relaxed) {
            thread::sleep(PAUSE);
        }
    };
    thread::scope(|scope| {
        let transfer = &transfer;
        let pause = &pause;
        let spawn = |key| scope.spawn(move || transfer(key, &mut node.connect(), pause));
        let slow = Vec::from_iter((0..count).map(spawn));
        thread::sleep(Duration::from_secs(1));
        // On a busy machine, the neighbour may be slow itself.
        while !has_passed.load(Ordering::Relaxed) {
            let mut client = node.connect();
            client.set_timeouts(Duration::from_secs(1));
            let has_succeeded = neighbour(&mut client);
            assert!(!slow.iter().any(|client| client.is_finished()), "the neighbour has waited");
            has_passed.store(has_succeeded, Ordering::Relaxed);
        }
    });
    assert_eq!(node.stat_number("ringcache_silent_kicks"), 0);
    for name in ["held_buffer", "admitted_value", "express_value", "slow_value", "slow_upload"] {
        await_that(name, || node.stat_number(&format!("ringcache_{name}_bytes")) == 0);
    }
}

fn slow_upload(bytes: usize) -> impl Fn(usize, &mut Connection, &dyn Fn()) + Sync {
    move |key, client, pause| {
        for piece in set(key, bytes).chunks(bytes / PIECES) {
            client.send(piece);
            pause();
        }
        assert_reply(client, b"STORED\r\n");
    }
}

/// Each slow client stores `bytes`. The neighbour stores the `sizes`, each under several keys, so
/// that a cluster forwards some.
fn assert_sets_pass(node: &Server, count: usize, bytes: usize, sizes: &[usize]) {
    assert_passes(node, count, slow_upload(bytes), |client| {
        (1_000..).zip(sizes.repeat(4)).all(|(key, bytes)| {
            client.try_send(set(key, bytes)).is_ok() && client.receive_line() == "STORED"
        })
    });
    let mut client = node.connect();
    for key in 0..count {
        assert!(client.get_bytes(&format!("k{key}")) == Some(value(key, bytes)), "k{key}");
    }
}

#[test]
fn sets_pass_slow_uploads() {
    let node = Server::ringcached_on(Transport::Unix, &["-m", "64", "-t", "2"]);
    assert_sets_pass(&node, 24, MEGABYTE, &[100_000, MEGABYTE]);
}

#[test]
fn sets_pass_slow_uploads_that_exceed_the_buffers() {
    let node = Server::ringcached_on(Transport::Unix, &["-m", "256", "-t", "2", "-I", "32m"]);
    assert_sets_pass(&node, 5, 25 * MEGABYTE, &[100_000, 300_000, 10 * MEGABYTE]);
}

#[test]
fn sets_pass_slow_uploads_to_another_node() {
    let nodes = cluster_on_unix_sockets(2, &["-m", "64", "-t", "2"]);
    assert_sets_pass(nodes.node(0), 24, MEGABYTE, &[100_000, MEGABYTE]);
}

#[test]
fn a_client_that_abandons_a_waiting_upload_is_closed() {
    let node = Server::ringcached_on(Transport::Unix, &["-m", "64", "-t", "2"]);
    assert_passes(&node, 24, slow_upload(MEGABYTE), |client| {
        client.send(&set(1_000, MEGABYTE)[..40_000]);
        // It has failed its trial by then.
        thread::sleep(Duration::from_secs(1));
        client.shutdown_write();
        client.set_timeouts(Duration::from_secs(10));
        client.receive_to_end().is_empty()
    });
}

#[test]
fn a_get_passes_slow_downloads() {
    const BYTES: usize = 20 * MEGABYTE;
    let node = Server::ringcached_on(Transport::Unix, &["-m", "256", "-t", "2", "-I", "32m"]);
    (0..=4).for_each(|key| node.connect().set(&format!("k{key}"), value(key, BYTES)));
    let download = |key, client: &mut Connection, pause: &dyn Fn()| {
        client.send(format!("get k{key}\r\n"));
        for piece in hit(key, BYTES).chunks(BYTES / PIECES) {
            assert_reply(client, piece);
            pause();
        }
    };
    let expected = hit(4, BYTES);
    assert_passes(&node, 4, download, |client| {
        client.send("get k4\r\n");
        client.receive(expected.len()) == expected
    });
}

#[test]
fn a_thousand_slow_uploads_stay_within_the_budget() {
    let flags = ["-m", "64", "-t", "2", "-c", "1100"];
    let needed = run_ringcached(&[&flags[..], &["--memory-needed"]].concat());
    let needed_mib: u64 = text(&needed.stdout).trim().parse().expect("a number");
    let node = Server::ringcached_on(Transport::Unix, &flags);
    let mut neighbour = node.connect();
    (0..1_000).for_each(|key| neighbour.set(&format!("k{key}"), value(key, 100_000)));
    let before = node.resident_bytes();
    let mut clients = Vec::from_iter((0..1_000).map(|_| node.connect()));
    for (key, client) in (0..).zip(&mut clients) {
        client.send(format!("set k{key} 0 0 {MEGABYTE}\r\n"));
    }
    await_that("most uploads wait", || node.stat_number("ringcache_starving_connections") > 900);
    assert_eq!(node.stat_number("ringcache_express_value_bytes"), 0, "trials for idle uploads");
    for _ in 0..40 {
        clients.iter_mut().for_each(|client| client.send([b'x'; 2_000]));
        thread::sleep(PAUSE);
    }
    assert!(node.stat_number("ringcache_starving_connections") > 900);
    // The code of a debug build exceeds its part of the budget.
    let growth_mib = node.peak_mib() - (before >> 20);
    assert!(growth_mib < needed_mib - 64 - 8, "{growth_mib} MiB more, of {needed_mib} MiB");
}
