//! What a cluster's status says about its readiness.

use serde_json::Value;

/// Whether `count` nodes have formed a cluster in which a primary serves each slot.
pub fn is_formed(topology: &Value, count: usize) -> bool {
    let groups = topology["groups"].as_array();
    topology["slots_without_group"] == 0
        && topology["nodes"].as_array().is_some_and(|all| all.len() == count)
        && groups.is_some_and(|all| all.iter().all(|group| group["is_served"] == true))
}

/// Whether each of `count` groups has its share of the slots.
pub fn is_balanced(topology: &Value, count: usize) -> bool {
    imbalance(topology, count).is_none()
}

/// Why the slots are not yet evenly divided among `count` groups.
pub fn imbalance(topology: &Value, count: usize) -> Option<String> {
    let groups = topology["groups"].as_array().into_iter().flatten();
    let slots: Vec<u64> = groups.filter_map(|group| group["slots"].as_u64()).collect();
    let is_even = slots
        .iter()
        .max()
        .zip(slots.iter().min())
        .is_some_and(|(most, least)| slots.len() == count && most - least <= 1);
    let is_moving = topology["handovers"].as_array().is_none_or(|moves| !moves.is_empty());
    (!is_even || is_moving).then(|| format!("the groups have {slots:?} slots"))
}

/// Why a cluster of `count` nodes is not healthy according to `topology`; `None` if it is healthy.
pub fn unhealthy_reason(topology: &Value, count: usize) -> Option<String> {
    let list = |name: &str| topology[name].as_array().cloned().unwrap_or_default();
    let (nodes, groups) = (list("nodes"), list("groups"));
    let up = nodes.iter().filter(|node| node["is_up"] == true).count();
    let degraded = groups.iter().filter(|group| group["is_degraded"] == true).count();
    let unserved = topology["slots_without_group"].as_u64();
    let voters = nodes.iter().filter(|node| node["is_voter"] == true).count();
    if topology["cluster"].is_null() {
        Some(format!("no cluster: {topology}"))
    } else if topology["has_majority"] != true {
        Some("no majority".to_string())
    } else if (up, nodes.len()) != (count, count) {
        Some(format!("{up} of {} nodes are up", nodes.len()))
    } else if unserved != Some(0) {
        Some(format!("{unserved:?} slots without a group"))
    } else if degraded > 0 {
        Some(format!("{degraded} groups lack a replica in sync"))
    } else if !list("handovers").is_empty() {
        Some("a hand-over is in progress".to_string())
    } else if voters != voter_count(count) {
        Some(format!("{voters} nodes vote"))
    } else if matches!(topology["verdict"]["health"].as_str(), Some("degraded" | "failing")) {
        // Nodes on one machine are never better than "exposed", and 52dbbb8b has no verdict.
        Some(format!("the verdict names {}", topology["verdict"]["problems"]))
    } else {
        None
    }
}

/// The number of voters in a cluster of this many nodes.
pub fn voter_count(nodes: usize) -> usize {
    match nodes {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{imbalance, unhealthy_reason};

    #[test]
    fn each_defect_makes_a_cluster_unhealthy() {
        let healthy = json!({
            "cluster": "7", "has_majority": true, "slots_without_group": 0, "handovers": [],
            "nodes": [{ "is_up": true, "is_voter": true }], "groups": [{ "is_degraded": false }],
        });
        assert_eq!(unhealthy_reason(&healthy, 1), None);
        assert!(unhealthy_reason(&healthy, 2).is_some());
        for (name, value) in [
            ("cluster", json!(null)),
            ("has_majority", json!(false)),
            ("slots_without_group", json!(1)),
            ("handovers", json!([{}])),
            ("nodes", json!([{ "is_up": false, "is_voter": true }])),
            ("nodes", json!([{ "is_up": true, "is_voter": false }])),
            ("verdict", json!({ "health": "degraded" })),
            ("groups", json!([{ "is_degraded": true }])),
        ] {
            let mut defective = healthy.clone();
            defective[name] = value;
            assert!(unhealthy_reason(&defective, 1).is_some(), "{defective}");
        }
    }

    #[test]
    fn slots_are_even_when_the_last_one_has_moved() {
        let topology = |slots: &[u64], moves| {
            let groups: Vec<_> = slots.iter().map(|slots| json!({ "slots": slots })).collect();
            json!({ "groups": groups, "handovers": moves })
        };
        assert_eq!(imbalance(&topology(&[5461, 5462, 5461], json!([])), 3), None);
        assert!(imbalance(&topology(&[5461, 5462, 5461], json!([])), 4).is_some());
        assert!(imbalance(&topology(&[5461, 5463, 5460], json!([])), 3).is_some());
        assert!(imbalance(&topology(&[5461, 5462, 5461], json!([{}])), 3).is_some());
    }
}
