//! The proxy, its only client, and the history of that client's commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringcache_cluster::{NodeId, NodeProfile, Topology};
use ringcache_engine::{KeyHash, Seconds, Version};
use ringcache_protocol::forward::{
    ForwardError, ForwardedCommand, Forwarder, Nearby, PrimaryNeed, Target,
};
use ringcache_protocol::node_control::SessionId;
use ringcache_protocol::wire::replies::value_range;

use super::node::{ModelNode, ROUND_TRIP, Random, numbers};
use crate::forwarding::frame::{ForwardHeader, ForwardKind};
use crate::forwarding::room::ReplyRoom;
use crate::forwarding::router::Router;
use crate::forwarding::router::tests::one_group;
use crate::routes::{Destination, Routes};
use crate::write_times::WriteTimes;

/// A write stores its position in the history, counted from 1, as its version.
pub struct ClientCommand {
    key: u64,
    is_read: bool,
    pub began_at: u64,
    pub ended_at: u64,
    /// The version that a read has returned, or zero.
    pub outcome: Option<Result<u64, ForwardError>>,
}

pub struct World {
    pub router: Router,
    /// The first primary is in the zone "far", and its replica in "near", unless there are no
    /// zones.
    pub nodes: [ModelNode; 2],
    pub commands: Vec<ClientCommand>,
    pub random: Random,
    pub has_faults: bool,
    ids: [NodeId; 2],
    topology: Topology,
    zone: Option<&'static str>,
    now: u64,
    /// When the proxy learns the topology.
    informed_at: u64,
    written: Vec<(u64, u64)>,
}

impl World {
    pub fn new(seed: u64, zone: Option<&'static str>, settings: &[(&str, &str)]) -> Self {
        let mut topology = one_group(1, settings);
        let ids = [topology.groups[0].primary, *topology.groups[0].replicas.first().unwrap()];
        for node in &mut topology.nodes {
            let zone = zone.map(|_| if node.id == ids[0] { "far" } else { "near" }.to_owned());
            node.fields
                .adopt_profile(&NodeProfile { zone, ..NodeProfile::default() }.to_fields(None));
        }
        let (router, random) = (Router::new(Arc::default(), 2 << 20), Random(seed));
        let (nodes, commands, written) = Default::default();
        let mut world = Self {
            router,
            nodes,
            commands,
            random,
            has_faults: false,
            ids,
            topology,
            zone,
            now: 0,
            informed_at: 1,
            written,
        };
        world.nodes[0].serves = true;
        world.run(2);
        world
    }

    /// Changes a record on both nodes, as another client would.
    pub fn store(&mut self, key: u64, record: Option<(u64, usize)>) {
        for node in &mut self.nodes {
            node.records.remove(&key);
            node.records.extend(Some(key).zip(record));
        }
    }

    pub fn read(&mut self, key: u64, need: PrimaryNeed) {
        self.forward(key, need, None);
    }

    /// `writes` is their share in percent, and `bytes` the length of their values.
    pub fn any_command(&mut self, keys: u64, writes: u64, bytes: usize) {
        let (key, is_write) = (self.random.below(keys), self.random.below(100) < writes);
        let need = if is_write || self.random.below(4) == 0 {
            PrimaryNeed::Execution
        } else {
            PrimaryNeed::Nothing
        };
        self.forward(key, need, is_write.then_some(bytes));
    }

