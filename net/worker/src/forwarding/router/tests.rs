//! Goal: each read gets one answer, in the order of its session, from data that may give it.

use ringcache_cluster::{
    ClusterId, Founder, NodeId, Settings, Topology, VoterId, first_topology, settings,
};
use ringcache_engine::Version;
use ringcache_protocol::forward::ForwardError;

use super::*;
use crate::forwarding::payloads::parse_id;
use crate::limits::{COPY_HOT_READS, FORWARD_TIME_MAX};
use ringcache_cluster::reads::RecordId;

const MS: Duration = Duration::from_millis(1);
const COPY_BYTES: usize = 1 << 20;
const KEY: &[u8] = b"hot";

/// The router of a proxy. Its cluster has one group.
struct Bench {
    router: Router,
    topology: Topology,
    writes: Arc<WriteTimes>,
    at: Duration,
    commands: u32,
}

/// A request on its way.
#[derive(Debug)]
struct Sent {
    number: u64,
    node: NodeId,
    errand: Errand,
    payload: Vec<u8>,
}

fn record(version: u64, value: Option<&[u8]>) -> CheckedRecord<'_> {
    let id = RecordId { version, checksum: 0 };
    CheckedRecord { id, flags: 0, cas: version, ttl: None, lasts: u32::MAX, value }
}

pub fn one_group(replicas: u8, changes: &[(&str, &str)]) -> Topology {
    let founder = |node: u64| Founder {
        node: NodeId(node),
        voter: VoterId(node),
        address: format!("host{node}:1").into(),
        client_port: 0,
        is_witness: false,
    };
    let founders = Vec::from_iter((1..=1 + u64::from(replicas)).map(founder));
    let mut wanted = Settings { replicas, ..Settings::default() };
    changes.iter().for_each(|(name, it)| settings::set(&mut wanted, name, it).unwrap());
    let mut topology = first_topology(ClusterId(1), &founders, wanted);
    topology.format = 4;
    topology.groups[0].in_sync = topology.groups[0].replicas.clone();
    topology
}

impl Bench {
    fn new(replicas: u8, changes: &[(&str, &str)]) -> Self {
        let topology = one_group(replicas, changes);
        let (router, writes) = (Router::new(Arc::default(), COPY_BYTES), WriteTimes::new(1024));
        let mut bench = Self { router, topology, writes: writes.into(), at: MS, commands: 0 };
        bench.publish();
        bench.turn(2000);
        bench
    }

    /// Gives the router a new epoch, in which the slot of `KEY` is read at a replica if it has one.
    fn publish(&mut self) {
        self.topology.epoch += 1;
        let of = |id: u64| Routes::of(&self.topology, NodeId(id << 8), |_| false);
        let near = (1..3).map(of).find(|it| it.replica_index(KeyHash::of(KEY).slot()).is_some());
        self.router.set_routes(near.unwrap_or(of(1)).into(), self.at, || self.writes.clone());
    }

    fn turn(&mut self, millis: u32) {
        self.at += millis * MS;
        self.router.begin_turn(self.at, self.at);
        self.router.proxy.expire(|_, _| ());
    }

