//! The results of `ringctl cluster` as text for people.

use std::iter::once;

use console::{Alignment, measure_text_width, pad_str};
use ringcache_cluster::limits::SLOTS;
use ringcache_monitor::key_text::printable;
use serde_json::Value;

use crate::keys;

/// Formats a status, a plan or a list of hot keys. Returns `None` for other results.
pub fn table(result: &Value) -> Option<String> {
    let paragraphs = if result["groups"].is_array() {
        status(result)
    } else if result["verdict"].is_object() {
        let waits_for = result["waits_for"].as_str().map(|it| format!("{:<24} {it}", "waits_for"));
        verdict(&result["verdict"]).into_iter().chain(waits_for.as_deref().map(printable)).collect()
    } else if result["moves"].is_array() {
        let (details, summary) = plan(result);
        [details, summary].concat()
    } else if result["keys"].is_array() {
        hot(result)
    } else {
        return None;
    };
    Some(join(paragraphs))
}

/// Formats the result of `--dry-run` for a terminal.
pub fn plan_with_summary_first(result: &Value) -> String {
    let (details, summary) = plan(result);
    join([summary, details].concat())
}

fn join(paragraphs: Vec<String>) -> String {
    let paragraphs: Vec<_> = paragraphs.into_iter().filter(|text| !text.is_empty()).collect();
    paragraphs.join("\n\n") + "\n"
}

/// Describes a status that allows a restart.
pub fn end_of_wait(status: &Value) -> String {
    let mut costs = items(&status["verdict"]["next_failures"]);
    let is_lossy = costs.any(|cost| cost["unit"] == "node" && cost["lost_slots"] != 0);
    let warning = " Without replicas it loses its records, unless you drain it first, or it has -e \
                   and gets SIGUSR1.";
    format!("The next node may be restarted.{}\n", if is_lossy { warning } else { "" })
}

/// Other nodes choose their addresses and zones, so any text may have control characters.
fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => printable(text),
        other => printable(&other.to_string()),
    }
}

