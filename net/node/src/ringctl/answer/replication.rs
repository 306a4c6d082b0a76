//! The answers to `verify`, `promote`, `demote` and `replicate`.

use ringcache_monitor::units::{self, counted};
use serde_json::Value;

use super::{Answer, Background, duration, number, records, sentence, text};

pub(super) fn verify(result: &Value, background: &Background) -> Answer {
    let (other, is_equal) = (text(&result["with"]), result["equal"] == true);
    let evicted = number(&result["explained"]["evicted"]);
    let mut answer = Answer::new(match is_equal {
        true if evicted > 0 => format!("Equal, except for evictions: this node and {other}."),
        true => format!("Equal: this node and {other} have the same records."),
        false => {
            let differences = counted(number(&result["differences"]), "difference");
            format!("Different: {differences} between this node and {other}.")
        }
    });
    for (kind, count) in result["by_kind"].as_object().into_iter().flatten() {
        answer.row(kind, format!("{} {}", records(count), meaning(kind)));
    }
    if result["flushes_differ"] == true {
        answer.row("flush", "the nodes differ in their latest flush_all");
    }
    for (name, meaning) in [
        ("evicted", "missing on a node that has evicted records"),
        ("expired", "expired on one node, or about to"),
        ("changing", "rewritten during every attempt to compare"),
    ] {
        let count = number(&result["explained"][name]);
        if count > 0 {
            answer.row("tolerated", format!("{} {meaning}", counted(count, "key")));
        }
    }
    let compared = format!(
        "{} of the primary and {} of the replica in {}",
        records(&result["primary_records"]),
        units::count(number(&result["replica_records"]) as f64),
        duration(&result["seconds"])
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

pub(super) fn promote(result: &Value, background: &Background) -> Answer {
    let mode = text(&result["mode"]);
    let mut answer = Answer::new(format!("Promoted: this node is the primary, in mode {mode}."));
    if let Some(warning) = result["warning"].as_str() {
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
pub(super) fn follow(result: &Value, background: &Background) -> Answer {
    let role = text(&result["done"]);
    let mut answer = Answer::new(format!("This node is a {role}, and refuses writes."));
    answer.next_step(format!("{} shows when it has caught up", background.command("status")));
    answer
}
