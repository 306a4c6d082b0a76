//! Goal: a group is evicted if its clients have lost invalidations, and for no other traffic.

use std::collections::BTreeMap;
use std::ops::Range;

use super::*;
use crate::staleness::CommandCounts;
use crate::topology::Settings;
use crate::{ClusterId, Founder, VoterId, first_topology, settings};

/// The listed node is away between these seconds.
const OUTAGE: Range<f64> = 60.0..68.0;
const STEP: Duration = Duration::from_millis(50);

/// Three groups with a replica each. The first three nodes are listed.
fn cluster() -> Topology {
    let founder = |node: u64| Founder {
        node: NodeId(node),
        voter: VoterId(node),
        address: format!("host{node}:1").into(),
        client_port: 2,
        is_witness: false,
    };
    let mut settings = Settings { replicas: 1, ..Settings::default() };
    settings::set_client_hashing(&mut settings, "gomemcache", "host1:2,host2:2,host3:2").unwrap();
    first_topology(ClusterId(1), &Vec::from_iter((1..=6).map(founder)), settings)
}

/// Whether the replica of the first group evicts it. `rates` has the commands per second of that
/// group and of each other one, of which `share` are invalidations. A fourth rate is that of the
/// reads from the hot-key cache of the second group's primary, and a fifth that of the commands
/// that fail there. A sixth number is that of the commands that wait there.
fn evicts<const N: usize>(share: f64, rates: impl Fn(f64) -> [f64; N]) -> bool {
    evicts_despite(Trouble::None, share, rates)
}

fn evicts_despite<const N: usize>(
    trouble: Trouble,
    share: f64,
    rates: impl Fn(f64) -> [f64; N],
) -> bool {
    let after_restart = evicts_with((trouble, Sequel::Restart), share, &rates);
    assert_eq!(evicts_with((trouble, Sequel::Return), share, &rates), after_restart);
    after_restart
}

/// What else goes wrong during the outage.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    None,
    /// The replica takes over only at this second.
    NoQuorumUntil(f64),
    /// The replica hears no node of another group from this second until after the outage.
    OthersSilentFrom(f64),
    /// The primary of the third group is away too, and the replica takes over only at the end.
    DoubleFailure,
    /// The outage begins only at this second. There is no quorum until its end, so the topology
    /// never marks a node as down.
    NoQuorumFrom(f64),
    /// The same, and the primary of the third group is away too.
    DoubleFailureFrom(f64),
}

impl Trouble {
    fn outage(self) -> Range<f64> {
        match self {
            Self::NoQuorumFrom(start) | Self::DoubleFailureFrom(start) => start..OUTAGE.end,
            _ => OUTAGE,
        }
    }

    /// The indexes of the groups whose listed nodes are away.
    fn failed_groups(self) -> &'static [usize] {
        match self {
            Self::DoubleFailure | Self::DoubleFailureFrom(_) => &[0, 2],
            _ => &[0],
        }
    }

    fn has_quorum(self, second: f64) -> bool {
        match self {
            Self::NoQuorumUntil(end) => second >= end,
            Self::DoubleFailure => second >= OUTAGE.end - 0.1,
            Self::NoQuorumFrom(_) | Self::DoubleFailureFrom(_) => second >= OUTAGE.end,
            Self::None | Self::OthersSilentFrom(_) => true,
        }
    }

    fn silences_others(self, second: f64) -> bool {
        matches!(self, Self::OthersSilentFrom(start) if (start..OUTAGE.end + 1.0).contains(&second))
    }
}

/// The heartbeat of a node with these numbers of executed, cached, failed and waiting commands.
fn heartbeat([commands, cached, failed, waiting]: [f64; 4], share: f64) -> HeartbeatFields {
    let mut fields = HeartbeatFields::default();
    fields.set_command_counts(CommandCounts {
        commands: commands as u64,
        invalidations: (commands * share) as u64,
        cached: cached as u64,
        failed: failed as u64,
        waiting: waiting as u64,
        ..CommandCounts::default()
    });
    fields
}

/// How the outage ends.
#[derive(Clone, Copy, PartialEq)]
enum Sequel {
    /// A new process has the listed address.
    Restart,
    /// The same process returns.
    Return,
    /// It returns, and the replica fails at this second. The result is then for the listed node,
    /// which takes over again.
    InterimFails(f64),
}

