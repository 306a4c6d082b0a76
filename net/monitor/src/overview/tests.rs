//! Tests of the whole path from the readings of nodes to the overview.

use super::*;
use crate::history::ChartPeriod;
use crate::layout::{MoveProgress, OwnedSlots, SlotMove};
use crate::report::{NodeReading, NodeRecorder};

const START: u64 = 1_800_000_000_000;

/// The primaries a and c, with the replicas b and d.
fn cluster() -> ClusterLayout {
    let members = (0..).zip(["a", "b", "c", "d"]).map(|(id, address)| MemberLayout {
        id,
        address: address.to_owned(),
        role: if id % 2 == 0 { ShownRole::Primary } else { ShownRole::Replica },
        group: Some(id as u16 / 2),
        is_up: true,
        is_in_sync: id % 2 == 1,
        ..MemberLayout::default()
    });
    let ranges = [(0, 100, 0), (100, 8092, 0), (8192, 8192, 1)];
    let ranges =
        ranges.map(|(first, count, group)| OwnedSlots { first, count, group: Some(group) });
    ClusterLayout {
        has_majority: true,
        replicas: 1,
        members: members.collect(),
        ranges: ranges.into(),
        ..ClusterLayout::default()
    }
}

fn moving(progress: Option<MoveProgress>) -> ClusterLayout {
    let moves = vec![SlotMove { number: 7, first: 0, count: 100, from: 0, to: 1, progress }];
    ClusterLayout { moves, ..cluster() }
}

fn changes(before: &ClusterLayout, after: &ClusterLayout) -> Vec<Notice> {
    crate::events::changes(before, after)
        .into_iter()
        .map(|event| event.kind.1.notice(event.text))
        .collect()
}

#[test]
fn a_loss_is_no_failover_even_if_topologies_are_skipped() {
    let mut after = cluster();
    (after.members[0].id, after.members[1].is_up) = (9, false);
    let all = texts(&changes(&cluster(), &after)).join(" ");
    assert!(all.contains("Group 0 was lost") && !all.contains("Failover"), "{all}");
    after.members[0].resumed = Some(0);
    assert_eq!(
        texts(&changes(&cluster(), &after)),
        ["a restarted with its records.", "b went down."]
    );
}

fn failed_over() -> ClusterLayout {
    let mut after = cluster();
    (after.members[0].role, after.members[0].is_up) = (ShownRole::Replica, false);
    (after.members[1].role, after.members[1].is_in_sync) = (ShownRole::Primary, false);
    after
}

fn texts(notices: &[Notice]) -> Vec<&str> {
    notices.iter().map(|notice| notice.text.as_str()).collect()
}

/// The report of a node that has had 100 hits per second since `start`.
fn busy(start: u64, seconds: u64) -> Result<MonitorReport, String> {
    let mut recorder = NodeRecorder::new(NodeReading::default(), start);
    let now = start + seconds * 1000;
    recorder.record(NodeReading { hits: seconds * 100, ..NodeReading::default() }, now);
    Ok(MonitorReport::decode(&recorder.report(u32::MAX, now).encode()).expect("as encoded"))
}

#[test]
fn a_failover_differs_from_a_planned_change() {
    let mut after = failed_over();
    let expected = ["a went down.", "Failover: b took over group 0 from a."];
    assert_eq!(texts(&changes(&cluster(), &after)), expected);
    let mut early = failed_over();
    (early.members[0].is_in_sync, early.members[0].has_failed) = (true, true);
    assert_eq!(texts(&changes(&cluster(), &early)), expected);
    (after.members[0].is_up, after.members[0].is_in_sync) = (true, true);
    assert_eq!(changes(&cluster(), &after)[1].text, "b took over group 0 from a, as planned.");
}

#[test]
fn primaries_of_earlier_releases_leave_staleness_unknown() {
    let warns = |outdated: u64, after: &ClusterLayout| {
        let mut before = cluster();
        before.record.outdated.insert(outdated);
        let events = crate::events::changes(&before, after);
        events.iter().any(|event| event.kind.0 == "staleness_unknown")
    };
    assert!(warns(0, &failed_over()));
    assert!(!warns(2, &failed_over()), "the failed primary rewinds");
    let mut returned = cluster();
    assert!(!warns(2, &returned));
    returned.record.listed.insert(1);
    assert!(warns(2, &returned));
    assert!(!warns(3, &returned), "a replica counts no commands");
}

