//! Goal: each command gets exactly one reply, nothing that may have been written is written twice,
//! and all memory is free afterwards.

mod missed_writes;

use std::collections::HashMap;

use ringcache_cluster::{ClusterId, Founder, Settings, VoterId, first_topology};
use ringcache_engine::KeyHash;
use ringcache_protocol::node_control::SessionId;

use super::*;
use crate::forwarding::copies::Copies;
use crate::limits::FORWARD_REPLY_BYTES_SMALL;
use crate::limits::FORWARD_SLOW_TIME_MAX;
use crate::limits::FORWARD_TIME_MAX;

const NO_COMMAND: ForwardedCommand<'static> = ForwardedCommand {
    session_id: SessionId(0),
    number: 0,
    target: Target::AllNodes,
    hash: KeyHash(0),
    is_read: false,
    may_miss: false,
    key: &[],
    is_lock: false,
    need: PrimaryNeed::Execution,
    earlier_values: None,
    parts: &[],
};

/// Three nodes with equal parts of the slots. This one is the first.
fn routes() -> Routes {
    routes_without(None)
}

/// As `routes`, while one node is down.
fn routes_without(failed: Option<NodeId>) -> Routes {
    routes_after(|topology| {
        topology.nodes.iter_mut().for_each(|node| node.is_up = Some(node.id) != failed);
    })
}

fn routes_after(change: impl FnOnce(&mut ringcache_cluster::Topology)) -> Routes {
    let founder = |node: u64| Founder {
        node: NodeId(node),
        voter: VoterId(node),
        address: format!("host{node}:1").into(),
        client_port: 0,
        is_witness: false,
    };
    let founders: Vec<Founder> = (1..=3).map(founder).collect();
    let mut topology = first_topology(ClusterId(1), &founders, Settings::default());
    change(&mut topology);
    Routes::of(&topology, NodeId(1), |_| true)
}

fn command(number: u32, slot: u16, is_read: bool) -> (SessionId, u32, Target, bool) {
    (SessionId(u64::from(number)), number, Target::Slot(Slot(slot)), is_read)
}

fn forward(
    proxy: &mut Proxy,
    (session_id, number, target, is_read): (SessionId, u32, Target, bool),
) {
    proxy.forward(&ForwardedCommand {
        session_id,
        number,
        target,
        is_read,
        earlier_values: None,
        hash: KeyHash(proxy.at.as_micros() as u64 + proxy.requests.len() as u64),
        parts: &[b"a ", b"command"],
        ..NO_COMMAND
    });
}

fn dispatch(
    proxy: &mut Proxy,
    room: ReplyRoom,
    send: impl FnMut(Destination<'_>, SendableCommand<'_>) -> bool,
) {
    while let Some(number) = proxy.requests.woken.pop_front() {
        proxy.send_now(number);
    }
    Dispatch { copies: &Copies::new(0), room: |_| room, send }.run(proxy, true, Version(5));
}

/// Sends everything that can be sent, and returns the numbers with their nodes.
fn sent(proxy: &mut Proxy) -> Vec<(u64, u64)> {
    let mut sent = vec![];
    let mut send = |destination: Destination<'_>, sendable: SendableCommand<'_>| {
        assert_eq!(sendable.command, b"a command");
        sent.push((
            sendable.number,
            match destination {
                Destination::Node(owner) => owner.node.0,
                _ => 1,
            },
        ));
        true
    };
    dispatch(proxy, ReplyRoom::Free, &mut send);
    sent
}

const LARGE: usize = 900_000;

/// Forwards a read with a value, whose session awaits `earlier` ones.
fn get(proxy: &mut Proxy, number: u32, slot: u16, earlier: u16) {
    let (session_id, number, target, is_read) = command(number, slot, true);
    let (earlier_values, parts): (_, &[&[u8]]) = (Some(earlier), &[b"a command"]);
    proxy.forward(&ForwardedCommand {
        session_id,
        number,
        target,
        is_read,
        earlier_values,
        parts,
        ..NO_COMMAND
    });
}

fn assert_empty(proxy: &Proxy) {
    assert_eq!((proxy.requests.len(), proxy.broadcasts.len()), (0, 0));
    for lane in proxy.lanes.ids().map(|id| &proxy.lanes[id]) {
        assert_eq!((lane.commands, lane.command_bytes, lane.requested_bytes), (0, 0, 0));
    }
}

