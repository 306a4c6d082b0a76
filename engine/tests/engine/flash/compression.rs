//! Packed records on flash.

use ringcache_engine::{Expiry, Op, Status};

use super::disk::Faults;
use super::node::{FlashNode, Setup};
use crate::harness::documents::document;

#[test]
fn flash_holds_packed_records_and_their_dictionary_also_after_a_restart() {
    let setup = Setup::new(1, 4 << 20, &[16 << 20]);
    let mut node = FlashNode::open(&setup, Faults::NONE, 1);
    node.engine.add_compression(&mut node.shards, &[]);
    node.engine.flash_settings().unwrap().set_value_bytes_min(512);
    let key = |number: u64| format!("k{number}").into_bytes();
    for number in 0..25_000 {
        node.set(&key(number), &document(0, number, 800));
        node.turn();
    }
    for round in 0..2 {
        node.demote_all();
        for _ in 0..10 {
            node.pass(20_000_000);
            node.turn();
        }
        assert_eq!(node.stats().records, 25_000);
        let touch = Op::Touch { expiry: Expiry::NEVER, fetches: false };
        assert_eq!(node.apply(&key(7000), touch).status, Status::Touched);
        for number in (0..25_000).step_by(100) {
            assert!(node.get(&key(number)) == Some(document(0, number, 800)), "{round}: {number}");
        }
        node.demote_all();
        node = node.restart(&setup);
    }
}
