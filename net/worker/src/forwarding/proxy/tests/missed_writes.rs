//! Goal: no command uses a record that a missed write has made stale.

use ringcache_protocol::missed::{
    Doubt, Invalidation, KeyEviction, SEEMS_STALE, parse_group_eviction,
};
use ringcache_protocol::reply::UNKNOWN;

use super::*;
use crate::limits::{MISSED_BYTES_MIN, MISSED_ENTRY_BYTES};

/// Two workers of one process.
fn workers() -> [Proxy; 2] {
    let shared = Arc::default();
    [(); 2].map(|()| {
        let mut proxy = Proxy::new(Arc::new(routes()));
        proxy.missed = MissedWrites::new(Arc::clone(&shared));
        proxy
    })
}

#[test]
fn a_read_waits_for_the_eviction_of_another_worker() {
    let [mut writer, mut reader] = workers();
    let hash = KeyHash::of(b"key");
    let key = ForwardedCommand { target: Target::Slot(hash.slot()), hash, ..NO_COMMAND };
    writer.forward(&ForwardedCommand { parts: &[b"delete key\r\n"], ..key });
    writer.withhold_if(|_| true);
    assert!(writer.take_failed().is_some());

    reader.forward(&ForwardedCommand { is_read: true, parts: &[b"a command"], ..key });
    assert_eq!(sent(&mut reader), []);
    get(&mut reader, 1, hash.slot().0, 0);
    assert_eq!(sent(&mut reader).len(), 1, "another key of the slot does not wait");

    let mut eviction = None;
    writer.start_evictions();
    dispatch(&mut writer, ReplyRoom::Free, |_, sent| eviction.replace(sent.number).is_none());
    assert_eq!(sent(&mut reader), []);
    writer.complete(eviction.expect("the key is evicted"), Ok(b""));
    assert_eq!(sent(&mut reader).len(), 1);
}

#[test]
fn a_read_of_a_held_key_is_not_sent_with_an_earlier_one() {
    let [mut writer, mut reader] = workers();
    let is_remote = |name: &String| KeyHash::of(name.as_bytes()).slot().0 > 12_000;
    let name = (0..).map(|number| format!("key{number}")).find(is_remote).expect("one is remote");
    let hash = KeyHash::of(name.as_bytes());
    let key = ForwardedCommand { target: Target::Slot(hash.slot()), hash, ..NO_COMMAND };
    let read =
        ForwardedCommand { is_read: true, earlier_values: Some(0), parts: &[b"a command"], ..key };
    reader.lanes.note_reply(hash.slot(), 2 * FORWARD_REPLY_BYTES_SMALL);
    reader.forward(&read);
    dispatch(&mut reader, ReplyRoom::Free, |_, _| false);

    let delete = format!("delete {name}\r\n");
    writer.forward(&ForwardedCommand { parts: &[delete.as_bytes()], ..key });
    writer.withhold_if(|_| true);
    assert!(writer.take_failed().is_some());
    reader.forward(&ForwardedCommand { number: 1, ..read });
    assert_eq!(sent(&mut reader).len(), 1, "only the first read is older than the failed write");
}

#[test]
fn a_store_in_doubt_is_evicted_after_a_failed_write_of_another_worker() {
    let [mut storer, mut deleter] = workers();
    let routes = routes();
    let hash = KeyHash::of(b"key");
    let miss = |proxy: &mut Proxy, command: &[u8], sent_to| {
        let write = Invalidation::of(command).expect("it is a write");
        let since = Duration::ZERO;
        proxy
            .missed
            .add(MissedWrite { hash, write, since, doubt: Doubt::Failed, sent_to }, &routes);
    };
    let evict = |proxy: &mut Proxy| {
        let eviction = proxy.missed.evict(hash, &routes).expect("the key is held");
        (KeyEviction::parse(&eviction.command).expect("it evicts a key").doubt, eviction.ticket)
    };
    miss(&mut storer, b"set key 0 0 1\r\nx\r\n", primary_of(hash.slot(), &routes));
    let (doubt, first) = evict(&mut storer);
    assert_eq!(doubt, Doubt::Failed);

    miss(&mut deleter, b"delete key\r\n", None);
    storer.missed.finish(hash, first, Some(b""), &routes, Duration::ZERO);
    let (doubt, second) = evict(&mut storer);
    assert_eq!(doubt, Doubt::Unordered);
    storer.missed.finish(hash, second, Some(b""), &routes, Duration::ZERO);
    assert!(storer.missed.is_empty());
}

