//! Sessions of a node whose writes are refused, or wait for replicas.

use ringcache_engine::{Now, Outcome, Shard, ShardId, Status, Write, WriteRefusal};

use super::frames::{Frame, code};
use super::{START_MILLIS, World};
use crate::context::WriteGate;
use crate::node_control::SessionId;

/// Refuses writes, or executes them and waits for replicas.
#[derive(Default)]
pub struct TestGate {
    pub refusal: Option<WriteRefusal>,
}

impl WriteGate for TestGate {
    fn confirm(&mut self, _: &Shard, _: SessionId, _: Outcome) -> Option<Outcome> {
        unreachable!("these sessions have no locks");
    }

    fn refusal(&self) -> Option<WriteRefusal> {
        self.refusal
    }

    fn apply(&mut self, shard: &mut Shard, _: SessionId, write: &Write<'_>) -> Option<Outcome> {
        shard.apply(write, Now::from_unix_millis(START_MILLIS));
        None
    }
}

/// Goal: a replica of a cluster refuses `gat` only for keys that it serves.
#[test]
fn a_replica_forwards_reads_with_a_touch() {
    let mut world = World::new(1);
    world.ask("set k 0 0 1\r\nx\r\n");
    world.gate = Some(TestGate { refusal: Some(WriteRefusal::Replica) });
    let refused = b"SERVER_ERROR this node is a replica: write to its primary\r\n";
    assert_eq!(world.ask("gat 0 k\r\n"), refused);
    world.serve_one_slot_in(16384);
    assert_eq!(world.ask("gat 0 k\r\n"), b"VALUE k 0 1\r\nx\r\nEND\r\n");
}

/// Goal: a change of an evicted key reaches the shard, which tells the replicas.
#[test]
fn a_change_that_misses_waits_for_replicas() {
    let stores = ["replace k 0 0 1\r\nx", "append k 0 0 1\r\nx", "cas k 0 0 1 7\r\nx"];
    let others = ["touch k -1", "gat -1 k", "incr k 1", "mg k T9", "mg k v T-1", "mg k T3000000"];
    for command in stores.into_iter().chain(others) {
        let mut world = World::new(1);
        world.gate = Some(TestGate::default());
        world.send_at_once(format!("{command}\r\n").as_bytes());
        assert_eq!(world.session.writes_waiting(), 1, "{command}");
        assert!(world.output.is_empty(), "{command}");
    }
}

/// Goal: a client learns whether replicas have flushed their records too.
#[test]
fn a_flush_waits_for_replicas() {
    let binary = Frame::request(code::FLUSH).bytes();
    for (command, done) in
        [(&b"flush_all\r\n"[..], &b"OK\r\n"[..]), (&binary, &[0x81, code::FLUSH])]
    {
        for status in [Status::Flushed, Status::Refused(WriteRefusal::InDoubt)] {
            let mut world = World::new(2);
            world.gate = Some(TestGate::default());
            world.send_at_once(command);
            assert!(world.output.is_empty(), "no replica has confirmed it");
            world.call(|session, context, output| {
                session.handle_outcome(ShardId(0), &Outcome::bare(status), context, output)
            });
            world.take_output();
            let is_in_doubt = String::from_utf8_lossy(&world.received).contains("write in doubt");
            assert_eq!(is_in_doubt, status != Status::Flushed);
            assert_eq!(world.received.starts_with(done), !is_in_doubt || command == binary);
        }
    }
}