#[test]
fn slots_move_or_stay_or_are_lost() {
    let owned_by = |group| {
        let mut after = cluster();
        after.ranges[0].group = group;
        after
    };
    for (before, after, text) in [
        (cluster(), moving(None), "A move of 100 slots from group 0 to group 1 began."),
        (moving(None), cluster(), "A move of 100 slots from group 0 to group 1 was cancelled."),
        (moving(None), owned_by(Some(1)), "100 slots moved from group 0 to group 1."),
        (cluster(), owned_by(None), "Group 0 was lost, with the records of 100 slots."),
    ] {
        assert_eq!(texts(&changes(&before, &after)), [text]);
    }
}

#[test]
fn an_episode_of_refused_writes_is_one_event() {
    let mut recorder = NodeRecorder::new(NodeReading::default(), START);
    for second in 1..=60 {
        let reading = NodeReading { writes_refused: second.min(30), ..NodeReading::default() };
        recorder.record(reading, START + second * 1000);
        let report = recorder.report(u32::MAX, START + second * 1000);
        assert_eq!((report.own_events.len(), report.problems.len()), (2, usize::from(second < 40)));
    }
}

#[test]
fn charts_survive_wrong_clocks_late_reports_and_failures() {
    let mut reports = CollectedReports::default();
    let reads =
        |reports: &CollectedReports| reports.charts(&ChartQuery::default()).values["reads"].clone();
    reports.add("b", busy(START - 86_400_000, 1), START + 1000);
    reports.add("b", busy(START - 86_400_000, 2), START + 2000);
    reports.add("a", busy(START, 3), START + 3000);
    assert_eq!(reads(&reports), [200.0, 200.0].map(Some));
    reports.add("b", Err("timeout".to_owned()), START + 3000);
    assert_eq!(reads(&reports), [200.0, 200.0, 100.0].map(Some));
    let overview = reports.overview("a", Some(cluster()), None, &ChartQuery::default());
    assert_eq!(
        texts(&overview.problems),
        ["b sends no figures: timeout. Advice: run `ringctl status` on that node."]
    );
    assert_eq!(overview.events.len(), 2, "each node has started once");
}

#[test]
fn a_new_node_shows_what_only_others_know() {
    let mut old = NodeRecorder::new(NodeReading::default(), START);
    old.record_layout(cluster(), START);
    old.record_layout(failed_over(), START + 1000);
    let progress = MoveProgress::new(100, 1000, 2.0);
    let report =
        MonitorReport { moves: moving(Some(progress)).moves, ..old.report(9, START + 9000) };
    let mut reports = CollectedReports::default();
    reports.add("b", Ok(report), START + 9000);
    reports.add("a", busy(START + 8000, 1), START + 9000);
    let text = reports
        .overview("a", Some(moving(None)), None, &ChartQuery::default())
        .lines(100)
        .join("\n");
    assert!(text.contains("Failover: b") && text.contains("10 %, 50 B/s, 18 s left"), "{text}");
}

#[test]
fn records_count_once_during_a_move() {
    let records = |layout, [source, target]: [(u64, Option<f64>); 2]| {
        let mut reports = CollectedReports::default();
        for (address, (records, records_per_slot)) in [("a", source), ("b", source), ("c", target)]
        {
            let facts = NodeSummary { records, ..NodeSummary::default() };
            let report = MonitorReport { facts, records_per_slot, ..MonitorReport::default() };
            reports.add(address, Ok(report), START);
        }
        reports.overview("a", Some(layout), None, &ChartQuery::default()).records
    };
    let mut moved = cluster();
    moved.ranges[0].group = Some(1);
    for layout in [moving(None), moved] {
        assert_eq!(records(layout, [(81_920, Some(10.0)), (82_920, Some(10.0))]), 163_840);
    }
    assert_eq!(records(cluster(), [(5, None), (7, None)]), 12, "older nodes");
}

#[test]
fn prefixes_are_summed_over_the_nodes_unless_keys_are_hidden() {
    let mut reports = CollectedReports::default();
    for (address, keys, own) in [("a", Some(vec![]), "x:"), ("c", None, "y:")] {
        let mut report = MonitorReport::default();
        report.hot.keys = keys;
        report.hot.prefixes = vec![(own.to_owned(), 5), ("user:".to_owned(), 3)];
        reports.add(address, Ok(report), START);
    }
    let seen_by = |node| reports.overview(node, None, None, &ChartQuery::default()).hot_prefixes;
    let rows = seen_by("a").expect("it shows keys");
    let rows: Vec<_> = rows.iter().map(|row| (&*row.name, row.requests_per_second)).collect();
    assert_eq!(rows, [("user:", 6), ("x:", 5), ("y:", 5)]);
    assert!(seen_by("c").is_none());
}

