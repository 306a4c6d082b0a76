//! Goal: slots end where operators, memory and load want them, and then stay there.

use super::*;
use crate::random::Random;
use crate::{CopyProgress, PlacementCommand, PlacementError, RequestRate};

/// A leader whose plans are committed at once, and nodes that report the load of their slots.
struct Bed {
    topology: Topology,
    seen: Observations,
    now: Time,
    /// By node, in GiB.
    memory: Vec<u64>,
    /// Requests per second of the hot slots, busiest first. Each group has 1,000 more.
    hot: Vec<(u16, u64)>,
    /// Without this, hand-overs never end.
    completes: bool,
    copy: Option<CopyProgress>,
    moved: Vec<Transfer>,
    random: Random,
}

impl Bed {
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
        let mut seen = Observations::new(NOW);
        seen.learn(None, &topology, NOW);
        let (memory, random) = (memory.to_vec(), Random::new(1));
        Self {
            topology,
            seen,
            now: NOW,
            memory,
            hot: vec![],
            completes: true,
            copy: None,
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
        report.activity.copy = self.copy;
        report
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for node in (0..self.memory.len() as u64).map(NodeId) {
                let (report, number) = (self.report(node), self.now.as_secs());
                self.seen.hear(
                    &Heartbeat { number, ..heartbeat(&self.topology, node, report) },
                    self.now,
                );
            }
            self.seen.tick(&self.topology, self.now);
            if let Some(next) = plan(&self.topology, &self.seen, self.topology.leader, self.now) {
                self.commit(next);
            }
        }
    }

    fn commit(&mut self, mut next: Topology) {
        assert_eq!(Topology::decode(&next.encode()).as_ref(), Ok(&next));
        if self.completes {
            for handover in std::mem::take(&mut next.handovers) {
                handovers::complete(&handover.transfer, &mut next);
                self.moved.push(handover.transfer);
            }
        }
        self.seen.learn(Some(&self.topology), &next, self.now);
        self.topology = next;
    }

    fn command(&mut self, command: PlacementCommand) -> Result<(), PlacementError> {
        let mut next = self.topology.clone();
        command.apply(&mut next, &self.seen)?;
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
    let mut bed = Bed::new(&[4, 2, 1, 1]);
    bed.run(60);
    assert_eq!(bed.sizes(), [8192, 4096, 2048, 2048]);
}

#[test]
fn pinned_slots_stay_and_nothing_moves_in_exchange() {
    let mut bed = Bed::new(&[1; 4]);
    bed.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
    bed.run(60);
    assert_eq!((bed.sizes(), bed.moved.len()), (vec![3096, 4096, 5096, 4096], 1));
    bed.command(PlacementCommand::Unpin(SlotRange::ALL)).unwrap();
    bed.run(60);
    assert_eq!(bed.sizes(), [4096; 4]);
}

#[test]
fn a_move_ends_when_it_is_cancelled_or_its_target_is_drained() {
    for end in [PlacementCommand::Cancel, PlacementCommand::Drain(NodeId(2))] {
        let mut bed = Bed { completes: false, ..Bed::new(&[1; 4]) };
        bed.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
        bed.run(1);
        bed.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
        assert_eq!(bed.topology.handovers.len(), 1);
        let elsewhere = bed.command(PlacementCommand::Move(SlotRange::ALL, NodeId(1)));
        assert_eq!(elsewhere, Err(PlacementError::Moving(SOME)));
        for _ in 0..2 {
            bed.command(end).unwrap();
            assert!(bed.topology.handovers.is_empty() && bed.topology.placement.pins.is_empty());
            assert_eq!(bed.topology.settings.balance, Balancing::Load);
        }
    }
}

#[test]
fn only_new_bytes_of_the_same_hand_over_are_progress() {
    for (is_same, restarts_at, survives) in [(true, 99, true), (false, 99, false), (true, 5, false)]
    {
        let mut bed = Bed { completes: false, ..Bed::new(&[1; 4]) };
        bed.command(PlacementCommand::Move(SOME, NodeId(2))).unwrap();
        bed.run(1);
        let began = bed.topology.handovers.clone();
        let handover = began[0].number + u64::from(!is_same);
        for second in 0..60 {
            bed.copy = Some(CopyProgress {
                handover,
                received_bytes: second % restarts_at,
                expected_bytes: 99,
            });
            bed.run(1);
        }
        assert_eq!(bed.topology.handovers == began, survives);
    }
}

