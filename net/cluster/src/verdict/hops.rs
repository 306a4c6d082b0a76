//! Notes on commands that take a hop although the cluster has `--client-hashing`.

use super::ClusterHealth::Healthy;
use super::{ClusterProblem, Sight, list};

/// Fewer commands per second say little, and cost little.
const RATE_MIN: f64 = 20.0;
const SHARE_HIGH: f64 = 0.1;

/// The share of the recent commands that one member has forwarded to another.
pub(crate) fn forwarded_share(sight: &Sight<'_>) -> Option<f64> {
    let heard = || sight.node.observations().recent_heartbeats(sight.now);
    let [forwarded, executed] =
        [0, 1].map(|at| heard().map(|it| it.fields.forwarding()[at] as f64).sum::<f64>());
    (executed >= RATE_MIN).then(|| (1000.0 * forwarded / executed).min(1000.0).round() / 1000.0)
}

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let Some(listing) = &sight.node.observations().listing else { return vec![] };
    let (topology, mut problems) = (sight.topology, vec![]);
    let mut note = |kind, text: String, advice: &str| {
        problems.push(ClusterProblem::new(Healthy, kind, text, advice))
    };
    let (missing, name) =
        (list(listing.strangers(topology)), topology.settings.fields.client_hashing());
    if !missing.is_empty() {
        note(
            "listed_server_missing",
            format!("client-servers has {missing}, but no member has such an address"),
            "start that node, give it its entry as --advertise-client, or correct the list",
        );
    }
    if !listing.suits_rule {
        note(
            "list_does_not_fit",
            "clients with the present client-servers send the keys of a slot to several nodes"
                .into(),
            "keys take a hop until the list fits again: see docs/client-hashing.md",
        );
    }
    if let Some((share, name)) = forwarded_share(sight).filter(|it| *it > SHARE_HIGH).zip(name) {
        let advice = match listing.has_arrived(topology) {
            _ if !listing.suits_rule => "use a list that fits".to_owned(),
            true => format!(
                "check that all clients hash as {name}, spell and order their servers as in \
                 client-servers, and add no prefix after they have hashed a key \
                 (docs/client-hashing.md)"
            ),
            false => "wait until each listed node is a primary with its slots; balance must be on"
                .to_owned(),
        };
        let text = format!("{:.0} % of the commands are forwarded to another node", 100.0 * share);
        note("many_forwarded", text, &advice);
    }
    problems
}