#[test]
fn no_second_eviction_follows_the_next_write_of_a_held_key() {
    let [mut proxy, _] = workers();
    let hash = KeyHash::of(b"key");
    let key = ForwardedCommand { target: Target::Slot(hash.slot()), hash, ..NO_COMMAND };
    proxy.forward(&ForwardedCommand { parts: &[b"delete key\r\n"], ..key });
    proxy.withhold_if(|_| true);
    assert!(proxy.take_failed().is_some());

    let session_id = SessionId(1);
    proxy.forward(&ForwardedCommand { session_id, parts: &[b"set key 0 0 1\r\nx\r\n"], ..key });
    proxy.start_evictions();
    let mut evictions = Vec::new();
    dispatch(&mut proxy, ReplyRoom::Free, |_, sendable| {
        evictions.extend(KeyEviction::parse(sendable.command).map(|_| sendable.number));
        true
    });
    assert_eq!(evictions.len(), 1);

    proxy.complete(evictions[0], Err(ForwardError::InDoubt));
    proxy.begin_turn(Duration::from_millis(100));
    proxy.start_evictions();
    assert_eq!(proxy.missed.pending, 1, "an eviction that has failed is repeated");
}

/// Sends the one command that is due. Returns its number, and its doubt if it is an eviction.
fn send_next(proxy: &mut Proxy) -> (u64, Option<Doubt>) {
    let mut sent = Vec::new();
    dispatch(proxy, ReplyRoom::Free, |_, sendable| {
        let doubt = KeyEviction::parse(sendable.command).map(|eviction| eviction.doubt);
        sent.push((sendable.number, doubt));
        true
    });
    assert_eq!(sent.len(), 1, "{sent:?}");
    sent[0]
}

/// Lets `first` end in doubt. A delete on `deleter` then waits for that eviction, and fails after
/// it. Returns the doubt with which the delete evicts the key.
fn doubt_of_delete_after(first: &[u8], deleter: usize) -> Option<Doubt> {
    let mut workers = workers();
    let hash = KeyHash::of(b"key");
    let primary = primary_of(hash.slot(), &routes()).expect("the slot has a primary");
    let key = ForwardedCommand { target: Target::Slot(hash.slot()), hash, ..NO_COMMAND };
    workers[0].forward(&ForwardedCommand { parts: &[first], ..key });
    send_next(&mut workers[0]);
    workers[0].handle_lost(primary);
    assert_eq!(workers[0].take_failed().map(|failed| failed.0), Some(ForwardError::InDoubt));
    workers[0].start_evictions();
    let (eviction, doubt) = send_next(&mut workers[0]);
    assert!(doubt.is_some_and(|doubt| doubt < Doubt::Unordered));

    workers[deleter].forward(&ForwardedCommand { parts: &[b"delete key\r\n"], ..key });
    workers[0].complete(eviction, Ok(b""));
    assert!(!workers[deleter].missed.covers(hash));
    let deleter = &mut workers[deleter];
    deleter.withhold_if(|request| request.is_plain_write());
    assert!(deleter.take_failed().is_some());
    let eviction = deleter.missed.evict(hash, &routes()).expect("the key is held");
    KeyEviction::parse(&eviction.command).map(|eviction| eviction.doubt)
}

#[test]
fn a_store_in_doubt_does_not_outlive_a_delete_that_fails_after_its_eviction() {
    for deleter in 0..2 {
        for store in ["set key 0 0 1\r\nx\r\n", "add key 0 0 1\r\nx\r\n", "incr key 1\r\n"] {
            let doubt = doubt_of_delete_after(store.as_bytes(), deleter);
            assert_eq!(doubt, Some(Doubt::Unordered), "{store:?}, on worker {deleter}");
        }
    }
}

#[test]
fn a_delete_that_fails_after_another_delete_spares_newer_values() {
    for deleter in 0..2 {
        let doubt = doubt_of_delete_after(b"delete key\r\n", deleter);
        assert_eq!(doubt, Some(Doubt::Failed), "on worker {deleter}");
    }
}

