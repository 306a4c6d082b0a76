//! The answers to `verify`, `promote`, `demote` and `replicate`.

use ringcache_monitor::admin::{RoleChange, VerifyResult};
use ringcache_monitor::units::{self, counted, duration};

use super::{Answer, Background, records, sentence};

pub(super) fn verify(result: &VerifyResult, background: &Background) -> Answer {
    let (other, is_equal) = (&result.with, result.equal);
    let evicted = result.explained.evicted;
    let mut answer = Answer::new(match is_equal {
        true if evicted > 0 => format!("Equal, except for evictions: this node and {other}."),
        true => format!("Equal: this node and {other} have the same records."),
        false => {
            let differences = counted(result.differences, "difference");
            format!("Different: {differences} between this node and {other}.")
        }
    });
    for (kind, count) in &result.by_kind {
        answer.row(kind, format!("{} {}", records(*count), meaning(kind)));
    }
    if result.flushes_differ {
        answer.row("flush", "the nodes differ in their latest flush_all");
    }
    for (count, meaning) in [
        (result.explained.evicted, "missing on a node that ran out of memory, so not compared"),
        (result.explained.expired, "expired on one node, or about to"),
        (result.explained.changing, "rewritten during every attempt to compare"),
    ] {
        if count > 0 {
            answer.row("tolerated", format!("{} {meaning}", counted(count, "key")));
        }
    }
    let compared = format!(
        "{} of the primary and {} of the replica in {}",
        records(result.primary_records),
        units::count(result.replica_records as f64),
        duration(result.seconds)
    );
    answer.row("compared", compared);
    if !is_equal {
        let details = background.command(&format!("--json verify --with {}", super::quoted(other)));
        answer.next_step(format!(
            "{details} has details; a replica that restarts empty copies everything again"
        ));
    }
    answer
}

fn meaning(kind: &str) -> &'static str {
    match kind {
        "missing" => "only on the primary",
        "kept" => "only on the replica",
        "older" => "with an older version on the replica",
        "newer" => "with a version that the primary never had",
        "content" => "with the same version, but another value",
        "expiry" => "with the same version, but another expiry time",
        "damaged" => "with a wrong checksum on one of the nodes",
        _ => "",
    }
}

pub(super) fn promote(result: &RoleChange, background: &Background) -> Answer {
    let mode = result.mode.as_deref().unwrap_or_default();
    let mut answer = Answer::new(format!("Promoted: this node is the primary, in mode {mode}."));
    if let Some(warning) = &result.warning {
        answer.line(format!("Warning: {}", sentence(warning)));
    }
    if mode != "async" {
        answer.line("Warning: In this mode, writes fail until enough replicas follow this node.");
    }
    answer.next_step(format!(
        "send the clients here, and run `ringctl replicate` on the other replicas; {} shows the \
         port to name",
        background.command("status")
    ));
    answer
}

/// The answer to `demote` and `replicate`.
pub(super) fn follow(result: &RoleChange, background: &Background) -> Answer {
    let role = &result.done;
    let mut answer = Answer::new(format!("This node is a {role}, and refuses writes."));
    answer.next_step(format!("{} shows when it has caught up", background.command("status")));
    answer
}
