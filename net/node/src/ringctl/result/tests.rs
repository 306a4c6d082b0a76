//! The results that released nodes have sent, from `tests/released`.

use std::mem::discriminant;
use std::path::Path;

use ringcache_monitor::admin::{AdminReply, AdminRequest, FailureCode, ReplyError, ReplyLine};
use serde_json::{Value, json};

use super::TypedResult;

/// Objects whose fields are data.
const MAPS: [&str; 4] = ["by_kind", "full_copies", "node_formats", "settings"];

/// Each request of a release with the last line of its reply.
fn recorded(commit: &str) -> Vec<(AdminRequest, Result<Value, ReplyError>)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released").join(commit);
    let text = std::fs::read_to_string(folder.join("results.jsonl")).expect("a committed file");
    let decode = |line| {
        let (request, reply): (_, Value) = serde_json::from_str(line).expect("a pair");
        let result = ReplyLine::decode(reply.to_string().as_bytes()).map(|line| match line {
            ReplyLine::Result(result) => result,
            ReplyLine::Interim(reply) => panic!("{reply:?}"),
        });
        (request, result)
    };
    text.lines().map(decode).collect()
}

fn results(commit: &str) -> impl Iterator<Item = (AdminRequest, Value)> {
    recorded(commit).into_iter().filter_map(|(request, result)| Some((request, result.ok()?)))
}

/// Asserts that `encoded` has every field of `sent`. Others must be null.
fn assert_keeps(path: &str, sent: &Value, encoded: &Value) {
    match (sent, encoded) {
        (Value::Object(fields), Value::Object(others)) => {
            for name in fields.keys().chain(others.keys()) {
                assert!(others.contains_key(name), "{path}.{name} is gone");
                assert_keeps(&format!("{path}.{name}"), &sent[name], &encoded[name]);
            }
        }
        (Value::Array(items), Value::Array(others)) if items.len() == others.len() => {
            items.iter().zip(others).for_each(|(one, other)| assert_keeps(path, one, other));
        }
        _ => assert_eq!(sent, encoded, "{path}"),
    }
}

fn add_unknown_fields(value: &mut Value) {
    match value {
        // A listed key keeps them: see below.
        _ if value.get("idle_seconds").is_some() && value.get("key").is_some() => {}
        Value::Array(items) => items.iter_mut().for_each(add_unknown_fields),
        Value::Object(fields) => {
            let structs = fields.iter_mut().filter(|(name, _)| !MAPS.contains(&name.as_str()));
            structs.for_each(|(_, field)| add_unknown_fields(field));
            fields.insert("of_a_newer_node".into(), json!({ "list": [1.5, null] }));
        }
        _ => {}
    }
}

#[test]
fn results_of_releases_keep_every_field_and_ignore_newer_ones() {
    for (commit, kinds_min) in [
        ("52dbbb8b", 13),
        ("b6559c46", 16),
        ("b9031d4c", 16),
        ("34908300", 16),
        ("bd6f15cd", 16),
        ("cdd4f531", 16),
    ] {
        let mut kinds = std::collections::HashSet::new();
        for (request, mut result) in results(commit) {
            let name = format!("{commit} {request:?}");
            let typed = TypedResult::decode(&request, &result).expect(&name);
            kinds.insert(discriminant(&typed));
            assert_keeps(&name, &result, &json!(typed));
            add_unknown_fields(&mut result);
            assert_eq!(TypedResult::decode(&request, &result).expect(&name), typed);
        }
        assert!(kinds.len() >= kinds_min, "{commit}: {} kinds of results", kinds.len());
    }
}

#[test]
fn failures_of_releases_get_their_codes() {
    let codes = |commit| {
        let failures = recorded(commit).into_iter().filter_map(|(request, result)| match result {
            Err(ReplyError::Failed(failure)) => Some((request, failure.code)),
            _ => None,
        });
        failures.collect::<Vec<_>>()
    };
    for commit in ["52dbbb8b", "b6559c46", "b9031d4c"] {
        assert!(codes(commit).contains(&(AdminRequest::ClusterStatus {}, FailureCode::NoCluster)));
    }
    let unknown = (AdminRequest::ClusterRepair {}, FailureCode::UnknownRequest);
    assert!(codes("52dbbb8b").contains(&unknown));
}

#[test]
fn unknown_words_of_newer_nodes_are_no_sign_of_health() {
    let is_exposed = |(_, status): &(_, Value)| status["verdict"]["health"] == "exposed";
    let (request, mut status) =
        results("b6559c46").find(is_exposed).expect("a cluster on one machine");
    status["verdict"]["health"] = "newer".into();
    status["nodes"][0]["role"] = "newer".into();
    status["handovers"] = json!([{ "number": 1, "newer": true }]);
    let typed = TypedResult::decode(&request, &status).expect("a status");
    let table = crate::cluster::table(&typed).expect("a status has a table");
    assert!(table.starts_with("degraded: ") && table.contains(" unknown "), "{table}");
    let severity = serde_json::from_value(json!("newer")).ok();
    assert_eq!(severity, Some(ringcache_monitor::events::Severity::Warning));
    status["nodes"] = "no list".into();
    assert!(TypedResult::decode(&request, &status).is_err(), "it is not taken for unformed");
}

#[test]
fn unknown_events_states_and_outcomes_of_newer_nodes_are_accepted() {
    let decode = |line: &Value| ReplyLine::decode(line.to_string().as_bytes()).expect("a reply");
    assert_eq!(
        decode(&json!({ "event": "newer", "more": 1 })),
        ReplyLine::Interim(AdminReply::Other)
    );
    let lock = json!({ "owner": "o", "token": 1, "newer": 2 });
    let key = json!({
        "key": "k", "value_bytes": 1, "ttl_seconds": 2, "idle_seconds": 3, "lock": lock, "newer": 4
    });
    let keys = json!({ "event": "keys", "keys": [key] });
    assert!(matches!(decode(&keys), ReplyLine::Interim(reply) if json!(reply) == keys));
    let mut changed = 0;
    for (request, mut result) in results("b6559c46") {
        for path in ["/state", "/reason", "/nodes/0/outcome"] {
            result
                .pointer_mut(path)
                .into_iter()
                .for_each(|word| (*word, changed) = ("newer".into(), changed + 1));
        }
        TypedResult::decode(&request, &result).unwrap_or_else(|it| panic!("{request:?}: {it}"));
    }
    assert!(changed >= 3);
}