#[test]
fn each_command_gets_one_reply_under_random_faults() {
    let mut random = 1_u64;
    let mut below = |bound: u64| {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % bound
    };
    let mut proxy = Proxy::new(Arc::new(routes()));
    let (mut replies, mut in_flight) = (HashMap::new(), Vec::new());
    let mut at = Duration::ZERO;
    for step in 0..20_000_u32 {
        at += Duration::from_micros(below(3_000));
        proxy.begin_turn(at);
        proxy.expire(|_, _| ());
        if step < 19_000 && proxy.has_room(Target::AllNodes) {
            let target = if below(50) == 0 {
                Target::AllNodes
            } else {
                Target::Slot(Slot(below(16384) as u16))
            };
            match target {
                Target::Slot(slot) if below(3) == 0 => get(&mut proxy, step, slot.0 % 64 * 256, 0),
                _ => forward(&mut proxy, (SessionId(7), step, target, below(2) == 0)),
            }
            replies.insert(step, 0);
        }
        proxy.wake(|_| [ReplyRoom::Free, ReplyRoom::Later][below(2) as usize]);
        in_flight.extend(sent(&mut proxy));
        let mut complete = vec![];
        if !in_flight.is_empty() {
            let (number, node) = in_flight.swap_remove(below(in_flight.len() as u64) as usize);
            match below(20) {
                0 => proxy.retry(number, Version(7)),
                1 => proxy.handle_lost(NodeId(node)),
                2 => {}
                3 => _ = proxy.postpone(number, LARGE, |_| ReplyRoom::Later),
                _ => complete.extend(proxy.complete(number, Ok(b"OK"))),
            }
        }
        while let Some((_, failed)) = proxy.take_failed() {
            complete.extend(failed);
        }
        for command in complete {
            *replies.get_mut(&command.number).expect("a command of this test") += 1;
        }
    }
    proxy.begin_turn(at + FORWARD_TIME_MAX);
    proxy.wake(|_| ReplyRoom::Free);
    proxy.begin_turn(at + 2 * FORWARD_SLOW_TIME_MAX);
    proxy.expire(|_, _| ());
    while let Some((_, failed)) = proxy.take_failed() {
        failed
            .into_iter()
            .for_each(|command| *replies.get_mut(&command.number).expect("known") += 1);
    }
    assert!(replies.len() > 10_000 && replies.values().all(|count| *count == 1));
    assert_empty(&proxy);
}

#[test]
fn a_lost_connection_repeats_a_read_once_and_no_write() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    let errors = |proxy: &mut Proxy| {
        std::iter::from_fn(|| proxy.take_failed()).map(|(error, _)| error).collect::<Vec<_>>()
    };
    forward(&mut proxy, command(1, 16000, true));
    forward(&mut proxy, command(2, 16000, false));
    assert_eq!(sent(&mut proxy).len(), 2);
    assert!(proxy.is_waiting_for(NodeId(3)) && !proxy.is_waiting_for(NodeId(2)));
    proxy.handle_lost(NodeId(3));
    assert_eq!(errors(&mut proxy), [ForwardError::InDoubt]);
    assert_eq!(sent(&mut proxy).len(), 1, "the read");
    proxy.handle_lost(NodeId(3));
    assert_eq!(errors(&mut proxy), [ForwardError::NoReply]);
}

/// Goal: a flush does not report success while a node is down and may return with its records.
#[test]
fn a_command_to_all_nodes_fails_if_one_is_down() {
    let mut proxy = Proxy::new(Arc::new(routes_without(Some(NodeId(3)))));
    forward(&mut proxy, (SessionId(1), 1, Target::AllNodes, false));
    let sent = sent(&mut proxy);
    assert_eq!(sent.iter().map(|(_, node)| *node).collect::<Vec<_>>(), [1, 2]);
    assert!(sent.iter().all(|(number, _)| proxy.complete(*number, Ok(b"OK\r\n")).is_none()));
    let (_, complete) = proxy.take_failed().expect("the third part");
    let reply = complete.expect("all parts are complete").reply;
    assert_eq!(reply, Some(Err(ForwardError::NotServed)));
}

