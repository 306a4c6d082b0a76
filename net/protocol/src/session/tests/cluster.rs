//! Sessions of a node that serves only some of the keys and forwards commands for the others. A
//! client must not notice the difference.

use std::time::Duration;

use ringcache_engine::{KeyHash, Slot, SlotSet};

use super::frames::Frame;
use super::{TestMesh, World};
use crate::forward::{ForwardError, ForwardedCommand, Forwarder, Target};
use crate::missed::{Doubt, KeyEviction, SEEMS_STALE};
use crate::session::SessionProgress;
use crate::session::relayed::{RelayStage, RelayedCommand};

/// A cluster in which this node serves some of the slots. The same shards also act as the other
/// node, so that only the path of a command differs.
#[derive(Default)]
pub struct TestCluster {
    pub served: SlotSet,
    pub connection: TestConnection,
}

/// The connection to the other node.
#[derive(Default)]
pub struct TestConnection {
    /// Commands in flight, with their numbers.
    commands: Vec<(u32, KeyHash, Vec<u8>)>,
    is_full: bool,
}

impl Forwarder for TestConnection {
    fn has_room(&self, _: Target) -> bool {
        !self.is_full
    }

    fn may_follow(&self) -> bool {
        self.commands.len() < 8
    }

    fn forward(&mut self, command: &ForwardedCommand<'_>) {
        self.commands.push((command.number, command.hash, command.parts.concat()));
    }
}

impl World {
    /// Makes this node serve only one slot in `every`.
    pub fn serve_one_slot_in(&mut self, every: u16) {
        let mut cluster = TestCluster::default();
        (0..16384).step_by(every.into()).for_each(|slot| cluster.served.insert(Slot(slot)));
        self.cluster = Some(cluster);
    }

    /// Number of forwarded commands in flight.
    pub fn forwards(&self) -> usize {
        self.cluster.as_ref().map_or(0, |cluster| cluster.connection.commands.len())
    }

    /// Executes a random forwarded command and passes its reply to the session.
    pub fn deliver_forwarded(&mut self) {
        let at = self.random.index(self.forwards());
        let cluster = self.cluster.as_mut().expect("there is a command");
        let commands = &mut cluster.connection.commands;
        let oldest_of_key = commands.iter().position(|it| it.1 == commands[at].1).unwrap();
        let (number, _, command) = commands.remove(oldest_of_key);
        let reply = self.relay(&command);
        self.call(|session, context, output| {
            session.store_forwarded(number, Ok(&reply), context.reader);
            session.handle_forwarded(context, output)
        });
    }

    /// Executes a command as the other node would, and returns the reply.
    fn relay(&mut self, command: &[u8]) -> Vec<u8> {
        let mesh = TestMesh {
            writes: self.shards.iter().map(|_| Default::default()).collect(),
            step: None,
        };
        let mesh = std::mem::replace(&mut self.mesh, mesh);
        let (cluster, gate) = (self.cluster.take(), self.gate.take());
        let mut relayed = RelayedCommand::default();
        let mut stage = self.context(|context| relayed.begin(command, context));
        while stage != RelayStage::Done {
            stage = match stage {
                RelayStage::LaterTurn => self.context(|context| relayed.resume(context)),
                _ => self
                    .deliver(|shard, outcome, context| {
                        relayed.handle_outcome(shard, outcome, context)
                    })
                    .expect("it waits for an outcome"),
            };
        }
        (self.mesh, self.cluster, self.gate) = (mesh, cluster, gate);
        let pieces: Vec<&[u8]> = relayed.reply.pieces().collect();
        pieces.concat()
    }
}

/// Creates a node that serves no slots and forwards every command.
fn proxy(shards: u16) -> World {
    let mut world = World::new(shards);
    world.cluster = Some(TestCluster::default());
    world
}

/// Returns what a client receives if all of its commands fail on the other node.
fn failed(commands: &[u8], error: ForwardError) -> Vec<u8> {
    let mut world = proxy(1);
    world.send_at_once(commands);
    while let Some((number, ..)) =
        world.cluster.as_mut().and_then(|cluster| cluster.connection.commands.pop())
    {
        world.call(|session, context, output| {
            session.store_forwarded(number, Err(error), context.reader);
            session.handle_forwarded(context, output)
        });
    }
    world.take_output();
    world.received
}

