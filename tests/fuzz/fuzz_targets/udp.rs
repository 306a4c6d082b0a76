//! Datagrams, most of them valid requests: no panic, no partly executed command, and the same
//! replies from a node with one shard and one with three. Replies are reassembled from their
//! datagrams, as a client would do.

#![no_main]

mod world;

use libfuzzer_sys::fuzz_target;
use ringcache_node::config::Config;
use ringcache_protocol::session::datagram::{Datagram, DatagramReply, DatagramStage};
use ringcache_protocol::wire::udp::{DatagramRequest, HEADER_BYTES, ReplyDatagrams};
use world::World;

/// Ends a datagram in the fuzzer's input.
const END: u8 = 0xfe;
const DATAGRAM_BYTES_MAX: usize = 1400;

fuzz_target!(|data: &[u8]| {
    let (mut one, mut three) = (World::new(1, Config::default()), World::new(3, Config::default()));
    for datagram in data.split(|byte| *byte == END) {
        let Ok(request) = DatagramRequest::read(datagram) else { continue };
        let (answers, others) = (ask(&mut one, &request), ask(&mut three, &request));
        if is_comparable(request.commands) {
            assert_eq!(shown(&answers), shown(&others));
        }
    }
});

/// The messages that reply to a request.
fn ask(world: &mut World, request: &DatagramRequest<'_>) -> Vec<Vec<u8>> {
    let mut datagram = Datagram::new();
    let mut answers = Vec::new();
    let mut collect = |answer: DatagramReply<'_>| match answer {
        DatagramReply::Complete(output) => {
            answers.push(joined(request.id, ReplyDatagrams::of(request.id, output)))
        }
        DatagramReply::TooLarge => answers.push(b"too large".to_vec()),
    };
    let mut stage = world.turn(|context| datagram.begin(request.commands, context, &mut collect));
    while stage == DatagramStage::Waiting {
        stage = world
            .deliver(|shard, outcome, context| {
                datagram.handle_outcome(shard, outcome, context, &mut collect)
            })
            .expect("a pending reply has a write in flight");
    }
    answers
}

fn joined<'o>(id: u16, mut parts: ReplyDatagrams<'o, impl Iterator<Item = &'o [u8]>>) -> Vec<u8> {
    let (mut whole, mut datagram, mut sequence) = (Vec::new(), Vec::new(), 0_u16);
    while parts.write_next(&mut datagram) {
        assert!((HEADER_BYTES + 1..=DATAGRAM_BYTES_MAX).contains(&datagram.len()));
        assert_eq!(datagram[..4], [id.to_be_bytes(), sequence.to_be_bytes()].concat());
        whole.extend_from_slice(&datagram[HEADER_BYTES..]);
        sequence += 1;
        datagram.clear();
    }
    whole
}

/// Whether the replies of two nodes must be equal, as for sessions. Another target tests frames.
fn is_comparable(commands: &[u8]) -> bool {
    let has = |part: &[u8]| commands.windows(part.len()).any(|window| window == part);
    let depends_on_node =
        [&b"gets"[..], b"dump", b"gats", b"cas", b"stats", b"me", b" c", b" E", b" C"]
            .into_iter()
            .any(has);
    !depends_on_node && commands.first() != Some(&0x80)
}

fn shown(answers: &[Vec<u8>]) -> Vec<String> {
    answers.iter().map(|answer| answer.escape_ascii().to_string()).collect()
}