fn evicts_with<const N: usize>(
    conditions: (Trouble, Sequel),
    share: f64,
    rates: impl Fn(f64) -> [f64; N],
) -> bool {
    eviction_second(conditions, share, rates).is_some()
}

/// What the topology says about the outage.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Stage {
    Down,
    Back,
    InterimDown,
}

/// Returns `None` until the topology first changes. A failure is noticed after half a second.
fn stage_at(second: f64, (trouble, sequel): (Trouble, Sequel)) -> Option<Stage> {
    match sequel {
        _ if second < trouble.outage().start + 0.5 || !trouble.has_quorum(second) => None,
        _ if second < OUTAGE.end => Some(Stage::Down),
        Sequel::InterimFails(at) if second >= at + 0.5 => Some(Stage::InterimDown),
        _ => Some(Stage::Back),
    }
}

fn topology_in(stage: Stage, (trouble, sequel): (Trouble, Sequel)) -> Topology {
    let mut topology = cluster();
    let is_back = stage >= Stage::Back;
    // After a long double failure, only the watched group's node changes.
    let changed = if trouble == Trouble::DoubleFailure { &[0] } else { trouble.failed_groups() };
    for index in changed {
        let group = &mut topology.groups[*index];
        let listed = topology.nodes.iter_mut().find(|node| node.id == group.primary).unwrap();
        listed.is_up = is_back;
        if is_back && sequel == Sequel::Restart {
            listed.id = NodeId(7 + *index as u64);
        }
        group.primary = *group.replicas.first().unwrap();
        group.replicas = [listed.id].into();
    }
    topology.nodes.sort_by_key(|node| node.id);
    if stage == Stage::InterimDown {
        let group = &mut topology.groups[0];
        let interim = std::mem::replace(&mut group.primary, *group.replicas.first().unwrap());
        group.replicas = [interim].into();
        topology.nodes.iter_mut().find(|node| node.id == interim).unwrap().is_up = false;
    }
    topology
}

fn eviction_second<const N: usize>(
    (trouble, sequel): (Trouble, Sequel),
    share: f64,
    rates: impl Fn(f64) -> [f64; N],
) -> Option<f64> {
    let mut topology = cluster();
    let listing = ServerListing::of(&topology.settings.fields);
    let away =
        Vec::from_iter(trouble.failed_groups().iter().map(|at| topology.groups[*at].primary));
    let interim = *topology.groups[0].replicas.first().unwrap();
    let me = if matches!(sequel, Sequel::InterimFails(_)) { away[0] } else { interim };
    let mut absence = Absence::default();
    let mut executed = BTreeMap::<NodeId, f64>::new();
    let mut heard = BTreeMap::<NodeId, f64>::new();
    let mut cached = 0.0;
    let mut failed = 0.0;
    let mut stage = None;
    absence.learn(me, &topology, listing.as_ref(), Time::ZERO);
    for step in 1..1600 {
        let now = STEP * step;
        let second = now.as_secs_f64();
        let former = std::mem::replace(&mut stage, stage_at(second, (trouble, sequel)));
        if let Some(stage) = stage.filter(|_| stage != former) {
            topology = topology_in(stage, (trouble, sequel));
            absence.learn(me, &topology, listing.as_ref(), now);
        }
        for (group, rate) in topology.groups.iter().zip(rates(second)) {
            *executed.entry(group.primary).or_default() += rate * STEP.as_secs_f64();
        }
        cached += rates(second).get(3).unwrap_or(&0.0) * STEP.as_secs_f64();
        failed += rates(second).get(4).unwrap_or(&0.0) * STEP.as_secs_f64();
        let waiting = *rates(second).get(5).unwrap_or(&0.0);
        let is_away = (trouble.outage().start + 0.5..OUTAGE.end).contains(&second);
        let is_heard = |node| match away.contains(&node) {
            true => !is_away || node == me,
            false => !trouble.silences_others(second) || node == interim,
        };
        // Other nodes send their counts in every third heartbeat.
        let sends = |node| node == me || step % 6 == 0 && is_heard(node);
        heard.extend(executed.iter().filter(|(node, _)| sends(**node)));
        let heartbeats = Vec::from_iter(topology.nodes.iter().map(|node| {
            let commands = heard.get(&node.id).copied().unwrap_or_default();
            let counts = match node.id == topology.groups[1].primary {
                true => [commands, cached, failed, waiting],
                false => [commands, 0.0, 0.0, 0.0],
            };
            (node.id, heartbeat(counts, share))
        }));
        let fields = heartbeats.iter().map(|(node, fields)| (*node, fields));
        absence.sample(me, &topology, fields, is_heard, now);
        if absence.has_stale_records(now) {
            assert!(second >= OUTAGE.end, "nobody can read the records yet");
            return Some(second);
        }
    }
    None
}

