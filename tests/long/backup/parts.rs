//! Parts of a backup, which a node sends over its admin connection, and `ringctl backup` on nodes
//! that have only some records or none.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;

use ringcache_backup::{BackupReader, records};
use ringcache_monitor::admin::{
    AdminReply, AdminRequest, BackupLayout, PartOutcome, PartSummary, Piece,
};
use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::records::fill;
use ringcache_test_support::text;
use serde_json::Value;

use super::BackupTest;
use crate::ports::free_port;
use crate::server::{Directory, Server};
use crate::wait::{await_some, await_that};

const ALL: &[(u16, u16)] = &[(0, 16_383)];
/// A third of these records is more than a socket's buffer, so a part waits for its reader.
const KEYS: u64 = 20_000;

/// A connection to a node's admin socket, and the bytes of the part that it is receiving.
struct Operator {
    stream: BufReader<UnixStream>,
    file: Vec<u8>,
}

impl Operator {
    fn ask(node: &Server, request: &AdminRequest) -> Self {
        let mut stream = UnixStream::connect(node.admin.socket()).unwrap();
        stream.write_all(&request.encode().unwrap()).unwrap();
        Self { stream: BufReader::new(stream), file: Vec::new() }
    }

    fn part(node: &Server, slots: &[(u16, u16)], piece: Piece) -> Self {
        let compress = piece.number % 2 == 1;
        Self::ask(node, &AdminRequest::BackupPart { slots: slots.to_vec(), piece, compress })
    }

    /// Returns when the node has begun to send the part.
    fn stalled(node: &Server, slots: &[(u16, u16)]) -> Self {
        let mut operator = Self::part(node, slots, Piece::WHOLE);
        assert_eq!(operator.receive(), None);
        operator
    }

    /// Receives one reply, and returns it unless it is data.
    fn receive(&mut self) -> Option<Result<Value, String>> {
        let mut line = Vec::new();
        self.stream.read_until(b'\n', &mut line).unwrap();
        match serde_json::from_slice(&line).unwrap() {
            AdminReply::Data { bytes } => {
                self.stream.by_ref().take(bytes.into()).read_to_end(&mut self.file).unwrap();
                None
            }
            AdminReply::Done { result } => Some(Ok(result)),
            AdminReply::Failed { reason, .. } => Some(Err(reason)),
            other => panic!("{other:?}"),
        }
    }

    fn result(&mut self) -> Result<Value, String> {
        std::iter::repeat_with(|| self.receive()).flatten().next().unwrap()
    }

    fn outcome(&mut self) -> PartOutcome {
        serde_json::from_value(self.result().unwrap()).unwrap()
    }

    fn complete(mut self) -> (PartSummary, Vec<String>) {
        let outcome = self.outcome();
        let PartOutcome::Complete(summary) = outcome else { panic!("{outcome:?}") };
        let keys = keys_in(&self.file).expect("a complete part is a backup");
        let sizes = (keys.len() as u64, self.file.len() as u64);
        assert_eq!((summary.records, summary.file_bytes), sizes);
        (summary, keys)
    }

    fn assert_not_served(mut self, cause: &str) {
        let outcome = self.outcome();
        let is_named =
            matches!(&outcome, PartOutcome::NotServed { reason } if reason.contains(cause));
        assert!(is_named, "{outcome:?}");
        assert!(keys_in(&self.file).is_none(), "a failed part is no backup");
    }
}

fn keys_in(file: &[u8]) -> Option<Vec<String>> {
    let (mut reader, mut keys) = (BackupReader::open(file, 0).ok()?, Vec::new());
    while let Some(block) = reader.next_block().ok()? {
        keys.extend(records(block).map(|(head, _)| text(head.key)));
    }
    Some(keys)
}

fn layout(node: &Server) -> BackupLayout {
    let result = Operator::ask(node, &AdminRequest::BackupLayout {}).result();
    serde_json::from_value(result.unwrap()).unwrap()
}