fn forward_write(proxy: &mut Proxy, key: &str, command: &str) {
    let hash = KeyHash::of(key.as_bytes());
    let target = Target::Slot(hash.slot());
    proxy.forward(&ForwardedCommand { target, hash, parts: &[command.as_bytes()], ..NO_COMMAND });
}

/// Lets a write of `key` fail. If `is_sent`, it is in doubt.
fn fail_write(proxy: &mut Proxy, key: &str, command: &str, is_sent: bool) {
    forward_write(proxy, key, command);
    if is_sent {
        send_next(proxy);
        let slot = KeyHash::of(key.as_bytes()).slot();
        proxy.handle_lost(primary_of(slot, &routes()).expect("the slot has a primary"));
    } else {
        proxy.withhold_if(|_| true);
    }
    assert!(proxy.take_failed().is_some());
}

/// Keys whose primary is `node`.
fn keys_at(node: u64) -> impl Iterator<Item = String> {
    let routes = routes();
    let keys = (0..).map(|number| format!("key{number:09}"));
    keys.filter(move |key| {
        primary_of(KeyHash::of(key.as_bytes()).slot(), &routes) == Some(NodeId(node))
    })
}

/// Fills the table of held keys, without an overflow. Returns the keys.
fn fill_table(proxy: &mut Proxy, node: u64, doubt: Doubt) -> Vec<String> {
    let routes = routes();
    let entry_bytes = MISSED_ENTRY_BYTES + "key000000000".len();
    let keys = Vec::from_iter(keys_at(node).skip(1).take(MISSED_BYTES_MIN / entry_bytes));
    keys.iter().for_each(|key| proxy.missed.add(missed_write(key, doubt), &routes));
    assert_eq!(proxy.missed.len(), keys.len());
    keys
}

/// A write that is in doubt if it is conditional.
fn missed_write(key: &str, doubt: Doubt) -> MissedWrite {
    let (command, sent_to) = match doubt {
        Doubt::Conditional => (format!("incr {key} 1\r\n"), Some(NodeId(2))),
        _ => (format!("delete {key}\r\n"), None),
    };
    let write = Invalidation::of(command.as_bytes()).expect("it is a write");
    MissedWrite { hash: KeyHash::of(key.as_bytes()), write, since: Duration::ZERO, doubt, sent_to }
}

#[test]
fn a_full_table_forgets_no_missed_write() {
    let doubts = [Doubt::Conditional, Doubt::Unreplicated, Doubt::Failed];
    for (held, added) in doubts.into_iter().flat_map(|held| doubts.map(|added| (held, added))) {
        // A key of another group displaces a held one.
        for node in [2, 3] {
            let mut proxy = Proxy::new(Arc::new(routes()));
            let mut keys = fill_table(&mut proxy, node, held);
            let key = keys_at(2).next().expect("there are keys");
            proxy.missed.add(missed_write(&key, added), &routes());
            keys.push(key);
            let forgotten =
                keys.iter().find(|key| !proxy.missed.covers(KeyHash::of(key.as_bytes())));
            assert_eq!(forgotten, None, "{added:?} after {held:?} at node {node}");
        }
    }
}

/// The primary skips the eviction of its group if another worker has caused one after the write has
/// failed. But the store may have arrived after that.
#[test]
fn a_group_is_evicted_again_when_a_store_in_doubt_has_arrived() {
    for (is_sent, evictions) in [(true, 2), (false, 1)] {
        let mut proxy = Proxy::new(Arc::new(routes()));
        let routes = routes();
        fill_table(&mut proxy, 2, Doubt::Failed);
        let key = keys_at(2).next().expect("there are keys");
        fail_write(&mut proxy, &key, &format!("set {key} 0 0 1\r\nx\r\n"), is_sent);
        let hash = KeyHash::of(key.as_bytes());
        let replied_at = Duration::from_secs(9);
        let mut times = Vec::new();
        while proxy.missed.hides(hash) {
            let due = proxy.missed.take_due(&routes, replied_at, |slot| slot == hash.slot());
            let group = due.first().expect("the group is evicted");
            assert!(parse_group_eviction(&group.command).is_some());
            times.push(group.ticket.since);
            proxy.missed.finish(group.hash, group.ticket, Some(b""), &routes, replied_at);
        }
        assert_eq!(times.len(), evictions, "sent: {is_sent}");
        assert_eq!(times.last() == Some(&replied_at), is_sent);
    }
}