fn megabytes(bytes: &Value) -> String {
    bytes.as_f64().map_or("-".to_owned(), |bytes| format!("{:.1}", bytes / 1e6))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Aligns the rows below their titles, numbers to the right. Without rows, the text is empty.
pub fn columns<const N: usize>(
    titles: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<_> = once(titles.map(str::to_owned)).chain(rows).collect();
    let mut lines = vec![String::new(); rows.len()];
    for column in 0..N {
        let cells = || rows.iter().map(|row| &row[column]);
        let width = cells().map(|cell| measure_text_width(cell)).max().unwrap_or(0);
        let has_numbers = cells().skip(1).all(|cell| cell == "-" || cell.parse::<f64>().is_ok());
        let alignment = if has_numbers { Alignment::Right } else { Alignment::Left };
        for (line, cell) in lines.iter_mut().zip(cells()) {
            *line += &format!("{}  ", pad_str(cell, width, alignment, None));
        }
    }
    let lines = lines.iter().map(|line| line.trim_end()).filter(|_| rows.len() > 1);
    lines.collect::<Vec<_>>().join("\n")
}

/// The health with the keys that fail, the cost of the next failure, and each problem with advice.
fn verdict(verdict: &Value) -> Vec<String> {
    if verdict.is_null() {
        return vec!["This node's version does not judge the health: ask an upgraded one.".into()];
    }
    let [health, summary, risk] = ["health", "summary", "risk"].map(|name| text(&verdict[name]));
    let problems = items(&verdict["problems"]).map(|problem| {
        let label = if problem["health"] == "healthy" { "Note" } else { "Problem" };
        format!("{label}: {}.\n  Advice: {}.", text(&problem["text"]), text(&problem["advice"]))
    });
    let head = format!("{health}: {summary}\n{risk}");
    vec![head.trim_end().to_owned(), problems.collect::<Vec<_>>().join("\n")]
}

fn status(status: &Value) -> Vec<String> {
    let [cluster, epoch, leader] = ["cluster", "epoch", "leader"].map(|name| text(&status[name]));
    let settings = status["settings"].as_object().into_iter().flatten();
    let settings: Vec<_> =
        settings.map(|(name, value)| format!("{} {}", printable(name), text(value))).collect();
    let pins = items(&status["pins"]).map(|pin| {
        let state = if pin["has_arrived"] == true { "there" } else { "not there yet" };
        [text(&pin["range"]), text(&pin["group"]), text(&pin["reason"]), state.to_owned()]
    });
    let mut paragraphs: Vec<_> = status.get("repair").map(text).into_iter().collect();
    paragraphs.extend(verdict(&status["verdict"]));
    paragraphs.extend([
        format!("cluster {cluster}, epoch {epoch}, leader {leader}\n{}", settings.join(", ")),
        node_table(&status["nodes"]),
        columns(["PINNED SLOTS", "GROUP", "REASON", "STATE"], pins),
    ]);
    paragraphs.extend(warming(&status["warming"]));
    paragraphs.extend(items(&status["handovers"]).map(describe_handover));
    paragraphs
}

/// Describes how many slots are still warmed. `None`: warming is off.
pub fn warming(warming: &Value) -> Option<String> {
    let slots = warming["slots"].as_u64()?;
    let mut lines = vec![format!("Warming {slots} of {SLOTS} slots.")];
    if slots < u64::from(SLOTS) {
        lines.push(
            "The others have failed over, restarted, moved after a write or been flushed, so old \
             values could return there."
                .to_owned(),
        );
    }
    if warming["paused_slots"] != 0 {
        let nodes: Vec<_> = items(&warming["paused_nodes"]).map(text).collect();
        lines.push(format!(
            "Paused for {} of them: a server of warm-from does not answer {}, or writes are \
             refused there. The log names the server: start it, or remove it from the list.",
            warming["paused_slots"],
            nodes.join(", ")
        ));
    }
    Some(lines.join("\n"))
}

fn node_table(nodes: &Value) -> String {
    let titles = ["NODE", "ROLE", "GROUP", "SLOTS", "MB", "REQUESTS/S", "CPU %", "STATE"];
    if items(nodes).all(|node| node["zone"].is_null()) {
        return columns(titles, items(nodes).map(node_row));
    }
    let rows = items(nodes).map(|node| with_zone(node_row(node), text(&node["zone"])));
    columns(with_zone(titles, "ZONE"), rows)
}

/// Inserts the zone before the state, so that the other columns keep their numbers.
fn with_zone<T>(cells: [T; 8], zone: T) -> [T; 9] {
    let [address, role, group, slots, megabytes, requests, cpu, state] = cells;
    [address, role, group, slots, megabytes, requests, cpu, zone, state]
}

fn node_row(node: &Value) -> [String; 8] {
    let is_free = node["group"].is_null() && node["is_voter"] == false;
    let states = [
        (node["is_up"] == false, if node["is_blocked"] == true { "blocked" } else { "down" }),
        (node["is_up"] == true, "up"),
        (node["is_up"] == true && node["is_reachable"] == false, "no link from here"),
        (node["is_in_sync"] == false, "not in sync"),
        (node["is_in_sync"] == true, "in sync"),
        (node["is_voter"] == true, "voter"),
        (node["is_drained"] == true, if is_free { "drained" } else { "draining" }),
    ];
    let mut states: Vec<String> =
        states.iter().filter(|(holds, _)| *holds).map(|(_, name)| (*name).to_owned()).collect();
    states.extend(node["lag_ms"].as_u64().map(|lag| format!("{lag} ms behind")));
    let [address, role, group, slots] =
        ["address", "role", "group", "slots"].map(|name| text(&node[name]));
    let [requests, cpu] =
        ["requests_per_second", "cpu_percent"].map(|name| text(&node["load"][name]));
    [
        address,
        role,
        group,
        slots,
        megabytes(&node["load"]["record_bytes"]),
        requests,
        cpu,
        states.join(", "),
    ]
}

/// The paragraphs with the details, and those with the summary.
fn plan(plan: &Value) -> (Vec<String>, Vec<String>) {
    let moves = items(&plan["moves"]).map(|planned| {
        let [range, from, to, reason] =
            ["range", "from", "to", "reason"].map(|name| text(&planned[name]));
        [range, from, to, megabytes(&planned["bytes"]), reason]
    });
    let mut paragraphs = vec![columns(["SLOTS", "FROM", "TO", "MB", "REASON"], moves)];
    paragraphs.extend(items(&plan["roles"]).map(|role| {
        format!("{} would replace {} as primary.", text(&role["to"]), text(&role["from"]))
    }));
    let mut summary = vec![format!(
        "{} slots with about {} MB would move, in {:.1} s at {} MB/s. Nothing was changed.",
        plan["slots"],
        megabytes(&plan["bytes"]),
        plan["seconds"].as_f64().unwrap_or(0.0),
        plan["megabytes_per_second"]
    )];
    summary.extend(plan["warning"].as_str().map(|warning| printable(warning) + "."));
    (paragraphs, summary)
}

fn hot(hot: &Value) -> Vec<String> {
    let rows = |list, name: &'static str| {
        items(&hot[list]).map(move |item| {
            let [node, requests, percent] =
                ["node", "requests_per_second", "percent"].map(|name| text(&item[name]));
            let name = keys::shown(&text(&item[name]));
            let memory =
                item["memory_bytes"].as_u64().map(|bytes| bytes.div_ceil(1000).to_string());
            [
                name,
                node,
                requests,
                megabytes(&item["bytes_per_second"]),
                percent,
                memory.unwrap_or_default(),
            ]
        })
    };
    let titles = |first, last| [first, "NODE", "REQUESTS/S", "MB/S", "% OF ALL LOAD", last];
    let mut paragraphs = vec![
        columns(titles("SLOT", "MEMORY KB"), rows("slots", "slot")),
        columns(titles("KEY", ""), rows("keys", "key")),
    ];
    if paragraphs.iter().all(String::is_empty) {
        paragraphs.push("No key stands out at the moment.".to_owned());
    }
    paragraphs.extend(items(&hot["keys"]).filter(|key| key["is_too_hot"] == true).map(|key| {
        format!(
            "No move can help with {}: this key alone has more than one node's share of the load. \
             Cache it in the clients, or store copies under several keys.",
            keys::shown(&text(&key["key"]))
        )
    }));
    paragraphs.extend(items(&hot["errors"]).map(|error| format!("Not included: {}.", text(error))));
    paragraphs
}

/// Describes a hand-over. If it copies records, this includes the rate and the remaining time.
fn describe_handover(handover: &Value) -> String {
    let Some(slots) = handover["slots"].as_u64() else {
        return format!("Group {} gets another primary.", handover["role_of_group"]);
    };
    let (from, to) = (&handover["from_group"], &handover["to_group"]);
    if from.is_null() {
        return format!("{slots} slots without a group go to group {to}.");
    }
    let megabytes = |name| handover[name].as_f64().map(|bytes| bytes / 1e6);
    let [range, reason] = ["range", "reason"].map(|name| text(&handover[name]));
    let mut text =
        format!("{slots} slots move from group {from} to group {to} ({range}, {reason})");
    if let (Some(received), Some(expected), Some(seconds)) =
        (megabytes("received_bytes"), megabytes("expected_bytes"), handover["seconds"].as_f64())
    {
        let rate = received / seconds.max(0.001);
        text += &format!(": {received:.0} of about {expected:.0} MB, {rate:.0} MB/s");
        if rate > 0.0 && expected > received {
            text += &format!(", {:.0} s left", (expected - received) / rate);
        }
    }
    text + "."
}