#[test]
fn random_commands_move_what_was_forecast() {
    for seed in 1..100 {
        let mut random = Random::new(seed);
        let memory: Vec<_> = (0..2 + random.below(5)).map(|_| 1 + random.below(3)).collect();
        let mut bed = Bed::new(&memory);
        bed.run(30);
        for _ in 0..10 {
            let first = random.below(16384) as u16;
            let slots =
                SlotRange { first, count: 1 + random.below(16384 - u64::from(first)) as u16 };
            let node = NodeId(random.below(memory.len() as u64));
            let _refused = bed.command(match random.below(5) {
                0 => PlacementCommand::Drain(node),
                1 => PlacementCommand::Unpin(slots),
                _ => PlacementCommand::Move(slots, node),
            });
            let expected = forecast(&bed.topology, &bed.seen);
            bed.moved.clear();
            bed.run(60);
            assert_eq!(bed.moved, expected, "seed {seed}");
            assert_eq!(bed.topology.misplaced().count(), 0, "seed {seed}");
            assert!(!bed.topology.groups.iter().any(|group| bed.topology.is_leaving(group)));
            assert_eq!(bed.topology.slots.count(None), 0, "seed {seed}");
        }
    }
}

#[test]
fn hot_slots_are_spread_unless_an_operator_objects() {
    let hot: Vec<_> = (100..108).map(|slot| (slot, 10_000)).collect();
    let mut beds = [(); 3].map(|()| Bed { hot: hot.clone(), ..Bed::new(&[1; 4]) });
    beds[1].topology.settings.balance = Balancing::Memory;
    beds[2].command(PlacementCommand::Move(SOME, NodeId(0))).unwrap();
    beds.iter_mut().for_each(|bed| bed.run(1000));
    assert_eq!(
        beds.map(|bed| (bed.loads()[0], bed.moved.len())),
        [(20_000, 6), (80_000, 0), (80_000, 0)]
    );
}

#[test]
fn a_single_hot_slot_does_not_wander() {
    let mut bed = Bed { hot: vec![(7, 100_000)], ..Bed::new(&[1; 3]) };
    bed.run(1000);
    assert_eq!(bed.moved, []);
}

/// Goal: each change makes the true loads more even, so no earlier state can return.
#[test]
fn a_steady_load_never_oscillates() {
    for seed in 1..30 {
        let mut random = Random::new(seed);
        let mut bed = Bed::new(&vec![1; 2 + random.below(6) as usize]);
        bed.hot = (1..=16).map(|rank| (random.below(8000) as u16, 100_000 / rank)).collect();
        let before = bed.loads()[0];
        for _ in 0..300 {
            let (loads, moved) = (bed.loads(), bed.moved.len());
            bed.run(1 + timing::LOAD_SETTLING.as_secs());
            while bed.topology.misplaced().next().is_some() {
                bed.run(1);
            }
            assert!(bed.moved.len() == moved || bed.loads() < loads, "seed {seed}: {loads:?}");
        }
        assert!(bed.loads()[0] < before && bed.moved.len() <= 24, "seed {seed}");
    }
}

#[test]
fn a_changing_load_does_not_fill_the_topology() {
    let mut bed = Bed::new(&[1; 4]);
    for round in 0..100 {
        bed.hot = (0..8).map(|slot| (8 * round + slot, 10_000)).collect();
        bed.run(60);
        assert_eq!(bed.loads()[0], 20_000, "round {round}");
    }
    assert_eq!(bed.topology.placement.pins.len(), crate::limits::PINS_MAX / 2);
}

#[test]
fn a_group_without_replicas_delays_no_drain() {
    let mut topology = topology(WithoutMajority::Serve);
    topology.settings.min_replicas = 1;
    topology.groups[1].in_sync.clear();
    let leaving = topology.groups[0].clone();
    topology.placement.drained.extend(leaving.replicas.iter().chain([&leaving.primary]));
    let mut seen = Observations::new(NOW);
    seen.learn(None, &topology, NOW);
    forecast(&topology, &seen)
        .iter()
        .for_each(|transfer| handovers::complete(transfer, &mut topology));
    assert_eq!([0, 1, 2].map(|id| topology.slots.count(Some(GroupId(id)))), [0, 5461, 10923]);
}

#[test]
fn pinned_slots_without_a_group_are_assigned_at_once() {
    let mut bed = Bed::new(&[1; 2]);
    bed.command(PlacementCommand::Move(SOME, NodeId(1))).unwrap();
    bed.topology.slots.assign(SlotRange { count: SOME.count + 1, ..SOME }, None);
    bed.run(3);
    assert_eq!(bed.topology.slots.count(None), 0);
}