#[test]
fn an_earlier_release_discards_a_conditional_store_only_after_a_failed_write() {
    for is_deleted in [false, true] {
        let [mut storer, mut deleter] = workers();
        let key = keys_at(2).next().expect("there are keys");
        let hash = KeyHash::of(key.as_bytes());
        let routes = routes();
        fail_write(&mut storer, &key, &format!("add {key} 0 0 1\r\nx\r\n"), true);
        let eviction = storer.missed.evict(hash, &routes).expect("the key is held");
        if is_deleted {
            fail_write(&mut deleter, &key, &format!("delete {key}\r\n"), false);
        }
        storer.missed.finish(hash, eviction.ticket, Some(UNKNOWN), &routes, Duration::ZERO);
        let next = storer.missed.evict(hash, &routes).map(|eviction| eviction.command);
        assert_eq!(next, is_deleted.then(|| format!("discard {key}").into_bytes()));
    }
}

/// Forwards commands of one session for the key `key`.
fn pipeline(proxy: &mut Proxy, commands: &[&str]) {
    let hash = KeyHash::of(b"key");
    let key = ForwardedCommand { target: Target::Slot(hash.slot()), hash, ..NO_COMMAND };
    for command in commands {
        let is_read = command.starts_with("get");
        proxy.forward(&ForwardedCommand { is_read, parts: &[command.as_bytes()], ..key });
    }
}

/// Sends the first command of a pipeline. The link has no room for the others.
fn send_first(proxy: &mut Proxy) -> u64 {
    let mut first = None;
    dispatch(proxy, ReplyRoom::Free, |_, sendable| {
        *first.get_or_insert(sendable.number) == sendable.number
    });
    first.expect("a command is sent")
}

fn fail_deletes(proxy: &mut Proxy) {
    proxy.withhold_if(|request| request.command.starts_with(b"delete"));
    assert!(proxy.take_failed().is_some());
}

/// Completes the eviction of the key `key`, and returns its doubt.
fn evict_key(proxy: &mut Proxy) -> Option<Doubt> {
    let hash = KeyHash::of(b"key");
    let routes = routes();
    let eviction = proxy.missed.evict(hash, &routes)?;
    proxy.missed.finish(hash, eviction.ticket, Some(b""), &routes, Duration::ZERO);
    KeyEviction::parse(&eviction.command).map(|eviction| eviction.doubt)
}

const STORES: [&str; 2] = ["set key 0 0 1\r\nx\r\n", "incr key 1\r\n"];

#[test]
fn a_failed_delete_evicts_the_store_that_has_succeeded_while_it_waited() {
    for store in STORES {
        let mut proxy = Proxy::new(Arc::new(routes()));
        pipeline(&mut proxy, &[store, "get key\r\n", "delete key\r\n"]);
        let first = send_first(&mut proxy);
        proxy.complete(first, Ok(b"STORED\r\n"));
        fail_deletes(&mut proxy);
        assert_eq!(evict_key(&mut proxy), Some(Doubt::Unordered), "{store:?}");
    }
}

#[test]
fn a_store_that_ends_after_the_eviction_for_a_later_delete_is_evicted_too() {
    for (store, succeeds) in STORES.into_iter().flat_map(|store| [(store, true), (store, false)]) {
        let mut proxy = Proxy::new(Arc::new(routes()));
        pipeline(&mut proxy, &[store, "get key\r\n", "delete key\r\n"]);
        let first = send_first(&mut proxy);
        fail_deletes(&mut proxy);
        evict_key(&mut proxy);
        assert!(proxy.missed.is_empty());
        if succeeds {
            proxy.complete(first, Ok(b"STORED\r\n"));
        } else {
            proxy.failed.push(FailedCommand::of(first, ForwardError::InDoubt));
            proxy.take_failed();
        }
        assert_eq!(evict_key(&mut proxy), Some(Doubt::Unordered), "{store:?}, {succeeds}");
    }
}

#[test]
fn pipelined_writes_that_were_never_sent_spare_newer_values() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    pipeline(&mut proxy, &[STORES[0], STORES[1], STORES[0], "delete key\r\n"]);
    proxy.withhold_if(|_| true);
    while proxy.take_failed().is_some() {}
    assert_eq!(evict_key(&mut proxy), Some(Doubt::Failed));
}