fn slots_of(nodes: &Cluster, at: usize) -> Vec<(u16, u16)> {
    let mut owners = layout(nodes.node(at)).owners.into_iter();
    owners.find(|owner| owner.address == Some(nodes.address(at))).expect("a primary").slots
}

/// Returns the exit code and the output of `ringctl backup`.
fn back_up(node: &Server, file: &std::path::Path) -> (Option<i32>, String) {
    let output = node.ringctl(&["backup", file.to_str().unwrap()]);
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn the_parts_of_a_single_node_have_each_record_once() {
    let mut test = BackupTest::start(&["-t", "2"]);
    test.fill(0..2000, 0);
    let (node, mut keys) = (&test.node, Vec::new());
    let layout = layout(node);
    assert_eq!((&layout.owners[0].address, &layout.owners[0].slots[..]), (&None, ALL));
    for slots in [&[(0, 99), (9000, 16_383)][..], &[(100, 8999)]] {
        for number in 0..3 {
            let (summary, part) =
                Operator::part(node, slots, Piece { number, count: 3 }).complete();
            assert_eq!(summary.origin, layout.origin);
            assert!(part.len() > 200, "{} records", part.len());
            keys.extend(part);
        }
    }
    assert_eq!(keys.len(), test.model.len());
    assert_eq!(BTreeSet::from_iter(&keys), test.model.keys().collect());

    for slots in [&[][..], &[(2, 1)], &[(0, 16_384)], &[(0, 65_535)], &[(0, 5), (5, 9)]] {
        let refusal = Operator::part(node, slots, Piece::WHOLE).result().unwrap_err();
        assert!(refusal.contains("slots are 0 to 16383"), "{refusal}");
    }
    for (number, count) in [(0, 0), (3, 3), (0, u32::MAX)] {
        let refusal = Operator::part(node, ALL, Piece { number, count }).result().unwrap_err();
        assert!(refusal.contains("below its count"), "{refusal}");
    }

    // Readers that vanish release their places.
    let stalled: Vec<_> = (0..8).map(|_| await_some("a place", || has_begun(node))).collect();
    assert_eq!(Operator::part(node, ALL, Piece::WHOLE).outcome(), PartOutcome::Busy);
    test.backup("meanwhile", &[]);
    drop(stalled);
    await_some("a place", || has_begun(node)).complete();
}

fn has_begun(node: &Server) -> Option<Operator> {
    let mut operator = Operator::part(node, ALL, Piece::WHOLE);
    operator.receive().is_none().then_some(operator)
}

#[test]
fn a_part_fails_unless_its_primary_has_kept_all_slots() {
    let mut nodes = Cluster::formed(3, &["-t", "1", "-m", "64", "--balance", "off"]);
    fill(&mut nodes.node(0).connect(), KEYS);
    let slots = [0, 1, 2].map(|at| slots_of(&nodes, at));
    let part =
        |nodes: &Cluster, at: usize| Operator::part(nodes.node(at), &slots[at], Piece::WHOLE);
    let parts = [0, 1, 2].map(|at| part(&nodes, at).complete());
    assert_eq!(parts.iter().map(|(summary, _)| summary.records).sum::<u64>(), KEYS);
    assert_eq!(parts[0].0.origin.seed, parts[1].0.origin.seed);
    assert_eq!(parts[0].0.origin.cluster.as_deref(), status(nodes.node(0))["cluster"].as_str());
    Operator::part(nodes.node(0), ALL, Piece::WHOLE).assert_not_served("another group");

    // Slots move away and back. The parts of the other nodes are not affected.
    let [source, target] = [0, 1].map(|at| Operator::stalled(nodes.node(at), &slots[at]));
    let range = format!("{}-{}", slots[0][0].0, slots[0][0].0 + 999);
    for to in [1, 0] {
        let moved = nodes.node(0).ringctl(&["cluster", "move", &range, &nodes.address(to)]);
        assert!(moved.status.success(), "{}", text(&moved.stderr));
    }
    source.assert_not_served("moved");
    assert_eq!(target.complete().1, parts[1].1);

    // A file has no records of a move that is not committed.
    let directory = Directory::create();
    let file = directory.path().join("backup");
    nodes.set("move-rate", "1");
    fill_large(&nodes, &parts[0].1[..60]);
    let request = AdminRequest::ClusterMove {
        slots: slots[0].clone(),
        node: nodes.address(2),
        options: Default::default(),
    };
    let mover = Operator::ask(nodes.node(0), &request);
    await_that("records have arrived", || {
        nodes.node(2).stat_number("curr_items") > parts[2].0.records
    });
    let (code, answer) = back_up(nodes.node(2), &file);
    assert!(code == Some(0) && answer.contains("only a part of the cluster"), "{answer}");
    assert_eq!(keys_in(&fs::read(&file).unwrap()).unwrap().len(), parts[2].1.len());
    drop(mover);
    assert!(nodes.node(0).ringctl(&["cluster", "cancel"]).status.success());

    // Without a majority, the node cannot know whether it was replaced.
    [0, 2].into_iter().for_each(|at| nodes.kill(at));
    let unconfirmed = part(&nodes, 1);
    let (code, answer) = back_up(nodes.node(1), &file);
    assert!(code == Some(0) && answer.contains("may have been replaced"), "{answer}");
    unconfirmed.assert_not_served("no majority");
}

/// Makes the records of these keys so large that moving them takes many seconds.
fn fill_large(nodes: &Cluster, keys: &[String]) {
    let (mut connection, value) = (nodes.node(0).connect(), "x".repeat(400_000));
    for key in keys {
        assert_eq!(connection.ask(&format!("set {key} 0 0 {}\r\n{value}", value.len())), "STORED");
    }
}

#[test]
fn a_node_that_lacks_records_replaces_no_backup() {
    let mut nodes = Cluster::new(4, &["-t", "1", "-m", "64", "--replicas", "1"]);
    nodes.form_first(3);
    nodes.flags.push("--witness".to_owned());
    nodes.start_with(3, &nodes.list(3));
    nodes.await_that("the replica is in sync, and the witness has joined", |status| {
        status["groups"][0]["is_degraded"] == false && status["nodes"][3].is_object()
    });
    fill(&mut nodes.node(0).connect(), KEYS);
    let group = &status(nodes.node(0))["groups"][0];
    let index = |address: &Value| (0..3).find(|at| *address == nodes.address(*at)).unwrap();
    let (primary, replica) = (index(&group["primary"]), index(&group["replicas"][0]));
    let directory = Directory::create();
    let file = directory.path().join("backup");
    await_that("the replica is backed up", || back_up(nodes.node(replica), &file).0 == Some(0));
    let good = fs::read(&file).unwrap();

    let unlinked = Server::ringcached(&["--replica-of", &format!("127.0.0.1:{}", free_port())]);
    for (node, cause) in [
        (nodes.node(3 - primary - replica), "is a spare"),
        (nodes.node(3), "is a witness"),
        (&unlinked, "no complete copy"),
    ] {
        let (code, answer) = back_up(node, &file);
        assert!(code == Some(1) && answer.contains(cause), "{answer}");
        assert!(fs::read(&file).unwrap() == good, "{cause}");
        Operator::part(node, ALL, Piece::WHOLE).assert_not_served(cause);
    }
    Operator::part(nodes.node(replica), ALL, Piece::WHOLE).assert_not_served("replica");
    let refusal = text(&nodes.node(primary).ringctl(&["restore", "/nonexistent"]).stderr);
    assert!(refusal.contains("ringcache-bridge restore"), "{refusal}");

    // The primary is deposed while its part waits for the reader.
    let stalled = Operator::stalled(nodes.node(primary), ALL);
    nodes.node(primary).signal("STOP");
    await_that("the replica has taken over", || {
        status(nodes.node(replica))["groups"][0]["primary"] == nodes.address(replica)
    });
    nodes.node(primary).signal("CONT");
    stalled.assert_not_served("");
}