#[test]
fn a_command_to_all_nodes_reports_the_error_of_any() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    forward(&mut proxy, (SessionId(1), 1, Target::AllNodes, false));
    let replies = [&b"OK\r\n"[..], b"SERVER_ERROR write in doubt\r\n", b"OK\r\n"];
    let sent = sent(&mut proxy);
    let complete = sent.iter().zip(replies).filter_map(|((number, _), reply)| {
        proxy.complete(*number, Ok(reply)).and_then(|complete| complete.reply)
    });
    assert_eq!(complete.collect::<Vec<_>>(), [Ok(replies[1].to_vec())]);
}

/// Goal: records that move between two nodes during a flush are deleted on one of them.
#[test]
fn a_flush_that_one_node_refuses_restarts_on_all() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    forward(&mut proxy, (SessionId(1), 1, Target::AllNodes, false));
    let versions = |proxy: &mut Proxy| {
        let mut sent = vec![];
        dispatch(proxy, ReplyRoom::Free, |_, sendable| {
            sent.push((sendable.number, sendable.flush.expect("it is a flush")));
            true
        });
        sent
    };
    let first = versions(&mut proxy);
    assert_eq!(first.iter().map(|(_, version)| *version).collect::<Vec<_>>(), [Version(5); 3]);
    assert_eq!(proxy.complete(first[0].0, Ok(b"OK\r\n")), None);
    proxy.retry(first[1].0, Version(9));
    assert_eq!(proxy.complete(first[2].0, Ok(b"OK\r\n")), None, "its reply is late");
    assert_eq!(versions(&mut proxy), [], "not at once");
    proxy.begin_turn(Duration::from_millis(10));
    let second = versions(&mut proxy);
    assert_eq!(second.iter().map(|(_, version)| *version).collect::<Vec<_>>(), [Version(9); 3]);
    let mut newer = routes();
    (newer.epoch, newer.group_slots) = (2, vec![Slot(0), Slot(9000)]);
    proxy.set_routes(Arc::new(newer));
    proxy.begin_turn(Duration::from_millis(20));
    let third = versions(&mut proxy);
    assert_eq!(third.len(), 2, "the groups have changed");
    let replies = third.iter().filter_map(|(number, _)| proxy.complete(*number, Ok(b"OK\r\n")));
    assert_eq!(replies.count(), 1);
    assert_empty(&proxy);
}

/// Goal: the caller can close a connection before the other node executes an expired command.
#[test]
fn a_node_that_does_not_reply_is_named() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    proxy.begin_turn(Duration::from_secs(1));
    proxy.expire(|_, _| ());
    forward(&mut proxy, command(1, 16000, false));
    assert_eq!(sent(&mut proxy).len(), 1);
    let mut silent = vec![];
    proxy.begin_turn(Duration::from_secs(3));
    proxy.expire(|node, at| silent.push((node, at)));
    assert_eq!(silent, [(NodeId(3), Duration::from_secs(1))]);
    assert_eq!(proxy.take_failed().map(|(error, _)| error), Some(ForwardError::InDoubt));
}

/// Goal: during an outage, a turn costs no more than the commands that wait at this time.
#[test]
fn expired_commands_are_forgotten() {
    let mut proxy = Proxy::new(Arc::new(Routes::default()));
    for seconds in 1..100 {
        forward(&mut proxy, command(seconds, 0, false));
        assert!(sent(&mut proxy).is_empty());
        assert_eq!(proxy.unsent.len(), 1);
        proxy.begin_turn(Duration::from_secs(4 * u64::from(seconds)));
        proxy.expire(|_, _| ());
        assert!(proxy.take_failed().is_some());
        // After this pause, the next command waits again.
        proxy.begin_turn(Duration::from_secs(4 * u64::from(seconds) + 2));
        proxy.expire(|_, _| ());
    }
}

#[test]
fn a_command_that_nobody_serves_fails_in_time() {
    let mut proxy = Proxy::new(Arc::new(Routes::default()));
    forward(&mut proxy, command(1, 0, false));
    assert!(sent(&mut proxy).is_empty() && proxy.take_failed().is_none());
    proxy.begin_turn(FORWARD_TIME_MAX);
    proxy.expire(|_, _| ());
    let (error, complete) = proxy.take_failed().expect("it has waited for long enough");
    assert_eq!((error, complete.map(|command| command.number)), (ForwardError::NotServed, Some(1)));
}