/// A client that has given up on a store can send its delete on another connection.
#[test]
fn a_store_that_is_in_doubt_only_after_a_delete_has_failed_is_evicted() {
    for store in STORES {
        let [mut storer, mut deleter] = workers();
        pipeline(&mut storer, &[store]);
        let first = send_first(&mut storer);
        fail_write(&mut deleter, "key", "delete key\r\n", false);
        storer.failed.push(FailedCommand::of(first, ForwardError::InDoubt));
        storer.take_failed();
        assert_eq!(evict_key(&mut storer), Some(Doubt::Unordered), "{store:?}");
    }
}

#[test]
fn a_command_that_uses_the_stored_value_waits_for_the_eviction_of_its_group() {
    let [mut full, mut other] = workers();
    fill_table(&mut full, 2, Doubt::Failed);
    let key = keys_at(2).next().expect("there are keys");
    fail_write(&mut full, &key, &format!("delete {key}\r\n"), false);
    let hash = KeyHash::of(key.as_bytes());
    let commands = ["gat 0 KEY", "touch KEY 0", "incr KEY 1", "mg KEY v T9", "set KEY 0 0 0\r\n"];
    for proxy in [&mut full, &mut other] {
        for (session, command) in (0..).zip(commands) {
            proxy.forward(&ForwardedCommand {
                session_id: SessionId(session),
                target: Target::Slot(hash.slot()),
                hash,
                parts: &[format!("{}\r\n", command.replace("KEY", &key)).as_bytes()],
                ..NO_COMMAND
            });
        }
        let mut verbs = Vec::new();
        dispatch(proxy, ReplyRoom::Free, |_, sendable| {
            verbs.push(sendable.command[..3].to_vec());
            true
        });
        assert_eq!(verbs, [b"set"]);
    }
}

#[test]
fn a_proxy_uses_a_successor_when_all_workers_have_examined_their_writes() {
    let [mut writer, mut reader] = workers();
    let mut after_takeover = routes();
    after_takeover.is_proxy = true;
    after_takeover.last_takeover = 2;
    let after_takeover = Arc::new(after_takeover);
    reader.set_routes(Arc::clone(&after_takeover));
    get(&mut reader, 1, 16_000, 0);
    assert_eq!(sent(&mut reader), []);
    writer.set_routes(after_takeover);
    assert_eq!(sent(&mut reader).len(), 1);
}

/// The primary dates records with a coarse clock, which may be a whole tick behind at the eviction.
#[test]
fn an_eviction_covers_a_record_from_just_before_its_failed_write() {
    let mut proxy = Proxy::new(Arc::new(routes()));
    let hash = KeyHash::of(b"key");
    let key = ForwardedCommand { target: Target::Slot(hash.slot()), hash, ..NO_COMMAND };
    proxy.forward(&ForwardedCommand { parts: &[b"delete key\r\n"], ..key });
    proxy.withhold_if(|_| true);
    assert!(proxy.take_failed().is_some());

    proxy.begin_turn(Duration::from_millis(59));
    proxy.start_evictions();
    let mut age = None;
    dispatch(&mut proxy, ReplyRoom::Free, |_, sent| {
        age = KeyEviction::parse(sent.command).map(|eviction| eviction.age);
        true
    });
    assert!(age.expect("the key is evicted") <= Duration::from_millis(50));
}

/// The routes of a proxy whose cluster can lose acknowledged writes.
fn lossy_routes(failed: Option<NodeId>) -> Arc<Routes> {
    let mut routes = routes_without(failed);
    routes.is_proxy = true;
    routes.is_lossy = true;
    routes.last_takeover = u64::from(failed.is_some());
    Arc::new(routes)
}

/// Lets the primary of `key` acknowledge its deletion.
fn acknowledge_delete(proxy: &mut Proxy, key: &str) {
    forward_write(proxy, key, &format!("delete {key}\r\n"));
    let (number, _) = send_next(proxy);
    assert!(proxy.complete(number, Ok(b"DELETED\r\n")).is_some());
}

