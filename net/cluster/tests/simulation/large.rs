//! Clusters in which only voters hear all nodes. Run the ignored tests with `--nocapture` for the
//! figures of the manual.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringcache_cluster::limits::{NODES_MAX, SLOTS, entries_max};
use ringcache_cluster::verdict::{ClusterHealth, LocalVerdict};
use ringcache_cluster::{
    ClusterId, ClusterNode, FormatRange, Founder, Group, GroupId, Member, NodeId, PROBES_PER_ROUND,
    SlotRange, StopError, SurveyScope, Time, Topology, Transfer, VoterEntry, VoterId, VoterState,
    WithoutMajority, first_topology, status,
};

use crate::machine::{MS, Micros};
use crate::programs::Program;
use crate::scenarios::{newest, options, voters};
use crate::traffic::Traffic;
use crate::world::{World, WorldOptions};

const FOREVER: Micros = 1_000_000 * MS;
const RELEASE_TAG: u16 = 53;
const DECLARED_TAG: u16 = 60;

fn node_id(at: usize) -> NodeId {
    NodeId(1 << 40 | at as u64)
}

/// The first `members` machines run in groups of two, in three zones. Five replicas vote.
fn running(seed: u64, members: usize, machines: usize, edit: impl Fn(&mut Topology)) -> World {
    let mut options = WorldOptions { zones: 3, ..options(machines, 1, WithoutMajority::Serve) };
    options.settings.is_semi_sync = true;
    let mut world = World::new(seed, options);
    (world.probes, world.traffic) = (PROBES_PER_ROUND, Some(Traffic::default()));
    let mut topology = settled_topology(&world, members);
    edit(&mut topology);
    let committed = Some(Arc::new(topology));
    for at in 0..members {
        let (id, committed) = (VoterId(at as u64), committed.clone());
        let promised = Default::default();
        world.machines[at].disk = Some(VoterState { id, committed, promised, accepted: None });
        world.start_with_id(at, node_id(at));
        world.run_for(100 * MS / members as u64);
    }
    world.run_for(1_000 * MS + seed % 20 * 5 * MS);
    world.traffic.iter_mut().for_each(|traffic| traffic.sent_bytes.clear());
    world
}

fn settled_topology(world: &World, members: usize) -> Topology {
    let address = |at: usize| world.machines[at].address.clone();
    let (node, voter) = (node_id(0), VoterId(0));
    let founder = Founder { node, voter, address: address(0), client_port: 1, is_witness: false };
    let mut topology = first_topology(ClusterId(7), &[founder], world.options.settings.clone());
    let fields = |at: usize| world.profile(at).to_fields(Some(VoterId(at as u64)));
    let member = |at: usize| Member {
        id: node_id(at),
        address: address(at),
        number: at as u16,
        fields: fields(at)
            .iter()
            .chain([(RELEASE_TAG, env!("CARGO_PKG_VERSION").as_bytes()), (DECLARED_TAG, b"")])
            .try_fold(ringcache_cluster::MemberFields::default(), |all, (tag, it)| {
                all.with(tag, it)
            })
            .expect("short"),
        ..topology.nodes[0].clone()
    };
    topology.nodes = (0..members).map(member).collect();
    let group = |number: usize| {
        let (id, replicas) = (GroupId(number as u16), BTreeSet::from([node_id(2 * number + 1)]));
        Group { id, primary: node_id(2 * number), in_sync: replicas.clone(), replicas, term: 1 }
    };
    topology.groups = (0..members / 2).map(group).collect();
    let border = |number: usize| (usize::from(SLOTS) * number / (members / 2)) as u16;
    for number in 0..members / 2 {
        let range = SlotRange { first: border(number), count: border(number + 1) - border(number) };
        topology.slots.assign(range, Some(GroupId(number as u16)));
    }
    let voters = [1, 3, 5, 7, 9].map(|at| VoterEntry::new(VoterId(at as u64), address(at)));
    let format = FormatRange::RELEASED.newest;
    Topology { format, leader: voters[0].id, voters: voters.into(), ..topology }
}

