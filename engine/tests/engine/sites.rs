//! The rules for writes of other sites, one by one. `tests/simulation/sites.rs` combines them.

use ringcache_engine::{
    Delete, EngineOptions, Expiry, KeyHash, LogCursor, LogStep, Now, Op, RecordContent, Seconds,
    SiteOrigin, SiteRecord, Status, Store, Version, Write,
};

use crate::harness::{Node, START};

fn site() -> Node {
    let options = EngineOptions {
        memory_bytes: 4 << 20,
        shards: 1,
        log_changes: true,
        ..EngineOptions::default()
    };
    let mut node = Node::open(&options);
    advance(&mut node, 0);
    node
}

fn advance(node: &mut Node, seconds: u64) {
    node.now = Now::from_unix_millis(node.now.unix_millis + 1000 * seconds);
    node.shards[0].set_site(1, node.now);
    node.maintain();
}

/// A version of site 2, from this many milliseconds before the start.
fn version(age: u64) -> Version {
    Version(Version::last_of(START - age).0 & !63 | 2)
}

fn set(value: &[u8]) -> Op<'_> {
    Op::Store(Store::set(value, 0, Expiry::NEVER))
}

fn receive_as(node: &mut Node, key: &[u8], op: Op<'_>, origin: SiteOrigin) -> Status {
    let write = Write { hash: KeyHash::of(key), key, op };
    loop {
        let status = node.shards[0].apply_from_site(&write, origin, node.now).status;
        node.maintain();
        if status != Status::TryAgain {
            return status;
        }
    }
}

fn receive(node: &mut Node, key: &[u8], op: Op<'_>, version: Version) -> Status {
    receive_as(node, key, op, SiteOrigin { version, is_first_copy: false })
}

/// Writes the whole memory several times, over more time than tombstones are kept for.
/// Evicts all records that are not much smaller than 1,000 bytes.
fn turn_over(node: &mut Node) {
    for at in 0..20_000 {
        node.apply(format!("fill:{at}").as_bytes(), set(&[7; 1000]));
        advance(node, u64::from(at % 100 == 0));
    }
}

/// The sorted keys of the records that `cursor` reads, with `-` before those of deletes.
fn read(node: &mut Node, mut cursor: LogCursor) -> Vec<String> {
    let (mut bytes, mut keys) = (Vec::new(), Vec::new());
    while !matches!(
        cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut bytes),
        LogStep::CaughtUp(_)
    ) {}
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let (head, content) = RecordContent::read(rest).expect("an intact record");
        let sign = if matches!(content, RecordContent::Deleted) { "-" } else { "" };
        keys.extend((!head.key.is_empty()).then(|| format!("{sign}{}", head.key.escape_ascii())));
        rest = &rest[head.total..];
    }
    keys.sort();
    keys
}

/// The position of a follower that has everything, and for which the node keeps changes.
fn follow(node: &mut Node) -> Version {
    node.apply(b"first", set(b"1"));
    let mut cursor = LogCursor::new(Version::ZERO);
    while !matches!(
        cursor.read(&mut node.shards[0], node.now, 1 << 20, &mut Vec::new()),
        LogStep::CaughtUp(_)
    ) {}
    node.shards[0].set_followed(Some(cursor.position()));
    cursor.position()
}

#[test]
fn an_older_value_passes_neither_a_tombstone_nor_an_eviction() {
    let mut node = site();
    assert_eq!(
        receive(&mut node, b"deleted", Op::Delete(Delete::default()), version(5)),
        Status::NotFound
    );
    assert_eq!(receive(&mut node, b"evicted", set(&[1; 1000]), version(5)), Status::Stored);
    for key in [&b"deleted"[..], b"evicted"] {
        assert_eq!(receive(&mut node, key, set(b"old"), version(9)), Status::Exists);
    }
    turn_over(&mut node);
    for key in [&b"deleted"[..], b"evicted"] {
        assert_ne!(receive(&mut node, key, set(b"old"), version(9)), Status::Stored);
        assert_eq!(node.get(key), None);
    }
}

#[test]
fn an_eviction_elsewhere_spares_the_same_version() {
    let (mut node, eviction) =
        (site(), Op::Delete(Delete { invalidate: true, ..Delete::default() }));
    receive(&mut node, b"k", set(b"v"), version(5));
    assert_eq!(receive(&mut node, b"k", eviction, version(5)), Status::Exists);
    assert!(node.get(b"k").is_some());
    assert_eq!(receive(&mut node, b"k", eviction, version(4)), Status::Deleted);
}