/// Equal rates, of which the first group gets `factor(seconds since the outage began)`.
fn scaled(rate: f64, factor: impl Fn(f64) -> f64) -> impl Fn(f64) -> [f64; 3] {
    move |second| {
        let own = if second < OUTAGE.start { 1.0 } else { factor(second - OUTAGE.start) };
        [rate * own, rate, rate]
    }
}

fn lost_for(seconds: f64) -> impl Fn(f64) -> f64 {
    move |since| if since < seconds { 0.0 } else { 1.0 }
}

/// Clients wait for a timeout of `seconds`, and then send the missing commands within one second.
fn repeated_after(seconds: f64) -> impl Fn(f64) -> f64 {
    move |since| match since - seconds {
        ..0.0 => 0.0,
        ..1.0 => 1.0 + seconds,
        _ => 1.0,
    }
}

#[test]
fn a_job_just_before_the_outage_hides_no_lost_invalidations() {
    for tenths in 2..20 {
        let job_end = OUTAGE.start - f64::from(tenths) / 10.0;
        let steady = scaled(30.0, lost_for(10.0));
        let rates = |second| {
            let job = |at| if (job_end - 0.3..job_end).contains(&at) { 10_000.0 } else { 0.0 };
            // The counts of the other groups arrive later.
            let [own, other, _] = steady(second);
            [own + job(second + 0.3), other + job(second), other + job(second)]
        };
        assert!(evicts(0.05, rates), "the job ends at {job_end}");
    }
}

/// The seconds from 6 before the outage until 2 after its start, in tenths.
fn seconds_around_the_failure() -> impl Iterator<Item = f64> {
    (-60..20).map(|tenths| OUTAGE.start + f64::from(tenths) / 10.0)
}

#[test]
fn a_load_that_begins_around_the_failure_hides_no_lost_invalidations() {
    for (start, earlier) in seconds_around_the_failure().flat_map(|at| [(at, 0.0), (at, 0.5)]) {
        let load = scaled(300.0, lost_for(10.0));
        let rates = |second| if second < start { [earlier; 3] } else { load(second) };
        assert!(evicts(0.05, rates), "{earlier} commands per second until {start} s");
    }
}

#[test]
fn former_hot_keys_of_other_groups_hide_no_lost_invalidations() {
    let load = scaled(50.0, lost_for(10.0));
    let rates = |second| if second < 55.0 { [50.0, 9000.0, 9000.0] } else { load(second) };
    assert!(evicts(0.05, rates));
}

#[test]
fn a_late_failover_hides_no_lost_invalidations() {
    for start in seconds_around_the_failure().step_by(5) {
        let load = scaled(300.0, lost_for(8.0));
        let rates = |second| if second < start { [0.0; 3] } else { load(second) };
        for end in [61.5, 63.0, 64.5, 67.9] {
            let trouble = Trouble::NoQuorumUntil(end);
            assert!(evicts_despite(trouble, 0.05, rates), "a load from {start} s, quorum at {end}");
        }
    }
}

#[test]
fn clients_that_wait_for_a_late_failover_hide_no_invalidations_that_they_lost_before() {
    let rates = |second| match second - OUTAGE.start {
        0.0..2.0 => [0.0, 300.0, 300.0],
        2.0..8.0 => [0.0; 3],
        _ => [300.0; 3],
    };
    for end in [63.0, 63.5, 66.0] {
        assert!(evicts_despite(Trouble::NoQuorumUntil(end), 0.05, rates), "quorum at {end} s");
    }
}

