//! The memory of a migration does not depend on the size of the data.

use ringcache_test_support::server::{Connection, Directory};

use super::{OldServer, READY, migrate};
use crate::harness::Node;

const MEBIBYTES_MAX: u64 = 128;

#[test]
fn large_values_need_little_memory() {
    let folder = Directory::create();
    let (Some(memcached), Some(redis)) =
        (OldServer::memcached(&folder), OldServer::redis(&folder, ""))
    else {
        return;
    };
    let node = Node::start(&folder, &["-m", "1024"]);
    let [mut one, mut other, mut target] =
        [memcached.port, redis.port, node.port()].map(Connection::to_port);
    let value = vec![b'x'; 1_000_000];
    for key in 0..140 {
        one.set(&format!("m{key}"), &value);
        assert_eq!(other.ask(&format!("SETRANGE r{key} 999999 x")), ":1000000");
        // Here only the new cache has a large value.
        one.set(&format!("own{key}"), "small");
        target.set(&format!("own{key}"), &value);
    }
    assert_eq!(other.ask("SETRANGE huge 249999999 x"), ":250000000");
    let mut bridge = migrate(&folder, &format!("{} {}", memcached.url, redis.url), &node, "");
    for port in [memcached.port, redis.port] {
        bridge.process.wait_for_log(&format!("{port}: following changes; {READY}"));
    }
    assert_eq!(bridge.process.log().matches(" 140 copied").count(), 2);
    assert!(bridge.process.log().contains("skipped key huge"));
    let peak = bridge.process.peak_mib().unwrap();
    assert!(peak <= MEBIBYTES_MAX, "{peak} MiB");
}
