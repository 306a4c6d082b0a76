//! Nodes that are stopped gracefully and restarted with their memory, as for an upgrade: no node
//! needs a full copy, and no record is lost.

mod versions;

use crate::proxy::Proxy;
use crate::replication::{Node, await_complete_copy, await_equal, write_some};
use crate::server::Directory;
use crate::wait::await_that;

/// A node with a memory file and a fixed address.
struct PersistentNode {
    node: Node,
    directory: Directory,
    proxy: Proxy,
}

impl PersistentNode {
    fn start(flags: &[&str]) -> Self {
        let directory = Directory::create();
        let node = start_node(&directory, flags);
        let proxy = Proxy::start(node.port());
        Self { node, directory, proxy }
    }

    /// Stops the node, calls `meanwhile`, and starts the node again with these flags.
    fn restart(&mut self, flags: &[&str], meanwhile: impl FnOnce()) {
        self.node.node.server.signal("USR1");
        assert_eq!(self.node.node.server.wait().code(), Some(0), "{}", self.node.stderr());
        meanwhile();
        self.node = start_node(&self.directory, flags);
        assert!(self.node.stderr().contains("loaded the records"), "{}", self.node.stderr());
        self.proxy.set_target(self.node.port());
    }

    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.proxy.port())
    }
}

fn start_node(directory: &Directory, flags: &[&str]) -> Node {
    let file = directory.path().join("memory");
    Node::primary(&[&["-t", "2", "-e", file.to_str().expect("UTF-8")], flags].concat())
}

/// The number of full copies that a node has sent since its start.
fn copies(node: &Node) -> u64 {
    let causes = ["new", "foreign", "ahead", "forgotten", "asked"];
    let mut connection = node.connect();
    let mut count = |cause| connection.stat("stats replication", &format!("full_copies_{cause}"));
    causes
        .into_iter()
        .map(|cause| count(cause).expect("a count").parse::<u64>().expect("a number"))
        .sum()
}

fn is_followed(node: &Node, links: &str) -> bool {
    node.connect().stat("stats replication", "links_following").as_deref() == Some(links)
}

/// Goal: a primary sends its last writes to its replicas before it stops, and they resume after its
/// restart. A restarted replica resumes too, and gets the writes that it has missed.
#[test]
fn nodes_restarted_with_their_memory_resume_replication() {
    let mut primary = PersistentNode::start(&[]);
    write_some(&mut primary.node.connect(), 0, 2_000);
    let source = primary.address();
    let mut replica = PersistentNode::start(&["--replica-of", &source]);
    await_complete_copy(&primary.node, &replica.node);

    write_some(&mut primary.node.connect(), 2_000, 3_000);
    primary.restart(&[], || ());
    await_that("the replica follows again", || is_followed(&primary.node, "2"));
    write_some(&mut primary.node.connect(), 5_000, 100);
    await_equal(&primary.node, &replica.node);
    assert_eq!(copies(&primary.node), 0, "{}", primary.node.stderr());
    assert!(primary.node.records().len() > 2_000);

    replica.restart(&["--replica-of", &source], || {
        write_some(&mut primary.node.connect(), 6_000, 500);
    });
    await_equal(&primary.node, &replica.node);
    assert_eq!(copies(&primary.node), 0, "{}", primary.node.stderr());
}

/// Goal: both nodes can be upgraded, one after the other, while one of them always accepts writes.
#[test]
fn roles_are_exchanged_without_a_full_copy() {
    let mut former = PersistentNode::start(&[]);
    let source = former.address();
    let next = PersistentNode::start(&["--replica-of", &source]);
    write_some(&mut former.node.connect(), 0, 2_000);
    await_equal(&former.node, &next.node);
    write_some(&mut former.node.connect(), 2_000, 2_000);
    let address = next.address();
    former.restart(&["--replica-of", &address], || {
        next.node.ringctl(&["promote"]);
        write_some(&mut next.node.connect(), 4_000, 500);
    });
    await_equal(&next.node, &former.node);
    assert_eq!(copies(&next.node), 0, "{}", next.node.stderr());
    assert!(next.node.records().len() > 2_000);
}

/// Goal: if both nodes were stopped and only the replica has its records again, it does not replace
/// them with an empty copy.
#[test]
fn a_replica_with_its_memory_does_not_copy_an_empty_primary() {
    let primary = Node::primary(&[]);
    write_some(&mut primary.connect(), 0, 1_000);
    let proxy = Proxy::start(primary.port());
    let source = format!("127.0.0.1:{}", proxy.port());
    let mut replica = PersistentNode::start(&["--replica-of", &source]);
    await_complete_copy(&primary, &replica.node);
    let before = replica.node.records();
    drop(primary);
    let empty = Node::primary(&[]);
    proxy.set_target(empty.port());
    replica.restart(&["--replica-of", &source], || ());
    await_that("the replica waits for an operator", || {
        replica.node.status()["replication"]["refuses_empty_primary"] == true
    });
    assert!(replica.node.records() == before && before.len() > 500);
}