#[test]
fn each_problem_of_a_node_names_a_command() {
    let mut recorder = NodeRecorder::new(NodeReading::default(), START);
    let reading = NodeReading {
        writes_refused: 1,
        writes_in_doubt: 1,
        store_no_memory: 1,
        forward_errors: 1,
        rejected_connections: 1,
        damaged_records: 1,
        differing_moves: 1,
        facts: NodeSummary { unready: Some("it stops".to_owned()), ..NodeSummary::default() },
        ..NodeReading::default()
    };
    recorder.record(reading, START + 1000);
    let mut reports = CollectedReports::default();
    reports.add("a", Ok(recorder.report(9, START + 1000)), START + 1000);
    let problems = reports.overview("a", None, None, &ChartQuery::default()).problems;
    let commands = texts(&problems).into_iter().filter(|text| text.matches('`').count() == 2);
    assert_eq!((commands.count(), problems.len()), (8, 8), "{problems:?}");
}

#[test]
fn the_hour_of_many_nodes_stays_small() {
    let mut reports = CollectedReports::default();
    let report = busy(START, 4000);
    (0..200)
        .for_each(|node| reports.add(&node.to_string(), report.clone(), START + 4_000_000 + node));
    let query = ChartQuery { period: ChartPeriod::Hour, ..ChartQuery::default() };
    let overview = reports.overview("199", Some(cluster()), None, &query);
    assert_eq!((reports.0.len(), overview.charts.times.len()), (128, 360));
    assert!(overview.encode().len() < 50_000);
}

#[test]
fn lines_fit_any_terminal_and_keys_cannot_control_it() {
    let mut report = busy(START, 500).expect("a report");
    report.hot.keys = Some(vec![("\x1b]0;title\x07".repeat(20), 5)]);
    let mut reports = CollectedReports::default();
    reports.add("a", Ok(report), START + 500_000);
    let overview = reports.overview("a", Some(moving(None)), None, &ChartQuery::default());
    for width in 1..200 {
        for line in overview.lines(width) {
            assert!(
                console::measure_text_width(&line) <= width && !line.contains('\x07'),
                "{line}"
            );
        }
    }
}

/// Goal: without a majority the topology has a dead primary as up, and the page must not.
#[test]
fn the_verdict_is_the_only_opinion_on_the_cluster() {
    let mut layout = ClusterLayout { has_majority: false, ..cluster() };
    layout.members[0].condition = MemberCondition::Down;
    (layout.members[1].is_in_sync, layout.members[1].zone) = (false, Some("west".to_owned()));
    let verdict = ShownVerdict {
        health: "failing".to_owned(),
        summary: "Half of the keys fail.".to_owned(),
        problems: vec![(Severity::Critical, "No majority.".to_owned())],
        ..ShownVerdict::default()
    };
    let reports = CollectedReports::default();
    let overview = reports.overview("c", Some(layout), Some(verdict), &ChartQuery::default());
    assert_eq!(texts(&overview.problems), ["No majority."]);
    assert_eq!(overview.nodes[0].state.text, "down");
    let text = overview.lines(100).join("\n");
    assert!(text.contains("Failing: Half of the keys fail.") && text.contains("west"), "{text}");
}

#[test]
fn locks_are_counted_without_their_copies() {
    let mut reports = CollectedReports::default();
    for (address, locks) in [("a", 2), ("b", 2), ("c", 5), ("d", 4)] {
        let facts = NodeSummary { locks, ..NodeSummary::default() };
        reports.add(address, Ok(MonitorReport { facts, ..MonitorReport::default() }), START);
    }
    let text = |quiet_slots| {
        let layout = ClusterLayout { quiet_slots, ..cluster() };
        reports.overview("b", Some(layout), None, &ChartQuery::default()).lines(100).join("\n")
    };
    assert!(text(Some(100)).contains("Locks: 7 held, 100 slots quiet"), "{}", text(Some(100)));
    assert!(!text(None).contains("Locks"));
}
