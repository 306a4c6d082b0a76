//! The rules that links follow in a cluster. The simulated nodes have no cluster, so these tests
//! set its decisions themselves.

use std::sync::Arc;
use std::time::Duration;

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{
    Delete, Engine, EngineOptions, Expiry, KeyHash, Now, Op, Reader, Shard, ShardId, Store, Write,
};
use ringcache_replication::links::{
    GreetedLink, LinkContext, LinkEnd, LinkHost, LinkMessage, WorkerLinks, WriteAdmission,
};
use ringcache_replication::log_receiver::shard_job::LinkId;
use ringcache_replication::role::Role;
use ringcache_replication::state::cluster_rule::ClusterRule;
use ringcache_replication::state::{Replication, ReplicationOptions};
use ringcache_replication::wire::frame::{self, FrameKind};
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_replication::wire::liveness::Moment;
use ringcache_replication::wire::message::FollowRequest;

const REPLICA: u128 = 2;

/// Connections that discard their output.
struct Discarding;

impl LinkHost for Discarding {
    fn transfer(&mut self, _: LinkId, output: &mut SendBuffer, _: bool) -> Result<bool, String> {
        output.clear();
        Ok(true)
    }

    fn close(&mut self, _: LinkId) -> bool {
        true
    }

    fn send(&mut self, _: u16, _: LinkMessage) {}
}

/// A `semi-sync` primary with one worker. `REPLICA` is in sync, and one write waits for it.
struct Primary {
    replication: Arc<Replication>,
    links: WorkerLinks,
    writes: WriteAdmission<()>,
    shard: Shard,
    reader: Reader,
    moment: Moment,
}

impl Primary {
    fn new() -> Self {
        let options = EngineOptions { shards: 1, log_changes: true, ..EngineOptions::default() };
        let (engine, mut shards) = Engine::open(&options, 1).expect("memory");
        let options = ReplicationOptions { is_in_cluster: true, ..ReplicationOptions::default() };
        let replication = Arc::new(Replication::new(options, 1, 1, 1, 1));
        let mut primary = Self {
            links: WorkerLinks::new(Arc::clone(&replication)),
            replication,
            writes: WriteAdmission::default(),
            shard: shards.remove(0),
            reader: engine.reader(),
            moment: Moment { now: Now::from_unix_millis(1_800_000_000_000), at: Duration::ZERO },
        };
        primary.set_rule(Some(&[REPLICA]), false);
        primary.turn();
        let op = Op::Store(Store::set(b"value", 0, Expiry::NEVER));
        let write = Write { hash: KeyHash::of(b"key"), key: b"key", op };
        assert!(primary.writes.apply(&mut primary.shard, &write, primary.moment, drop).is_none());
        assert_eq!(primary.turn(), None);
        primary
    }

    fn set_rule(&self, replicas: Option<&[u128]>, refuses: bool) {
        let rule =
            ClusterRule { replicas: replicas.map(Arc::from), waits: true, refuses, wait_max: None };
        self.replication.control.cluster().expect("the options say so").set_rule(rule);
    }

    /// Runs a turn. If it answers the write, returns whether the write is in doubt.
    fn turn(&mut self) -> Option<bool> {
        let Self { links, writes, shard, reader, moment, .. } = self;
        let mut context = LinkContext { shard, reader, host: &mut Discarding, moment: *moment };
        links.poll(writes, &mut context, 1 << 20);
        std::iter::from_fn(|| links.next_reply(writes, &mut context)).last().map(|reply| reply.1)
    }

    /// Connects `REPLICA` without records. Returns whether the link stays open.
    fn accepts_empty_replica(&mut self) -> bool {
        let (node, purpose, nonce) = (REPLICA, Purpose::Link, [0; 32]);
        let peer = Hello { node, incarnation: 1, number: 0, purpose, shards: 1, shard: 0, nonce };
        let mut early = Vec::new();
        frame::push(&mut early, FrameKind::Follow, 0, 0, &FollowRequest::default().to_bytes());
        let link = GreetedLink { peer, address: "replica".to_owned(), end: LinkEnd::Sender, early };
        self.links.open(link, ShardId(0), 1 << 20, self.moment);
        self.turn();
        self.links.senders().count() == 1
    }
}

/// Goal: the replicas of a later term do not confirm a write that they never got.
#[test]
fn a_demoted_primary_acknowledges_no_write() {
    let mut primary = Primary::new();
    primary.replication.set_role(Role::Replica);
    primary.set_rule(None, false);
    let as_replica = primary.turn();
    primary.replication.set_role(Role::Primary);
    primary.set_rule(Some(&[]), false);
    assert_eq!(as_replica.or(primary.turn()), Some(true), "the write is in doubt");
}

/// Goal: the same if the node was only a spare in between, even while its worker had no turn.
#[test]
fn the_primary_of_a_new_group_acknowledges_no_earlier_write() {
    let mut primary = Primary::new();
    primary.set_rule(None, false);
    primary.set_rule(Some(&[]), false);
    assert_eq!(primary.turn(), Some(true), "the write is in doubt");
}

/// Goal: the set that remains below `min-replicas` has the write, but is too small to confirm it.
#[test]
fn a_rule_that_refuses_writes_acknowledges_no_waiting_one() {
    let mut primary = Primary::new();
    primary.set_rule(Some(&[]), true);
    assert_eq!((primary.turn(), primary.writes.refusal().is_some()), (None, true));
    primary.set_rule(Some(&[]), false);
    assert_eq!((primary.turn(), primary.writes.refusal().is_some()), (Some(false), false));
}

/// Goal: a failover cannot bring back the value that the spared one has replaced.
#[test]
fn an_eviction_waits_for_the_write_that_it_spares() {
    for is_discard in [false, true] {
        let Primary { mut writes, mut shard, moment, .. } = Primary::new();
        let op = Op::Delete(Delete { compare: Some(0), is_discard, ..Delete::default() });
        let write = Write { hash: KeyHash::of(b"key"), key: b"key", op };
        assert_eq!(writes.apply(&mut shard, &write, moment, drop).is_none(), is_discard);
    }
}

/// Goal: a replica cannot be promoted while a full copy replaces its records.
#[test]
fn a_replica_gets_a_full_copy_only_outside_the_in_sync_set() {
    let mut primary = Primary::new();
    assert!(!primary.accepts_empty_replica());
    primary.set_rule(Some(&[]), false);
    assert!(primary.accepts_empty_replica());
}