impl World {
    /// Whether a primary on the side of the majority serves each slot.
    fn serves_all_slots(&self) -> bool {
        let topology = newest(self);
        topology.slots.ranges().all(|(range, _)| {
            let at = topology.owner(range.first).and_then(|group| self.machine_of(group.primary));
            let at = at.filter(|at| !self.island.contains(at));
            let process = at.and_then(|at| self.machines[at].process.as_ref());
            process.is_some_and(|process| process.slots.contains(range.first))
        })
    }

    /// Like [`World::run_until`], for a condition that is costly.
    fn poll_until(&mut self, limit: Micros, condition: impl Fn(&Self) -> bool) -> Micros {
        let begin = self.now;
        while !condition(self) {
            assert!(self.now < begin + limit, "the condition was not met within {} ms", limit / MS);
            self.run_for(50 * MS);
        }
        self.now - begin
    }

    fn megabytes_of_busiest(&self) -> f64 {
        self.traffic.as_ref().map_or(0, Traffic::highest) as f64 / 1e6
    }

    /// The nodes that any topology has marked as down.
    fn marked_down(&self) -> BTreeSet<NodeId> {
        let all = self.oracle.history().flat_map(|topology| &topology.nodes);
        all.filter(|node| !node.is_up).map(|node| node.id).collect()
    }

    fn node(&mut self, at: usize) -> (&mut ClusterNode, Time) {
        let now = self.machines[at].clock(self.now);
        (&mut self.machines[at].process.as_mut().expect("it runs").node, now)
    }

    fn has_problem(&self, at: usize, kind: &str) -> bool {
        self.verdict(at).problems.iter().any(|problem| problem.kind == kind)
    }

    fn cut_both_ways(&mut self, first: usize, second: usize) {
        self.cut(first, second, FOREVER);
        self.cut(second, first, FOREVER);
    }
}

/// With an even seed half of the primaries die, with an odd one a zone is cut off.
#[test]
fn a_thousand_nodes_fail_over_together() {
    crate::run_share_of_seeds(200, 200, |seed| {
        let mut world = running(seed, NODES_MAX, NODES_MAX, |_| {});
        let (zone, half) = (seed as usize / 2 % 3, seed as usize / 2 % 2);
        let is_hit = |at: &usize| if seed % 2 == 0 { at % 4 == 2 * half } else { at % 3 == zone };
        let hit: BTreeSet<usize> = (0..NODES_MAX).filter(is_hit).collect();
        match seed % 2 {
            0 => hit.iter().for_each(|at| world.crash(*at)),
            _ => world.island = hit.clone(),
        }
        let time = world.poll_until(2_000 * MS, World::serves_all_slots);
        world.run_for(3_000 * MS - time);
        let megabytes = world.megabytes_of_busiest();
        println!("seed {seed}: served after {} ms; a node sent {megabytes:.1} MB", time / MS);
        assert!(megabytes < 50.0);
        assert_eq!(world.marked_down(), hit.into_iter().map(node_id).collect());
    });
}

/// Each node is suspended now and then, as on an overloaded machine.
#[test]
fn nodes_that_flap_cause_few_changes_and_lose_no_group() {
    let mut world = running(12, 80, 80, |_| {});
    for _ in 0..500 {
        let at = 10 + world.random.index(70);
        world.machines[at].suspended_until = world.now + 700 * MS;
        world.run_for(20 * MS);
    }
    let history: Vec<_> = world.oracle.history().collect();
    let changes = history.windows(2).filter(|pair| pair[0].nodes != pair[1].nodes).count();
    assert!((10..=26).contains(&changes), "{changes} changes of states in 10 s");
    assert!(history.iter().all(|topology| topology.groups.len() == 40));
}

