//! Goal: slots move according to operators' commands, memory and load, and then stay in place.

use super::*;
use crate::random::Random;
use crate::{CopyProgress, MoveDifference, PlacementCommand, PlacementError, RequestRate};

/// A leader whose plans are committed at once, and nodes that report the load of their slots.
struct TestCluster {
    topology: Topology,
    observations: Observations,
    now: Time,
    /// By node, in GiB.
    memory: Vec<u64>,
    /// The bytes of records on each node.
    record_bytes: u64,
    /// Requests per second of the hot slots, busiest first. Each group has 1,000 more.
    hot: Vec<(u16, u64)>,
    /// Without this, hand-overs never end.
    completes: bool,
    copy: Option<CopyProgress>,
    /// The second node reports these.
    differences: Vec<MoveDifference>,
    moved: Vec<Transfer>,
    random: Random,
}

impl TestCluster {
    fn new(memory: &[u64]) -> Self {
        let founder = |n| Founder {
            node: NodeId(n),
            voter: VoterId(n),
            address: format!("host{n}:1").into(),
            client_port: 0,
            is_witness: false,
        };
        let founders: Vec<_> = (0..memory.len() as u64).map(founder).collect();
        let topology = first_topology(ClusterId(1), &founders, Settings::default());
        let mut observations = Observations::new(NOW);
        observations.learn(None, &topology, NOW);
        let (memory, random) = (memory.to_vec(), Random::new(1));
        Self {
            topology,
            observations,
            now: NOW,
            memory,
            record_bytes: 0,
            hot: vec![],
            completes: true,
            copy: None,
            differences: vec![],
            moved: vec![],
            random,
        }
    }

    fn hot_slots(&self, node: NodeId) -> Vec<(u16, u64)> {
        let is_own = |slot| self.topology.owner(slot).is_some_and(|group| group.primary == node);
        self.hot.iter().copied().filter(|(slot, _)| is_own(*slot)).collect()
    }

    /// Rates are wrong by up to 5 %, as sampled ones are.
    fn report(&mut self, node: NodeId) -> NodeReport {
        let mut report = NodeReport::default();
        report.activity.load.rate.requests = 1000;
        for (slot, requests) in self.hot_slots(node) {
            let requests = requests * (95 + self.random.below(11)) / 100;
            report.hot_slots.push((slot, RequestRate { requests, bytes: 0 }));
            report.activity.load.rate.requests += requests;
        }
        report.activity.load.memory_bytes = self.memory[node.0 as usize] << 30;
        report.activity.load.record_bytes = self.record_bytes;
        report.activity.copy = self.copy;
        report
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for node in (0..self.memory.len() as u64).map(NodeId) {
                let (report, number) = (self.report(node), self.now.as_secs());
                let mut sent = Heartbeat { number, ..heartbeat(&self.topology, node, report) };
                if node == NodeId(1) && !self.differences.is_empty() {
                    sent.fields.set_validation(&self.differences);
                }
                self.observations.record_heartbeat(&sent, self.now);
            }
            self.observations.tick(&self.topology, self.now);
            if let Some(next) =
                plan(&self.topology, &self.observations, self.topology.leader, self.now)
            {
                self.commit(next);
            }
        }
    }

    fn commit(&mut self, mut next: Topology) {
        assert_eq!(
            Topology::decode(&next.encode(), crate::FormatRange::RELEASED).as_ref(),
            Ok(&next)
        );
        if self.completes {
            for handover in std::mem::take(&mut next.handovers) {
                handovers::complete(&handover.transfer, &mut next);
                self.moved.push(handover.transfer);
            }
        }
        self.observations.learn(Some(&self.topology), &next, self.now);
        self.topology = next;
    }

    fn command(&mut self, command: PlacementCommand) -> Result<(), PlacementError> {
        let mut next = self.topology.clone();
        command.apply(&mut next, &self.observations)?;
        next.settings_term += 1;
        drop_obsolete(&mut next);
        self.commit(next);
        Ok(())
    }

    fn sizes(&self) -> Vec<u16> {
        self.topology.groups.iter().map(|group| self.topology.slots.count(Some(group.id))).collect()
    }

    /// The true loads of the groups, highest first.
    fn loads(&self) -> Vec<u64> {
        let load = |group: &Group| self.hot_slots(group.primary).iter().map(|hot| hot.1).sum();
        let mut loads: Vec<u64> = self.topology.groups.iter().map(load).collect();
        loads.sort_unstable_by(|a, b| b.cmp(a));
        loads
    }
}