    fn forward(&mut self, key: u64, need: PrimaryNeed, written_bytes: Option<usize>) {
        let (number, is_read) = (self.commands.len() as u32, written_bytes.is_none());
        self.commands.push(ClientCommand {
            key,
            is_read,
            began_at: self.now,
            ended_at: 0,
            outcome: None,
        });
        let rest =
            written_bytes.map(|bytes| format!(" {} {bytes}", number + 1)).unwrap_or_default();
        let hash = KeyHash((key + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (session_id, key) = (SessionId(1), &key.to_string().into_bytes());
        if need == PrimaryNeed::Nothing
            && let Some(Nearby::Copy(copy)) = self.router.nearby(session_id, hash, key)
        {
            let version = numbers(&copy.value[..8])[0];
            return self.end(number, Ok(version));
        }
        self.router.forward(&ForwardedCommand {
            session_id,
            number,
            target: Target::Slot(hash.slot()),
            hash,
            is_read,
            may_miss: false,
            key,
            is_lock: false,
            need,
            earlier_values: is_read.then_some(0),
            parts: &[key, rest.as_bytes()],
        });
    }

    fn end(&mut self, number: u32, outcome: Result<u64, ForwardError>) {
        let command = &mut self.commands[number as usize];
        assert_eq!(command.outcome.replace(outcome), None);
        command.ended_at = self.now;
    }

    /// Hands the primary's role over. The proxy learns that later.
    pub fn swap_roles(&mut self) {
        let from = usize::from(self.nodes[1].serves);
        self.nodes[from].finish_writes();
        self.written.append(&mut self.nodes[from].written);
        self.nodes[1 - from].records = self.nodes[from].records.clone();
        self.nodes.iter_mut().for_each(|node| node.serves ^= true);
        let group = &mut self.topology.groups[0];
        (group.primary, group.replicas) = (self.ids[1 - from], [self.ids[from]].into());
        group.in_sync = group.replicas.clone();
        self.topology.epoch += 1;
        self.informed_at = self.now + 1 + self.random.below(3 * ROUND_TRIP);
    }

    pub fn lose_link(&mut self) {
        let at = self.random.below(2) as usize;
        self.nodes[at].lose_link();
        self.router.proxy.handle_lost(self.ids[at]);
        self.fail_commands();
    }

    pub fn run(&mut self, steps: u64) {
        (0..steps).for_each(|_| self.step());
    }

    /// Runs until all commands have ended, and returns how long that took.
    pub fn finish(&mut self) -> u64 {
        let is_over = |_: &u64| {
            self.step();
            self.router.proxy.requests.len() == 0
        };
        (1..100_000).find(is_over).expect("each command ends")
    }

    fn room(&mut self) -> ReplyRoom {
        if self.has_faults && self.random.below(8) == 0 {
            ReplyRoom::Later
        } else {
            ReplyRoom::Free
        }
    }

    fn step(&mut self) {
        self.now += 1;
        let time = Duration::from_millis(self.now);
        self.router.begin_turn(time, time);
        if self.now == self.informed_at {
            let mut routes =
                Routes::in_zone(&self.topology, (NodeId(9 << 8), self.zone), |_| false);
            routes.is_proxy = true;
            self.router.set_routes(routes.into(), time, || WriteTimes::new(16).into());
        }
        for at in 0..2 {
            self.nodes[at].turn(self.now, self.has_faults.then_some(&mut self.random));
            self.written.append(&mut self.nodes[at].written);
            while let Some((header, payload)) = self.nodes[at].replies.next_frame(self.now) {
                self.router.proxy.handle_heard(self.ids[at]);
                self.receive(header, &payload);
            }
        }
        self.router.proxy.expire(|_, _| ());
        self.fail_commands();
        let room = self.room();
        self.router.proxy.wake(|_| room);
        self.router.route(|_, _| None);
        while let Some(hash) = self.router.next_unsettled() {
            while let Some(answer) = self.router.next_answer(hash, |_| room) {
                let (number, version) = (answer.number, numbers(&answer.copy.value[..8])[0]);
                let command = self.router.complete(number, &[]).unwrap();
                self.end(command.number, Ok(version));
            }
            self.router.settle(hash, true);
        }
        self.router.dispatch(
            (false, Version(1)),
            |_| room,
            |to, command| {
                let Destination::Node(to) = to else { panic!("a proxy serves no slot") };
                command
                    .push(0, &mut self.nodes[usize::from(to.node == self.ids[1])].requests.output);
                true
            },
        );
        self.fail_commands();
        self.nodes.iter_mut().for_each(|node| node.requests.flush(self.now));
    }

    fn receive(&mut self, ForwardHeader { kind, number, .. }: ForwardHeader, payload: &[u8]) {
        match kind {
            ForwardKind::NotServed => self.router.proxy.retry(number, Version::ZERO),
            ForwardKind::Value => self.router.handle_value(number, payload),
            ForwardKind::Check(_) => {
                self.router.handle_checked((number, 0), payload, Seconds(0)).unwrap()
            }
            ForwardKind::ReplicaRead(_) if !self.router.admit_replica_reply(number, payload) => {}
            _ => {
                let (mut reply, room) = (payload.to_vec(), self.room());
                self.router.restore(number, payload, &mut reply).unwrap();
                if !self.router.proxy.postpone(number, reply.len(), |_| room)
                    && let Some(command) = self.router.complete(number, &reply)
                {
                    self.end(
                        command.number,
                        Ok(value_range(&reply).map_or(0, |value| numbers(&reply[value][..8])[0])),
                    );
                }
            }
        }
    }

    fn fail_commands(&mut self) {
        loop {
            self.router.fail_checks();
            let Some((error, command)) = self.router.proxy.take_failed() else { return };
            command.into_iter().for_each(|command| self.end(command.number, Err(error)));
        }
    }

    /// Checks that the writes of each key were executed once and in order, that their outcomes are
    /// true, and that each read has returned the last one before it. Returns the number of
    /// successes.
    pub fn assert_order(&self) -> usize {
        let mut newest = BTreeMap::new();
        for (key, version) in &self.written {
            assert!(newest.insert(*key, *version) < Some(*version), "write {version} is late");
        }
        newest.clear();
        for (version, command) in (1..).zip(&self.commands) {
            let is_written = self.written.contains(&(command.key, version));
            newest.extend(is_written.then_some((command.key, version)));
            match command.outcome.expect("it has ended") {
                Ok(read) if command.is_read => assert_eq!(
                    read,
                    newest.get(&command.key).copied().unwrap_or(0),
                    "read {version}"
                ),
                Err(ForwardError::InDoubt) => {}
                outcome => assert_eq!(outcome.is_ok(), is_written, "write {version}"),
            }
        }
        self.commands.iter().filter(|it| matches!(it.outcome, Some(Ok(_)))).count()
    }
}