#[test]
fn an_unordered_eviction_covers_a_store_that_still_waits_for_its_shard() {
    for has_record in [false, true] {
        let mut world = World::new(2);
        let key = (0..).map(|n| format!("r{n}")).find(|key| world.shard_of(key) == 1).unwrap();
        if has_record {
            world.ask(format!("set {key} 0 0 3\r\nold\r\n"));
        }
        let store = format!("set {key} 0 0 4\r\nlate\r\n").into_bytes();
        let eviction =
            KeyEviction { age: Duration::ZERO, doubt: Doubt::Unordered, key: key.as_bytes() };
        for command in [store, eviction.to_bytes()] {
            let stage = world.context(|context| RelayedCommand::default().begin(&command, context));
            assert_eq!(stage, RelayStage::Outcome);
        }
        while world.deliver(|_, _, _| ()).is_some() {}
        assert_eq!(world.ask(format!("get {key}\r\n")), b"END\r\n");
    }
}

/// Only the shard knows whether the replicas have the newer record.
#[test]
fn an_eviction_that_spares_a_newer_record_still_goes_to_its_shard() {
    let mut world = World::new(2);
    let key = (0..).map(|n| format!("r{n}")).find(|key| world.shard_of(key) == 1).unwrap();
    world.ask(format!("set {key} 0 0 1\r\nx\r\n"));
    let age = Duration::from_secs(10);
    let eviction = KeyEviction { age, doubt: Doubt::Failed, key: key.as_bytes() }.to_bytes();
    let stage = world.context(|context| RelayedCommand::default().begin(&eviction, context));
    assert_eq!(stage, RelayStage::Outcome);
    while world.deliver(|_, _, _| ()).is_some() {}
    assert_eq!(world.ask(format!("mg {key}\r\n")), b"HD\r\n");
}

#[test]
fn a_question_says_whether_a_record_seems_stale_and_leaves_it() {
    let mut world = World::new(1);
    world.ask("set k 0 0 1\r\nx\r\n");
    for (seconds, expected) in [(0, SEEMS_STALE), (10, b"")] {
        let age = Duration::from_secs(seconds);
        let question = KeyEviction { age, doubt: Doubt::Question, key: b"k" }.to_bytes();
        let mut command = RelayedCommand::default();
        assert_eq!(world.context(|context| command.begin(&question, context)), RelayStage::Done);
        assert_eq!(command.reply.bytes, expected);
        assert_eq!(world.ask("get k\r\n"), b"VALUE k 0 1\r\nx\r\nEND\r\n");
    }
}

#[test]
fn errors_keep_their_order_and_protocol() {
    let line = |error: ForwardError| [b"SERVER_ERROR ", error.text(), b"\r\n"].concat();
    let (in_doubt, not_served) = (ForwardError::InDoubt, ForwardError::NotServed);
    assert_eq!(
        failed(b"set k 0 0 1\r\nx\r\nmn\r\n", in_doubt),
        [&line(in_doubt)[..], b"MN\r\n"].concat()
    );
    assert_eq!(failed(b"set k 0 0 1 noreply\r\nx\r\nmn\r\n", in_doubt), b"MN\r\n");
    assert_eq!(failed(b"get k\r\n", not_served), line(not_served));
    let reply = failed(&Frame::request(0).key("k").opaque(7).bytes(), not_served);
    let (frame, _) = Frame::read(&reply).expect("a frame");
    assert_eq!((frame.opaque, &frame.value[..]), (7, not_served.text()));
}

/// Goal: no other node can start a dump here, which would need a connection to a client.
#[test]
fn only_commands_for_keys_are_executed_for_other_nodes() {
    let mut world = proxy(2);
    for command in ["lru_crawler metadump all", "watch", "stats", "shutdown", "refresh_certs"] {
        assert_eq!(world.relay(format!("{command}\r\n").as_bytes()), b"ERROR\r\n", "{command}");
        let second = format!("set k 0 0 1\r\nx\r\n{command}\r\n");
        assert_eq!(world.relay(second.as_bytes()), b"STORED\r\nERROR\r\n", "{command}");
    }
    let reply = world.relay(&Frame::request(0x10).key("sizes").bytes());
    let (frame, _) = Frame::read(&reply).expect("a frame");
    assert_eq!(frame.status, 0x81, "an unknown command");
    assert_eq!(world.relay(b"  flush_all\r\n"), b"OK\r\n");
}