/// Begins a turn, and returns the number of commands that are sent in it and of those that fail.
/// Nodes answer with "not served" if they are `refusing`, and otherwise not at all.
fn turn(proxy: &mut Proxy, millis: u64, refusing: bool) -> (usize, usize) {
    proxy.begin_turn(Duration::from_millis(millis));
    proxy.expire(|_, _| ());
    let mut failed = std::iter::from_fn(|| proxy.take_failed()).count();
    let mut sent = vec![];
    dispatch(proxy, ReplyRoom::Free, |_, sendable| {
        sent.extend((!sendable.command.is_empty()).then_some(sendable.number));
        true
    });
    sent.iter().filter(|_| refusing).for_each(|number| proxy.retry(*number, Version::ZERO));
    failed += std::iter::from_fn(|| proxy.take_failed()).count();
    (sent.len(), failed)
}

/// Goal: a pipeline waits for a silent node once, and uses the node again as soon as it replies.
#[test]
fn commands_for_a_silent_node_fail_at_once_until_it_replies() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    let mut ask = |millis, slot, is_heard| {
        forward(&mut proxy, command(1, slot, true));
        if is_heard {
            proxy.handle_heard(NodeId(3));
        }
        turn(&mut proxy, millis, false)
    };
    assert_eq!(ask(0, 16000, false), (1, 0));
    assert_eq!(ask(1500, 16000, false), (0, 2), "both were accepted at the time 0");
    assert_eq!(ask(1501, 16000, false), (0, 0), "the node may be connected again");
    assert_eq!(ask(1800, 16000, false), (0, 2));
    assert_eq!(ask(1801, 8000, false), (1, 0), "another node");
    assert_eq!(ask(1802, 16000, false), (0, 1));
    assert_eq!(ask(1803, 16000, true), (1, 0));
}

#[test]
fn slots_that_stay_unserved_fail_at_once_until_the_routes_change() {
    for is_refusing in [true, false] {
        let first = if is_refusing { routes() } else { Routes::default() };
        let (mut proxy, sends) = (Proxy::new(Arc::new(first)), usize::from(is_refusing));
        forward(&mut proxy, command(1, 16000, false));
        assert_eq!(turn(&mut proxy, 0, true), (sends, 0));
        assert_eq!(turn(&mut proxy, 1500, true), (0, 1));
        forward(&mut proxy, command(2, 16000, false));
        let [(first, failed), (second, later)] = [1501, 1503].map(|at| turn(&mut proxy, at, true));
        assert_eq!((first + second, failed + later), (sends, 1), "there is no retry");
        proxy.set_routes(Arc::new(routes()));
        forward(&mut proxy, command(3, 16000, false));
        assert_eq!([1504, 1506].map(|at| turn(&mut proxy, at, true)), [(1, 0); 2]);
    }
}

/// Goal: a wait that follows a failover does not make its healthy node count as silent.
#[test]
fn a_wait_for_a_lock_that_was_sent_late_gets_one_more_deadline() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    let (session_id, number, target, is_read) = command(1, 16000, true);
    let parts: &[&[u8]] = &[b"mg lock:job Lwait\r\n"];
    proxy.forward(&ForwardedCommand {
        session_id,
        number,
        target,
        is_read,
        earlier_values: None,
        parts,
        ..NO_COMMAND
    });
    proxy.begin_turn(Duration::from_secs(1));
    dispatch(&mut proxy, ReplyRoom::Free, |_, _| true);
    for (at, has_failed) in [(FORWARD_TIME_MAX, false), (2 * FORWARD_TIME_MAX, true)] {
        proxy.begin_turn(at);
        proxy.expire(|_, _| assert!(has_failed));
        assert_eq!(proxy.take_failed().is_some(), has_failed);
    }
}