/// The second half of the nodes starts at once.
fn double(members: usize) -> World {
    let settling_time = Time::from_secs(if members > 200 { 3 } else { 1 });
    let mut world =
        running(1, members, 2 * members, |it| it.settings.settling_time = settling_time);
    (members..2 * members).for_each(|at| world.start(at));
    let share = SLOTS / members as u16;
    let time = world.poll_until(15_000 * MS, |world| {
        let topology = newest(world);
        let has_share = |group: &Group| topology.slots.count(Some(group.id)).abs_diff(share) <= 1;
        topology.groups.len() == members && topology.groups.iter().all(has_share)
    });
    let history: Vec<_> = world.oracle.history().collect();
    for slot in 0..SLOTS {
        let moves =
            history.windows(2).filter(|it| it[0].slots.owner(slot) != it[1].slots.owner(slot));
        assert!(moves.count() <= 1, "slot {slot} has moved twice");
    }
    let begun = history.windows(2).flat_map(|pair| {
        let new = pair[1].handovers.iter().filter(|handover| !pair[0].handovers.contains(handover));
        new.map(|handover| (pair[1], handover))
    });
    let mut numbers = BTreeSet::new();
    for (topology, handover) in begun {
        assert!(numbers.insert(handover.number), "{} is used twice", handover.number);
        assert_eq!(handover.number / 64, topology.epoch, "the next epoch could use the number");
        let Transfer::Slots { source: Some(source), target, .. } = handover.transfer else {
            continue;
        };
        // Validation and warming need the heartbeats of the source.
        let [source, target] =
            [source, target].map(|it| topology.group(it).expect("valid").primary);
        let process = world.machine_of(target).and_then(|at| world.machines[at].process.as_ref());
        let heard = process.and_then(|process| process.node.observations().heartbeat(source));
        assert!(heard.is_some_and(|heard| heard.epoch >= topology.epoch), "{handover:?}");
    }
    assert_eq!((world.marked_down().len(), world.oracle.cancelled_moves), (0, 0));
    let (epochs, megabytes) = (history.len(), world.megabytes_of_busiest());
    println!(
        "balanced after {} ms and {epochs} epochs; the leader sent {megabytes:.1} MB",
        time / MS
    );
    world
}

#[test]
fn a_cluster_doubles_without_a_failover_or_a_second_move() {
    assert!(double(160).megabytes_of_busiest() < 100.0);
}

#[test]
#[ignore = "takes minutes"]
fn five_hundred_nodes_become_a_thousand() {
    assert!(double(NODES_MAX / 2).megabytes_of_busiest() < 1_000.0);
}

/// The time until a third node names a link that no client uses. Nodes have joined and left before.
fn time_to_name_idle_link(members: usize, (first, second): (usize, usize)) -> Micros {
    let mut world = running(first as u64, members - 2, members, |_| {});
    (members - 2..members).for_each(|at| world.start(at));
    world.run_for(1_000 * MS);
    assert!(world.verdict(12).health <= ClusterHealth::Exposed, "{:?}", world.verdict(12).problems);
    world.cut_both_ways(first, second);
    let time = world.poll_until(15_000 * MS, |world| world.has_problem(12, "broken_link"));
    world.run_for(1_500 * MS);
    for at in [first, second] {
        assert!(world.verdict(at).failing_slots_here > 0, "both ends learn of it");
    }
    world.cuts.clear();
    world.poll_until(2_500 * MS, |world| world.verdict(12).health <= ClusterHealth::Exposed);
    time
}

#[test]
fn every_node_names_an_idle_link_that_is_broken() {
    for pair in [(10, 14), (20, 52), (60, 16), (30, 60), (0, 32)] {
        assert!(time_to_name_idle_link(64, pair) <= 2_000 * MS, "{pair:?}");
    }
    assert!(time_to_name_idle_link(200, (20, 120)) <= 4_000 * MS);
}

