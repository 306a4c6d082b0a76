//! Fixed records for tests, and waits until nodes have them.

use std::collections::BTreeMap;

use crate::cluster::Cluster;
use crate::error::or_panic;
use crate::server::{Connection, Server};
use crate::wait::{await_that, await_value};
use crate::writers::client::{OperationClient, RecordMetadata};

/// Writes, deletes, touches and increments keys, some of them repeatedly.
pub fn write_some(connection: &mut Connection, from: usize, count: usize) {
    let mut batch = String::new();
    for number in from..from + count {
        let value = "v".repeat(number * 7 % 900);
        batch += &format!("set key{number} 3 0 {} noreply\r\n{value}\r\n", value.len());
        match number % 7 {
            0 => batch += &format!("delete key{} noreply\r\n", number / 2),
            1 => batch += &format!("touch key{} 5000 noreply\r\n", number / 3),
            2 => batch += "set count 0 0 1 noreply\r\n1\r\nincr count 41 noreply\r\n",
            3 => batch += &format!("append key{} 0 0 3 noreply\r\nabc\r\n", number / 5),
            _ => {}
        }
    }
    connection.send(batch);
    assert!(connection.ask("version").starts_with("VERSION"));
}

/// Stores `keys` records that no writer changes.
pub fn fill(connection: &mut Connection, keys: u64) {
    for key in 0..keys {
        let value = format!("{key:0100}");
        connection.send(format!("set fixed{key} {key} 5000 100 noreply\r\n{value}\r\n"));
    }
    assert_eq!(connection.ask(&format!("touch fixed{} 5000", keys - 1)), "TOUCHED");
}

/// Value, flags, CAS unique and time to live of the keys of [`fill`].
pub fn read_filled(connection: &mut Connection, keys: u64) -> Vec<String> {
    let read = |key| {
        connection.send(format!("mg fixed{key} v f c t\r\n"));
        let line = connection.receive_line();
        let (head, left) = line.rsplit_once(" t").unwrap_or_else(|| panic!("fixed{key}: {line}"));
        let left: u64 = left.parse().expect("seconds");
        assert!((4000..=5000).contains(&left), "fixed{key} expires in {left} s");
        format!("{head} {}", connection.receive_line())
    };
    (0..keys).map(read).collect()
}

/// Stores records of 10 kB, and waits until the nodes have reported them.
pub fn fill_megabytes(nodes: &Cluster, megabytes: u64) {
    let (mut connection, value) = (nodes.node(0).connect(), "x".repeat(10_000));
    (0..100 * megabytes).for_each(|key| connection.set(&format!("large{key}"), &value));
    nodes.await_that("the nodes have reported their records", |status| {
        let nodes = status["nodes"].as_array().expect("a list").iter();
        nodes.filter_map(|node| node["load"]["record_bytes"].as_u64()).sum::<u64>()
            >= megabytes * 1_000_000
    });
}

/// Waits until the first move has delivered this number of bytes.
pub fn await_received(nodes: &Cluster, bytes: u64) {
    nodes.await_that("records arrive", |status| {
        status["handovers"][0]["received_bytes"].as_u64() >= Some(bytes)
    });
}

/// Every key of a node with its version and its expiry.
pub fn records(node: &Server) -> BTreeMap<String, RecordMetadata> {
    or_panic(OperationClient::connect(node.address())).list().expect("the node lists its keys")
}

/// Waits until the nodes together have this number of records.
#[track_caller]
pub fn await_records(nodes: &[&Server], expected: u64) {
    let records = || nodes.iter().map(|node| node.stat_number("curr_items")).sum::<u64>();
    await_value(|| (records(), expected), |(found, expected)| found == expected);
}

/// Waits until both nodes have the same records. There must be no more writes.
#[track_caller]
pub fn await_equal(one: &Server, other: &Server) {
    await_that("both nodes have the same records", || records(one) == records(other));
}

/// Like [`await_equal`], and also waits for the message that ends each shard's full copy.
pub fn await_complete_copy(primary: &Server, replica: &Server) {
    await_equal(primary, replica);
    await_that("the copy is complete", || {
        replica.status()["replication"]["position"].as_str().is_some_and(|position| position != "0")
    });
}