/// A proxy whose last write was acknowledged by a primary that was then replaced, and the key.
fn proxy_after_takeover() -> (Proxy, String) {
    let mut proxy = Proxy::new(lossy_routes(None));
    let key = keys_at(2).next().expect("it has keys");
    acknowledge_delete(&mut proxy, &key);
    let mut routes = routes_after(|topology| {
        topology.groups[1].primary = NodeId(3);
        topology.groups[2].primary = NodeId(2);
    });
    routes.is_proxy = true;
    routes.last_takeover = 1;
    proxy.set_routes(Arc::new(routes));
    (proxy, key)
}

#[test]
fn a_record_that_seems_stale_after_a_takeover_is_evicted_only_if_it_does_so_repeatedly() {
    let sequence = [Doubt::Question, Doubt::Question, Doubt::Unreplicated];
    for stale_answers in 0..sequence.len() {
        let (mut proxy, key) = proxy_after_takeover();
        for (answered, expected) in sequence[..=stale_answers].iter().enumerate() {
            assert!(proxy.missed.covers(KeyHash::of(key.as_bytes())));
            proxy.start_evictions();
            let (number, doubt) = send_next(&mut proxy);
            assert_eq!(doubt, Some(*expected));
            proxy.complete(number, Ok(if answered < stale_answers { SEEMS_STALE } else { b"" }));
        }
        assert!(proxy.missed.is_empty());
    }
}

#[test]
fn a_write_after_a_takeover_follows_an_eviction_and_no_question() {
    let (mut proxy, key) = proxy_after_takeover();
    forward_write(&mut proxy, &key, &format!("incr {key} 1\r\n"));
    let mut doubts = Vec::new();
    dispatch(&mut proxy, ReplyRoom::Free, |_, sendable| {
        doubts.push(KeyEviction::parse(sendable.command).map(|eviction| eviction.doubt));
        true
    });
    assert_eq!(doubts, [Some(Doubt::Unreplicated), None]);
}

/// Node 2 acknowledges more deletes than a worker remembers, between two bursts to node 3, and
/// crashes. Returns how many of its last keys are held.
fn held_after_crash(writes_before: usize, writes_after: usize) -> usize {
    let mut proxy = Proxy::new(lossy_routes(None));
    let keys = Vec::from_iter(keys_at(2).take(20_000));
    keys_at(3).take(writes_before).for_each(|key| acknowledge_delete(&mut proxy, &key));
    keys.iter().for_each(|key| acknowledge_delete(&mut proxy, key));
    keys_at(3).take(writes_after).for_each(|key| acknowledge_delete(&mut proxy, &key));
    proxy.set_routes(lossy_routes(Some(NodeId(2))));
    let is_held = |key: &&String| proxy.missed.covers(KeyHash::of(key.as_bytes()));
    let held = keys.iter().rev().take_while(is_held).count();
    assert_eq!(proxy.missed.len(), held);
    held
}

#[test]
fn writes_to_other_nodes_do_not_displace_the_last_writes_of_a_crashed_primary() {
    let held = held_after_crash(0, 20_000);
    assert!((3_333..5_000).contains(&held), "{held} keys are held");
}

#[test]
fn the_newest_writes_are_remembered_after_a_burst_to_another_node() {
    let held = held_after_crash(20_000, 0);
    assert!((13_333..20_000).contains(&held), "{held} keys are held");
}

#[test]
fn acknowledged_writes_expire_only_while_failovers_are_prompt() {
    let key = keys_at(2).next().expect("it has keys");
    // The seconds in which failovers are held up, that of the failover, and whether it evicts.
    let cases = [(0..0, 12, true), (0..0, 14, false), (12..60, 62, true), (12..60, 64, false)];
    for (delay, failover, is_evicted) in cases.into_iter().chain([(14..60, 60, false)]) {
        let mut proxy = Proxy::new(lossy_routes(None));
        for second in 10..=failover {
            proxy.begin_turn(Duration::from_secs(second));
            let mut routes = lossy_routes((second == failover).then_some(NodeId(2)));
            Arc::get_mut(&mut routes).expect("they are new").delays_failovers =
                delay.contains(&second);
            proxy.set_routes(routes);
            let other = keys_at(3).next().expect("it has keys");
            acknowledge_delete(&mut proxy, if second == 10 { &key } else { &other });
        }
        let is_held = proxy.missed.covers(KeyHash::of(key.as_bytes()));
        assert_eq!(is_held, is_evicted, "{delay:?}, failover at {failover}");
    }
}