#[test]
#[ignore = "takes minutes"]
fn a_thousand_nodes_name_an_idle_link() {
    // The turn has just passed the first pair.
    for pair in [(20, 130), (20, 532)] {
        let time = time_to_name_idle_link(NODES_MAX, pair);
        println!("{pair:?}: named after {} ms", time / MS);
        assert!(time <= 12_000 * MS);
    }
}

#[test]
fn a_link_that_clients_use_is_named_before_its_turn() {
    let mut world = running(2, 300, 300, |_| {});
    world.cut_both_ways(20, 160);
    world.run_for(500 * MS);
    world.node(20).0.report_suspect(node_id(160));
    world.poll_until(1_500 * MS, |world| world.has_problem(250, "broken_link"));
}

/// `flush_all` needs all primaries in one epoch, and tries for 750 ms.
#[test]
fn all_primaries_agree_on_an_epoch_while_nodes_keep_joining() {
    let mut world = running(11, 100, 130, |it| it.settings.settling_time = Time::ZERO);
    world.cut_both_ways(voters(&world)[0], 20);
    for at in 100..130 {
        world.start(at);
        world.run_for(40 * MS);
        world.run_until(750 * MS, |world| {
            let epochs = (0..100).step_by(2).filter_map(|at| world.machines[at].process.as_ref());
            epochs.map(|process| process.epoch()).collect::<BTreeSet<_>>().len() == 1
        });
    }
    assert!(newest(&world).epoch > 10);
}

#[test]
fn a_spare_that_its_primary_cannot_reach_is_chosen_once() {
    let mut world = running(3, 100, 102, |_| {});
    world.crash(21);
    for spare in [100, 101] {
        world.cut_both_ways(20, spare);
        world.start(spare);
    }
    world.run_for(8_000 * MS);
    let history: Vec<_> = world.oracle.history().collect();
    let added = history.windows(2).flat_map(|pair| {
        let [old, new] = [0, 1].map(|at| &pair[at].groups[10].replicas);
        new.difference(old)
    });
    assert_eq!(added.count(), 2, "each spare is tried once");
    assert!(world.has_problem(20, "broken_link"));
}

#[test]
fn without_a_majority_dead_nodes_are_still_named() {
    let mut world = running(4, 200, 200, |_| {});
    let dead: BTreeSet<usize> = voters(&world)[..3].iter().copied().chain(50..150).collect();
    dead.iter().for_each(|at| world.crash(*at));
    world.run_for(2_000 * MS);
    let verdict = world.verdict(160);
    let named = (0..200).filter(|at| !verdict.nodes[*at].is_working);
    assert_eq!((verdict.health, named.collect()), (ClusterHealth::Failing, dead));
}

/// No voter can tell who is dead, because their disks fail. An answer names no process.
#[test]
fn the_successor_of_a_dead_replica_does_not_hide_the_failure() {
    let mut world = running(10, 40, 40, |_| {});
    voters(&world).into_iter().for_each(|at| world.machines[at].last_sync = FOREVER);
    world.crash(21);
    world.run_for(3_000 * MS);
    world.start(21);
    for _ in 0..200 {
        assert!(world.verdict(20).failing_slots_here > 0);
        world.run_for(10 * MS);
    }
}

#[test]
fn a_partial_view_allows_no_restart_and_no_stop() {
    let mut world = running(5, 40, 40, |_| {});
    let (node, now) = world.node(20);
    assert_eq!(node.request_stop(false, now), Err(StopError::PartialView));
    assert!(world.verdict(20).restart_waits_for.is_some());
    let (node, now) = world.node(20);
    assert!(node.request_survey(SurveyScope::All, now));
    world.run_for(30 * MS);
    assert_eq!(world.verdict(20).restart_waits_for, None);
    let (node, now) = world.node(20);
    let status = status::describe(node, &[].into(), now).into_formed().expect("it has a cluster");
    assert!(status.nodes.iter().all(|member| member.load.is_some()));
    // More nodes have a problem than a voter passes on.
    (10..40).filter(|at| *at != 20).for_each(|at| world.cut_both_ways(0, at));
    world.poll_until(4_000 * MS, |world| world.has_problem(20, "partial_view"));
    world.island = [20].into();
    world.run_for(2_000 * MS);
    let (node, now) = world.node(20);
    assert!(LocalVerdict::of(node, now).is_some_and(|verdict| verdict.is_cut_off));
}