#[test]
fn a_first_copy_is_stored_although_newer_records_have_gone() {
    let mut node = site();
    let expiry = Expiry::at(Seconds(node.now.seconds.0 + 1));
    node.apply(b"brief", Op::Store(Store::set(b"v", 0, expiry)));
    turn_over(&mut node);
    let origin = SiteOrigin { version: version(9), is_first_copy: true };
    assert_eq!(receive(&mut node, b"repeated", set(b"v"), origin.version), Status::NotStored);
    assert_eq!(receive_as(&mut node, b"copied", set(b"v"), origin), Status::Stored);
}

#[test]
fn each_delete_stays_in_the_log_for_those_who_ask() {
    let (mut node, delete) = (site(), Op::Delete(Delete::default()));
    node.apply(b"twice", set(b"v"));
    node.apply(b"twice", delete);
    let position = follow(&mut node);
    node.apply(b"twice", delete);
    node.apply(b"filled", delete);
    node.apply(b"filled", set(b"v"));
    let cursor = LogCursor::new(position);
    assert_eq!(
        read(&mut node, cursor.clone().with_replaced_deletes()),
        ["-filled", "-twice", "filled"]
    );
    assert_eq!(read(&mut node, cursor), ["-twice", "filled"]);
}

#[test]
fn a_follower_gets_a_received_record_once() {
    let mut node = site();
    receive(&mut node, b"earlier", set(b"v"), version(5));
    let position = follow(&mut node);
    receive(&mut node, b"later", set(b"v"), version(9));
    assert_eq!(read(&mut node, LogCursor::new(position).at_own_position()), ["later"]);
}

#[test]
fn only_a_dropped_delete_counts_as_one() {
    let mut node = site();
    let start = node.shards[0].new_position();
    turn_over(&mut node);
    assert!(node.shards[0].forgotten() > start && node.shards[0].forgotten_delete() < start);
    node.apply(b"key", Op::Delete(Delete::default()));
    node.apply(b"key", set(b"again"));
    turn_over(&mut node);
    // Its slab is still open.
    let cursor = LogCursor::new(start).with_replaced_deletes().needing_only_deletes();
    assert!(!cursor.has_lost(&node.shards[0]) && read(&mut node, cursor).contains(&"-key".into()));
    for _ in 0..10_000 {
        node.apply(b"key", Op::Delete(Delete::default()));
        node.apply(b"key", set(b"again"));
    }
    turn_over(&mut node);
    assert!(node.shards[0].forgotten_delete() > start);
}

#[test]
fn a_miss_after_an_eviction_ends_the_value_of_a_replica() {
    let [mut primary, mut replica] = [site(), site()];
    for node in [&mut primary, &mut replica] {
        node.apply(b"key", set(&[1; 1000]));
    }
    turn_over(&mut primary);
    let (mut cursor, mut bytes) = (LogCursor::new(primary.shards[0].position()), Vec::new());
    let touch = Op::Touch { expiry: Expiry::NEVER, fetches: false };
    assert_eq!(primary.apply(b"key", touch).status, Status::NotFound);
    while !matches!(
        cursor.read(&mut primary.shards[0], primary.now, 1 << 20, &mut bytes),
        LogStep::CaughtUp(_)
    ) {}
    assert!(matches!(RecordContent::read(&bytes), Ok((_, RecordContent::Touched))));
    replica.shards[0].install(&bytes, replica.now).expect("it is intact");
    assert_eq!(replica.apply(b"key", touch).status, Status::NotFound);
}

#[test]
fn a_copy_names_the_values_that_it_lacks_and_so_does_a_copy_of_it() {
    let begin_copy = |node: &mut Node| {
        let (mut cursor, mut bytes) =
            (LogCursor::new(Version::ZERO).with_replaced_deletes(), vec![]);
        cursor.read(&mut node.shards[0], node.now, 1, &mut bytes);
        (SiteRecord::read(&bytes).unwrap().losses.unwrap().forgotten, bytes)
    };
    let [mut primary, mut replica] = [site(), site()];
    let position = follow(&mut primary);
    assert!(begin_copy(&mut primary).0 <= position);
    let expiry = Expiry::at(primary.now.plus(1).seconds);
    primary.apply(b"key", Op::Store(Store::set(&[7; 5000], 0, expiry)));
    (0..100).for_each(|_| advance(&mut primary, 1));
    assert!(primary.shards[0].forgotten() <= position, "a follower that resumes lacks nothing");
    let (lacking, bytes) = begin_copy(&mut primary);
    assert!(lacking > position);
    replica.shards[0].install(&bytes, replica.now).expect("it is intact");
    assert_eq!(begin_copy(&mut replica).0, lacking);
}