/// Goal: a full link delays reads and fails none. A client with one read, and a small command, do
/// not wait for all reads of another client.
#[test]
fn a_full_link_is_shared_and_fails_nothing() {
    let (mut proxy, reply) = (Proxy::new(Arc::new(routes())), vec![0; LARGE]);
    proxy.lanes.note_reply(Slot(16000), LARGE);
    (0..40).for_each(|earlier| get(&mut proxy, earlier.into(), 16000, earlier));
    let (mut link, mut answered) = (VecDeque::new(), Vec::new());
    for second in 0..42 {
        proxy.begin_turn(Duration::from_secs(second));
        proxy.handle_heard(NodeId(3));
        let first = link.pop_front().and_then(|(number, _)| proxy.complete(number, Ok(&reply)));
        answered.extend(first.map(|command| command.number));
        proxy.expire(|_, _| panic!("the link works"));
        link.extend(sent(&mut proxy));
        assert!(link.len() <= 4 && proxy.take_failed().is_none(), "{second}");
        if second == 5 {
            get(&mut proxy, 100, 16000, 0);
            forward(&mut proxy, command(101, 16001, false));
            let [(small, _)] = sent(&mut proxy)[..] else { panic!("one command is sent") };
            proxy.complete(small, Ok(b"OK"));
        }
    }
    assert_eq!((answered.len(), answered[9]), (41, 100));
    assert!(proxy.late.contains(&NodeId(3)), "the status names the link");
    assert_empty(&proxy);
}

#[test]
fn a_write_that_its_node_holds_back_fails_although_the_link_works() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    forward(&mut proxy, command(1, 16000, false));
    sent(&mut proxy);
    let failed_at = (100..3000).step_by(100).find(|millis| {
        proxy.begin_turn(Duration::from_millis(*millis));
        forward(&mut proxy, command(2, 16001, true));
        let (later, _) = sent(&mut proxy)[0];
        proxy.handle_heard(NodeId(3));
        proxy.complete(later, Ok(b"END"));
        proxy.expire(|_, _| ());
        proxy.take_failed().is_some()
    });
    assert_eq!(failed_at, Some(1500));
}

#[test]
fn a_read_without_memory_for_its_reply_is_repeated_later_and_a_write_never() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    forward(&mut proxy, command(1, 16000, false));
    get(&mut proxy, 2, 16000, 0);
    let [(write, _), (read, _)] = sent(&mut proxy)[..] else { panic!("both are sent") };
    let dropped = [write, read].map(|number| proxy.postpone(number, LARGE, |_| ReplyRoom::Later));
    assert_eq!(dropped, [false, true]);
    proxy.complete(write, Ok(b"OK"));
    assert_eq!((proxy.wake(|_| ReplyRoom::Later), turn(&mut proxy, 900_000, false)), (1, (0, 0)));
    assert_eq!((proxy.wake(|_| ReplyRoom::Free), sent(&mut proxy)), (0, vec![(read, 3)]));
}

#[test]
fn a_silent_node_leaves_room_for_the_others() {
    let (mut proxy, value) = (Proxy::new(Arc::new(routes())), vec![0; LARGE]);
    let (session_id, number, target, is_read) = command(1, 16000, false);
    let (earlier_values, parts) = (None, &[&value[..]]);
    let set = ForwardedCommand {
        session_id,
        number,
        target,
        is_read,
        earlier_values,
        parts,
        ..NO_COMMAND
    };
    proxy.bytes_max = 16 << 20;
    get(&mut proxy, 1, 8000, 0);
    while proxy.has_room(target) {
        proxy.forward(&ForwardedCommand { hash: KeyHash(proxy.requests.len() as u64), ..set });
    }
    assert!(proxy.has_room(Target::Slot(Slot(8000))));
}

#[test]
fn clients_that_hang_leave_room_for_the_others() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    for number in 0..20_000 {
        assert!(proxy.has_room(Target::Slot(Slot(16000))));
        get(&mut proxy, number, 16000, 0);
        dispatch(&mut proxy, ReplyRoom::Later, |_, _| true);
    }
}

#[test]
fn the_newest_read_gets_memory_first() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    (1..=3).for_each(|number| get(&mut proxy, number, 16000, 0));
    dispatch(&mut proxy, ReplyRoom::Later, |_, _| true);
    proxy.wake(|_| ReplyRoom::Free);
    let (first, _) = sent(&mut proxy)[0];
    assert_eq!(proxy.complete(first, Ok(b"")).map(|it| it.number), Some(3));
}