const SOME: SlotRange = SlotRange { first: 100, count: 1000 };

#[test]
fn shares_follow_memory() {
    let mut cluster = TestCluster::new(&[4, 2, 1, 1]);
    cluster.run(60);
    assert_eq!(cluster.sizes(), [8192, 4096, 2048, 2048]);
}

#[test]
fn a_node_that_has_returned_with_less_memory_keeps_its_slots_until_it_is_full() {
    let mut cluster = TestCluster { record_bytes: 800 << 20, ..TestCluster::new(&[1, 2]) };
    cluster.topology.nodes[0].term = cluster.topology.nodes[1].term + 1;
    cluster.run(60);
    assert_eq!(cluster.sizes(), [8192; 2], "the other node may shrink next");
    cluster.record_bytes = 950 << 20;
    cluster.run(60);
    assert!(cluster.sizes()[0] < 6000);
}

#[test]
fn pinned_slots_stay_and_nothing_moves_in_exchange() {
    let mut cluster = TestCluster::new(&[1; 4]);
    cluster.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
    cluster.run(60);
    assert_eq!((cluster.sizes(), cluster.moved.len()), (vec![3096, 4096, 5096, 4096], 1));
    cluster.command(PlacementCommand::Unpin(SlotRange::ALL)).unwrap();
    cluster.run(60);
    assert_eq!(cluster.sizes(), [4096; 4]);
}

#[test]
fn a_move_ends_when_it_is_cancelled_or_its_target_is_drained() {
    for end in [PlacementCommand::Cancel, PlacementCommand::Drain(NodeId(2))] {
        let mut cluster = TestCluster { completes: false, ..TestCluster::new(&[1; 4]) };
        cluster.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
        cluster.run(1);
        cluster.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
        assert_eq!(cluster.topology.handovers.len(), 1);
        let elsewhere = cluster.command(PlacementCommand::Move(SlotRange::ALL, NodeId(1)));
        assert_eq!(elsewhere, Err(PlacementError::Moving(SOME)));
        for _ in 0..2 {
            cluster.command(end).unwrap();
            assert!(
                cluster.topology.handovers.is_empty() && cluster.topology.placement.pins.is_empty()
            );
            assert_eq!(cluster.topology.settings.balance, Balancing::Load);
        }
    }
}

#[test]
fn only_new_bytes_of_the_same_hand_over_are_progress() {
    for (is_same, restarts_at, survives) in [(true, 99, true), (false, 99, false), (true, 5, false)]
    {
        let mut cluster = TestCluster { completes: false, ..TestCluster::new(&[1; 4]) };
        cluster.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
        cluster.run(1);
        let began = cluster.topology.handovers.clone();
        let handover = began[0].number + u64::from(!is_same);
        for second in 0..60 {
            cluster.copy = Some(CopyProgress {
                handover,
                received_bytes: second % restarts_at,
                expected_bytes: 99,
            });
            cluster.run(1);
        }
        assert_eq!(cluster.topology.handovers == began, survives);
    }
}

#[test]
fn random_commands_move_what_was_forecast() {
    for seed in 1..100 {
        let mut random = Random::new(seed);
        let memory: Vec<_> = (0..2 + random.below(5)).map(|_| 1 + random.below(3)).collect();
        let mut cluster = TestCluster::new(&memory);
        cluster.run(30);
        for _ in 0..10 {
            let first = random.below(16384) as u16;
            let slots =
                SlotRange { first, count: 1 + random.below(16384 - u64::from(first)) as u16 };
            let node = NodeId(random.below(memory.len() as u64));
            let _refused = cluster.command(match random.below(5) {
                0 => PlacementCommand::Drain(node),
                1 => PlacementCommand::Unpin(slots),
                _ => PlacementCommand::Move(slots, node),
            });
            let expected = forecast(&cluster.topology, &cluster.observations);
            cluster.moved.clear();
            cluster.run(60);
            assert_eq!(cluster.moved, expected, "seed {seed}");
            assert_eq!(cluster.topology.misplaced().count(), 0, "seed {seed}");
            assert!(
                !cluster.topology.groups.iter().any(|group| cluster.topology.is_leaving(group))
            );
            assert_eq!(cluster.topology.slots.count(None), 0, "seed {seed}");
        }
    }
}