/// Goal: a client cannot make a proxy hold many large values at the same time.
#[test]
fn few_large_values_are_requested_at_once() {
    let mut world = proxy(1);
    let value = "x".repeat(100_000);
    for key in 0..60 {
        let set = format!("set {key} 0 0 {}\r\n{value}\r\n", value.len());
        assert_eq!(world.ask(set), b"STORED\r\n");
    }
    world.ask("get 0\r\n");
    for (command, most) in [("get K", 41), ("gat 0 K", 2), ("mg K v T0", 2), ("mg K v", 41)] {
        let commands = (0..60).map(|key| command.replace('K', &key.to_string()) + "\r\n");
        world.send_at_once(commands.collect::<String>().as_bytes());
        let mut peak = 0;
        while world.session.writes_waiting() > 0 {
            peak = peak.max(world.forwards());
            world.deliver_forwarded();
            world.take_output();
        }
        assert_eq!(peak, most, "{command}: only the replies to plain reads can be dropped");
        let received = std::mem::take(&mut world.received).len();
        assert!(received > 60 * value.len(), "{command}: {received} bytes");
    }
}

#[test]
fn a_get_of_a_hundred_keys_takes_one_round_trip() {
    let mut world = World::new(1);
    world.serve_one_slot_in(3);
    let (value, keys) = ("x".repeat(16_000), Vec::from_iter((0..100).map(|it| format!("k{it}"))));
    let mut expected = String::new();
    for key in &keys {
        assert_eq!(world.ask(format!("set {key} 0 0 16000\r\n{value}\r\n")), b"STORED\r\n");
        expected += &format!("VALUE {key} 0 16000\r\n{value}\r\n");
    }
    world.send_at_once(format!("get {}\r\n", keys.join(" ")).as_bytes());
    let is_remote = |key: &&String| !KeyHash::of(key.as_bytes()).slot().0.is_multiple_of(3);
    assert_eq!(world.forwards(), keys.iter().filter(is_remote).count());
    while world.forwards() > 0 {
        world.deliver_forwarded();
    }
    world.take_output();
    assert!(world.received == (expected + "END\r\n").as_bytes());
}

/// Goal: clients that route keys themselves find the nodes, in the form that AWS documents.
#[test]
fn clients_can_ask_for_the_nodes() {
    let mut world = proxy(1);
    let list = "7\nhost|10.0.0.1|11211\n\r\nEND\r\n";
    world.send_at_once(b"config get cluster\r\nget AmazonElastiCache:cluster\r\nconfig set x\r\n");
    world.take_output();
    let expected = format!(
        "CONFIG cluster 0 22\r\n{list}VALUE AmazonElastiCache:cluster 0 22\r\n{list}ERROR\r\n"
    );
    assert_eq!(String::from_utf8_lossy(&world.received), expected);
    let mut alone = World::new(1);
    alone.send_at_once(b"config get cluster\r\nget AmazonElastiCache:cluster\r\n");
    alone.take_output();
    assert_eq!(alone.received, b"ERROR\r\nEND\r\n", "like memcached");
}

/// Goal: a session that cannot forward a command waits for a later turn, and loses no command.
#[test]
fn a_full_connection_makes_clients_wait() {
    let mut world = proxy(2);
    world.cluster.as_mut().expect("just created").connection.is_full = true;
    world.send_at_once(b"set a 0 0 1\r\nx\r\nset b 0 0 1\r\ny\r\nget a b\r\n");
    assert_eq!((world.forwards(), world.progress), (0, SessionProgress::WaitForMemory));
    world.cluster.as_mut().expect("just created").connection.is_full = false;
    world.resume();
    world.complete_all();
    assert_eq!(
        world.received,
        b"STORED\r\nSTORED\r\nVALUE a 0 1\r\nx\r\nVALUE b 0 1\r\ny\r\nEND\r\n"
    );
}

#[test]
fn me_is_routed_by_the_key_that_it_reads() {
    // "a2V5" is "key" in base64.
    for (flags, key) in
        [("", "a2V5"), (" b", "key"), (" b x", "key"), (" x b", "a2V5"), (" bx", "a2V5")]
    {
        let command = format!("me a2V5{flags}\r\n");
        let mut owner = proxy(1);
        let served = &mut owner.cluster.as_mut().expect("just created").served;
        served.insert(KeyHash::of(key.as_bytes()).slot());
        assert_eq!(owner.ask(format!("set {key} 0 0 1\r\nx\r\n")), b"STORED\r\n");
        owner.send_at_once(command.as_bytes());
        assert_eq!(owner.forwards(), 0, "{command}");
        owner.take_output();
        assert!(owner.received.starts_with(b"ME a2V5 "), "{command}");
    }
}

