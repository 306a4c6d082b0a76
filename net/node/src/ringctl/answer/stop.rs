//! The answer to `cluster stop`.

use ringcache_monitor::admin::{SaveOutcome, StopSummary, StoppedNode};

use super::{Answer, Background};

pub(super) fn describe(summary: &StopSummary, background: &Background) -> Answer {
    let (is_complete, nodes) = (summary.is_complete, &summary.nodes);
    let saved = |node: &StoppedNode| match node.outcome {
        SaveOutcome::Saved { records } => Some(records),
        _ => None,
    };
    let primaries = || nodes.iter().filter(|node| node.is_primary);
    let records: u64 = primaries().filter_map(saved).sum();
    let mut answer = Answer::new(match primaries().filter(|it| saved(it).is_none()).count() {
        _ if !is_complete => "Not all nodes have stopped with their records.".to_owned(),
        0 => format!("Stopped the cluster, and saved {records} records."),
        lost => format!(
            "Stopped the cluster, and saved {records} records, but none of {lost} of {} primaries.",
            primaries().count()
        ),
    });
    for StoppedNode { address, outcome, .. } in nodes {
        match outcome {
            SaveOutcome::Saved { .. } => {}
            SaveOutcome::Skipped { reason } => answer.row(address, format!("not saved: {reason}")),
            SaveOutcome::Failed { reason } => answer.row(address, format!("failed: {reason}")),
            SaveOutcome::Unknown { reason } => answer.row(address, format!("unknown: {reason}")),
            SaveOutcome::Other => answer.row(address, "an outcome that only a newer ringctl knows"),
        }
    }
    let wait = background.command("cluster wait");
    let first = if is_complete { "" } else { "read the logs of these nodes, then " };
    answer.next_step(format!("{first}start all nodes as usual, and run {wait}"));
    answer
}