#[test]
fn hot_slots_are_spread_unless_an_operator_objects() {
    let hot: Vec<_> = (100..108).map(|slot| (slot, 10_000)).collect();
    let mut clusters =
        [(); 3].map(|()| TestCluster { hot: hot.clone(), ..TestCluster::new(&[1; 4]) });
    clusters[1].topology.settings.balance = Balancing::Memory;
    clusters[2].command(PlacementCommand::Move(SOME, NodeId(0))).unwrap();
    clusters.iter_mut().for_each(|cluster| cluster.run(1000));
    assert_eq!(
        clusters.map(|cluster| (cluster.loads()[0], cluster.moved.len())),
        [(20_000, 6), (80_000, 0), (80_000, 0)]
    );
}

#[test]
fn hot_slots_stay_if_their_target_has_no_room() {
    let hot = Vec::from_iter((100..108).map(|slot| (slot, 10_000)));
    let mut cluster = TestCluster { hot, completes: false, ..TestCluster::new(&[1; 2]) };
    cluster.run(60);
    let (slots, ..) = cluster.topology.misplaced().next().expect("a hot slot is pinned");
    cluster.differences.push(MoveDifference {
        handover: 1,
        source: NodeId(0),
        slots,
        records: 1,
        failures: 1,
        lacks_room: true,
        term: cluster.topology.settings_term,
    });
    cluster.run(1);
    for _ in 1..timing::HOT_SLOT_STAY.as_secs() {
        assert!(cluster.topology.misplaced().all(|(planned, ..)| planned != slots));
        cluster.run(1);
    }
}

#[test]
fn a_single_hot_slot_does_not_wander() {
    let mut cluster = TestCluster { hot: vec![(7, 100_000)], ..TestCluster::new(&[1; 3]) };
    cluster.run(1000);
    assert_eq!(cluster.moved, []);
}

/// Goal: each change makes the true loads more even, so no earlier state can return.
#[test]
fn a_steady_load_never_oscillates() {
    for seed in 1..30 {
        let mut random = Random::new(seed);
        let mut cluster = TestCluster::new(&vec![1; 2 + random.below(6) as usize]);
        cluster.hot = (1..=16).map(|rank| (random.below(8000) as u16, 100_000 / rank)).collect();
        let before = cluster.loads()[0];
        for _ in 0..300 {
            let (loads, moved) = (cluster.loads(), cluster.moved.len());
            cluster.run(1 + timing::LOAD_SETTLING.as_secs());
            while cluster.topology.misplaced().next().is_some() {
                cluster.run(1);
            }
            assert!(
                cluster.moved.len() == moved || cluster.loads() < loads,
                "seed {seed}: {loads:?}"
            );
        }
        assert!(cluster.loads()[0] < before && cluster.moved.len() <= 24, "seed {seed}");
    }
}

#[test]
fn a_changing_load_does_not_fill_the_topology() {
    let mut cluster = TestCluster::new(&[1; 4]);
    for round in 0..100 {
        cluster.hot = (0..8).map(|slot| (8 * round + slot, 10_000)).collect();
        cluster.run(60);
        assert_eq!(cluster.loads()[0], 20_000, "round {round}");
    }
    assert_eq!(cluster.topology.placement.pins.len(), crate::limits::PINS_MAX / 2);
}

#[test]
fn a_group_without_replicas_delays_no_drain() {
    let mut topology = topology(WithoutMajority::Serve);
    topology.settings.min_replicas = 1;
    topology.groups[1].in_sync.clear();
    let leaving = topology.groups[0].clone();
    topology.placement.drained.extend(leaving.replicas.iter().chain([&leaving.primary]));
    let mut observations = Observations::new(NOW);
    observations.learn(None, &topology, NOW);
    forecast(&topology, &observations)
        .iter()
        .for_each(|transfer| handovers::complete(transfer, &mut topology));
    assert_eq!([0, 1, 2].map(|id| topology.slots.count(Some(GroupId(id)))), [0, 5461, 10923]);
}

#[test]
fn pinned_slots_without_a_group_are_assigned_at_once() {
    let mut cluster = TestCluster::new(&[1; 2]);
    cluster.command(PlacementCommand::Move(SOME, NodeId(1))).unwrap();
    cluster.topology.slots.assign(SlotRange { count: SOME.count + 1, ..SOME }, None);
    cluster.run(3);
    assert_eq!(cluster.topology.slots.count(None), 0);
}