#[test]
fn a_full_list_makes_room_for_a_restarted_node() {
    let mut world = running(6, 12, 12, |topology| {
        for number in 12..entries_max(topology.format) as u16 {
            let (id, address) = (node_id(number.into()), format!("gone{number}:x").into());
            let (is_up, fields) = (false, Default::default());
            let member = Member { id, address, number, is_up, fields, ..topology.nodes[0] };
            topology.nodes.push(member);
        }
    });
    world.crash(10);
    world.start(10);
    let id = world.machines[10].id().expect("it runs");
    world.poll_until(400 * MS, |world| newest(world).is_up(id));
}

#[test]
fn one_node_too_many_says_why_it_only_forwards() {
    let mut world = running(7, NODES_MAX, NODES_MAX + 1, |_| {});
    world.start(NODES_MAX);
    world.run_for(400 * MS);
    let (node, now) = world.node(NODES_MAX);
    let reason = status::rejection(node, now).expect("the cluster is full");
    assert!(reason.contains("maximum of 1024 nodes"), "{reason}");
    assert!(newest(&world).nodes.len() == NODES_MAX && world.serves_all_slots());
}

#[test]
fn the_sixty_fifth_node_names_the_node_that_holds_the_format_back() {
    let mut world = World::new(8, options(65, 0, WithoutMajority::Serve));
    world.machines[30].program = Some(Program::new(FormatRange { oldest: 2, newest: 3 }));
    [30].into_iter().chain((0..64).filter(|at| *at != 30)).for_each(|at| world.start(at));
    world.poll_until(2_000 * MS, |it| it.oracle.newest().is_some_and(|it| it.up_count() == 64));
    world.start(64);
    world.run_for(1_000 * MS);
    let (node, now) = world.node(64);
    let reason = status::rejection(node, now).expect("the cluster is full");
    assert!(reason.contains("held back by host30:30 (format 3):"), "{reason}");
    world.crash(30);
    world.machines[30].program = None;
    world.start(30);
    world.poll_until(12_000 * MS, |world| newest(world).up_count() == 65);
}

#[test]
fn witnesses_take_the_votes_of_a_large_cluster() {
    let mut world = running(9, 254, 259, |it| it.settings.settling_time = Time::from_millis(500));
    for at in 254..259 {
        world.machines[at].is_witness = true;
        world.start(at);
    }
    world.poll_until(1_000 * MS, |world| world.has_problem(12, "busy_voters"));
    world.poll_until(5_000 * MS, |world| voters(world).iter().all(|at| *at >= 254));
    world.run_for(1_000 * MS);
    assert!(world.marked_down().is_empty() && !world.has_problem(12, "busy_voters"));
}

/// The bytes that all nodes send while a cluster is idle, and while it replaces a primary.
#[test]
fn a_small_cluster_sends_no_more_than_in_format_3() {
    for members in [10, 16] {
        let [older, newer] = [3, 4].map(|format| {
            let mut world = World::new(0, options(members, 1, WithoutMajority::Serve));
            for machine in &mut world.machines[..members] {
                let formats = FormatRange { oldest: 2, newest: format };
                machine.program = Some(Program::new(formats));
            }
            (0..members).for_each(|at| world.start(at));
            world.run_for(15_000 * MS);
            world.traffic = Some(Traffic::default());
            world.run_for(3_000 * MS);
            world.crash(world.owners(0)[0]);
            world.run_for(3_000 * MS);
            world.traffic.map_or(0, |traffic| traffic.sent_bytes.values().sum())
        });
        println!("{members} nodes: {older} bytes in format 3, {newer} in format 4");
        assert!(newer <= older);
    }
}
