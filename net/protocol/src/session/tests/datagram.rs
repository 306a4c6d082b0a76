//! Datagrams with several commands, some of them for other shards. Each command gets a separate
//! reply.

use super::{SHARDS, World};
use crate::limits::UDP_REPLY_BYTES_MAX;
use crate::options::SessionOptions;
use crate::session::datagram::{Datagram, DatagramReply, DatagramStage};
use crate::session::tests::frames::{Frame, code};

/// Executes a datagram. Returns the reply to each command, and the last stage.
fn ask(world: &mut World, commands: &[u8]) -> (Vec<Vec<u8>>, DatagramStage) {
    let mut datagram = Datagram::new();
    let mut replies = Vec::new();
    let mut on_reply = |reply: DatagramReply<'_>| match reply {
        DatagramReply::Complete(output) => {
            replies.push(output.pieces().flatten().copied().collect())
        }
        DatagramReply::TooLarge => replies.push(b"too large".to_vec()),
    };
    let mut stage = world.context(|context| datagram.begin(commands, context, &mut on_reply));
    while stage == DatagramStage::Waiting {
        stage = world
            .deliver(|shard, outcome, context| {
                datagram.handle_outcome(shard, outcome, context, &mut on_reply)
            })
            .expect("a datagram waits only for a write in flight");
    }
    (replies, stage)
}

fn texts(world: &mut World, commands: impl AsRef<[u8]>) -> Vec<String> {
    let (replies, stage) = ask(world, commands.as_ref());
    assert_eq!(stage, DatagramStage::Done);
    replies.iter().map(|reply| String::from_utf8_lossy(reply).into_owned()).collect()
}

#[test]
fn each_command_gets_a_separate_reply() {
    for shards in SHARDS {
        let mut world = World::new(shards);
        for number in 0..30 {
            let key = format!("k{number}");
            let commands = format!(
                "set {key} 0 0 1\r\n1\r\nget {key}\r\nset {key} 0 0 1 noreply\r\n2\r\n\
                 incr {key} 3\r\nget x {key} {key}\r\n\
                 mg {key} q v\r\nmg x q v\r\ndelete {key}\r\nmn\r\n"
            );
            let value = |value: u8| format!("VALUE {key} 0 1\r\n{value}\r\n");
            let expected = [
                "STORED\r\n".to_owned(),
                value(1) + "END\r\n",
                "5\r\n".to_owned(),
                value(5) + &value(5) + "END\r\n",
                "VA 1\r\n5\r\n".to_owned(),
                "DELETED\r\n".to_owned(),
                "MN\r\n".to_owned(),
            ];
            assert_eq!(texts(&mut world, commands), expected, "{shards} shards");
        }
        assert_eq!(world.node.counters.conn_yields.value(), 0);
    }
}

#[test]
fn the_protocol_is_detected_per_datagram() {
    for shards in SHARDS {
        let mut world =
            World::with_options(shards, SessionOptions { cas: false, ..SessionOptions::default() });
        let frames = [Frame::store(code::SET, "k", 0, 0, "v"), Frame::request(code::GETK).key("k")];
        let (replies, stage) = ask(&mut world, &frames.map(|frame| frame.bytes()).concat());
        assert_eq!(stage, DatagramStage::Done);
        let replies: Vec<Frame> =
            replies.iter().map(|bytes| Frame::read(bytes).expect("a frame").0).collect();
        assert_eq!(
            (replies.len(), replies[0].status, replies[1].value.as_slice()),
            (2, 0, &b"v"[..])
        );
        assert_eq!(texts(&mut world, "get k\r\n"), ["VALUE k 0 1\r\nv\r\nEND\r\n"]);
    }
}

#[test]
fn incomplete_commands_are_not_executed() {
    for cut in ["get k", "set k 0 0 3\r\nab", "x", "mn\r\nset k 0 0 3\r\n"] {
        let mut world = World::new(2);
        let (replies, stage) = ask(&mut world, cut.as_bytes());
        assert_eq!(
            (replies.len(), stage),
            (usize::from(cut.starts_with("mn")), DatagramStage::Truncated),
            "{cut}"
        );
        assert_eq!(texts(&mut world, "get k\r\n"), ["END\r\n"]);
    }
    let frame = Frame::request(code::GET).key("k").bytes();
    assert_eq!(
        ask(&mut World::new(1), &frame[..frame.len() - 1]),
        (vec![], DatagramStage::Truncated)
    );
}

#[test]
fn commands_after_quit_are_not_executed() {
    let mut world = World::new(2);
    assert_eq!(texts(&mut world, "mn\r\nquit\r\nset k 0 0 1\r\nv\r\n"), ["MN\r\n"]);
    assert_eq!(texts(&mut world, "get / HTTP/1.0\r\nget k\r\n"), ["END\r\n", "END\r\n"]);
}

/// Goal: a `get` gets one complete reply, even if its values exceed the output limit of a session.
/// A reply over the limit for datagrams is not sent, and the next command is still answered.
#[test]
fn long_replies_are_sent_completely_or_not_at_all() {
    for shards in SHARDS {
        let mut world = World::new(shards);
        let value = "x".repeat(60_000);
        world.ask(format!("set k 0 0 60000\r\n{value}\r\n"));
        let line = |keys: usize| format!("get{}\r\nmn\r\n", " k".repeat(keys));
        let one = format!("VALUE k 0 60000\r\n{value}\r\n");
        let whole = UDP_REPLY_BYTES_MAX / one.len();
        assert!(
            texts(&mut world, line(whole)) == [one.repeat(whole) + "END\r\n", "MN\r\n".to_owned()]
        );
        assert_eq!(texts(&mut world, line(whole + 1)), ["too large", "MN\r\n"]);
    }
}

/// Goal: no input causes a panic, and a datagram waits only while a write is in flight.
#[test]
fn random_input_never_panics() {
    const PIECES: [&[u8]; 12] = [
        b"get k\r\n",
        b"get k k k",
        b"set k 0 0 1\r\n1\r\n",
        b"set l 0 0 1 noreply\r\n1\r\n",
        b"\r\n",
        b"mg k v N30\r\n",
        b"watch\r\n",
        b"lru_crawler metadump all\r\n",
        b"flush_all\r\n",
        b"stats\r\n",
        b"\x80\x0a\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
        b"incr k 1\r\n",
    ];
    for shards in SHARDS {
        let mut world = World::new(shards);
        let mut random = super::Random(u64::from(shards));
        for _ in 0..2000 {
            let mut commands = Vec::new();
            for _ in 0..random.index(6) {
                commands.extend_from_slice(PIECES[random.index(PIECES.len())]);
            }
            commands.truncate(commands.len() - random.index(3).min(commands.len()));
            ask(&mut world, &commands);
        }
    }
}