/// Goal: a failed node costs a multi-get only that node's records, wherever its keys are.
#[test]
fn a_multi_get_ends_normally_if_a_node_fails() {
    let error = ForwardError::NoReply;
    let line = [b"SERVER_ERROR ", error.text(), b"\r\n"].concat();
    for verb in ["get", "gets", "gat 0", "gats 0"] {
        let commands = format!("{verb} k l\r\n{verb} k l k\r\n{verb} m\r\n");
        assert_eq!(failed(commands.as_bytes(), error), [b"END\r\nEND\r\n", &line[..]].concat());
    }
    assert_eq!(failed(b"mg k v q\r\nmg l q T9\r\nmg a2V5 b q\r\nmn\r\n", error), b"MN\r\n");
    assert_eq!(failed(b"mg k v\r\nmg l q N9\r\n", error), line.repeat(2));

    let get = |opcode, key| Frame::request(opcode).key(key).bytes();
    let statuses = |requests: &[Vec<u8>]| -> Vec<(u16, Vec<u8>)> {
        let frames = Frame::read_all(&failed(&requests.concat(), error));
        frames.into_iter().map(|frame| (frame.status, frame.key)).collect()
    };
    let (touch, noop) = (Frame::request(0x24).extras([0; 4]).key("m").bytes(), get(0x0a, ""));
    let requests = [get(0x09, "k"), get(0x0d, "l"), touch, noop, get(0x00, "n")];
    assert_eq!(statuses(&requests), [(0, vec![]), (0x86, vec![])]);
    assert_eq!(statuses(&[get(0x0d, "k"), get(0x0c, "l")]), [(1, b"l".to_vec())]);
}

#[test]
fn binary_clients_can_ask_for_the_nodes() {
    let (list, key) = ("7\nhost|10.0.0.1|11211\n", "AmazonElastiCache:cluster");
    let requests = [(0x60, "cluster"), (0x00, key), (0x0c, key), (0x60, "other")];
    let ask = |mut world: World| {
        world.send_at_once(
            &requests.map(|(code, key)| Frame::request(code).key(key).bytes()).concat(),
        );
        world.take_output();
        Frame::read_all(&world.received)
    };
    let found = |opcode| Frame::response(opcode).extras([0; 4]).value(list);
    let missing = Frame::error(0x60, (1, "Not found"));
    assert_eq!(ask(proxy(1)), [found(0x60), found(0x00), found(0x0c).key(key), missing]);
    let statuses: Vec<u16> = ask(World::new(1)).iter().map(|frame| frame.status).collect();
    assert_eq!(statuses, [0x81, 1, 1, 0x81], "like memcached");
}

/// Goal: the node that stores "key" executes exactly those meta commands that concern this key.
#[test]
fn meta_commands_are_routed_by_the_key_that_they_use() {
    for (verb, data) in [("mg", ""), ("md", ""), ("ma", ""), ("ms", "1\r\n")] {
        let head = format!("{verb} a2V5{}", if data.is_empty() { "" } else { " 1" });
        for flags in ["b", "b k", "k b", "k  b ", "bx", "k bx c", "Ob", "k Pb", "k", ""] {
            let command = format!("{head} {flags}\r\n{data}");
            let is_base64 = flags.split(' ').any(|flag| flag.starts_with('b'));
            let mut alone = World::new(1);
            alone.ask("set key 0 0 1\r\n7\r\n");
            let reply = alone.ask(&command);
            let is_used = if verb == "ms" {
                alone.ask("get a2V5\r\n") == b"END\r\n"
            } else {
                reply.starts_with(b"HD")
            };
            assert_eq!(is_used, is_base64, "{command}");
            let mut owner = proxy(1);
            let served = &mut owner.cluster.as_mut().expect("just created").served;
            served.insert(KeyHash::of(b"key").slot());
            owner.send_at_once(command.as_bytes());
            assert_eq!(owner.forwards(), usize::from(!is_used), "{command}");
        }
    }
}