#[test]
fn a_group_that_was_away_too_hides_no_lost_invalidations() {
    for start in [0.0, 59.0, 62.0, 65.0] {
        let rates = |second| match second {
            _ if second < start => [0.0; 3],
            _ if OUTAGE.contains(&second) => [0.0, 300.0, 0.0],
            _ => [300.0; 3],
        };
        assert!(evicts_despite(Trouble::DoubleFailure, 0.05, rates), "a load from {start} s");
    }
}

#[test]
fn final_evidence_evicts_the_group_as_soon_as_the_replica_takes_over() {
    let conditions = (Trouble::NoQuorumUntil(OUTAGE.end - 0.1), Sequel::Restart);
    let second = eviction_second(conditions, 0.05, scaled(300.0, lost_for(8.0)));
    assert_eq!(second, Some(OUTAGE.end));
}

/// The seconds at which failures begin that last for 1 to 3 s.
fn starts_of_brief_failures() -> impl Iterator<Item = f64> {
    (10..=30).step_by(2).map(|tenths| OUTAGE.end - f64::from(tenths) / 10.0)
}

#[test]
fn a_brief_double_failure_evicts_the_group_before_its_clients_return() {
    for start in starts_of_brief_failures() {
        let clients_return = OUTAGE.end.max(start + 2.0);
        let rates = |second| match (start..clients_return).contains(&second) {
            true => [0.0, 300.0, 0.0],
            false => [300.0; 3],
        };
        let conditions = (Trouble::DoubleFailureFrom(start), Sequel::Restart);
        let second = eviction_second(conditions, 0.05, rates);
        assert!(second.is_some_and(|second| second <= clients_return), "{start}: {second:?}");
    }
}

#[test]
fn commands_that_wait_at_other_nodes_for_a_late_failover_are_not_missing() {
    const WAIT_MAX: f64 = 1.5;
    for start in starts_of_brief_failures().chain([OUTAGE.start]) {
        let waiting_at = |second: f64| 300.0 * (second - start).min(WAIT_MAX);
        let rates = |second| match second {
            _ if (start..OUTAGE.end).contains(&second) => {
                let failing = if second >= start + WAIT_MAX { 300.0 } else { 0.0 };
                [0.0, 300.0, 300.0, 0.0, failing, waiting_at(second)]
            }
            // They are executed within a quarter of a second.
            _ if (OUTAGE.end..OUTAGE.end + 0.25).contains(&second) => {
                [300.0 + 4.0 * waiting_at(OUTAGE.end), 300.0, 300.0, 0.0, 0.0, 0.0]
            }
            _ => [300.0, 300.0, 300.0, 0.0, 0.0, 0.0],
        };
        let conditions = (Trouble::NoQuorumFrom(start), Sequel::Restart);
        assert!(!evicts_with(conditions, 0.05, rates), "a failure at {start} s");
    }
}

#[test]
fn a_health_check_of_another_group_hides_no_lost_invalidations_of_a_later_load() {
    for (start, checks) in [59.9, 62.0, 65.0].into_iter().flat_map(|at| [(at, 0.2), (at, 20.0)]) {
        let load = scaled(300.0, lost_for(10.0));
        let rates = |second| if second < start { [0.0, checks, 0.0] } else { load(second) };
        assert!(evicts(0.05, rates), "{checks} checks per second until {start} s");
    }
}

#[test]
fn commands_that_fail_at_other_nodes_before_a_late_failover_are_not_missing() {
    for end in [63.0, 64.5, 67.9] {
        let rates = |second| match (OUTAGE.start..end).contains(&second) {
            true => [0.0, 300.0, 300.0, 0.0, 300.0],
            false => [300.0, 300.0, 300.0, 0.0, 0.0],
        };
        assert!(!evicts_despite(Trouble::NoQuorumUntil(end), 0.05, rates), "quorum at {end} s");
    }
}

#[test]
fn evidence_outlasts_the_silence_of_the_other_groups() {
    for start in [62.5, 64.0, 67.5] {
        let trouble = Trouble::OthersSilentFrom(start);
        assert!(evicts_despite(trouble, 0.05, scaled(300.0, lost_for(8.0))), "from {start} s");
        assert!(!evicts_despite(trouble, 0.05, scaled(300.0, repeated_after(3.0))), "from {start}");
    }
}