    /// Forwards a command of a new session, and returns its number there.
    fn forward(&mut self, key: &[u8], change: impl FnOnce(&mut ForwardedCommand<'_>)) -> u32 {
        self.commands += 1;
        let hash = KeyHash::of(key);
        let mut command = ForwardedCommand {
            session_id: SessionId(self.commands.into()),
            number: self.commands,
            target: Target::Slot(hash.slot()),
            hash,
            is_read: true,
            may_miss: false,
            key,
            is_lock: false,
            need: PrimaryNeed::Nothing,
            earlier_values: Some(0),
            parts: &[key],
        };
        change(&mut command);
        self.router.forward(&command);
        self.commands
    }

    fn read(&mut self) -> u32 {
        self.forward(KEY, |_| ())
    }

    /// Adds a read behind the last one.
    fn follow(&mut self) -> u32 {
        let earlier = self.commands;
        self.forward(KEY, |it| it.session_id = SessionId(earlier.into()))
    }

    /// Ends a turn. Returns the reads that copies have answered, each with its CAS unique.
    fn settle(&mut self, room: ReplyRoom) -> (Vec<(u32, u64)>, Vec<Sent>) {
        self.router.proxy.wake(|_| room);
        self.router.route(|_, _| None);
        let (mut answered, mut sent) = (Vec::new(), Vec::new());
        while let Some(hash) = self.router.next_unsettled() {
            while let Some(CopyAnswer { number, copy, .. }) =
                self.router.next_answer(hash, |_| room)
            {
                let cas = copy.cas;
                answered.push((self.router.complete(number, b"").unwrap().number, cas));
            }
            self.router.settle(hash, true);
        }
        let send = |to: Destination<'_>, it: crate::forwarding::proxy::SendableCommand<'_>| {
            let Destination::Node(owner) = to else { panic!("a proxy serves no slot") };
            let (number, errand, payload) = (it.number, it.errand, it.command.to_vec());
            sent.extend((!payload.is_empty()).then_some(Sent {
                number,
                node: owner.node,
                errand,
                payload,
            }));
            true
        };
        self.router.dispatch((true, Version(1)), |_| ReplyRoom::Free, send);
        (answered, sent)
    }

    /// Ends a turn that answers nothing and sends one request.
    #[track_caller]
    fn one_sent(&mut self) -> Sent {
        let (answered, mut sent) = self.settle(ReplyRoom::Free);
        assert_eq!((answered.len(), sent.len()), (0, 1), "{answered:?} {sent:?}");
        sent.remove(0)
    }

    fn answer(&mut self, check: &Sent, record: Option<CheckedRecord<'_>>) {
        assert!(matches!(check.errand, Errand::Check(_)), "{check:?}");
        assert_eq!(check.node, self.topology.groups[0].primary);
        let mut payload = Vec::new();
        record.inspect(|record| record.push_head(&mut payload));
        payload.extend(record.and_then(|record| record.value).unwrap_or_default());
        self.turn(1);
        let number = (check.number, self.topology.epoch);
        self.router.handle_checked(number, &payload, Seconds(0)).unwrap();
    }

    /// Reads a key until it needs a check, and returns that.
    fn heat(&mut self, key: &[u8]) -> Sent {
        let checks = (0..2 * COPY_HOT_READS).find_map(|_| {
            self.forward(key, |_| ());
            let sent = self.one_sent();
            let is_check = matches!(sent.errand, Errand::Check(_));
            (!is_check).then(|| self.router.complete(sent.number, b"reply"));
            is_check.then_some(sent)
        });
        checks.expect("the key is hot")
    }

    fn with_copy(mut self, value: &[u8]) -> Self {
        let check = self.heat(KEY);
        self.answer(&check, Some(record(1, Some(value))));
        assert_eq!(self.settle(ReplyRoom::Free).0, [(self.commands, 1)]);
        self
    }

    fn is_hit(&mut self) -> bool {
        matches!(self.router.nearby(SessionId(0), KeyHash::of(KEY), KEY), Some(Nearby::Copy(_)))
    }

    fn failed(&mut self) -> Vec<(u32, ForwardError)> {
        let next = || {
            self.router.fail_checks();
            self.router.proxy.take_failed().map(|(error, it)| (it.unwrap().number, error))
        };
        std::iter::from_fn(next).collect()
    }
}

#[test]
fn without_a_lag_reads_share_only_checks_that_follow_them() {
    let mut bench = Bench::new(0, &[]).with_copy(b"a");
    assert!(!bench.is_hit());
    let early = [bench.read(), bench.follow(), bench.read()];
    let first = bench.one_sent();
    assert_eq!(parse_id(&first.payload), Ok((record(1, None).id, KEY)));
    bench.turn(0);
    let (late, second) = (bench.read(), bench.one_sent());
    bench.answer(&first, Some(record(1, None)));
    assert_eq!(bench.settle(ReplyRoom::Free).0, early.map(|read| (read, 1)));
    bench.answer(&second, Some(record(2, Some(b"b"))));
    assert_eq!(bench.settle(ReplyRoom::Free).0, [(late, 2)]);
    assert_eq!(bench.router.proxy.requests.len(), 0);
}

#[test]
fn the_reads_of_a_session_stay_in_order_without_a_copy_and_without_memory() {
    let mut bench = Bench::new(0, &[]).with_copy(&[0; 2000]);
    let (reads, check) = ([bench.read(), bench.follow()], bench.one_sent());
    bench.answer(&check, Some(record(1, None)));
    assert!(bench.settle(ReplyRoom::Later).0.is_empty());
    bench.turn(1);
    let check = bench.one_sent();
    bench.answer(&check, None);
    let (_, run) = bench.settle(ReplyRoom::Free);
    for (read, sent) in reads.into_iter().zip(run) {
        assert_eq!(bench.router.complete(sent.number, b"").unwrap().number, read);
    }
    assert_eq!(bench.router.proxy.requests.len(), 0);
}

#[test]
fn a_failed_check_fails_its_reads() {
    let mut bench = Bench::new(0, &[]).with_copy(b"a");
    let (read, _) = (bench.read(), bench.one_sent());
    bench.turn(FORWARD_TIME_MAX.as_millis() as u32);
    assert_eq!(bench.failed(), [(read, ForwardError::NoReply)]);
    assert_eq!(bench.router.proxy.requests.len(), 0);
}

#[test]
fn a_copy_ends_with_a_write_a_flush_a_new_epoch_or_a_touch() {
    let write = |bench: &mut Bench, target: Option<Target>| {
        bench.forward(if target.is_some() { b"flush" } else { KEY }, |it| {
            (it.is_read, it.earlier_values, it.target) = (false, None, target.unwrap_or(it.target));
        });
        let sent = bench.one_sent();
        bench.router.complete(sent.number, b"OK\r\n");
    };
    let touch = |bench: &mut Bench| {
        bench.forward(KEY, |it| it.need = PrimaryNeed::Confirmation);
        let check = bench.one_sent();
        bench.answer(&check, Some(CheckedRecord { ttl: Some(1), lasts: 0, ..record(1, None) }));
    };
    let changes: [&dyn Fn(&mut Bench); 4] =
        [&|it| write(it, None), &|it| write(it, Some(Target::AllNodes)), &Bench::publish, &touch];
    for (at, change) in changes.iter().enumerate() {
        let mut bench = Bench::new(0, &[("read-lag", "1s")]).with_copy(b"a");
        assert!(bench.is_hit());
        change(&mut bench);
        bench.turn(1);
        assert!(!bench.is_hit(), "change {at}");
    }
}

#[test]
fn a_replica_gets_cold_reads_but_no_check_and_no_key_that_was_just_written() {
    let mut bench = Bench::new(1, &[("read-lag", "1s")]);
    let (primary, read) = (bench.topology.groups[0].primary, bench.read());
    let sent = bench.one_sent();
    assert!(sent.node != primary && sent.errand == Errand::ReplicaRead);
    assert!(!bench.router.admit_replica_reply(sent.number, b""), "it has no record");
    assert_eq!(bench.one_sent().node, primary);
    assert_eq!(bench.router.complete(sent.number, b"").unwrap().number, read);
    bench.writes.note(Some(KeyHash::of(KEY).0), bench.at);
    bench.turn(999);
    assert_eq!((bench.read(), bench.one_sent()).1.node, primary);
    bench.turn(2);
    bench.with_copy(b"a");
}

#[test]
fn a_silent_node_costs_a_multi_get_only_the_read_wait() {
    let mut bench = Bench::new(1, &[("read-lag", "1s"), ("read-wait", "50ms")]);
    let primary = bench.topology.groups[0].primary;
    let read = bench.forward(KEY, |it| it.may_miss = true);
    assert_ne!(bench.one_sent().node, primary);
    bench.turn(50);
    assert_eq!(bench.one_sent().node, primary, "the replica is silent");
    bench.turn(49);
    assert_eq!(bench.failed(), []);
    bench.turn(1);
    assert_eq!(bench.failed(), [(read, ForwardError::NoReply)]);
    let next = bench.forward(KEY, |it| it.may_miss = true);
    assert!(bench.settle(ReplyRoom::Free).1.is_empty());
    assert_eq!(bench.failed(), [(next, ForwardError::NoReply)], "at once");
    assert_eq!((bench.read(), bench.one_sent()).1.node, primary, "a single get waits");
    bench.router.proxy.handle_heard(primary);
    bench.forward(KEY, |it| it.may_miss = true);
    assert_eq!((bench.one_sent().node, bench.failed()), (primary, vec![]));
}

#[test]
fn copies_stay_within_their_memory() {
    let (mut bench, value) = (Bench::new(0, &[]), vec![0; 2 * COPY_BYTES]);
    for (key, bytes) in (0..300_u32).zip([100, 300_000, 50_000, value.len()].into_iter().cycle()) {
        let check = bench.heat(&key.to_le_bytes());
        bench.answer(&check, Some(record(1, Some(&value[..bytes]))));
        assert_eq!(bench.settle(ReplyRoom::Free).0, [(bench.commands, 1)]);
        assert!(bench.router.copy_bytes() <= COPY_BYTES);
    }
    assert!(bench.router.copy_bytes() > COPY_BYTES / 2);
}

/// Goal: after a failover in `async` mode, a version can belong to another value.
#[test]
fn a_version_with_another_checksum_confirms_nothing() {
    let mut bench = Bench::new(0, &[]).with_copy(b"a");
    let (_, check) = (bench.read(), bench.one_sent());
    let id = RecordId { version: 1, checksum: 1 };
    bench.answer(&check, Some(CheckedRecord { id, ..record(1, None) }));
    assert!(matches!(bench.one_sent().errand, Errand::Check(_)));
}