#[test]
fn lost_invalidations_evict_the_group() {
    for rate in [30.0, 300.0, 300_000.0] {
        assert!(evicts(0.05, scaled(rate, lost_for(10.0))), "{rate}");
    }
    for left in [0.3, 0.4] {
        assert!(evicts(0.05, scaled(300.0, |since| if since < 10.0 { left } else { 1.0 })));
    }
}

#[test]
fn clients_that_turn_to_another_node_do_not() {
    assert!(!evicts(0.05, scaled(300.0, lost_for(0.6))));
    assert!(!evicts(0.05, scaled(300.0, repeated_after(2.0))));
    let all_wait = |second| [if (60.0..62.0).contains(&second) { 0.0 } else { 300.0 }; 3];
    assert!(!evicts(0.05, all_wait));
}

#[test]
fn reads_from_hot_key_caches_count_as_far_as_they_rise() {
    for usual in [0.0, 900.0] {
        let outage = |own, cached| {
            move |second| match OUTAGE.contains(&second) {
                true => [own, 300.0, 300.0, usual + cached],
                false => [300.0, 300.0, 300.0, usual],
            }
        };
        assert!(!evicts(0.05, outage(50.0, 250.0)), "{usual}");
        assert!(evicts(0.05, outage(0.0, 0.0)), "{usual}");
    }
}

#[test]
fn a_burst_that_reached_the_group_earlier_is_no_evidence() {
    for tenths in 6..30 {
        let start = OUTAGE.start + f64::from(tenths) / 10.0;
        let rates = |second| match second {
            ..55.0 => [9000.0; 3],
            _ if (start..start + 0.2).contains(&second) => [6000.0, 11_000.0, 11_000.0],
            _ => [0.0; 3],
        };
        assert!(!evicts(0.05, rates), "a burst at {start}");
    }
}

#[test]
fn a_second_failover_is_no_evidence_but_keeps_that_of_the_first() {
    let sequel = (Trouble::None, Sequel::InterimFails(OUTAGE.end + 1.0));
    let waits = |since| if (9.0..10.5).contains(&since) { 0.0 } else { 1.0 };
    assert!(!evicts_with(sequel, 0.05, scaled(300.0, waits)));
    assert!(evicts_with(sequel, 0.05, scaled(300.0, lost_for(10.0))));
}

#[test]
fn a_cache_without_invalidations_keeps_its_records() {
    assert!(!evicts(0.0, scaled(300.0, lost_for(10.0))));
}

#[test]
fn changes_of_the_load_are_no_evidence() {
    assert!(!evicts(0.05, |_| [0.0; 3]), "an idle cluster");
    assert!(!evicts(0.05, scaled(2.0, lost_for(10.0))), "a nearly idle one");
    for end in [61.0, 66.85, 68.35, 69.55] {
        let short_job = |second| [if (59.0..end).contains(&second) { 9000.0 } else { 0.0 }; 3];
        assert!(!evicts(0.05, short_job), "a job until {end} s");
    }
    for change in [59.0, 61.0, 64.0, 68.5] {
        let changing = |before: [f64; 3], after| move |at| if at < change { before } else { after };
        for (what, before, after) in [
            ("a job ends", [9000.0; 3], [50.0; 3]),
            ("a job ends in an idle cluster", [9000.0; 3], [0.0; 3]),
            ("a hot key ends", [9000.0, 50.0, 50.0], [50.0; 3]),
            ("a hot key begins elsewhere", [50.0; 3], [50.0, 9000.0, 50.0]),
            ("only a hot key elsewhere", [0.0; 3], [0.0, 9000.0, 0.0]),
            ("an uneven load", [20.0, 900.0, 900.0], [20.0, 900.0, 900.0]),
            ("an uneven load falls", [200.0, 9000.0, 9000.0], [20.0, 900.0, 900.0]),
        ] {
            assert!(!evicts(0.05, changing(before, after)), "{what} after {change} s");
        }
    }
}

#[test]
fn an_uneven_load_that_has_paused_is_no_evidence() {
    for end in [59.0, 61.0, 64.0] {
        let rates =
            |second| if (50.0..end).contains(&second) { [0.0; 3] } else { [20.0, 900.0, 900.0] };
        assert!(!evicts(0.05, rates), "a pause until {end} s");
    }
}
